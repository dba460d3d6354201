//! A `dqlite_server`: a node that persists its identity and the member list.
//!
//! ```text
//!   server-info   v1, address, id              written once, before the node joins
//!   node-store    v1, (address, id, role) ...  the last known members, updated every 30 s
//! ```
//!
//! The files have the same format as in C dqlite. The behaviour differs in four ways:
//!
//! - Role management is on, so a server that joins does not remain a spare while voters are missing.
//! - A restart does not wait for a leader, since there is none while a whole cluster is starting.
//! - An interrupted first start is resumed: the bootstrap server knows the cluster from its log, and a server without a
//!   member list has yet to join.
//! - The member list is also refreshed after the same object is started a second time.

use std::ffi::c_void;
use std::fs;
use std::io;
use std::path::{Path, PathBuf};
use std::sync::atomic::{AtomicU64, Ordering};
use std::sync::mpsc::{self, RecvTimeoutError, Sender};
use std::sync::{Arc, Mutex, PoisonError};
use std::thread;
use std::time::{Duration, Instant};

use dq_client::internals::FileStore;
use dq_client::{Member, NodeStore};
use dq_os::file::Replacement;
use dq_server::internals::threads::named_thread;
use dq_server::internals::{BOOTSTRAP_ID, Dial};
use dq_wire::{Request, Role};

use crate::client::{self, find_leader};
use crate::code::{Result, error, misuse};
use crate::dial::{ConnectFn, Dialer};
use crate::handover::Handover;
use crate::node::{NodeObject, wall_nanos};
use crate::node_id;
use crate::raft_trace::Tracer;

/// Interval between refreshes of the member list.
const REFRESH_INTERVAL: Duration = Duration::from_secs(30);

/// Delay between attempts while there is no leader.
const RETRY_DELAY: Duration = Duration::from_millis(500);

/// How long a new server tries to join before its start fails.
const JOIN_TIMEOUT: Duration = Duration::from_secs(5);

#[derive(Debug)]
pub(crate) struct ServerObject {
    dir: PathBuf,
    address: Option<String>,
    bootstrap: bool,
    join: Vec<String>,
    bind: Option<String>,
    connect: Option<Connect>,
    /// Shared, so that other threads can read it while a start is in progress.
    id: Arc<AtomicU64>,
    /// Shared, so that a caller can wait for the callback without holding the server's lock.
    tracer: Arc<Tracer>,
    running: Option<Running>,
    /// Stopped nodes, which may still have calls to the connect function in flight.
    stopped: Vec<NodeObject>,
}

#[derive(Debug, Clone, Copy)]
struct Connect {
    function: ConnectFn,
    arg: *mut c_void,
}

// SAFETY: the header says that the function is called from any thread with this argument.
unsafe impl Send for Connect {}

#[derive(Debug)]
struct Running {
    node: NodeObject,
    refresher: Refresher,
}

/// The content of `server-info`.
#[derive(Debug, Clone, PartialEq, Eq)]
struct Info {
    address: String,
    id: u64,
}

impl ServerObject {
    pub(crate) fn new(dir: PathBuf) -> ServerObject {
        ServerObject {
            dir,
            address: None,
            bootstrap: false,
            join: Vec::new(),
            bind: None,
            connect: None,
            id: Arc::default(),
            tracer: Arc::default(),
            running: None,
            stopped: Vec::new(),
        }
    }

    pub(crate) fn set_address(&mut self, address: String) -> Result<()> {
        self.ensure_not_running()?;
        self.address = Some(address);
        Ok(())
    }

    pub(crate) fn set_bootstrap(&mut self, on: bool) -> Result<()> {
        self.ensure_not_running()?;
        self.bootstrap = on;
        Ok(())
    }

    pub(crate) fn add_to_join(&mut self, addresses: Vec<String>) -> Result<()> {
        self.ensure_not_running()?;
        self.join.extend(addresses);
        Ok(())
    }

    pub(crate) fn set_bind(&mut self, address: String) -> Result<()> {
        self.ensure_not_running()?;
        self.bind = Some(address);
        Ok(())
    }

    pub(crate) fn set_connect(&mut self, function: ConnectFn, arg: *mut c_void) -> Result<()> {
        self.ensure_not_running()?;
        self.connect = Some(Connect { function, arg });
        Ok(())
    }

    /// Returns a shared handle to the server's ID, which is 0 before the first start.
    pub(crate) fn id(&self) -> Arc<AtomicU64> {
        Arc::clone(&self.id)
    }

    pub(crate) fn tracer(&self) -> &Arc<Tracer> {
        &self.tracer
    }

    pub(crate) fn start(&mut self) -> Result<()> {
        self.ensure_not_running()?;
        let store = FileStore::new(self.dir.join("node-store"));
        let mut members = store.get().map_err(|why| error(why.to_string()))?;
        let found = read_info(&self.dir)?;
        if found.is_none() && (!members.is_empty() || (self.bootstrap && !self.join.is_empty())) {
            return Err(error(
                "a new server must not have a node-store, or both bootstrap and join",
            ));
        }
        let info = match &found {
            Some(info) => info.clone(),
            None => self.make_info()?,
        };
        let mut node = NodeObject::new(info.id, info.address.clone(), self.dir.clone());
        node.probe()?;
        node.bind(self.bind.as_deref().unwrap_or(&info.address))?;
        node.release_address_at_stop();
        node.set_dialer(self.connect.map(|c| Dialer::new(c.function, c.arg)))?;
        node.enable_role_management()?;
        node.start()?;
        self.id.store(info.id, Ordering::Relaxed);
        self.tracer.set_node(node.meter());

        let joins = info.id != BOOTSTRAP_ID && members.is_empty();
        let result = (|| {
            if found.is_none() {
                write_info(&self.dir, &info)
                    .map_err(|why| error(format!("cannot write server-info: {why}")))?;
            }
            if joins {
                members = join(&node.effective_dialer(), &info, &self.join)?;
            } else if members.is_empty() {
                members = vec![Member {
                    id: info.id,
                    address: info.address.clone(),
                    role: Role::Voter,
                }];
            }
            store
                .set(&members)
                .map_err(|why| error(format!("cannot write node-store: {why}")))
        })();
        if let Err(failure) = result {
            self.tracer.set_node(None);
            // Report why the start failed, even if stopping fails too.
            let _ = node.stop();
            self.stopped.push(node);
            return Err(failure);
        }
        let refresher = Refresher::start(node.effective_dialer(), store, info);
        self.running = Some(Running { node, refresher });
        Ok(())
    }

    pub(crate) fn handover(&self) -> Result<Handover> {
        match &self.running {
            Some(running) => running.node.handover(),
            None => Err(misuse("the server is not running")),
        }
    }

    pub(crate) fn stop(&mut self) -> Result<()> {
        let Some(mut running) = self.running.take() else {
            return Err(misuse("the server is not running"));
        };
        self.tracer.set_node(None);
        running.refresher.stop();
        let result = running.node.stop();
        self.stopped.push(running.node);
        result
    }

    /// Stops the server if it is running, and waits for calls to the application's connect function to return.
    pub(crate) fn destroy(mut self) {
        if self.running.is_some()
            && let Err(failure) = self.stop()
        {
            let id = self.id.load(Ordering::Relaxed);
            log::error!("server {id}: {}", failure.message);
        }
        for node in self.stopped {
            node.destroy();
        }
    }

    fn make_info(&self) -> Result<Info> {
        let address = match &self.address {
            Some(address) if !address.is_empty() && !address.contains('\n') => address.clone(),
            _ => return Err(misuse("a new server needs an address")),
        };
        let id = if self.bootstrap {
            BOOTSTRAP_ID
        } else {
            node_id::node_id(address.as_bytes(), wall_nanos())
        };
        Ok(Info { address, id })
    }

    /// Returns whether the server may have threads of its own.
    pub(crate) fn has_started(&self) -> bool {
        self.running.is_some() || !self.stopped.is_empty()
    }

    fn ensure_not_running(&self) -> Result<()> {
        match self.running {
            Some(_) => Err(misuse("not allowed while the server is running")),
            None => Ok(()),
        }
    }
}

/// Joins the cluster through one of these addresses. Returns its members.
fn join(dialer: &Arc<dyn Dial>, info: &Info, contacts: &[String]) -> Result<Vec<Member>> {
    let deadline = Instant::now() + JOIN_TIMEOUT;
    loop {
        match fetch(dialer, info, contacts, true) {
            Ok(members) => return Ok(members),
            Err(why) if Instant::now() + RETRY_DELAY > deadline => {
                return Err(error(format!("cannot join: {why}")));
            }
            Err(_) => thread::sleep(RETRY_DELAY),
        }
    }
}

/// Fetches the member list from the leader. With `add`, first adds this server if it is missing.
fn fetch(
    dialer: &Arc<dyn Dial>,
    info: &Info,
    contacts: &[String],
    add: bool,
) -> std::result::Result<Vec<Member>, client::Error> {
    let cluster = client::through(Arc::clone(dialer));
    let leader = find_leader(&cluster, contacts.iter().map(String::as_str))?.address;
    let members = cluster.members_at(&leader)?;
    if add && !members.iter().any(|member| member.id == info.id) {
        let (id, address) = (info.id, info.address.as_bytes());
        cluster.command_at(&leader, &Request::Add { id, address })?;
        return Ok(cluster.members_at(&leader)?);
    }
    Ok(members)
}

/// A background thread that refreshes the member list.
#[derive(Debug)]
struct Refresher {
    stop: Sender<()>,
    /// False once the server has stopped. The thread may still be blocked on a connection, but must not write the file,
    /// because the next start may be writing it.
    may_write: Arc<Mutex<bool>>,
}

impl Refresher {
    fn start(dialer: Arc<dyn Dial>, store: FileStore, info: Info) -> Refresher {
        let (stop, stopped) = mpsc::channel();
        let may_write = Arc::new(Mutex::new(true));
        let allowed = Arc::clone(&may_write);
        let run = move || {
            let mut pause = Duration::ZERO;
            // Only the first refresh may add this server. If it goes missing later, it was removed on purpose.
            let mut add = true;
            while let Err(RecvTimeoutError::Timeout) = stopped.recv_timeout(pause) {
                pause = match refresh(&dialer, &store, &info, add, &allowed) {
                    Ok(()) => {
                        add = false;
                        REFRESH_INTERVAL
                    }
                    Err(why) => {
                        log::debug!("server {}: cannot refresh the member list: {why}", info.id);
                        RETRY_DELAY
                    }
                };
            }
        };
        let spawned = named_thread("dq-refresh").spawn(run);
        if let Err(why) = spawned {
            log::warn!("cannot update the list of members: {why}");
        }
        Refresher { stop, may_write }
    }

    fn stop(&self) {
        // Fails only if the thread could not be started.
        let _ = self.stop.send(());
        let may_write = self.may_write.lock();
        *may_write.unwrap_or_else(PoisonError::into_inner) = false;
    }
}

fn refresh(
    dialer: &Arc<dyn Dial>,
    store: &FileStore,
    info: &Info,
    add: bool,
    may_write: &Mutex<bool>,
) -> std::result::Result<(), client::Error> {
    let known = store.get().map_err(client::Error::Store)?;
    let contacts: Vec<String> = known.into_iter().map(|member| member.address).collect();
    let members = fetch(dialer, info, &contacts, add)?;
    let may_write = dq_os::lock(may_write);
    if *may_write {
        store.set(&members).map_err(client::Error::Store)?;
    }
    Ok(())
}

const INFO: &str = "server-info";

fn read_info(dir: &Path) -> Result<Option<Info>> {
    let text = match fs::read_to_string(dir.join(INFO)) {
        Ok(text) if text.is_empty() => return Ok(None),
        Ok(text) => text,
        Err(why) if why.kind() == io::ErrorKind::NotFound => return Ok(None),
        Err(why) => return Err(error(format!("cannot read {INFO}: {why}"))),
    };
    let info = parse_info(&text).ok_or_else(|| error(format!("{INFO} is corrupt")))?;
    Ok(Some(info))
}

fn parse_info(text: &str) -> Option<Info> {
    let mut lines = text.strip_suffix('\n')?.split('\n');
    let (version, address, id) = (lines.next()?, lines.next()?, lines.next()?);
    let is_number = !id.is_empty() && id.bytes().all(|byte| byte.is_ascii_digit());
    if version != "v1" || address.is_empty() || !is_number || lines.next().is_some() {
        return None;
    }
    Some(Info {
        address: address.to_owned(),
        id: id.parse().ok().filter(|id| *id != 0)?,
    })
}

/// Writes the file atomically: after a crash it is complete or missing.
fn write_info(dir: &Path, info: &Info) -> io::Result<()> {
    let text = format!("v1\n{}\n{}\n", info.address, info.id);
    Replacement::write(&dir.join(INFO), text.as_bytes(), 0o666)?.commit()
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn server_info_round_trips() {
        let dir = tempfile::tempdir().unwrap();
        assert_eq!(read_info(dir.path()).unwrap(), None);
        let info = Info {
            address: "127.0.0.1:8888".to_owned(),
            id: BOOTSTRAP_ID,
        };
        write_info(dir.path(), &info).unwrap();
        let text = fs::read_to_string(dir.path().join(INFO)).unwrap();
        assert_eq!(text, "v1\n127.0.0.1:8888\n3297041220608546238\n");
        assert_eq!(read_info(dir.path()).unwrap(), Some(info));
    }

    #[test]
    fn corrupt_server_info_is_rejected() {
        for text in [
            "v1\n",
            "v2\na\n1\n",
            "v1\na\n1",
            "v1\na\n-1\n",
            "v1\na\n0\n",
            "v1\n\n1\n",
            "v1\na\n1\nmore\n",
            "v1\na\n99999999999999999999999\n",
        ] {
            assert_eq!(parse_info(text), None, "{text:?}");
        }
    }
}
