//! The callback of `dqlite_server_register_trace_callback`.
//!
//! ```text
//!   event loop ── Observer ──▶ backlog ──▶ thread "dq-trace" ──▶ the application's callback
//! ```
//!
//! The node only appends to the backlog, so a slow callback does not delay it. The observer and the thread exist only
//! while a running server has a callback. An application can therefore still daemonise before the start.
//!
//! The callback runs without any lock, and may call the library. So whoever waits for it must not hold the server's lock.

use std::collections::VecDeque;
use std::ffi::c_void;
use std::sync::{Arc, Condvar, Mutex, MutexGuard, PoisonError};
use std::thread::{self, ThreadId};

use dq_os::fork::Owner;
use dq_os::lock;
use dq_raft::RaftRole;
use dq_server::internals::threads::named_thread;
use dq_server::internals::{Meter, Observer, RaftState};

/// How many states wait for a slow callback. Beyond that, the oldest are dropped.
const BACKLOG_MAX: usize = 1024;

/// `struct dqlite_trace`.
#[repr(C)]
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub struct Trace {
    state: u64,
    term: u64,
    last_stored: u64,
    commit_index: u64,
    last_applied: u64,
    known_leader_id: u64,
    voted_for: u64,
}

impl Trace {
    fn of(raft: RaftState) -> Trace {
        Trace {
            state: match raft.role {
                None => 0,
                Some(RaftRole::Follower) => 1,
                Some(RaftRole::PreCandidate | RaftRole::Candidate) => 2,
                Some(RaftRole::Leader) => 3,
            },
            term: raft.term,
            last_stored: raft.stored,
            commit_index: raft.committed,
            last_applied: raft.applied,
            known_leader_id: raft.leader,
            voted_for: raft.vote,
        }
    }

    /// Returns all but the indexes.
    fn election(&self) -> [u64; 4] {
        [self.state, self.term, self.known_leader_id, self.voted_for]
    }
}

/// `dqlite_trace_cb`.
pub(crate) type TraceFn = unsafe extern "C" fn(data: *mut c_void, trace: *const Trace);

#[derive(Debug, Clone, Copy)]
pub(crate) struct Callback {
    pub(crate) function: TraceFn,
    pub(crate) data: *mut c_void,
}

// SAFETY: the header says that the function is called from another thread with this argument.
unsafe impl Send for Callback {}

/// The states that the callback has yet to get.
#[derive(Debug, Default)]
struct Backlog {
    waiting: VecDeque<Trace>,
    /// The newest state, which may have been delivered.
    last: Option<Trace>,
}

impl Backlog {
    /// Indexes move with every write, so a newer state replaces one that differs only in those.
    fn push(&mut self, trace: Trace) {
        // C dqlite has one state for both phases of an election.
        if self.last.replace(trace) == Some(trace) {
            return;
        }
        self.waiting
            .pop_back_if(|last| last.election() == trace.election());
        if self.waiting.len() == BACKLOG_MAX {
            self.waiting.pop_front();
        }
        self.waiting.push_back(trace);
    }
}

/// Passes the states of one server's nodes to its callback.
#[derive(Debug, Default)]
pub(crate) struct Tracer {
    state: Mutex<State>,
    changed: Condvar,
}

#[derive(Debug, Default)]
struct State {
    callback: Option<Callback>,
    /// The node, while the server runs.
    node: Option<Meter>,
    /// The server is being destroyed, and a call in progress cannot register another callback.
    is_closed: bool,
    /// Counts the changes of the fields above. Each change makes earlier states outdated.
    generation: u64,
    backlog: Backlog,
    is_calling: bool,
    thread: Option<ThreadId>,
}

impl State {
    /// Returns the callback, if it is to be called.
    fn active(&self) -> Option<Callback> {
        self.callback
            .filter(|_| self.node.is_some() && !self.is_closed)
    }
}

impl Tracer {
    pub(crate) fn set_callback(self: &Arc<Self>, callback: Option<Callback>) {
        self.change(|state| state.callback = callback);
    }

    pub(crate) fn set_node(self: &Arc<Self>, node: Option<Meter>) {
        self.change(|state| state.node = node);
    }

    /// Prevents all further calls.
    pub(crate) fn close(self: &Arc<Self>) {
        self.change(|state| state.is_closed = true);
    }

    /// Waits for the call in progress if the server has stopped or is being destroyed, unless this thread is making it.
    ///
    /// Removing a callback does not wait, as in C dqlite, so the caller may hold a lock that the callback takes.
    pub(crate) fn wait_for_last_call(&self) {
        let mut state = lock(&self.state);
        while state.is_calling
            && (state.node.is_none() || state.is_closed)
            && state.thread != Some(thread::current().id())
        {
            state = self.wait(state);
        }
    }

    fn change(self: &Arc<Self>, change: impl FnOnce(&mut State)) {
        let mut state = lock(&self.state);
        change(&mut state);
        state.generation += 1;
        state.backlog = Backlog::default();
        self.changed.notify_all();
        if state.active().is_some() && state.thread.is_none() {
            let tracer = Arc::clone(self);
            match named_thread("dq-trace").spawn(move || tracer.deliver()) {
                Ok(handle) => state.thread = Some(handle.thread().id()),
                Err(why) => log::warn!("cannot call the trace callback: {why}"),
            }
        }
        if let Some(node) = &state.node {
            node.observe(state.active().map(|_| self.observer(state.generation)));
        }
    }

    fn observer(self: &Arc<Self>, generation: u64) -> Observer {
        let tracer = Arc::clone(self);
        Observer::new(move |raft| {
            let mut state = lock(&tracer.state);
            if state.generation == generation {
                state.backlog.push(Trace::of(raft));
                tracer.changed.notify_all();
            }
        })
    }

    fn deliver(&self) {
        let process = Owner::this_process();
        let mut state = lock(&self.state);
        while let Some(callback) = state.active() {
            let Some(trace) = state.backlog.waiting.pop_front() else {
                state = self.wait(state);
                continue;
            };
            state.is_calling = true;
            drop(state);
            // SAFETY: the header says that the callback and its data stay valid until this call has been waited for.
            unsafe { (callback.function)(callback.data, &trace) };
            // If the callback has forked, the child has no node that could ever wake this thread.
            if process.forked_from().is_some() {
                return;
            }
            state = lock(&self.state);
            state.is_calling = false;
            self.changed.notify_all();
        }
        state.thread = None;
    }

    fn wait<'a>(&self, state: MutexGuard<'a, State>) -> MutexGuard<'a, State> {
        // Each change leaves the state consistent, so a poisoned lock is harmless.
        let woken = self.changed.wait(state);
        woken.unwrap_or_else(PoisonError::into_inner)
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    fn trace(role: RaftRole, term: u64, index: u64) -> Trace {
        Trace::of(RaftState {
            role: Some(role),
            term,
            stored: index,
            committed: index,
            applied: index,
            leader: 0,
            vote: 0,
        })
    }

    #[test]
    fn backlog_keeps_each_election_with_its_last_indexes() {
        let mut backlog = Backlog::default();
        for (role, term, index) in [
            (RaftRole::Follower, 1, 1),
            (RaftRole::Follower, 1, 2),
            (RaftRole::Candidate, 2, 2),
            (RaftRole::Leader, 2, 2),
            (RaftRole::Leader, 2, 3),
        ] {
            backlog.push(trace(role, term, index));
        }
        let waiting = backlog.waiting.iter();
        let kept = Vec::from_iter(waiting.map(|it| (it.state, it.term, it.commit_index)));
        assert_eq!(kept, [(1, 1, 2), (2, 2, 2), (3, 2, 3)]);
    }

    #[test]
    fn backlog_does_not_repeat_a_delivered_state() {
        let mut backlog = Backlog::default();
        backlog.push(trace(RaftRole::Candidate, 2, 1));
        backlog.waiting.clear();
        backlog.push(trace(RaftRole::PreCandidate, 2, 1));
        assert_eq!(backlog.waiting, []);
    }

    #[test]
    fn full_backlog_drops_the_oldest_states() {
        let mut backlog = Backlog::default();
        let terms = 0..2 * BACKLOG_MAX as u64;
        for term in terms.clone() {
            backlog.push(trace(RaftRole::Candidate, term, 1));
        }
        let kept = backlog.waiting.iter().map(|it| it.term);
        assert!(kept.eq(terms.skip(BACKLOG_MAX)));
    }
}
