//! The JSON form of a report, for `dq-server status --json` and `/status`.

use std::time::SystemTime;

use serde::Serialize;

use super::{MemberState, Report, State};

#[derive(Serialize)]
pub(crate) struct ReportJson<'r> {
    leader: Option<u64>,
    voters_that_may_fail: Option<usize>,
    advice: String,
    all_well: bool,
    notes: Vec<String>,
    last_backup: Option<u64>,
    restorable_until: Option<u64>,
    members: Vec<MemberJson<'r>>,
}

#[derive(Serialize)]
struct MemberJson<'r> {
    id: u64,
    address: &'r str,
    role: String,
    standby_only: bool,
    answers: bool,
    follows: Option<u64>,
    error: Option<&'r str>,
    version: Option<&'r str>,
    database_bytes: Option<u64>,
    lag: Option<u64>,
    http_url: Option<&'r str>,
    disk: Option<&'r str>,
    commit: Option<&'r str>,
    disk_free: Option<u64>,
    disk_size: Option<u64>,
    certificate_expires: Option<u64>,
    silent_ms: Option<u128>,
    damaged_pages: Option<u64>,
    checkpoints: Option<bool>,
}

impl Report {
    pub(crate) fn to_json(&self) -> ReportJson<'_> {
        ReportJson {
            leader: self.leader(),
            voters_that_may_fail: self.failure_tolerance(),
            advice: self.verdict(),
            all_well: self.exit_code() == 0,
            notes: self.notes(SystemTime::now()),
            last_backup: self.last_backup(),
            restorable_until: self.restorable_until(),
            members: self
                .members
                .iter()
                .map(|seen| self.member_json(seen))
                .collect(),
        }
    }

    fn member_json<'r>(&self, seen: &'r MemberState) -> MemberJson<'r> {
        let (node, host) = (seen.node.as_ref(), seen.host());
        MemberJson {
            id: seen.member.id,
            address: &seen.member.address,
            role: seen.member.role.to_string(),
            standby_only: self.is_capped(seen.member.id),
            answers: seen.silence().is_none(),
            follows: match seen.state {
                State::Responds(leader) => leader,
                State::Unreachable(..) => None,
            },
            error: seen.silence(),
            version: node.map(|node| node.version.as_str()),
            database_bytes: node.map(|node| node.database_bytes),
            lag: self.lag(seen),
            http_url: node.and_then(|node| node.http_url.as_deref()),
            disk: seen.disk(),
            commit: (host.map(|host| host.commit.as_str())).filter(|commit| !commit.is_empty()),
            disk_free: host.and_then(|host| host.disk_free),
            disk_size: host.and_then(|host| host.disk_size),
            certificate_expires: host.and_then(|host| host.certificate_expires),
            silent_ms: self.silent_for(seen).map(|time| time.as_millis()),
            damaged_pages: host.map(|host| host.damaged_pages),
            checkpoints: seen.has_checkpoint(),
        }
    }
}
