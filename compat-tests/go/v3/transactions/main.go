// Transactions is one member of an application on go-dqlite's app package, with TLS. Its transactions read before they
// write, and its pool and retries are those of Juju. `dq-bench app` starts three of them.
//
//	transactions [-busy-timeout DURATION] DIR ADDRESS CERT KEY CA [MEMBER...]
//
// It prints "ready" once it is a member, and then follows the lines of its standard input until that ends:
//
//	LOAD WRITERS SECONDS   prints "prepared", starts at the next line, and prints the results on one line
//	total                  prints the number of transactions whose effect is in the database
//
// The results are the commits within the time, the busy errors, the writers that are stuck, and then the latency of each
// commit in microseconds. A latency includes the retries and the wait for a connection.
package main

import (
	"bufio"
	"context"
	"crypto/tls"
	"crypto/x509"
	"database/sql"
	"errors"
	"flag"
	"fmt"
	"log"
	"math"
	"math/rand"
	"os"
	"sync"
	"time"

	"github.com/canonical/go-dqlite/v3/app"
	"github.com/canonical/go-dqlite/v3/driver"
)

const machines = 200

var schema = []string{
	"CREATE TABLE model (id INTEGER PRIMARY KEY, name TEXT NOT NULL UNIQUE)",
	"CREATE TABLE machine (id INTEGER PRIMARY KEY, model INTEGER NOT NULL, revision INTEGER NOT NULL, notes TEXT)",
	"CREATE TABLE setting (machine INTEGER NOT NULL, name TEXT NOT NULL, value TEXT, UNIQUE (machine, name))",
	"INSERT INTO model VALUES (1, 'production')",
	fmt.Sprintf(`WITH RECURSIVE ids (id) AS (VALUES (1) UNION ALL SELECT id + 1 FROM ids WHERE id < %d)
		INSERT INTO machine SELECT id, 1, 0, hex(randomblob(40)) FROM ids`, machines),
	"INSERT INTO setting SELECT id, column1, '' FROM machine, (VALUES ('image'), ('status'), ('zone'))",
}

// A pool is a set of connections with the statements of the transaction.
type pool struct {
	db                                                 *sql.DB
	findModel, readRevision, writeRevision, writeState *sql.Stmt
}

type load struct {
	pool *pool
	// The wait before a retry, counted from 0.
	backoff func(retry int) time.Duration
	// Each transaction picks one of this many rows.
	rows int
	// The wait between a writer's transactions.
	interval time.Duration
	// How long after the end a transaction may finish before its writer counts as stuck.
	grace time.Duration
}

func main() {
	log.SetFlags(log.Lshortfile)
	busyTimeout := flag.Duration("busy-timeout", 0, "how long a writer waits for the lock; 0 leaves the library's default")
	flag.Parse()
	if flag.NArg() < 5 {
		log.Fatal("usage: transactions [-busy-timeout DURATION] DIR ADDRESS CERT KEY CA [MEMBER...]")
	}
	node := start(flag.Args(), *busyTimeout)
	juju, single := open(node, 2), open(node, 1)
	const grace = 20 * time.Second
	loads := map[string]load{
		"juju":    {pool: juju, backoff: jujuBackoff, rows: machines, grace: grace},
		"one-row": {pool: juju, backoff: jujuBackoff, rows: 1, grace: grace},
		"pulse":   {pool: single, backoff: randomBackoff, rows: machines, interval: 100 * time.Millisecond, grace: time.Second},
	}
	fmt.Println("ready")

	for lines := bufio.NewScanner(os.Stdin); lines.Scan(); {
		if lines.Text() == "total" {
			var total int64
			must(single.db.QueryRow("SELECT sum(revision) FROM machine").Scan(&total))
			fmt.Println(total)
			continue
		}
		var name string
		var writers int
		var seconds float64
		_, err := fmt.Sscan(lines.Text(), &name, &writers, &seconds)
		must(err)
		chosen, ok := loads[name]
		if !ok {
			log.Fatalf("unknown load %q", name)
		}
		fmt.Println("prepared")
		if lines.Scan() {
			fmt.Println(chosen.run(writers, time.Duration(seconds*float64(time.Second))))
		}
	}
}

// Starts the node. The first member also creates the tables.
func start(args []string, busyTimeout time.Duration) *app.App {
	dir, address, members := args[0], args[1], args[5:]
	cert, err := tls.LoadX509KeyPair(args[2], args[3])
	must(err)
	authority, err := os.ReadFile(args[4])
	must(err)
	trusted := x509.NewCertPool()
	trusted.AppendCertsFromPEM(authority)
	node, err := app.New(dir, app.WithAddress(address), app.WithCluster(members),
		app.WithTLS(app.SimpleTLSConfig(cert, trusted)), app.WithBusyTimeout(busyTimeout))
	must(err)
	must(node.Ready(context.Background()))
	if len(members) == 0 {
		db, err := node.Open(context.Background(), "app")
		must(err)
		for _, statement := range schema {
			_, err := db.Exec(statement)
			must(err)
		}
		must(db.Close())
	}
	return node
}

func open(node *app.App, connections int) *pool {
	db, err := node.Open(context.Background(), "app")
	must(err)
	db.SetMaxOpenConns(connections)
	db.SetMaxIdleConns(connections)
	prepare := func(text string) *sql.Stmt {
		statement, err := db.Prepare(text)
		must(err)
		return statement
	}
	return &pool{
		db:            db,
		findModel:     prepare("SELECT id FROM model WHERE name = ?"),
		readRevision:  prepare("SELECT revision FROM machine WHERE id = ? AND model = ?"),
		writeRevision: prepare("UPDATE machine SET revision = ? WHERE id = ?"),
		writeState:    prepare("UPDATE setting SET value = ? WHERE machine = ? AND name = 'status'"),
	}
}

// Makes one attempt at the transaction. The new revision is computed here, so a lost update shows in the total.
func (p *pool) update(machine int) error {
	tx, err := p.db.Begin()
	if err != nil {
		// After a busy error, C dqlite can return a connection to the pool with its transaction open. LXD recovers like this.
		if errors.As(err, new(driver.Error)) {
			p.db.Exec("ROLLBACK")
		}
		return err
	}
	defer tx.Rollback()
	var model, revision int64
	if err := tx.Stmt(p.findModel).QueryRow("production").Scan(&model); err != nil {
		return err
	}
	if err := tx.Stmt(p.readRevision).QueryRow(machine, model).Scan(&revision); err != nil {
		return err
	}
	if _, err := tx.Stmt(p.writeRevision).Exec(revision+1, machine); err != nil {
		return err
	}
	if _, err := tx.Stmt(p.writeState).Exec(fmt.Sprintf("%016x", rand.Uint64()), machine); err != nil {
		return err
	}
	return tx.Commit()
}

func jujuBackoff(retry int) time.Duration {
	return time.Duration(math.Min(math.Pow(1.2, float64(retry)), 100) * float64(time.Millisecond))
}

func randomBackoff(int) time.Duration {
	return time.Duration(20+rand.Intn(160)) * time.Millisecond
}

// Repeats a transaction until it commits, and returns the number of busy errors.
func (l load) commit() (busy int) {
	machine := 1 + rand.Intn(l.rows)
	for retry := 0; ; retry++ {
		err := l.pool.update(machine)
		if err == nil {
			return busy
		}
		// The low byte is the primary code, so this includes SQLITE_BUSY_SNAPSHOT.
		var refusal driver.Error
		if errors.As(err, &refusal) && refusal.Code&0xff == driver.ErrBusy {
			busy++
		} else {
			log.Print(err)
		}
		time.Sleep(l.backoff(retry))
	}
}

// Returns the line of results. Transactions that are under way at the end still finish, because the slowest are among them.
func (l load) run(writers int, duration time.Duration) string {
	var mutex sync.Mutex
	var inTime, busy int
	var latencies []byte
	finished := make(chan struct{}, writers)
	end := time.Now().Add(duration)
	for i := 0; i < writers; i++ {
		go func() {
			for began := time.Now(); began.Before(end); began = time.Now() {
				refusals := l.commit()
				now := time.Now()
				mutex.Lock()
				if now.Before(end) {
					inTime++
				}
				busy += refusals
				latencies = fmt.Appendf(latencies, " %d", now.Sub(began).Microseconds())
				mutex.Unlock()
				time.Sleep(l.interval)
			}
			finished <- struct{}{}
		}()
	}
	stuck := writers
	timeout := time.After(duration + l.grace)
	for waiting := true; waiting && stuck > 0; {
		select {
		case <-finished:
			stuck--
		case <-timeout:
			waiting = false
		}
	}
	mutex.Lock()
	defer mutex.Unlock()
	return fmt.Sprintf("%d %d %d%s", inTime, busy, stuck, latencies)
}

func must(err error) {
	if err != nil {
		log.Output(2, err.Error())
		os.Exit(1)
	}
}
