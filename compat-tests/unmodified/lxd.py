"""lxd.py DIR: takes three members of Debian's LXD 5.0, on the libdqlite.so.0 in DIR, through the recoveries of its manual,
and through a backup and a restore by the program in DQ_SERVER.

It runs in namespaces of its own, so LXD reaches no network, and leaves no mount or process behind. incus.py shares these steps.
"""

import json
import os
import subprocess
import sys
import tempfile
import time
from collections.abc import Callable, Iterator
from contextlib import contextmanager
from pathlib import Path

TIMEOUT = 180
PASSWORD = "only for this test"


def wait_for(what: str, holds: Callable[[], bool]) -> None:
    deadline = time.monotonic() + TIMEOUT
    while not holds():
        assert time.monotonic() < deadline, f"timed out: {what}"
        time.sleep(1)
    print("ok:", what, flush=True)


class Member:
    daemon = "lxd"
    client = "lxc"
    admin: tuple[str, ...] = ("lxd",)
    dir_variable = "LXD_DIR"
    soname = "libdqlite.so.0"
    join_config = {"core.trust_password": PASSWORD}

    def __init__(self, root: Path, library: Path, number: int) -> None:
        self.name = f"member{number}"
        self.address = f"10.0.1.{number}:8443"
        self.library = library
        self.dir = root / self.name
        self.dir.mkdir()

    @property
    def env(self) -> dict[str, str]:
        paths = {"HOME": self.dir.parent, self.dir_variable: self.dir, "LD_LIBRARY_PATH": self.library}
        return {"PATH": os.environ["PATH"], **{name: str(path) for name, path in paths.items()}}

    def invite(self, name: str) -> dict[str, str]:
        """Returns the credentials with which another member joins."""
        return {"cluster_password": PASSWORD}

    def run(self, *command: str, stdin: str = "") -> str:
        done = subprocess.run(command, env=self.env, input=stdin, capture_output=True, text=True, timeout=TIMEOUT)
        assert done.returncode == 0, f"{self.name}: {command}: {done.stderr}"
        return done.stdout

    def start(self) -> None:
        with (self.dir / "output").open("a") as log:
            self.process = subprocess.Popen([self.daemon], env=self.env, stdout=log, stderr=log)

    def wait_ready(self) -> None:
        self.run(*self.admin, "waitready")
        assert f"{self.library}/{self.soname}" in Path(f"/proc/{self.process.pid}/maps").read_text()

    def stop(self) -> None:
        self.process.terminate()
        self.process.wait(TIMEOUT)

    def kill(self) -> None:
        self.process.kill()
        self.process.wait()

    def listing(self, kind: str) -> list[dict]:
        return json.loads(self.run(self.client, kind, "list", "--format=json"))

    def check_profiles(self, *names: str) -> None:
        found = {profile["name"] for profile in self.listing("profile")}
        assert found == {"default", *names}, f"{self.name} has {found}"


def start(members: list[Member]) -> None:
    for member in members:
        member.start()
    for member in members:
        member.wait_ready()


def all_vote(members: list[Member]) -> bool:
    voters = {it["url"] for it in members[0].listing("cluster") if it["status"] == "Online" and "database" in it["roles"]}
    return voters == {f"https://{member.address}" for member in members}


def form_cluster(members: list[Member]) -> None:
    start(members)
    first = members[0]
    config = {"core.https_address": first.address, "images.auto_update_interval": "0", **first.join_config}
    preseed = {"config": config, "cluster": {"enabled": True, "server_name": first.name}}
    first.run(*first.admin, "init", "--preseed", stdin=json.dumps(preseed))
    for member in members[1:]:
        cluster = {
            "enabled": True,
            "server_name": member.name,
            "server_address": member.address,
            "cluster_address": first.address,
            "cluster_certificate": (first.dir / "cluster.crt").read_text(),
            **first.invite(member.name),
        }
        member.run(*member.admin, "init", "--preseed", stdin=json.dumps({"cluster": cluster}))
    wait_for("three members vote", lambda: all_vote(members))


def restore_to_a_second(members: list[Member]) -> None:
    """Follows the cluster through a restart of its leader, and then undoes a mistake."""
    member, program = members[1], os.environ["DQ_SERVER"]
    files = {"cert": "server.crt", "key": "server.key", "ca": "cluster.crt"}
    cluster = ["--lxd", "--server", member.address, *(f"--tls-{key}={member.dir / name}" for key, name in files.items())]
    store = member.dir.with_name("store")
    store.mkdir()

    def is_backed_up(profile: str) -> bool:
        with tempfile.TemporaryDirectory() as scratch:
            done = subprocess.run([program, "restore", "--latest", "--to", f"{scratch}/out", store], capture_output=True)
            return done.returncode == 0 and profile.encode() in Path(scratch, "out/db.bin").read_bytes()

    follower = subprocess.Popen([program, "backup", "--follow", *cluster, store])
    wait_for("there is a full backup", lambda: is_backed_up("default"))
    members[0].stop()
    start(members[:1])
    member.run(member.client, "profile", "create", "precious")
    wait_for("changes are backed up", lambda: is_backed_up("precious"))
    time.sleep(1)
    second = time.strftime("%Y-%m-%dT%H:%M:%SZ", time.gmtime())
    member.run(member.client, "profile", "rename", "precious", "mistake")
    follower.terminate()
    assert follower.wait(TIMEOUT) == 0 and is_backed_up("mistake")
    member.run(program, "restore", "--replace", "--at", second, *cluster, str(store))
    members[2].check_profiles("precious")
    member.run(member.client, "profile", "delete", "precious")
    wait_for("three members vote after the restore", lambda: all_vote(members))


def edit_addresses(members: list[Member]) -> None:
    """Moves the cluster to another subnet. The last member goes down first, and misses a write."""
    members[2].kill()
    members[0].run(members[0].client, "profile", "create", "missed")
    edited = members[0].run(*members[0].admin, "cluster", "show").replace("10.0.1.", "10.0.2.")
    members[1].stop()
    members[0].stop()
    for member in members:
        member.run(*member.admin, "cluster", "edit", stdin=edited)
        member.address = member.address.replace("10.0.1.", "10.0.2.")
    start(members)
    wait_for("three members vote after cluster edit", lambda: all_vote(members))
    members[2].check_profiles("missed")


def recover_from_quorum_loss(members: list[Member]) -> None:
    """Leaves only the member that had missed a write, so that its own copy of the database is checked."""
    *lost, survivor = members
    lost[1].kill()
    # The survivor is needed for this commit, so it has the write.
    survivor.run(survivor.client, "profile", "create", "edited")
    lost[0].kill()
    assert survivor.address in survivor.run(*survivor.admin, "cluster", "list-database")
    survivor.stop()
    survivor.run(*survivor.admin, "cluster", "recover-from-quorum-loss", stdin="yes\n")
    start([survivor])
    for member in lost:
        survivor.run(survivor.client, "cluster", "remove", "--force", member.name, stdin="yes\n")
    survivor.run(survivor.client, "profile", "create", "recovered")
    survivor.check_profiles("missed", "edited", "recovered")
    wait_for("the survivor has every write after cluster recover-from-quorum-loss", lambda: all_vote([survivor]))
    survivor.stop()


@contextmanager
def isolated(kind: type[Member], library: Path) -> Iterator[list[Member]]:
    """Restarts this program in its namespaces, and yields three members there. Prints their logs after a failure."""
    if os.getpid() != 1:
        unshare = ["unshare", "--map-root-user", "--net", "--pid", "--mount-proc", "--kill-child"]
        with tempfile.TemporaryDirectory(prefix="dq-lxd-") as root:
            sys.exit(subprocess.call([*unshare, sys.executable, *sys.argv, root]))
    subprocess.run(["ip", "link", "set", "lo", "up"], check=True)
    subprocess.run(["ip", "address", "add", "10.0.0.1/16", "dev", "lo"], check=True)
    members = [kind(Path(sys.argv[-1]), library, number) for number in (1, 2, 3)]
    try:
        yield members
    except Exception:
        for member in members:
            print(f"== {member.name}\n{(member.dir / 'output').read_text()[-4000:]}", file=sys.stderr)
        raise


def main() -> None:
    with isolated(Member, Path(sys.argv[1]).resolve()) as members:
        form_cluster(members)
        restore_to_a_second(members)
        edit_addresses(members)
        recover_from_quorum_loss(members)


if __name__ == "__main__":
    main()
