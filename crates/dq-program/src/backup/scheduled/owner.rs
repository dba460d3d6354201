//! The marker file that says which cluster owns a backup store.
//!
//! ```text
//!   IDENTITY IDENTITY      twice, or `-` for a cluster that has none
//!   ID ADDRESS             one line per member at the last backup
//! ```
//!
//! Two clusters sharing a store would delete each other's backups, or mistake them for their own. A cluster that C
//! dqlite bootstrapped has no identity, and a node may not know its cluster's yet. In that case the cluster owns the
//! store if one of its members is listed in the file.
//!
//! A recovered cluster is another cluster. It may be a test copy, with the original still running.

use std::fmt::Write;

use dq_client::Member;
use dq_raft::log::identity::{CLUSTER_FILE, ClusterId};

use super::Source;
use crate::Result;
use crate::backup::store::{SMALL, Store};

/// Checks that the store does not hold another cluster's backups.
pub(crate) fn check_owner(store: &dyn Store, source: &dyn Source) -> Result<()> {
    Owner::read(store)?.map_or(Ok(()), |owner| owner.check(&source.owner()?))
}

/// Marks the store as owned by this cluster, unless it is another one's.
pub(crate) fn claim(store: &dyn Store, source: &dyn Source) -> Result<()> {
    let mut own = source.owner()?;
    if let Some(before) = Owner::read(store)? {
        before.check(&own)?;
        own.cluster = own.cluster.or(before.cluster);
        if own == before {
            return Ok(());
        }
    }
    Ok(store.put(CLUSTER_FILE, own.encode().into())?)
}

/// A cluster.
#[derive(Debug, Clone, PartialEq, Eq)]
pub(crate) struct Owner {
    cluster: Option<ClusterId>,
    /// Id and address of each member.
    members: Vec<String>,
}

impl Owner {
    pub(crate) fn new(cluster: Option<ClusterId>, members: Vec<Member>) -> Owner {
        let line = |member: Member| format!("{} {}", member.id, member.address);
        let mut members: Vec<String> = members.into_iter().map(line).collect();
        members.sort();
        Owner { cluster, members }
    }

    fn read(store: &dyn Store) -> Result<Option<Owner>> {
        Ok(store
            .get(CLUSTER_FILE, SMALL)?
            .and_then(|content| Owner::decode(&content)))
    }

    fn check(&self, own: &Owner) -> Result<()> {
        if !self
            .is(own.cluster)
            .unwrap_or_else(|| self.had(&own.members))
        {
            bail!(
                "the backups there are those of another cluster, or of this one before a recovery: give this one its \
                 own location, or, if the other one is gone, first restore what you need, and then delete \
                 {CLUSTER_FILE} there"
            );
        }
        Ok(())
    }

    /// Parses the file, or returns `None` if it is corrupt.
    fn decode(content: &[u8]) -> Option<Owner> {
        let mut lines = std::str::from_utf8(content).ok()?.lines();
        let cluster = match lines.next()? {
            "-" => None,
            line => Some(ClusterId::decode(line.as_bytes())?),
        };
        let members = lines.map(str::to_owned).collect();
        Some(Owner { cluster, members })
    }

    fn encode(&self) -> String {
        let mut text = match self.cluster {
            Some(cluster) => cluster.encode(),
            None => "-\n".to_owned(),
        };
        for member in &self.members {
            let _ = writeln!(text, "{member}");
        }
        text
    }

    /// Returns whether the owner is the cluster with this identity. `None` if an identity is missing and the members
    /// have to decide.
    fn is(&self, cluster: Option<ClusterId>) -> Option<bool> {
        match (self.cluster, cluster?) {
            (Some(owner), cluster) => Some(owner == cluster),
            (None, cluster) => cluster.is_after_recovery().then_some(false),
        }
    }

    /// Returns whether one of these was a member.
    fn had(&self, members: &[String]) -> bool {
        members.iter().any(|member| self.members.contains(member))
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn owner_matches_by_identity_or_members() {
        let member = |id: u64| format!("{id} 10.0.0.{id}:9000");
        let ids = [ClusterId::new([1 << 16, 2]), ClusterId::new([3 << 16, 4])];
        for cluster in [None, Some(ids[0])] {
            let owner = Owner {
                cluster,
                members: vec![member(1), member(2)],
            };
            assert_eq!(
                Owner::decode(owner.encode().as_bytes()),
                Some(owner.clone())
            );
            assert_eq!(owner.is(Some(ids[1])), cluster.map(|_| false));
            assert_eq!(owner.is(Some(ids[0])), cluster.map(|_| true));
            assert_eq!(owner.is(None), None);
            let recovered = ClusterId::after_recovery(Some(ids[0]), 7);
            assert_eq!(owner.is(Some(recovered)), Some(false));
            assert!(owner.had(&[member(3), member(2)]));
            assert!(!owner.had(&[member(3), "1 10.0.0.2:9000".to_owned()]));
        }
        for corrupt in ["", "x", "1 2\n"] {
            assert_eq!(Owner::decode(corrupt.as_bytes()), None, "{corrupt:?}");
        }
    }
}
