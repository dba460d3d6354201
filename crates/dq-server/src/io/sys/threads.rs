//! Helpers for spawning a node's threads.

use std::io;
use std::thread::{self, Builder, JoinHandle};

use crate::io::mailbox::{Mail, Mailbox};

/// The stack size of each thread, matching the default for C programs. The host application's dialer, SQL functions and
/// logger run on these threads.
pub const STACK_BYTES: usize = 8 << 20;

/// Returns a thread builder with this name.
pub fn named_thread(name: &str) -> Builder {
    let thread = Builder::new().name(name.to_owned());
    thread.stack_size(STACK_BYTES)
}

/// Spawns a named thread. A panic on it stops the node, since the event loop would otherwise wait for its report
/// forever.
///
/// # Errors
/// The OS cannot create another thread.
pub fn spawn<T: Send + 'static>(
    name: &str,
    mailbox: &Mailbox,
    work: impl FnOnce() -> T + Send + 'static,
) -> io::Result<JoinHandle<T>> {
    let panicking = Panicking {
        name: name.to_owned(),
        mailbox: mailbox.clone(),
    };
    named_thread(name).spawn(move || {
        let _panicking = panicking;
        work()
    })
}

/// Processes all items concurrently, one named thread each. An item's result is `None` if its thread fails to start or
/// panics.
pub(crate) fn map<I: Sync, T: Send>(
    name: &str,
    items: &[I],
    work: impl Fn(&I) -> Option<T> + Sync,
) -> Vec<Option<T>> {
    let work = &work;
    thread::scope(|scope| {
        let start = |item| named_thread(name).spawn_scoped(scope, move || work(item));
        let threads: Vec<_> = items.iter().map(start).collect();
        let threads = threads.into_iter();
        threads.map(|thread| thread.ok()?.join().ok()?).collect()
    })
}

struct Panicking {
    name: String,
    mailbox: Mailbox,
}

impl Drop for Panicking {
    fn drop(&mut self) {
        if thread::panicking() {
            let why = format!("the thread {} panicked", self.name);
            self.mailbox.send(Mail::Refused(why));
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn thread_panic_stops_the_node() {
        let (mailbox, mail) = Mailbox::detached();
        let healthy = spawn("dq-healthy", &mailbox, || 7).expect("a thread");
        assert_eq!(healthy.join().expect("no panic"), 7);
        let failing = spawn("dq-failing", &mailbox, || panic!("on purpose")).expect("a thread");
        assert!(failing.join().is_err());
        let reports: Vec<Mail> = mail.try_iter().collect();
        assert!(
            matches!(&reports[..], [Mail::Refused(why)] if why.contains("dq-failing")),
            "{reports:?}"
        );
    }
}
