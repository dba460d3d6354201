//! Runs `dq-server proxy` as a [`Server`], so that whatever tests a node through its address can test a proxy too.

use std::fs::File;
use std::process::Stdio;
use std::time::Instant;
use std::{io, thread};

use tempfile::TempDir;

use super::{Kind, Options, POLL, Server, allow_plain_at, free_address};

impl Server {
    /// Starts a proxy for these servers, and waits until it listens, with or without a leader. Of the options,
    /// it takes the address, the environment, the limits on files and memory, and the certificate. It cannot be started again.
    ///
    /// # Errors
    /// As [`Server::start`].
    pub fn start_proxy<'s>(
        servers: impl IntoIterator<Item = &'s Server>,
        mut options: Options,
    ) -> io::Result<Server> {
        let servers = Vec::from_iter(servers.into_iter().map(Server::address)).join(",");
        let address = options.address.clone().map_or_else(free_address, Ok)?;
        let program = Kind::Dq.program().ok_or(io::ErrorKind::NotFound)?;
        let mut command = options.command(&program);
        command.args(["proxy", "--listen", &address, "--server", &servers]);
        command.envs(options.environment.iter().cloned());
        allow_plain_at(&address, &mut command);
        // The certificate is for the nodes. The proxy itself listens without TLS.
        command.args(
            options
                .tls
                .take()
                .iter()
                .flat_map(|files| files.arguments()),
        );
        let mut proxy = Server {
            kind: Kind::Dq,
            options,
            address,
            dir: TempDir::with_prefix("dq-proxy-")?,
            child: None,
        };
        let log = File::create(proxy.log_path())?;
        command
            .stdin(Stdio::null())
            .stdout(log.try_clone()?)
            .stderr(log);
        proxy.child = Some(command.spawn()?);
        // Without a leader, it would keep a request for the leader waiting.
        let deadline = Instant::now() + proxy.options.deadline;
        while !proxy.log().contains("listening on ") {
            if proxy.exit_status()?.is_some() || Instant::now() > deadline {
                return Err(proxy.failure("the proxy does not listen"));
            }
            thread::sleep(POLL);
        }
        Ok(proxy)
    }
}
