//! The choice of the key exchange group, which is left to the client.
//!
//! A client sends a key share for the group that it lists first, and any other group costs it a second ClientHello. But a
//! rustls server takes P-384 whenever both sides support it, whatever the order of their lists. So the server has a second
//! configuration without P-384, for the clients that prefer another group.

use std::sync::Arc;

use rustls::crypto::ring::kx_group::{SECP256R1, SECP384R1, X25519};
use rustls::crypto::{CryptoProvider, SupportedKxGroup};
use rustls::server::ClientHello;
use rustls::{NamedGroup, ServerConfig};

/// The supported groups, in the order in which dq offers them. X25519 takes the least CPU time, and P-384 the most.
pub(crate) static GROUPS: [&dyn SupportedKxGroup; 3] = [X25519, SECP256R1, SECP384R1];

/// A server's configurations, which differ only in their groups.
pub(crate) struct Servers {
    pub(crate) with_all_groups: Arc<ServerConfig>,
    without_p384: Arc<ServerConfig>,
}

impl Servers {
    pub(crate) fn new<E>(
        provider: &CryptoProvider,
        build: impl Fn(CryptoProvider) -> Result<ServerConfig, E>,
    ) -> Result<Servers, E> {
        let mut without_p384 = provider.clone();
        (without_p384.kx_groups).retain(|group| group.name() != NamedGroup::secp384r1);
        Ok(Servers {
            with_all_groups: Arc::new(build(provider.clone())?),
            without_p384: Arc::new(build(without_p384)?),
        })
    }

    /// Returns the configuration that takes the first of the client's groups that is supported.
    pub(crate) fn for_client(&self, hello: &ClientHello<'_>) -> Arc<ServerConfig> {
        let is_supported = |name: &&NamedGroup| GROUPS.iter().any(|it| it.name() == **name);
        let offered = hello.named_groups().unwrap_or_default();
        Arc::clone(match offered.iter().find(is_supported) {
            Some(NamedGroup::secp384r1) => &self.with_all_groups,
            _ => &self.without_p384,
        })
    }
}
