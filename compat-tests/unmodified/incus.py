"""incus.py DQ COWSQL: moves three members of Debian's Incus 6.0 between the libcowsql.so.0 in these two directories, one
member at a time. Then it takes them through the steps of lxd.py on dq: a backup, a restore and the recoveries of the manual.
"""

import http.client
import json
import socket
import sys
from contextlib import closing
from pathlib import Path

import lxd
from lxd import TIMEOUT, Member, all_vote, start, wait_for


class IncusMember(Member):
    daemon = "incusd"
    client = "incus"
    admin = ("incus", "admin")
    dir_variable = "INCUS_DIR"
    soname = "libcowsql.so.0"
    join_config = {}

    @property
    def env(self) -> dict[str, str]:
        # Otherwise Incus tries to download them at every start.
        return {**super().env, "INCUS_SKIP_INSTANCE_TYPES": "1"}

    def invite(self, name: str) -> dict[str, str]:
        return {"cluster_token": self.run("incus", "cluster", "add", "--quiet", name).strip()}


def leader(members: list[Member]) -> Member:
    (name,) = (it["server_name"] for it in members[0].listing("cluster") if "database-leader" in it["roles"])
    return next(member for member in members if member.name == name)


def write_until_snapshots(members: list[Member]) -> None:
    """Makes every member take a snapshot, which the other library then has to read."""

    def snapshots(member: Member) -> set[Path]:
        return set(member.dir.glob("database/global/snapshot-*.meta"))

    before = {member: snapshots(member) for member in members}
    update = {"database": "global", "query": "UPDATE profiles SET description = hex(randomblob(8000)) WHERE name = 'default'"}
    # This is the request of `incus admin sql`, which is too slow to start a thousand times.
    with closing(http.client.HTTPConnection("incus")) as connection:
        connection.sock = socket.socket(socket.AF_UNIX)
        connection.sock.settimeout(TIMEOUT)
        connection.sock.connect(str(leader(members).dir / "unix.socket"))
        for _ in range(20_000):
            connection.request("POST", "/internal/sql", json.dumps(update))
            # cowsql refuses the update while Incus itself is writing, so a failure matters only if it persists.
            response = json.load(connection.getresponse())
            if all(snapshots(member) - before[member] for member in members):
                return
    raise AssertionError(f"a member takes no snapshot; the last response was {response}")


def migrate(members: list[Member], name: str, library: Path, profiles: list[str]) -> None:
    """Restarts each member on a library, and kills the leader after each. Adds a profile whenever a member is down."""

    def write_and_restart(down: Member, what: str) -> None:
        profiles.append(f"profile{len(profiles)}")
        next(member for member in members if member is not down).run("incus", "profile", "create", profiles[-1])
        start([down])
        wait_for(f"three members vote after {what}", lambda: all_vote(members))
        for member in members:
            member.check_profiles(*profiles)

    write_until_snapshots(members)
    for member in members:
        member.stop()
        member.library = library
        write_and_restart(member, f"{member.name} moved to {name}")
        killed = leader(members)
        killed.kill()
        write_and_restart(killed, f"the leader, {killed.name}, was killed")


def main() -> None:
    dq, cowsql = (Path(argument).resolve() for argument in sys.argv[1:3])
    with lxd.isolated(IncusMember, cowsql) as members:
        lxd.form_cluster(members)
        profiles: list[str] = []
        migrate(members, "dq", dq, profiles)
        migrate(members, "cowsql", cowsql, profiles)

        # All members change at once this time, after a crash.
        for member in members:
            member.kill()
            member.library = dq
        start(members)
        wait_for("three members vote after a crash on cowsql and a start on dq", lambda: all_vote(members))
        for profile in profiles:
            members[0].run("incus", "profile", "delete", profile)
        lxd.restore_to_a_second(members)
        lxd.edit_addresses(members)
        lxd.recover_from_quorum_loss(members)

        survivor = members[-1]
        survivor.library = cowsql
        start([survivor])
        survivor.check_profiles("missed", "edited", "recovered")
        print("ok: cowsql opens the directory that dq recovered")


if __name__ == "__main__":
    main()
