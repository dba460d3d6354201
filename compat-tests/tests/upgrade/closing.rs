//! A plain cluster of the previous release gets a secret, and then another one, as SECURITY.md describes. Some members may stay on that
//! release. No write may fail.

use std::ffi::OsString;
use std::fs::{self, Permissions};
use std::os::unix::fs::PermissionsExt;
use std::path::Path;
use std::process::Command;
use std::sync::{Mutex, RwLock};
use std::thread::sleep;
use std::time::{Duration, Instant};

use dq_blackbox::program::{Run, dq_server};
use dq_blackbox::servers::{Options, Server};
use dq_blackbox::testutil::{Sql, TIMEOUT, patient, pool_with, repeat_during, store, wait_for};
use dq_client::{Cluster, Config, Pool, TlsConfig};

use crate::deployment::{Deployment, Host, Release, Transport};
use crate::load::{DATABASE, notes_accepts};

/// Writes through each pool and through each service that is up, as a load balancer would.
struct Writer {
    pools: Mutex<Vec<Pool>>,
    /// A service is locked while it restarts.
    services: Vec<RwLock<String>>,
    /// How long each write took.
    times: Mutex<Vec<Duration>>,
}

impl Writer {
    fn write(&self) {
        for pool in self.pools.lock().expect("not poisoned").iter() {
            self.time(|| _ = pool.run("INSERT INTO t DEFAULT VALUES"));
        }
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

    fn restart(&self, deployment: &mut Deployment, node: usize, release: Release) {
        let _down = self.services.get(node).map(RwLock::write);
        deployment.nodes[node].stop().expect("it stops");
        deployment.start_again(node, release);
    }

    fn await_writes(&self, more: usize) {
        let count = || self.times.lock().expect("not poisoned").len();
        let goal = count() + more;
        wait_for(TIMEOUT, "writes go on", || count() >= goal);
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

/// Returns the text of a file that a release issues from these secrets.
fn issue(release: Release, secrets: &Path) -> String {
    let dir = tempfile::tempdir().expect("a directory");
    let mut issue = Command::new(release.file(Host::Server));
    issue.args(["cert", "client", "app", "--write=*", "--secret-file"]);
    issue.arg(secrets).current_dir(&dir).succeeds();
    fs::read_to_string(dir.path().join("app.pem")).expect("issued")
}

fn close_and_rotate(host: Host, releases: [Release; 3]) {
    let mut deployment = Deployment::start(host, 3, Transport::Plain, None);
    deployment.wait_for_roles();
    let dir = tempfile::tempdir().expect("a directory");
    let [old, new] = [(); 2].map(|()| dq_server(["secret"]).succeeds());
    let of_nodes = ["1", "2", "3"].map(|name| dir.path().join(name));
    let [of_client, issued] = ["client", "issued"].map(|name| dir.path().join(name));
    for file in of_nodes.iter().chain([&of_client]) {
        replace(file, &old);
    }
    replace(&issued, &issue(Release::Previous, &of_client));
    let variable = |file: &Path| (OsString::from("DQ_SECRET_FILE"), OsString::from(file));
    let mut options = Options::default();
    options.environment.push(variable(&of_client));
    let proxy = Server::start_proxy(&deployment.nodes, options).expect("it starts");
    let holding = |secret: &str| patient().tls(TlsConfig::from_secret(secret).expect("valid"));

    let plain = pool_with(patient(), &deployment.nodes, DATABASE);
    plain.run("CREATE TABLE IF NOT EXISTS note (text); CREATE TABLE t (n)");
    let writer = Writer {
        pools: Mutex::new(vec![plain]),
        services: Vec::from_iter(deployment.services.iter().cloned().map(RwLock::new)),
        times: Mutex::default(),
    };
    repeat_during([|| writer.write()], || {
        let restart_all = |deployment: &mut Deployment, insecure: &str| {
            for (node, release) in releases.into_iter().enumerate() {
                let insecure = ("DQ_INSECURE".into(), insecure.into());
                deployment.credentials = vec![variable(&of_nodes[node]), insecure];
                writer.restart(deployment, node, release);
            }
        };
        restart_all(&mut deployment, "true");
        let secured = [&of_client, &issued].map(|file| {
            let tls = TlsConfig::from_secret_file(file).expect("valid");
            pool_with(patient().tls(tls), &deployment.nodes, DATABASE)
        });
        let proxied = pool_with(patient(), [&proxy], DATABASE);
        *writer.pools.lock().expect("not poisoned") =
            Vec::from_iter(secured.into_iter().chain([proxied]));
        restart_all(&mut deployment, "false");
        assert_eq!(admitting(&deployment, patient()), 0);

        for (node, file) in of_nodes.iter().enumerate() {
            replace(file, &format!("{new}{old}"));
            let has_new = || admitting(&deployment, holding(&new)) == node + 1;
            wait_for(TIMEOUT, "it has the new secret", has_new);
            // New connections between members that are at different steps.
            deployment.credentials = vec![variable(file)];
            writer.restart(&mut deployment, node, releases[node]);
        }
        replace(&of_client, &new);
        replace(&issued, &issue(Release::Current, &of_nodes[0]));
        // That is how often a file is checked.
        sleep(Duration::from_millis(1100));
        writer.await_writes(20);
        for (node, file) in of_nodes.iter().enumerate() {
            replace(file, &new);
            let has_lost_old = || admitting(&deployment, holding(&old)) == 2 - node;
            wait_for(TIMEOUT, "it has lost the old secret", has_lost_old);
        }
        writer.await_writes(200);
    });
    let times = writer.times.into_inner().expect("not poisoned");
    let pools = writer.pools.into_inner().expect("not poisoned");
    let stored = pools[0].number("SELECT (SELECT count(*) FROM note) + count(*) FROM t");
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
    close_and_rotate(Host::Server, [Release::Current; 3]);
}

#[test]
#[ignore = "needs the previous release: run scripts/test upgrade"]
fn embedded_nodes_get_a_secret_and_rotate_it() {
    close_and_rotate(Host::Embedded, [Release::Current; 3]);
}

#[test]
#[ignore = "needs the previous release: run scripts/test upgrade"]
fn secret_is_rotated_beside_members_of_the_previous_release() {
    use Release::{Current, Previous};
    close_and_rotate(Host::Server, [Previous, Current, Previous]);
    close_and_rotate(Host::Server, [Current, Previous, Current]);
}
