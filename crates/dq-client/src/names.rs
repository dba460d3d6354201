//! Looks up host names, and keeps the last good answer for each, because a name server can be lost together with a leader.
//!
//! ```text
//!   every connection starts a lookup, or joins the one that is running
//!        ├── answered within 50 ms ─────────────> those addresses
//!        ├── an answer of the last 2 s ─────────> those addresses
//!        ├── an older one, if the caller agrees ─> those addresses, marked as old
//!        └── otherwise the caller waits for the lookup
//! ```
//!
//! That wait ends at the deadline only for callers that try all members side by side, again and again, like the search for the
//! leader. Any other caller is *patient*, or it would never connect on a machine where each lookup outlasts its timeout.
//!
//! An old address may have passed to another cluster, so whoever accepts one has to check whom it has reached.
//!
//! `getaddrinfo` has no timeout and cannot be cancelled, so it runs on other threads. Those exist only while there are
//! lookups to do. There is no timer either: nodes and clients call [`Names::look_ahead`] as they work.

use std::collections::{BTreeMap, VecDeque};
use std::io;
use std::net::{IpAddr, SocketAddr, ToSocketAddrs};
use std::sync::{Arc, Condvar, Mutex, MutexGuard, PoisonError, Weak};
use std::time::{Duration, Instant};

use dq_os::fork::Owner;
use dq_os::lock;

/// Port for addresses without one.
const DEFAULT_PORT: u16 = 8080;

/// How long a lookup may hold up the connections that could do without it. A healthy name server is faster.
const GRACE: Duration = Duration::from_millis(50);

/// How long an answer counts as current. That lets the next attempt succeed if every lookup outlasts the timeout.
const CURRENT_FOR: Duration = Duration::from_secs(2);

/// A lookup that takes this long is logged. It has probably lost a packet.
const SLOW: Duration = Duration::from_secs(1);

/// How often each member is looked up ahead of need. In a large cluster, the lookups are at least `SPACING` apart on average.
/// Clients ask less often, since there may be any number of them.
const REFRESH: Duration = Duration::from_secs(5);
const CLIENT_REFRESH: Duration = Duration::from_secs(30);
const SPACING: Duration = Duration::from_millis(500);

/// How soon a failed lookup is repeated: by a node ahead of need, and while a connection is waiting for an old address.
const RETRY_AHEAD: Duration = Duration::from_secs(1);
const RETRY: Duration = Duration::from_millis(100);

const THREADS_MAX: usize = 16;
const NAMES_MAX: usize = 1024;

const NO_RESPONSE: &str = "the name server does not respond";

type LookUp = dyn Fn(&str) -> io::Result<Vec<SocketAddr>> + Send + Sync;

/// The host names of a node, or of the clients that share a [`Config`](crate::Config). Clones share their answers.
#[derive(Clone)]
pub struct Names {
    shared: Arc<Shared>,
    /// A caller that has no address waits for the system's resolver, beyond its deadline.
    is_patient: bool,
}

/// Whether a caller can use addresses that the name server has not confirmed.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
#[non_exhaustive]
pub enum OldAddresses {
    /// It cannot tell its own cluster from another.
    Refuse,
    /// It checks whom it has reached.
    Accept,
}

/// The addresses to connect to.
#[derive(Debug)]
pub(crate) struct Answer {
    pub(crate) addresses: Vec<SocketAddr>,
    /// They are from an earlier lookup, so a later one may still replace them.
    pub(crate) is_provisional: bool,
    /// They are not current either.
    pub(crate) is_old: bool,
}

struct Shared {
    table: Mutex<Table>,
    finished: Condvar,
    look_up: Arc<LookUp>,
    /// A node also warns of names that have never resolved. A client leaves those to its errors.
    is_of_node: bool,
}

#[derive(Default)]
struct Table {
    entries: BTreeMap<String, Entry>,
    /// The lookups that wait for a thread.
    queue: VecDeque<String>,
    threads: usize,
    /// The process that has those threads. A forked child does not.
    process: Owner,
}

struct Entry {
    /// The last good answer. Empty if there has been none.
    addresses: Vec<SocketAddr>,
    /// The address that the last connection attempt has reached, if any.
    reached: Option<SocketAddr>,
    /// Why the last lookup failed, if it did.
    failure: Option<(io::ErrorKind, String)>,
    /// When the running lookup was asked for.
    pending: Option<Instant>,
    /// When the last lookup ended, or else when the entry was made.
    ended: Instant,
    /// The number of lookups that have ended.
    lookups: u64,
    is_logged: bool,
    /// The last lookup was made just ahead of a connection, which then needs none of its own.
    is_prepared: bool,
}

impl Default for Names {
    fn default() -> Names {
        Names::with(Arc::new(ask_system), false)
    }
}

impl std::fmt::Debug for Names {
    fn fmt(&self, f: &mut std::fmt::Formatter<'_>) -> std::fmt::Result {
        f.debug_struct("Names").finish_non_exhaustive()
    }
}

impl Names {
    /// Returns an empty set of names that logs every name whose lookups fail.
    pub fn of_node() -> Names {
        Names::with(Arc::new(ask_system), true)
    }

    /// Returns an empty set of names whose lookups do not count against timeouts. This is for commands with short timeouts of
    /// their own, which must work on a machine where every lookup takes seconds.
    pub fn patient() -> Names {
        Names::default().patiently()
    }

    /// Returns a [patient](Names::patient) clone of these names.
    pub(crate) fn patiently(&self) -> Names {
        Names {
            is_patient: true,
            ..self.clone()
        }
    }

    pub(crate) fn with(look_up: Arc<LookUp>, is_of_node: bool) -> Names {
        let shared = Shared {
            table: Mutex::default(),
            finished: Condvar::new(),
            look_up,
            is_of_node,
        };
        Names {
            shared: Arc::new(shared),
            is_patient: false,
        }
    }

    /// Returns the deadline for what follows a lookup, given the one that was set before it.
    pub(crate) fn deadline_after_lookup(&self, before: Instant, timeout: Duration) -> Instant {
        if self.is_patient {
            crate::leader::deadline(timeout)
        } else {
            before
        }
    }

    /// Starts the lookups that are due for these members. It does not wait for them.
    pub fn look_ahead<'a>(&self, members: impl IntoIterator<Item = &'a str>) {
        let names = Vec::from_iter(members.into_iter().filter(|it| is_name(it)));
        let spaced = SPACING * names.len().min(NAMES_MAX) as u32;
        let (refresh, retry) = if self.shared.is_of_node {
            (REFRESH.max(spaced), RETRY_AHEAD)
        } else {
            (CLIENT_REFRESH.max(spaced), CLIENT_REFRESH.max(spaced))
        };
        for name in names {
            let mut table = self.table();
            let is_due = table.entries.get(name).is_none_or(|entry| {
                let has_failed = entry.failure.is_some();
                entry.ended.elapsed() >= if has_failed { retry } else { refresh }
            });
            if is_due {
                self.start(&mut table, name);
            }
            self.shared.log_trouble(table, name);
        }
    }

    /// Returns the IP addresses of `address`.
    ///
    /// # Errors
    /// The lookup has failed or has not ended by the deadline, and no earlier answer can stand in for it.
    pub(crate) fn resolve(
        &self,
        address: &str,
        deadline: Instant,
        old: OldAddresses,
    ) -> io::Result<Answer> {
        if let Some(literal) = literal(address) {
            return Ok(Answer {
                addresses: vec![literal],
                is_provisional: false,
                is_old: false,
            });
        }
        // Most of a short timeout is left for the connection.
        let grace = GRACE.min(deadline.saturating_duration_since(Instant::now()) / 4);
        let mut table = self.table();
        let entry = table.entries.get_mut(address);
        let before = match entry.filter(|it| it.is_prepared && it.is_current()) {
            Some(entry) => {
                entry.is_prepared = false;
                entry.lookups
            }
            None => self.start(&mut table, address),
        };
        let answer = loop {
            let Some(entry) = table.entries.get(address) else {
                break Err(failure(address, io::ErrorKind::Other, "too many lookups"));
            };
            let (now, is_old) = (Instant::now(), !entry.is_current());
            let is_usable = !entry.addresses.is_empty() && (!is_old || old == OldAddresses::Accept);
            let pending = entry.pending.filter(|_| entry.lookups == before);
            let until = match pending {
                Some(since) if is_usable => since + grace,
                Some(_) if self.is_patient => now + SLOW,
                Some(_) => deadline,
                None => now,
            };
            if now < until {
                let waited = self.shared.finished.wait_timeout(table, until - now);
                table = waited.unwrap_or_else(PoisonError::into_inner).0;
            } else if is_usable {
                break Ok(Answer {
                    addresses: entry.addresses.clone(),
                    is_provisional: pending.is_some() || is_old,
                    is_old,
                });
            } else {
                break Err(entry.error(address));
            }
        };
        self.shared.log_trouble(table, address);
        answer
    }

    /// Returns whether a name no longer has the addresses of a provisional answer, and keeps asking until that is known.
    pub(crate) fn has_moved(&self, name: &str, from: &[SocketAddr]) -> bool {
        let mut table = self.table();
        let Some(entry) = table.entries.get(name) else {
            return false;
        };
        let now = &entry.addresses;
        let is_same = now.len() == from.len() && now.iter().all(|it| from.contains(it));
        if entry.failure.is_some() && entry.ended.elapsed() >= RETRY {
            self.start(&mut table, name);
        }
        !is_same
    }

    /// Returns the last good answer for a name, without a lookup.
    pub(crate) fn known(&self, name: &str) -> Vec<SocketAddr> {
        let table = self.table();
        let entry = table.entries.get(name);
        entry.map(|it| it.addresses.clone()).unwrap_or_default()
    }

    /// Returns the last good answer for an address. If there is none, it waits for a lookup, but never beyond the deadline.
    pub(crate) fn known_by(&self, address: &str, deadline: Instant) -> Option<Vec<SocketAddr>> {
        let known = Some(self.known(address)).filter(|it| !it.is_empty());
        let impatient = Names {
            is_patient: false,
            ..self.clone()
        };
        let answer = || impatient.resolve(address, deadline, OldAddresses::Accept);
        known.or_else(|| Some(answer().ok()?.addresses))
    }

    /// Looks up a name that has had an answer, and returns whether only that old one is left, as after a container has stopped.
    pub(crate) fn is_unconfirmed(&self, name: &str) -> bool {
        let answer = || self.resolve(name, crate::leader::deadline(SLOW), OldAddresses::Accept);
        let is_unconfirmed = !self.known(name).is_empty() && answer().is_ok_and(|it| it.is_old);
        if let Some(entry) = self.table().entries.get_mut(name) {
            entry.is_prepared = !is_unconfirmed;
        }
        is_unconfirmed
    }

    /// Records which of a name's addresses a connection has reached, and returns the one before.
    pub(crate) fn replace_reached(
        &self,
        name: &str,
        reached: Option<SocketAddr>,
    ) -> Option<SocketAddr> {
        std::mem::replace(&mut self.table().entries.get_mut(name)?.reached, reached)
    }

    /// Says what is wrong with the lookups of a name, if anything.
    pub(crate) fn trouble(&self, name: &str) -> Option<String> {
        let table = self.table();
        let entry = table.entries.get(name)?;
        (entry.is_failing(GRACE)).then(|| entry.error(name).to_string())
    }

    fn table(&self) -> MutexGuard<'_, Table> {
        let mut table = lock(&self.shared.table);
        if table.process.forked_from().is_some() {
            table.process.release();
            table.threads = 0;
            table.queue.clear();
            table.entries.values_mut().for_each(|it| it.pending = None);
        }
        table
    }

    /// Starts a lookup unless one is running, and returns how many have ended before it.
    fn start(&self, table: &mut Table, name: &str) -> u64 {
        let Some(entry) = table.entry(name) else {
            return 0;
        };
        let before = entry.lookups;
        if entry.pending.is_some() {
            return before;
        }
        entry.pending = Some(Instant::now());
        table.process.claim();
        if table.threads < THREADS_MAX {
            let (shared, first) = (Arc::downgrade(&self.shared), name.to_owned());
            let look_up = Arc::clone(&self.shared.look_up);
            match dq_os::signals::spawn("dq-lookup", move || work(&shared, &*look_up, first)) {
                Ok(()) => table.threads += 1,
                Err(error) => {
                    let error = io::Error::other(format!("cannot start a thread: {error}"));
                    table.finish(name, Err(error));
                }
            }
        } else {
            table.queue.push_back(name.to_owned());
        }
        before
    }
}

/// Looks up `name`, and then those in the queue, unless their owner has gone.
fn work(shared: &Weak<Shared>, look_up: &LookUp, name: String) {
    reset_resolver();
    let mut next = Some(name);
    while let Some(name) = next {
        let result = look_up(&name);
        let Some(shared) = shared.upgrade() else {
            return;
        };
        let mut table = lock(&shared.table);
        let has_recovered = table.finish(&name, result);
        next = table.queue.pop_front();
        table.threads -= usize::from(next.is_none());
        shared.finished.notify_all();
        shared.log_trouble(table, &name);
        if has_recovered {
            log::info!("{name} can be looked up again");
        }
    }
}

impl Shared {
    /// Warns once per outage. It releases the table first, since the application's logger may block.
    fn log_trouble(&self, mut table: MutexGuard<'_, Table>, name: &str) {
        let Some(entry) = table.entries.get_mut(name) else {
            return;
        };
        let last = entry.addresses.first().map(SocketAddr::ip);
        if entry.is_logged || !entry.is_failing(SLOW) || last.is_none() && !self.is_of_node {
            return;
        }
        entry.is_logged = true;
        let error = entry.error(name);
        drop(table);
        match last {
            Some(ip) => log::warn!("{error}; its last known address is {ip}"),
            None => log::warn!("{error}"),
        }
    }
}

impl Table {
    /// Returns the entry of a name. A new one may replace the least recently used, but not one that is being looked up.
    fn entry(&mut self, name: &str) -> Option<&mut Entry> {
        if !self.entries.contains_key(name) {
            if self.entries.len() >= NAMES_MAX {
                let idle = self.entries.iter().filter(|(_, it)| it.pending.is_none());
                let oldest = idle.min_by_key(|(_, it)| it.ended)?.0.clone();
                self.entries.remove(&oldest);
            }
            let entry = Entry {
                addresses: Vec::new(),
                reached: None,
                failure: None,
                pending: None,
                ended: Instant::now(),
                lookups: 0,
                is_logged: false,
                is_prepared: false,
            };
            self.entries.insert(name.to_owned(), entry);
        }
        self.entries.get_mut(name)
    }

    /// Records the result of a lookup, and returns whether it ends an outage that has been logged.
    fn finish(&mut self, name: &str, result: io::Result<Vec<SocketAddr>>) -> bool {
        let Some(entry) = self.entries.get_mut(name) else {
            return false;
        };
        let was_quick = entry.pending.take().is_some_and(|it| it.elapsed() < SLOW);
        (entry.ended, entry.lookups) = (Instant::now(), entry.lookups + 1);
        match result {
            Ok(addresses) if addresses.is_empty() => {
                entry.failure = Some((io::ErrorKind::NotFound, "it has no address".to_owned()));
            }
            Ok(addresses) => (entry.addresses, entry.failure) = (addresses, None),
            Err(error) => entry.failure = Some((error.kind(), error.to_string())),
        }
        entry.failure.is_none() && was_quick && std::mem::take(&mut entry.is_logged)
    }
}

impl Entry {
    fn is_current(&self) -> bool {
        self.failure.is_none() && self.ended.elapsed() < CURRENT_FOR
    }

    fn is_failing(&self, patience: Duration) -> bool {
        self.failure.is_some() || self.pending.is_some_and(|it| it.elapsed() >= patience)
    }

    fn error(&self, name: &str) -> io::Error {
        match &self.failure {
            Some((kind, why)) => failure(name, *kind, why),
            // With `TimedOut`, callers would drop the text, and blame the server.
            None => failure(name, io::ErrorKind::Other, NO_RESPONSE),
        }
    }
}

fn failure(name: &str, kind: io::ErrorKind, why: &str) -> io::Error {
    io::Error::new(kind, format!("cannot look up {name}: {why}"))
}

/// Returns whether an address has a host name that needs a lookup.
pub(crate) fn is_name(address: &str) -> bool {
    !address.starts_with('@') && literal(address).is_none() && pinned(address).is_none()
}

/// Splits a result of [`Names::endpoints`] into the name and the IP address.
pub(crate) fn pinned(address: &str) -> Option<(&str, SocketAddr)> {
    let (name, endpoint) = address.strip_suffix(')')?.rsplit_once(" (")?;
    Some((name, endpoint.parse().ok()?))
}

/// Parses an IP address, with or without a port.
fn literal(address: &str) -> Option<SocketAddr> {
    let without_port = || {
        Some(SocketAddr::new(
            address.parse::<IpAddr>().ok()?,
            DEFAULT_PORT,
        ))
    };
    address.parse().ok().or_else(without_port)
}

/// In a forked child, a new thread can inherit glibc's resolver from a lookup that was running in the parent. All children
/// would share its socket, and take each other's answers.
fn reset_resolver() {
    #[cfg(all(target_os = "linux", target_env = "gnu"))]
    #[allow(unsafe_code, reason = "no crate wraps it")]
    // SAFETY: it takes no arguments, and only changes the state of this thread.
    unsafe {
        nix::libc::res_init();
    }
}

fn ask_system(address: &str) -> io::Result<Vec<SocketAddr>> {
    match address.to_socket_addrs() {
        Ok(resolved) => Ok(resolved.collect()),
        // The address has no port. If it is invalid, the second call returns the error.
        Err(error) if error.kind() == io::ErrorKind::InvalidInput => {
            Ok((address, DEFAULT_PORT).to_socket_addrs()?.collect())
        }
        Err(error) => Err(error),
    }
}

#[cfg(test)]
pub(crate) mod tests {
    use std::sync::mpsc::{self, Sender};

    use super::OldAddresses::{Accept, Refuse};
    use super::*;
    use crate::leader::deadline;

    pub(crate) const TIMEOUT: Duration = Duration::from_secs(120);

    /// Returns names whose lookups each wait for an address, or for `None` to fail.
    pub(crate) fn scripted() -> (Names, Sender<Option<SocketAddr>>) {
        let (answer, answers) = mpsc::channel::<Option<SocketAddr>>();
        let answers = Mutex::new(answers);
        let look_up = move |_: &str| match lock(&answers).recv() {
            Ok(Some(address)) => Ok(vec![address]),
            _ => Err(io::Error::other("no such name")),
        };
        (Names::with(Arc::new(look_up), false), answer)
    }

    #[test]
    fn system_resolves_names_and_the_default_port() {
        let resolve = |address| Names::default().resolve(address, deadline(TIMEOUT), Refuse);
        let is_local = |a: &SocketAddr| a.ip().is_loopback() && a.port() == 9000;
        let resolved = resolve("localhost:9000").expect("resolves").addresses;
        assert!(resolved.iter().all(is_local));
        for (host, want) in [("127.0.0.1", "127.0.0.1:8080"), ("::1", "[::1]:8080")] {
            let want = want.parse().expect("an address");
            assert_eq!(resolve(host).expect("resolves").addresses, [want]);
        }
        assert!(resolve("127.0.0.1:99999").is_err());
    }

    #[test]
    fn old_address_is_only_for_callers_that_accept_it() {
        let (names, answer) = scripted();
        let resolve = |old| names.resolve("db:1", deadline(TIMEOUT), old);
        let address = literal("127.0.0.1:1");
        answer.send(address).expect("sent");
        assert!(!resolve(Accept).expect("answered").is_old);
        lock(&names.shared.table)
            .entries
            .get_mut("db:1")
            .unwrap()
            .ended -= CURRENT_FOR;

        // First the lookup hangs, and then it fails.
        let old = resolve(Accept).expect("remembered");
        assert!(old.is_old && old.addresses.first() == address.as_ref());
        let error = names.resolve("db:1", deadline(GRACE), Refuse).unwrap_err();
        assert_eq!(
            error.to_string(),
            format!("cannot look up db:1: {NO_RESPONSE}")
        );
        drop(answer);
        let error = resolve(Refuse).unwrap_err();
        assert_eq!(error.to_string(), "cannot look up db:1: no such name");
        assert!(resolve(Accept).expect("remembered").is_old);
    }

    #[test]
    fn threads_and_names_are_bounded_and_end_with_their_owner() {
        let (names, answer) = scripted();
        let all = Vec::from_iter((0..2 * NAMES_MAX).map(|it| format!("db{it}:1")));
        names.look_ahead(all.iter().map(String::as_str));
        let look_up = Arc::downgrade(&names.shared.look_up);
        assert_eq!(look_up.strong_count(), 1 + THREADS_MAX);
        assert_eq!(names.table().entries.len(), NAMES_MAX);
        drop(names);
        // Only the lookups that have begun get an answer. A thread that took another would never end.
        (0..THREADS_MAX).for_each(|_| answer.send(None).expect("sent"));
        let until = deadline(TIMEOUT);
        while look_up.strong_count() > 0 {
            assert!(Instant::now() < until);
            std::thread::sleep(Duration::from_millis(1));
        }
    }
}
