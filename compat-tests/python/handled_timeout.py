"""A SQLAlchemy session handles the timeout of an optional query, and commits. For tests/clients/python.rs.

Usage: handled_timeout.py HOST:PORT, where the node has a statement timeout. Prints the error and the stored rows.
"""

import sys

import sqlalchemy
from sqlalchemy.orm import Session

ENDLESS = "WITH RECURSIVE c(n) AS (SELECT 1 UNION ALL SELECT n + 1 FROM c) SELECT max(n) FROM c"

engine = sqlalchemy.create_engine(f"dqlite://{sys.argv[1]}/app?session_mode=deferred&busy_timeout=0")
with engine.begin() as db:
    db.exec_driver_sql("CREATE TABLE t (n)")
with Session(engine) as session:
    session.execute(sqlalchemy.text("INSERT INTO t VALUES (1)"))
    try:
        session.execute(sqlalchemy.text(ENDLESS))
    except sqlalchemy.exc.OperationalError as error:
        print(error.orig)
    session.execute(sqlalchemy.text("INSERT INTO t VALUES (2)"))
    session.commit()
engine.dispose()
with engine.connect() as db:
    print("stored:", db.exec_driver_sql("SELECT n FROM t").scalars().all())
