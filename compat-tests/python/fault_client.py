"""A client of the fault test that uses SQLite's own API. It runs each line of its input, which holds statements separated by
semicolons, and prints SQLite's extended result code followed by the last row."""

import sqlite3
import sys

db = sqlite3.connect(sys.argv[1], isolation_level=None, timeout=1)
for line in sys.stdin:
    try:
        rows = [db.execute(statement).fetchall() for statement in line.split(";")][-1]
        print(0, *(rows[0] if rows else ()), flush=True)
    except sqlite3.Error as error:
        if db.in_transaction:
            db.execute("ROLLBACK")
        print(error.sqlite_errorcode, flush=True)
