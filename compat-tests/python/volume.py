"""What programs expect of their working directory. Tests run this as root, in a plain directory and in a volume."""

import errno
import fcntl
import mmap
import os
import shutil
import socket
import sqlite3
import subprocess
from collections.abc import Callable
from pathlib import Path


def start(act: Callable[[], object], user: int = 0) -> int:
    """Forks a process that exits with 0 or an error number."""
    if child := os.fork():
        return child
    try:
        os.setgroups([])
        os.setgid(user)
        os.setuid(user)
        act()
        os._exit(0)
    except OSError as error:
        os._exit(error.errno)


def status(child: int) -> int:
    return os.waitstatus_to_exitcode(os.waitpid(child, 0)[1])


def in_child(act: Callable[[], object], user: int = 0) -> int:
    return status(start(act, user))


def create(name: str) -> int:
    return os.open(name, os.O_CREAT | os.O_RDWR, 0o644)


def locks() -> None:
    exclusive = fcntl.LOCK_EX | fcntl.LOCK_NB
    file = create("locked")
    os.link("locked", "alias")
    fcntl.lockf(file, exclusive, 10)
    fcntl.flock(file, fcntl.LOCK_SH)
    assert in_child(lambda: fcntl.lockf(create("alias"), exclusive, 1, 9)) == errno.EAGAIN
    assert in_child(lambda: fcntl.lockf(create("alias"), exclusive, 1, 10)) == 0
    assert in_child(lambda: fcntl.flock(create("alias"), exclusive)) == errno.EAGAIN
    assert in_child(lambda: fcntl.flock(create("alias"), fcntl.LOCK_SH)) == 0
    waiter = start(lambda: fcntl.lockf(create("alias"), fcntl.LOCK_EX))
    os.close(file)
    assert status(waiter) == 0
    assert in_child(lambda: fcntl.flock(create("alias"), exclusive)) == 0


def mappings() -> None:
    file = create("mapped")
    os.posix_fallocate(file, 0, 50_000)
    with mmap.mmap(file, 0) as shared, mmap.mmap(file, 0, mmap.MAP_PRIVATE) as private:
        assert in_child(lambda: mmap.mmap(create("mapped"), 0).write(b"child")) == 0
        private[:5] = b"other"
        assert shared[:5] == os.pread(file, 5, 0) == b"child"
        os.pwrite(file, b"write", 16_382)
        assert shared[16_382:16_387] == b"write"
        os.close(file)
        shared.resize(70_000)
        shared[-4:] = b"last"
    subprocess.run([shutil.copy("/bin/true", "./true")], check=True)


def permissions() -> None:
    os.chmod(".", 0o755)
    Path("secret").touch(0o600)
    os.mkdir("shared")
    os.chmod("shared", 0o1777)
    assert in_child(Path("secret").read_bytes, user=7) == errno.EACCES
    assert in_child(Path("new").touch, user=7) == errno.EACCES
    # Git writes its objects like this.
    assert in_child(lambda: os.write(os.open("shared/own", os.O_CREAT | os.O_WRONLY, 0o444), b"text"), user=7) == 0
    assert in_child(Path("shared/own").unlink, user=8) == errno.EPERM


def appends() -> None:
    first, second = (os.open("log", os.O_CREAT | os.O_WRONLY | os.O_APPEND) for _ in range(2))
    for file, text in (first, b"a"), (second, b"b"), (first, b"c"):
        os.write(file, text)
    assert Path("log").read_bytes() == b"abc"


def sockets() -> None:
    with socket.create_server("socket", family=socket.AF_UNIX), socket.socket(socket.AF_UNIX) as client:
        client.connect("socket")
    os.unlink("socket")


def listing_while_renaming() -> None:
    """The listing takes several requests, and must not skip a name because earlier ones have gone."""
    names = {f"{number:0250}" for number in range(300)}
    for name in names:
        os.makedirs(f"many/{name}")
    seen = []
    for entry in os.scandir("many"):
        seen.append(entry.name)
        if entry.name.endswith("0"):
            os.rename(entry, entry.name)
    assert sorted(seen) == sorted(names)


def concurrent_sqlite() -> None:
    def execute(sql: str) -> None:
        sqlite3.connect("app.db", timeout=60).executescript(f"PRAGMA mmap_size = 1000000; {sql}").connection.close()

    for mode in "WAL", "DELETE":
        execute(f"PRAGMA journal_mode = {mode}; CREATE TABLE total AS SELECT 0 AS n")
        writers = [start(lambda: execute("UPDATE total SET n = n + 1;" * 10)) for _ in range(3)]
        assert [status(writer) for writer in writers] == [0, 0, 0]
        db = sqlite3.connect("app.db")
        assert db.execute("SELECT n FROM total").fetchall() == [(30,)]
        db.close()
        os.unlink("app.db")


if __name__ == "__main__":
    for check in locks, mappings, permissions, appends, sockets, listing_while_renaming, concurrent_sqlite:
        check()
