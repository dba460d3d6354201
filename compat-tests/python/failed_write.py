"""A program handles the failure of a write that has cost its transaction, and commits. For tests/clients/python.rs.

Usage: failed_write.py HOST:PORT, where the node has a statement timeout. Prints what each call gives.
"""

import sys

import dqlitedbapi

ENDLESS = "WITH RECURSIVE c(n) AS (SELECT 1 UNION ALL SELECT n + 1 FROM c) INSERT INTO t SELECT max(n) FROM c"


def report(name, call):
    try:
        call()
        print(f"{name}: ok")
    except dqlitedbapi.Error as error:
        print(f"{name}: {error}")


db = dqlitedbapi.connect(sys.argv[1], database="app", busy_timeout=0)
cursor = db.cursor()
cursor.execute("CREATE TABLE IF NOT EXISTS t (n)")
cursor.execute("BEGIN")
cursor.execute("INSERT INTO t VALUES (1)")
report("endless", lambda: cursor.execute(ENDLESS))
report("next", lambda: cursor.execute("INSERT INTO t VALUES (2)"))
report("commit", db.commit)
db.rollback()
cursor.execute("BEGIN")
cursor.execute("INSERT INTO t VALUES (3)")
db.commit()
db.close()
