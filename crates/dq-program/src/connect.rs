//! The options with which commands select a cluster and connect to it.

use std::error::Error;
use std::path::PathBuf;
use std::sync::OnceLock;
use std::time::Duration;

use clap::Args;
use dq_client::internals::{Obstacle, Roster};
use dq_client::{Cluster, Config, ErrorKind, Member};
use dq_server::{TlsConfig, TlsError};

use crate::Result;
use crate::status::Report;

/// Timeout for connecting to a node and for its response.
pub(crate) const REQUEST_TIMEOUT: Duration = Duration::from_secs(2);

/// How long commands that need a leader look for one. Any election is over by then.
pub(crate) const LEADER_TIMEOUT: Duration = Duration::from_secs(15);

/// How often the pools that `exec` polls with ask for the members. Its other clients may be idle for months, and a script
/// can replace all members within the default interval.
#[cfg(target_os = "linux")]
pub(crate) const REFRESH_INTERVAL: Duration = Duration::from_secs(1);

/// Why a client finds no leader through a standby or a spare. C dqlite behaves the same way.
const ONLY_VOTERS: &str = "Only voters tell clients who the leader is";

/// What to do about a node that accepts only TLS.
pub(crate) const PASS_CREDENTIALS: &str =
    ": pass --secret-file, or --tls-cert, --tls-key and --tls-ca";

/// A refusal to listen where strangers could connect. It exits like an invalid option, since a restart would not help.
#[derive(Debug)]
pub(crate) struct Unprotected(pub(crate) String);

impl Unprotected {
    /// Adds the two ways out to a risk.
    pub(crate) fn without_secret(risk: &str) -> Unprotected {
        Unprotected(format!(
            "{risk}: create a secret with `dq-server secret FILE`, and give it to every node with --secret-file FILE, or accept \
             the risk with --insecure. A running cluster needs both until all nodes and clients have the secret"
        ))
    }
}

impl std::fmt::Display for Unprotected {
    fn fmt(&self, f: &mut std::fmt::Formatter<'_>) -> std::fmt::Result {
        f.write_str(&self.0)
    }
}

impl Error for Unprotected {}

/// The cluster to connect to.
#[derive(Debug, Args)]
pub(crate) struct Target {
    /// Comma-separated members of the cluster. One voter that responds is enough. An address without a port uses 8080.
    /// Default: DQ_SERVER from the environment, or else the node that /etc/dq/dq-server.toml configures.
    #[arg(long, value_delimiter = ',', required = true, value_name = "HOST:PORT", value_parser = server_address)]
    pub(crate) server: Vec<String>,
    #[command(flatten)]
    pub(crate) tls: Tls,
    #[arg(skip)]
    roster: OnceLock<Roster>,
}

impl Target {
    /// Returns a client configuration that looks for the leader for up to [`LEADER_TIMEOUT`].
    pub(crate) fn leader_config(&self) -> Result<Config> {
        let config = quick(self.tls.client()?);
        Ok(config
            .acquire_timeout(LEADER_TIMEOUT)
            .attempt_timeout(LEADER_TIMEOUT))
    }

    /// Returns the list of members that all clients of this command share. It starts with those on the command line.
    pub(crate) fn store(&self) -> Roster {
        self.roster
            .get_or_init(|| Roster::new(&self.server))
            .clone()
    }

    pub(crate) fn cluster(&self) -> Result<Cluster<'static>> {
        Ok(Cluster::new(quick(self.tls.client()?), self.store()))
    }

    /// Queries the cluster.
    ///
    /// # Errors
    /// No node responds, or the certificates cannot be read.
    pub(crate) fn report(&self) -> Result<Report> {
        Report::of(&self.cluster()?, &self.server)
    }

    /// Adds advice to a "no leader" error.
    pub(crate) fn with_advice(&self, error: Box<dyn Error>) -> Box<dyn Error> {
        let kind = error.downcast_ref().map(dq_client::Error::kind);
        let obstacle = error.downcast_ref().and_then(dq_client::Error::obstacle);
        if kind == Some(ErrorKind::NoLeader)
            && !obstacle.is_some_and(|it| it == Obstacle::CertificateRevoked || it.is_foreign())
            && let Ok(report) = self.report()
        {
            return match report.leader().and_then(|id| report.member(id)) {
                Some(Member { address, .. }) => {
                    format!("{error}. {ONLY_VOTERS}: pass --server {address}")
                }
                None => format!("{error}. {}", report.verdict()),
            }
            .into();
        }
        with_connection_advice(error)
    }
}

/// Names the option to change in an error about a node that requires a certificate, or does not name a leader.
pub(crate) fn with_connection_advice(error: Box<dyn Error>) -> Box<dyn Error> {
    let advice = match error.downcast_ref().and_then(dq_client::Error::obstacle) {
        Some(Obstacle::KnowsNoLeader) => {
            ". `dq-server status` says why; if it shows a leader, pass a voter as --server"
        }
        Some(Obstacle::TlsRequired) => PASS_CREDENTIALS,
        _ => return error,
    };
    format!("{error}{advice}").into()
}

/// Returns the default settings of a command's client.
pub(crate) fn for_command() -> Config {
    Config::new().names(dq_client::internals::Names::patient())
}

/// Sets all of a client's timeouts to [`REQUEST_TIMEOUT`].
pub(crate) fn quick(config: Config) -> Config {
    within(config, REQUEST_TIMEOUT)
}

/// Sets all of a client's timeouts.
pub(crate) fn within(config: Config, timeout: Duration) -> Config {
    config
        .dial_timeout(timeout)
        .attempt_timeout(timeout)
        .acquire_timeout(timeout)
        .request_timeout(Some(timeout))
}

/// Parses an item of `--server`.
pub(crate) fn server_address(item: &str) -> Result<String, &'static str> {
    let address = item.trim();
    if address.contains("://") && !address.starts_with('@') {
        return Err("expected HOST:PORT, not a URL: pass a node's --address, not its HTTP address");
    }
    Ok(address.to_owned())
}

/// Trims a list item, so that a space may follow each comma.
pub(crate) fn trimmed(item: &str) -> Result<String, std::convert::Infallible> {
    Ok(item.trim().to_owned())
}

/// The credentials: a secret, all three files of a certificate, or none.
#[derive(Debug, Args)]
pub(crate) struct Tls {
    /// File with the cluster's secret, which `dq-server secret` creates, or one that `dq-server cert client` has issued from
    /// it. It turns TLS on, and is reloaded when it changes. DQ_SECRET can hold the secret itself instead.
    #[arg(
        long,
        value_name = "FILE",
        env = "DQ_SECRET_FILE",
        conflicts_with = "tls_cert"
    )]
    secret_file: Option<PathBuf>,
    /// Allow connections without TLS. A node or proxy may then listen beyond loopback, where anyone who reaches it can read and
    /// erase every database. With a secret or certificate, TLS is tried first, so that a cluster can turn it on node by node.
    #[arg(long, env = "DQ_INSECURE", value_parser = dq_os::parse_switch)]
    pub(crate) insecure: bool,
    /// Own certificate in PEM, followed by any intermediates. TLS is mutual: both ends of a TCP connection present a
    /// certificate signed by a trusted CA. Files are reloaded when they change.
    #[arg(long, value_name = "FILE", env = "DQ_TLS_CERT", requires_all = ["tls_key", "tls_ca"])]
    tls_cert: Option<PathBuf>,
    /// Private key in PEM, without a passphrase.
    #[arg(long, value_name = "FILE", env = "DQ_TLS_KEY", requires = "tls_cert")]
    tls_key: Option<PathBuf>,
    /// Certificates of the trusted CAs, in PEM.
    #[arg(long, value_name = "FILE", env = "DQ_TLS_CA", requires = "tls_cert")]
    tls_ca: Option<PathBuf>,
    #[arg(skip)]
    is_lxd: bool,
    #[arg(skip)]
    loaded: OnceLock<Result<Option<TlsConfig>, TlsError>>,
}

/// The option of the commands that can connect to LXD.
#[derive(Debug, Args)]
pub(crate) struct Lxd {
    /// The servers are members of an LXD or Incus cluster. Give a member's server.crt, server.key and cluster.crt as
    /// --tls-cert, --tls-key and --tls-ca.
    #[arg(long, requires = "tls_cert")]
    lxd: bool,
}

impl Lxd {
    pub(crate) fn apply_to(&self, tls: &mut Tls) {
        tls.is_lxd = self.lxd;
    }
}

impl Tls {
    /// Returns the credentials, if there are any.
    pub(crate) fn config(&self) -> Result<Option<TlsConfig>, TlsError> {
        let load = || match (
            &self.secret_file,
            &self.tls_cert,
            &self.tls_key,
            &self.tls_ca,
        ) {
            (Some(file), ..) => TlsConfig::from_secret_file(file).map(Some),
            (_, Some(cert), Some(key), Some(ca)) => TlsConfig::from_pem(cert, key, ca).map(Some),
            _ => TlsConfig::from_secret_variable(),
        };
        let tls = self.loaded.get_or_init(load).clone()?;
        Ok(tls.map(|it| it.allow_plain(self.insecure)))
    }

    /// Returns the environment variables that give another process the same options. It inherits `DQ_SECRET`.
    #[cfg(target_os = "linux")]
    pub(crate) fn variables(&self) -> std::io::Result<Vec<(&'static str, std::ffi::OsString)>> {
        let mut variables = Vec::from_iter(self.insecure.then(|| ("DQ_INSECURE", "true".into())));
        for (name, path) in [
            ("DQ_SECRET_FILE", &self.secret_file),
            ("DQ_TLS_CERT", &self.tls_cert),
            ("DQ_TLS_KEY", &self.tls_key),
            ("DQ_TLS_CA", &self.tls_ca),
        ] {
            if let Some(path) = path {
                variables.push((name, std::path::absolute(path)?.into()));
            }
        }
        Ok(variables)
    }

    /// Returns client settings with these credentials.
    pub(crate) fn client(&self) -> Result<Config, TlsError> {
        Ok(match self.config()? {
            Some(tls) => for_command().tls(tls).lxd(self.is_lxd),
            None => for_command(),
        })
    }
}
