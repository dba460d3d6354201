"""What a scenario works with: a namespace of Kubernetes, and a directory in which it types commands."""

import contextlib
import json
import secrets
import subprocess
from typing import NamedTuple

import kubernetes
import page
from machines import CONTROL, REPOSITORY, WORK, Failure, wait_for

# The commit of 0.11.0, as in scripts/build-previous.
PREVIOUS_CHART = "1aa30f8edc9bdade90458b1b385c80a38aeee926:scripts/package/chart"


class Member(NamedTuple):
    id: str
    role: str
    leads: bool


class Sandbox:
    def __init__(self, scenario: str) -> None:
        self.scenario, self.namespace = scenario, f"{scenario}-{secrets.token_hex(2)}"
        self.directory = page.checkout(self.namespace)
        kubernetes.write_kubeconfig(self.directory, self.namespace)
        self.run(f"kubectl create namespace {self.namespace}")
        kubernetes.add_disks(7)

    def run(self, script: str, stdin: str = "") -> str:
        return CONTROL.run(script, self.directory, stdin)

    def paste(self, heading: str, number: int = 0, **values: str) -> str:
        return page.paste(heading, number, self.directory, **values)

    def previous_chart(self) -> str:
        """Unpacks the chart of the previous release, and returns its path."""
        archive = self.directory / "previous.tgz"
        subprocess.run(["git", "archive", "--prefix=previous/", "-o", archive, PREVIOUS_CHART], cwd=REPOSITORY, check=True)
        self.run(f"tar xf {archive.name}")
        return "./previous"

    def say(self, text: str) -> None:
        print(f"     {self.scenario}: {text}", flush=True)

    def pods(self, name: str = "dq") -> dict[str, kubernetes.Object]:
        found = json.loads(self.run(f"kubectl get pods -l app.kubernetes.io/name={name} -o json"))
        return {pod["metadata"]["name"]: pod for pod in found["items"]}

    def uids(self) -> set[str]:
        return {pod["metadata"]["uid"] for pod in self.pods().values()}

    def incarnations(self, name: str = "dq") -> dict[str, tuple[str, int]]:
        """Returns something for each pod that changes if the pod is replaced, or its container restarts."""
        pods = self.pods(name).items()
        return {name: (pod["metadata"]["uid"], pod["status"]["containerStatuses"][0]["restartCount"]) for name, pod in pods}

    def members(self, count: int = 3, name: str = "dq") -> dict[str, Member]:
        """Waits for a healthy cluster of this size, and returns its members by the names of their pods."""

        def healthy() -> dict[str, Member]:
            status = self.run(f"kubectl exec {name}-0 -- dq-server status --wait 60")
            rows = [line.split() for line in status.splitlines() if line[:1].isdigit()]
            if len(rows) != count:
                raise Failure(status)
            return {row[1].split(".")[0]: Member(row[0], row[2], row[-1] == "leads") for row in rows}

        return wait_for(f"the cluster has {count} healthy members", healthy)

    def sql(self, text: str, name: str = "dq", database: str = "notes") -> list[str]:
        return self.run(f"kubectl exec -i {name}-0 -- dq-server sql --database {database} --bail", text).splitlines()

    def save_logs(self) -> None:
        logs = 'for pod in $(kubectl get pods -o name); do kubectl logs --all-containers --prefix "$pod" || true; done'
        with contextlib.suppress(Failure):
            (WORK / f"logs/{self.scenario}.log").write_text(self.run(f"kubectl get pods -o wide; kubectl get events; {logs}"))

    def close(self) -> None:
        # The next scenario needs the resources that these pods have requested.
        self.run("kubectl delete statefulsets,deployments,jobs --all --wait=false; kubectl delete pods --all --grace-period 1")
        self.run(f"kubectl delete namespace {self.namespace} --wait=false")
