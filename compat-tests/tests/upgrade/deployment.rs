//! A cluster with automatic roles and continuous backups, each of whose nodes can run either release.

use std::env;
use std::ffi::OsString;
use std::path::PathBuf;
use std::process::Command;
use std::thread;

use dq_blackbox::directory;
use dq_blackbox::point_in_time::Location;
use dq_blackbox::point_in_time::follower::Follower;
use dq_blackbox::program::Run;
use dq_blackbox::servers::{
    Kind, Options, Server, Substitute, c_library, free_address, notes_example,
};
use dq_blackbox::testutil::{
    TIMEOUT, check_log_is_cut, patient, retry, store, wait_for, wait_until,
};
use dq_blackbox::tls::{Authority, Files, Flaw};
use dq_client::{Cluster, Config, Role};
use tempfile::TempDir;

use crate::load::notes_accepts;

/// The entries between two snapshots, and those that are kept before one. The example `notes` has no such options.
pub(crate) const SNAPSHOT_ENTRIES: usize = 16;

const BACKUP_INTERVAL: &str = "500ms";

#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(crate) enum Release {
    Previous,
    Current,
}

impl Release {
    /// Returns the release's file that has a node for this host.
    pub(crate) fn file(self, host: Host) -> PathBuf {
        let previous = env::var_os("DQ_PREVIOUS_RELEASE");
        let previous = PathBuf::from(previous.expect("scripts/test sets DQ_PREVIOUS_RELEASE"));
        match (self, host) {
            (Release::Previous, Host::Server) => previous.join("dq-server"),
            (Release::Previous, Host::Embedded) => previous.join("notes"),
            (Release::Previous, Host::Library) => previous.join("libdqlite.so"),
            (Release::Current, Host::Server) => Kind::Dq.program().expect("it is built"),
            (Release::Current, Host::Embedded) => notes_example(),
            (Release::Current, Host::Library) => c_library(),
        }
    }

    /// Returns the program and the environment that run a node of this release.
    fn launcher(
        self,
        host: Host,
        checkpoint_above: Option<&str>,
    ) -> (Option<Substitute>, Vec<(OsString, OsString)>) {
        let file = self.file(host);
        let (substitute, mut environment) = match host {
            Host::Server => (Some(Substitute::Build(file)), Vec::new()),
            Host::Embedded => (Some(Substitute::Notes(file)), Vec::new()),
            Host::Library => (None, vec![("DQLITE_LIB".into(), file.into())]),
        };
        environment.extend(checkpoint_above.map(|it| ("DQ_CHECKPOINT_ABOVE".into(), it.into())));
        (substitute, environment)
    }
}

/// The program that each node runs in.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(crate) enum Host {
    /// `dq-server run`, which takes the backups itself. Today's `backup --follow` takes those of the other two.
    Server,
    /// The example `notes`.
    Embedded,
    /// `c-node`, on dq's C library.
    Library,
}

#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(crate) enum Transport {
    Plain,
    Tls,
}

/// Nodes are named by their index in `nodes`.
pub(crate) struct Deployment {
    pub(crate) nodes: Vec<Server>,
    /// The HTTP addresses of embedded nodes.
    pub(crate) services: Vec<String>,
    pub(crate) backups: Location,
    /// The setting of both releases.
    pub(crate) checkpoint_above: Option<&'static str>,
    /// The variables for nodes that start again, and for `status`.
    pub(crate) credentials: Vec<(OsString, OsString)>,
    host: Host,
    tls: Option<Files>,
    follower: Option<Follower>,
    _dir: TempDir,
}

impl Deployment {
    /// Starts all nodes on the previous release.
    pub(crate) fn start(
        host: Host,
        size: usize,
        transport: Transport,
        checkpoint_above: Option<&'static str>,
    ) -> Deployment {
        let dir = tempfile::tempdir().expect("a directory");
        let issue = || Authority::new().issue(&dir.path().join("tls"), &["127.0.0.1"], Flaw::None);
        let free = |count| Vec::from_iter((0..count).map(|_| free_address().expect("a port")));
        let mut this = Deployment {
            nodes: Vec::new(),
            services: free(if host == Host::Embedded { size } else { 0 }),
            backups: Location::directory(&dir.path().join("backups")),
            checkpoint_above,
            credentials: Vec::new(),
            host,
            tls: (transport == Transport::Tls).then(issue),
            follower: None,
            _dir: dir,
        };
        let addresses = free(size);
        for node in 0..size {
            let kind = match host {
                Host::Server | Host::Embedded => Kind::Dq,
                Host::Library => Kind::C,
            };
            let started = Server::start(kind, this.options(node, &addresses));
            let server = started.unwrap_or_else(|error| panic!("{error}"));
            if host == Host::Library && node > 0 {
                let add = || {
                    this.cluster()
                        .add(server.id(), server.address(), Role::Spare)
                };
                retry(TIMEOUT, add);
            }
            this.nodes.push(server);
        }
        this.wait_until_ready(Release::Previous);
        if host != Host::Server {
            let tls = Vec::from_iter(this.tls.iter().flat_map(Files::arguments));
            let tls = Vec::from_iter(tls.iter().map(String::as_str));
            let servers = addresses.join(",");
            let follower = Follower::start(&this.backups, &servers, BACKUP_INTERVAL, &tls);
            this.follower = Some(follower);
        }
        this
    }

    fn options(&self, node: usize, addresses: &[String]) -> Options {
        let (substitute, environment) =
            Release::Previous.launcher(self.host, self.checkpoint_above);
        let mut options = Options {
            address: Some(addresses[node].clone()),
            tls: self.tls.clone(),
            substitute,
            environment,
            ..Options::stock(node as u64 + 1)
        };
        let snapshots = ["threshold", "trailing"];
        let snapshots = snapshots.map(|name| format!("--snapshot-{name}={SNAPSHOT_ENTRIES}"));
        match self.host {
            Host::Server => {
                options.arguments.extend(snapshots);
                if node > 0 {
                    options = options.with(&["--join", &addresses[0]]);
                }
                // A pair's replica has no backup options, which is enough as long as the vote stays where it is.
                let is_replica = (node, addresses.len()) == (1, 2);
                if !is_replica {
                    options = self.backups.options(options, BACKUP_INTERVAL);
                }
            }
            Host::Embedded => {
                let peers = addresses.join(",");
                options = options.with(&["--peers", &peers, "--http", &self.services[node]]);
            }
            Host::Library => {
                options.c_arguments.extend(snapshots);
                options.c_arguments.push("--standbys=3".to_owned());
            }
        }
        options
    }

    /// Starts a node that has ended, with the same command but on `release`.
    pub(crate) fn start_again(&mut self, node: usize, release: Release) {
        let (substitute, environment) = release.launcher(self.host, self.checkpoint_above);
        let server = &mut self.nodes[node];
        server.set_substitute(substitute);
        server.set_environment([environment, self.credentials.clone()].concat());
        let started = server.start_again();
        started.unwrap_or_else(|error| panic!("{error}"));
        self.wait_until_ready(release);
    }

    /// Waits until a node has a checkpoint that its log cannot replace.
    pub(crate) fn wait_for_checkpoint(&self, node: usize) {
        let dir = self.nodes[node].data_dir();
        wait_for(TIMEOUT, "a checkpoint", || {
            dir.join("dq-pages").exists()
                && directory::snapshots(&dir).len() == 1
                && check_log_is_cut(&self.nodes[node]).is_ok()
        });
    }

    /// Waits until the release's `status --wait` succeeds, as the manual asks between two restarts.
    fn wait_until_ready(&self, release: Release) {
        let addresses = Vec::from_iter(self.nodes.iter().map(Server::address));
        let mut status = Command::new(release.file(Host::Server));
        status.args(["status", "--wait=10", "--server", &addresses.join(",")]);
        status.args(self.tls.iter().flat_map(Files::arguments));
        status.envs(self.credentials.iter().cloned());
        wait_until(TIMEOUT, || status.outcome(), |(succeeds, _)| *succeeds);
        for service in &self.services {
            let serves = || notes_accepts(service, "GET", "");
            wait_for(TIMEOUT, "the service responds", serves);
        }
    }

    pub(crate) fn client(&self) -> Config {
        match &self.tls {
            Some(files) => patient().tls(files.config()),
            None => patient(),
        }
    }

    pub(crate) fn cluster(&self) -> Cluster<'static> {
        Cluster::new(self.client(), store(&self.nodes))
    }

    /// Returns each node's id and role.
    fn members(&self) -> dq_client::Result<Vec<(u64, Role)>> {
        let members = self.cluster().members()?;
        assert!(members.len() <= self.nodes.len(), "{members:?}");
        let find = |node: &Server| members.iter().find(|it| it.address == node.address());
        let found = self.nodes.iter().map_while(find);
        Ok(found.map(|it| (it.id, it.role)).collect())
    }

    /// Waits until the cluster has its one or three voters, and all other nodes are standbys. Returns the voters.
    #[track_caller]
    pub(crate) fn wait_for_roles(&self) -> Vec<usize> {
        let size = self.nodes.len();
        let wanted = if size < 3 { 1 } else { 3 };
        retry(TIMEOUT, || {
            let members = self.members().map_err(|error| error.to_string())?;
            let with = |role| Vec::from_iter((0..members.len()).filter(|i| members[*i].1 == role));
            let (voters, standbys) = (with(Role::Voter), with(Role::Standby));
            let is_settled = (voters.len(), standbys.len()) == (wanted, size - wanted);
            let unsettled = || format!("the roles are {members:?}");
            is_settled.then_some(voters).ok_or_else(unsettled)
        })
    }

    /// Transfers the leadership to a node, which first gets a vote if it has none.
    pub(crate) fn make_leader(&self, node: usize) {
        retry(TIMEOUT, || {
            let (cluster, (id, role)) = (self.cluster(), self.members()?[node]);
            if role != Role::Voter {
                cluster.assign(id, Role::Voter)?;
            }
            if cluster.leader()?.id == id {
                return Ok(());
            }
            cluster.transfer(Some(id))
        });
    }
}

impl Drop for Deployment {
    fn drop(&mut self) {
        if thread::panicking() {
            for (node, server) in self.nodes.iter().enumerate() {
                eprintln!("the log of node {node}:\n{}", server.log());
            }
        }
    }
}
