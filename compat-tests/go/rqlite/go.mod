module rqlite

go 1.27

require (
	github.com/golang-migrate/migrate/v4 v4.20.1
	github.com/rqlite/gorqlite v0.0.0-20261020015727-7224ce2bd419
)
