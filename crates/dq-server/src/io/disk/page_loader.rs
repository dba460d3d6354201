//! The threads that read cold pages for dumps and page clients, so that the event loop does not wait for the disk.

use std::thread::JoinHandle;

use crossbeam_channel::{Receiver, Sender, unbounded};
use dq_vfs::{PageNo, Version};

use crate::io::mailbox::Mailbox;
use crate::io::sys::threads;
use crate::node::Input;
use crate::node::sessions::connection::ConnId;

/// With several threads, a read of one page need not wait for a megabyte of somebody's dump.
const THREADS: usize = 4;

type Load = (ConnId, Version, Vec<PageNo>);

/// Loads pages in the order of the requests. A connection waits for its report before it asks again, which bounds the queue.
#[derive(Debug)]
pub(crate) struct PageLoader {
    mailbox: Mailbox,
    /// `None` once the loader has been stopped.
    loads: Option<Sender<Load>>,
    queue: Receiver<Load>,
    /// The first loads start one each, so a node whose data is in memory has none.
    threads: Vec<JoinHandle<()>>,
}

impl PageLoader {
    pub(super) fn new(mailbox: Mailbox) -> PageLoader {
        let (loads, queue) = unbounded();
        PageLoader {
            mailbox,
            loads: Some(loads),
            queue,
            threads: Vec::new(),
        }
    }

    /// Loads pages, and then reports [`Input::PagesLoaded`].
    pub(crate) fn load(&mut self, conn: ConnId, version: Version, numbers: Vec<PageNo>) {
        if self.loads.is_some() && self.threads.len() < THREADS {
            self.start_thread();
        }
        match self.loads.as_ref().filter(|_| !self.threads.is_empty()) {
            Some(loads) => {
                // The loader holds a receiver itself.
                let _ = loads.send((conn, version, numbers));
            }
            // The event loop then waits for the disk, which is better than failing the read.
            None => self.mailbox.report(Input::PagesLoaded(conn)),
        }
    }

    fn start_thread(&mut self) {
        let (queue, mailbox) = (self.queue.clone(), self.mailbox.clone());
        let work = move || {
            for (conn, version, numbers) in queue {
                version.load(numbers);
                mailbox.report(Input::PagesLoaded(conn));
            }
        };
        match threads::spawn("dq-load", &self.mailbox, work) {
            Ok(thread) => self.threads.push(thread),
            Err(error) => log::debug!("cannot start a thread to load pages: {error}"),
        }
    }

    /// Drops the queued loads and waits for the running ones, so that nothing reads the page file once the directory is unlocked.
    pub(super) fn stop(&mut self) {
        self.loads = None;
        self.queue.try_iter().for_each(drop);
        for thread in self.threads.drain(..) {
            let _ = thread.join();
        }
    }
}
