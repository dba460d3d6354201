"""Writers on dqlite-client or SQLAlchemy, for crates/dq-blackbox/src/faults/writers.rs, which describes the arguments and the
output. WRITER_TIMEOUT replaces the client's own timeout, in seconds."""

import asyncio
import itertools
import logging
import os
import sys
import threading
from collections.abc import Awaitable, Callable

import dqliteclient

CLIENT, SERVERS, DATABASE, PAUSE_MS, *STYLES = sys.argv[1:]
TIMEOUT = float(os.environ.get("WRITER_TIMEOUT", dqliteclient.DEFAULT_TIMEOUT_SECONDS))
INSERT = "INSERT INTO t (writer, call) VALUES (?, ?)"
# How long a transaction pauses, and the deadline of a hasty call, in seconds.
MOMENT = 0.1

# Takes the values of a row, and returns the id of the last row that it has inserted.
type Write = Callable[[tuple[int, int]], Awaitable[int]]


async def with_client() -> dict[str, Write]:
    # The holder of the lock reads on a second connection.
    pool = await dqliteclient.create_pool(SERVERS.split(","), database=DATABASE, max_size=len(STYLES) + 1, timeout=TIMEOUT)

    async def statement(values: tuple[int, int]) -> int:
        return (await pool.execute(INSERT, values))[0]

    async def transaction(values: tuple[int, int]) -> int:
        async with pool.acquire() as db, db.transaction():
            await db.execute(INSERT, values)
            return (await db.execute(INSERT, values))[0]

    # The pool rolls back what these two leave open.
    async def scripted(values: tuple[int, int]) -> int:
        async with pool.acquire() as db:
            await db.execute("BEGIN")
            await db.execute(INSERT, values)
            await asyncio.sleep(MOMENT)
            row_id, _ = await db.execute(INSERT, values)
            await db.execute("COMMIT")
            return row_id

    async def locked(values: tuple[int, int]) -> int:
        async with pool.acquire() as db:
            await db.execute("BEGIN IMMEDIATE")
            next_id = await pool.fetchval("SELECT coalesce(max(id), 0) + 1 FROM t")
            await asyncio.sleep(MOMENT)
            await db.execute(INSERT, values)
            await db.execute("COMMIT")
            return next_id

    async def hasty(values: tuple[int, int]) -> int:
        async with asyncio.timeout(MOMENT):
            return await statement(values)

    return {"statement": statement, "transaction": transaction, "scripted": scripted, "locked": locked, "hasty": hasty}


async def with_sqlalchemy() -> dict[str, Write]:
    # It takes long to import, and the other client's writers do not need it.
    import sqlalchemy

    url = f"dqlite://{SERVERS}/{DATABASE}?busy_timeout=0&session_mode=deferred&timeout={TIMEOUT}"
    engine = sqlalchemy.create_engine(url, connect_args={"check_same_thread": False})

    def transaction(values: tuple[int, int]) -> int:
        with engine.begin() as db:
            db.exec_driver_sql(INSERT, values)
            return db.exec_driver_sql(INSERT, values).lastrowid

    return {"transaction": lambda values: asyncio.to_thread(transaction, values)}


async def keep_writing(writer: int, write: Write, stop: threading.Event) -> None:
    for call in itertools.count():
        if stop.is_set():
            return
        try:
            outcome = f"ok {await write((writer, call))}"
        except Exception as error:
            # SQLAlchemy wraps the driver's error.
            code = getattr(getattr(error, "orig", error), "code", None)
            outcome = f"error {code if isinstance(code, int) else 0} {error!r}"
        # In one write, so that a kill cannot leave half a line.
        os.write(sys.stdout.fileno(), f"{writer} {call} {outcome}\n".encode())
        await asyncio.sleep(int(PAUSE_MS) / 1000)


async def main() -> None:
    # The clients log each lost connection.
    logging.disable()
    stop = threading.Event()
    threading.Thread(target=lambda: (sys.stdin.read(), stop.set()), daemon=True).start()
    writes = await {"dqlite-client": with_client, "sqlalchemy": with_sqlalchemy}[CLIENT]()
    await asyncio.gather(*(keep_writing(writer, writes[style], stop) for writer, style in enumerate(STYLES)))


asyncio.run(main())
