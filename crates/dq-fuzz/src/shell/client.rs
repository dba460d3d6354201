//! Requests of clients.

use std::thread;

use dq_server::internals::exec::{self, Finished};
use dq_wire::ParamsBuf;
use dq_wire::header::{PROTOCOL_V1, response_type};
use dq_wire::request::Request;

use super::Shell;

/// Returns the greeting of a client, and OPEN of a database.
pub fn opening(name: &[u8]) -> Vec<u8> {
    let mut bytes = PROTOCOL_V1.to_le_bytes().to_vec();
    Request::Open {
        name,
        flags: 0,
        vfs: b"",
    }
    .encode(&mut bytes);
    bytes
}

/// Appends EXEC_SQL without parameters.
pub fn exec(bytes: &mut Vec<u8>, sql: &[u8]) {
    let params = ParamsBuf::default();
    let params = params.as_params();
    Request::ExecSql { db: 0, sql, params }.encode(bytes);
}

/// Appends QUERY_SQL without parameters.
pub fn query(bytes: &mut Vec<u8>, sql: &[u8]) {
    let params = ParamsBuf::default();
    let params = params.as_params();
    Request::QuerySql { db: 0, sql, params }.encode(bytes);
}

/// Appends PREPARE.
pub fn prepare(bytes: &mut Vec<u8>, sql: &[u8]) {
    let (schema, db) = (0, 0);
    Request::Prepare { schema, db, sql }.encode(bytes);
}

impl Shell {
    /// Connects a client that has opened a database.
    ///
    /// # Panics
    /// The node refuses it.
    pub fn client(&mut self, database: &str) -> u64 {
        let id = self.connect();
        self.send(id, &opening(database.as_bytes()));
        self.turn();
        assert_eq!(self.answers(id), [response_type::DB]);
        id
    }

    /// Sends an EXEC of this text.
    pub fn exec(&mut self, id: u64, sql: &str) {
        let mut bytes = Vec::new();
        exec(&mut bytes, sql.as_bytes());
        self.send(id, &bytes);
        self.turn();
    }

    /// Runs a deferred job on a thread, if there is one, while time passes for the node.
    ///
    /// # Panics
    /// The job does.
    pub fn run_while_time_passes(&mut self) -> Option<(u64, Finished)> {
        let (id, job) = self.take_job()?;
        let worker = thread::spawn(move || exec::run(*job));
        while !worker.is_finished() {
            self.pass(100);
            thread::yield_now();
        }
        Some((id, worker.join().expect("no panic")))
    }
}
