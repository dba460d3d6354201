"""A real Kubernetes on the test machines: the control plane, three kubelets with containerd, CoreDNS, and disks."""

import json
import resource
import secrets
from pathlib import Path
from typing import Any

from images import PAUSE, REGISTRY
from machines import CONTROL, TARGET, WORK, WORKERS, Machine, pod_network, wait_for

Object = dict[str, Any]

API = f"https://{CONTROL.ip}:6443"
DNS_IP = "10.79.0.10"

CONTAINERD = f"""version = 2
[plugins."io.containerd.grpc.v1.cri"]
sandbox_image = "{PAUSE}"
# Root may lack the capabilities for these two, if the test itself runs in a container.
restrict_oom_score_adj = true
disable_hugetlb_controller = true
cni.bin_dir = "/usr/lib/cni"
registry.mirrors."{REGISTRY}".endpoint = ["http://{CONTROL.ip}"]
"""

KUBELET = {
    "apiVersion": "kubelet.config.k8s.io/v1beta1",
    "kind": "KubeletConfiguration",
    "authentication": {"anonymous": {"enabled": True}, "webhook": {"enabled": False}},
    "authorization": {"mode": "AlwaysAllow"},
    "clusterDNS": [DNS_IP],
    "clusterDomain": "cluster.local",
    "resolvConf": "",
    # It keeps the limits that it was started with.
    "oomScoreAdj": 0,
    "maxOpenFiles": resource.getrlimit(resource.RLIMIT_NOFILE)[1],
    "volumePluginDir": "/var/lib/volume-plugins",
    # How full the computer's disk is must not matter.
    "imageGCHighThresholdPercent": 100,
    "evictionHard": {"memory.available": "10Mi"},
    # A changed Secret reaches the pods sooner.
    "syncFrequency": "20s",
}

# As in a cluster from kubeadm, an answer can be 30 s out of date.
COREFILE = f""".:53 {{
    ready
    kubernetes cluster.local {{
        kubeconfig {WORK}/kubeconfig test
        ttl 30
    }}
    cache 30
    loadbalance
}}
"""


def apply(*objects: Object, directory: Path = WORK) -> None:
    CONTROL.run("kubectl apply -f -", directory, json.dumps({"apiVersion": "v1", "kind": "List", "items": objects}))


def core(kind: str, name: str, spec: Object, **metadata: object) -> Object:
    return {"apiVersion": "v1", "kind": kind, "metadata": {"name": name, **metadata}, "spec": spec}


def write_kubeconfig(directory: Path, namespace: str) -> None:
    config = {
        "apiVersion": "v1",
        "kind": "Config",
        "clusters": [{"name": "test", "cluster": {"server": API, "certificate-authority": f"{WORK}/api.crt"}}],
        "users": [{"name": "test", "user": {"token": (WORK / "tokens.csv").read_text().split(",")[0]}}],
        "contexts": [{"name": "test", "context": {"cluster": "test", "user": "test", "namespace": namespace}}],
        "current-context": "test",
    }
    (directory / "kubeconfig").write_text(json.dumps(config))
    (directory / "kubeconfig").chmod(0o600)


def start_control_plane() -> None:
    subject = f"-subj /CN=api -addext subjectAltName=IP:{CONTROL.ip}"
    CONTROL.run(f"openssl req -x509 -newkey rsa:2048 -nodes -keyout api.key -out api.crt {subject}")
    (WORK / "tokens.csv").write_text(f"{secrets.token_hex()},test,1,system:masters\n")
    write_kubeconfig(WORK, "kube-system")
    CONTROL.start("etcd", "--data-dir /run/etcd")
    CONTROL.start(
        "kube-apiserver",
        f"--etcd-servers http://127.0.0.1:2379 --advertise-address {CONTROL.ip} --service-cluster-ip-range {DNS_IP}/24",
        "--tls-cert-file api.crt --tls-private-key-file api.key --token-auth-file tokens.csv --authorization-mode RBAC",
        f"--service-account-issuer {API} --service-account-key-file api.key --service-account-signing-key-file api.key",
        "--allow-privileged --kubelet-preferred-address-types InternalIP",
    )
    wait_for("the API responds", lambda: CONTROL.run("kubectl get --raw /readyz"))
    common = "--kubeconfig kubeconfig --leader-elect=false --secure-port 0"
    CONTROL.start("kube-scheduler", common)
    CONTROL.start(
        "kube-controller-manager",
        common,
        "--service-account-private-key-file api.key --root-ca-file api.crt --flex-volume-plugin-dir /var/lib/volume-plugins",
    )


def start_worker(worker: Machine) -> None:
    addresses = {"type": "host-local", "subnet": pod_network(worker)}
    bridge = {"type": "bridge", "isDefaultGateway": True, "hairpinMode": True, "ipam": addresses}
    worker.write("/etc/cni/net.d/pods.conflist", json.dumps({"cniVersion": "1.0.0", "name": "pods", "plugins": [bridge]}))
    worker.write("/etc/containerd/config.toml", CONTAINERD)
    worker.write("/etc/kubelet.json", json.dumps(KUBELET))
    worker.start("containerd")
    wait_for("containerd listens", lambda: worker.run("ls /run/containerd/containerd.sock"))
    worker.start("kubelet", "--config /etc/kubelet.json --kubeconfig kubeconfig --housekeeping-interval 60s --node-ip", worker.ip)
    # With 0, it leaves the size of the computer's table of connections alone.
    worker.start("kube-proxy", "--kubeconfig kubeconfig --cluster-cidr 10.78.0.0/16 --conntrack-max-per-core 0 --oom-score-adj 0")


def start() -> None:
    start_control_plane()
    for worker in WORKERS.values():
        start_worker(worker)
    wait_for("the workers are ready", lambda: CONTROL.run(f"kubectl wait --for=condition=Ready node {' '.join(WORKERS)}"))
    wait_for("pods can be created", lambda: CONTROL.run("kubectl get serviceaccount default"))
    (WORK / "Corefile").write_text(COREFILE)
    apply(core("Service", "dns", {"clusterIP": DNS_IP, "selector": {"app": "dns"}, "ports": [{"port": 53, "protocol": "UDP"}]}))
    run_name_servers_on(*list(WORKERS)[:2])


def host_program(worker: str, containers: list[Object]) -> Object:
    """Returns the specification of a pod whose containers run programs from the target directory."""
    mounts = [{"name": "target", "mountPath": str(TARGET), "readOnly": True}]
    return {
        "nodeName": worker,
        "restartPolicy": "Never",
        "terminationGracePeriodSeconds": 1,
        "containers": [{"image": PAUSE, "volumeMounts": mounts, **container} for container in containers],
        "volumes": [{"name": "target", "hostPath": {"path": str(TARGET)}}],
    }


def run_name_servers_on(*workers: str) -> None:
    """Replaces the DNS pods. The new ones have empty caches."""
    old = CONTROL.run("kubectl get pods -o name").split()
    container = {
        "name": "dns",
        "command": [f"{TARGET}/kubernetes/bin/coredns", "-conf", f"{WORK}/Corefile"],
        "readinessProbe": {"httpGet": {"port": 8181, "path": "/ready"}, "periodSeconds": 3, "timeoutSeconds": 10},
    }
    pods = {f"dns-{secrets.token_hex(4)}": host_program(worker, [container]) for worker in workers}
    apply(*(core("Pod", name, spec, labels={"app": "dns"}) for name, spec in pods.items()))
    CONTROL.run(f"kubectl wait --for=condition=Ready --timeout 5m pod {' '.join(pods)}")
    if old:
        CONTROL.run(f"kubectl delete {' '.join(old)}")


def add_disks(count: int, mode: str = "ReadWriteOnce") -> None:
    """Adds empty volumes. All workers see their directories, so they follow a pod as network disks do."""
    anywhere = {"nodeSelectorTerms": [{"matchExpressions": [{"key": "kubernetes.io/hostname", "operator": "Exists"}]}]}
    disks = []
    for _ in range(count):
        path = WORK / "disks" / f"disk-{secrets.token_hex(4)}"
        (path / "lost+found").mkdir(parents=True)
        spec = {"capacity": {"storage": "10Gi"}, "accessModes": [mode], "local": {"path": str(path)}}
        disks.append(core("PersistentVolume", path.name, {**spec, "nodeAffinity": {"required": anywhere}}))
    apply(*disks)
