//! The threads of a node.

use std::io;
use std::sync::{Mutex, MutexGuard, PoisonError};
use std::thread::{self, Builder, JoinHandle};

use super::mailbox::{Mail, Mailbox};

/// Stack of a thread, bytes: that of the threads of C programs. Functions of the embedding program run there: it
/// connects to other nodes, extends SQL, and takes log messages.
pub const STACK_BYTES: usize = 8 << 20;

/// Returns the settings of a thread with this name.
pub fn named_thread(name: &str) -> Builder {
    let thread = Builder::new().name(name.to_owned());
    thread.stack_size(STACK_BYTES)
}

/// Starts a thread of this name. If it panics, it ends the node: the event loop would wait for its report forever.
///
/// # Errors
/// The system has no room for another thread.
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

/// Works on all items at once, each on a thread of this name. `None` for those whose thread does not start, or panics.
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

/// Locks a mutex, also after a thread has panicked with it.
pub(crate) fn lock<T>(mutex: &Mutex<T>) -> MutexGuard<'_, T> {
    mutex.lock().unwrap_or_else(PoisonError::into_inner)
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
    fn a_panic_of_a_thread_ends_the_node() {
        let (mailbox, mail) = Mailbox::detached();
        let sound = spawn("dq-sound", &mailbox, || 7).expect("a thread");
        assert_eq!(sound.join().expect("no panic"), 7);
        let failing = spawn("dq-failing", &mailbox, || panic!("on purpose")).expect("a thread");
        assert!(failing.join().is_err());
        let reports: Vec<Mail> = mail.try_iter().collect();
        assert!(
            matches!(&reports[..], [Mail::Refused(why)] if why.contains("dq-failing")),
            "{reports:?}"
        );
    }
}
