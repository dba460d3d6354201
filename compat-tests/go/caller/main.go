// A program on go-dqlite with default settings, which makes the calls that crates/dq-blackbox/src/go_caller.rs asks for.
//
// Usage: caller CLIENT SERVERS DATABASE. Build it without cgo and with the tag nosqlite3.
//
// Each line of input is a call: a method, the SQL and the arguments, separated by tabs. The SQL and the texts are in
// hexadecimal. The response is a line with "ok RESULT" or "error CODE MESSAGE". The code is 0 if go-dqlite gives none.
package main

import (
	"bufio"
	"context"
	"database/sql"
	"database/sql/driver"
	"encoding/hex"
	"errors"
	"fmt"
	"log"
	"math/rand"
	"os"
	"strconv"
	"strings"
	"time"

	client1 "github.com/canonical/go-dqlite/client"
	driver1 "github.com/canonical/go-dqlite/driver"
	client2 "github.com/canonical/go-dqlite/v2/client"
	driver2 "github.com/canonical/go-dqlite/v2/driver"
	client3 "github.com/canonical/go-dqlite/v3/client"
	driver3 "github.com/canonical/go-dqlite/v3/driver"
	"gorm.io/driver/sqlite"
	"gorm.io/gorm"
	"gorm.io/gorm/logger"
)

// Author is GORM's model of the table `authors`.
type Author struct {
	ID uint
}

// A target is the pool, a connection or a transaction.
type target interface {
	ExecContext(context.Context, string, ...any) (sql.Result, error)
	QueryRowContext(context.Context, string, ...any) *sql.Row
	PrepareContext(context.Context, string) (*sql.Stmt, error)
}

type program struct {
	db     *sql.DB
	tx     *sql.Tx
	kept   *sql.Stmt
	target target
}

func newDriver(name string, servers []string) (driver.Driver, error) {
	var nodes1 []client1.NodeInfo
	var nodes2 []client2.NodeInfo
	var nodes3 []client3.NodeInfo
	for _, address := range servers {
		nodes1 = append(nodes1, client1.NodeInfo{Address: address})
		nodes2 = append(nodes2, client2.NodeInfo{Address: address})
		nodes3 = append(nodes3, client3.NodeInfo{Address: address})
	}
	if name == "go-dqlite-1" {
		store := client1.NewInmemNodeStore()
		check(store.Set(context.Background(), nodes1))
		return driver1.New(store)
	}
	if name == "go-dqlite-2" {
		store := client2.NewInmemNodeStore()
		check(store.Set(context.Background(), nodes2))
		return driver2.New(store)
	}
	store := client3.NewInmemNodeStore()
	check(store.Set(context.Background(), nodes3))
	return driver3.New(store)
}

func (p *program) call(method, text string, args []any) (result any, err error) {
	ctx := context.Background()
	switch method {
	case "exec":
		return changed(p.target.ExecContext(ctx, text, args...))
	case "prepared":
		prepared, err := p.target.PrepareContext(ctx, text)
		if err != nil {
			return nil, err
		}
		defer prepared.Close()
		return changed(prepared.Exec(args...))
	case "keep":
		p.kept, err = p.db.Prepare(text)
	case "kept":
		return changed(p.kept.Exec(args...))
	case "first":
		err = p.target.QueryRowContext(ctx, text, args...).Scan(&result)
	case "conn":
		p.target, err = p.db.Conn(ctx)
	case "begin":
		p.tx, err = p.db.Begin()
		p.target = p.tx
	case "commit":
		p.target, err = p.db, p.tx.Commit()
	case "rollback":
		p.target, err = p.db, p.tx.Rollback()
	case "drop-column":
		orm, err := gorm.Open(sqlite.New(sqlite.Config{Conn: p.db}), &gorm.Config{Logger: logger.Discard})
		check(err)
		return nil, orm.Migrator().DropColumn(&Author{}, text)
	case "random-tuples":
		err = p.sendRandomTuples(args[0].(int64))
	default:
		log.Fatalf("no such method: %s", method)
	}
	return result, err
}

// sendRandomTuples checks that the last value of each tuple comes back, so that all before it were read in full.
func (p *program) sendRandomTuples(seed int64) error {
	random := rand.New(rand.NewSource(seed))
	for round := 0; round < 300; round++ {
		var args []any
		for count := random.Intn(40); count > 0; count-- {
			blob := make([]byte, random.Intn(20))
			random.Read(blob)
			text := strings.ReplaceAll(string(blob), "\x00", "ä")
			date := time.Unix(random.Int63n(1<<32), random.Int63n(1e9))
			values := []any{nil, random.Intn(2) == 0, int64(random.Uint64()), random.NormFloat64(), blob, text, date}
			args = append(args, values[random.Intn(len(values))])
		}
		var last int
		query := fmt.Sprintf("SELECT ?%d%s", len(args)+1, strings.Repeat(" ", random.Intn(8)))
		if err := p.db.QueryRow(query, append(args, round)...).Scan(&last); err != nil || last != round {
			return fmt.Errorf("%#v gave %d, %w", args, last, err)
		}
	}
	return nil
}

func changed(result sql.Result, err error) (any, error) {
	if err != nil {
		return nil, err
	}
	return result.RowsAffected()
}

func code(err error) int {
	var error1 driver1.Error
	var error2 driver2.Error
	var error3 driver3.Error
	errors.As(err, &error1)
	errors.As(err, &error2)
	errors.As(err, &error3)
	return error1.Code | error2.Code | error3.Code
}

func decode(field string) string {
	text, err := hex.DecodeString(field)
	check(err)
	return string(text)
}

// argument parses "i" followed by an integer, or "t" followed by a text.
func argument(field string) any {
	if field[0] == 't' {
		return decode(field[1:])
	}
	number, err := strconv.ParseInt(field[1:], 10, 64)
	check(err)
	return number
}

func check(err error) {
	if err != nil {
		log.Fatal(err)
	}
}

func main() {
	if len(os.Args) != 4 {
		log.Fatal("usage: caller CLIENT SERVERS DATABASE")
	}
	dqlite, err := newDriver(os.Args[1], strings.Split(os.Args[2], ","))
	check(err)
	sql.Register("dqlite", dqlite)
	db, err := sql.Open("dqlite", os.Args[3])
	check(err)
	p := program{db: db, target: db}
	for lines := bufio.NewScanner(os.Stdin); lines.Scan(); {
		fields := strings.Split(lines.Text(), "\t")
		var args []any
		for _, field := range fields[2:] {
			args = append(args, argument(field))
		}
		if result, err := p.call(fields[0], decode(fields[1]), args); err == nil {
			fmt.Printf("ok %v\n", result)
		} else {
			fmt.Printf("error %d %q\n", code(err), err.Error())
		}
	}
}
