"""mount.py SCENARIO ARGUMENT...: the programs of tests/clients/mount.rs."""

import contextlib
import fcntl
import mmap
import os
import signal
import socket
import sqlite3
import struct
import subprocess
import sys
import tarfile
import time
import unittest
from concurrent.futures import ThreadPoolExecutor
from pathlib import Path

raises = unittest.TestCase().assertRaises
MODES = ["wal", "delete", "truncate", "persist", "memory", "off"]


def connect(path, script="", **options):
    db = sqlite3.connect(path, isolation_level=None, **{"timeout": 60, **options})
    db.executescript(script)
    return db


def count(db):
    return db.execute("SELECT count(*) FROM t").fetchall()[0][0]


def in_threads(number, work):
    with ThreadPoolExecutor(number) as pool:
        list(pool.map(work, range(number)))


def shell(command):
    return subprocess.run(command, shell=True).returncode == 0


def serve(path, address):
    """The program of c/mount.c."""

    def work(_):
        db, stream = connect(path), socket.socket(socket.AF_UNIX)
        stream.connect(address)
        for line in stream.makefile():
            try:
                answer = "ok " + "".join(str(row[0]) for row in db.execute(line))
            except sqlite3.Error as error:
                answer = f"error {error}"
            stream.sendall(f"{answer}\n".encode())

    in_threads(2, work)


def forked():
    for mode in ["wal", "delete"]:
        db = connect(f"{mode}.db", f"PRAGMA journal_mode={mode}; CREATE TABLE t (x)", timeout=0)
        if not os.fork():
            raises(sqlite3.OperationalError, db.execute, "INSERT INTO t VALUES (1)")
            connect(f"{mode}.db", "INSERT INTO t VALUES (2)")
            db.close()
            os._exit(0)
        assert os.wait()[1] == 0
        db.execute("INSERT INTO t VALUES (3)")
        assert db.execute("SELECT x FROM t").fetchall() == [(2,), (3,)]


def connections():
    in_threads(6, lambda _: connect("new.db", "CREATE TABLE IF NOT EXISTS t (x); INSERT INTO t VALUES (1)").close())
    assert count(connect("new.db")) == 6
    resolved = os.path.realpath("new.db")
    in_threads(6, lambda _: count(connect(resolved)))
    Path("touched.db").touch()
    Path("touched").touch()
    # PHP resolves links itself, and remembers the result.
    for path in ["app.db", "bare", "touched.db", "touched", os.path.realpath("resolved.db")]:
        writer = connect(path, "CREATE TABLE t (x)")
        old, new = connect(path), connect(f"file:{path}?mode=ro", uri=True)
        for rows, mode in enumerate(MODES + ["wal", "delete"]):
            assert writer.execute(f"PRAGMA journal_mode={mode}").fetchall() == [(mode,)]
            old.execute("BEGIN")
            assert count(old) == rows
            writer.execute("INSERT INTO t VALUES (1)")
            assert (count(old), count(new)) == (rows, rows + 1), (path, mode)
            old.execute("COMMIT")
    # This makes SQLite repeat the commit frame.
    padded = connect("file:new.db?psow=0", "PRAGMA synchronous=FULL;" + "INSERT INTO t VALUES (1);" * 3, uri=True)
    assert count(padded) == count(connect("new.db")) == 9

    # A writer that has lost does not keep the lock for a read.
    winner, loser = connect("app.db", "BEGIN IMMEDIATE"), connect("app.db", timeout=0)
    raises(sqlite3.OperationalError, loser.execute, "BEGIN IMMEDIATE")
    winner.execute("COMMIT")
    loser.executescript("BEGIN; SELECT * FROM t")
    winner.execute("DELETE FROM t")

    for mode in MODES:
        if os.fork() == 0:
            db = connect("app.db", f"PRAGMA journal_mode={mode}; PRAGMA cache_size=5; BEGIN")
            db.execute("INSERT INTO t VALUES (zeroblob(200000))")
            os.kill(os.getpid(), signal.SIGKILL)
        assert os.wait()[1] == signal.SIGKILL
        assert count(connect("app.db", "BEGIN IMMEDIATE; COMMIT")) == 0


def database_files():
    assert sorted(os.listdir()) == [".dq-copy", "stored"] and not os.path.exists("app.db")
    assert count(connect("stored")) == 0
    db = connect("app.db", "CREATE TABLE t (x); INSERT INTO t VALUES (zeroblob(300000))")
    size = db.execute("PRAGMA page_count").fetchall()[0][0] * 4096
    assert sorted(os.listdir()) == [".dq-copy", "app.db", "stored"]
    assert os.stat("app.db").st_size == os.lstat("app.db").st_size == size
    assert shell("cp app.db ../cp.db && cp -a . ../all && cat app.db >../cat.db && tar cf ../tar . && tar xf ../tar -C ..")
    with open("app.db", "rb", buffering=0) as file:
        start = file.read(5000)
        db.executescript("DELETE FROM t; VACUUM")
        Path("../slow.db").write_bytes(start + file.read())
    for path in ["../cp.db", "../all/app.db", "../cat.db", "../app.db", "../slow.db"]:
        copy = connect(path)
        assert os.lstat(path).st_size == size and count(copy) == 1, path
        assert copy.execute("PRAGMA integrity_check").fetchall() == [("ok",)]
    Path("other").write_text("text")
    for command in ["rm app.db", "mv app.db b.db", "mv other app.db", "cp ../cp.db app.db", "echo >>app.db", "ln app.db b"]:
        assert not shell(command), command
    assert count(db) == 0
    copy.backup(db)
    assert count(connect("app.db")) == 1


def archives():
    names = ["-first", "app.db", "b"]
    for name in names:
        connect(name, "CREATE TABLE t (x)").close()
    for rows in [1, 2]:
        for name in names:
            connect(name, "INSERT INTO t VALUES (zeroblob(9000))").close()
        with tarfile.open(f"../{rows}.tar", "w") as archive:
            archive.add(".")
        assert shell(f"mkdir ../{rows} && tar xf ../{rows}.tar -C ../{rows}")
        # The first name comes before the copies, so its link dangles.
        for name in [".dq-copy/-first", "app.db", "b"]:
            assert count(connect(f"../{rows}/{name}")) == rows, name
    assert shell("tar cf ../tar . && ! tar tf ../tar | grep dq-copy")
    for command in ["rm .dq-copy/b", "touch .dq-copy/new", "rmdir .dq-copy"]:
        assert not shell(command), command


def pause(node):
    """SIGSTOP reaches one thread, and the others keep running until that one is scheduled."""
    os.kill(int(node), signal.SIGSTOP)
    while True:
        # A thread may end meanwhile.
        with contextlib.suppress(FileNotFoundError, ProcessLookupError):
            if all(") T " in task.read_text() for task in Path(f"/proc/{node}/task").glob("*/stat")):
                return
        time.sleep(0.01)


def lost_commit(node, mode):
    db = connect("app.db", f"CREATE TABLE IF NOT EXISTS t (x); PRAGMA journal_mode={mode}")
    cursor = db.execute("INSERT INTO t VALUES (1), (2) RETURNING x")
    pause(node)
    # This commits, and drops the result.
    cursor.close()
    print("acknowledged", flush=True)


def full_disk(filler):
    dbs = [connect("app.db", f"PRAGMA journal_mode={mode}") for mode in ["wal", "delete"]]
    rows = 0
    for db in dbs:
        with raises(sqlite3.OperationalError):
            while True:
                db.execute("INSERT INTO t VALUES (randomblob(500000))")
                rows += 1
        assert count(db) == rows
    os.remove(filler)
    # Unlike JDBC, this driver has kept track.
    for db in dbs:
        while count(db) > 0:
            with contextlib.suppress(sqlite3.OperationalError):
                db.execute("DELETE FROM t")


def ordinary_files():
    assert Path("before").read_text() == "text"
    assert shell("umask 0; mkdir -p a/b && echo 1 >a/b/c && cd a/b && mv ../../a ../../d && echo 2 >>c && ln c e && ln -s e f")
    assert Path("d/b/f").read_text() == "1\n2\n" and os.stat("d/b/c").st_mode & 0o777 == 0o666
    os.utime("before", (1, 2))
    os.chmod("before", 0o400)
    assert (os.stat("before").st_mtime, os.stat("before").st_mode & 0o777) == (2, 0o400)
    Path("bolt.db").write_text("not SQLite")
    assert Path("bolt.db").read_text() == "not SQLite"
    socket.socket(socket.AF_UNIX).bind("socket")
    with open("deleted", "w+b") as file:
        os.unlink("deleted")
        file.truncate(10)
        with mmap.mmap(file.fileno(), 0) as memory:
            memory[:2] = b"ab"
        assert file.read(3) == b"ab\0"
    ready, notify = os.pipe()
    with open("lock", "w") as file:
        fcntl.lockf(file, fcntl.LOCK_EX)
        if os.fork() == 0:
            raises(BlockingIOError, fcntl.lockf, file, fcntl.LOCK_EX | fcntl.LOCK_NB)
            signal.signal(signal.SIGALRM, signal.default_int_handler)
            with raises(KeyboardInterrupt):
                signal.setitimer(signal.ITIMER_REAL, 0.05)
                fcntl.lockf(file, fcntl.LOCK_EX)
            os.close(notify)
            fcntl.lockf(file, fcntl.LOCK_EX)
            os._exit(0)
        os.close(notify)
        os.read(ready, 1)
    assert os.wait()[1] == 0
    assert shell("rm -r d socket lock") and sorted(os.listdir()) == ["before", "bolt.db"]


def refusals():
    def refused(path, script):
        with raises(sqlite3.OperationalError, msg=f"{path}: {script}"):
            with contextlib.closing(connect(path, uri=True)) as db:
                db.executescript(script)

    db = connect("app.db", "CREATE TABLE t (x)")
    insert, exclusive = "INSERT INTO t VALUES (1);", "PRAGMA locking_mode=EXCLUSIVE;"
    for mode in MODES:
        journal = f"PRAGMA synchronous=OFF; PRAGMA journal_mode={mode};"
        for script in [exclusive + journal, journal + exclusive, "SELECT * FROM t;" + exclusive + journal]:
            refused("app.db", script + insert)
            if mode != "wal":
                refused("app.db", script + "SELECT * FROM t")
    for parameter in ["nolock=1", "immutable=1", "vfs=unix-none", "vfs=unix-excl", "vfs=unix-dotfile"]:
        refused(f"file:app.db?{parameter}", insert)
    for size in [1024, 8192]:
        refused("app.db", f"PRAGMA journal_mode=delete; PRAGMA page_size={size}; VACUUM")
    for main, other in [("app.db", "../plain.db"), ("../plain.db", "app.db")]:
        both = "BEGIN; CREATE TABLE main.u (x); CREATE TABLE other.u (x); COMMIT"
        refused(main, f"ATTACH '{other}' AS other; PRAGMA journal_mode=delete; {both}")
    assert shell("mkdir sub && cp app.db local")
    refused("sub/app.db", "CREATE TABLE t (x)")
    refused("local", insert)
    assert count(db) == 0 and db.execute("PRAGMA integrity_check").fetchall() == [("ok",)]

    with UnknownSqlite() as unknown:
        raises(OSError, os.pwrite, unknown.wal, unknown.header + unknown.page, 32)
        raises(OSError, os.pwrite, unknown.database, unknown.page, 0)
    assert db.execute("PRAGMA user_version").fetchall() == [(0,)]
    with UnknownSqlite() as unknown:
        unknown.write_in_pieces()
    assert db.execute("PRAGMA user_version").fetchall() == [(7,)]


class UnknownSqlite:
    """A write transaction that sets user_version to 7."""

    def __enter__(self):
        path = os.path.realpath("app.db")
        self.database, self.wal, self.index = (os.open(path + end, os.O_RDWR | os.O_NOFOLLOW) for end in ["", "-wal", "-shm"])
        fcntl.lockf(self.index, fcntl.LOCK_SH, 1, 123)
        fcntl.lockf(self.index, fcntl.LOCK_EX, 1, 120)
        self.page = bytearray(os.pread(self.database, 4096, 0))
        self.page[63] = 7
        self.header = struct.pack(">I4s16x", 1, self.page[28:32])
        return self

    def write_in_pieces(self):
        for offset, data in [(32, self.header), (56, self.page[:100]), (156, self.page[100:])]:
            os.pwrite(self.wal, data, offset)

    def __exit__(self, *_):
        # SQLite ignores the result of an unlock.
        with contextlib.suppress(OSError):
            fcntl.lockf(self.index, fcntl.LOCK_UN, 1, 120)


def late_failure():
    connect("app.db", "CREATE TABLE t (x)")
    with UnknownSqlite() as unknown:
        # The leader refuses such a page.
        unknown.page[0] = 0
        unknown.write_in_pieces()
    print("acknowledged", flush=True)


def outage(node):
    dbs = [connect("app.db", f"CREATE TABLE IF NOT EXISTS t (x); PRAGMA journal_mode={mode}") for mode in ["wal", "delete"]]
    assert [count(db) for db in dbs] == [0, 0]
    os.kill(int(node), signal.SIGKILL)
    # It is dead once only its main thread is left, as a zombie.
    while len(os.listdir(f"/proc/{node}/task")) > 1:
        time.sleep(0.01)
    for db in dbs:
        raises(sqlite3.OperationalError, count, db)


def many_waiters(node):
    """More connections wait for the node than the mount has threads."""
    dbs = [connect("app.db", "CREATE TABLE IF NOT EXISTS t (x)", check_same_thread=False) for _ in range(50)]
    with open("notes.txt", "wb", buffering=0) as notes, ThreadPoolExecutor(len(dbs)) as pool:
        pause(node)
        inserts = [pool.submit(db.execute, "INSERT INTO t VALUES (1)") for db in dbs]
        time.sleep(0.5)
        # Without a free thread, this would return only after an insert has timed out.
        notes.write(b"text")
        os.kill(int(node), signal.SIGCONT)
        for insert in inserts:
            insert.result()
    assert count(dbs[0]) == len(dbs)


def failed_commits():
    """Runs on a node whose disk is full."""
    for mode, synchronous in [(mode, "FULL") for mode in MODES] + [(mode, "OFF") for mode in MODES]:
        print(mode, synchronous, flush=True)
        db = connect("app.db", f"PRAGMA journal_mode={mode}; PRAGMA synchronous={synchronous}")
        for _ in range(2):
            raises(sqlite3.OperationalError, db.execute, "INSERT INTO t VALUES (zeroblob(20000))")
            assert count(db) == 0


globals()[sys.argv[1]](*sys.argv[2:])
