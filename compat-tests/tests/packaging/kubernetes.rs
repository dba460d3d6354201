//! The Kubernetes manifests, and the health check that their probes run.
//!
//! The manifest tests need `DQ_PYTHON`, a Python with the packages in `python/requirements.txt`.

use dq_blackbox::or_return;
use dq_blackbox::program::{Run, dq_server};
use dq_blackbox::servers::{Kind, free_address};
use dq_blackbox::testutil::{self, TIMEOUT, wait_for};

use crate::containers::{example, isolated_python};

const MANIFEST: &str = concat!(
    env!("CARGO_MANIFEST_DIR"),
    "/../scripts/package/kubernetes.yaml"
);
const STATEFUL_SET: &str = concat!(env!("CARGO_MANIFEST_DIR"), "/python/statefulset.py");

/// Validates each object, and a pod with the manual's sidecar, against the newest schema that the package bundles.
/// Unknown fields are errors.
const VALIDATE: &str = "
import sys, yaml
from kubernetes_validate import utils
pod = {'apiVersion': 'v1', 'kind': 'Pod', **yaml.safe_load(sys.argv[2])}
pod['spec']['containers'] = [{'name': 'application'}]
for item in [*yaml.safe_load_all(open(sys.argv[1])), pod]:
    utils.validate(item, utils.latest_version(), strict=True)
    print(item['kind'])
";

#[test]
fn manifests_match_the_kubernetes_schemas() {
    let mut python = or_return!(testutil::python("kubernetes-validate"));
    let kinds = python
        .args(["-c", VALIDATE, MANIFEST, example("yaml")])
        .succeeds();
    assert_eq!(
        kinds,
        "Service\nStatefulSet\nPodDisruptionBudget\nNetworkPolicy\nPod\n"
    );
}

#[test]
fn pods_survive_restarts_with_new_addresses() {
    let mut python = or_return!(isolated_python());
    let dir = tempfile::tempdir().expect("a directory");
    python
        .args([STATEFUL_SET, MANIFEST])
        .arg(Kind::Dq.program().expect("it is built"))
        .arg(dir.path())
        .arg(example("yaml"))
        .succeeds_with("all steps passed");
}

#[test]
fn health_uses_the_bind_address_only_for_its_own_node() {
    let server = testutil::single(&[]);
    let (up, down) = (server.address(), &*free_address().expect("a free port"));
    let health = |address: &str, bind: &str| {
        let mut command = dq_server(["health"]);
        command.env("DQ_ADDRESS", address).env("DQ_BIND", bind);
        command
    };
    wait_for(TIMEOUT, "the bind address", || health(down, up).outcome().0);
    wait_for(TIMEOUT, "the advertised address", || {
        health(up, down).outcome().0
    });
    health(down, down).fails_with(down);
    health(up, up).args(["--address", down]).fails_with(down);

    // As for `run`, the environment overrides the configuration file.
    let file = tempfile::NamedTempFile::new().expect("a file");
    let configured = || {
        let mut command = dq_server(["health"]);
        command.env("DQ_CONFIG", file.path());
        command
    };
    configured().fails_with("sets no address");
    std::fs::write(&file, format!("address = '{down}'\nbind = '{up}'\n")).expect("written");
    wait_for(TIMEOUT, "the file", || configured().outcome().0);
    wait_for(TIMEOUT, "the file's bind address", || {
        configured().env("DQ_ADDRESS", down).outcome().0
    });
    configured().env("DQ_BIND", down).fails_with(down);
}
