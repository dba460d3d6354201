//! The HTTP server: a dashboard, SQL as JSON, cluster status, and metrics.
//!
//! ```text
//!   connections (server.rs) ─▶ router.rs ─┬─ csrf.rs      refuses cross-site requests
//!                                         ├─ auth/        checks passwords, certificates and permissions
//!                                         ├─▶ dashboard/  /, /page.json, /page/
//!                                         ├─▶ health.rs   /metrics, /livez, /readyz, /status, /nodes, /leader
//!                                         ├─▶ members.rs  /remove, POST /leader
//!                                         ├─▶ databases/  /db/backup, /db/load
//!                                         └─▶ sql/        /db/execute, /db/query, /db/request, /db/watch
//! ```
//!
//! Nothing here runs on the node's event loop. It talks to the node as any other thread or client does.

mod auth;
mod cached;
mod client;
mod connections;
mod csrf;
mod dashboard;
mod databases;
mod health;
mod members;
mod parameters;
mod quota;
mod response;
mod router;
mod server;
mod sql;
mod stream;
mod transport;

use std::io;
use std::net::{SocketAddr, TcpListener};
use std::path::PathBuf;
use std::sync::Arc;
use std::time::Duration;

use clap::{Args, ValueEnum};
use dq_client::{Cluster, Config};
use dq_server::internals::{FILES_RESERVED, idle_connections_max, listener};
use dq_server::{Node, TlsConfig};
use nix::sys::resource::{Resource, getrlimit, setrlimit};

pub(crate) use self::auth::{COSTS, PASSWORD_MAX, fits_bcrypt};
use self::auth::{Gate, Passwords};
use self::csrf::{CsrfGuard, host_of};
use self::dashboard::{Console, Dashboard};
use self::databases::Databases;
use self::health::Health;
use self::members::Membership;
use self::quota::FairSemaphore;
use self::router::{Router, Scope};
use self::server::Port;
pub(crate) use self::server::Server;
use self::sql::Sql;
use crate::connect::{Unprotected, quick};

/// Maximum concurrent connections on the metrics port.
const HEALTH_CONNECTIONS_MAX: usize = 16;

/// Connections that the HTTP port holds besides watch streams, if the open file limit allows.
const CONNECTIONS_MAX: u64 = 10_240;

/// The same, however low that limit is.
const CONNECTIONS_MIN: u64 = 128;

/// Watch streams that are allowed however low the open file limit is.
const STREAMS_MIN: u64 = 64;

/// How long SQL requests look for a leader; any election is over by then. It scales with the configured network
/// latency.
const LEADER_TIMEOUT: Duration = Duration::from_secs(8);

/// The lower bound of that time.
const LEADER_TIMEOUT_MIN: Duration = Duration::from_secs(2);

#[derive(Debug, Args)]
pub(crate) struct Options {
    /// Serve HTTP at this HOST:PORT: a dashboard, SQL as JSON with rqlite's API, and metrics. With a secret or certificate it uses
    /// TLS and requires a client certificate, or a password of --http-auth. With a secret and passwords, loopback needs no TLS.
    #[arg(long, value_name = "HOST:PORT")]
    http: Option<String>,
    /// File of HTTP users, with their passwords and permissions, in rqlite's JSON format. Reloaded when it changes.
    #[arg(long, value_name = "FILE", requires = "http")]
    http_auth: Option<PathBuf>,
    /// Accept passwords without TLS on an address other than loopback, where the network can read them.
    #[arg(long)]
    http_auth_without_tls: bool,
    /// Certificate in PEM, followed by any intermediates, which HTTPS presents in place of the node's own. Browsers do not accept the
    /// one from a secret. It changes nobody's access, and is reloaded when it changes.
    #[arg(long, value_name = "FILE", requires_all = ["http", "http_key"])]
    http_cert: Option<PathBuf>,
    /// Its private key in PEM, without a passphrase.
    #[arg(long, value_name = "FILE", requires = "http_cert")]
    http_key: Option<PathBuf>,
    /// Whether HTTP accepts SQL.
    #[arg(long, value_enum, default_value_t = SqlAccess::Auto, value_name = "MODE")]
    http_sql: SqlAccess,
    /// Database for HTTP requests that do not name one.
    #[arg(long, value_name = "NAME", default_value = "app")]
    http_database: String,
    /// Whether this node's SQL requests over HTTP start with foreign keys enforced. rqlite's default is off.
    #[arg(long, value_enum, default_value_t = Switch::On, value_name = "MODE")]
    http_foreign_keys: Switch,
    /// Comma-separated host names by which plain HTTP may be reached, besides those in --http and --address.
    #[arg(long, value_name = "NAME", value_delimiter = ',')]
    http_name: Vec<String>,
    /// Maximum number of /db/watch streams, up to 10000. One client address, such as a proxy, may use three quarters of
    /// them.
    #[arg(long, value_name = "N", default_value_t = 4000, value_parser = clap::value_parser!(u64).range(1..=10_000))]
    http_streams: u64,
    /// Serve only /metrics, /livez and /readyz at this HOST:PORT, without TLS.
    #[arg(long, value_name = "HOST:PORT")]
    metrics: Option<String>,
}

/// Whether SQL is served.
#[derive(Debug, Clone, Copy, PartialEq, Eq, ValueEnum)]
enum SqlAccess {
    /// Only on a loopback address, with TLS, or with passwords.
    Auto,
    On,
    Off,
}

#[derive(Debug, Clone, Copy, PartialEq, Eq, ValueEnum)]
enum Switch {
    On,
    Off,
}

/// The listening sockets, bound before the node starts.
pub(crate) struct Sockets<'o> {
    options: &'o Options,
    passwords: Option<Passwords>,
    tls: Option<TlsConfig>,
    /// From `--http-cert`. It verifies nobody.
    certificate: Option<TlsConfig>,
    /// Whether the HTTP port serves requests without TLS.
    allows_plain: bool,
    http: Option<(TcpListener, SocketAddr)>,
    metrics: Option<(TcpListener, SocketAddr)>,
    capacity: Capacity,
}

/// What fits in HTTP's part of the open file limit.
#[derive(Default)]
struct Capacity {
    /// Connections of clients, including watch streams.
    connections: u64,
    streams: u64,
    /// Connections to the leader.
    sessions: u64,
}

impl Options {
    /// Binds the sockets, and reads the password file.
    ///
    /// # Errors
    /// An address is invalid or in use, the file is invalid, strangers could connect, or passwords would cross a network unencrypted.
    pub(crate) fn bind(
        &self,
        tls: Option<&TlsConfig>,
        is_insecure: bool,
    ) -> crate::Result<Sockets<'_>> {
        let open = |option: &str, address: &Option<String>| {
            let Some(address) = address else {
                return Ok(None);
            };
            let socket = listener::resolve(address).and_then(TcpListener::bind);
            let bound = socket.and_then(|socket| Ok((socket.local_addr()?, socket)));
            let (local, socket) = bound.map_err(|error| {
                format!(
                    "cannot listen on {address}: {error}: give --{option} HOST:PORT of this machine, with a free port"
                )
            })?;
            Ok::<_, String>(Some((socket, local)))
        };
        let passwords = self.http_auth.as_deref().map(Passwords::open).transpose()?;
        let certificate = self.http_cert.as_ref().zip(self.http_key.as_ref());
        if certificate.is_some() && tls.is_none() {
            bail!("--http-cert needs a node with TLS: pass --secret-file too");
        }
        let certificate = certificate
            .map(|(cert, key)| TlsConfig::for_browsers(cert, key))
            .transpose()?;
        let http = open("http", &self.http)?;
        let remote = (http.as_ref().map(|(_, local)| *local)).filter(|it| !is_loopback(*it));
        let accepts_passwords = remote.is_none() || self.http_auth_without_tls;
        let allows_plain = tls.is_none_or(|tls| match passwords {
            None => tls.allows_plain(),
            // With a secret, curl and browsers then need no certificate.
            Some(_) => accepts_passwords && (tls.allows_plain() || tls.is_from_secret()),
        });
        match (remote.filter(|_| allows_plain), &passwords) {
            (Some(local), None) if !is_insecure => {
                let risk = format!("anyone who reaches {local} could see the cluster's state");
                return Err(Unprotected::without_secret(&risk).into());
            }
            (Some(local), Some(_)) if !accepts_passwords => bail!(
                "passwords would reach {local} unencrypted: use --secret-file, a loopback address, or --http-auth-without-tls"
            ),
            _ => {}
        }
        Ok(Sockets {
            options: self,
            passwords,
            tls: tls.cloned(),
            certificate,
            allows_plain,
            http,
            metrics: open("metrics", &self.metrics)?,
            capacity: match self.http {
                Some(_) => self.raise_file_limit(),
                None => Capacity::default(),
            },
        })
    }

    /// Raises the soft limit on open files as far as the clients need, and returns how many of them fit. They must never
    /// take the descriptors that the node needs for its log.
    fn raise_file_limit(&self) -> Capacity {
        let wanted = CONNECTIONS_MAX + self.http_streams;
        // The node reserves at most half of the limit for itself and HTTP.
        let needed = 2 * (FILES_RESERVED + idle_connections_max(u64::MAX) as u64 + wanted);
        let (soft, hard) = getrlimit(Resource::RLIMIT_NOFILE).unwrap_or_default();
        let raised = needed.min(hard).max(soft);
        let files = setrlimit(Resource::RLIMIT_NOFILE, raised, hard).map_or(soft, |()| raised);
        let sessions = idle_connections_max(files) as u64;
        let connections = (files / 2)
            .saturating_sub(FILES_RESERVED + sessions)
            .clamp(CONNECTIONS_MIN + STREAMS_MIN, wanted);
        let streams = (connections - CONNECTIONS_MIN).min(self.http_streams);
        if connections < wanted {
            log::info!(
                "HTTP allows {connections} connections, of which {streams} can be watch streams: for more, raise the open file limit from {files} to {needed}"
            );
        }
        Capacity {
            connections,
            streams,
            sessions,
        }
    }

    /// Returns whether SQL is served on this address, and logs what an operator should know about that.
    fn runs_sql(&self, local: SocketAddr, has_tls: bool) -> bool {
        let is_safe = has_tls || is_loopback(local) || self.http_auth.is_some();
        let runs_sql = match self.http_sql {
            SqlAccess::Auto => is_safe,
            SqlAccess::On => true,
            SqlAccess::Off => false,
        };
        match (runs_sql, is_safe) {
            (true, false) => log::warn!(
                "no TLS on {local}: any process that reaches this port can run SQL; use --secret-file or a firewall"
            ),
            (false, _) if self.http_sql == SqlAccess::Auto => log::info!(
                "HTTP runs no SQL: {local} can be reached without credentials; use --http-auth, or --http-sql on"
            ),
            _ => {}
        }
        runs_sql
    }

    /// Returns the hosts that an HTTPS client may ask for, if HTTP is on.
    pub(crate) fn hosts(&self, node: &str) -> Option<Vec<String>> {
        self.http.as_ref()?;
        let names = self
            .names(node)
            .into_iter()
            .chain(["localhost", "127.0.0.1"].map(str::to_owned));
        let hosts = names.map(|name| name.trim_matches(['[', ']']).to_owned());
        Some(
            hosts
                .filter(|it| !it.is_empty() && it.is_ascii() && !it.starts_with('@'))
                .collect(),
        )
    }

    /// Returns the names of this machine that requests without TLS may use.
    fn names(&self, node: &str) -> Vec<String> {
        let own = [self.http.as_deref().unwrap_or_default(), node];
        let known = own.map(host_of).into_iter();
        let known = known.chain(self.http_name.iter().map(String::as_str));
        known.map(str::to_ascii_lowercase).collect()
    }
}

fn is_loopback(address: SocketAddr) -> bool {
    address.ip().to_canonical().is_loopback()
}

impl Sockets<'_> {
    /// Returns how many file descriptors HTTP may use.
    pub(crate) fn files_max(&self) -> u64 {
        self.capacity.connections + self.capacity.sessions
    }

    /// Returns the URL that others should use for the node with this address.
    pub(crate) fn url(&self, node: &str) -> Option<String> {
        let (_, local) = self.http.as_ref()?;
        let given = self.options.http.as_deref()?;
        // A node that listens on all interfaces is reached at its advertised host.
        let host = if local.ip().is_unspecified() {
            host_of(node)
        } else {
            host_of(given)
        };
        let scheme = if self.allows_plain { "http" } else { "https" };
        Some(format!("{scheme}://{host}:{}", local.port()))
    }

    /// Starts the HTTP server if any port is configured. `latency` is the configured network latency.
    ///
    /// # Errors
    /// The thread cannot be started.
    pub(crate) fn serve(
        self,
        node: &Node,
        latency: Option<Duration>,
        statement_timeout: Duration,
    ) -> io::Result<Option<Server>> {
        let url = self.url(node.address());
        let (options, tls) = (self.options, self.tls);
        let gate = Gate::new(tls.clone(), self.passwords, node.meter().clone());
        let mut ports = Vec::new();
        if let Some((listener, local)) = self.metrics {
            log::info!("metrics at http://{local}/metrics");
            ports.push(Port {
                listener,
                tls: None,
                certificate: None,
                allows_plain: true,
                scope: Scope::Health,
                connections_max: HEALTH_CONNECTIONS_MAX,
            });
        }
        let client = match &tls {
            Some(tls) => Config::new().tls(tls.clone()),
            None => Config::new(),
        };
        let readers = node.readers();
        let cluster = Arc::new(Cluster::new(quick(client.clone()), readers.members()));
        let (mut sql, mut databases, mut names, mut is_public) = (None, None, None, false);
        let (mut console, mut sql_needs_certificate) = (None, false);
        if let Some((listener, local)) = self.http {
            log::info!("HTTP at {}", url.unwrap_or_default());
            let is_for_all = options.runs_sql(local, !self.allows_plain);
            // While a cluster turns TLS on, those who already have a certificate must be able to use it.
            sql_needs_certificate =
                !is_for_all && tls.is_some() && options.http_sql == SqlAccess::Auto;
            if is_for_all || sql_needs_certificate {
                let search = latency.map_or(LEADER_TIMEOUT, |latency| {
                    (latency * 40).max(LEADER_TIMEOUT_MIN)
                });
                let config = readers
                    .observe(client.clone())
                    .entrance(node.entrance())
                    .acquire_timeout(search)
                    .attempt_timeout(search);
                databases = Some(Databases::new(config.clone(), node, statement_timeout));
                let foreign_keys = options.http_foreign_keys == Switch::On;
                console = Some(Console::new(config.clone(), node, foreign_keys));
                let streams = self.capacity.streams as usize;
                sql = Some(Sql::new(config, node, streams, foreign_keys));
            }
            is_public = self.allows_plain && !is_loopback(local) && options.http_auth.is_none();
            if self.allows_plain {
                names = Some(options.names(node.address()));
            }
            ports.push(Port {
                listener,
                tls,
                certificate: self.certificate,
                allows_plain: self.allows_plain,
                scope: Scope::All,
                connections_max: self.capacity.connections as usize,
            });
        }
        if ports.is_empty() {
            return Ok(None);
        }
        let own = node.address().to_owned();
        let client = quick(client);
        let database = sql.is_some().then(|| options.http_database.clone());
        let site = Router {
            guard: CsrfGuard { names },
            gate: Arc::new(gate),
            database: options.http_database.clone(),
            page: Dashboard::new(cluster.clone(), database, is_public),
            health: Health::new(
                node.meter().clone(),
                cluster,
                client.clone(),
                readers.clone(),
                own,
            ),
            changes: Membership::new(client, readers),
            slow_routes: FairSemaphore::new(router::SLOW_ROUTES_MAX),
            meter: node.meter().clone(),
            sql,
            databases,
            console,
            sql_needs_certificate,
        };
        Server::start(ports, site).map(Some)
    }
}
