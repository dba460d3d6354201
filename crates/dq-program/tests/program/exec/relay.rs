//! A relay in front of a node, which can make it lag or seem older, delay a commit, or lose a message.

use std::io;
use std::sync::atomic::{AtomicBool, Ordering::SeqCst};
use std::sync::{Arc, Mutex};
use std::thread;
use std::time::Duration;

use dq_blackbox::proxy::{Link, Proxy};
use dq_blackbox::servers::Options;
use dq_blackbox::wire::Frame;
use dq_wire::pages::message_type;
use dq_wire::receipts::RESOLVE;

#[derive(Default)]
pub(crate) struct Relay {
    /// Raft's messages are held back. Clients still get through.
    pub(super) lags: AtomicBool,
    /// A COMMIT is held back.
    pub(super) delays_commit: AtomicBool,
    /// A COMMIT has arrived, and has not been passed on yet.
    pub(super) has_commit: AtomicBool,
    /// The type of each message that a client has sent.
    pub(super) kinds: Mutex<Vec<u8>>,
    /// Each request takes half a second.
    pub(crate) is_slow: AtomicBool,
    /// The next write that asks for a receipt is lost, with its connection.
    pub(crate) loses_write: AtomicBool,
    /// The response to the next such write is lost, with its connection.
    pub(crate) loses_response: AtomicBool,
    /// A request that contains the first of these texts is lost, with its connection. Then the next text applies.
    pub(crate) loses_texts: Mutex<Vec<&'static str>>,
    /// A RESOLVE is dropped, and its connection stays open.
    pub(crate) ignores_resolve: AtomicBool,
    /// That has happened.
    pub(crate) has_ignored_resolve: AtomicBool,
    /// The next RESOLVE is the last request to get through.
    pub(crate) ends_after_resolve: AtomicBool,
    /// That has happened.
    pub(crate) has_ended: AtomicBool,
}

impl Relay {
    /// Starts a relay, and changes a server's options so that it is reached through the relay.
    pub(crate) fn in_front_of(options: Options) -> (Arc<Relay>, Options) {
        let relay = Arc::new(Relay::default());
        let shared = Arc::clone(&relay);
        let proxy = Proxy::start(move |link| {
            link.for_each_request(|request| shared.forward(link, request))?;
            link.forward_bytes(|_| hold_while(&shared.lags))
        });
        (relay, proxy.in_front_of(options))
    }

    fn forward(&self, link: &Link, request: &Frame) -> io::Result<()> {
        (self.kinds.lock().expect("not poisoned")).push(request.header.kind);
        if self.is_slow.load(SeqCst) {
            thread::sleep(Duration::from_millis(500));
        }
        if request.header.kind == RESOLVE && self.ignores_resolve.load(SeqCst) {
            self.has_ignored_resolve.store(true, SeqCst);
            return Ok(());
        }
        let is_last = request.header.kind == RESOLVE && self.ends_after_resolve.load(SeqCst);
        if self.has_ended.fetch_or(is_last, SeqCst) {
            return Err(io::ErrorKind::ConnectionAborted.into());
        }
        let mut texts = self.loses_texts.lock().expect("not poisoned");
        if let Some(text) = texts.first()
            && String::from_utf8_lossy(&request.body).contains(text)
        {
            texts.remove(0);
            return Err(io::ErrorKind::ConnectionAborted.into());
        }
        drop(texts);
        if request.header.extra != 0 {
            if self.loses_write.swap(false, SeqCst) {
                return Err(io::ErrorKind::ConnectionAborted.into());
            }
            let is_lost = self.loses_response.swap(false, SeqCst);
            link.loses_response.store(is_lost, SeqCst);
        }
        let is_commit = request.header.kind == message_type::COMMIT;
        if is_commit {
            self.has_commit.store(true, SeqCst);
            hold_while(&self.delays_commit);
        }
        link.send(&request.to_bytes())?;
        self.has_commit.fetch_and(!is_commit, SeqCst);
        Ok(())
    }
}

fn hold_while(flag: &AtomicBool) {
    while flag.load(SeqCst) {
        thread::sleep(Duration::from_millis(10));
    }
}
