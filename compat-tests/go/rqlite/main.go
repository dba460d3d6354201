// The Go client of rqlite against a node of dq: rqlite HOST:PORT [USER:PASSWORD]
//
// It finds the leader, writes, reads and fails, each in the ways that the client has.
package main

import (
	"fmt"
	"log"
	"os"
	"time"

	"github.com/rqlite/gorqlite"
)

func main() {
	log.SetFlags(0)
	address := os.Args[1]
	if len(os.Args) > 2 {
		address = os.Args[2] + "@" + address
	}
	conn, err := gorqlite.Open("http://" + address + "/")
	must(err)
	leader, err := conn.Leader()
	must(err)
	peers, err := conn.Peers()
	must(err)
	check(leader != "" && leader != os.Args[1] && len(peers) == 3 && peers[0] == leader, leader, peers)

	_, err = conn.WriteOne("CREATE TABLE go_t (id INTEGER PRIMARY KEY, name TEXT UNIQUE, x REAL)")
	must(err)
	results, err := conn.WriteParameterized([]gorqlite.ParameterizedStatement{
		{Query: "INSERT INTO go_t (name, x) VALUES (?, ?)", Arguments: []interface{}{"first", 1.5}},
		{Query: "INSERT INTO go_t (name, x) VALUES (?, ?)", Arguments: []interface{}{"second", nil}},
	})
	must(err)
	check(len(results) == 2 && results[1].LastInsertID == 2 && results[1].RowsAffected == 1, results)

	// A transaction, which the client wants unless told otherwise, is undone as a whole.
	results, err = conn.Write([]string{
		"INSERT INTO go_t (name) VALUES ('third')", "INSERT INTO go_t (name) VALUES ('first')",
	})
	check(err != nil && results[0].Err == nil && results[1].Err != nil, results, err)

	for _, level := range []string{"none", "weak", "linearizable", "strong"} {
		consistency, err := gorqlite.ParseConsistencyLevel(level)
		must(err)
		must(conn.SetConsistencyLevel(consistency))
		rows, err := conn.QueryOneParameterized(gorqlite.ParameterizedStatement{
			Query: "SELECT id, name, x FROM go_t WHERE id > ? ORDER BY id", Arguments: []interface{}{0},
		})
		must(err)
		check(rows.NumRows() == 2 && len(rows.Columns()) == 3 && rows.Types()[1] == "text", rows)
		var id int64
		var name string
		var x gorqlite.NullFloat64
		check(rows.Next(), "a first row")
		must(rows.Scan(&id, &name, &x))
		check(id == 1 && name == "first" && x.Valid && x.Float64 == 1.5, id, name, x)
		check(rows.Next(), "a second row")
		must(rows.Scan(&id, &name, &x))
		check(id == 2 && !x.Valid, id, x)
	}
	_, err = conn.QueryOne("SELECT * FROM missing")
	check(err != nil, "no error")

	both, err := conn.Request([]string{"UPDATE go_t SET x = 2", "SELECT sum(x) FROM go_t"})
	must(err)
	check(both[0].Write.RowsAffected == 2 && both[1].Query.NumRows() == 1, both)
	sequence, err := conn.QueueOne("INSERT INTO go_t (name) VALUES ('queued')")
	must(err)
	check(sequence > 0, sequence)

	// Columns declared as times become times.
	_, err = conn.Write([]string{"CREATE TABLE go_at (at DATETIME, day DATE)", "INSERT INTO go_at VALUES ('2026-01-02 03:04:05', 1767323045)"})
	must(err)
	times, err := conn.QueryOne("SELECT at, day FROM go_at")
	must(err)
	check(times.Next(), "a row")
	row, err := times.Slice()
	must(err)
	want := time.Date(2026, 1, 2, 3, 4, 5, 0, time.UTC)
	check(row[0] == want && row[1] == want, row)
	migrateUpAndDown(address)
	fmt.Println("all passed")
}

func must(err error) {
	if err != nil {
		log.Fatal(err)
	}
}

func check(holds bool, found ...interface{}) {
	if !holds {
		log.Fatalf("unexpected: %+v", found)
	}
}
