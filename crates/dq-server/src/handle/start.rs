//! Starts a node: recovers its directory, then spawns its threads.

use std::io;
use std::sync::{Arc, Mutex};

use crossbeam_channel::bounded;
use dq_client::Config;
use dq_raft::log::generation::Generation;
use dq_raft::log::identity::ClusterId;
use dq_raft::log::rebuild::Rebuild;
use dq_raft::{Compression, DataDir, FsDisk, LogWriter, Options, RecoverError, SnapshotError};
use dq_vfs::{TempStore, Vfs};
use mio::{Poll, Waker};

use super::ready::Bootstrap;
use super::{BOOTSTRAP_ID, Fault, Node, NodeBuilder, Running, StartError, load, page_memory};
use crate::boot::Boot;
use crate::boot::damage::{Doubt, Symptom};
use crate::config::Settings;
use crate::io::disk::background::Background;
use crate::io::disk::checkpoint::Checkpoints;
use crate::io::disk::log_writer::LogWriterThread;
use crate::io::disk::snapshot_transfer::Receiver;
use crate::io::disk::storage::Log;
use crate::io::disk::written_by_c;
use crate::io::event_loop::watchdog::Watchdog;
use crate::io::event_loop::{EventLoop, Parts, WAKER};
use crate::io::mailbox::Mailbox;
use crate::io::net::dial::{Connector, Dial, PlainDialer, Tunnel};
use crate::io::net::listener::{BindAddr, BoundSocket, Listener};
use crate::io::net::socket::Pipes;
use crate::io::net::tls::Handshakes;
use crate::io::peer::read_index::ReadIndexClient;
use crate::io::peer::stream::Peers;
use crate::io::pool::Workers;
use crate::io::sys::host::Host;
use crate::metrics::meter::Meter;
use crate::reader::Readers;
use crate::reader::registry::ReaderRegistry;
use crate::reader::shared::Shared;
use crate::{join, node};

/// The number of file descriptors that clients may not use. Writes would stall if the log could not open its next
/// segment.
pub const FILES_RESERVED: u64 = 64;

/// Records which of the node's secrets is the oldest.
const SECRET_HISTORY_FILE: &str = "dq-secret-ids";

/// By default, snapshots of more data than this are checkpoints, even if the data fits in memory.
const CHECKPOINT_ABOVE: u64 = 1 << 30;

/// How many bytes temporary files must leave free on the data directory's file system.
const TEMP_DISK_FREE_MIN: u64 = 512 << 20;

pub(crate) fn open_file_limit() -> u64 {
    use nix::sys::resource::{Resource, getrlimit};

    // If the limit is unknown, we rely on accepting being paused when it is reached.
    getrlimit(Resource::RLIMIT_NOFILE).map_or(u64::MAX, |(soft, _)| soft)
}

/// Returns how many connections the open file limit allows, if the host application needs `others` descriptors.
fn files_for_connections(others: u64) -> usize {
    let files = open_file_limit();
    let reserved = FILES_RESERVED.saturating_add(others).min(files / 2);
    usize::try_from(files - reserved).unwrap_or(usize::MAX)
}

/// A node whose directory has been recovered but whose threads have not started.
struct Prepared {
    machine: node::Replica,
    vfs: Arc<Vfs>,
    dir: DataDir,
    writer: LogWriter<FsDisk>,
    checkpoints: Arc<Checkpoints<FsDisk>>,
    /// The node's description for cluster discovery.
    candidate: join::Candidate,
    searches: bool,
    doubt: Option<Doubt>,
    rebuild: Option<Rebuild>,
}

/// A starting node's socket.
enum Port {
    Bound(BoundSocket),
    Listening(Listener),
}

impl NodeBuilder {
    /// Starts the node. It is usable once it is [ready](Node::wait_ready), which a sole voter is as soon as this
    /// returns. A member of a cluster first checks with the other members that it may take part, waiting up to 2 s for
    /// them to respond. The sole voter of a multi-node cluster waits 10 s if its address has changed, in case it is a
    /// copy. A single node waits as long for its former address to respond, if that is one of its peers.
    ///
    /// If the disk has damaged a file, the node waits up to 12 s for a leader with a majority of the other voters. It then
    /// sets its data aside and fetches it again. Without such a leader, the start fails and nothing is changed.
    ///
    /// # Errors
    /// See [`StartError`]. No part of the node is left running.
    pub fn start(self) -> Result<Node, StartError> {
        self.check()?;
        self.check_addresses()?;
        let address = &self.settings.address;
        let bind_error = |address: &str, source| StartError::Bind {
            address: address.to_owned(),
            source,
        };
        let bind = match &self.bind {
            Some(bind) => bind.clone(),
            None => BindAddr::parse(address).map_err(|source| bind_error(address, source))?,
        };
        let socket =
            BoundSocket::bind(&bind).map_err(|source| bind_error(&bind.to_string(), source))?;
        self.start_on(socket)
    }

    /// Like [`NodeBuilder::start`], but on an already bound socket. [`NodeBuilder::bind`] is ignored.
    ///
    /// # Errors
    /// See [`StartError`]. No part of the node is left running.
    #[doc(hidden)]
    pub fn start_on(mut self, socket: BoundSocket) -> Result<Node, StartError> {
        self.settle_credentials()?;
        self.check()?;
        let own_user = self.protect(socket.local_addr())?;
        self.admit_members(self.search.addresses().chain([&self.settings.address]));
        self.settings.first_members = self.search.peers.as_ref().map_or(0, Vec::len);
        self.search.founding = self.founding();
        self.search.is_capped = self.settings.is_capped;
        let (address, unix_peers) = (socket.local_addr().clone(), self.unix_peers);
        self.settings.bootstraps_alone = self.bootstraps_alone(&address);
        let listen = |socket: BoundSocket| {
            socket
                .listen(unix_peers)
                .map(|listener| listener.only_for(own_user.clone()))
                .map_err(|source| StartError::Bind {
                    address: address.to_string(),
                    source,
                })
        };
        if !self.identity {
            self.identify()?;
            let (listener, prepared) = (listen(socket)?, self.prepare()?);
            return self.run(prepared, listener, address);
        }
        // Refuse connections until the checks have passed, so that nodes that start together do not wait for each
        // other.
        let (mut prepared, port) = self.prepare_or_heal(socket, listen)?;
        let (candidate, given) = (&prepared.candidate, self.search.addresses());
        self.admit_members(candidate.members.servers.iter().map(|it| &it.address));
        let (client, dialer) = (self.peer_client(), self.peer_dialer());
        let is_old_copy = join::check_before_start(candidate, given, client, &dialer)?;
        if is_old_copy {
            prepared.machine.mark_as_old_copy();
            prepared.candidate.is_catching_up = true;
        }
        let listener = match port {
            Port::Bound(socket) => listen(socket)?,
            Port::Listening(listener) => listener,
        };
        self.run(prepared, listener, address)
    }

    /// Recovers the directory, after healing it if that is necessary and possible. Healing has to `listen` for other members.
    fn prepare_or_heal(
        &mut self,
        socket: BoundSocket,
        listen: impl FnOnce(BoundSocket) -> Result<Listener, StartError>,
    ) -> Result<(Prepared, Port), StartError> {
        let (patient, error) = match self.prepare_despite_read_error() {
            Ok(mut prepared) => {
                let Some(doubt) = prepared.doubt.take() else {
                    return Ok((prepared, Port::Bound(socket)));
                };
                drop(prepared);
                (self.examine(Symptom::Doubt(&doubt)), None)
            }
            Err(error) => (self.examine(Symptom::Error(&error)), Some(error)),
        };
        let port = match (patient, error) {
            (None, Some(error)) => return Err(super::heal::not_damage(error)),
            (None, None) => Port::Bound(socket),
            (Some(patient), error) => {
                let listener = listen(socket)?;
                match (self.heal(&patient, &listener)?, error) {
                    (Some(why), Some(error)) => return Err(patient.refusal(error, &why)),
                    (Some(why), None) => {
                        log::warn!("starting with the files as they are, because {why}")
                    }
                    (None, _) => {}
                }
                Port::Listening(listener)
            }
        };
        self.identify()?;
        Ok((self.prepare()?, port))
    }

    /// Tries twice, since a read error of a network disk may pass, and a rebuild costs the node its vote for a while.
    fn prepare_despite_read_error(&mut self) -> Result<Prepared, StartError> {
        let mut attempt = || self.identify().and_then(|()| self.prepare());
        let first = attempt();
        match first.as_ref().err().and_then(StartError::fault) {
            Some(
                Fault::Recover(RecoverError::Disk(error))
                | Fault::Snapshot(SnapshotError::Disk(error)),
            ) if error.is_unreadable() => {
                log::warn!("{error}: trying again; check the disk");
                attempt()
            }
            _ => first,
        }
    }

    /// Returns whether this node would start a second cluster if it lost its directory. On loopback, that is only a trial.
    fn bootstraps_alone(&self, bound: &BindAddr) -> bool {
        let address = &self.settings.address;
        let is_bound_locally = !matches!(bound, BindAddr::Tcp(it) if !it.ip().is_loopback());
        let is_first = self.bootstrap && self.id.is_none_or(|id| id == 1 || id == BOOTSTRAP_ID);
        self.identity
            && !join::plan::is_loopback(address).unwrap_or(is_bound_locally)
            && (is_first || self.search.peers.is_some())
            && self.search.addresses().all(|other| other == address)
    }

    /// Returns Raft's election timeout and heartbeat interval, in milliseconds.
    fn timeouts(&self) -> (u64, u64) {
        match self.latency_ms {
            Some(latency) => (latency * 15, latency * 15 / 10),
            None => (3000, 500),
        }
    }

    /// Returns the bootstrap state, in case this node bootstraps a cluster with its peers.
    fn founding(&self) -> Bootstrap {
        let peers = self.settings.first_members;
        // With fewer than three members, only the leader votes.
        let voters = match self.settings.roles {
            Some(roles) if peers > 2 => peers.min(roles.voters) / 2 + 1,
            _ => 0,
        };
        Bootstrap::new(voters)
    }

    /// Creates the directory if necessary, and takes the id from it unless one was configured.
    fn identify(&mut self) -> Result<(), StartError> {
        // Do not create parent directories, or a misspelt path would start the node without its data.
        if let Err(error) = std::fs::create_dir(&self.dir)
            && error.kind() != io::ErrorKind::AlreadyExists
        {
            let why = match error.kind() {
                io::ErrorKind::NotFound => "its parent does not exist".to_owned(),
                _ => error.to_string(),
            };
            let message = format!("data directory {}: {why}", self.dir.display());
            return Err(StartError::Io(io::Error::new(error.kind(), message)));
        }
        // The host application may change its working directory later.
        self.dir = std::path::absolute(&self.dir).map_err(StartError::Io)?;
        // Discovery then decides about the bootstrap.
        if (self.id.is_none() || self.settings.is_capped) && std::mem::take(&mut self.bootstrap) {
            self.search.peers = Some(Vec::new());
        }
        self.settings.id = self.id.map_or_else(|| load::id_in(&self.dir), Ok)?;
        Ok(())
    }

    /// Recovers the directory and builds the state machine.
    fn prepare(&mut self) -> Result<Prepared, StartError> {
        page_memory::limit(self.memory, &self.dir).map_err(StartError::Config)?;
        let Settings { id, address, .. } = self.settings.clone();
        let dir = load::open(&self.dir)?;
        let (election_timeout_ms, heartbeat_ms) = self.timeouts();
        let fresh = ClusterId::new([dq_os::random(), dq_os::random()]);
        let fresh = self.identity.then_some(fresh);
        let bootstraps = self.bootstrap && (id == 1 || id == BOOTSTRAP_ID);
        let boot = Boot {
            raft: Options {
                id,
                election_timeout_ms,
                heartbeat_ms,
                seed: dq_os::random(),
                log_bytes_max: self.log_memory,
            },
            address: &address,
            path: &self.dir,
            read_mode: self.read_mode,
            bootstrap: bootstraps.then(|| fresh.map_or(1, ClusterId::first_term)),
            detects_moves: self.identity,
            recover: self.recover_options(),
        };
        let mut loaded = boot.load(&dir)?;
        if let Some(members) = loaded.members_to_rejoin().filter(|_| self.identity) {
            self.search.only_join(members);
        }
        let (doubt, rebuild) = (loaded.doubt.take(), loaded.rebuild.clone());
        if self.latency_ms.is_none() {
            loaded.driver = loaded.driver.with_failure_detector();
        }
        if self.grants_leases {
            loaded.driver = loaded.driver.granting_leases();
        }
        let temp_memory = page_memory::for_temporary_files();
        let temp = TempStore::new(self.dir.clone(), temp_memory, TEMP_DISK_FREE_MIN);
        let extensions = self.extensions.iter().copied();
        let vfs = Vfs::register_extended(extensions, temp).map_err(StartError::sqlite)?;
        let candidate = join::Candidate {
            id,
            address,
            members: loaded.members.clone(),
            cluster: loaded.cluster,
            is_catching_up: loaded.driver.has_lost_log(),
            generation: Generation::of(loaded.driver.term()),
            log_end: loaded.driver.log_end(),
            earlier_addresses: loaded.earlier_addresses.clone(),
            process: dq_os::random(),
            disk: dir.disk().clone(),
            dir: self.dir.clone(),
        };
        let searches = self.identity && self.search.is_needed(&candidate);
        let memory = || self.memory.unwrap_or_else(page_memory::default_limit);
        let checkpoint_above =
            (self.checkpoint_above).unwrap_or_else(|| memory().min(CHECKPOINT_ABOVE));
        let checkpoints = Arc::new(loaded.checkpoints(dir.disk(), checkpoint_above));
        // A follower receives an entry whole, beside its pages and the entry before. Its machine is taken to be like this one.
        let bulk = dq_os::memory::for_bulk_work();
        let settings = Settings {
            searches,
            checks_indexes: true,
            sqlite_versions: super::sqlite_versions::read(dir.disk()),
            chunks_above: self.settings.chunks_above.min(bulk),
            entry_bytes_safe: dq_os::memory::beside_pages(),
            checkpoint_above,
            process: candidate.process,
            ..self.settings.clone()
        };
        let (mut machine, writer) = loaded.machine(settings, vfs.clone(), fresh);
        machine.recall_written_by_c(&written_by_c::read(dir.disk()));
        Ok(Prepared {
            machine,
            vfs,
            dir,
            writer,
            checkpoints,
            candidate,
            searches,
            doubt,
            rebuild,
        })
    }

    /// Starts the node's threads.
    fn run(
        self,
        prepared: Prepared,
        listener: Listener,
        local_addr: BindAddr,
    ) -> Result<Node, StartError> {
        let Prepared {
            machine,
            vfs,
            dir,
            writer,
            checkpoints,
            candidate,
            searches,
            rebuild,
            ..
        } = prepared;
        let (id, address) = (candidate.id, candidate.address.clone());
        super::sqlite_versions::record(dir.disk());
        if let Some(tls) = &self.tls {
            tls.keep_history_in(self.dir.join(SECRET_HISTORY_FILE));
        }
        let known = self.known(&candidate);
        // The application's dialer resolves names by itself, if they are host names at all.
        let names = self
            .dialer
            .is_none()
            .then(dq_client::internals::Names::of_node);
        let with_names = |client| names.iter().cloned().fold(client, Config::names);
        let client = with_names(self.peer_client());
        let poll = Poll::new().map_err(StartError::Io)?;
        let waker = Waker::new(poll.registry(), WAKER).map_err(StartError::Io)?;
        let (mailbox, mail) = Mailbox::new(waker);
        let pipes = Arc::new(Pipes {
            address: address.clone(),
            mailbox: mailbox.clone(),
        });
        let pool_client = self.with_transport(self.client.clone().entrance(pipes.clone()));
        let pool_client = with_names(pool_client);
        let space = writer.snapshot_space();
        let log = Log::new(writer).beside(&checkpoints);
        let log_writer = LogWriterThread::start(log, mailbox.clone()).map_err(StartError::Io)?;
        let compression = if self.compress {
            Compression::Lz4
        } else {
            Compression::Raw
        };
        let disk = dir.disk().clone();
        let (reader_mailbox, reader_mail) = mailbox.sibling();
        let pragmas = self.client.setup_pragmas();
        let readers = Arc::new(Shared::new(
            &mailbox,
            reader_mailbox,
            vfs.clone(),
            pragmas,
            &self.settings,
            self.read_mode,
        ));
        let receiver = Receiver::new(
            disk.clone(),
            checkpoints.clone(),
            compression,
            vfs,
            mailbox.clone(),
        );
        let host = Arc::new(Host::new(self.dir.clone(), self.tls.clone()));
        let log = log_writer.queue();
        let background = Background::start(
            disk,
            checkpoints,
            compression,
            log,
            space,
            host.clone(),
            mailbox.clone(),
        );
        let (election_ms, heartbeat_ms) = self.timeouts();
        let connector =
            Connector::new(id, &address, self.peer_dialer(), self.tls.clone()).with_names(names);
        let read_index = ReadIndexClient::new(connector.clone(), election_ms, mailbox.clone());
        let values_max = self.settings.client_memory_max;
        let workers = Workers::start(self.sql_threads, &mailbox);
        let mut peers = Peers::new(connector, mailbox.clone(), heartbeat_ms);
        if let Some(cluster) = candidate.cluster {
            peers.set_cluster(cluster);
        }
        // One at a time is enough, because a node whose report is dropped will be encountered again.
        let (doubts, doubted) = bounded(1);
        if self.identity {
            peers.set_doubts(doubts);
        }
        let connections = files_for_connections(self.files_reserved);
        let connections_max = self.connections_max.min(connections);
        let handshakes = match self.tls.clone() {
            // Handshakes may use half of the connection limit, which leaves the rest for established connections.
            Some(tls) if matches!(local_addr, BindAddr::Tcp(_)) => {
                let plain = Arc::downgrade(&host.plain);
                let started = Handshakes::start(tls, plain, connections_max / 2, mailbox.clone());
                Some(started.map_err(StartError::Io)?)
            }
            _ => None,
        };
        let mut reads = ReaderRegistry::new(readers.clone());
        // The node's clients may start before the event loop's first turn has ended.
        reads.follow(machine.driver(), machine.cluster_id());
        let mut event_loop = EventLoop::new(Parts {
            poll,
            waker: mailbox.waker(),
            mail,
            mailbox: mailbox.clone(),
            reader_mail,
            listener,
            node: machine,
            log_writer,
            workers: workers.map_err(StartError::Io)?,
            background: background.map_err(StartError::Io)?,
            peers,
            receiver,
            reads,
            read_index,
            handshakes,
            dir,
            outlasts_lease: self.outlasts_lease,
            connections_max,
            values_max,
            id,
            address: address.clone(),
        })
        .map_err(StartError::Io)?;
        event_loop
            .start()
            .map_err(|error| StartError::Corrupt(error.to_string()))?;
        let exit = Watchdog::run(event_loop, format!("dq-node-{id}"), mailbox.clone());
        let exit = exit.map_err(StartError::Io)?;
        let founding = self.search.founding.clone();
        let search = self.identity.then(|| {
            let mailbox = mailbox.clone();
            join::start(self.search, candidate, searches, client, mailbox, doubted)
        });
        Ok(Node(Arc::new(Running {
            search: Mutex::new(search.transpose().map_err(StartError::Io)?),
            founding,
            id,
            address,
            local_addr,
            meter: Meter::new(mailbox.clone(), host, rebuild),
            mailbox,
            pipes,
            readers: Readers::new(readers, pool_client, id, known),
            exit,
            temporary_dir: Mutex::default(),
            is_temporary: self.is_temporary,
        })))
    }

    /// Returns the addresses of nodes that may know the leader, starting with this one.
    fn known(&self, candidate: &join::Candidate) -> Vec<String> {
        let members = candidate.members.servers.iter();
        let members = members.map(|server| server.address.clone());
        let given = self.search.addresses().cloned();
        let own = std::iter::once(candidate.address.clone());
        own.chain(given).chain(members).collect()
    }

    fn admit_members<'a>(&self, addresses: impl Iterator<Item = &'a String>) {
        if let Some(tls) = &self.tls {
            tls.admit_members(addresses.map(String::as_str));
        }
    }

    fn peer_dialer(&self) -> Arc<dyn Dial> {
        self.dialer.clone().unwrap_or_else(|| Arc::new(PlainDialer))
    }

    pub(super) fn peer_client(&self) -> Config {
        self.with_transport(Config::new())
    }

    /// Makes a client reach other nodes in the same way as Raft does.
    fn with_transport(&self, mut client: Config) -> Config {
        if let Some(dialer) = &self.dialer {
            client = client.tunnel(Arc::new(Tunnel(dialer.clone())));
        }
        match &self.tls {
            Some(tls) => client.tls(tls.clone()),
            None => client,
        }
    }
}
