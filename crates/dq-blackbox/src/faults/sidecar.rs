//! Runs `dq-server proxy` beside the clients.

use std::fs;
use std::io;
use std::process::{Child, Stdio};

use tempfile::NamedTempFile;

use crate::program::dq_server;
use crate::servers::{free_address, probe_leader};
use crate::testutil::{TIMEOUT, retry};

/// A proxy in a child process, which is killed when this is dropped.
#[derive(Debug)]
pub struct Sidecar {
    address: String,
    child: Child,
    log: NamedTempFile,
}

impl Sidecar {
    /// Starts a proxy for these members, and waits until it names itself as the leader.
    ///
    /// # Errors
    /// The process cannot be started.
    ///
    /// # Panics
    /// If it finds no leader.
    pub fn start(members: &[String]) -> io::Result<Sidecar> {
        let (address, log) = (free_address()?, NamedTempFile::new()?);
        let child = dq_server(["proxy", "--listen", &address])
            .args(["--server", &members.join(",")])
            .stdin(Stdio::null())
            .stdout(Stdio::null())
            .stderr(log.reopen()?)
            .spawn()?;
        let sidecar = Sidecar {
            address,
            child,
            log,
        };
        retry(TIMEOUT, || match probe_leader(&sidecar.address) {
            Ok(leader) if leader == sidecar.address => Ok(()),
            other => Err((other, sidecar.log())),
        });
        Ok(sidecar)
    }

    pub fn address(&self) -> &str {
        &self.address
    }

    pub fn pid(&self) -> u32 {
        self.child.id()
    }

    pub fn log(&self) -> String {
        fs::read_to_string(&self.log).unwrap_or_default()
    }
}

impl Drop for Sidecar {
    fn drop(&mut self) {
        // Nothing else can be done if even SIGKILL fails.
        let _ = self.child.kill();
        let _ = self.child.wait();
        if std::thread::panicking() {
            eprintln!("the proxy's log:\n{}", self.log());
        }
    }
}
