//! Decides who may connect to a node.
//!
//! ```text
//!                   no credentials                            credentials     `insecure`
//!   @NAME           the same user                             the same user   the same user
//!   loopback        the same user and root (a server: all)    TLS             all
//!   anything else   the start fails                           TLS             all
//! ```

use dq_tls::TlsConfig;

use super::{NodeBuilder, StartError};
use crate::io::net::listener::BindAddr;
use crate::io::net::local_user::LocalUsers;

const REFUSAL: &str = "this node has no secret, so it admits only its own user and root, on direct connections: give it and its clients a secret in \
    DQ_SECRET_FILE, or start it with DQ_INSECURE=true";

impl NodeBuilder {
    /// Enables TLS on all TCP connections with clients and other nodes, with the cluster's
    /// [secret](TlsConfig::from_secret_file) or with certificates. Abstract unix sockets stay unencrypted. TLS runs on top
    /// of the streams that [`NodeBuilder::dialer`] opens.
    ///
    /// The default is what [the environment](TlsConfig::from_env) names. Without credentials,
    /// a node listens only on loopback, and admits only its own user and root.
    pub fn tls(mut self, tls: TlsConfig) -> NodeBuilder {
        self.tls = Some(tls);
        self
    }

    /// Lets anyone who reaches the node's port read and erase every database. Together with [`NodeBuilder::tls`], the node
    /// accepts both kinds of connection, so that a running cluster can turn TLS on node by node. The default is `DQ_INSECURE`.
    pub fn insecure(mut self, on: bool) -> NodeBuilder {
        self.insecure = Some(on);
        self
    }

    /// Admits every user of this machine to a loopback address, as a server does.
    #[doc(hidden)]
    pub fn serves_all_users(mut self) -> NodeBuilder {
        self.serves_all_users = true;
        self
    }

    /// Leaves the port to the application, as C dqlite does, whatever the environment says.
    #[doc(hidden)]
    pub fn unprotected(mut self) -> NodeBuilder {
        self.ignores_environment = true;
        self.insecure(true)
    }

    /// Takes from the environment what the program has not chosen. A second call changes nothing.
    pub(super) fn settle_credentials(&mut self) -> Result<(), StartError> {
        let invalid = |error: dq_tls::TlsError| StartError::Config(error.to_string());
        if !self.ignores_environment && !self.is_temporary {
            if self.tls.is_none() {
                self.tls = TlsConfig::from_env_without_plain().map_err(invalid)?;
            }
            if self.insecure.is_none() {
                self.insecure = Some(dq_tls::is_insecure_in_env().map_err(invalid)?);
            }
        }
        self.tls = (self.tls.take()).map(|tls| tls.allow_plain(self.insecure == Some(true)));
        Ok(())
    }

    /// Checks that the node may listen here. Returns the check of the connecting user, if it needs one.
    pub(super) fn protect(&self, bound: &BindAddr) -> Result<Option<LocalUsers>, StartError> {
        let (BindAddr::Tcp(address), None, None | Some(false)) = (bound, &self.tls, self.insecure)
        else {
            return Ok(None);
        };
        let ip = address.ip().to_canonical();
        if !ip.is_loopback() {
            return Err(self.refusal(format!(
                "anyone who reaches {address} could read and erase every database"
            )));
        }
        if self.serves_all_users || self.is_temporary {
            return Ok(None);
        }
        LocalUsers::on(ip, Vec::new(), REFUSAL).map(Some).map_err(|error| {
            self.refusal(format!(
                "any user of this machine could read and erase every database, because the kernel does not say who connects \
                 to {address} ({error}), which needs Linux and AF_NETLINK"
            ))
        })
    }

    /// The remedy is part of the text, because `main` prints an error's `Debug` form. A server names its own options instead.
    fn refusal(&self, risk: String) -> StartError {
        if self.serves_all_users {
            return StartError::Unprotected(risk);
        }
        StartError::Unprotected(format!(
            "{risk}: create a secret with `dq-server secret FILE`, and give it to every instance as DQ_SECRET_FILE \
             (NodeBuilder::tls), or accept the risk with DQ_INSECURE=true (NodeBuilder::insecure). A running cluster \
             needs both until all its instances and clients have the secret"
        ))
    }
}
