"""Copies of this machine, each with its own systemd, on one switch. The caller needs its own network and mount namespaces."""

import os
import signal
import subprocess
from pathlib import Path

from cluster import wait_for

REPOSITORY = Path(__file__).resolve().parents[2]
PATH = "/usr/local/bin:/usr/sbin:/usr/bin:/sbin:/bin"


def shell(script: str, *wrapper: str, text: str = "") -> str:
    """Runs a script that has to succeed, with `text` as its input, and returns its output."""
    command = [*wrapper, "sh", "-ec", script]
    done = subprocess.run(command, input=text, capture_output=True, text=True, env={"PATH": PATH}, timeout=600)
    assert done.returncode == 0, f"{script}\n{done.stdout}{done.stderr}"
    return done.stdout


def create_switch() -> None:
    shell("""mount -t tmpfs tmpfs /run
        ip link add switch address 02:00:00:00:00:fe up type bridge
        ip address add 10.0.0.254/24 dev switch""")


class Machine:
    """Has the address 10.0.0.NUMBER, and sees the directory `root`/shared as REPOSITORY/target."""

    def __init__(self, root: Path, number: int) -> None:
        self.root, self.name, self.address = root, f"machine{number}", f"10.0.0.{number}"
        self.disk, self.log, self.init = root / self.name, root / f"{self.name}.log", 0
        shell(f"""mkdir {self.disk}; mount -t tmpfs tmpfs {self.disk}
            ip netns add {self.name}
            ip link add {self.name} up master switch type veth peer eth0 netns {self.name}""")

    def boot(self) -> None:
        ip = f"ip -netns {self.name}"
        shell(f"{ip} address flush dev eth0; {ip} address add {self.address}/24 dev eth0; {ip} link set eth0 up")
        self.connect()
        script = ["sh", REPOSITORY / "compat-tests/tests/documented/machine.sh", self.disk, REPOSITORY, self.root / "shared"]
        environment = {"PATH": PATH, "NETWORK": f"/run/netns/{self.name}"}
        with self.log.open("a") as log:
            self.script = subprocess.Popen(script, env=environment, stdin=subprocess.DEVNULL, stderr=log)
        wait_for(f"{self.name} boots", self.find_init)

    def find_init(self) -> bool:
        assert self.script.poll() is None, f"{self.name} has ended"
        pid = self.script.pid
        try:
            for _ in "unshare", "systemd":
                pid = int(Path(f"/proc/{pid}/task/{pid}/children").read_text())
            Path(f"/proc/{pid}/root/run/systemd/private").stat()
        except (OSError, ValueError):
            return False
        self.init = pid
        return True

    def run(self, script: str, text: str = "") -> str:
        return shell(script, "nsenter", f"--target={self.init}", "--mount", "--pid", "--uts", "--ipc", "--net", text=text)

    def passes(self, command: str) -> bool:
        return self.run(f"if ({command}) >/dev/null; then echo yes; fi") != ""

    def write(self, path: str, text: str, mode: str = "644") -> None:
        self.run(f"cat >{path}; chmod {mode} {path}", text)

    def disconnect(self) -> None:
        """Drops all packets, while the machine's link stays up."""
        shell(f"ip link set {self.name} nomaster")

    def connect(self) -> None:
        shell(f"ip link set {self.name} master switch")

    def switch_off(self) -> None:
        """Ends all processes without a word to the other machines. Unlike a power cut, this loses no unsynced write."""
        self.disconnect()
        try:
            with self.log.open("a") as log:
                log.write(self.run("journalctl --output=short-precise"))
        finally:
            os.kill(self.init, signal.SIGKILL)
            self.init = 0
            self.script.wait(120)

    def close(self) -> None:
        if self.init:
            self.switch_off()
        shell(f"umount {self.disk}")
