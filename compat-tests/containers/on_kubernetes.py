"""The scenarios on Kubernetes."""

import contextlib
import json
import sqlite3
import time

import kubernetes
import page
from images import PREVIOUS, REGISTRY
from load import Load
from machines import CONTROL, HERE, WORKERS, wait_for
from sandbox import Sandbox

# In seconds. A failover that waited for DNS would take many times as long.
LONGEST_PAUSE = 2


def assert_replaced(before: dict[str, tuple[str, int]], after: dict[str, tuple[str, int]]) -> None:
    """Asserts that every pod is a new one, and has started at its first attempt."""
    assert all(after[pod][0] != uid and after[pod][1] == 0 for pod, (uid, _) in before.items()), (before, after)


def add_backup_claim(box: Sandbox) -> None:
    kubernetes.add_disks(1, "ReadWriteMany")
    spec = {"accessModes": ["ReadWriteMany"], "resources": {"requests": {"storage": "1Gi"}}}
    kubernetes.apply(kubernetes.core("PersistentVolumeClaim", "dq-backups", spec), directory=box.directory)


def lose_cluster(box: Sandbox, name: str) -> None:
    box.run(f"helm uninstall {name} --wait; kubectl delete pvc -l app.kubernetes.io/name={name}")


def scaling(box: Sandbox) -> None:
    """From 3 pods to 5 and back, and a lost claim, under load."""
    box.paste("Install the chart")
    stranger = "kubectl run stranger -i --rm --restart Never -l dq-client=true --image"
    read = "sql --server dq-0.dq:9000 --database notes 'SELECT 1'"
    image = box.pods()["dq-0"]["spec"]["containers"][0]["image"]
    assert "with TLS only" in box.run(f"{stranger} {image} -- {read} 2>&1 || true")
    load, before = Load(box), box.incarnations()
    box.paste("Scale", 0)
    members = box.members(5)
    load.check("3 to 5 replicas")

    # One of the pods that stop is the leader. It may lose its new vote before it leads, since the leader keeps only three voters.
    member, last = "kubectl exec dq-0 -- dq-server member", members["dq-4"].id
    wait_for("dq-4 leads", lambda: box.run(f"{member} role {last} voter; {member} lead {last}; echo done"))
    box.members(5)
    box.paste("Scale", 1)
    for pod in ("dq-3", "dq-4"):
        box.paste("Scale", 2, ID=members[pod].id)
    box.paste("Scale", 3)
    assert {member.role for member in box.members().values()} == {"voter"}
    assert box.incarnations() == before, "scaling has restarted a pod"
    load.check("5 to 3 replicas")
    assert "membersRemoved" in box.run("! helm upgrade dq scripts/package/chart --reuse-values --set replicas=1 2>&1")
    assert "replicas=0" in box.run("! helm upgrade dq scripts/package/chart --set tls.enabled=true,tls.secretName=a 2>&1")

    disk = "kubectl get pvc data-dq-0 -o jsonpath={.spec.volumeName}"
    lost = box.run(disk)
    box.paste("Replace a lost volume")
    assert box.run(disk) != lost and box.members()["dq-0"].role == "voter"
    load.check("a lost claim")


def http(box: Sandbox) -> None:
    """The published chart, files in and out, the Service for HTTP, and an application on a volume."""
    box.run(f"scripts/publish-chart {REGISTRY}/dq oci://{REGISTRY}/charts --plain-http")
    box.run(f"helm install dq oci://{REGISTRY}/charts/dq --plain-http --wait")
    box.members()
    (box.directory / "books.sql").write_text("CREATE TABLE book (title TEXT); INSERT INTO book VALUES ('Emma');\n")
    box.paste("Get files in and out")
    with contextlib.closing(sqlite3.connect(box.directory / "books.db")) as books:
        assert books.execute("SELECT title FROM book").fetchall() == [("Emma",)]
    box.run("kubectl exec -i dq-0 -- dq-server import --database copy /dev/stdin <books.db")

    box.paste("Serve HTTP")
    service = box.run("kubectl get service dq-http -o jsonpath={.spec.clusterIP}")
    pem = box.directory / "web.pem"
    curl = f"curl -fsS --cert {pem} --cacert {pem} --resolve dq-http:4001:{service}"
    query = f"{curl} 'https://dq-http:4001/db/query?db=copy&q=SELECT+title+FROM+book'"
    wait_for("the Service responds", lambda: "Emma" in WORKERS["worker1"].run(query))

    def holder(starts: int) -> str:
        lines = box.run("kubectl logs -l app=wiki --prefix --tail -1").splitlines()
        return next((line.split("/")[1] for line in lines if line.endswith(f"starts: {starts}")), "")

    box.run("kubectl apply -f -", page.listing("Run an application on a volume", "yaml"))
    box.run(f"kubectl delete pod {wait_for('the application runs', lambda: holder(1))}")
    wait_for("another pod runs it on the same files", lambda: holder(2))


def dependency(box: Sandbox) -> None:
    """The chart as part of an application's, whose pods are spread over the machines."""
    add_backup_claim(box)
    box.run("helm create shop; cp -rL scripts/package/chart shop/charts/dq")
    box.run("cat >>shop/Chart.yaml", "dependencies: [{name: dq, version: '*', condition: dq.enabled}]\n")
    box.run("cat >>shop/values.yaml", page.listing("Use the chart as a dependency", "yaml"))
    values = {
        "enabled": True,
        "env": [{"name": "DQ_LOG_FORMAT", "value": "text"}, {"name": "TMPDIR", "value": "/scratch"}],
        "extraVolumes": [{"name": "scratch", "emptyDir": {}}],
        "extraVolumeMounts": [{"name": "scratch", "mountPath": "/scratch"}],
        "backup": {"claimName": "dq-backups", "directory": "shop"},
    }
    box.run("helm install shop ./shop --set replicaCount=0 --values - --wait", json.dumps({"dq": values}))
    box.members(name="shop-dq")
    assert {pod["spec"]["nodeName"] for pod in box.pods("shop-dq").values()} == set(WORKERS)
    assert box.run("kubectl get service shop -o jsonpath={.spec.ports[0].name}") == "http"
    assert "INFO  dq_server" in box.run("kubectl logs shop-dq-0")
    box.sql("CREATE TABLE note (text TEXT)", "shop-dq")
    wait_for("there is a backup", lambda: "complete" in box.run("kubectl exec shop-dq-0 -- dq-server list-backups /backup"))

    # Helm does not wait for this Job, and removes it with the release.
    restore = {"enabled": True, "from": "dq-backups/shop"}
    values |= {"fullnameOverride": "copy-dq", "replicas": 1, "backup": {}, "restore": restore}
    box.run("helm install copy ./shop --set replicaCount=0 --values -", json.dumps({"dq": values}))
    box.run("helm upgrade copy ./shop --reuse-values")
    wait_for("the restore has outlived the upgrade", lambda: box.sql("SELECT count(*) FROM note", "copy-dq") == ["0"])
    box.run("helm uninstall copy --wait")
    assert not box.run("kubectl get jobs -o name")


def certificates(box: Sandbox) -> None:
    """TLS from a Secret, which is renewed under load."""
    box.paste("Use certificates", 0)
    box.members()
    box.run("dq-server cert client app --write notes")
    load, before = Load(box, ("client",), tls="app"), box.incarnations()
    box.paste("Use certificates", 1)
    renewed = box.run("openssl x509 -in renewed.crt")
    for name, pod in box.pods().items():
        connect = f"openssl s_client -connect {pod['status']['podIP']}:9000 -cert app.crt -key app.key"
        wait_for(f"{name} presents the new certificate", lambda: renewed in box.run(f"{connect} || true"))
    assert box.incarnations() == before, "the renewal has restarted a pod"
    load.check("renewed certificates")


def backup(box: Sandbox) -> None:
    """A cluster is lost, a new one is restored from its backup, and that one continues the backup."""

    def wait_until_backed_up(text: str) -> None:
        box.sql(f"INSERT INTO note VALUES ('{text}')")
        restore = "kubectl exec dq-0 -- dq-server restore --latest --database notes --as drill --replace /backup"
        find = f"SELECT text FROM note WHERE text = '{text}'"
        wait_for(f"the backup has the note {text!r}", lambda: box.run(restore) and box.sql(find, database="drill"))

    add_backup_claim(box)
    box.paste("Back up", 0)
    box.members()
    load = Load(box)
    load.check("backups")
    load.stop()
    wait_until_backed_up("old")
    assert "complete" in box.paste("Back up", 1)
    notes = box.sql("SELECT text FROM note")

    lose_cluster(box, "dq")
    box.paste("Restore into a new cluster")
    assert box.sql("SELECT text FROM note") == notes
    wait_until_backed_up("new")
    lose_cluster(box, "dq")
    assert not box.run("kubectl get jobs -o name")


def drill(box: Sandbox) -> None:
    """Releases beside a running one: a rehearsal, and one with the same location. Then a restore that is interrupted."""

    def has_backed_up(text: str) -> bool:
        restore = "kubectl exec dq-0 -- dq-server restore --latest --database notes --as copy --replace /backup"
        return bool(box.run(restore) and box.sql(f"SELECT 1 FROM note WHERE text = '{text}'", database="copy"))

    def add_note(text: str) -> None:
        box.sql(f"CREATE TABLE IF NOT EXISTS note (text TEXT); INSERT INTO note VALUES ('{text}')")
        wait_for(f"the backup has the note {text!r}", lambda: has_backed_up(text))

    def write(name: str) -> str:
        return box.run(f"kubectl exec {name}-0 -- dq-server sql --database notes 'CREATE TABLE early (a)' 2>&1 || true")

    add_backup_claim(box)
    chart = "scripts/package/chart --set replicas=1,backup.claimName=dq-backups"
    box.run(f"helm install dq {chart} --wait")
    box.members(1)
    add_note("before")
    box.paste("Rehearse a restore")
    assert box.sql("SELECT text FROM note", "drill") == ["before"]
    lose_cluster(box, "drill")

    # Its Job is still retrying when the release is uninstalled.
    box.run(f"! helm install second {chart},restore.enabled=true --timeout 40s 2>&1")
    wait_for("the Job is refused", lambda: "still writes there" in box.run("kubectl logs job/second-restore -c restore"))
    assert "takes only a restore" in write("second")
    lose_cluster(box, "second")
    assert not box.run("kubectl get jobs -o name")
    add_note("after")

    # Loading this takes long enough to be interrupted, and comes after the notes.
    rows = "WITH RECURSIVE n(i) AS (SELECT 1 UNION ALL SELECT i + 1 FROM n LIMIT 60000)"
    box.sql(f"CREATE TABLE t AS {rows} SELECT randomblob(1000) FROM n", database="orders")
    add_note("last")
    lose_cluster(box, "dq")
    loaded = "grep -qm1 ^notes: <(kubectl logs -f job/dq-restore -c restore 2>&1)"
    evict = "kubectl delete pod -l job-name=dq-restore --grace-period 1"
    install = f"helm install dq {chart},restore.enabled=true --timeout 10m"
    box.run(f"{install} & helm=$!; until {loaded}; do kill -0 $helm; sleep 1; done; {evict}; wait $helm")
    assert "notes: equals the backup" in box.run("kubectl logs -l job-name=dq-restore -c restore --tail -1")
    assert box.sql("SELECT count(*) FROM t", database="orders") == ["60000"]
    add_note("restored")


def embedded(box: Sandbox) -> None:
    """The example service, whose rolling deploy fails no request."""
    heading = "Run a service that embeds dq"
    box.paste(heading, 0)
    load, before = Load(box, ("service",)), box.incarnations("notes")
    assert all(restarts == 0 for _, restarts in before.values()), before
    box.paste(heading, 1)
    load.check("a rolling deploy")
    assert_replaced(before, box.incarnations("notes"))
    load.stop()

    # The example makes no backups, so a client's process makes one in its place, at a location that the chart has not used.
    add_backup_claim(box)
    notes = box.sql("SELECT text FROM note", "notes")
    disk = box.run("kubectl wait pvc/dq-backups --for=jsonpath={.status.phase}=Bound >&2; kubectl get pvc dq-backups -o json")
    path = box.run(f"kubectl get pv {json.loads(disk)['spec']['volumeName']} -o jsonpath={{.spec.local.path}}")
    pods = box.pods("notes").items()
    hosts = "".join(f"{pod['status']['podIP']} {name}.notes.{box.namespace}.svc\n" for name, pod in pods)
    box.run("cat >>/etc/hosts", hosts)
    secret = "DQ_SECRET=$(kubectl get secret notes-secret -o jsonpath={.data.secret} | base64 -d)"
    follow = f"{secret} dq-server backup --follow --server notes-0.notes.{box.namespace}.svc:9000 {path}"
    complete = f"for _ in $(seq 120); do dq-server list-backups {path} | grep -w complete && break; sleep 1; done"
    box.run(f"{follow} & {complete}; kill $!; wait $!; chown -R 65532 {path}")

    lose_cluster(box, "notes")
    values = "notes scripts/package/chart -f examples/notes/values.yaml"
    box.run(f"helm install {values} --set embedded.enabled=false,restore.enabled=true,backup.claimName=dq-backups")
    box.run(f"helm upgrade {values} --wait")
    Load(box, ("service",)).check("a restore")
    assert box.sql("SELECT text FROM note", "notes")[: len(notes)] == notes


def upgrade(box: Sandbox) -> None:
    """Today's manifest over that of 0.9.0, which closes the cluster. Before and after, all pods get new addresses at once."""

    def replace_all_pods(release: str) -> None:
        old = box.uids()
        # kubectl's own wait goes by name, and never ends if a pod is replaced just as it begins to watch that pod.
        box.run("kubectl delete pods -l app.kubernetes.io/name=dq --wait=false")
        wait_for("the old pods are gone", lambda: old.isdisjoint(box.uids()))
        load.check(f"new addresses for all pods of {release}", may_fail=True)
        box.run("kubectl rollout status statefulset/dq")
        assert {pod: member.id for pod, member in box.members().items()} == ids
        load.check("all of them are back", may_fail=True)

    manifest = (HERE / "kubernetes-0.9.0.yaml").read_text().replace(f"{REGISTRY}/dq:0.9.0", PREVIOUS)
    # The previous release needs the variable to listen without a secret. If it were in the manifest, the upgrade would remove it.
    box.run("kubectl apply -f -; kubectl set env statefulset/dq DQ_INSECURE=true", manifest.replace("replicas: 3", "replicas: 0"))
    box.run("kubectl apply -f -; kubectl rollout status statefulset/dq", manifest)
    ids = {pod: member.id for pod, member in box.members().items()}
    load = Load(box, secret=None)
    replace_all_pods("the previous release")
    before = box.incarnations()
    box.paste("Without Helm")
    assert_replaced(before, box.incarnations())
    load.check("the upgrade")
    load.stop()
    load = Load(box)
    box.run("kubectl set env statefulset/dq DQ_INSECURE-; kubectl rollout status statefulset/dq")
    load.check("closing the cluster")
    replace_all_pods("this release")


def rotation(box: Sandbox) -> None:
    """A release gets another secret under load."""

    def store(name: str, files: str) -> None:
        create = f"kubectl create secret generic {name} --from-file secret=/dev/stdin --dry-run=client -o yaml"
        box.run(f"cat {files} | {create} | kubectl apply -f -")

    def refusing(file: str) -> int:
        """Returns how many pods refuse the secret in a file."""
        ask = f"dq-server status --secret-file {file} --server {{}}:9000 2>&1 || true"
        return sum("a different secret" in box.run(ask.format(pod["status"]["podIP"])) for pod in box.pods().values())

    box.run("helm install dq scripts/package/chart --wait")
    box.members()
    load = Load(box)
    box.run("umask 077; dq-server secret new; kubectl get secret dq-secret -o jsonpath={.data.secret} | base64 -d >old")
    store("own", "old")
    box.run("helm upgrade dq scripts/package/chart --set secretName=own --wait; kubectl rollout status statefulset/dq")
    load.check("the move to a Secret of one's own")
    before = box.incarnations()
    assert refusing("new") == 3
    store("own", "new old")
    wait_for("all pods have the new secret", lambda: refusing("new") == 0)
    load.check("a second secret")
    load.stop()
    store("application", "new")
    load = Load(box, secret="application")
    store("own", "new")
    wait_for("all pods have lost the old secret", lambda: refusing("old") == 3)
    load.check("the end of the old secret")
    assert box.incarnations() == before, "the rotation has restarted a pod"


def failover(box: Sandbox) -> None:
    """A rolling restart, the loss of the leader's machine with one name server of two or with the only one, and a drain."""

    def machines() -> tuple[str, str]:
        """Returns the machine of the leader, and another one."""
        workers = {name: pod["spec"]["nodeName"] for name, pod in box.pods().items()}
        (leader,) = (workers[pod] for pod, member in box.members().items() if member.leads)
        return leader, next(worker for worker in WORKERS if worker != leader)

    box.run("helm install dq scripts/package/chart --set antiAffinity=required --wait")
    box.members()
    load, before = Load(box), box.incarnations()
    # Afterwards, the followers have never been connected to each other.
    box.paste("Restart or upgrade")
    load.check("a rolling restart")
    assert_replaced(before, box.incarnations())

    pauses = []
    for count, event in ((2, "one of two name servers"), (1, "the only name server")):
        load.stop()
        victim, survivor = machines()
        kubernetes.run_name_servers_on(*(victim, survivor)[:count])
        load = Load(box, worker=survivor)
        # Nodes and clients look up the members every 5 s.
        time.sleep(6)
        load.check("before the fault")
        assert machines()[0] == victim, "the leader has changed by itself"
        try:
            # The machine keeps running, but its packets vanish.
            CONTROL.run(f"ip link set {victim} nomaster")
            time.sleep(10)
        finally:
            CONTROL.run(f"ip link set {victim} master switch")
        pauses.append(load.check(f"the leader's machine is cut off for 10 s, with {event}"))

    # The pod has nowhere else to go, and returns once the machine does.
    kubernetes.run_name_servers_on(survivor, next(worker for worker in WORKERS if worker not in (victim, survivor)))
    try:
        box.paste("Drain a machine", MACHINE=victim)
    finally:
        box.run(f"kubectl uncordon {victim}")
    box.run("kubectl rollout status statefulset/dq")
    load.check("a drain")
    assert max(pauses) < LONGEST_PAUSE, f"writes have paused for {max(pauses):.1f} s"
