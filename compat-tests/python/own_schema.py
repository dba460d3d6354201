"""An application with its own collation and function, for tests/extensions.rs.

Usage: own_schema.py make FILE [PRAGMAS] creates its database, and exits without a checkpoint.
       own_schema.py read FILE checks the database, and prints its schema and rows.
"""

import os
import sqlite3
import sys

SCHEMA = """
CREATE TABLE plain (a UNIQUE);
CREATE TABLE collated (a TEXT COLLATE backwards UNIQUE, b);
CREATE INDEX descending ON collated (b, a DESC);
CREATE TABLE keyed (a TEXT COLLATE backwards PRIMARY KEY, b) WITHOUT ROWID;
CREATE TABLE indexed (a);
CREATE INDEX expression ON indexed (mirror(a)) WHERE mirror(a) > '2';
CREATE TABLE checked (a CHECK (mirror(a) <> ''));
CREATE TABLE generated (a, b AS (mirror(a)) NOT NULL, c AS (mirror2(a)) STORED);
CREATE TABLE triggered (a);
CREATE TRIGGER fill AFTER INSERT ON triggered BEGIN
    INSERT INTO plain VALUES (mirror(new.a));
    INSERT INTO collated VALUES (new.a, length(new.a));
    INSERT INTO keyed VALUES (new.a, 1);
    INSERT INTO indexed VALUES (new.a);
    INSERT INTO checked VALUES (new.a);
    INSERT INTO generated VALUES (new.a);
END;
CREATE VIEW mirrored AS SELECT mirror(a) FROM plain ORDER BY a COLLATE backwards;
CREATE VIRTUAL TABLE words USING fts5 (a, tokenize = ascii);
INSERT INTO words VALUES ('one');
WITH RECURSIVE n(i) AS (SELECT 1 UNION ALL SELECT i + 1 FROM n WHERE i < 1000)
INSERT INTO triggered SELECT 'row ' || i FROM n;
DELETE FROM indexed WHERE rowid % 2;
-- Python cannot define modules or tokenizers, so these stand for an extension's.
PRAGMA writable_schema = ON;
UPDATE sqlite_master SET sql = replace(sql, 'ascii', 'own') WHERE name = 'words';
INSERT INTO sqlite_master VALUES ('table', 'module', 'module', 0, 'CREATE VIRTUAL TABLE module USING own (a)');
"""

command, path, *pragmas = sys.argv[1:]
db = sqlite3.connect(path, isolation_level=None)
db.create_collation("backwards", lambda a, b: (a[::-1] > b[::-1]) - (a[::-1] < b[::-1]))
for name in ("mirror", "mirror2"):
    db.create_function(name, 1, lambda text: text[::-1], deterministic=True)
if command == "make":
    db.executescript(";".join([*pragmas, SCHEMA]))
    os._exit(0)
for name, root, sql in db.execute("SELECT name, rootpage, sql FROM sqlite_master").fetchall():
    print(name, sql)
    if root and (sql or "").startswith("CREATE TABLE"):
        assert db.execute(f"PRAGMA integrity_check({name})").fetchall() == [("ok",)], name
        rowid = "" if "WITHOUT ROWID" in sql else "rowid,"
        print(db.execute(f"SELECT {rowid} * FROM {name}").fetchall())
print(db.execute("SELECT * FROM mirrored").fetchall())
db.close()
