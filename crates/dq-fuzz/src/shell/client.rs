//! Requests of clients.

use std::thread;

use dq_server::internals::exec::Finished;
use dq_wire::ParamsBuf;
use dq_wire::header::{PROTOCOL_V1, response_type};
use dq_wire::request::Request;

use super::Shell;

/// Returns the bytes of a request.
pub fn request(request: &Request<'_>) -> Vec<u8> {
    let mut bytes = Vec::new();
    request.encode(&mut bytes);
    bytes
}

/// Returns OPEN of a database.
pub(crate) fn open(name: &[u8]) -> Vec<u8> {
    let (flags, vfs) = (0, b"");
    request(&Request::Open { name, flags, vfs })
}

/// Returns the greeting of a client, and OPEN of a database.
pub fn opening(name: &[u8]) -> Vec<u8> {
    [&PROTOCOL_V1.to_le_bytes()[..], &open(name)].concat()
}

/// Returns EXEC_SQL without parameters.
pub fn exec(sql: &str) -> Vec<u8> {
    let params = ParamsBuf::default();
    let (sql, params) = (sql.as_bytes(), params.as_params());
    request(&Request::ExecSql { db: 0, sql, params })
}

/// Returns QUERY_SQL without parameters.
pub fn query(sql: &str) -> Vec<u8> {
    let params = ParamsBuf::default();
    let (sql, params) = (sql.as_bytes(), params.as_params());
    request(&Request::QuerySql { db: 0, sql, params })
}

/// Returns PREPARE.
pub fn prepare(sql: &str) -> Vec<u8> {
    let (schema, db, sql) = (0, 0, sql.as_bytes());
    request(&Request::Prepare { schema, db, sql })
}

impl Shell {
    /// Connects a client that sends OPEN of a database and these requests, all at once.
    pub fn connect_to(&mut self, database: &[u8], requests: &[Vec<u8>]) -> u64 {
        let id = self.connect();
        self.send(id, &[opening(database), requests.concat()].concat());
        id
    }

    /// Connects a client that has opened a database.
    ///
    /// # Panics
    /// The node refuses it.
    pub fn client(&mut self, database: &str) -> u64 {
        let id = self.connect_to(database.as_bytes(), &[]);
        self.turn();
        assert_eq!(self.answers(id), [response_type::DB]);
        id
    }

    /// Sends an EXEC of this text.
    pub fn exec(&mut self, id: u64, sql: &str) {
        self.send(id, &exec(sql));
        self.turn();
    }

    /// Runs a text to its end, and checks that the only answer is a result.
    #[track_caller]
    pub fn write(&mut self, id: u64, sql: &str) {
        self.exec(id, sql);
        self.settle();
        assert_eq!(self.answers(id), [response_type::RESULT], "{sql}");
    }

    /// Runs a deferred job on a thread, if there is one, while time passes for the node.
    ///
    /// # Panics
    /// The job does.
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
