// Checks the retry loop in docs/CLIENTS.md against deadlines, broken connections and failovers. The test in `go.rs`
// compiles it together with that page's programs, and kills the leader when it is asked to.
package main

import (
	"bufio"
	"bytes"
	"context"
	"database/sql"
	"errors"
	"fmt"
	"net"
	"os"
	"time"
)

// What happens once the next COMMIT has been sent.
var afterCommit func(net.Conn)

// The connection that has last sent something.
var current net.Conn

type faultyConn struct{ net.Conn }

func (c faultyConn) Write(data []byte) (int, error) {
	current = c.Conn
	count, err := c.Conn.Write(data)
	if fault := afterCommit; fault != nil && bytes.Contains(data, []byte("COMMIT")) {
		afterCommit = nil
		fault(c.Conn)
	}
	return count, err
}

func dialFaulty(ctx context.Context, address string) (net.Conn, error) {
	conn, err := new(net.Dialer).DialContext(ctx, "tcp", address)
	if err != nil {
		return nil, err
	}
	return faultyConn{conn}, nil
}

func failOver() {
	fmt.Println("fail over")
	bufio.NewReader(os.Stdin).ReadString('\n')
}

func checkRetries(db *sql.DB, transact transactFunc, errUnknown error) error {
	background := context.Background()
	if _, err := db.Exec("CREATE TABLE payment (id)"); err != nil {
		return err
	}
	id := 0
	// Makes a payment of two rows. The first attempt calls `fault` after one of them. Returns how many rows are stored.
	pay := func(ctx context.Context, faultAfter int, fault func(*sql.Conn)) (stored int, err error) {
		id++
		err = transact(ctx, db, func(conn *sql.Conn) error {
			for row := 1; row <= 2; row++ {
				if _, err := conn.ExecContext(ctx, "INSERT INTO payment VALUES (?)", id); err != nil {
					return err
				}
				if row == faultAfter {
					faultAfter = 0
					fault(conn)
				}
			}
			return nil
		})
		if err := db.QueryRow("SELECT count(*) FROM payment WHERE id = ?", id).Scan(&stored); err != nil {
			panic(err)
		}
		return stored, err
	}

	// The deadline grows until a payment reaches its COMMIT, whose response is then late.
	for limit := 50 * time.Microsecond; ; limit += limit / 4 {
		ctx, cancel := context.WithTimeout(background, limit)
		afterCommit = func(net.Conn) { <-ctx.Done() }
		stored, err := pay(ctx, 0, nil)
		cancel()
		if afterCommit == nil && err == nil && stored == 2 {
			break
		}
		if afterCommit == nil || err == nil || errors.Is(err, errUnknown) || stored != 0 || limit > time.Minute {
			return fmt.Errorf("with a deadline of %v, %d rows are stored: %v", limit, stored, err)
		}
	}

	loseResponse := func(conn net.Conn) {
		conn.Read(make([]byte, 1))
		conn.Close()
	}
	ignoreLoss := func(conn *sql.Conn) {
		failOver()
		conn.ExecContext(background, "SAVEPOINT nested")
	}
	for _, it := range []struct {
		name   string
		after  int
		fault  func(*sql.Conn)
		stored int
		err    error
	}{
		{"a broken connection", 1, func(*sql.Conn) { current.Close() }, 2, nil},
		{"a lost response to COMMIT", 2, func(*sql.Conn) { afterCommit = loseResponse }, 2, errUnknown},
		{"a failover", 1, func(*sql.Conn) { failOver() }, 2, nil},
		{"a failover whose first error is ignored", 2, ignoreLoss, 2, nil},
		{"a failover before COMMIT", 2, func(*sql.Conn) { failOver() }, 0, errUnknown},
	} {
		if stored, err := pay(background, it.after, it.fault); stored != it.stored || !errors.Is(err, it.err) {
			return fmt.Errorf("after %s, %d rows are stored: %v", it.name, stored, err)
		}
	}
	return nil
}
