//! Pending connections.

use std::cmp::Reverse;
use std::collections::{BTreeMap, BTreeSet};
use std::net::{IpAddr, Ipv6Addr};

use mio::net::TcpStream;

/// The source network of a connection: an IPv4 address, an IPv6 /64 prefix (which often belongs to a single machine),
/// or the local machine for unix sockets.
#[derive(Debug, Clone, Copy, PartialEq, Eq, PartialOrd, Ord)]
pub(crate) struct Network(Option<IpAddr>);

impl Network {
    /// This machine.
    pub(crate) const LOCAL: Network = Network(None);

    /// Returns the network of a socket's remote end, or [`Network::LOCAL`] if it has already disconnected.
    pub(crate) fn of(stream: &TcpStream) -> Network {
        stream
            .peer_addr()
            .map_or(Network::LOCAL, |address| address.ip().into())
    }
}

impl From<IpAddr> for Network {
    fn from(address: IpAddr) -> Network {
        Network(Some(match address.to_canonical() {
            IpAddr::V6(address) => {
                let prefix = u128::from(address) & !u128::from(u64::MAX);
                IpAddr::V6(Ipv6Addr::from(prefix))
            }
            address => address,
        }))
    }
}

/// Connections that have not sent anything or completed their handshake yet, grouped by source network.
///
/// At the connection limit, the one with the lowest key (the oldest) in the largest group is evicted. A flood of silent
/// connections from one address therefore evicts itself rather than other clients.
#[derive(Debug)]
pub(crate) struct PendingConnections<K> {
    networks: BTreeMap<Network, BTreeSet<K>>,
    /// Each network with its connection count and lowest key. The last entry is the largest network.
    sizes: BTreeSet<(usize, Reverse<K>, Network)>,
}

impl<K> Default for PendingConnections<K> {
    fn default() -> PendingConnections<K> {
        PendingConnections {
            networks: BTreeMap::new(),
            sizes: BTreeSet::new(),
        }
    }
}

impl<K: Copy + Ord> PendingConnections<K> {
    /// Adds a connection.
    pub(crate) fn insert(&mut self, network: Network, key: K) {
        self.change(network, |keys| keys.insert(key));
    }

    /// Removes a connection, if it is there.
    pub(crate) fn remove(&mut self, network: Network, key: K) {
        self.change(network, |keys| keys.remove(&key));
    }

    /// Returns the connection to evict: the lowest key of the largest network. Ties between networks also go to the
    /// lowest key.
    pub(crate) fn first_to_close(&self) -> Option<K> {
        self.sizes.last().map(|(_, Reverse(key), _)| *key)
    }

    fn change(&mut self, network: Network, change: impl FnOnce(&mut BTreeSet<K>) -> bool) {
        let keys = self.networks.entry(network).or_default();
        if let Some(first) = keys.first() {
            self.sizes.remove(&(keys.len(), Reverse(*first), network));
        }
        change(keys);
        match keys.first() {
            Some(first) => {
                self.sizes.insert((keys.len(), Reverse(*first), network));
            }
            None => {
                self.networks.remove(&network);
            }
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    fn network(address: &str) -> Network {
        Network::from(address.parse::<IpAddr>().expect("an address"))
    }

    #[test]
    fn network_groups_ipv6_by_prefix() {
        let one = network("2001:db8:1:2::1");
        assert_eq!(one, network("2001:db8:1:2:ffff:ffff:ffff:ffff"));
        assert_ne!(one, network("2001:db8:1:3::1"));
        assert_eq!(network("::ffff:10.0.0.1"), network("10.0.0.1"));
        assert_ne!(network("10.0.0.1"), network("10.0.0.2"));
        assert_ne!(network("127.0.0.1"), Network::LOCAL);
    }

    #[test]
    fn eviction_picks_oldest_of_largest_network() {
        let mut pending = PendingConnections::default();
        let (few, many) = (network("10.0.0.9"), network("10.0.0.1"));
        pending.insert(few, 1);
        for key in 2..5 {
            pending.insert(many, key);
        }
        let mut closed = Vec::new();
        while let Some(key) = pending.first_to_close() {
            closed.push(key);
            pending.remove(few, key);
            pending.remove(many, key);
        }
        // With one left in each network, the older one is closed.
        assert_eq!(closed, [2, 3, 1, 4]);
        assert!(pending.networks.is_empty() && pending.sizes.is_empty());
    }
}
