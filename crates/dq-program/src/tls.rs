//! The TLS options, shared by every command that connects or listens.

use std::path::PathBuf;

use clap::Args;
use dq_client::Config;
use dq_server::{TlsConfig, TlsError};

/// Either all are given, or none.
#[derive(Debug, Args)]
pub(crate) struct Tls {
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
}

impl Tls {
    /// Reads the files, if any were given.
    pub(crate) fn config(&self) -> Result<Option<TlsConfig>, TlsError> {
        match (&self.tls_cert, &self.tls_key, &self.tls_ca) {
            (Some(cert), Some(key), Some(ca)) => TlsConfig::from_pem(cert, key, ca).map(Some),
            _ => Ok(None),
        }
    }

    /// Returns client settings with these certificates.
    pub(crate) fn client(&self) -> Result<Config, TlsError> {
        Ok(match self.config()? {
            Some(tls) => Config::new().tls(tls),
            None => Config::new(),
        })
    }
}
