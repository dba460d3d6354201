"""Runs SQLite drivers unmodified under `dq-server exec`. Usage: run.py DQ_BINARY TOOLS [NAME...]

TOOLS is the directory that `install` has filled. A worker reads names, one per line. For each it inserts a row and
increments a counter in one transaction, and prints `ok COUNTER` or `error REASON`.
"""

import itertools
import os
import signal
import subprocess
import sys
import threading
from concurrent.futures import ThreadPoolExecutor
from functools import partial
from pathlib import Path

from cluster import Cluster, on_cluster, run_checks, wait_for

HERE = Path(__file__).resolve().parent


def check_driver(mode: str, worker: list[str | Path], cluster: Cluster) -> str:
    """Two machines write at once. A rolling restart fails nothing, and a crash of the leader loses nothing."""
    cluster.column("app.db", "CREATE TABLE items (id INTEGER PRIMARY KEY, name TEXT); CREATE TABLE total AS SELECT 0 AS n")
    acknowledged: list[dict[str, int]] = [{}, {}]
    errors: list[str] = []
    stop = threading.Event()

    def write(machine: int) -> None:
        directory = cluster.root / f"machine{machine}"
        process = cluster.exec([mode, directory], [*worker, directory / "app.db"], stdin=subprocess.PIPE, stdout=subprocess.PIPE)
        for number in itertools.count():
            name = f"{machine}-{number}"
            print(name, file=process.stdin, flush=True)
            match process.stdout.readline().strip().split(" ", 1):
                case ["ok", counter]:
                    acknowledged[machine][name] = int(counter)
                case ["error", reason]:
                    errors.append(reason)
                case other:
                    raise AssertionError(f"the worker printed {other}")
            if stop.wait(0.02):
                break
        process.stdin.close()
        assert process.wait(60) == 0

    def progress() -> None:
        for own, writer in zip(acknowledged, writers):
            goal = len(own) + 10
            wait_for("both machines commit", lambda: writer.result() if writer.done() else len(own) >= goal)

    writers = [ThreadPoolExecutor().submit(write, machine) for machine in range(2)]
    try:
        progress()
        for node in range(3):
            cluster.restart(node)
            progress()
        assert not errors, f"errors before any crash: {errors}"
        cluster.restart(cluster.leader(), signal.SIGKILL)
        progress()
    finally:
        stop.set()
    for writer in writers:
        writer.result(120)

    stored = cluster.column("app.db", "SELECT name FROM items ORDER BY id")
    commits = acknowledged[0] | acknowledged[1]
    assert all(stored[counter - 1] == name for name, counter in commits.items()), "a commit was lost, or read stale data"
    assert cluster.column("app.db", "SELECT n FROM total") == [len(stored)] == [len(set(stored))]
    assert cluster.column("app.db", "PRAGMA integrity_check") == ["ok"]
    return f"{len(commits)} commits, {len(errors)} errors at the crash {set(errors) or ''}"


def main() -> int:
    server, tools = (Path(path).resolve() for path in sys.argv[1:3])
    os.environ["NODE_PATH"] = str(tools / "node_modules")
    python = [tools / "python/bin/python", HERE / "worker.py"]
    node = ["node", "--no-warnings", HERE / "worker.cjs"]
    mount, preload = ["--mount"], ["--preload"]
    drivers = {
        "sqlalchemy": (mount + preload, [*python, "sqlalchemy"]),
        "apsw": (mount, [*python, "apsw"]),
        "node:sqlite": (mount, [*node, "node:sqlite"]),
        "better-sqlite3": (mount, [*node, "better-sqlite3"]),
        "activerecord": (mount + preload, ["/usr/bin/ruby", HERE / "worker.rb"]),
        "pdo": (mount + preload, ["php", HERE / "worker.php"]),
        "jdbc": (mount, ["java", "-cp", f"{tools}:{tools}/sqlite-jdbc.jar", "Worker"]),
        "mattn": (mount, [tools / "go-worker", "sqlite3"]),
        "modernc": (mount, [tools / "go-worker", "sqlite"]),
    }
    checks = [(name, mode, partial(check_driver, mode, worker)) for name, (modes, worker) in drivers.items() for mode in modes]
    return run_checks([(name, mode, on_cluster(server, check)) for name, mode, check in checks], sys.argv[3:])


if __name__ == "__main__":
    sys.exit(main())
