// Checks the recipes for Go in docs/CLIENTS.md. The test `first_steps` compiles it together with that page's programs.
package main

import (
	"context"
	"database/sql"
	"fmt"
)

type transactFunc func(context.Context, *sql.DB, func(*sql.Conn) error) error

func checkRecipes(db *sql.DB, transact transactFunc, numbered string) error {
	ctx := context.Background()
	db.SetMaxOpenConns(1)
	// It can be ended only if it has stayed open.
	isOpen := func() bool {
		_, err := db.Exec("ROLLBACK")
		return err == nil
	}
	run := func(statement string, values ...interface{}) error {
		return transact(ctx, db, func(conn *sql.Conn) error {
			_, err := conn.ExecContext(ctx, statement, values...)
			return err
		})
	}

	const orphan = "INSERT INTO tag VALUES (-1)"
	if err := run("CREATE TABLE tag (note REFERENCES note DEFERRABLE INITIALLY DEFERRED)"); err != nil {
		return err
	}
	if err := run(orphan); err == nil || isOpen() {
		return fmt.Errorf("the failed commit was not rolled back: %v", err)
	}

	var text string
	if err := db.QueryRow("SELECT :a || :b", sql.Named("b", "b"), sql.Named("a", "a")).Scan(&text); text != "ba" {
		return fmt.Errorf("the warning about sql.Named is out of date: %q, %v", text, err)
	}
	if err := db.QueryRow("SELECT typeof(?) || ' ' || typeof(?)", []byte(nil), nil).Scan(&text); text != "blob null" {
		return fmt.Errorf("the warning about a nil []byte is out of date: %q, %v", text, err)
	}
	if err := run(numbered, 1, "changed"); err != nil {
		return err
	}
	if err := db.QueryRow("SELECT text FROM note WHERE id = 1").Scan(&text); text != "changed" {
		return fmt.Errorf("the numbered parameters were bound otherwise: %q, %v", text, err)
	}
	return nil
}
