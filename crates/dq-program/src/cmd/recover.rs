//! `dq-server recover`: writes a new membership into a surviving node's directory, after the cluster has lost its
//! majority.

use std::collections::BTreeSet;
use std::fmt::Display;
use std::fmt::Write as _;
use std::io::{self, Write as _};
use std::path::{Path, PathBuf};
use std::str::FromStr;

use clap::Args;
use dq_client::internals::{Names, OldAddresses};
use dq_client::{Cluster, MemStore};
use dq_raft::log::check::StartReport;
use dq_raft::log::data_dir::check_members;
use dq_raft::log::rebuild::Rebuild;
use dq_raft::log::{identity, recover::analyze, succession};
use dq_raft::{RecoverError, RecoverOptions};
use dq_server::internals::plan::{NodeView, objections_to_recovery};
use dq_server::internals::{directory, page_memory, snapshot};
use dq_wire::{Configuration, Role, Server, cluster_yaml};

use super::check::replay;
use crate::Result;
use crate::connect::{REQUEST_TIMEOUT, Tls, quick};
use crate::lock_holder::locked;

#[derive(Debug, Args)]
pub(crate) struct Recover {
    /// Data directory of the surviving node with the newest data. The node must be stopped.
    dir: PathBuf,
    /// New member; can be repeated. Default role: voter.
    #[arg(long = "member", value_name = "ID=ADDRESS[=voter|standby|spare]")]
    list: Vec<Member>,
    /// File with the new members, in the format of go-dqlite's cluster.yaml.
    #[arg(
        long,
        value_name = "FILE",
        conflicts_with = "list",
        required_unless_present = "list"
    )]
    members: Option<PathBuf>,
    /// Show the change without making it.
    #[arg(long)]
    dry_run: bool,
    /// Recover even if safety checks fail. Run without this option first to see which ones do. If you keep a member's
    /// address while the other members are running, they stop permanently when they reach the recovered node.
    #[arg(long)]
    force: bool,
    #[command(flatten)]
    tls: Tls,
}

/// A member as written on the command line.
#[derive(Debug, Clone)]
struct Member(Server);

impl FromStr for Member {
    type Err = String;

    fn from_str(text: &str) -> Result<Member, String> {
        let (id, rest) = text.split_once('=').ok_or("expected ID=ADDRESS")?;
        let id = id.parse().map_err(|_| format!("{id:?} is not a node id"))?;
        let (address, role) = rest.rsplit_once('=').unwrap_or((rest, "voter"));
        let role = match role {
            "voter" => Role::Voter,
            "standby" | "stand-by" => Role::Standby,
            "spare" => Role::Spare,
            other => bail!("{other:?} is not a role: use voter, standby or spare"),
        };
        let address = address.to_owned();
        Ok(Member(Server { id, address, role }))
    }
}

impl Recover {
    pub(crate) fn run(&self) -> Result<()> {
        let wanted = self.wanted()?;
        let path = self.dir.display();
        let dir =
            directory::open_to_repair(&self.dir).map_err(|error| locked(&error, &self.dir))?;
        let options = RecoverOptions::default();
        let analysis = analyze(dir.disk(), &options).map_err(|error| corrupt(&error, &self.dir))?;
        if analysis.recovered.term == 0 {
            bail!("{path}: {}", RecoverError::NeverStarted);
        }
        // A node starts from the newest snapshot.
        let damage = match analysis.snapshots().last() {
            Some(name) => snapshot::examine_for_start(dir.disk(), *name)
                .map_err(|error| corrupt(&error, &self.dir))?,
            None => None,
        };
        // Files that are each intact may still not add up, and a new membership would not change that.
        page_memory::limit(None, &self.dir)?;
        if let Some(StartReport::Refuses { detail, .. }) = replay::refusal(dir.disk(), &analysis) {
            return Err(corrupt(&detail, &self.dir).into());
        }
        let node = identity::read(dir.disk())?;
        if let Some(id) = node
            && !wanted.servers.iter().any(|server| server.id == id)
        {
            bail!(
                "{path}: this is the directory of node {id}, which is not among the new members: it \
                 has to be one of them (nothing was changed)"
            );
        }

        let (index, term) = analysis.comparable_last_entry();
        let mut text = String::new();
        if let Some(id) = node {
            writeln!(text, "node {id}")?;
        }
        writeln!(text, "last entry: term {term}, index {index}")?;
        let old = identity::configuration(&analysis.recovered).unwrap_or_default();
        let rebuild = Rebuild::last(dir.disk())?.filter(|_| analysis.recovered.lost_log.is_some());
        let old_data = [
            analysis.missing_entries(),
            (index == 0).then(|| "this directory has no data".to_owned()),
            rebuild.map(|it| format!("the node was rebuilding itself, and its earlier data is in the files {}*", it.prefix())),
            damage.map(|it| it.to_string()),
            is_spare(node, &old, &wanted).then(|| {
                "this is the directory of a spare, which receives no writes, so its data may be old".to_owned()
            }),
        ];
        let old_data = Vec::from_iter(old_data.into_iter().flatten()).join("; ");
        let old_data = (!old_data.is_empty())
            .then(|| format!("{old_data}: use another survivor, if there is one"));
        for (word, servers) in [("was", &old.servers), ("will be", &wanted.servers)] {
            for Server { id, address, role } in servers {
                writeln!(text, "{word}: node {id} at {address}, {role}")?;
            }
        }
        let is_kept = |old: &Server| wanted.servers.iter().any(|new| new.address == old.address);
        if old.servers.len() > 1 && !old.servers.iter().any(is_kept) {
            writeln!(
                text,
                "warning: no member keeps its address, so the lost nodes cannot notice this recovery, and could resume \
                 as a second cluster. Unless this is a copy for testing, empty their data directories before they start again"
            )?;
        }
        io::stdout().write_all(text.as_bytes())?;
        let affected = succession::affected_addresses(dir.disk(), &analysis.recovered, &wanted)?;
        // The recovery reads the log again.
        drop(analysis);
        let (views, unclear) = self.probe(&affected, &wanted)?;
        let cluster = identity::ClusterId::read(dir.disk())?;
        let objections = objections_to_recovery(cluster, &wanted, &views);
        // --force overrides every reason, so the operator has to see them all.
        let reasons: Vec<String> = old_data
            .into_iter()
            .chain(objections)
            .chain(unclear)
            .collect();
        if !self.force && !reasons.is_empty() {
            let all = reasons.join(". Also, ");
            bail!("{all}; --force recovers anyway (nothing was changed)");
        }
        for reason in reasons {
            log::warn!("overridden by --force: {reason}");
        }
        if self.dry_run {
            return Ok(writeln!(io::stdout(), "nothing was changed")?);
        }
        let (index, term) = succession::replace_members(&dir, &wanted, dq_os::random(), &options)
            .map_err(|error| {
                format!(
                    "{error} (in {path}); the recovery may be incomplete: fix the cause, and repeat this command before \
                     you start the node"
                )
            })?;
        // A voter without the log would wait for a leader, which needs its vote.
        let next = match wanted.servers.len() {
            1 => "start this node, and then add others with --join",
            _ => {
                "copy this directory for each other member, replacing any earlier copy, and start each with its --id"
            }
        };
        writeln!(
            io::stdout(),
            "done: the new membership is entry {index}, term {term}; {next}"
        )?;
        Ok(())
    }

    /// Returns the views of the nodes at these `addresses`. Also returns an objection for each whose state is unclear.
    fn probe(
        &self,
        addresses: &BTreeSet<String>,
        wanted: &Configuration,
    ) -> Result<(Vec<NodeView>, Vec<String>)> {
        let config = match self.tls.client() {
            Ok(config) => config,
            Err(error) if self.force => {
                let why = format!("{error}, so the old members were not contacted");
                return Ok((Vec::new(), vec![why]));
            }
            Err(error) => bail!(
                "{error}: correct the secret, or the --tls options or DQ_TLS_* variables, which are used to contact the old members"
            ),
        };
        let client = Cluster::new(quick(config), MemStore::new([""; 0]));
        let is_wanted = |address: &str| {
            wanted
                .servers
                .iter()
                .any(|server| server.address == address)
        };
        let keeps_address = addresses.iter().any(|address| is_wanted(address));
        // A sole new member's address is this node's own. Any other may still belong to a running member.
        let is_own = |address: &str| wanted.servers.len() == 1 && is_wanted(address);
        let ask = |address: &str| match NodeView::ask(&client, address) {
            Ok(view) => Ok(Some(view)),
            // A node that accepts connections may be the leader, even if it does not respond.
            Err(error)
                if keeps_address
                    && !is_own(address)
                    && (Names::patient().connect(
                        address,
                        REQUEST_TIMEOUT,
                        OldAddresses::Refuse,
                    ))
                    .is_ok() =>
            {
                Err(format!(
                    "{address} accepts connections, but does not say whether it has a leader ({error}): stop that node, or \
                 give --secret-file, or --tls-cert, --tls-key and --tls-ca if it needs them"
                ))
            }
            Err(_) => Ok(None),
        };
        let results: Vec<Result<NodeView, String>> = std::thread::scope(|scope| {
            let asked: Vec<_> = (addresses.iter())
                .map(|address| scope.spawn(|| ask(address)))
                .collect();
            asked
                .into_iter()
                .filter_map(|one| one.join().ok()?.transpose())
                .collect()
        });
        let unclear = results
            .iter()
            .filter_map(|result| result.clone().err())
            .collect();
        Ok((results.into_iter().flatten().collect(), unclear))
    }

    fn wanted(&self) -> Result<Configuration> {
        let servers: Vec<Server> = match &self.members {
            None => self.list.iter().map(|member| member.0.clone()).collect(),
            Some(file) => {
                let failed = |why: &dyn Display| format!("{}: {why}", file.display());
                let text = std::fs::read_to_string(file).map_err(|error| failed(&error))?;
                let members = cluster_yaml::parse(&text).map_err(|why| failed(&why))?;
                if members.is_empty() {
                    return Err(failed(&"no members").into());
                }
                members
            }
        };
        let wanted = Configuration::from(servers);
        check_members(&wanted)?;
        Ok(wanted)
    }
}

/// Returns whether the directory's own log lists its node as a spare. C dqlite does not record the `node`, but a sole new
/// member has to be that one.
fn is_spare(node: Option<u64>, old: &Configuration, wanted: &Configuration) -> bool {
    let id = match (node, &wanted.servers[..]) {
        (Some(id), _) | (None, &[Server { id, .. }]) => id,
        (None, _) => return false,
    };
    old.server(id).is_some_and(|own| own.role == Role::Spare)
}

fn corrupt(error: &dyn std::fmt::Display, dir: &Path) -> String {
    format!(
        "{error} (in {}); nothing was changed; use another survivor, or see `dq-server check`",
        dir.display()
    )
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn members_are_written_as_id_address_and_role() {
        let read = |text: &str| text.parse::<Member>().map(|member| member.0);
        for (text, id, address, role) in [
            ("1=a:1", 1, "a:1", Role::Voter),
            ("2=[::1]:9=spare", 2, "[::1]:9", Role::Spare),
            ("3=@x=stand-by", 3, "@x", Role::Standby),
        ] {
            let address = address.to_owned();
            assert_eq!(read(text), Ok(Server { id, address, role }));
        }
        for text in ["", "1", "x=a:1", "1=a:1=king", "-1=a:1"] {
            assert!(read(text).is_err(), "{text:?}");
        }
    }
}
