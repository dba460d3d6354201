"""Test machines. Each has its own namespaces and control groups, and its network leads only to the other machines."""

import contextlib
import os
import shlex
import shutil
import signal
import subprocess
import time
import zlib
from collections.abc import Callable
from pathlib import Path
from typing import TypeVar

HERE = Path(__file__).resolve().parent
REPOSITORY = HERE.parents[1]
TARGET = Path(os.environ.get("CARGO_TARGET_DIR", REPOSITORY / "target")).resolve()
WORK = TARGET / "containers"
PROGRAMS = WORK / "programs"
PATH = f"{PROGRAMS}:{TARGET}/kubernetes/bin:{TARGET}/tools:{os.environ['PATH']}:/usr/sbin:/sbin"

# In seconds. It only ends a test that hangs.
TIMEOUT = 300

T = TypeVar("T")


class Failure(Exception):
    """A command has failed, or something has not happened."""


def wait_for(what: str, condition: Callable[[], T]) -> T:
    """Returns the first true result of the condition, which may fail until then."""
    deadline, last = time.monotonic() + TIMEOUT, ""
    while time.monotonic() < deadline:
        try:
            if result := condition():
                return result
        except Failure as failure:
            last = f": {failure}"
        time.sleep(1)
    raise Failure(f"timed out waiting until {what}{last}")


def own_groups() -> dict[str, Path]:
    """Returns the control group of this process in each hierarchy, by the hierarchy's controllers."""
    rows = (line.split(":", 2) for line in Path("/proc/self/cgroup").read_text().splitlines())
    paths = {controllers or "unified": path for _, controllers, path in rows}
    return {name: Path(f"/sys/fs/cgroup/{name.removeprefix('name=')}{path}") for name, path in paths.items()}


def test_groups() -> list[Path]:
    """Returns the groups that contain all machines. They are recorded, because a later command may start in other groups."""
    record = WORK / "groups"
    return [Path(line) for line in record.read_text().splitlines()] if record.exists() else []


def create_group(group: Path) -> None:
    group.mkdir(exist_ok=True)
    # A new cpuset admits no process until it has these.
    for name in ("cpuset.cpus", "cpuset.mems"):
        if (group / name).exists():
            (group / name).write_text((group.parent / name).read_text())


def prepare() -> None:
    """Removes what an earlier run has left, and creates the directory and the groups for new machines."""
    power_off()
    if WORK.exists():
        shutil.rmtree(WORK)
    (WORK / "logs").mkdir(parents=True)
    groups = [group / f"dq-test-{zlib.crc32(bytes(WORK)):08x}" for group in own_groups().values()]
    (WORK / "groups").write_text("".join(f"{group}\n" for group in groups))
    for group in groups:
        create_group(group)


def power_off() -> None:
    """Kills every process in the test's own control groups, and removes those. The namespaces end with their processes."""

    def is_removed(top: Path) -> bool:
        for group, _, _ in os.walk(top, topdown=False):
            with contextlib.suppress(OSError):
                for pid in Path(group, "cgroup.procs").read_text().split():
                    # 0 stands for a process in another namespace.
                    if int(pid) > 0:
                        with contextlib.suppress(ProcessLookupError):
                            os.kill(int(pid), signal.SIGKILL)
                os.rmdir(group)
        return not top.exists()

    for top in test_groups():
        wait_for(f"{top} is empty", lambda: is_removed(top))
    (WORK / "groups").unlink(missing_ok=True)


class Machine:
    def __init__(self, name: str, ip: str) -> None:
        self.name, self.ip, self.disk = name, ip, WORK / "machines" / name

    @property
    def pid(self) -> str:
        """The id of the machine's process 1, as seen from outside."""
        return (self.disk / "pid").read_text().strip()

    def boot(self) -> None:
        self.disk.mkdir(parents=True)
        for group in test_groups():
            create_group(group / self.name)
        unshare = "unshare --cgroup --ipc --mount --net --pid --uts --fork --mount-proc".split()
        command = [*unshare, str(HERE / "boot.sh"), self.name, str(self.disk), *own_groups()]
        parent = self._detach("boot", self._in_groups(command))
        wait_for(f"{self.name} has booted", lambda: (self.disk / "booted").exists() or parent.poll() is not None)
        if parent.poll() is not None:
            raise Failure((WORK / f"logs/{self.name}-boot.log").read_text())
        (self.disk / "pid").write_text(Path(f"/proc/{parent.pid}/task/{parent.pid}/children").read_text())

    def command(self, script: str, directory: Path = WORK) -> list[str]:
        """Returns the arguments that run a script on this machine. It uses the kubeconfig in its directory."""
        enter = ["nsenter", "--target", self.pid, *"--cgroup --ipc --mount --net --pid --uts".split(), f"--wdns={directory}"]
        variables = [f"PATH={PATH}", f"HOME={WORK}", f"KUBECONFIG={directory}/kubeconfig", "TMPDIR=/var/tmp"]
        variables.append("DOCKER_HOST=unix:///run/podman/podman.sock")
        return self._in_groups([*enter, "env", "-i", *variables, "bash", "-e", "-o", "pipefail", "-c", script])

    def run(self, script: str, directory: Path = WORK, stdin: str = "") -> str:
        """Returns the standard output of a script that has to succeed."""
        command = self.command(script, directory)
        try:
            done = subprocess.run(command, input=stdin, capture_output=True, text=True, timeout=TIMEOUT + 30)
        except subprocess.TimeoutExpired:
            raise Failure(f"{script}\nhas not ended") from None
        if done.returncode != 0:
            raise Failure(f"{script}\nhas exited with {done.returncode}:\n{done.stdout}{done.stderr}")
        return done.stdout

    def start(self, program: str, *arguments: str) -> None:
        """Starts a daemon."""
        self._detach(program, self.command(f"exec {program} {' '.join(arguments)}"))

    def write(self, path: str, text: str) -> None:
        self.run(f"install -D -m 644 /dev/stdin {path}", stdin=text)

    def _in_groups(self, command: list[str]) -> list[str]:
        joins = [f"echo $$ >{shlex.quote(str(group / self.name))}/cgroup.procs" for group in test_groups()]
        return ["sh", "-ec", "; ".join([*joins, 'exec "$@"']), "sh", *command]

    def _detach(self, name: str, command: list[str]) -> subprocess.Popen[bytes]:
        with open(WORK / f"logs/{self.name}-{name}.log", "w") as log:
            return subprocess.Popen(command, stdin=subprocess.DEVNULL, stdout=log, stderr=log, start_new_session=True)


# It has the switch, the control plane, the registry and podman, and the page's commands are typed on it.
CONTROL = Machine("control", "10.77.0.1")
WORKERS = {f"worker{number}": Machine(f"worker{number}", f"10.77.0.1{number}") for number in (1, 2, 3)}


def pod_network(worker: Machine) -> str:
    return f"10.78.{worker.name[-1]}.0/24"


def power_on() -> None:
    CONTROL.boot()
    CONTROL.run(f"ip link add switch up type bridge; ip address add {CONTROL.ip}/24 dev switch")
    for worker in WORKERS.values():
        worker.boot()
        # From outside, where the other machine's process is visible.
        cable = f"ip link add {worker.name} up master switch type veth peer name eth0 netns {worker.pid}"
        subprocess.run(["nsenter", "--target", CONTROL.pid, "--net", *cable.split()], check=True, env={"PATH": PATH})
        worker.run(f"ip address add {worker.ip}/24 dev eth0; ip link set eth0 up; ip route add default via {CONTROL.ip}")
    for worker in WORKERS.values():
        for other in (CONTROL, *WORKERS.values()):
            if other is not worker:
                other.run(f"ip route add {pod_network(worker)} via {worker.ip}")
