# This follows the manual's recipe for SQLAlchemy. A deferred key makes a commit fail, and leaves its transaction open.
# ruff: noqa: F821
from contextlib import suppress

from sqlalchemy.exc import IntegrityError

event.listen(engine, "connect", lambda connection, _: connection.execute("PRAGMA foreign_keys = ON"))
with engine.begin() as db:
    print(db.exec_driver_sql("SELECT max(price) FROM store_product").one())
    db.exec_driver_sql("CREATE TABLE review (product REFERENCES store_product DEFERRABLE INITIALLY DEFERRED)")
with suppress(IntegrityError), engine.connect() as db:
    db.exec_driver_sql("INSERT INTO review VALUES (-1)")
    db.commit()
with engine.connect() as db:
    assert db.exec_driver_sql("SELECT * FROM review").all() == []
    assert db.connection.in_transaction
