//! The stores under comparison. dq and C dqlite get the same SQL over the wire protocol, and etcd is used through HTTP.

use std::io;
use std::path::Path;
use std::thread;
use std::time::{Duration, Instant};

use base64::prelude::{BASE64_STANDARD, Engine};
use clap::ValueEnum;
use dq_blackbox::rng::Rng;
use dq_blackbox::servers::{Kind, Options, Server};
use dq_blackbox::testutil::leader_of;
use dq_client::{ErrorKind, Params, Pool};

use super::VALUE_BYTES;
use crate::load::{C, DQ_DEFAULT, DQ_DELTAS, start_cluster};
use crate::peers::client::{Connection, TIMEOUT};
use crate::peers::product::{Cluster, DQ, ETCD, Setup};
use crate::{node, nodelay};

#[derive(Clone, Copy, ValueEnum)]
pub(super) enum Store {
    Dq,
    Deltas,
    C,
    Etcd,
}

/// Three voters.
pub(super) enum Nodes {
    Sql(Vec<Server>),
    Etcd(Cluster),
}

/// A connection to the leader.
pub(super) enum Client {
    Sql(Pool),
    Etcd(Connection),
}

impl Store {
    pub(super) fn is_there(self) -> bool {
        match self {
            Store::Dq | Store::Deltas => DQ.is_there(),
            Store::C => Kind::C.available_or_skip(),
            Store::Etcd => ETCD.is_there(),
        }
    }

    pub(super) fn name(self) -> String {
        match self {
            Store::Dq => DQ.version(),
            Store::Deltas => DQ_DELTAS.name.to_owned(),
            Store::C => "C dqlite".to_owned(),
            Store::Etcd => ETCD.version(),
        }
    }

    pub(super) fn start(self, dir: &Path) -> io::Result<Nodes> {
        let (variant, environment) = match self {
            Store::Dq => (DQ_DEFAULT, Vec::new()),
            Store::Deltas => (DQ_DELTAS, Vec::new()),
            // Nagle's algorithm would make a lone client take minutes.
            Store::C => (C, nodelay::environment(&nodelay::build(dir)?)),
            Store::Etcd => return Cluster::start(ETCD, dir, Setup::default()).map(Nodes::Etcd),
        };
        let options = Options {
            environment,
            ..Options::default()
        };
        let servers = start_cluster(variant, 3, dir, options);
        let create = "CREATE TABLE t (id INTEGER PRIMARY KEY, v BLOB)";
        execute(&node::connect(&servers[0])?, create, ())?;
        Ok(Nodes::Sql(servers))
    }
}

impl Nodes {
    pub(super) fn connect(&self) -> io::Result<Client> {
        match self {
            Nodes::Sql(servers) => node::connect(&servers[0]).map(Client::Sql),
            Nodes::Etcd(etcd) => etcd.connect(etcd.first_leader, TIMEOUT).map(Client::Etcd),
        }
    }

    /// Returns the process id of a node that has been a follower from the start.
    pub(super) fn follower(&self) -> io::Result<u32> {
        let pid = match self {
            Nodes::Sql(servers) if leader_of(servers) == 0 => servers[1].pid(),
            Nodes::Etcd(etcd) if etcd.current_leader()? == etcd.first_leader => {
                Some(etcd.pids()[(etcd.first_leader + 1) % 3])
            }
            _ => None,
        };
        pid.ok_or_else(|| io::Error::other("the leader has changed during the measurement"))
    }
}

impl Client {
    /// Sets a key, new or not, to a value that does not compress.
    pub(super) fn put(&mut self, key: u64, random: &mut Rng) -> io::Result<()> {
        let value = random.bytes(VALUE_BYTES);
        match self {
            Client::Sql(pool) => {
                let sql = "INSERT INTO t VALUES (?, ?) ON CONFLICT DO UPDATE SET v = excluded.v";
                execute(pool, sql, (key, value))
            }
            Client::Etcd(connection) => put(connection, &format!("{key:015}"), &value).map(drop),
        }
    }
}

/// Executes a statement, and repeats it while C dqlite refuses it because of another writer.
pub(super) fn execute(pool: &Pool, sql: &str, params: impl Params) -> io::Result<()> {
    let began = Instant::now();
    loop {
        match pool.execute(sql, &params) {
            Err(error) if error.kind() == ErrorKind::Busy && began.elapsed() < 4 * TIMEOUT => {
                thread::sleep(Duration::from_millis(20));
            }
            done => return done.map(drop).map_err(io::Error::other),
        }
    }
}

/// Sets a key of etcd, and returns the new revision.
pub(super) fn put(connection: &mut Connection, key: &str, value: &[u8]) -> io::Result<u64> {
    let (key, value) = (BASE64_STANDARD.encode(key), BASE64_STANDARD.encode(value));
    let body = format!(r#"{{"key":"{key}","value":"{value}"}}"#);
    let response = connection.post("/v3/kv/put", &body)?;
    let response = String::from_utf8_lossy(&response);
    let rest = response.split(r#""revision":""#).nth(1);
    let revision = rest.and_then(|rest| rest.split('"').next()?.parse().ok());
    revision.ok_or_else(|| io::Error::other(format!("no revision in {response}")))
}
