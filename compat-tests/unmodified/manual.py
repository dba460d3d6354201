"""Follows docs/VOLUMES.md on three machines, and then fails each of them while Gitea is used at its one address.

The commands and settings are taken from the page. Only what it says in prose is repeated here.
"""

import json
import os
import re
import textwrap
import threading
import time
from collections.abc import Callable
from contextlib import ExitStack, closing, suppress
from http.client import HTTPException
from pathlib import Path
from typing import Any
from urllib.error import HTTPError

from applications import PASSWORD
from applications.gitea import Gitea
from client import Client
from cluster import wait_for
from machines import REPOSITORY, Machine, create_switch, shell

ADDRESS = "10.0.0.100"
LABELS = "/api/v1/repos/tester/notes/labels"
SHARED = REPOSITORY / "target"

APP_INI = f"""WORK_PATH = /var/lib/gitea
[server]
ROOT_URL = https://{ADDRESS}/
[database]
DB_TYPE = sqlite3
SQLITE_JOURNAL_MODE = WAL
[security]
INSTALL_LOCK = true
[cron.update_checker]
ENABLED = false
[log]
LEVEL = warn
"""
CONTROL = "Package: gitea\nVersion: 2\nArchitecture: all\nMaintainer: nobody\nDescription: Gitea\n"
OLD_UNIT = "[Service]\nUser=git\nExecStart=gitea web --config /etc/gitea/app.ini\n[Install]\nWantedBy=multi-user.target\n"

# The examples for HAProxy and keepalived already have the addresses of the page.
EDITOR = """#!/bin/sh -e
case $1 in
    *.toml) sed -i -E 's/^#address.*/address = "{address}:9000"/; s/^#peers/peers/' "$1" ;;
    *override.conf*) cp /root/settings "$1" ;;
    *) test -s "$1" ;;
esac
"""


def blocks(title: str) -> list[str]:
    """Returns the fenced and the indented blocks of a section of the page."""
    section = (REPOSITORY / "docs/VOLUMES.md").read_text().split(f"\n## {title}\n")[1].split("\n## ")[0]
    found = [part for part in section.split("\n\n") if re.match(" {4}| *```", part)]
    return [textwrap.dedent(re.sub(" *```.*\n?", "", part)) for part in found]


def type_in(machine: Machine, commands: str) -> str:
    """Runs commands on a terminal, which `systemctl edit` requires."""
    machine.write("/root/commands", commands)
    return machine.run("cd /root; script --quiet --return --command 'sh -e /root/commands' /dev/null")


def provision(machine: Machine) -> None:
    """Installs Gitea, and dq as its package does. Building the package would also take the C library."""
    machine.write("/usr/local/bin/editor", EDITOR.format(address=machine.address), "755")
    machine.write("/etc/apt/apt.conf.d/99unattended", 'APT::Get::Assume-Yes "true"; APT::Install-Recommends "false";\n')
    machine.run(f"""echo {machine.name} >/etc/hostname; hostname {machine.name}
        cp -r {SHARED}/packages/. /var/cache/apt/archives
        install {SHARED}/gitea /usr/local/bin
        adduser --system --group --shell /bin/sh --home /home/git git
        install {SHARED}/dq-server /usr/bin
        cd {REPOSITORY}/scripts/package
        cp *.service /usr/lib/systemd/system
        install -D -m 644 -t /etc/dq dq-server.toml
        install -D -m 644 -t /usr/share/doc/dq-server/examples haproxy.cfg keepalived.conf
        sh dq-server.postinst configure""")


def start_plain_gitea(machine: Machine) -> None:
    machine.write("/etc/systemd/system/gitea.service", OLD_UNIT)
    machine.run("install -d -o git /etc/gitea /var/lib/gitea; runuser -u git -- tee /etc/gitea/app.ini", APP_INI)
    gitea = "runuser -u git -- gitea --config /etc/gitea/app.ini"
    machine.run(f"""{gitea} migrate
        {gitea} admin user create --username tester --password {PASSWORD} --email tester@example.org
        systemctl enable --now gitea""")
    wait_for("Gitea serves on one machine", Gitea(machine.root, f"http://{machine.address}:3000").is_up)
    machine.run(f"tar -cf {SHARED}/settings.tar -C /etc gitea")


def set_up(machines: list[Machine]) -> None:
    install, issue, node, move_in, service, settings, address, listing = blocks("Set up three machines")
    for machine in machines:
        machine.run(f"test -d /etc/gitea || tar -xf {SHARED}/settings.tar -C /etc")
        type_in(machine, install)
    type_in(machines[0], issue)
    machines[0].run(f"cp /etc/dq/secret /etc/dq/gitea.pem {SHARED}")
    for machine in machines:
        machine.run(f"cd {SHARED}; cp secret gitea.pem /etc/dq")
        type_in(machine, node)
    assert "tester" in type_in(machines[0], move_in)
    for machine in machines:
        machine.write("/root/settings", settings)
        type_in(machine, service)
    for machine in machines:
        machine.run(f"cat {SHARED}/site.crt {SHARED}/site.key >/etc/haproxy/site.pem")
        type_in(machine, address)
    wait_for("all machines are listed", lambda: machines[0].run(listing).count("machine") == 3)


class Visitor:
    """Keeps creating labels in Gitea. A response is stale if it lacks the latest one that was acknowledged."""

    def __init__(self, gitea: Gitea) -> None:
        # The reader is anonymous. Gitea records each use of a token, and on a former holder that write would hang.
        self.reader, self.writer = (Gitea(gitea.scratch, gitea.origin) for _ in range(2))
        # A request to a machine that has just vanished gets no response.
        self.reader.timeout = self.writer.timeout = 3
        self.labels: list[dict[str, Any]] = []
        self.stale: list[str] = []
        self.gitea, self.reads, self.is_closed = gitea, 0, False
        self.turn = threading.Lock()
        self.thread = threading.Thread(target=self.run, daemon=True)
        self.thread.start()

    def run(self) -> None:
        while not self.is_closed:
            with self.turn, suppress(OSError, HTTPException):
                self.visit(self.writer)
            time.sleep(0.5)

    def visit(self, writer: Gitea) -> None:
        writer.headers = self.gitea.headers
        self.labels.append(writer.json(LABELS, {"name": f"label{len(self.labels)}", "color": "#000000"}))
        # Twice, since HAProxy alternates between the machines that respond.
        for _ in range(2):
            with suppress(OSError, HTTPException):
                self.read(self.labels[-1])

    def read(self, label: dict[str, Any]) -> None:
        try:
            self.reader.json(f"{LABELS}/{label['id']}")
        except HTTPError as error:
            if error.code != 404:
                raise
            self.stale.append(label["name"])
        self.reads += 1

    def wait_for_progress(self, writes: int) -> None:
        goal, reads = len(self.labels) + writes, self.reads
        wait_for(f"Gitea works at {ADDRESS}", lambda: self.stale or len(self.labels) >= goal and self.reads > reads)
        assert not self.stale, f"stale responses lacked {self.stale}"

    def check_nothing_is_lost(self) -> None:
        for label in list(self.labels):
            assert self.gitea.json(f"{LABELS}/{label['id']}") == label

    def close(self) -> None:
        self.is_closed = True
        self.thread.join()


class Site:
    def __init__(self, machines: list[Machine], client: Client, visitor: Visitor) -> None:
        self.machines, self.client, self.visitor = machines, client, visitor

    def settle(self) -> Machine:
        """Waits until all three machines do their part, and returns the holder."""
        first = self.machines[0]
        first.run("dq-server status --wait 120")
        holders: list[Machine] = []

        def is_complete() -> bool:
            time.sleep(0.5)
            [volume] = json.loads(first.run("dq-server volume list --json"))
            holders[:] = [it for it in self.machines if it.name in (volume["holder"] or "")]
            listed = str([volume["holder"], volume["standbys"]])
            return bool(holders) and all(it.name in listed for it in self.machines) and len(self.with_address()) == 1

        wait_for("there is one address, a holder and two standbys", is_complete)
        self.visitor.wait_for_progress(4)
        return holders[0]

    def with_address(self) -> list[Machine]:
        return [it for it in self.machines if ADDRESS in it.run("ip address")]

    def move_to(self, machine: Machine) -> None:
        """Gives a machine both the application and the address, so that its loss is the worst case."""
        holder = self.settle()
        others = sorted((it for it in self.machines if it != machine), key=lambda it: it == holder)
        for other in others:
            other.run("systemctl stop dq-volume@gitea keepalived")
        self.visitor.wait_for_progress(2)
        for other in others:
            other.run("systemctl start dq-volume@gitea keepalived")
        assert [self.settle()] == self.with_address() == [machine]

    def survives(self, what: str, fail: Callable[[], object], repair: Callable[[], object] = lambda: None) -> None:
        self.client.add()
        began = time.monotonic()
        fail()
        self.visitor.wait_for_progress(2)  # the first may have been under way
        print(f"  {what}: writes resumed after {time.monotonic() - began:.1f} s", flush=True)
        self.visitor.wait_for_progress(4)
        self.client.check()
        repair()
        self.settle()

    def survives_command(self, what: str, machine: Machine, fail: str, repair: str = "") -> None:
        self.survives(what, lambda: machine.run(fail), lambda: machine.run(repair))


def depose(site: Site, holder: Machine) -> None:
    """Cuts the holder off from the nodes but not from HAProxy, so that only the pause of its program prevents stale responses."""
    others = [Gitea(it.root, f"http://{it.address}:3000") for it in site.machines if it != holder]
    # No write may reach the holder, since its reads would then hang too.
    with site.visitor.turn:
        time.sleep(3)  # for what Gitea writes in the background
        rules = "type filter hook output priority 0; tcp dport 9000 drop; tcp sport 9000 drop"
        holder.run(f"nft 'table cut {{ chain out {{ {rules}; }}; }}'")
        wait_for("a standby serves", lambda: any(it.is_up() for it in others))
        site.visitor.visit(next(it for it in others if it.is_up()))


def check_failures(site: Site) -> None:
    for machine in site.machines:
        site.move_to(machine)
        site.survives(f"{machine.name} is switched off", machine.switch_off, machine.boot)
    holder = site.settle()
    site.survives("the holder is cut off", holder.disconnect, holder.connect)
    holder = site.settle()
    site.survives("the holder loses only the cluster", lambda: depose(site, holder), lambda: holder.run("nft delete table cut"))
    holder = site.settle()
    guard = int(holder.run("pgrep --exact dq-guard"))
    site.survives_command("exec is killed", holder, "kill -KILL $(systemctl show -P MainPID dq-volume@gitea)")
    assert f"Killing process {guard} " not in holder.run("journalctl"), "systemd did not let the guard release the lease"
    site.survives_command("HAProxy stops", site.with_address()[0], "systemctl stop haproxy", "systemctl start haproxy")


def check_job(site: Site) -> None:
    [line] = blocks("Cron jobs and admin commands")
    user, job = line.split(maxsplit=6)[5:]
    holder = site.settle()
    for machine in site.machines:
        output = machine.run(f"cd ~{user}; runuser -u {user} -- env PATH=/usr/bin:/bin sh 2>&1 || true", job)
        assert machine == holder or not output, f"cron would send mail: {output}"
        has_dump = machine.passes(f"python3 -m zipfile --list ~{user}/gitea-dump-*.zip | grep notes.git")
        assert has_dump == (machine == holder), output
        for unguarded in "ls /var/lib/gitea", "touch /var/lib/gitea/stray":
            assert machine.passes(f"runuser -u {user} -- {unguarded}") == (machine == holder), f"{machine.name}: {unguarded}"


def check_upgrade(site: Site) -> None:
    [steps] = blocks("Upgrade the application")
    # Like most packages of a server, it owns the data directory.
    site.machines[0].run(f"""mkdir -p /tmp/package/DEBIAN /tmp/package/var/lib/gitea; cd /tmp/package
        cat >DEBIAN/control; install -D -t usr/local/bin {SHARED}/gitea
        dpkg-deb -Znone --build . {SHARED}/gitea.deb""", CONTROL)

    def upgrade(machine: Machine) -> None:
        type_in(machine, f"cd {SHARED}\n{steps}")

    holder = site.settle()
    for machine in site.machines:
        if machine != holder:
            upgrade(machine)
    assert site.settle() == holder
    site.survives("Gitea is upgraded", lambda: upgrade(holder))
    assert site.settle().passes("runuser -u git -- test /proc/$(pgrep --oldest --exact gitea)/exe -ef /usr/local/bin/gitea")


def check(server: Path, tools: Path, root: Path) -> str:
    shared = root / "shared"
    shell(f"""mkdir {shared} {root}/client; cd {shared}
        cp {server} dq-server; cp -r {tools}/gitea/bin/gitea {tools}/packages .
        openssl req -x509 -newkey ec -pkeyopt ec_paramgen_curve:P-256 -nodes -keyout site.key -out site.crt \\
            -subj /CN=site -addext subjectAltName=IP:{ADDRESS}""")
    os.environ["SSL_CERT_FILE"] = os.environ["GIT_SSL_CAINFO"] = f"{shared}/site.crt"
    create_switch()
    with ExitStack() as stack:
        machines = [stack.enter_context(closing(Machine(root, number))) for number in (1, 2, 3)]
        for machine in machines:
            machine.boot()
            provision(machine)
        start_plain_gitea(machines[0])
        set_up(machines)

        gitea = Gitea(root / "client", f"https://{ADDRESS}")
        wait_for(f"Gitea serves at {ADDRESS}", gitea.is_up)
        gitea.prepare()
        site = Site(machines, Client(gitea), stack.enter_context(closing(Visitor(gitea))))
        check_failures(site)
        check_upgrade(site)
        check_job(site)
        site.settle()
        site.visitor.check_nothing_is_lost()
        return f"all {len(site.client.receipts)} items kept, and none of {site.visitor.reads} reads was stale"
