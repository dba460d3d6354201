//! In-memory connections between an application and its embedded node.
//!
//! They carry the same protocol bytes as a socket, so sessions, limits and outcomes behave identically, but without
//! system calls or TLS. The client's end can block or wake a task. The node's end never blocks.

use std::collections::VecDeque;
use std::fmt;
use std::io::{self, IoSlice, Read};
use std::sync::{Arc, Condvar, Mutex, MutexGuard, PoisonError};
use std::task::{Context, Poll, Waker};
use std::time::Duration;

/// Buffer size of each direction, in bytes.
const CAPACITY: usize = 256 * 1024;

/// An empty buffer shrinks to this many bytes.
const KEPT: usize = 8 * 1024;

/// A way to connect to a node in this process.
pub trait Entrance: fmt::Debug + Send + Sync {
    /// Connects if the node is running and has this address.
    fn enter(&self, address: &str) -> Option<ClientEnd>;
}

/// A custom dialer, with which the host application opens a node's connections to other nodes.
pub trait Tunnel: fmt::Debug + Send + Sync {
    /// Returns a connected stream socket to the node at `address`.
    ///
    /// # Errors
    /// Fails if the connection cannot be established.
    fn open(&self, address: &str, timeout: Duration) -> io::Result<std::os::fd::OwnedFd>;
}

/// Returns the ends of a new connection.
pub fn pair() -> (ClientEnd, NodeEnd) {
    let pipe = Arc::new(Pipe::default());
    (ClientEnd(Arc::clone(&pipe)), NodeEnd(pipe))
}

#[derive(Debug, Default)]
struct Pipe {
    state: Mutex<State>,
    changed: Condvar,
}

#[derive(Debug, Default)]
struct State {
    requests: VecDeque<u8>,
    responses: VecDeque<u8>,
    is_closed: bool,
    /// The client's read and write timeout.
    timeout: Option<Duration>,
    /// Number of blocked client threads.
    waiters: usize,
    /// The client's task, while it waits.
    task: Option<Waker>,
    node: Option<Waker>,
    /// The node is waiting for free space in the response buffer.
    node_needs_space: bool,
}

type Locked<'a> = MutexGuard<'a, State>;

impl Pipe {
    fn lock(&self) -> Locked<'_> {
        dq_os::lock(&self.state)
    }

    /// Blocks until the state is ready or the connection is closed.
    fn wait(&self, is_ready: impl Fn(&State) -> bool) -> io::Result<Locked<'_>> {
        let mut state = self.lock();
        let timeout = state.timeout.unwrap_or(Duration::MAX);
        let must_wait = |state: &mut State| !state.is_closed && !is_ready(state);
        if must_wait(&mut state) {
            state.waiters += 1;
            let waited = self.changed.wait_timeout_while(state, timeout, must_wait);
            state = waited.unwrap_or_else(PoisonError::into_inner).0;
            state.waiters -= 1;
        }
        if must_wait(&mut state) {
            return Err(io::ErrorKind::TimedOut.into());
        }
        Ok(state)
    }

    fn wake_client(&self, mut state: Locked<'_>) {
        let (task, has_waiters) = (state.task.take(), state.waiters > 0);
        drop(state);
        task.into_iter().for_each(Waker::wake);
        if has_waiters {
            self.changed.notify_all();
        }
    }

    fn close(&self) {
        let mut state = self.lock();
        state.is_closed = true;
        let node = state.node.take();
        self.wake_client(state);
        node.into_iter().for_each(Waker::wake);
    }
}

fn wake_node(state: Locked<'_>) {
    let node = state.node.clone();
    drop(state);
    node.into_iter().for_each(Waker::wake);
}

/// Moves bytes from a buffer until it is empty or `into` is full.
fn take(bytes: &mut VecDeque<u8>, into: &mut [u8]) -> io::Result<usize> {
    let count = bytes.len().min(into.len());
    bytes.read_exact(&mut into[..count])?;
    if bytes.is_empty() {
        bytes.shrink_to(KEPT);
    }
    Ok(count)
}

/// The client's end. Clones share it, and it stays open until one of them closes it.
#[derive(Debug, Clone)]
pub struct ClientEnd(Arc<Pipe>);

impl ClientEnd {
    pub(crate) fn set_timeout(&self, timeout: Option<Duration>) {
        self.0.lock().timeout = timeout;
    }

    /// Reads response bytes, blocking until there are some. Returns 0 at EOF.
    pub(crate) fn read(&self, into: &mut [u8]) -> io::Result<usize> {
        let mut state = self.0.wait(|state| !state.responses.is_empty())?;
        let count = take(&mut state.responses, into)?;
        if state.node_needs_space && state.responses.len() <= CAPACITY / 2 {
            state.node_needs_space = false;
            wake_node(state);
        }
        Ok(count)
    }

    /// Waits for free space, and writes as much as fits.
    pub(crate) fn write(&self, bytes: &[u8]) -> io::Result<usize> {
        let mut state = self.0.wait(|state| state.requests.len() < CAPACITY)?;
        if state.is_closed {
            return Err(io::ErrorKind::BrokenPipe.into());
        }
        let before = state.requests.len();
        let count = bytes.len().min(CAPACITY - before);
        state.requests.extend(&bytes[..count]);
        // If the buffer was not empty, the node has already been woken and will drain it.
        if before == 0 {
            wake_node(state);
        }
        Ok(count)
    }

    /// Returns whether [`ClientEnd::read`] would not block.
    pub(crate) fn is_readable(&self) -> bool {
        let state = self.0.lock();
        state.is_closed || !state.responses.is_empty()
    }

    /// Waits up to the timeout until a read would not block, and returns whether that is so.
    pub(crate) fn await_readable(&self) -> bool {
        self.0.wait(|state| !state.responses.is_empty()).is_ok()
    }

    /// Polls until a read would not block.
    pub fn poll_readable(&self, context: &Context<'_>) -> Poll<()> {
        let mut state = self.0.lock();
        if state.is_closed || !state.responses.is_empty() {
            return Poll::Ready(());
        }
        state.task = Some(context.waker().clone());
        Poll::Pending
    }

    /// Closes the connection.
    pub fn close(&self) {
        self.0.close();
    }
}

impl io::Read for ClientEnd {
    fn read(&mut self, into: &mut [u8]) -> io::Result<usize> {
        ClientEnd::read(self, into)
    }
}

impl io::Write for ClientEnd {
    fn write(&mut self, bytes: &[u8]) -> io::Result<usize> {
        ClientEnd::write(self, bytes)
    }

    fn flush(&mut self) -> io::Result<()> {
        Ok(())
    }
}

/// The node's end. Dropping it closes the connection, but the client can still read the responses already sent.
#[derive(Debug)]
pub struct NodeEnd(Arc<Pipe>);

impl NodeEnd {
    /// Sets the waker to notify of new requests, free space for responses, and closure. Earlier events are not
    /// reported.
    pub fn watch(&self, waker: Waker) {
        self.0.lock().node = Some(waker);
    }

    /// Returns whether the client has closed the connection.
    pub fn is_closed(&self) -> bool {
        self.0.lock().is_closed
    }

    /// Reads request bytes until there are no more or `into` is full.
    ///
    /// # Errors
    /// Returns `WouldBlock` if there are none, and `ConnectionReset` if the client has closed the connection.
    pub fn read(&self, into: &mut [u8]) -> io::Result<usize> {
        let mut state = self.0.lock();
        let count = match (state.is_closed, state.requests.len()) {
            (true, _) => return Err(io::ErrorKind::ConnectionReset.into()),
            (false, 0) => return Err(io::ErrorKind::WouldBlock.into()),
            (false, count) => count,
        };
        let taken = take(&mut state.requests, into);
        if count >= CAPACITY {
            self.0.wake_client(state);
        }
        taken
    }

    /// Writes as many response bytes as fit.
    ///
    /// # Errors
    /// Returns `WouldBlock` if the buffer is full, and `BrokenPipe` if the client has closed the connection.
    pub fn write(&self, slices: &[IoSlice<'_>]) -> io::Result<usize> {
        self.write_within(CAPACITY, slices)
    }

    /// Writes the final responses before closing, ignoring the capacity limit.
    ///
    /// # Errors
    /// Fails if the client has closed the connection.
    pub fn write_last(&self, slices: &[IoSlice<'_>]) -> io::Result<usize> {
        self.write_within(usize::MAX, slices)
    }

    fn write_within(&self, capacity: usize, slices: &[IoSlice<'_>]) -> io::Result<usize> {
        let mut state = self.0.lock();
        let before = state.responses.len();
        if state.is_closed {
            return Err(io::ErrorKind::BrokenPipe.into());
        } else if before >= capacity {
            state.node_needs_space = true;
            return Err(io::ErrorKind::WouldBlock.into());
        }
        for slice in slices {
            let count = slice.len().min(capacity - state.responses.len());
            state.responses.extend(&slice[..count]);
        }
        let count = state.responses.len() - before;
        self.0.wake_client(state);
        Ok(count)
    }
}

impl Drop for NodeEnd {
    fn drop(&mut self) {
        self.0.lock().node = None;
        self.0.close();
    }
}

#[cfg(test)]
mod tests {
    use std::sync::mpsc::{Receiver, Sender, channel};
    use std::task::Wake;
    use std::thread;

    use super::*;

    struct ChannelWaker(Sender<()>);

    impl Wake for ChannelWaker {
        fn wake(self: Arc<Self>) {
            let _ = self.0.send(());
        }
    }

    fn channel_waker() -> (Waker, Receiver<()>) {
        let (sender, woken) = channel();
        (Arc::new(ChannelWaker(sender)).into(), woken)
    }

    fn kind<T: fmt::Debug>(result: io::Result<T>) -> io::ErrorKind {
        result.expect_err("it fails").kind()
    }

    #[test]
    fn backpressure_loses_no_wakeups() {
        let ((client, node), (waker, woken)) = (pair(), channel_waker());
        node.watch(waker);
        let sent: Vec<u8> = (0..5 * CAPACITY + 7).map(|i| (i % 251) as u8).collect();
        let size = sent.len();
        let echo = thread::spawn(move || {
            let (mut all, mut part, mut echoed) = (Vec::new(), [0; 50_000], 0);
            while echoed < size {
                woken.recv_timeout(Duration::from_secs(60)).expect("woken");
                while let Ok(count) = node.read(&mut part) {
                    all.extend(&part[..count]);
                }
                while all.len() == size
                    && let Ok(count @ 1..) = node.write(&[IoSlice::new(&all[echoed..])])
                {
                    echoed += count;
                }
            }
        });
        let mut left = &sent[..];
        while !left.is_empty() {
            left = &left[client.write(left).expect("sent")..];
        }
        let (mut received, mut part) = (Vec::<u8>::new(), [0; 30_000]);
        while let count @ 1.. = client.read(&mut part).expect("read") {
            received.extend(&part[..count]);
        }
        assert!(received == sent);
        echo.join().expect("no panic");
        assert_eq!(kind(client.write(b"more")), io::ErrorKind::BrokenPipe);
    }

    #[test]
    fn client_reads_and_writes_time_out() {
        let (client, _node) = pair();
        client.set_timeout(Some(Duration::from_millis(1)));
        assert_eq!(kind(client.read(&mut [0])), io::ErrorKind::TimedOut);
        let written = client.write(&vec![0; CAPACITY + 1]);
        assert_eq!(written.expect("a part"), CAPACITY);
        assert_eq!(kind(client.write(&[0])), io::ErrorKind::TimedOut);
    }

    #[test]
    fn close_wakes_the_other_end() {
        let ((client, node), (waker, woken)) = (pair(), channel_waker());
        let context = Context::from_waker(&waker);
        assert!(client.poll_readable(&context).is_pending());
        drop(node);
        assert_eq!(woken.try_iter().count(), 1);
        assert!(client.poll_readable(&context).is_ready());

        let (client, node) = pair();
        node.watch(waker);
        client.close();
        assert_eq!(woken.try_iter().count(), 1);
        assert_eq!(kind(node.read(&mut [0])), io::ErrorKind::ConnectionReset);
    }
}
