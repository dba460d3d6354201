// Writers on go-dqlite 1 or 3, for crates/dq-blackbox/src/faults/writers.rs, which describes the arguments and the output.
// Build it without cgo and with the tag nosqlite3.
package main

import (
	"context"
	"database/sql"
	"database/sql/driver"
	"errors"
	"fmt"
	"io"
	"log"
	"os"
	"strings"
	"sync"
	"time"

	client1 "github.com/canonical/go-dqlite/client"
	driver1 "github.com/canonical/go-dqlite/driver"
	client3 "github.com/canonical/go-dqlite/v3/client"
	driver3 "github.com/canonical/go-dqlite/v3/driver"
)

const insert = "INSERT INTO t (writer, call) VALUES (?, ?)"

// How long a transaction pauses, and the deadline of a hasty call.
const moment = 100 * time.Millisecond

// A write returns the id of the last row that it has inserted.
type write func(writer, call int) (int64, error)

func newDriver(name string, servers []string) (driver.Driver, error) {
	var nodes1 []client1.NodeInfo
	var nodes3 []client3.NodeInfo
	for _, address := range servers {
		nodes1 = append(nodes1, client1.NodeInfo{Address: address})
		nodes3 = append(nodes3, client3.NodeInfo{Address: address})
	}
	switch name {
	case "go-dqlite-1":
		store := client1.NewInmemNodeStore()
		check(store.Set(context.Background(), nodes1))
		return driver1.New(store)
	case "go-dqlite-3":
		store := client3.NewInmemNodeStore()
		check(store.Set(context.Background(), nodes3))
		return driver3.New(store)
	}
	return nil, fmt.Errorf("no such client: %s", name)
}

func newWrite(db *sql.DB, style string) (write, error) {
	switch style {
	case "statement":
		return func(writer, call int) (int64, error) { return rowID(db.Exec(insert, writer, call)) }, nil
	case "prepared":
		prepared, err := db.Prepare(insert)
		return func(writer, call int) (int64, error) { return rowID(prepared.Exec(writer, call)) }, err
	case "returning":
		return func(writer, call int) (id int64, err error) {
			err = db.QueryRow(insert+" RETURNING id", writer, call).Scan(&id)
			return id, err
		}, nil
	case "transaction":
		return func(writer, call int) (int64, error) { return transaction(db, writer, call) }, nil
	case "scripted":
		own, err := sql.Open("dqlite", os.Args[3])
		if err != nil {
			return nil, err
		}
		own.SetMaxOpenConns(1)
		return func(writer, call int) (int64, error) { return scripted(own, writer, call) }, nil
	case "hasty":
		return func(writer, call int) (int64, error) {
			ctx, cancel := context.WithTimeout(context.Background(), moment)
			defer cancel()
			return rowID(db.ExecContext(ctx, insert, writer, call))
		}, nil
	case "locked":
		return func(writer, call int) (int64, error) { return locked(db, writer, call) }, nil
	}
	return nil, fmt.Errorf("no such style: %s", style)
}

func transaction(db *sql.DB, writer, call int) (int64, error) {
	tx, err := db.Begin()
	if err != nil {
		return 0, err
	}
	defer tx.Rollback()
	if _, err := tx.Exec(insert, writer, call); err != nil {
		return 0, err
	}
	id, err := rowID(tx.Exec(insert, writer, call))
	if err != nil {
		return 0, err
	}
	return id, tx.Commit()
}

func scripted(db *sql.DB, writer, call int) (int64, error) {
	if _, err := db.Exec("BEGIN"); err != nil {
		return 0, err
	}
	defer db.Exec("ROLLBACK")
	if _, err := db.Exec(insert, writer, call); err != nil {
		return 0, err
	}
	time.Sleep(moment)
	id, err := rowID(db.Exec(insert, writer, call))
	if err != nil {
		return 0, err
	}
	_, err = db.Exec("COMMIT")
	return id, err
}

func locked(db *sql.DB, writer, call int) (int64, error) {
	ctx := context.Background()
	conn, err := db.Conn(ctx)
	if err != nil {
		return 0, err
	}
	defer conn.Close()
	if _, err := conn.ExecContext(ctx, "BEGIN IMMEDIATE"); err != nil {
		return 0, err
	}
	defer conn.ExecContext(ctx, "ROLLBACK")
	var next int64
	if err := db.QueryRow("SELECT coalesce(max(id), 0) + 1 FROM t").Scan(&next); err != nil {
		return 0, err
	}
	time.Sleep(moment)
	if _, err := conn.ExecContext(ctx, insert, writer, call); err != nil {
		return 0, err
	}
	_, err = conn.ExecContext(ctx, "COMMIT")
	return next, err
}

func rowID(result sql.Result, err error) (int64, error) {
	if err != nil {
		return 0, err
	}
	return result.LastInsertId()
}

func code(err error) int {
	var error1 driver1.Error
	var error3 driver3.Error
	if errors.As(err, &error1) {
		return error1.Code
	}
	if errors.As(err, &error3) {
		return error3.Code
	}
	return 0
}

func check(err error) {
	if err != nil {
		log.Fatal(err)
	}
}

func main() {
	if len(os.Args) < 6 {
		log.Fatal("usage: writers CLIENT SERVERS DATABASE PAUSE_MS STYLE...")
	}
	dqlite, err := newDriver(os.Args[1], strings.Split(os.Args[2], ","))
	check(err)
	sql.Register("dqlite", dqlite)
	db, err := sql.Open("dqlite", os.Args[3])
	check(err)
	pause, err := time.ParseDuration(os.Args[4] + "ms")
	check(err)
	styles := os.Args[5:]
	db.SetMaxIdleConns(len(styles))

	running, stop := context.WithCancel(context.Background())
	var writers sync.WaitGroup
	for writer, style := range styles {
		write, err := newWrite(db, style)
		check(err)
		writers.Add(1)
		go func(writer int) {
			defer writers.Done()
			for call := 0; running.Err() == nil; call++ {
				if id, err := write(writer, call); err == nil {
					fmt.Println(writer, call, "ok", id)
				} else {
					fmt.Printf("%d %d error %d %q\n", writer, call, code(err), err.Error())
				}
				time.Sleep(pause)
			}
		}(writer)
	}
	_, err = io.Copy(io.Discard, os.Stdin)
	stop()
	check(err)
	writers.Wait()
}
