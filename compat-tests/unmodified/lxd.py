"""lxd.py DIR: takes three members of Debian's LXD 5.0, on the libdqlite.so.0 in DIR, through the recoveries of its manual,
and through a backup and a restore by the program in DQ_BINARY.

It runs in namespaces of its own, so LXD reaches no network, and leaves no mount or process behind.
"""

import json
import os
import subprocess
import sys
import tempfile
import time
from collections.abc import Callable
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
    def __init__(self, root: Path, library: Path, number: int) -> None:
        self.name = f"member{number}"
        self.address = f"10.0.1.{number}:8443"
        self.library = library
        self.dir = root / self.name
        self.dir.mkdir()
        self.env = {"PATH": os.environ["PATH"], "HOME": str(root), "LXD_DIR": str(self.dir), "LD_LIBRARY_PATH": str(library)}

    def run(self, *command: str, stdin: str = "") -> str:
        done = subprocess.run(command, env=self.env, input=stdin, capture_output=True, text=True, timeout=TIMEOUT)
        assert done.returncode == 0, f"{self.name}: {command}: {done.stderr}"
        return done.stdout

    def start(self) -> None:
        with (self.dir / "output").open("a") as log:
            self.process = subprocess.Popen(["lxd"], env=self.env, stdout=log, stderr=log)

    def wait_ready(self) -> None:
        self.run("lxd", "waitready")
        assert f"{self.library}/libdqlite.so" in Path(f"/proc/{self.process.pid}/maps").read_text()

    def stop(self) -> None:
        self.process.terminate()
        self.process.wait(TIMEOUT)

    def kill(self) -> None:
        self.process.kill()
        self.process.wait()

    def listing(self, kind: str) -> list[dict]:
        return json.loads(self.run("lxc", kind, "list", "--format=json"))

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
    config = {"core.https_address": first.address, "core.trust_password": PASSWORD, "images.auto_update_interval": "0"}
    preseed = {"config": config, "cluster": {"enabled": True, "server_name": first.name}}
    first.run("lxd", "init", "--preseed", stdin=json.dumps(preseed))
    for member in members[1:]:
        cluster = {
            "enabled": True,
            "server_name": member.name,
            "server_address": member.address,
            "cluster_address": first.address,
            "cluster_certificate": (first.dir / "cluster.crt").read_text(),
            "cluster_password": PASSWORD,
        }
        member.run("lxd", "init", "--preseed", stdin=json.dumps({"cluster": cluster}))
    wait_for("three members vote", lambda: all_vote(members))


def restore_to_a_second(members: list[Member], store: Path) -> None:
    """Follows the cluster through a restart of its leader, and then undoes a mistake."""
    member, program = members[1], os.environ["DQ_BINARY"]
    files = {"cert": "server.crt", "key": "server.key", "ca": "cluster.crt"}
    cluster = ["--lxd", "--server", member.address, *(f"--tls-{key}={member.dir / name}" for key, name in files.items())]
    store.mkdir()

    def is_backed_up(profile: str) -> bool:
        with tempfile.TemporaryDirectory() as scratch:
            done = subprocess.run([program, "restore", "--latest", "--to", f"{scratch}/out", store], capture_output=True)
            return done.returncode == 0 and profile.encode() in Path(scratch, "out/db.bin").read_bytes()

    follower = subprocess.Popen([program, "backup", "--follow", *cluster, store])
    wait_for("there is a full backup", lambda: is_backed_up("default"))
    members[0].stop()
    start(members[:1])
    member.run("lxc", "profile", "create", "precious")
    wait_for("changes are backed up", lambda: is_backed_up("precious"))
    time.sleep(1)
    second = time.strftime("%Y-%m-%dT%H:%M:%SZ", time.gmtime())
    member.run("lxc", "profile", "rename", "precious", "mistake")
    follower.terminate()
    assert follower.wait(TIMEOUT) == 0 and is_backed_up("mistake")
    member.run(program, "restore", "--replace", "--at", second, *cluster, str(store))
    members[2].check_profiles("precious")
    member.run("lxc", "profile", "delete", "precious")
    wait_for("three members vote after the restore", lambda: all_vote(members))


def edit_addresses(members: list[Member]) -> None:
    """Moves the cluster to another subnet. The last member goes down first, and misses a write."""
    members[2].kill()
    members[0].run("lxc", "profile", "create", "missed")
    edited = members[0].run("lxd", "cluster", "show").replace("10.0.1.", "10.0.2.")
    members[1].stop()
    members[0].stop()
    for member in members:
        member.run("lxd", "cluster", "edit", stdin=edited)
        member.address = member.address.replace("10.0.1.", "10.0.2.")
    start(members)
    wait_for("three members vote after lxd cluster edit", lambda: all_vote(members))
    members[2].check_profiles("missed")


def recover_from_quorum_loss(members: list[Member]) -> None:
    """Leaves only the member that had missed a write, so that its own copy of the database is checked."""
    *lost, survivor = members
    lost[1].kill()
    # The survivor is needed for this commit, so it has the write.
    survivor.run("lxc", "profile", "create", "edited")
    lost[0].kill()
    assert survivor.address in survivor.run("lxd", "cluster", "list-database")
    survivor.stop()
    survivor.run("lxd", "cluster", "recover-from-quorum-loss", stdin="yes\n")
    start([survivor])
    for member in lost:
        survivor.run("lxc", "cluster", "remove", "--force", member.name, stdin="yes\n")
    survivor.run("lxc", "profile", "create", "recovered")
    survivor.check_profiles("missed", "edited", "recovered")
    wait_for("the survivor has every write after lxd cluster recover-from-quorum-loss", lambda: all_vote([survivor]))
    survivor.stop()


def main() -> None:
    if os.getpid() != 1:
        unshare = ["unshare", "--map-root-user", "--net", "--pid", "--mount-proc", "--kill-child"]
        with tempfile.TemporaryDirectory(prefix="dq-lxd-") as root:
            sys.exit(subprocess.call([*unshare, sys.executable, __file__, sys.argv[1], root]))
    subprocess.run(["ip", "link", "set", "lo", "up"], check=True)
    subprocess.run(["ip", "address", "add", "10.0.0.1/16", "dev", "lo"], check=True)
    members = [Member(Path(sys.argv[2]), Path(sys.argv[1]).resolve(), number) for number in (1, 2, 3)]
    try:
        form_cluster(members)
        restore_to_a_second(members, Path(sys.argv[2], "store"))
        edit_addresses(members)
        recover_from_quorum_loss(members)
    except Exception:
        for member in members:
            print(f"== {member.name}\n{(member.dir / 'output').read_text()[-4000:]}", file=sys.stderr)
        raise


if __name__ == "__main__":
    main()
