//! LXD's REST API, on a member's Unix socket.

use std::fmt;
use std::io::{self, Write};
use std::os::unix::net::UnixStream;
use std::path::PathBuf;

use dq_blackbox::testutil::{TIMEOUT, name_timeout};
use serde_json::Value;

pub(super) struct Call {
    method: &'static str,
    path: String,
    body: String,
}

impl Call {
    pub(super) fn new(method: &'static str, path: impl Into<String>) -> Call {
        Call {
            method,
            path: path.into(),
            body: String::new(),
        }
    }

    pub(super) fn with(mut self, body: Value) -> Call {
        self.body = body.to_string();
        self
    }
}

impl fmt::Display for Call {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        write!(f, "{} {}", self.method, self.path)
    }
}

/// An error that LXD has responded with.
#[derive(Debug)]
pub(super) struct Refusal {
    pub(super) is_not_found: bool,
    pub(super) message: String,
}

pub(super) struct Api {
    pub(super) socket: PathBuf,
}

impl Api {
    /// Makes a call, and waits for the operation if it starts one. The outer error means that LXD did not respond.
    pub(super) fn try_call(&self, call: &Call) -> io::Result<Result<Value, Refusal>> {
        let mut response = self.exchange(call)?;
        let refusal = |is_not_found, message: &Value| Refusal {
            is_not_found,
            message: format!("{call}: {message}"),
        };
        Ok(match response["type"].as_str() {
            Some("sync") => Ok(response["metadata"].take()),
            Some("async") => {
                let id = response["metadata"]["id"].as_str().unwrap_or_default();
                let wait = Call::new("GET", format!("/1.0/operations/{id}/wait"));
                match self.try_call(&wait)? {
                    Ok(operation) if operation["status"] != "Success" => {
                        Err(refusal(false, &operation["err"]))
                    }
                    outcome => outcome,
                }
            }
            _ => Err(refusal(response["error_code"] == 404, &response["error"])),
        })
    }

    /// As [`Api::try_call`], for a call that has to succeed.
    pub(super) fn call(&self, call: &Call) -> io::Result<Value> {
        self.try_call(call)?
            .map_err(|refusal| io::Error::other(refusal.message))
    }

    /// Each call has its own connection, as with `lxc`. In HTTP 1.0, the response simply ends with it.
    fn exchange(&self, call: &Call) -> io::Result<Value> {
        let mut stream = UnixStream::connect(&self.socket)?;
        stream.set_read_timeout(Some(TIMEOUT))?;
        let request = format!(
            "{call} HTTP/1.0\r\nHost: lxd\r\nContent-Type: application/json\r\nContent-Length: {}\r\n\r\n{}",
            call.body.len(),
            call.body
        );
        stream.write_all(request.as_bytes())?;
        let response = io::read_to_string(stream).map_err(name_timeout)?;
        let body = response.split_once("\r\n\r\n").unwrap_or_default().1;
        let unexpected = |_| io::Error::other(format!("{call}: unexpected response: {response}"));
        serde_json::from_str(body).map_err(unexpected)
    }
}
