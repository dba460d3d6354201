"""A client of the fault test that uses SQLite's own API. It runs each line of its input, which holds statements separated by
semicolons, and prints SQLite's extended result code followed by the last row."""

import sqlite3
import sys

NOT_DONE = 10250

db = sqlite3.connect(sys.argv[1], isolation_level=None, timeout=1)
for line in sys.stdin:
    try:
        rows = [db.execute(statement).fetchall() for statement in line.split(";")][-1]
        print(0, *(rows[0] if rows else ()), flush=True)
    except sqlite3.Error as error:
        if db.in_transaction:
            db.execute("ROLLBACK")
        code = error.sqlite_errorcode
        # SQLite drops the extended code of a failure while it reloads the schema. Other causes of a plain 10 are violations.
        if code == sqlite3.SQLITE_IOERR:
            [(reason,)] = db.execute("PRAGMA dq_error").fetchall()
            if reason and "too old" not in reason and "internal error" not in reason:
                code = NOT_DONE
        print(code, flush=True)
