"""Runs the services of a Compose file in network namespaces, with the file's own commands, variables and published ports, and
then a program on the host, which cannot resolve the services' names.

    unshare --mount --net --pid --fork --kill-child --mount-proc python compose.py FILE DQ_BINARY DIR PYTHON_PROGRAM
"""

import contextlib
import os
import socket
import subprocess
import sys
import threading
import time
from pathlib import Path
from typing import Any

import yaml

FILE, PROGRAM, DIR, CLIENT = Path(sys.argv[1]), sys.argv[2], Path(sys.argv[3]), sys.argv[4]
TIMEOUT = 180

services = yaml.safe_load(FILE.read_text())["services"]
ips = {name: f"10.0.0.{number}" for number, name in enumerate(services, 2)}


def sh(command: str) -> None:
    subprocess.run(command, shell=True, check=True)


def start(name: str, service: dict[str, Any]) -> subprocess.Popen[bytes]:
    """Starts a container, with the defaults of the Containerfile."""
    sh(f"ip netns add {name} && ip link add name v{name} type veth peer name eth0 netns {name}")
    sh(f"ip link set v{name} master services up && ip -n {name} link set lo up && ip -n {name} link set eth0 up")
    sh(f"ip -n {name} address add {ips[name]}/24 dev eth0")
    for ports in service.get("ports", []):
        ip, published, target = ports.split(":")
        assert ip == "127.0.0.1", f"other machines could connect to {ports}"
        listener = socket.create_server((ip, int(published)))
        threading.Thread(target=publish, args=(listener, (ips[name], int(target))), daemon=True).start()
    env = {"PATH": os.environ["PATH"], "DQ_DIR": str(DIR / name), **service.get("environment", {})}
    with_names = ["sh", "-ec", 'mount --bind "$0" /etc/hosts; exec "$@"', str(DIR / "hosts")]
    command = ["ip", "netns", "exec", name, *with_names, PROGRAM, *service.get("command", ["run"])]
    return subprocess.Popen(command, env=env, stdout=sys.stderr)


def publish(listener: socket.socket, target: tuple[str, int]) -> None:
    while True:
        outside, _ = listener.accept()
        try:
            inside = socket.create_connection(target)
        except ConnectionError:
            outside.close()
            continue
        for pair in (outside, inside), (inside, outside):
            threading.Thread(target=copy, args=pair, daemon=True).start()


def copy(source: socket.socket, sink: socket.socket) -> None:
    with contextlib.suppress(OSError):
        while data := source.recv(65536):
            sink.sendall(data)
    with contextlib.suppress(OSError):
        sink.shutdown(socket.SHUT_WR)


def run_client() -> None:
    """Runs the program until it succeeds, since it does not wait for the cluster's start."""
    deadline = time.monotonic() + TIMEOUT
    while subprocess.run([sys.executable, "-c", CLIENT], timeout=TIMEOUT).returncode != 0:
        assert time.monotonic() < deadline, "the program keeps failing"
        time.sleep(1)


# `ip netns` keeps its names here.
sh("mount -t tmpfs names /run")
sh("ip link set lo up && ip link add services type bridge && ip address add 10.0.0.1/24 dev services && ip link set services up")
(DIR / "hosts").write_text("127.0.0.1 localhost\n" + "".join(f"{ip} {name}\n" for name, ip in ips.items()))
containers = {name: start(name, service) for name, service in services.items()}
run_client()
for name, container in containers.items():
    assert container.poll() is None, f"{name} has exited"
