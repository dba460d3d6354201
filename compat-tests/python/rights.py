"""The Python clients with restricted certificates.

Usage: python rights.py HOST:PORT

Run it in a directory with ca.crt and the certificates and keys of "reader" and "writer", which may read and write the
database "sales". That database has a table t with one column.
"""

import asyncio
import ssl
import sys

import dqliteclient
import dqlitedbapi

SQLITE_AUTH = 23


def dialer(name: str):
    context = ssl.create_default_context(cafile="ca.crt")
    context.load_cert_chain(f"{name}.crt", f"{name}.key")

    async def dial(address: str):
        host, port = address.rsplit(":", 1)
        return await asyncio.open_connection(host, int(port), ssl=context)

    return dial


async def client(address: str) -> None:
    writer = await dqliteclient.connect(address, database="sales", dial_func=dialer("writer"), timeout=60)
    async with writer.transaction():
        await writer.execute("UPDATE t SET a = ?", [42])
    await writer.close()

    reader = await dqliteclient.connect(address, database="sales", dial_func=dialer("reader"), timeout=60)
    try:
        await reader.execute("DELETE FROM t")
    except dqliteclient.OperationalError as error:
        assert error.code == SQLITE_AUTH and "write access" in str(error), error
    else:
        raise AssertionError("the reader has written")
    async with reader.transaction():
        assert await reader.fetchval("SELECT a FROM t") == 42
    await reader.close()


def dbapi(address: str) -> None:
    # By default, this driver turns an explicit BEGIN into BEGIN IMMEDIATE, which needs the right to write.
    for mode, statements in [(None, []), ("deferred", ["BEGIN"]), ("read_only", ["BEGIN"])]:
        reader = dqlitedbapi.connect(
            address, database="sales", dial_func=dialer("reader"), timeout=60, session_mode=mode
        )
        cursor = reader.cursor()
        for statement in [*statements, "SELECT a FROM t"]:
            cursor.execute(statement)
        assert cursor.fetchall() == [(42,)]
        reader.commit()
        reader.close()


asyncio.run(client(sys.argv[1]))
dbapi(sys.argv[1])
print("rights: ok")
