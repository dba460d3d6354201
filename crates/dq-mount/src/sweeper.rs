//! Makes the kernel drop the views that are not in use. Their names never recur, so it would otherwise cache ten inodes
//! for each connection until memory runs short.
//!
//! This changes no name's meaning: the kernel looks it up again if a program still has the path.

use std::collections::BTreeSet;
use std::sync::{Arc, OnceLock, mpsc};
use std::time::Duration;
use std::{io, thread};

use fuser::Notifier;

use crate::inode::{Node, ViewId};

/// The time for a program to finish its call. The kernel would keep an inode that is still in use.
const DELAY: Duration = Duration::from_millis(50);

pub(crate) struct Sweeper(mpsc::Sender<ViewId>);

impl Sweeper {
    /// Starts its thread. A notification waits for the requests in the top directory, so their threads cannot send it.
    pub(crate) fn start(
        kernel: Arc<OnceLock<Notifier>>,
        is_open: impl Fn(&ViewId) -> bool + Send + 'static,
    ) -> io::Result<Sweeper> {
        let (sender, cached) = mpsc::channel::<ViewId>();
        let sweep = move || {
            for first in &cached {
                let due = BTreeSet::from_iter(cached.try_iter().chain([first]));
                thread::sleep(DELAY);
                let Some(kernel) = kernel.get() else { continue };
                for id in due.into_iter().filter(|id| !is_open(id)) {
                    // It fails if the name or the whole mount is already gone.
                    let _ = kernel.inval_entry(Node::ROOT.inode(), id.directory_name().as_ref());
                }
            }
        };
        thread::Builder::new()
            .name("dq-mount-sweeper".to_owned())
            .spawn(sweep)?;
        Ok(Sweeper(sender))
    }

    /// Has a view dropped shortly, unless it is open by then.
    pub(crate) fn add(&self, id: ViewId) {
        // The thread runs as long as the sender exists.
        let _ = self.0.send(id);
    }
}
