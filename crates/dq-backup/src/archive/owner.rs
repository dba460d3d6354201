//! The marker file that says which cluster owns a backup store.
//!
//! ```text
//!   IDENTITY IDENTITY      twice, or `-` for a cluster that has none
//!   ID ADDRESS             one line per member at the last backup
//!   claim RANDOM [NAME]    absent if an earlier release wrote the file
//!   every_ms=NUMBER        the retention, also absent then
//!   keep=NUMBER
//! ```
//!
//! Two clusters sharing a store would delete each other's backups, or mistake them for their own. A cluster that C
//! dqlite bootstrapped has no identity, and a node may not know its cluster's yet. In that case the cluster owns the
//! store if one of its members is listed in the file.
//!
//! A recovered cluster is another cluster. It may be a test copy, with the original still running.

use std::fmt::Write;
use std::time::Duration;

use dq_client::Member;
use dq_raft::log::identity::{CLUSTER_FILE, ClusterId};

use crate::Result;
use crate::format::retention::Retention;
use crate::store::{SMALL, Store};
use crate::unavailable::{Response, Unavailable};

/// Starts the line of the claim.
const CLAIM: &str = "claim ";

/// Start the lines of the retention.
const EVERY: &str = "every_ms=";
const KEEP: &str = "keep=";

/// dq 0.4.0 could add this line. It matches no member, and the next update drops it.
const REFUSED: &str = "refused";

/// A cluster.
#[derive(Debug, Clone, PartialEq, Eq)]
pub(crate) struct Owner {
    pub(crate) cluster: Option<ClusterId>,
    /// Id and address of each member.
    members: Vec<String>,
    pub(crate) claim: Claim,
    pub(crate) retention: Retention,
}

/// One taking of a store that had no marker file.
#[derive(Debug, Clone, Default, PartialEq, Eq)]
pub(crate) struct Claim {
    pub(crate) id: String,
    /// The latest run or backup at that time, if it was ahead of the new owner's log.
    pub(crate) inherited: Option<String>,
}

impl Owner {
    pub(crate) fn new(cluster: Option<ClusterId>, members: Vec<Member>) -> Owner {
        let line = |member: Member| format!("{} {}", member.id, member.address);
        let mut members: Vec<String> = members.into_iter().map(line).collect();
        members.sort();
        Owner {
            cluster,
            members,
            claim: Claim::default(),
            retention: Retention::default(),
        }
    }

    pub(crate) fn read(store: &dyn Store) -> Response<Option<Owner>> {
        Owner::read_if_valid(store)?
            .transpose()
            .map_err(Unavailable)
    }

    /// Like [`Owner::read`], but tells an invalid file from an outage.
    pub(crate) fn read_if_valid(store: &dyn Store) -> Response<Option<Result<Owner, String>>> {
        let explain = |line| {
            format!(
                "line {line} of {store}/{CLUSTER_FILE} is invalid: correct it, or delete the file, so that the next \
                 cluster that backs up there becomes the owner"
            )
        };
        let content = store.get(CLUSTER_FILE, SMALL)?;
        Ok(content.map(|it| Owner::decode(&String::from_utf8_lossy(&it)).map_err(explain)))
    }

    pub(crate) fn write(&self, store: &dyn Store) -> Response<()> {
        store.put(CLUSTER_FILE, self.encode().into())
    }

    pub(crate) fn check(&self, own: &Owner) -> Result<()> {
        if !self
            .is(own.cluster)
            .unwrap_or_else(|| self.had(&own.members))
        {
            bail!(
                "the backups there are those of another cluster, or of this one before a recovery: give this one its \
                 own location, or, if the other one is gone, first restore what you need, and then delete \
                 {CLUSTER_FILE} there (in an empty cluster, `restore --take-over` does both)"
            );
        }
        Ok(())
    }

    /// Identifies the time during which this cluster owns the store. The same cluster gets another one if it takes it over again.
    pub(crate) fn tenure(&self) -> Option<String> {
        let claim = Some(self.claim.id.clone()).filter(|id| !id.is_empty());
        claim.or(self.cluster.map(|it| it.to_string()))
    }

    /// Describes the cluster for a message. Two clusters can have the same addresses.
    pub(crate) fn name(&self) -> String {
        let addresses = Vec::from_iter(self.addresses()).join(", ");
        match self.cluster {
            Some(cluster) => format!("cluster {cluster} at {addresses}"),
            None => format!("the cluster at {addresses}"),
        }
    }

    pub(crate) fn addresses(&self) -> impl Iterator<Item = &str> {
        (self.members.iter()).filter_map(|line| Some(line.split_once(' ')?.1))
    }

    /// Parses the file, or returns the number of its first invalid line.
    fn decode(text: &str) -> Result<Owner, usize> {
        let mut lines = text.trim_start_matches('\u{feff}').lines().map(str::trim);
        let cluster = match lines.next().unwrap_or_default() {
            "-" => None,
            line => Some(ClusterId::decode(line.as_bytes()).ok_or(1_usize)?),
        };
        let mut owner = Owner::new(cluster, Vec::new());
        for (line, number) in lines.zip(2_usize..) {
            owner.decode_line(line).ok_or(number)?;
        }
        Ok(owner)
    }

    fn decode_line(&mut self, line: &str) -> Option<()> {
        if let Some(claim) = line.strip_prefix(CLAIM) {
            let mut words = claim.split_whitespace().map(str::to_owned);
            self.claim.id = words.next().filter(|it| is_tenure(it))?;
            self.claim.inherited = words.next();
        } else if let Some(ms) = line.strip_prefix(EVERY) {
            self.retention.every = Some(Duration::from_millis(ms.parse().ok()?));
        } else if let Some(count) = line.strip_prefix(KEEP) {
            self.retention.keep = Some(count.parse().ok()?);
        } else if !line.is_empty() {
            if line != REFUSED {
                line.split_once(' ')?.0.parse::<u64>().ok()?;
            }
            self.members.push(line.to_owned());
        }
        Some(())
    }

    fn encode(&self) -> String {
        let mut text = match self.cluster {
            Some(cluster) => cluster.encode(),
            None => "-\n".to_owned(),
        };
        for member in &self.members {
            let _ = writeln!(text, "{member}");
        }
        let _ = match (&*self.claim.id, &self.claim.inherited) {
            ("", _) => Ok(()),
            (id, None) => writeln!(text, "{CLAIM}{id}"),
            (id, Some(name)) => writeln!(text, "{CLAIM}{id} {name}"),
        };
        if let Some(every) = self.retention.every {
            let _ = writeln!(text, "{EVERY}{}", every.as_millis().min(u64::MAX.into()));
        }
        if let Some(keep) = self.retention.keep {
            let _ = writeln!(text, "{KEEP}{keep}");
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

/// Returns whether a text can be a [tenure](Owner::tenure).
pub(super) fn is_tenure(text: &str) -> bool {
    !text.is_empty() && text.bytes().all(|it| it.is_ascii_hexdigit())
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
                claim: Claim {
                    id: "1f".to_owned(),
                    inherited: cluster.map(|_| "run".to_owned()),
                },
                retention: cluster.map_or_else(Retention::default, |_| {
                    Retention::of(Duration::from_secs(2), 9)
                }),
            };
            let as_saved_on_windows =
                format!("\u{feff}{}\r\n", owner.encode().replace('\n', " \r\n"));
            for text in [owner.encode(), as_saved_on_windows] {
                assert_eq!(Owner::decode(&text), Ok(owner.clone()));
            }
            assert_eq!(owner.is(Some(ids[1])), cluster.map(|_| false));
            assert_eq!(owner.is(Some(ids[0])), cluster.map(|_| true));
            assert_eq!(owner.is(None), None);
            let recovered = ClusterId::after_recovery(Some(ids[0]), 7);
            assert_eq!(owner.is(Some(recovered)), Some(false));
            assert!(owner.had(&[member(3), member(2)]));
            assert!(!owner.had(&[member(3), "1 10.0.0.2:9000".to_owned()]));
        }
        for (corrupt, line) in [
            ("", 1),
            ("x", 1),
            ("1 2\n", 1),
            ("-\n1 a\nkeep=30d\n", 3),
            ("-\nkeep 30\n", 2),
            ("-\nclaim ../x\n", 2),
        ] {
            assert_eq!(Owner::decode(corrupt), Err(line), "{corrupt:?}");
        }
    }
}
