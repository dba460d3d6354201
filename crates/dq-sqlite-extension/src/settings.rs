//! The environment variables. An empty one counts as unset.

use dq_client::internals::Roster;
use dq_client::{Config, Rights, TlsConfig};
use dq_sqlite_vfs::environment::{self, number, variable};
use dq_sqlite_vfs::{Error, Reads};
use dq_wire::codes::CANTOPEN;
use dq_wire::lease::{self, Fence};
use std::path::PathBuf;
use std::time::Duration;

pub(crate) struct Settings {
    pub(crate) config: Config,
    pub(crate) nodes: Roster,
    pub(crate) cache_pages: usize,
}

impl Settings {
    pub(crate) fn read() -> Result<Settings, Error> {
        let list = variable("DQ_SERVER").unwrap_or_default();
        let list = list.to_string_lossy();
        let nodes: Vec<_> = list
            .split(',')
            .map(str::trim)
            .filter(|node| !node.is_empty())
            .collect();
        if nodes.is_empty() {
            return Err(invalid(
                "set DQ_SERVER to the address of a node, as HOST:PORT",
            ));
        }
        if number("DQ_SQLITE_IMMEDIATE", 0).map_err(invalid)? > 1 {
            return Err(invalid("DQ_SQLITE_IMMEDIATE must be 0 or 1"));
        }
        let mut config = Config::new().acquire_timeout(timeout()?).fence(fence());
        if let Some(tls) = tls()? {
            config = config.tls(tls);
        }
        let nodes = Roster::new(nodes);
        nodes.report_with(crate::stderr::report);
        if let Some(identity) = variable(lease::CLUSTER_VARIABLE) {
            nodes.inherit(&identity.to_string_lossy());
        }
        Ok(Settings {
            config,
            nodes,
            cache_pages: environment::cache_pages().map_err(invalid)?,
        })
    }
}

pub(crate) fn directory() -> Option<PathBuf> {
    variable("DQ_SQLITE_DIR").map(PathBuf::from)
}

pub(crate) fn prefix() -> String {
    let prefix = variable("DQ_SQLITE_PREFIX").unwrap_or_default();
    prefix.to_string_lossy().into_owned()
}

/// Whether `dq-server exec` looks after the directory.
pub(crate) fn is_supervised() -> bool {
    variable("DQ_EXEC_DIR").is_some_and(|path| Some(path.into()) == directory())
}

fn fence() -> Option<Fence> {
    let [lease, holder] = lease::VARIABLES.map(variable);
    Some(Fence {
        lease: lease?.into_encoded_bytes(),
        holder: holder?.into_encoded_bytes(),
    })
}

/// Whether the program runs under `dq-server exec --single`.
pub(crate) fn has_lease() -> bool {
    fence().is_some()
}

pub(crate) fn reads() -> Result<Reads, Error> {
    environment::reads().map_err(invalid)
}

pub(crate) fn timeout() -> Result<Duration, Error> {
    environment::timeout().map_err(invalid)
}

pub(crate) fn rights() -> Option<Rights> {
    Some(tls().ok()?.map_or_else(Rights::all, |tls| tls.rights()))
}

fn tls() -> Result<Option<TlsConfig>, Error> {
    TlsConfig::from_env().map_err(|error| invalid(error.to_string()))
}

pub(crate) fn is_immediate() -> bool {
    variable("DQ_SQLITE_IMMEDIATE").is_some_and(|value| value == "1")
}

fn invalid(message: impl Into<String>) -> Error {
    Error::new(CANTOPEN, message)
}
