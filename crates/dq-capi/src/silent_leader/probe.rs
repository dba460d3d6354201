//! Keeps asking one member who leads, on a thread of its own.
//!
//! The probe goes through the application's connect function, which may add TLS or an HTTP upgrade. Its connection is
//! opened in good times and then kept, because go-dqlite runs one call of that function at a time: a dial to any machine
//! without power delays all others for seconds. For the same reason, a slow dial is not silence unless it fails.

use std::io::{self, Read, Write};
use std::net::{Shutdown, SocketAddr, ToSocketAddrs};
use std::sync::{Arc, Condvar, Mutex, MutexGuard, PoisonError};
use std::time::{Duration, Instant};

use dq_client::Member;
use dq_os::signals::Uninterrupted;
use dq_server::BindAddr;
use dq_server::internals::Dial;
use dq_server::internals::threads::named_thread;
use dq_wire::{Header, PROTOCOL_V1, Request, Response};
use socket2::Socket;

use super::TICK;
use crate::address;
use crate::client::REQUEST_TIMEOUT;

/// The pause between two requests.
const INTERVAL: Duration = Duration::from_millis(200);

/// The pause before the next dial to a member that is known to be down.
const REDIAL: Duration = Duration::from_secs(1);

/// A member is silent once a request has been waiting for this many ticks. Counting them instead of reading a clock leaves
/// out the time in which this process did not run.
const SILENT_TICKS: u32 = 10;

/// The interval at which the member list is fetched.
const MEMBERS_INTERVAL: Duration = Duration::from_secs(2);

/// The largest response, in bytes. It holds the list of some 20,000 members.
const RESPONSE_MAX: u64 = 1 << 20;

/// A running probe. Dropping it closes its connection, but does not wait for a call of the connect function.
pub(super) struct Probe(Arc<Shared>);

struct Shared {
    address: String,
    state: Mutex<State>,
    stopped: Condvar,
}

#[derive(Default)]
struct State {
    is_stopped: bool,
    socket: Option<Arc<Socket>>,
    /// What the address last resolved to.
    endpoints: Vec<SocketAddr>,
    /// For how many ticks the member has owed a response, if it does.
    waited: Option<u32>,
    signs_of_life: u64,
    round_trip: Duration,
    led_at: Option<Instant>,
    members: Option<Vec<Member>>,
}

impl State {
    fn is_silent(&self) -> bool {
        self.waited.is_some_and(|ticks| ticks >= SILENT_TICKS)
    }

    fn saw_life(&mut self) {
        self.waited = None;
        self.signs_of_life += 1;
    }
}

impl Probe {
    pub(super) fn start(address: &str, dialer: Arc<dyn Dial>) -> io::Result<Probe> {
        let shared = Arc::new(Shared {
            address: address.to_owned(),
            state: Mutex::default(),
            stopped: Condvar::new(),
        });
        let theirs = Arc::clone(&shared);
        named_thread("dq-probe").spawn(move || theirs.run(&*dialer))?;
        Ok(Probe(shared))
    }

    pub(super) fn tick(&self) {
        if let Some(ticks) = &mut self.0.lock().waited {
            *ticks = ticks.saturating_add(1);
        }
    }

    /// Returns whether the member has neither responded nor closed the connection for a second. Only a response ends that.
    pub(super) fn is_silent(&self) -> bool {
        self.0.lock().is_silent()
    }

    pub(super) fn is_connected(&self) -> bool {
        self.0.lock().socket.is_some()
    }

    /// Returns a number that grows whenever the member responds, or promptly closes or refuses a connection.
    pub(super) fn signs_of_life(&self) -> u64 {
        self.0.lock().signs_of_life
    }

    /// If the member says that it leads, returns when it was last asked.
    pub(super) fn led_at(&self) -> Option<Instant> {
        let state = self.0.lock();
        state.led_at.filter(|_| !state.is_silent())
    }

    /// Returns how long the last response took.
    pub(super) fn round_trip(&self) -> Duration {
        self.0.lock().round_trip
    }

    /// Returns the member list, if one has arrived since the last call.
    pub(super) fn take_members(&self) -> Option<Vec<Member>> {
        self.0.lock().members.take()
    }

    /// Returns the member's IP addresses, with its port.
    pub(super) fn endpoints(&self) -> io::Result<Vec<SocketAddr>> {
        let endpoints = self.0.lock().endpoints.clone();
        if endpoints.is_empty() {
            return Err(io::Error::other("it does not resolve to a TCP address"));
        }
        Ok(endpoints)
    }
}

impl Drop for Probe {
    fn drop(&mut self) {
        let mut state = self.0.lock();
        state.is_stopped = true;
        if let Some(socket) = state.socket.take() {
            // This fails only if the connection has ended already.
            let _ = socket.shutdown(Shutdown::Both);
        }
        self.0.stopped.notify_all();
    }
}

impl Shared {
    fn run(&self, dialer: &dyn Dial) {
        loop {
            // A name may stop resolving when its machine fails, so the last result is kept.
            if let Some(endpoints) = resolve(&self.address) {
                self.lock().endpoints = endpoints;
            }
            let began = Instant::now();
            let dialled = dialer.dial(&self.address, REQUEST_TIMEOUT);
            let dial_time = began.elapsed();
            let has_timed_out = dialled.is_err() && dial_time >= TICK * SILENT_TICKS;
            if let Err(why) = dialled.and_then(|fd| self.keep_asking(&Arc::new(fd.into()))) {
                log::debug!("probe of {}: {why}", self.address);
            }
            let mut state = self.lock();
            state.socket = None;
            state.led_at = None;
            if has_timed_out {
                state.waited = Some(SILENT_TICKS);
            } else if !state.is_silent() {
                // A silent member's connections are closed from this side, which proves nothing.
                state.saw_life();
            }
            // Resets go on until a silent member has responded, so its return must be noticed soon.
            let pause = if state.is_silent() { INTERVAL } else { REDIAL };
            drop(state);
            // Leave the connect function to Raft for at least half of the time.
            if !self.pause(pause.max(dial_time)) {
                return;
            }
        }
    }

    /// Asks until the connection fails or the probe is dropped.
    fn keep_asking(&self, socket: &Arc<Socket>) -> io::Result<()> {
        {
            let mut state = self.lock();
            if state.is_stopped {
                return Ok(());
            }
            state.socket = Some(Arc::clone(socket));
        }
        socket.set_nonblocking(false)?;
        socket.set_read_timeout(Some(REQUEST_TIMEOUT))?;
        socket.set_write_timeout(Some(REQUEST_TIMEOUT))?;
        Uninterrupted(&**socket).write_all(&PROTOCOL_V1.to_le_bytes())?;
        let (mut body, mut members_due) = (Vec::new(), Instant::now());
        loop {
            let asked_at = Instant::now();
            let Response::Server { id, address } =
                self.call(socket, &Request::Leader, &mut body)?
            else {
                return Err(io::ErrorKind::InvalidData.into());
            };
            self.lock().led_at = (address == self.address.as_bytes()).then_some(asked_at);
            // The list of a member that knows no leader may be out of date.
            if id != 0 && members_due <= Instant::now() {
                let request = Request::Cluster { format: 1 };
                if let Response::Servers { list } = self.call(socket, &request, &mut body)? {
                    let members = list.iter().map(|server| Member {
                        id: server.id,
                        address: String::from_utf8_lossy(server.address).into_owned(),
                        role: server.role,
                    });
                    self.lock().members = Some(members.collect());
                }
                members_due = Instant::now() + MEMBERS_INTERVAL;
            }
            if !self.pause(INTERVAL) {
                return Ok(());
            }
        }
    }

    fn call<'b>(
        &self,
        socket: &Socket,
        request: &Request<'_>,
        body: &'b mut Vec<u8>,
    ) -> io::Result<Response<'b>> {
        let began = Instant::now();
        self.lock().waited.get_or_insert(0);
        let (mut stream, mut header) = (Uninterrupted(socket), [0; Header::SIZE]);
        body.clear();
        request.encode(body);
        stream.write_all(body)?;
        stream.read_exact(&mut header)?;
        let header = Header::decode(&header).map_err(io::Error::other)?;
        let size = header.checked_body_size(RESPONSE_MAX);
        body.resize(size.map_err(io::Error::other)?, 0);
        stream.read_exact(body)?;
        let mut state = self.lock();
        state.saw_life();
        state.round_trip = began.elapsed();
        Response::decode(&header, body).map_err(io::Error::other)
    }

    /// Sleeps, and returns whether the probe is still wanted.
    fn pause(&self, time: Duration) -> bool {
        let is_wanted = |state: &mut State| !state.is_stopped;
        let woken = self
            .stopped
            .wait_timeout_while(self.lock(), time, is_wanted);
        !woken.unwrap_or_else(PoisonError::into_inner).0.is_stopped
    }

    fn lock(&self) -> MutexGuard<'_, State> {
        // Each field is valid by itself, so a poisoned lock is harmless.
        dq_os::lock(&self.state)
    }
}

fn resolve(address: &str) -> Option<Vec<SocketAddr>> {
    match address::parse(address) {
        Some(BindAddr::Tcp(endpoint)) => Some(vec![endpoint]),
        Some(_) => None,
        None => Some(address.to_socket_addrs().ok()?.collect()),
    }
}

#[cfg(test)]
mod tests {
    use std::os::fd::OwnedFd;
    use std::os::unix::net::UnixStream;
    use std::sync::mpsc::{self, Receiver};
    use std::thread;

    use super::*;

    /// A connect function that blocks until the test gives it a socket.
    #[derive(Debug)]
    struct Supplied(Mutex<Receiver<UnixStream>>);

    impl Dial for Supplied {
        fn dial(&self, _: &str, _: Duration) -> io::Result<OwnedFd> {
            let socket = self.0.lock().unwrap().recv();
            socket.map(OwnedFd::from).map_err(io::Error::other)
        }
    }

    fn wait_for(holds: impl Fn() -> bool) {
        let began = Instant::now();
        while !holds() {
            assert!(began.elapsed() < Duration::from_secs(120));
            thread::sleep(Duration::from_millis(5));
        }
    }

    #[test]
    fn only_an_unanswered_request_is_silence() {
        let (supply, supplied) = mpsc::channel();
        let dialer = Arc::new(Supplied(Mutex::new(supplied)));
        let probe = Probe::start("@member", dialer.clone()).unwrap();
        let is_silent_a_second_later = || {
            (0..SILENT_TICKS).for_each(|_| probe.tick());
            probe.is_silent()
        };
        let receive_request = || {
            let (ours, mut theirs) = UnixStream::pair().unwrap();
            supply.send(ours).unwrap();
            theirs.read_exact(&mut [0; 24]).unwrap();
            theirs
        };
        assert!(!is_silent_a_second_later(), "while it waits to dial");

        drop(receive_request());
        wait_for(|| probe.signs_of_life() == 1);
        assert!(!is_silent_a_second_later(), "after the member has closed");

        let unanswered = receive_request();
        assert!(is_silent_a_second_later());
        // To the probe, a reset of its own connection looks like this.
        drop(unanswered);
        let mut member = receive_request();
        assert!(probe.is_silent() && probe.signs_of_life() == 1);

        let mut response = Vec::new();
        Response::Server {
            id: 0,
            address: b"",
        }
        .encode(&mut response);
        member.write_all(&response).unwrap();
        wait_for(|| !probe.is_silent());

        // Its thread ends without another dial, even in the middle of a request.
        member.read_exact(&mut [0; 16]).unwrap();
        drop(probe);
        member.set_nonblocking(true).unwrap();
        assert_eq!(member.read(&mut [0]).unwrap(), 0);
        wait_for(|| Arc::strong_count(&dialer) == 1);
    }
}
