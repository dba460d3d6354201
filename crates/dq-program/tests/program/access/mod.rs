//! Access control on the wire protocol: rights in certificates, and their revocation.

mod certificates;
mod clients;
mod receipts;
mod requests;
mod revocation;
mod sql;

use std::io::{self, Write};
use std::path::PathBuf;
use std::process::Command;

use dq_blackbox::program::{Run, dq_server};
use dq_blackbox::servers::{Kind, Options, Server};
use dq_blackbox::testutil::{self, Sql, TIMEOUT, start};
use dq_blackbox::tls::Files;
use dq_blackbox::wire::{Frame, Wire, encoded, exec, prepare, query};
use dq_client::{Cluster, Config, Pool};
use dq_wire::header::PROTOCOL_V1;
use dq_wire::{Params, Request};
use tempfile::TempDir;

const NO_READ: &str = "not authorized: missing read access to database \"sales\"";
const NO_WRITE: &str = "not authorized: missing write access to database \"sales\"";
const NO_ADMIN: &str = "not authorized: missing admin access";

/// A CA made by `dq-server cert`, with an empty revocation list and a certificate for each kind of client.
struct Ca(TempDir);

impl Ca {
    fn new() -> Ca {
        let ca = Ca(TempDir::new().expect("a directory"));
        for arguments in [
            "ca",
            "revoke",
            "node node1 127.0.0.1",
            "node node2 127.0.0.1",
            "node node3 127.0.0.1",
            "client outsider --write other",
            "client reader --read sales",
            "client writer --write sales",
            "client admin --admin",
        ] {
            ca.cert(arguments).succeeds();
        }
        Files::issue_without_rights(ca.0.path(), "unstated");
        ca
    }

    fn cert(&self, arguments: &str) -> Command {
        let mut command = dq_server(["cert"]);
        command
            .args(arguments.split(' '))
            .current_dir(self.0.path());
        command
    }

    fn path(&self, name: &str) -> PathBuf {
        self.0.path().join(name)
    }

    fn files(&self, name: &str) -> Files {
        Files {
            cert: self.path(&format!("{name}.crt")),
            key: self.path(&format!("{name}.key")),
            ca: self.path("ca.crt"),
        }
    }

    fn options(&self, id: u64) -> Options {
        let list = format!("--tls-crl={}", self.path("ca.crl").display());
        let files = self.files(&format!("node{id}"));
        Options::with_roles(id).tls(&files).with(&[&list])
    }

    /// Starts node 1, with the databases `sales` and `other`.
    fn single(&self, arguments: &[&str]) -> Server {
        let server = start(Kind::Dq, self.options(1).with(arguments));
        for database in ["sales", "other"] {
            let pool = self.pool("admin", &server, database);
            pool.run("CREATE TABLE t (a); INSERT INTO t VALUES (1)");
        }
        server
    }

    /// Like [`Ca::single`], with three voters.
    fn three(&self) -> Vec<Server> {
        // Without this option, a node refuses SLOW_STATEMENTS whatever the client's rights.
        let slow = "--slow-statement-ms=60000";
        let mut servers = vec![self.single(&[slow])];
        let join = ["--join", servers[0].address(), slow];
        let others = [2, 3].map(|id| start(Kind::Dq, self.options(id).with(&join)));
        servers.extend(others);
        let cluster = self.cluster("admin", &servers[0]);
        testutil::wait_for(TIMEOUT, "every node votes and has the data", || {
            servers.iter().all(|server| {
                let members = cluster.members_at(server.address()).unwrap_or_default();
                let voters = members
                    .iter()
                    .filter(|it| it.role == dq_client::Role::Voter);
                voters.count() == 3 && cluster.dump_from(server.address(), "other").is_ok()
            })
        });
        servers
    }

    fn config(&self, name: &str) -> Config {
        let config = Config::new().tls(self.files(name).config());
        config.acquire_timeout(TIMEOUT)
    }

    fn pool(&self, name: &str, server: &Server, database: &str) -> Pool {
        let config = self.config(name);
        config.connect_lazy(testutil::store([server]), database)
    }

    fn cluster(&self, name: &str, server: &Server) -> Cluster<'static> {
        Cluster::new(self.config(name), testutil::store([server]))
    }

    /// Returns a command for a subcommand of `dq-server` that connects with a certificate.
    fn command(&self, name: &str, server: &Server, subcommand: &str) -> Command {
        let mut command = dq_server([subcommand, "--server", server.address()]);
        command.args(self.files(name).arguments());
        command
    }
}

/// The code and message of a FAILURE.
type Failure = (u64, String);

/// Connects, and opens `sales` as go-dqlite does.
fn open_sales(files: &Files, server: &Server) -> Wire {
    let mut wire = Wire::with_tls(files, server).expect("connected");
    assert_eq!(
        failure_of(&mut wire, &open(b"sales", 0)).expect("a response"),
        None
    );
    wire
}

/// Sends a message, and returns its failure if there is one. For a batch, that includes those of its statements.
fn failure_of(wire: &mut Wire, message: &[u8]) -> io::Result<Option<Failure>> {
    use dq_wire::batch::{Results, ScriptResult};

    let frame = wire.exchange(message)?;
    if frame.header.kind != dq_wire::header::response_type::RESULTS {
        return Ok(frame.failure());
    }
    let mut results = Results::decode(&frame.body).expect("results");
    Ok(
        results.find_map(|result| match result.expect("a result").0 {
            ScriptResult::Failed { code, message, .. } => {
                Some((code, String::from_utf8_lossy(message).into_owned()))
            }
            _ => None,
        }),
    )
}

fn execute(wire: &mut Wire, sql: &str) -> Option<Failure> {
    failure_of(wire, &exec(sql)).expect("a response")
}

fn no_params() -> Params<'static> {
    Params::decode(&[], 0).expect("no parameters are valid")
}

fn open(name: &[u8], flags: u64) -> Vec<u8> {
    let vfs = b"";
    encoded(&Request::Open { name, flags, vfs })
}

fn batch(sql: &str, read_only: bool) -> Vec<u8> {
    let options = dq_wire::batch::Options {
        rows_limit: 1 << 20,
        ..Default::default()
    };
    let (mut body, mut message) = (options.begin(), Vec::new());
    dq_wire::batch::put_script(&mut body, sql.as_bytes(), []);
    let batch = dq_wire::batch::Batch::decode(&body, read_only).expect("a batch");
    batch.encode(&mut message);
    message
}

fn refused(message: &str) -> Option<Failure> {
    Some((23, message.to_owned()))
}
