"""Users of Python's sqlite3 module, for tests/sqlite_extension.rs. Usage: extension.py SCENARIO DATABASE [ARGUMENT]"""

import ctypes
import os
import random
import select
import signal
import sqlite3
import sys
import tempfile
import time
from collections.abc import Callable

SCENARIO, DATABASE, *ARGUMENTS = sys.argv[1:]
BUSY, NOT_COMMITTED, OUTCOME_UNKNOWN = 5, 10250, 10506


def connect() -> sqlite3.Connection:
    return sqlite3.connect(DATABASE, timeout=60, isolation_level=None, uri=True)


def value(db: sqlite3.Connection, sql: str) -> int | str:
    return db.execute(sql).fetchone()[0]


def prompt() -> None:
    """Responds to each line of SQL with a line: its rows, or its error code."""
    db = connect()
    for line in sys.stdin:
        try:
            rows = [row for sql in line.split(";") for row in db.execute(sql)]
            print(" ".join("|".join(map(str, row)) for row in rows), flush=True)
        except sqlite3.Error as error:
            print("error", error.sqlite_errorcode, flush=True)


def returning() -> None:
    """Fetches the first of two inserted rows. Then it waits for the name of the cursor's method that ends the statement."""
    cursor = connect().execute("INSERT INTO t (n) VALUES (2), (3) RETURNING n")
    print(cursor.fetchone()[0], flush=True)
    try:
        getattr(cursor, input())()
        print("ok", flush=True)
    except sqlite3.Error as error:
        print("error", error.sqlite_errorcode, flush=True)


def migrations() -> None:
    db = sqlite3.connect(DATABASE)
    db.create_function("twice", 1, lambda n: 2 * n)
    db.executescript("""
        CREATE TABLE notes (id INTEGER PRIMARY KEY, body TEXT UNIQUE);
        PRAGMA user_version = 1;""")
    with db:
        db.executemany("INSERT INTO notes (body) VALUES (?)", [(f"{n:0500}",) for n in range(3000)])
    db.executescript("""
        BEGIN;
        CREATE TABLE new (id INTEGER PRIMARY KEY, body TEXT UNIQUE, rank INTEGER NOT NULL);
        INSERT INTO new SELECT id, body, twice(id) FROM notes;
        DROP TABLE notes;
        ALTER TABLE new RENAME TO notes;
        PRAGMA user_version = 2;
        COMMIT;""")
    try:
        with db:
            db.execute("DELETE FROM notes WHERE id > 10")
            db.execute("UPDATE notes SET body = 'same'")
    except sqlite3.IntegrityError:
        pass
    with db:
        db.execute("DELETE FROM notes WHERE id > 2000")
    db.execute("VACUUM")
    db.close()
    # More connections than the library keeps sessions for, and then some that reuse those.
    for _ in range(2):
        for db in [connect() for _ in range(10)]:
            db.execute("UPDATE notes SET rank = rank + 1 WHERE id = 1")
            assert value(db, "SELECT count(*) FROM notes") == 2000
    assert value(db, "PRAGMA integrity_check") == "ok"


def transfers() -> None:
    """Moves money until stdin closes, and prints the outcome and the name of each transfer."""
    db, name, number = connect(), ARGUMENTS[0], 0
    random.seed(name)
    while not select.select([sys.stdin], [], [], 0)[0]:
        number += 1
        try:
            db.execute(random.choice(["BEGIN", "BEGIN IMMEDIATE"]))
            assert value(db, "SELECT sum(balance) FROM accounts") == 0
            for amount in (number, -number):
                db.execute("UPDATE accounts SET balance = balance + ? WHERE id = ?", (amount, random.randint(1, 4)))
            db.execute("INSERT INTO transfers VALUES (?)", (f"{name}-{number}",))
            db.execute("COMMIT")
            outcome = "committed"
        except sqlite3.OperationalError as error:
            code = error.sqlite_errorcode
            assert code & 0xFF == BUSY or code in (NOT_COMMITTED, OUTCOME_UNKNOWN), code
            outcome = "unknown" if code == OUTCOME_UNKNOWN else "failed"
            db.rollback()
        print(outcome, f"{name}-{number}", flush=True)


def in_children(count: int, work: Callable[[], None]) -> None:
    children = []
    for _ in range(count):
        children.append(os.fork())
        if children[-1] == 0:
            work()
            os._exit(0)
    assert [os.waitpid(child, 0)[1] for child in children] == [0] * count


def fork() -> None:
    db, unused = connect(), connect()
    db.execute("CREATE TABLE t (n)")
    value(unused, "SELECT count(*) FROM t")
    # A closed connection leaves sockets for reuse, which the children must not take.
    connect().execute("INSERT INTO t VALUES (0)").connection.close()

    def write() -> None:
        unused.close()
        for connection in [db, connect()] * 5:
            connection.execute("INSERT INTO t VALUES (1)")

    in_children(3, write)
    db.execute("BEGIN")
    db.execute("INSERT INTO t VALUES (100)")

    def commit() -> None:
        try:
            db.execute("COMMIT")
            sys.exit("the child committed its parent's transaction")
        except sqlite3.OperationalError as error:
            assert error.sqlite_errorcode == BUSY
        db.rollback()
        assert "fork()" in value(db, "PRAGMA dq_error")
        assert value(db, "SELECT sum(n) FROM t") == 30

    in_children(1, commit)
    db.execute("COMMIT")
    assert value(unused, "SELECT sum(n) FROM t") == 130


def pool() -> None:
    """Runs each line on several connections in turn, and responds with the sum of their values."""
    connections = [connect() for _ in range(int(ARGUMENTS[0]))]
    for line in sys.stdin:
        print(sum(int(value(db, line)) for db in connections), flush=True)


def backfill() -> None:
    db = sqlite3.connect(DATABASE)
    for (key,) in db.execute("SELECT rowid FROM t"):
        db.execute("UPDATE t SET n = 2 WHERE rowid = ?", (key,))
        if key % 50 == 0:
            db.commit()
            # The node checks its limit periodically.
            time.sleep(0.05)
    db.commit()


def blocked_signal() -> None:
    db = sqlite3.connect(DATABASE)
    db.execute("INSERT INTO t VALUES (1)")
    assert len(os.listdir("/proc/self/task")) > 1
    assert signal.pthread_sigmask(signal.SIG_BLOCK, [signal.SIGTERM]) == set()
    os.kill(os.getpid(), signal.SIGTERM)
    db.commit()
    signal.sigwait([signal.SIGTERM])


def reused_descriptors() -> None:
    connect().execute("INSERT INTO t VALUES (0)").connection.close()
    os.closerange(3, 1024)
    files = [tempfile.NamedTemporaryFile() for _ in range(8)]
    connect().execute("INSERT INTO t VALUES (1)")
    for file in files:
        assert os.path.samestat(os.fstat(file.fileno()), os.stat(file.name))
        assert os.path.getsize(file.name) == 0


def closed_streams() -> None:
    db = connect()
    os.closerange(0, 3)
    db.execute("INSERT INTO t VALUES (1)")
    time.sleep(0.1)
    os._exit(sum("socket" in os.path.realpath(f"/proc/self/fd/{number}") for number in range(3)))


def other_open_functions() -> None:
    """Calls the wrappers as a C program would, since the module only uses sqlite3_open_v2."""
    program, sqlite = ctypes.CDLL(None), ctypes.CDLL("libsqlite3.so.0")
    encoding = f"utf-16-{sys.byteorder[0]}e"
    function = ARGUMENTS[0]
    path = (DATABASE + "\0").encode(encoding if function == "sqlite3_open16" else "utf-8")
    db = ctypes.c_void_p()
    assert getattr(program, function)(path, ctypes.byref(db)) == 0
    assert sqlite.sqlite3_exec(db, f"INSERT INTO t VALUES ('{function}')".encode(), None, None, None) == 0


globals()[SCENARIO]()
