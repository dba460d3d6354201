"""Fails real applications over under `dq-server exec --volume`. Usage: volume.py DQ_BINARY TOOLS [NAME...]

TOOLS is the directory that `install-applications` has filled. This needs root. Everything runs in a network namespace of its
own, so no application can reach anything else.
"""

import os
import random
import signal
import subprocess
import sys
import threading
import time
from contextlib import suppress
from functools import partial
from pathlib import Path

import manual
from applications import Application
from applications.devpi import Devpi
from applications.gitea import Gitea
from applications.mediawiki import MediaWiki
from applications.synapse import Synapse
from applications.trac import Trac
from client import Client
from cluster import Cluster, on_cluster, run_checks, wait_for

APPLICATIONS = {"gitea": Gitea, "trac": Trac, "synapse": Synapse, "devpi": Devpi, "mediawiki": MediaWiki}
STARTED = "the program has started"


class Machine:
    """Has its own /var, home and temporary directory, which are empty at first. The data is in /var/lib/APPLICATION."""

    def __init__(self, cluster: Cluster, prefix: Path, name: str) -> None:
        self.cluster, self.prefix, self.data = cluster, prefix, f"/var/lib/{prefix.name}"
        self.var, self.log = cluster.root / name, cluster.root / f"{name}.log"
        for directory in "home", "tmp", *(f"{parent}/{prefix.name}" for parent in ("lib", "cache", "log")):
            (self.var / directory).mkdir(parents=True)

    def spawn(self, wrapper: list[str | Path], script: str) -> None:
        environment = {"PATH": f"{self.prefix}/bin:/usr/bin:/bin", "USER": "root", "HOME": "/var/home", "TMPDIR": "/var/tmp"}
        environment |= {"PREFIX": str(self.prefix), "BACKUP": f"{self.cluster.root}/backup"}
        machine = ["unshare", "--mount", "sh", "-ec", 'mount --bind "$0" /var; exec "$@"', self.var]
        program = ["sh", "-ec", f"cd {self.data}; echo {STARTED}\n{script}"]
        with self.log.open("ab") as log:
            self.log_start = log.tell()
            self.process = subprocess.Popen([*machine, *wrapper, *program], env=environment, stdout=log, stderr=log)
        self.cluster.programs.append(self.process)

    def start(self, script: str, *options: str) -> None:
        self.spawn(self.cluster.command("exec", f"--volume={self.prefix.name}:{self.data}", *options, "--"), script)

    def stop(self) -> None:
        self.process.terminate()
        self.process.wait(120)

    def switch_off(self) -> None:
        """Kills every process. If only `exec` died, its guard would release the lease."""
        pids = [self.process.pid]
        for pid in pids:
            with suppress(ProcessLookupError):
                os.kill(pid, signal.SIGSTOP)
            pids += map(int, subprocess.run(["pgrep", f"--parent={pid}"], capture_output=True).stdout.split())
        for pid in reversed(pids):
            with suppress(ProcessLookupError):
                os.kill(pid, signal.SIGKILL)

    def succeeds(self) -> None:
        assert self.process.wait(300) == 0, f"see {self.log}"

    def has_logged(self, text: str) -> bool:
        assert self.process.poll() is None, f"exec has ended: see {self.log}"
        return text.encode() in self.log.read_bytes()[self.log_start :]

    def wait_until_serving(self, application: Application) -> None:
        wait_for("the application serves", lambda: self.has_logged(STARTED) and application.is_up())


def check(prefix: Path, cluster: Cluster) -> str:
    (cluster.root / "client").mkdir()
    application = APPLICATIONS[prefix.name](cluster.root / "client")
    client, serve = Client(application), f"exec {application.serve}"
    first, second = (Machine(cluster, prefix, name) for name in ("first", "second"))
    if application.is_imported:
        first.spawn([], application.set_up)
        first.succeeds()
        first.start(serve, "--import")
    else:
        first.start(f"{application.set_up}\n{serve}")
    first.wait_until_serving(application)
    second.start(serve)
    wait_for("the second machine stands by", lambda: second.has_logged("standing by"))
    application.prepare()

    load = threading.Thread(target=client.add_until_error, daemon=True)
    load.start()
    client.wait_for_progress()
    cluster.restart(cluster.leader())
    client.wait_for_progress()
    assert not second.has_logged(STARTED), "a node's restart caused a takeover"
    time.sleep(random.uniform(1, 3))  # so that the kill does not always fall between two items
    assert not client.error, client.error

    # The machine also had the leader, whose connections go silent.
    leader = cluster.leader()
    cluster.nodes[leader].send_signal(signal.SIGSTOP)
    first.switch_off()
    death = time.monotonic()
    wait_for("the standby starts", lambda: second.has_logged(STARTED))
    started = time.monotonic() - death
    second.wait_until_serving(application)
    served = time.monotonic() - death
    load.join()
    report = f"all {len(client.receipts)} items kept; the standby started after {started:.1f} s and served after {served:.1f} s"
    client.check()
    cluster.restart(leader, signal.SIGKILL)
    second.stop()

    if application.back_up:
        for script in application.back_up, "find . -mindepth 1 -delete", application.restore:
            second.start(script)
            second.succeeds()
        report += "; its own backup was restored"

    # The first machine comes back with an outdated copy.
    first.start(serve)
    first.wait_until_serving(application)
    client.check()
    assert started < 10, report
    return report


def main() -> int:
    if os.getpid() != 1:
        unshare = ["unshare", "--net", "--pid", "--mount-proc", "--kill-child"]
        return subprocess.call([*unshare, sys.executable, *sys.argv], env={"PATH": os.environ["PATH"]})
    subprocess.run(["ip", "link", "set", "lo", "up"], check=True)
    server, tools = (Path(path).resolve() for path in sys.argv[1:3])
    checks = [(name, "--volume", on_cluster(server, partial(check, tools / name))) for name in APPLICATIONS]
    return run_checks([*checks, ("manual", "--volume", partial(manual.check, server, tools))], sys.argv[3:])


if __name__ == "__main__":
    sys.exit(main())
