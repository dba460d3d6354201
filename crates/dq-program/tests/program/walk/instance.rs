//! A member with default settings: either a `dq-server` that is used through its HTTP port, or an embedded node.

use std::error::Error;
use std::process::{Child, Stdio};
use std::time::Duration;

use dq_blackbox::program::{Run, dq_server};
use dq_blackbox::servers::{Server, free_address};
use dq_blackbox::testutil::{TIMEOUT, cluster, retry};
use dq_blackbox::{directory, http};
use dq_server::Node;
use nix::sys::signal::{Signal, kill};
use nix::unistd::Pid;
use serde_json::{Value, json};
use tempfile::TempDir;

pub(super) type Result<T> = std::result::Result<T, Box<dyn Error>>;

enum State {
    Stopped,
    Standalone(Child),
    Embedded(Node),
}

pub(super) struct Instance {
    pub(super) id: u64,
    pub(super) address: String,
    http: String,
    /// A directory of C dqlite does not record its node's id.
    given_id: Option<u64>,
    pub(super) join: Option<String>,
    is_embedded: bool,
    dir: TempDir,
    state: State,
}

impl Instance {
    /// Starts an instance in an empty directory.
    pub(super) fn new(is_embedded: bool, address: String, join: Option<String>) -> Instance {
        let mut instance = Instance::stopped(is_embedded, address, join);
        instance.start();
        instance
    }

    /// Stops a node of C dqlite, and starts an instance with its data.
    pub(super) fn migrate(is_embedded: bool, mut server: Server) -> Instance {
        server.stop().expect("it stops");
        let mut instance = Instance::stopped(is_embedded, server.address().to_owned(), None);
        instance.given_id = Some(server.id());
        directory::restore(instance.dir.path(), &directory::files(&server.data_dir()));
        instance.start();
        instance
    }

    fn stopped(is_embedded: bool, address: String, join: Option<String>) -> Instance {
        Instance {
            id: 0,
            given_id: None,
            address,
            http: free_address().expect("a port"),
            join,
            is_embedded,
            dir: TempDir::new().expect("there is room"),
            state: State::Stopped,
        }
    }

    pub(super) fn is_running(&self) -> bool {
        !matches!(self.state, State::Stopped)
    }

    /// Starts it with its original options, unless it is running.
    pub(super) fn start(&mut self) {
        if self.is_running() {
            return;
        }
        if self.is_embedded {
            // A process that another test is spawning may hold the node's earlier socket until its `exec`.
            retry(TIMEOUT, || std::net::TcpListener::bind(&self.address));
            let mut builder = Node::builder(self.dir.path()).address(&self.address);
            if let Some(member) = &self.join {
                builder = builder.join([member]);
            }
            if let Some(id) = self.given_id {
                builder = builder.id(id);
            }
            self.state = State::Embedded(builder.start().expect("it starts"));
        } else {
            let mut command = dq_server(["run", "--address", &self.address, "--http", &self.http]);
            command.arg("--dir").arg(self.dir.path());
            command.args(self.join.iter().flat_map(|member| ["--join", member]));
            command.args(self.given_id.map(|id| format!("--id={id}")));
            self.state = State::Standalone(command.stdout(Stdio::null()).starts());
            retry(TIMEOUT, || std::net::TcpStream::connect(&self.http));
        }
        let status = retry(TIMEOUT, || cluster([]).status_at(&self.address));
        self.id = status.and_then(|it| it.report.id).expect("it has an id");
    }

    /// Stops it. An embedded node always stops gracefully.
    pub(super) fn stop(&mut self, signal: Signal) {
        match std::mem::replace(&mut self.state, State::Stopped) {
            State::Stopped => {}
            State::Standalone(mut child) => {
                kill(Pid::from_raw(child.id().cast_signed()), signal).expect("our own child");
                child.wait().expect("our own child");
            }
            State::Embedded(node) => drop(node),
        }
    }

    pub(super) fn check_ready(&self) -> Result<()> {
        match &self.state {
            State::Embedded(node) => Ok(node.wait_ready(Duration::from_secs(1))?),
            _ => match http::get(&self.http, "/readyz?sync&timeout=1s") {
                response if response.status == 200 => Ok(()),
                response => Err(response.body.into()),
            },
        }
    }

    pub(super) fn write(&self, sql: &str) -> Result<()> {
        match &self.state {
            State::Embedded(node) => Ok(node.pool("app").execute(sql, ()).map(drop)?),
            _ => self.post("/db/execute", sql).map(drop),
        }
    }

    /// Runs a query that returns one column of integers.
    pub(super) fn read(&self, sql: &str) -> Result<Vec<i64>> {
        if let State::Embedded(node) = &self.state {
            return Ok(node.reader("app")?.query(sql, (), |row| row.get(0))?);
        }
        let rows: Vec<[i64; 1]> =
            serde_json::from_value(self.post("/db/query", sql)?["values"].take())?;
        Ok(rows.concat())
    }

    fn post(&self, path: &str, sql: &str) -> Result<Value> {
        let response = http::post(&self.http, path, &json!([sql]).to_string());
        let body: Value = serde_json::from_str(&response.body).unwrap_or_default();
        let result = &body["results"][0];
        if !result.is_object() || result.get("error").is_some() {
            return Err(response.body.into());
        }
        Ok(result.clone())
    }
}

impl Drop for Instance {
    fn drop(&mut self) {
        self.stop(Signal::SIGKILL);
    }
}
