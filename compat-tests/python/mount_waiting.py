"""mount_waiting.py SCENARIO ARGUMENT...: the programs of tests/clients/mount/waiting.rs."""

import os
import signal
import sqlite3
import subprocess
import sys
import time
import unittest
from collections.abc import Callable
from concurrent.futures import ThreadPoolExecutor
from pathlib import Path

INSERT = "INSERT INTO t VALUES (1)"
raises = unittest.TestCase().assertRaises


def connect(script: str = "", timeout: float = 60) -> sqlite3.Connection:
    db = sqlite3.connect("app.db", isolation_level=None, timeout=timeout, check_same_thread=False)
    db.executescript(script)
    return db


def fork(prepare: Callable[[], Callable[[], object]]) -> int:
    """Returns a stopped child, which calls the result of `prepare` when it continues."""
    if child := os.fork():
        assert os.WIFSTOPPED(os.waitpid(child, os.WUNTRACED)[1])
        return child
    signal.signal(signal.SIGUSR1, lambda *_: None)
    act = prepare()
    os.kill(os.getpid(), signal.SIGSTOP)
    act()
    os._exit(0)


def outage(node: str) -> None:
    """Each kind of call waits for a stopped node, and there are more of them than the mount has threads."""

    def reader() -> Callable[[], object]:
        db = connect("SELECT * FROM t")
        return lambda: db.execute("SELECT * FROM t")

    connect("CREATE TABLE t (x)").close()
    Path("bolt.db").write_text("not SQLite")
    survivor = fork(reader)
    victims = [fork(lambda: connect) for _ in range(36)]
    victims += [fork(reader), fork(lambda: connect(f"BEGIN; {INSERT}").commit)]
    victims += [fork(lambda: lambda: os.execlp("cp", "cp", "app.db", "../copy"))]
    os.kill(int(node), signal.SIGSTOP)
    while any(") T " not in task.read_text() for task in Path(f"/proc/{node}/task").glob("*/stat")):
        time.sleep(0.01)
    for number in signal.SIGCONT, signal.SIGUSR1:
        for child in [survivor, *victims]:
            if number == signal.SIGCONT or child != victims[-1]:
                os.kill(child, number)
        time.sleep(0.3)

    local = "echo text >new && mkdir sub && mv new bolt.db sub && cat sub/new && rm -r sub && sync ."
    subprocess.run(local, shell=True, check=True)
    assert os.listdir() == [".dq-copy", "app.db"]
    for child in victims:
        os.kill(child, signal.SIGKILL)
    for child in victims:
        assert os.waitpid(child, 0)[1] == signal.SIGKILL

    # Had anything above waited for the timeout, this child would have failed.
    os.kill(int(node), signal.SIGCONT)
    assert os.waitpid(survivor, 0)[1] == 0
    connect(INSERT)


def turns() -> None:
    """A round of all writers takes longer than one call waits. So does a single transaction of the slow ones."""
    connect("CREATE TABLE t (x)")
    for writers, seconds, mode in (12, 0.03, "wal"), (3, 0.3, "delete"):
        dbs = [connect(f"PRAGMA journal_mode={mode}") for _ in range(writers)]
        # A stalled machine can cost a writer its place.
        assert any(takes_turns(dbs, seconds) for _ in range(3)), mode


def takes_turns(dbs: list[sqlite3.Connection], seconds: float) -> bool:
    order: list[int] = []

    def work(number: int) -> None:
        while len(order) < 2 * len(dbs):
            dbs[number].executescript(f"BEGIN IMMEDIATE; {INSERT}")
            order.append(number)
            time.sleep(seconds)
            dbs[number].commit()

    with ThreadPoolExecutor(len(dbs)) as pool:
        list(pool.map(work, range(len(dbs))))
    print(order)
    counts = [order.count(number) for number in range(len(dbs))]
    return max(counts) - min(counts) <= 1


def giving_up() -> None:
    """A writer whose busy timeout has expired still has a place in the queue, which must not fail the next one."""
    holder, loser = connect("CREATE TABLE t (x)", timeout=0), connect(timeout=0.05)
    for end, following in ("COMMIT", holder), ("ROLLBACK", holder), ("ROLLBACK", loser):
        holder.executescript(f"BEGIN; {INSERT}")
        raises(sqlite3.OperationalError, loser.execute, INSERT)
        holder.execute(end)
        following.execute(INSERT)
    assert loser.execute("SELECT count(*) FROM t").fetchall() == [(4,)]


def long_queue() -> None:
    """A read after a failed write does not wait for its turn. The program then exits while writers are queued."""
    loser = connect("CREATE TABLE t (x)", timeout=0.001)
    dbs = [connect("SELECT * FROM t") for _ in range(40)]

    def work(db: sqlite3.Connection) -> None:
        db.executescript(f"BEGIN IMMEDIATE; {INSERT}")
        time.sleep(0.15)
        db.commit()

    ThreadPoolExecutor(len(dbs)).map(work, dbs)
    while loser.execute("SELECT count(*) FROM t").fetchall() < [(3,)]:
        time.sleep(0.05)
    raises(sqlite3.OperationalError, loser.execute, INSERT)
    assert loser.execute("SELECT count(*) FROM t").fetchall() < [(len(dbs),)]
    os._exit(0)


globals()[sys.argv[1]](*sys.argv[2:])
