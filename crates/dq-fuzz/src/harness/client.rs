//! Helpers for sending client requests.

use std::thread;

use dq_server::internals::exec::Finished;
use dq_wire::ParamsBuf;
use dq_wire::header::{PROTOCOL_V1, response_type};
use dq_wire::request::Request;

use super::Harness;

/// Returns the bytes of a request.
pub fn request(request: &Request<'_>) -> Vec<u8> {
    let mut bytes = Vec::new();
    request.encode(&mut bytes);
    bytes
}

/// Returns an OPEN request.
pub(crate) fn open(name: &[u8]) -> Vec<u8> {
    let (flags, vfs) = (0, b"");
    request(&Request::Open { name, flags, vfs })
}

/// Returns the client handshake followed by an OPEN request.
pub fn opening(name: &[u8]) -> Vec<u8> {
    [&PROTOCOL_V1.to_le_bytes()[..], &open(name)].concat()
}

/// Returns an EXEC_SQL request without parameters.
pub fn exec(sql: &str) -> Vec<u8> {
    let params = ParamsBuf::default();
    let (sql, params) = (sql.as_bytes(), params.as_params());
    request(&Request::ExecSql { db: 0, sql, params })
}

/// Returns a QUERY_SQL request without parameters.
pub fn query(sql: &str) -> Vec<u8> {
    let params = ParamsBuf::default();
    let (sql, params) = (sql.as_bytes(), params.as_params());
    request(&Request::QuerySql { db: 0, sql, params })
}

/// Returns a PREPARE request.
pub fn prepare(sql: &str) -> Vec<u8> {
    let (schema, db, sql) = (0, 0, sql.as_bytes());
    request(&Request::Prepare { schema, db, sql })
}

impl Harness {
    /// Connects a client that pipelines OPEN and these requests.
    pub fn connect_to(&mut self, database: &[u8], requests: &[Vec<u8>]) -> u64 {
        let id = self.connect();
        self.send(id, &[opening(database), requests.concat()].concat());
        id
    }

    /// Connects a client and opens a database.
    ///
    /// # Panics
    /// If the node refuses.
    pub fn client(&mut self, database: &str) -> u64 {
        let id = self.connect_to(database.as_bytes(), &[]);
        self.turn();
        assert_eq!(self.responses(id), [response_type::DB]);
        id
    }

    /// Sends this SQL as an EXEC_SQL request.
    pub fn exec(&mut self, id: u64, sql: &str) {
        self.send(id, &exec(sql));
        self.turn();
    }

    /// Runs this SQL to completion, and checks that the only response is a result.
    #[track_caller]
    pub fn write(&mut self, id: u64, sql: &str) {
        self.exec(id, sql);
        self.settle();
        assert_eq!(self.responses(id), [response_type::RESULT], "{sql}");
    }

    /// Runs a deferred job, if there is one, on another thread while the node's clock advances.
    ///
    /// # Panics
    /// If the job panics.
    pub fn run_while_time_passes(&mut self) -> Option<(u64, Finished)> {
        let (id, job) = self.take_job()?;
        let worker = thread::spawn(move || job.run());
        while !worker.is_finished() {
            self.pass(100);
            thread::yield_now();
        }
        Some((id, worker.join().expect("no panic")))
    }
}
