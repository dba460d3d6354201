//! A plain cluster of the previous release gets a secret, and then another one, as SECURITY.md describes. No write may fail.

use std::ffi::OsString;
use std::fs::{self, Permissions};
use std::os::unix::fs::PermissionsExt;
use std::path::Path;
use std::sync::{Mutex, RwLock};
use std::thread::sleep;
use std::time::{Duration, Instant};

use dq_blackbox::program::{Run, dq_server};
use dq_blackbox::testutil::{Sql, TIMEOUT, patient, pool_with, repeat_during, store, wait_for};
use dq_client::{Cluster, Config, Pool, TlsConfig};

use crate::deployment::{Deployment, Host, Release, Transport};
use crate::load::{DATABASE, notes_accepts};

/// Writes through a pool and through each service that is up, as a load balancer would.
struct Writer {
    pool: Mutex<Pool>,
    /// A service is locked while it restarts.
    services: Vec<RwLock<String>>,
    /// How long each write took.
    times: Mutex<Vec<Duration>>,
}

impl Writer {
    fn write(&self) {
        self.time(|| {
            let pool = self.pool.lock().expect("not poisoned");
            pool.run("INSERT INTO t DEFAULT VALUES");
        });
        for service in self.services.iter().filter_map(|it| it.try_read().ok()) {
            self.time(|| assert!(notes_accepts(&service, "POST", r#"{"text": "service"}"#)));
        }
        sleep(Duration::from_millis(10));
    }

    fn time(&self, write: impl FnOnce()) {
        let began = Instant::now();
        write();
        let took = began.elapsed();
        self.times.lock().expect("not poisoned").push(took);
    }

    fn restart_all(&self, deployment: &mut Deployment) {
        for node in 0..deployment.nodes.len() {
            let _down = self.services.get(node).map(RwLock::write);
            deployment.nodes[node].stop().expect("it stops");
            deployment.start_again(node, Release::Current);
        }
    }
}

fn replace(file: &Path, text: &str) {
    let new = file.with_extension("new");
    fs::write(&new, text).expect("written");
    fs::set_permissions(&new, Permissions::from_mode(0o600)).expect("protected");
    fs::rename(new, file).expect("renamed");
}

/// Returns how many nodes admit a client.
fn admitting(deployment: &Deployment, config: Config) -> usize {
    let cluster = Cluster::new(config, store(&deployment.nodes));
    let nodes = deployment.nodes.iter();
    nodes
        .filter(|node| cluster.describe(node.address()).is_ok())
        .count()
}

fn close_and_rotate(host: Host) {
    let mut deployment = Deployment::start(host, 3, Transport::Plain, None);
    deployment.wait_for_roles();
    let dir = tempfile::tempdir().expect("a directory");
    let [old, new] = [(); 2].map(|()| dq_server(["secret"]).succeeds());
    let [of_nodes, of_client] = ["nodes", "client"].map(|name| dir.path().join(name));
    replace(&of_nodes, &old);
    replace(&of_client, &old);
    let holding = |secret: &str| patient().tls(TlsConfig::from_secret(secret).expect("valid"));

    let plain = pool_with(patient(), &deployment.nodes, DATABASE);
    plain.run("CREATE TABLE IF NOT EXISTS note (text); CREATE TABLE t (n)");
    let writer = Writer {
        pool: Mutex::new(plain),
        services: Vec::from_iter(deployment.services.iter().cloned().map(RwLock::new)),
        times: Mutex::default(),
    };
    repeat_during([|| writer.write()], || {
        let secret = (OsString::from("DQ_SECRET_FILE"), of_nodes.clone().into());
        deployment.credentials = vec![secret, ("DQ_INSECURE".into(), "true".into())];
        writer.restart_all(&mut deployment);
        let tls = TlsConfig::from_secret_file(&of_client).expect("valid");
        let secured = pool_with(patient().tls(tls), &deployment.nodes, DATABASE);
        *writer.pool.lock().expect("not poisoned") = secured;
        deployment.credentials.pop();
        writer.restart_all(&mut deployment);
        assert_eq!(admitting(&deployment, patient()), 0);

        replace(&of_nodes, &format!("{new}{old}"));
        let has_new = || admitting(&deployment, holding(&new)) == 3;
        wait_for(TIMEOUT, "all have the new secret", has_new);
        replace(&of_client, &new);
        replace(&of_nodes, &new);
        let has_lost_old = || admitting(&deployment, holding(&old)) == 0;
        wait_for(TIMEOUT, "all have lost the old secret", has_lost_old);
        let count = || writer.times.lock().expect("not poisoned").len();
        let goal = count() + 200;
        wait_for(TIMEOUT, "writes go on", || count() >= goal);
    });
    let times = writer.times.into_inner().expect("not poisoned");
    let pool = writer.pool.into_inner().expect("not poisoned");
    let stored = pool.number("SELECT (SELECT count(*) FROM note) + count(*) FROM t");
    assert_eq!(stored, times.len() as i64);
    let longest = times.iter().max().expect("there are writes");
    println!(
        "{host:?}: the slowest of {} writes took {longest:.2?}",
        times.len()
    );
}

#[test]
#[ignore = "needs the previous release: run scripts/test upgrade"]
fn servers_get_a_secret_and_rotate_it() {
    close_and_rotate(Host::Server);
}

#[test]
#[ignore = "needs the previous release: run scripts/test upgrade"]
fn embedded_nodes_get_a_secret_and_rotate_it() {
    close_and_rotate(Host::Embedded);
}
