//! Formats a report as a table.

use std::fmt;
use std::time::SystemTime;

use dq_client::internals::NodeStatus;
use dq_client::{Member, Role};

use super::{Report, State, is, notes, size};

impl fmt::Display for Report {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        let leader = self.leader();
        let width = self
            .members
            .iter()
            .map(|seen| seen.member.address.len())
            .max();
        let width = width.unwrap_or(0).max("ADDRESS".len());
        let versions = self.members.iter().filter_map(|seen| seen.node.as_ref());
        let version = versions.map(|node| release(node).len()).max();
        let version = version.unwrap_or(0).max("VERSION".len());
        writeln!(
            f,
            "{:<10}  {:width$}  {:7}  {:version$}  {:>11}  {:>5}  STATE",
            "ID", "ADDRESS", "ROLE", "VERSION", "DATA", "LAG"
        )?;
        for seen in &self.members {
            let Member { id, address, role } = &seen.member;
            write!(f, "{id:<10}  {address:width$}  {:7}  ", role.to_string())?;
            let lag = self.lag(seen).map_or("-".to_owned(), |lag| lag.to_string());
            let (program, data) = match &seen.node {
                Some(node) => (release(node), size(node.database_bytes)),
                None => ("-".to_owned(), "-".to_owned()),
            };
            write!(f, "{program:version$}  {data:>11}  {lag:>5}  ")?;
            match &seen.state {
                State::Responds(_) if leader == Some(*id) => write!(f, "leads")?,
                State::Responds(Some(other)) => write!(f, "follows node {other}")?,
                State::Responds(None) if *role == Role::Spare || seen.hides_leader() => {
                    write!(f, "reachable")?
                }
                State::Responds(None) => write!(f, "knows no leader")?,
                State::Unreachable(why, _) => write!(f, "unreachable: {why}")?,
            }
            if self.is_capped(*id) {
                write!(f, "; capped at standby")?;
            }
            if let Some(time) = self.silent_for(seen) {
                write!(f, "; silent for {}", notes::rough(time))?;
            }
            match seen.disk() {
                Some(disk) => writeln!(f, "; its disk {}", is(disk))?,
                None => writeln!(f)?,
            }
        }
        writeln!(f, "{}", self.verdict())?;
        if let Some(age) = self.restorable_age(SystemTime::now()) {
            writeln!(f, "latest restore point: {} ago", notes::rough(age))?;
        }
        // Not a warning, but the check before a downgrade relies on it.
        let mut nodes = self.members.iter().filter_map(|seen| seen.node.as_ref());
        if nodes.any(|node| node.report.page_deltas) {
            writeln!(f, "page deltas are turned on")?;
        }
        let with_checkpoint = self
            .members
            .iter()
            .filter(|seen| seen.has_checkpoint() == Some(true));
        let ids = Vec::from_iter(with_checkpoint.map(|seen| seen.member.id.to_string()));
        if !ids.is_empty() {
            writeln!(f, "nodes that take checkpoints: {}", ids.join(", "))?;
        }
        for note in self.notes(SystemTime::now()) {
            writeln!(f, "- {note}")?;
        }
        Ok(())
    }
}

/// Returns a node's version, with its commit if known.
fn release(node: &NodeStatus) -> String {
    match &node.report.host {
        Some(host) if !host.commit.is_empty() => format!("{}+{}", node.version, host.commit),
        _ => node.version.clone(),
    }
}
