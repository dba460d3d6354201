"""A pod that writes ten notes a second on each way in, and the check that the database has what it was told. See writer.rs."""

import json
import secrets
from collections import Counter
from itertools import pairwise
from typing import NamedTuple

import kubernetes
import page
from machines import PROGRAMS, wait_for
from sandbox import Sandbox

WAYS = {
    "client": ["sql", "dq-0.dq:9000,dq-1.dq:9000,dq-2.dq:9000"],
    "proxy": ["sql", "127.0.0.1:9010"],
    "service": ["http", "notes-http:8000"],
}


class Write(NamedTuple):
    note: str
    seconds: float
    outcome: str


class Load:
    def __init__(
        self,
        box: Sandbox,
        ways: tuple[str, ...] = ("client", "proxy"),
        worker: str = "worker1",
        tls: str = "",
        secret: str | None = "dq-secret",
    ) -> None:
        """Returns once writes succeed. `tls` is the name of a client's certificate in the sandbox's directory.

        Otherwise the writers have what is in the Secret of the name `secret`, if there is one.
        """
        self.box, self.ways, self.pod = box, ways, f"load-{secrets.token_hex(2)}"
        self.acknowledged: list[str] = []
        self.release = "notes" if "service" in ways else "dq"
        if self.release == "dq":
            create = "CREATE TABLE IF NOT EXISTS note (text TEXT); SELECT 1"
            wait_for("the table exists", lambda: box.sql(create))
        files = {"DQ_TLS_CERT": f"{tls}.crt", "DQ_TLS_KEY": f"{tls}.key", "DQ_TLS_CA": "ca.crt"} if tls else {}
        env: list[kubernetes.Object] = [{"name": name, "value": str(box.directory / file)} for name, file in files.items()]
        if secret and not tls:
            env.append({"name": "DQ_SECRET", "valueFrom": {"secretKeyRef": {"name": secret, "key": "secret"}}})
        commands = {way: [f"{PROGRAMS}/writer", f"{self.pod}-{way}", *WAYS[way]] for way in ways}
        writers = [{"name": way, "command": commands[way], "env": env if way == "client" else []} for way in ways]
        pod = json.dumps(kubernetes.core("Pod", self.pod, kubernetes.host_program(worker, writers)))
        if "proxy" in ways:
            sidecar = page.listing("Connect an application", "yaml")
            sidecar = sidecar.replace("dq-secret", secret) if secret else sidecar.split("      env:")[0]
            (box.directory / "sidecar.yaml").write_text(sidecar)
            pod = box.run("kubectl patch --local -f - --patch-file sidecar.yaml -o json", pod)
        box.run("kubectl create -f -", pod)
        # What fails before the first success, such as a name that DNS does not have yet, is not the scenario's doing.
        self.checked = dict.fromkeys(ways, 0)
        self.checked = {way: len(writes) - 1 for way, writes in self._wait_for_success().items()}

    def _writes(self, way: str) -> list[Write]:
        lines = self.box.run(f"kubectl logs {self.pod} -c {way}").splitlines()
        return [Write(note, int(ms) / 1000, outcome) for note, ms, outcome in (line.split(" ", 2) for line in lines)]

    def _wait_for_success(self) -> dict[str, list[Write]]:
        """Returns all writes so far, once the last one on each way has begun after this call, and has succeeded."""

        def succeeds(way: str) -> list[Write]:
            before = wait_for("the writer has begun", lambda: self._writes(way))

            def later() -> list[Write]:
                writes = self._writes(way)
                return writes if len(writes) > len(before) + 1 and writes[-1].outcome == "ok" else []

            return wait_for(f"a write through the {way} succeeds", later)

        return {way: succeeds(way) for way in self.ways}

    def check_stored(self, event: str) -> None:
        """Compares the writes that the last check has seen with the database. The pod may have stopped since."""
        # The sqlx example stores a request's whole body.
        notes = "SELECT iif(json_valid(text), text ->> 'text', text) FROM note"
        stored = Counter(wait_for("the notes can be read", lambda: self.box.sql(notes, self.release)))
        doubled = [note for note, count in stored.items() if count > 1]
        assert not doubled, f"{event}: stored more than once: {doubled}"
        missing = [note for note in self.acknowledged if note not in stored]
        assert not missing, f"{event}: acknowledged, but not stored: {missing}"

    def check(self, event: str, may_fail: bool = False) -> float:
        """Compares all writes with the database, and returns the longest pause since the last check, in seconds."""
        all_writes = self._wait_for_success()
        self.acknowledged = [write.note for writes in all_writes.values() for write in writes if write.outcome == "ok"]
        self.check_stored(event)
        pauses, reports = [], []
        for way, writes in all_writes.items():
            recent, self.checked[way] = writes[self.checked[way] :], len(writes) - 1
            failed = [write for write in recent if write.outcome != "ok"]
            assert may_fail or not failed, f"{event}: {len(failed)} writes have failed, first {failed[0]}"
            pauses.append(max(b - a for a, b in pairwise(write.seconds for write in recent if write.outcome == "ok")))
            reports.append(f"{way}: {len(recent) - 1} writes, {len(failed)} failed, longest pause {pauses[-1]:.1f} s")
        self.box.say(f"{event}. {'; '.join(reports)}")
        return max(pauses)

    def stop(self) -> None:
        self.box.run(f"kubectl delete pod {self.pod}")
