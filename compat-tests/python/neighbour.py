"""Which node serves the extension's reads. It needs new network, mount and PID namespaces.

Usage: neighbour.py DQ-SERVER EXTENSION
"""

import os
import re
import select
import signal
import socket
import sqlite3
import subprocess
import sys
import threading
import time
from pathlib import Path

DQ, EXTENSION = sys.argv[1:]
NAMES = {"far": "10.9.0.1", "here": "10.9.0.2"}


def sh(command):
    return subprocess.run(command, shell=True, check=True, stdout=subprocess.PIPE, text=True).stdout


def until(condition):
    deadline = time.monotonic() + 60
    while not condition():
        assert time.monotonic() < deadline
        time.sleep(0.05)


def publish(*names):
    Path("hosts").write_text("".join(f"{NAMES[name]} {name}\n" for name in names))


def start(name, *options):
    machine = ["ip", "netns", "exec", "far"] if name == "far" else []
    run = f"run --insecure --roles off --dir {name} --address {name}:9000 --metrics {NAMES[name]}:4001"
    return subprocess.Popen([*machine, DQ, *run.split(), *options])


def pins(name):
    metrics = sh(f"curl -sS --noproxy '*' {NAMES[name]}:4001/metrics")
    return int(re.search(r'dq_request_seconds_count{type="page_pin"} (\d+)', metrics)[1])


def read(db):
    return db.execute("SELECT * FROM t").fetchall()


def is_served_by(name, db):
    before = pins(name)
    read(db)
    return pins(name) > before


publish("far", "here")
Path("nsswitch.conf").write_text("hosts: files\n")
sh("""set -e; mount --bind hosts /etc/hosts; mount --bind nsswitch.conf /etc/nsswitch.conf; mount -t tmpfs none /run
    ip link set lo up; ip netns add far; ip link add near type veth peer name far netns far
    ip address add 10.9.0.2/24 dev near; ip link set near up
    ip -n far address add 10.9.0.1/24 dev far; ip -n far link set far up; ip -n far link set lo up""")
os.environ["DQ_SERVER"] = "far:9000,here:9000"
far, here = start("far", "--peers", "far:9000"), start("here", "--join", "far:9000")
until(lambda: "spare" in sh(f"{DQ} status || true"))
sh(f"{DQ} sql --database db 'CREATE TABLE t AS SELECT 7'")
loader = sqlite3.connect(":memory:")
loader.enable_load_extension(True)
loader.load_extension(EXTENSION)
db, local = (sqlite3.connect(f"file:db?vfs=dq&dq_reads={it}", uri=True) for it in ("linearizable", "local"))
assert is_served_by("far", db) and pins("here") == 0, "a spare"

member = re.search(r"(\d+) +here:9000", sh(f"{DQ} status || true"))[1]
sh(f"{DQ} member role {member} standby")
until(lambda: is_served_by("here", db))
assert is_served_by("far", local)

until(lambda: is_served_by("here", db))
here.send_signal(signal.SIGSTOP)
os.waitid(os.P_PID, here.pid, os.WSTOPPED)
threading.Timer(0.3, here.send_signal, [signal.SIGCONT]).start()
read(db)
assert is_served_by("far", db), "a node that lags"
until(lambda: is_served_by("here", db))

# A stopped container loses its name, and its old address is silent. Only this process's attempts come from that address.
here.terminate()
here.wait()
publish("far")
with socket.create_server((NAMES["here"], 9000)) as silent:
    assert read(db) == [(7,)]
    while select.select([silent], [], [], 0)[0]:
        assert silent.accept()[1][0] == NAMES["far"], "the read has tried the old address"
