"""Sends random tuples and a misnumbered parameter with dqlite-dbapi and dqlite-client. For tests/clients/python.rs.

Usage: parameters.py HOST:PORT SEED. Prints the error for the misnumbered parameter.
"""

import asyncio
import datetime
import random
import sys

import dqliteclient
import dqlitedbapi

rng = random.Random(int(sys.argv[2]))


def random_value():
    size = rng.randrange(20)
    text = "".join(chr(rng.randrange(1, 0x900)) for _ in range(size))
    date = datetime.datetime.fromtimestamp(rng.randrange(1 << 32), datetime.UTC)
    return rng.choice([None, rng.random() < 0.5, rng.getrandbits(64) - (1 << 63), rng.gauss(), rng.randbytes(size), text, date])


db = dqlitedbapi.connect(sys.argv[1], database="app")
cursor = db.cursor()
for number in range(300):
    # More than 255 values take another format.
    values = [random_value() for _ in range(rng.randrange(rng.choice([10, 300])))]
    cursor.execute(f"SELECT {'?, ' * len(values)}?{' ' * rng.randrange(8)}", [*values, number])
    assert cursor.fetchone()[-1] == number, values
db.close()


# dqlite-dbapi knows only `?`.
async def misnumber():
    async with await dqliteclient.connect(sys.argv[1], database="app") as connection:
        try:
            await connection.fetchall("SELECT $2, $1", [1, 2])
        except dqliteclient.OperationalError as error:
            print(error)


asyncio.run(misnumber())
