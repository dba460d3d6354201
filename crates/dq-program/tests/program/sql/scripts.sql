-- Scripts and their right results, for scripts.rs. The shell behaves as `sqlite3 -bail` does with foreign keys on.
--
--   before:    SQL that prepares the database.
--   next file  The shell gets the rest as another file.
--   gives:     Whether the script succeeds, and each table with its rows.
--   says:      A part of the shell's error.
--   bail off:  The same after `.bail off`.
--   load:      The same for `import` and /db/load, if it differs. They are atomic, and begin with foreign keys off.

-- # A dump of sqlite3, with an orphan
PRAGMA foreign_keys=OFF; BEGIN TRANSACTION; CREATE TABLE p(id INTEGER PRIMARY KEY); INSERT INTO p VALUES(7);
CREATE TABLE c(p REFERENCES p); INSERT INTO "c" VALUES(1); COMMIT;
-- gives: ok c(1) p(7)

-- # A dump of sqlite3 that fails
PRAGMA foreign_keys=OFF; BEGIN TRANSACTION; CREATE TABLE p(id INTEGER PRIMARY KEY); INSERT INTO p VALUES(7);
INSERT INTO "p" VALUES(7); CREATE TABLE c(p REFERENCES p); COMMIT; CREATE TABLE later(a);
-- gives: fails

-- # A dump of sqlite3 over its own table
-- before: CREATE TABLE p(id INTEGER PRIMARY KEY);
PRAGMA foreign_keys=OFF; BEGIN TRANSACTION; CREATE TABLE p(id INTEGER PRIMARY KEY); INSERT INTO p VALUES(7); COMMIT;
-- gives: fails p()

-- # A dump that is cut off
PRAGMA foreign_keys=OFF; BEGIN TRANSACTION; CREATE TABLE p(id INTEGER PRIMARY KEY); INSERT INTO p VALUES(7);
-- gives: fails

-- # A dump that is cut off, and another
PRAGMA foreign_keys=OFF; BEGIN TRANSACTION; CREATE TABLE p(id INTEGER PRIMARY KEY); INSERT INTO p VALUES(7);
-- next file
PRAGMA foreign_keys=OFF; BEGIN TRANSACTION; CREATE TABLE c(p REFERENCES p); COMMIT;
-- gives: fails

-- # A dump of a recent sqlite3, with counters
PRAGMA foreign_keys=OFF; BEGIN TRANSACTION; CREATE TABLE t(id INTEGER PRIMARY KEY AUTOINCREMENT);
PRAGMA writable_schema=ON; CREATE TABLE IF NOT EXISTS sqlite_sequence(name,seq); DELETE FROM sqlite_sequence;
INSERT INTO sqlite_sequence VALUES('t',5); PRAGMA writable_schema=OFF; COMMIT; INSERT INTO "t" VALUES(NULL);
-- gives: ok t(6)

-- # A dump with a full-text table, and definitions after it
PRAGMA foreign_keys=OFF; BEGIN TRANSACTION; CREATE TABLE p(id INTEGER PRIMARY KEY); INSERT INTO p VALUES(7);
PRAGMA writable_schema=ON;
INSERT INTO sqlite_schema(type,name,tbl_name,rootpage,sql)VALUES('table','f','f',0,'CREATE VIRTUAL TABLE f USING fts3(a)');
CREATE TABLE IF NOT EXISTS 'f_content'(docid INTEGER PRIMARY KEY, 'c0a');
INSERT INTO f_content VALUES(1,'fox');
CREATE TABLE IF NOT EXISTS 'f_segments'(blockid INTEGER PRIMARY KEY, block BLOB);
CREATE TABLE IF NOT EXISTS 'f_segdir'(level INTEGER,idx INTEGER,start_block INTEGER,leaves_end_block INTEGER,end_block INTEGER,root BLOB,PRIMARY KEY(level, idx));
INSERT INTO f_segdir VALUES(0,0,0,0,'0 9',X'0003666f7803010200');
PRAGMA writable_schema=OFF; COMMIT;
CREATE TABLE changes(item); CREATE INDEX i ON changes(item);
CREATE TRIGGER log AFTER INSERT ON p BEGIN INSERT INTO changes VALUES(last_insert_rowid()); END;
INSERT INTO "p" VALUES(8);
-- gives: fails
-- says: dq-server import
-- bail off: fails
-- load: ok changes(8) f('fox') p(7 8)

-- # A full-text table after a child that precedes its parent
BEGIN TRANSACTION; CREATE TABLE c(p REFERENCES p); INSERT INTO "c" VALUES(1);
CREATE TABLE p(id INTEGER PRIMARY KEY); INSERT INTO "p" VALUES(1);
PRAGMA writable_schema=ON;
INSERT INTO sqlite_schema(type,name,tbl_name,rootpage,sql)VALUES('table','f','f',0,'CREATE VIRTUAL TABLE f USING fts3(a)');
CREATE TABLE IF NOT EXISTS 'f_content'(docid INTEGER PRIMARY KEY, 'c0a');
INSERT INTO f_content VALUES(1,'fox');
CREATE TABLE IF NOT EXISTS 'f_segments'(blockid INTEGER PRIMARY KEY, block BLOB);
CREATE TABLE IF NOT EXISTS 'f_segdir'(level INTEGER,idx INTEGER,start_block INTEGER,leaves_end_block INTEGER,end_block INTEGER,root BLOB,PRIMARY KEY(level, idx));
INSERT INTO f_segdir VALUES(0,0,0,0,'0 9',X'0003666f7803010200');
PRAGMA writable_schema=OFF; COMMIT;
-- gives: fails
-- says: dq-server import
-- load: ok c(1) f('fox') p(1)

-- # A virtual table and an orphan
BEGIN TRANSACTION;
PRAGMA writable_schema=ON;
INSERT INTO sqlite_schema(type,name,tbl_name,rootpage,sql)VALUES('table','f','f',0,'CREATE VIRTUAL TABLE f USING fts3(a)');
CREATE TABLE IF NOT EXISTS 'f_content'(docid INTEGER PRIMARY KEY, 'c0a');
INSERT INTO f_content VALUES(1,'fox');
CREATE TABLE IF NOT EXISTS 'f_segments'(blockid INTEGER PRIMARY KEY, block BLOB);
CREATE TABLE IF NOT EXISTS 'f_segdir'(level INTEGER,idx INTEGER,start_block INTEGER,leaves_end_block INTEGER,end_block INTEGER,root BLOB,PRIMARY KEY(level, idx));
INSERT INTO f_segdir VALUES(0,0,0,0,'0 9',X'0003666f7803010200');
PRAGMA writable_schema=OFF;
CREATE TABLE p(id INTEGER PRIMARY KEY); CREATE TABLE c(p REFERENCES p); INSERT INTO "c" VALUES(1); COMMIT;
-- gives: fails
-- load: ok c(1) f('fox') p()

-- # A virtual table beside existing tables
-- before: CREATE TABLE p(id INTEGER PRIMARY KEY);
PRAGMA foreign_keys=OFF; BEGIN TRANSACTION; CREATE TABLE c(p REFERENCES p); PRAGMA writable_schema=ON;
INSERT INTO sqlite_schema(type,name,tbl_name,rootpage,sql)VALUES('table','v','v',0,'CREATE VIRTUAL TABLE v USING fts3(a)'); COMMIT;
-- gives: fails p()

-- # A dump of Python
BEGIN TRANSACTION; CREATE TABLE c(p REFERENCES p); INSERT INTO "c" VALUES(1);
CREATE TABLE p(id INTEGER PRIMARY KEY); INSERT INTO "p" VALUES(1); COMMIT;
-- gives: fails
-- says: dq-server import
-- load: ok c(1) p(1)

-- # The same with an orphan
BEGIN TRANSACTION; CREATE TABLE c(p REFERENCES p); INSERT INTO "c" VALUES(1);
CREATE TABLE p(id INTEGER PRIMARY KEY); INSERT INTO "p" VALUES(1); INSERT INTO "c" VALUES(2); COMMIT;
-- gives: fails
-- load: ok c(1 2) p(1)

-- # The same with a duplicate
BEGIN TRANSACTION; CREATE TABLE c(p REFERENCES p); INSERT INTO "c" VALUES(1);
CREATE TABLE p(id INTEGER PRIMARY KEY); INSERT INTO "p" VALUES(1); INSERT INTO "p" VALUES(1); COMMIT;
-- gives: fails

-- # A parent's unique index comes last
BEGIN TRANSACTION; CREATE TABLE p(a); INSERT INTO "p" VALUES(1);
CREATE TABLE q(a REFERENCES p(a)); INSERT INTO "q" VALUES(1); CREATE UNIQUE INDEX i ON p(a); COMMIT;
-- gives: fails
-- says: dq-server import
-- load: ok p(1) q(1)

-- # A row refers to a later one
BEGIN TRANSACTION; CREATE TABLE t(id PRIMARY KEY, boss REFERENCES t);
INSERT INTO "t" VALUES(1,2); INSERT INTO "t" VALUES(2,2); COMMIT;
-- gives: fails
-- says: dq-server import
-- load: ok t(1,2 2,2)

-- # A deferred orphan
BEGIN TRANSACTION; CREATE TABLE p(id INTEGER PRIMARY KEY);
CREATE TABLE c(p REFERENCES p DEFERRABLE INITIALLY DEFERRED); INSERT INTO "c" VALUES(1); COMMIT;
-- gives: fails
-- load: ok c(1) p()

-- # An export of DB Browser
BEGIN TRANSACTION;
DROP TABLE IF EXISTS "c"; CREATE TABLE IF NOT EXISTS "c" ("p", FOREIGN KEY("p") REFERENCES "p"("id"));
DROP TABLE IF EXISTS "p"; CREATE TABLE IF NOT EXISTS "p" ("id" INTEGER, PRIMARY KEY("id"));
INSERT INTO "c" VALUES (1); INSERT INTO "p" VALUES (1); COMMIT;
-- gives: fails
-- says: dq-server import
-- load: ok c(1) p(1)

-- # The same over its tables
-- before: CREATE TABLE p(id INTEGER PRIMARY KEY); CREATE TABLE c(p REFERENCES p); INSERT INTO "p" VALUES(5); INSERT INTO "c" VALUES(5);
BEGIN TRANSACTION;
DROP TABLE IF EXISTS "c"; CREATE TABLE IF NOT EXISTS "c" ("p", FOREIGN KEY("p") REFERENCES "p"("id"));
DROP TABLE IF EXISTS "p"; CREATE TABLE IF NOT EXISTS "p" ("id" INTEGER, PRIMARY KEY("id"));
INSERT INTO "c" VALUES (1); INSERT INTO "p" VALUES (1); COMMIT;
-- gives: fails c(5) p(5)
-- says: dq-server import
-- load: ok c(1) p(1)

-- # The same with a duplicate
-- before: CREATE TABLE p(id INTEGER PRIMARY KEY); CREATE TABLE c(p REFERENCES p); INSERT INTO "p" VALUES(5); INSERT INTO "c" VALUES(5);
BEGIN TRANSACTION;
DROP TABLE IF EXISTS "c"; CREATE TABLE IF NOT EXISTS "c" ("p", FOREIGN KEY("p") REFERENCES "p"("id"));
DROP TABLE IF EXISTS "p"; CREATE TABLE IF NOT EXISTS "p" ("id" INTEGER, PRIMARY KEY("id"));
INSERT INTO "c" VALUES (1); INSERT INTO "p" VALUES (1); INSERT INTO "p" VALUES(1); COMMIT;
-- gives: fails c(5) p(5)

-- # An export of one parent table
-- before: CREATE TABLE p(id INTEGER PRIMARY KEY); CREATE TABLE c(p REFERENCES p); INSERT INTO "p" VALUES(5); INSERT INTO "c" VALUES(5);
BEGIN TRANSACTION; DROP TABLE p; CREATE TABLE p(id INTEGER PRIMARY KEY); INSERT INTO "p" VALUES(5); INSERT INTO "p" VALUES(1); COMMIT;
-- gives: ok c(5) p(1 5)

-- # The same without a row that others need
-- before: CREATE TABLE p(id INTEGER PRIMARY KEY); CREATE TABLE c(p REFERENCES p); INSERT INTO "p" VALUES(5); INSERT INTO "c" VALUES(5);
BEGIN TRANSACTION; DROP TABLE p; CREATE TABLE p(id INTEGER PRIMARY KEY); INSERT INTO "p" VALUES(1); COMMIT;
-- gives: fails c(5) p(5)
-- load: ok c(5) p(1)

-- # An export of rows only
-- before: CREATE TABLE p(id INTEGER PRIMARY KEY); CREATE TABLE c(p REFERENCES p); INSERT INTO "p" VALUES(5); INSERT INTO "c" VALUES(5);
BEGIN TRANSACTION; INSERT INTO "c" VALUES(1); INSERT INTO "p" VALUES(1); COMMIT;
-- gives: fails c(5) p(5)
-- says: dq-server import
-- load: ok c(1 5) p(1 5)

-- # Rows alone, with a duplicate
-- before: CREATE TABLE p(id INTEGER PRIMARY KEY); CREATE TABLE c(p REFERENCES p); INSERT INTO "p" VALUES(5); INSERT INTO "c" VALUES(5);
BEGIN TRANSACTION; INSERT INTO "p" VALUES(5); INSERT INTO "p" VALUES(1); COMMIT;
-- gives: fails c(5) p(5)
-- bail off: fails c(5) p(1 5)

-- # BEGIN and an orphan
BEGIN; CREATE TABLE p(id INTEGER PRIMARY KEY); CREATE TABLE c(p REFERENCES p);
INSERT INTO "p" VALUES(1); INSERT INTO "c" VALUES(11); INSERT INTO "c" VALUES(1); COMMIT;
-- gives: fails
-- bail off: fails c(1) p(1)
-- load: ok c(1 11) p(1)

-- # BEGIN and an existing table
-- before: CREATE TABLE p(id INTEGER PRIMARY KEY);
BEGIN; CREATE TABLE p(id INTEGER PRIMARY KEY); CREATE TABLE c(p REFERENCES p); COMMIT;
-- gives: fails p()
-- bail off: fails c() p()

-- # The same with BEGIN TRANSACTION
-- before: CREATE TABLE p(id INTEGER PRIMARY KEY);
BEGIN TRANSACTION; CREATE TABLE p(id INTEGER PRIMARY KEY); CREATE TABLE c(p REFERENCES p); COMMIT; INSERT INTO "p" VALUES(1);
-- gives: fails p()
-- bail off: fails c() p(1)

-- # A migration that goes on runs each statement once
BEGIN TRANSACTION; CREATE TABLE t(a NOT NULL); INSERT INTO t VALUES(1); INSERT INTO t VALUES(NULL);
INSERT INTO t VALUES(2); INSERT INTO t VALUES(3); UPDATE t SET a = a * 10; COMMIT;
-- gives: fails
-- bail off: fails t(10 20 30)

-- # A migration adds a column that exists
BEGIN TRANSACTION; CREATE TABLE t(a, b); ALTER TABLE t ADD b; ALTER TABLE t ADD c; INSERT INTO "t" VALUES(1, 2, 3); COMMIT;
-- gives: fails
-- bail off: fails t(1,2,3)

-- # A script rolls back its own errors
BEGIN TRANSACTION; CREATE TABLE t(a UNIQUE); SAVEPOINT s; INSERT INTO t VALUES(1), (1); ROLLBACK TO s; COMMIT;
BEGIN TRANSACTION; CREATE TABLE u(a UNIQUE); INSERT INTO u VALUES(1), (1); ROLLBACK; CREATE TABLE later(a);
-- gives: fails
-- bail off: fails later() t()

-- # A migration with an orphan
BEGIN; CREATE TABLE p(id INTEGER PRIMARY KEY); CREATE TABLE c(p REFERENCES p); CREATE TABLE t(a);
INSERT INTO "t" VALUES(1); INSERT INTO "c" VALUES(1); INSERT INTO "t" VALUES(2); UPDATE t SET a = a * 10; COMMIT;
-- gives: fails
-- bail off: fails c() p() t(10 20)
-- load: ok c(1) p() t(10 20)

-- # A dump with an UPDATE, loaded twice
-- before: CREATE TABLE t(a); INSERT INTO t VALUES(500);
PRAGMA foreign_keys=OFF; BEGIN TRANSACTION; CREATE TABLE t(a); INSERT INTO t VALUES(5); UPDATE t SET a = a * 100; COMMIT;
-- gives: fails t(500)

-- # A dump that fails after an UPDATE
BEGIN TRANSACTION; CREATE TABLE t(a NOT NULL); INSERT INTO "t" VALUES(1); UPDATE t SET a = 2;
INSERT INTO "t" VALUES(NULL); INSERT INTO "t" VALUES(3); COMMIT; CREATE TABLE later(a);
-- gives: fails

-- # A script after the end of a dump
BEGIN TRANSACTION; CREATE TABLE gone(a); INSERT INTO "gone" VALUES(1); ROLLBACK; DROP TABLE gone;
BEGIN TRANSACTION; CREATE TABLE t(a); UPDATE t SET a = 2; COMMIT; DROP TABLE gone;
BEGIN TRANSACTION; UPDATE t SET a = 3; DROP TABLE gone; INSERT INTO "t" VALUES(1); COMMIT;
-- gives: fails
-- bail off: fails t(1)

-- # A table is rebuilt
-- before: CREATE TABLE p(id INTEGER PRIMARY KEY); CREATE TABLE c(p REFERENCES p); INSERT INTO "p" VALUES(5); INSERT INTO "c" VALUES(5);
PRAGMA foreign_keys=OFF; BEGIN TRANSACTION; CREATE TABLE n(id INTEGER PRIMARY KEY, a);
INSERT INTO n SELECT id, 0 FROM p; DROP TABLE p; ALTER TABLE n RENAME TO p; COMMIT;
-- gives: ok c(5) p(5,0)

-- # A rebuild whose copy fails
-- before: CREATE TABLE t(id INTEGER PRIMARY KEY, name); INSERT INTO t VALUES(1, 2);
BEGIN; CREATE TABLE n(id INTEGER PRIMARY KEY, name NOT NULL); INSERT INTO n SELECT id, nmae FROM t;
DROP TABLE t; ALTER TABLE n RENAME TO t; COMMIT;
-- gives: fails t(1,2)
-- bail off: fails t()

-- # Savepoints
PRAGMA foreign_keys=OFF; BEGIN TRANSACTION; CREATE TABLE p(id INTEGER PRIMARY KEY); INSERT INTO p VALUES(7);
SAVEPOINT s; INSERT INTO "p" VALUES(1); ROLLBACK TO s; COMMIT;
-- gives: ok p(7)

-- # REPLACE cascades
BEGIN TRANSACTION; CREATE TABLE p(id INTEGER PRIMARY KEY); CREATE TABLE c(p REFERENCES p ON DELETE CASCADE);
INSERT INTO "p" VALUES(1); INSERT INTO "c" VALUES(1); INSERT OR REPLACE INTO "p" VALUES(1); COMMIT;
-- gives: ok c() p(1)
-- load: ok c(1) p(1)

-- # DROP would leave an orphan
BEGIN TRANSACTION; CREATE TABLE p(id INTEGER PRIMARY KEY); CREATE TABLE c(p REFERENCES p ON DELETE CASCADE);
INSERT INTO "p" VALUES(1); INSERT INTO "c" VALUES(1); DROP TABLE p; CREATE TABLE p(id INTEGER PRIMARY KEY); COMMIT;
-- gives: fails
-- load: ok c(1) p()

-- # A rebuild keeps the children
-- before: CREATE TABLE p(id INTEGER PRIMARY KEY, x); CREATE TABLE c(p REFERENCES p ON DELETE CASCADE); INSERT INTO p VALUES(1, 2); INSERT INTO c VALUES(1);
BEGIN; CREATE TABLE n(id INTEGER PRIMARY KEY); INSERT INTO n SELECT id FROM p; DROP TABLE p; ALTER TABLE n RENAME TO p; COMMIT;
-- gives: ok c(1) p(1)

-- # Definitions after a dump
PRAGMA foreign_keys=OFF; BEGIN TRANSACTION; CREATE TABLE p(id INTEGER PRIMARY KEY); INSERT INTO p VALUES(7); COMMIT;
CREATE TABLE changes(item); CREATE INDEX i ON changes(item);
CREATE TRIGGER log AFTER INSERT ON p BEGIN INSERT INTO changes VALUES(last_insert_rowid()); END;
INSERT INTO "p" VALUES(8);
-- gives: ok changes(8) p(7 8)

-- # Counters after a dump
PRAGMA foreign_keys=OFF; BEGIN TRANSACTION; CREATE TABLE p(id INTEGER PRIMARY KEY); INSERT INTO p VALUES(7); COMMIT;
CREATE TABLE t AS SELECT last_insert_rowid() a, changes() b, total_changes() c;
-- gives: ok p(7) t(7,1,1)

-- # A transaction in two files
PRAGMA foreign_keys=OFF; BEGIN TRANSACTION; CREATE TABLE p(id INTEGER PRIMARY KEY); INSERT INTO p VALUES(7);
-- next file
INSERT INTO "p" VALUES(1); COMMIT;
-- gives: ok p(1 7)

-- # The encoding
PRAGMA encoding='UTF-16le';
PRAGMA foreign_keys=OFF; BEGIN TRANSACTION; CREATE TABLE p(id INTEGER PRIMARY KEY); INSERT INTO p VALUES(7); COMMIT;
CREATE TABLE t AS SELECT hex('a') a;
-- gives: ok p(7) t('6100')

-- # The header, whose auto_vacuum a node changes only with a VACUUM
PRAGMA auto_vacuum=2; PRAGMA user_version=3;
PRAGMA foreign_keys=OFF; BEGIN TRANSACTION; CREATE TABLE p(id INTEGER PRIMARY KEY); INSERT INTO p VALUES(7); COMMIT;
CREATE TABLE t AS SELECT * FROM pragma_auto_vacuum, pragma_user_version;
-- gives: ok p(7) t(0,3)
-- load: ok p(7) t(2,3)

-- # Tuning for a file
PRAGMA journal_mode=WAL; PRAGMA synchronous=OFF; CREATE TABLE p(id INTEGER PRIMARY KEY); INSERT INTO "p" VALUES(1);
-- gives: fails
-- bail off: fails p(1)
-- load: ok p(1)

-- # Queries and maintenance
CREATE TABLE p(id INTEGER PRIMARY KEY); INSERT INTO p VALUES(1) RETURNING id; SELECT * FROM p;
ANALYZE; VACUUM; PRAGMA integrity_check;
-- gives: ok p(1)

-- # Changes are counted
PRAGMA count_changes=ON; CREATE TABLE p(id INTEGER PRIMARY KEY); INSERT INTO p VALUES(1); INSERT INTO p VALUES(2);
-- gives: ok p(1 2)

-- # Foreign keys are turned on after a dump
PRAGMA foreign_keys=OFF; BEGIN TRANSACTION; CREATE TABLE p(id INTEGER PRIMARY KEY); INSERT INTO p VALUES(7);
CREATE TABLE c(p REFERENCES p ON DELETE CASCADE); INSERT INTO "c" VALUES(7); COMMIT;
PRAGMA foreign_keys=ON; DELETE FROM p;
-- gives: ok c() p()

-- # An attached database
ATTACH '' AS x; CREATE TABLE x.s AS SELECT 1 a; CREATE TABLE t AS SELECT a FROM s; DETACH x;
-- gives: ok t(1)
