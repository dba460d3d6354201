//! `dq-server proxy`: one address for dqlite clients, behind which their sessions outlive the leader.
//!
//! ```text
//!   client ──> client.rs ──> requests.rs ──> session.rs ──> exchange.rs ──> the leader
//!              framing,      answers what     restores the   passes one
//!              limits        needs no leader  session        response on
//!                                               │
//!                                            transaction/ decides, without I/O
//! ```
//!
//! Each connection has a thread and a connection to the leader of its own, so a slow client delays nobody, and the leader
//! sees it come and go. The threads share only the search for the leader, and the limits.
//!
//! go-dqlite repeats a statement after a closed connection, and after the codes 0, 12, 10250 and 10506. So **a request that
//! may have taken effect, or that belongs to a transaction, is never answered in one of those ways**. The exception is a
//! COMMIT that has failed, which does nothing on another connection.

mod budget;
mod client;
mod connections;
mod exchange;
mod failure;
mod held;
mod leadership;
mod requests;
mod script;
mod session;
mod statements;
mod transaction;
mod users;

use std::io::{self, Write};
use std::net::{SocketAddr, TcpListener};
use std::sync::Arc;
use std::thread;
use std::time::Duration;

use clap::Args;
use dq_client::internals::relay::Route;
use dq_client::{Cluster, Config};
use dq_server::internals::{LocalUsers, dial, listener};
use nix::sys::signal::Signal;
use socket2::{Domain, Socket, Type};

use self::connections::Connections;
use self::leadership::Leadership;
use crate::Result;
use crate::cmd::run::{signal_channel, systemd};
use crate::connect::{REQUEST_TIMEOUT, Target, with_connection_advice, within};

/// How long a request waits for a leader.
const PATIENCE: Duration = Duration::from_secs(30);

/// How long open transactions and running statements get once the proxy is told to stop.
const DRAIN_TIMEOUT: Duration = Duration::from_secs(5);

/// The pause after a failed `accept`, which is usually for lack of descriptors or memory.
const ACCEPT_PAUSE: Duration = Duration::from_millis(100);

#[derive(Debug, Args)]
pub(crate) struct Options {
    /// Address to listen on, without TLS. Its clients get the proxy's rights, so an address other than loopback, where anyone can
    /// connect, needs --insecure.
    #[arg(long, value_name = "HOST:PORT")]
    listen: String,
    /// Address at which clients reach the proxy, if that is through a published port or a load balancer. Default: the
    /// address at which their connection has arrived.
    #[arg(long, value_name = "HOST:PORT", value_parser = advertised)]
    advertise: Option<String>,
    /// Comma-separated names or ids of the users who may connect to a loopback address, or * for all. A proxy that has
    /// credentials otherwise admits only its own user and root.
    #[arg(long, value_name = "USER", env = "DQ_ALLOW_USERS", value_delimiter = ',', value_parser = users::parse)]
    allow_users: Vec<users::Allowed>,
    #[command(flatten)]
    target: Target,
}

/// What all connections share.
struct Proxy {
    route: Route,
    advertised: Option<String>,
    users: Option<LocalUsers>,
    leadership: Leadership,
    connections: Connections,
}

impl Options {
    /// Serves clients until a signal arrives.
    pub(crate) fn run(&self) -> Result<()> {
        let signals = signal_channel()?;
        let tls = self.target.tls.config()?;
        let listener = self.bind()?;
        let address = listener.local_addr()?;
        // Like a node, it has to know the members' addresses when the name server is lost together with the leader.
        let config = Config::new().names(dq_client::internals::Names::of_node());
        let config = tls.iter().cloned().fold(config, Config::tls);
        let config = within(config, PATIENCE).dial_timeout(REQUEST_TIMEOUT);
        // A node on an abstract socket admits only its own user.
        let is_privileged =
            tls.is_some() || self.target.server.iter().any(|it| it.starts_with('@'));
        let proxy = Arc::new(Proxy {
            route: Route::new(config.clone(), self.target.store()),
            advertised: self.advertise.clone(),
            users: users::protect(address, is_privileged, &self.allow_users)?,
            leadership: Leadership::new(),
            connections: Connections::new(),
        });
        for server in self.target.server.clone() {
            let cluster = Cluster::new(config.clone(), self.target.store());
            let cluster = cluster.timeout(Some(REQUEST_TIMEOUT));
            spawn("dq-proxy-check", move || check(&cluster, &server))?;
        }
        let shared = Arc::clone(&proxy);
        spawn("dq-proxy-leader", move || {
            shared.leadership.follow(&shared.route)
        })?;
        let (shared, accepting) = (Arc::clone(&proxy), listener.try_clone()?);
        spawn("dq-proxy-accept", move || accept(&shared, &accepting))?;
        if let Err(error) = writeln!(io::stdout(), "listening on {address}") {
            log::warn!("cannot write to standard output: {error}");
        }
        systemd::notify("READY=1");

        for signal in signals {
            if signal != Signal::SIGHUP {
                log::info!("{signal}: stopping");
                break;
            }
            tls.iter().for_each(|tls| tls.reload());
        }
        systemd::notify("STOPPING=1");
        proxy.connections.begin_stopping();
        // This frees the port for the next proxy. Where a listener cannot be shut down, new connections are closed instead.
        let _ = socket2::SockRef::from(&listener).shutdown(std::net::Shutdown::Read);
        proxy.connections.drain(DRAIN_TIMEOUT);
        Ok(())
    }

    fn bind(&self) -> Result<TcpListener> {
        let text = &self.listen;
        let wrong =
            |error| format!("--listen {text}: {error}: write HOST:PORT, as in 127.0.0.1:9100");
        let address = listener::resolve(text).map_err(wrong)?;
        if !address.ip().to_canonical().is_loopback() && !self.target.tls.insecure {
            return Err(Box::new(crate::connect::Unprotected(format!(
                "anyone who reaches {text} would get the proxy's rights: run it on the application's machine with --listen \
                 127.0.0.1:{}, or accept the risk with --insecure",
                address.port()
            ))));
        }
        if let Some(own) = self
            .target
            .server
            .iter()
            .find(|it| self.is_own(address, it))
        {
            bail!("--server {own} is the proxy's own address: list only members of the cluster");
        }
        let listener = listen(address).map_err(|error| {
            format!("cannot listen on {text}: {error}: give --listen an address of this machine, with a free port")
        })?;
        Ok(listener)
    }

    /// Returns whether a server is this proxy, which claims to lead and so would forward to itself.
    fn is_own(&self, listens: SocketAddr, server: &str) -> bool {
        let reaches = |it: SocketAddr| {
            let is_local = listens.ip().is_unspecified() && it.ip().is_loopback();
            it.port() == listens.port() && (is_local || it.ip() == listens.ip())
        };
        // Another port cannot be ours, so most starts do not wait for a name server.
        let has_port = server.ends_with(&format!(":{}", listens.port()));
        self.advertise.as_deref() == Some(server)
            || has_port && listener::resolve(server).is_ok_and(reaches)
    }
}

fn advertised(text: &str) -> Result<String, String> {
    dial::check_form(text)?;
    dial::check_reachable(text).map_err(|_| format!("clients cannot connect to {text}"))?;
    Ok(text.to_owned())
}

fn listen(address: SocketAddr) -> io::Result<TcpListener> {
    let socket = Socket::new(Domain::for_address(address), Type::STREAM, None)?;
    socket.set_reuse_address(true)?;
    socket.bind(&address.into())?;
    // The kernel lowers this to its own limit. The default of 128 would drop connections when a large pool starts.
    socket.listen(i32::MAX)?;
    Ok(socket.into())
}

/// Reports a server that does not serve this proxy. A search says nothing about it once another member has.
fn check(cluster: &Cluster<'_>, server: &str) {
    if let Err(error) = cluster.members_at(server) {
        let error = with_connection_advice(error.into());
        log::warn!("cannot use --server {server} at the moment: {error}");
    }
}

/// Gives each new connection a thread, until the proxy stops.
fn accept(proxy: &Arc<Proxy>, listener: &TcpListener) {
    let mut is_failing = false;
    loop {
        let started = listener.accept().and_then(|(socket, origin)| {
            let Some(connection) = proxy.connections.admit(socket, origin) else {
                return Ok(());
            };
            let (shared, served) = (Arc::clone(proxy), Arc::clone(&connection));
            let serve = move || {
                let users = shared.users.as_ref();
                let refusal =
                    users.and_then(|it| it.check(origin, served.socket.local_addr()).err());
                requests::serve(&shared, &served, refusal);
                shared.connections.remove(&served);
            };
            spawn("dq-proxy-client", serve).inspect_err(|_| proxy.connections.remove(&connection))
        });
        match started {
            Ok(()) => is_failing = false,
            Err(_) if proxy.connections.is_stopping() => return,
            Err(error) if error.kind() == io::ErrorKind::ConnectionAborted => {}
            Err(error) => {
                if !std::mem::replace(&mut is_failing, true) {
                    log::warn!("cannot accept a connection, trying again: {error}");
                }
                thread::sleep(ACCEPT_PAUSE);
            }
        }
    }
}

fn spawn(name: &str, run: impl FnOnce() + Send + 'static) -> io::Result<()> {
    let thread = thread::Builder::new().name(name.to_owned());
    thread.spawn(run).map(drop)
}
