"""Three nodes with default settings on loopback, and the programs that run on them."""

import json
import shutil
import signal
import socket
import subprocess
import sys
import tempfile
import time
import traceback
import urllib.request
from collections.abc import Callable, Sequence
from contextlib import closing
from pathlib import Path
from typing import Any

HTTP = urllib.request.build_opener(urllib.request.ProxyHandler({}))


def free_ports(count: int) -> list[int]:
    sockets = [socket.create_server(("127.0.0.1", 0)) for _ in range(count)]
    ports = [one.getsockname()[1] for one in sockets]
    for one in sockets:
        one.close()
    return ports


def wait_for(what: str, holds: Callable[[], object]) -> None:
    deadline = time.monotonic() + 120
    while not holds():
        assert time.monotonic() < deadline, f"timed out waiting until {what}"
        time.sleep(0.05)


class Cluster:
    def __init__(self, server: Path, root: Path) -> None:
        self.server, self.root, self.ports = server, root, free_ports(6)
        self.addresses = ",".join(f"127.0.0.1:{port}" for port in self.ports[:3])
        self.log = (root / "nodes.log").open("a")
        self.programs: list[subprocess.Popen] = []
        self.nodes = [self.start(node) for node in range(3)]

    def start(self, node: int) -> subprocess.Popen:
        own = [f"--address=127.0.0.1:{self.ports[node]}", f"--metrics=127.0.0.1:{self.ports[node + 3]}"]
        command = [self.server, "run", *own, f"--dir={self.root}/node{node}", "--peers", self.addresses]
        return subprocess.Popen(command, stdout=self.log, stderr=self.log)

    def close(self) -> None:
        for program in self.programs:
            program.terminate()
        try:
            for program in self.programs:
                program.wait(60)
        finally:
            for process in self.programs + self.nodes:
                process.kill()
                process.wait()

    def command(self, name: str, *arguments: str | Path) -> list[str | Path]:
        return [self.server, name, "--server", self.addresses, *arguments]

    def exec(self, options: Sequence[str | Path], program: Sequence[str | Path], **more: Any) -> subprocess.Popen:
        self.programs.append(subprocess.Popen(self.command("exec", *options, "--", *program), text=True, **more))
        return self.programs[-1]

    def column(self, database: str, sql: str) -> list[Any]:
        output = subprocess.check_output(self.command("sql", "--database", database, "--mode=json", sql))
        return [value for row in json.loads(output or "[]") for value in row.values()]

    def settle(self) -> None:
        status = self.command("status")
        wait_for("three nodes vote", lambda: b"the loss of 1 voter." in subprocess.run(status, capture_output=True).stdout)

    def leader(self) -> int:
        metrics = [HTTP.open(f"http://127.0.0.1:{port}/metrics").read() for port in self.ports[3:]]
        return [b"\ndq_leading 1" in text for text in metrics].index(True)

    def restart(self, node: int, how: signal.Signals = signal.SIGTERM) -> None:
        self.nodes[node].send_signal(how)
        self.nodes[node].wait()
        self.nodes[node] = self.start(node)
        self.settle()


def on_cluster(server: Path, check: Callable[[Cluster], str]) -> Callable[[Path], str]:
    """Gives a check a new cluster in its directory."""

    def run(root: Path) -> str:
        with closing(Cluster(server, root)) as cluster:
            cluster.settle()
            return check(cluster)

    return run


def run_checks(checks: Sequence[tuple[str, str, Callable[[Path], str]]], chosen: Sequence[str]) -> int:
    """Runs the chosen checks, or all, each in a new directory. A check has a name and a mode. Returns the exit status."""
    names = {name for name, _, _ in checks}
    wanted = set(chosen) or names
    if wanted - names:
        sys.exit(f"the names are: {' '.join(sorted(names))}")
    status = 0
    for name, mode, check in checks:
        if name not in wanted:
            continue
        root = Path(tempfile.mkdtemp(prefix="dq-unmodified-"))
        try:
            print(f"ok {name} {mode}: {check(root)}", flush=True)
            shutil.rmtree(root)
        except Exception:
            traceback.print_exc()
            print(f"FAILED {name} {mode}: the logs are in {root}", flush=True)
            status = 1
    return status
