//! The open connections: their limit, and how they end when the proxy stops.

use std::collections::BTreeMap;
use std::net::{Shutdown, SocketAddr, TcpStream};
use std::sync::atomic::{AtomicBool, Ordering::SeqCst};
use std::sync::{Arc, Condvar, Mutex, PoisonError};
use std::time::Duration;

use dq_os::lock;
use dq_server::internals::listener::{Network, PendingConnections};
use nix::sys::resource::{Resource, getrlimit, setrlimit};

/// The limit of a node.
const CONNECTIONS_MAX: u64 = 65_536;

/// A client's socket, its connection to the leader, and another while the outcome of a write is asked for.
const FILES_PER_CONNECTION: u64 = 3;

/// For the listener, the log, certificates and the search for the leader.
const FILES_RESERVED: u64 = 48;

/// A thread has two stacks with a guard page each, and connecting to the leader takes a second thread.
const MAPPINGS_PER_CONNECTION: u64 = 8;

/// How long the last connections get to tell their clients what became of their requests.
const FAREWELL_TIMEOUT: Duration = Duration::from_secs(2);

pub(super) struct Connections {
    limit: usize,
    open: Mutex<Open>,
    removed: Condvar,
    is_stopping: AtomicBool,
    is_out_of_time: AtomicBool,
}

#[derive(Default)]
struct Open {
    all: BTreeMap<u64, Arc<Connection>>,
    silent: PendingConnections<u64>,
    next_id: u64,
    is_full: bool,
}

pub(super) struct Connection {
    id: u64,
    network: Network,
    pub(super) socket: TcpStream,
    /// It has neither a request nor a transaction.
    is_idle: AtomicBool,
}

impl Connections {
    pub(super) fn new() -> Connections {
        Connections {
            limit: limit(),
            open: Mutex::default(),
            removed: Condvar::new(),
            is_stopping: AtomicBool::new(false),
            is_out_of_time: AtomicBool::new(false),
        }
    }

    /// Adds a connection, unless it has to be closed. At the limit, it takes the place of one that has sent nothing.
    pub(super) fn admit(&self, socket: TcpStream, origin: SocketAddr) -> Option<Arc<Connection>> {
        let mut open = lock(&self.open);
        if self.is_stopping() {
            return None;
        }
        let is_full = open.all.len() >= self.limit;
        if !std::mem::replace(&mut open.is_full, is_full) && is_full {
            let limit = self.limit;
            log::warn!(
                "limit of {limit} connections reached: closing silent ones, or refusing new ones"
            );
        }
        if is_full {
            let id = open.silent.first_to_close()?;
            open.remove(id)?.end_input();
        }
        let connection = Arc::new(Connection {
            id: open.next_id,
            network: origin.ip().into(),
            socket,
            is_idle: AtomicBool::new(true),
        });
        open.next_id += 1;
        open.silent.insert(connection.network, connection.id);
        open.all.insert(connection.id, Arc::clone(&connection));
        Some(connection)
    }

    /// Notes that a client has sent something. Returns false if it has been evicted just before.
    pub(super) fn keep(&self, connection: &Connection) -> bool {
        let mut open = lock(&self.open);
        open.silent.remove(connection.network, connection.id);
        open.all.contains_key(&connection.id)
    }

    pub(super) fn remove(&self, connection: &Connection) {
        lock(&self.open).remove(connection.id);
        self.removed.notify_all();
    }

    /// Returns whether connections have to end once they are outside a transaction.
    pub(super) fn is_stopping(&self) -> bool {
        self.is_stopping.load(SeqCst)
    }

    /// Returns whether connections have to end now.
    pub(super) fn is_out_of_time(&self) -> bool {
        self.is_out_of_time.load(SeqCst)
    }

    /// Ends the idle connections. One that becomes idle later sees the flag.
    pub(super) fn begin_stopping(&self) {
        self.is_stopping.store(true, SeqCst);
        let open = lock(&self.open);
        let idle = open.all.values().filter(|it| it.is_idle.load(SeqCst));
        idle.for_each(|connection| connection.end_input());
    }

    /// Waits for the other connections to end, and ends those that remain after `timeout`.
    pub(super) fn drain(&self, timeout: Duration) {
        let wait = |timeout| {
            let remain = |open: &mut Open| !open.all.is_empty();
            let waited = (self.removed).wait_timeout_while(lock(&self.open), timeout, remain);
            waited.unwrap_or_else(PoisonError::into_inner).0
        };
        let open = wait(timeout);
        self.is_out_of_time.store(true, SeqCst);
        open.all.values().for_each(|it| it.end_input());
        drop(open);
        drop(wait(FAREWELL_TIMEOUT));
    }
}

impl Open {
    fn remove(&mut self, id: u64) -> Option<Arc<Connection>> {
        let connection = self.all.remove(&id)?;
        self.silent.remove(connection.network, id);
        Some(connection)
    }
}

impl Connection {
    pub(super) fn set_idle(&self, is_idle: bool) {
        self.is_idle.store(is_idle, SeqCst);
    }

    /// Makes its thread see the end of the stream. A request that has already arrived can still be answered.
    fn end_input(&self) {
        // This fails only if the connection has ended already.
        let _ = self.socket.shutdown(Shutdown::Read);
    }
}

/// Raises the soft limit on open files, and returns how many connections fit into that and into the kernel's limit on
/// memory mappings. Beyond the latter, starting a thread would abort the process.
fn limit() -> usize {
    let needed = FILES_RESERVED + CONNECTIONS_MAX * FILES_PER_CONNECTION;
    let (soft, hard) = getrlimit(Resource::RLIMIT_NOFILE).unwrap_or((needed, needed));
    let raised = needed.min(hard).max(soft);
    let files = setrlimit(Resource::RLIMIT_NOFILE, raised, hard).map_or(soft, |()| raised);
    let mappings = std::fs::read_to_string("/proc/sys/vm/max_map_count").ok();
    let mappings = mappings.and_then(|text| text.trim().parse::<u64>().ok());
    let threads = mappings.map_or(u64::MAX, |it| it / MAPPINGS_PER_CONNECTION * 15 / 16);
    let sockets = files.saturating_sub(FILES_RESERVED) / FILES_PER_CONNECTION;
    sockets.min(threads).clamp(1, CONNECTIONS_MAX) as usize
}
