//! The credentials that environment variables name.

use std::env;
use std::ffi::OsString;

use crate::{TlsConfig, TlsError};

impl TlsConfig {
    /// Returns the credentials that the environment names, if any: the file `DQ_SECRET_FILE`, or the files `DQ_TLS_CERT`,
    /// `DQ_TLS_KEY` and `DQ_TLS_CA`, or else the value of `DQ_SECRET`. With `DQ_INSECURE=true`, connections without TLS are
    /// allowed too, so that a running cluster can turn it on.
    ///
    /// # Errors
    /// The variables contradict each other, or the credentials are invalid.
    pub fn from_env() -> Result<Option<TlsConfig>, TlsError> {
        let tls = TlsConfig::from_env_without_plain()?;
        tls.map(|it| Ok(it.allow_plain(is_insecure_in_env()?)))
            .transpose()
    }

    /// Like [`TlsConfig::from_env`], but ignores `DQ_INSECURE`.
    ///
    /// # Errors
    /// The same.
    #[doc(hidden)]
    pub fn from_env_without_plain() -> Result<Option<TlsConfig>, TlsError> {
        let pem = ["DQ_TLS_CERT", "DQ_TLS_KEY", "DQ_TLS_CA"].map(variable);
        let invalid = |why: &str| Err(TlsError(why.to_owned()));
        Ok(match (variable("DQ_SECRET_FILE"), pem) {
            (None, [None, None, None]) => TlsConfig::from_secret_variable()?,
            (Some(file), [None, None, None]) => Some(TlsConfig::from_secret_file(file)?),
            (None, [Some(cert), Some(key), Some(ca)]) => Some(TlsConfig::from_pem(cert, key, ca)?),
            (None, _) => {
                return invalid("set all of DQ_TLS_CERT, DQ_TLS_KEY and DQ_TLS_CA, or none");
            }
            (Some(_), _) => {
                return invalid("set DQ_SECRET_FILE or the DQ_TLS_* variables, not both");
            }
        })
    }

    /// Uses `DQ_SECRET`, if that is set.
    ///
    /// # Errors
    /// Its value is empty, or not a secret.
    #[doc(hidden)]
    pub fn from_secret_variable() -> Result<Option<TlsConfig>, TlsError> {
        let load = |it: OsString| TlsConfig::from_named_secret(&it.to_string_lossy(), "DQ_SECRET");
        // An empty value is an error too, since that is what `DQ_SECRET=$(cat MISSPELT)` gives.
        env::var_os("DQ_SECRET").map(load).transpose()
    }
}

/// Returns whether `DQ_INSECURE` is on. It has the same spellings as for `dq-server`.
///
/// # Errors
/// It is neither true nor false.
pub fn is_insecure_in_env() -> Result<bool, TlsError> {
    let Some(value) = variable("DQ_INSECURE") else {
        return Ok(false);
    };
    dq_os::parse_switch(&value.to_string_lossy())
        .map_err(|_| TlsError("DQ_INSECURE must be true or false".to_owned()))
}

fn variable(name: &str) -> Option<OsString> {
    env::var_os(name).filter(|value| !value.is_empty())
}
