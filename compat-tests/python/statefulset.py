"""Runs the pods of a Kubernetes manifest in network namespaces, with the manifest's own arguments, variables and probes.

    unshare --mount --net --pid --fork --kill-child --mount-proc python statefulset.py MANIFEST DQ_BINARY DIR SIDECAR

SIDECAR is the part of an application's pod template that runs a proxy. The script's own network stands in for that pod.
A private /etc/hosts stands in for the cluster's DNS. Every pod gets a new IP address whenever it starts.
"""

import itertools
import os
import re
import subprocess
import sys
import time
from pathlib import Path

import yaml

MANIFEST, PROGRAM, DIR = sys.argv[1], sys.argv[2], Path(sys.argv[3])
NAMESPACE = "shop"
TIMEOUT = 180

objects = {item["kind"]: item for item in yaml.safe_load_all(Path(MANIFEST).read_text())}
service, stateful_set = objects["Service"], objects["StatefulSet"]["spec"]
(container,) = stateful_set["template"]["spec"]["containers"]
DOMAIN = f"{stateful_set['serviceName']}.{NAMESPACE}.svc"
application = yaml.safe_load(sys.argv[4])
(sidecar,) = application["spec"]["initContainers"]
serials = itertools.count(2)


def sh(command):
    subprocess.run(command, shell=True, check=True)


def wait_for(what, condition):
    deadline = time.monotonic() + TIMEOUT
    while not condition():
        assert time.monotonic() < deadline, f"timed out waiting until {what}"
        time.sleep(0.3)
    print(what, flush=True)


class Pod:
    def __init__(self, ordinal):
        self.name = f"{objects['StatefulSet']['metadata']['name']}-{ordinal}"
        self.volume = DIR / self.name
        (self.volume / "lost+found").mkdir(parents=True)
        fields = {"metadata.name": self.name, "metadata.namespace": NAMESPACE}
        self.env = {"PATH": os.environ["PATH"]}
        for variable in container["env"]:
            value = variable.get("value") or fields[variable["valueFrom"]["fieldRef"]["fieldPath"]]
            self.env[variable["name"]] = re.sub(r"\$\((\w+)\)", lambda found: self.env[found[1]], value)
        claim = stateful_set["volumeClaimTemplates"][0]["metadata"]["name"]
        (mount,) = (mount["mountPath"] for mount in container["volumeMounts"] if mount["name"] == claim)
        self.env["DQ_DIR"] = str(self.volume / Path(self.env["DQ_DIR"]).relative_to(mount))

    def start(self, ip=None):
        serial = next(serials)
        self.ip, self.link = ip or f"10.0.0.{serial}", f"pod{serial}"
        self.sandbox = subprocess.Popen(["unshare", "--net", "sh", "-c", "echo; exec sleep infinity"], stdout=subprocess.PIPE)
        self.sandbox.stdout.readline()
        self.enter = ["nsenter", f"--net=/proc/{self.sandbox.pid}/ns/net"]
        sh(f"ip link add {self.link} type veth peer name eth0 netns {self.sandbox.pid}")
        sh(f"ip link set {self.link} master pods up")
        # The same IP address always has the same MAC address, so that no ARP cache goes stale.
        mac = f"02:00:00:00:00:{int(self.ip.split('.')[3]):02x}"
        for command in ["link set lo up", f"link set eth0 address {mac} up", f"address add {self.ip}/24 dev eth0"]:
            sh(f"{' '.join(self.enter)} ip {command}")
        with open(DIR / f"{self.name}.log", "a") as log:
            self.process = subprocess.Popen([*self.enter, PROGRAM, *container["args"]], env=self.env, stdout=log, stderr=log)
        wait_for(f"{self.name} has started at {self.ip}", lambda: self.passes("startupProbe"))

    def delete(self, gracefully):
        if gracefully:
            self.process.terminate()
            assert self.process.wait(TIMEOUT) == 0
        self.process.kill()
        self.process.wait()
        sh(f"ip link delete {self.link}")
        self.sandbox.kill()
        self.sandbox.wait()

    def exec(self, *arguments):
        return subprocess.run([*self.enter, PROGRAM, *arguments], env=self.env, capture_output=True, text=True)

    def passes(self, name):
        assert self.process.poll() is None, f"{self.name} has exited"
        probe = container[name]
        if "exec" in probe:
            program, *arguments = probe["exec"]["command"]
            assert program == "/usr/bin/dq-server"
            return self.exec(*arguments).returncode == 0
        get = probe["httpGet"]
        (port,) = (port["containerPort"] for port in container["ports"] if port["name"] == get["port"])
        curl = ["curl", "--noproxy", "*", "-sf", "-m", str(probe["timeoutSeconds"]), f"http://{self.ip}:{port}{get['path']}"]
        return subprocess.run(curl, capture_output=True).returncode == 0


def publish(pods):
    # The short name is what a pod's search domains resolve.
    lines = [f"{pod.ip} {pod.name}.{DOMAIN} {pod.name}.{stateful_set['serviceName']}\n{pod.ip} {DOMAIN}\n" for pod in pods]
    (DIR / "hosts").write_text("127.0.0.1 localhost\n" + "".join(lines))


def wait_until_ready(pods):
    wait_for("all pods are ready", lambda: all(pod.passes("readinessProbe") for pod in pods))
    wait_for("the cluster is healthy", lambda: "the loss of 1 voter." in pods[0].exec("status", "--wait", "60").stdout)


def sql(pod, text, expected=""):
    def succeeds():
        ran = pod.exec("sql", "--database", "app", "--bail", "--mode", "list", "-c", text)
        return ran.returncode == 0 and expected in ran.stdout

    wait_for(f"{text} succeeds", succeeds)


def sql_through_sidecar(text: str, expected: str) -> None:
    address = sidecar["args"][sidecar["args"].index("--listen") + 1]
    command = [PROGRAM, "sql", "--server", address, "--database", "app", "--bail", "--mode", "list", "-c", text]
    wait_for("the sidecar serves", lambda: expected in subprocess.run(command, capture_output=True, text=True).stdout)


def main():
    # What this script assumes about the controllers: pods start together, and get their names before they are ready.
    assert stateful_set["podManagementPolicy"] == "Parallel"
    assert service["metadata"]["name"] == stateful_set["serviceName"]
    assert service["spec"]["clusterIP"] == "None" and service["spec"]["publishNotReadyAddresses"]
    labels = stateful_set["template"]["metadata"]["labels"]
    assert service["spec"]["selector"] == labels == objects["PodDisruptionBudget"]["spec"]["selector"]["matchLabels"]
    admitted = objects["NetworkPolicy"]["spec"]["ingress"][0]["from"]
    assert {"podSelector": {"matchLabels": application["metadata"]["labels"]}} in admitted

    sh("ip link set lo up && ip link add pods type bridge && ip address add 10.0.0.1/24 dev pods")
    sh("ip link set pods address 02:00:00:00:00:01 up")
    publish([])
    (DIR / "host.conf").write_text("multi on\n")
    (DIR / "nsswitch.conf").write_text("hosts: files\n")
    for name in ("hosts", "host.conf", "nsswitch.conf"):
        subprocess.run(["mount", "--bind", DIR / name, f"/etc/{name}"], check=True)

    # The application may start before the cluster.
    with open(DIR / "sidecar.log", "w") as log:
        subprocess.Popen([PROGRAM, *sidecar["args"]], stdout=log, stderr=log)

    # Before any name resolves, pods are alive but not ready.
    pods = [Pod(ordinal) for ordinal in range(stateful_set["replicas"])]
    for pod in pods:
        pod.start()
        wait_for(f"{pod.name} is alive", lambda: pod.passes("livenessProbe"))
        assert not pod.passes("readinessProbe")
    publish(pods)
    wait_until_ready(pods)
    sql(pods[0], "CREATE TABLE IF NOT EXISTS t (a PRIMARY KEY)")
    sql_through_sidecar("SELECT 'rows: ' || count(*) FROM t", "rows: 0")

    # A rolling update, in which DNS lags behind each pod.
    for pod in reversed(pods):
        pod.delete(gracefully=True)
        sql(next(other for other in pods if other is not pod), f"REPLACE INTO t VALUES ('{pod.name}')")
        pod.start()
        publish(pods)
        wait_for(f"{pod.name} is ready", lambda: pod.passes("readinessProbe"))

    # A power failure, after which the pods have each other's addresses.
    ips = [pod.ip for pod in pods]
    for pod in pods:
        pod.delete(gracefully=False)
    for pod, ip in zip(pods, ips[1:] + ips[:1]):
        pod.start(ip)
    publish(pods)
    wait_until_ready(pods)

    # The first pod loses its volume, and must rejoin instead of bootstrapping a second cluster.
    pods[0].delete(gracefully=False)
    pods[0].volume.rename(DIR / "lost")
    pods[0] = Pod(0)
    pods[0].start()
    publish(pods)
    wait_until_ready(pods)
    sql(pods[0], "SELECT 'rows: ' || count(*) FROM t", f"rows: {len(pods)}")
    sql_through_sidecar("SELECT 'rows: ' || count(*) FROM t", f"rows: {len(pods)}")
    print("all steps passed")


try:
    main()
except BaseException:
    for log in sorted(DIR.glob("*.log")):
        print(f"== {log.name}\n{log.read_text()}")
    raise
