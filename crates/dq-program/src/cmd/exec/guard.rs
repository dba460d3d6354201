//! The process between `exec` and the program. It pauses the program and all its descendants while the lease is not
//! renewed, even if `exec` is stopped, and when `exec` dies it kills them and releases the lease. If the guard dies,
//! `exec` kills them.
//!
//! A parent-death signal alone would reach neither the children of a wrapper script nor a program that changes its
//! user. A process group of its own would cut the program off from the terminal.

use std::ffi::OsString;
use std::io::{self, Read, Write};
use std::net::Shutdown;
use std::os::fd::{AsFd, AsRawFd, FromRawFd};
use std::os::unix::net::UnixStream;
use std::os::unix::process::{CommandExt, ExitStatusExt};
use std::process::{Command, ExitCode};
use std::sync::atomic::{AtomicBool, AtomicU64, Ordering};
use std::sync::{Arc, OnceLock};
use std::time::{Duration, Instant};
use std::{fs, thread};

use dq_client::internals::Roster;
use dq_os::clock::now_ms;
use nix::fcntl::{FcntlArg, FdFlag, fcntl};
use nix::poll::{PollFd, PollFlags, PollTimeout, poll};
use nix::sys::prctl;
use nix::sys::signal::{SigSet, Signal, kill};
use nix::sys::signalfd::{SfdFlags, SignalFd};
use nix::unistd::{Pid, getppid, setpgid};

use super::descendants::{Pause, reap, signal_descendants};
use super::lease::Release;
use super::signals::Signals;
use super::{FAILED, TICK, program};
use crate::Result;

/// The binary is the guard when it is run under this name.
pub(crate) const NAME: &str = "dq-guard";

/// The argument before the program, which says whether that inherits `DQ_SECRET`. The guard itself needs it to release the lease.
const WITH_SECRET: &str = "with-secret";
const WITHOUT_SECRET: &str = "without-secret";

/// How long a paused program, and the processes that a program leaves behind, have between SIGTERM and SIGKILL.
const GRACE: Duration = Duration::from_secs(5);

/// The kinds of messages to the guard. A `u64` follows.
const SIGNAL: u8 = 0;
const DEADLINE: u8 = 1;
/// The response to [`is_exec_alive`].
const ALIVE: u8 = 2;
/// Eight bytes of a text that ends with a NUL: the cluster's identity and its addresses, separated by commas.
const CLUSTER: u8 = 3;

/// A guard that has not started yet.
pub(super) struct Guard {
    /// The program inherits its environment and working directory. Any arguments are those of a [`Release`].
    pub(super) command: Command,
    /// Only a program that connects to the cluster by itself gets the secret.
    pub(super) passes_secret: bool,
    control: Arc<Control>,
    roster: Roster,
    /// What the guard has last been told about the cluster.
    told: String,
}

/// The connection to the guard.
pub(super) struct Control {
    socket: UnixStream,
    /// When the program has to pause, by [`now_ms`].
    deadline: AtomicU64,
    /// Until the guard starts, deadlines are not sent: they would fill the socket, and the latest would be lost.
    has_guard: AtomicBool,
    /// Why the program must never run again.
    end: OnceLock<String>,
}

impl Guard {
    pub(super) fn new(roster: Roster) -> Result<Guard> {
        // The process ids of another namespace would name the wrong processes.
        if fs::read_link("/proc/self").ok() != Some(Pid::this().to_string().into()) {
            bail!("cannot track the program's processes: mount /proc for this PID namespace");
        }
        let (socket, theirs) = UnixStream::pair()?;
        // This path still works after an upgrade has replaced the binary of a waiting standby.
        let mut command = Command::new("/proc/self/exe");
        command.arg0(NAME).arg(theirs.as_raw_fd().to_string());
        // SAFETY: both calls are async-signal-safe.
        unsafe {
            command.pre_exec(move || {
                fcntl(&theirs, FcntlArg::F_SETFD(FdFlag::empty()))?;
                Ok(SigSet::all().thread_block()?)
            })
        };
        let control = Arc::new(Control::new(socket)?);
        Ok(Guard {
            command,
            passes_secret: false,
            control,
            roster,
            told: String::new(),
        })
    }

    pub(super) fn control(&self) -> Arc<Control> {
        self.control.clone()
    }

    /// Runs the program, and returns its exit status once none of its processes can act any more.
    pub(super) fn run(mut self, program: &[OsString], signals: &Signals) -> Result<u8> {
        prctl::set_child_subreaper(true)?;
        while self.control.is_expired() || self.control.check().is_err() {
            if let Some(reason) = self.control.end.get() {
                bail!("{reason}, so the program was not started");
            }
            if let Some(status) = signals.wait_for_stop(TICK) {
                return Ok(status);
            }
        }
        self.control.start_sending_deadlines();
        self.tell_cluster()?;
        let secret = if self.passes_secret {
            WITH_SECRET
        } else {
            WITHOUT_SECRET
        };
        let guard = self.command.args(["--", secret]).args(program).spawn();
        let guard = guard.map_err(|error| format!("cannot start /proc/self/exe: {error}"))?;
        // A request to stop that the program cannot handle, because it is paused.
        let mut stop: Option<(Signal, Instant)> = None;
        loop {
            // This comes first, since `end` also makes the guard exit.
            let mut exited = None;
            // Process 1 of a container also inherits the orphans of others, such as health checks.
            reap(|pid, status| {
                if pid.as_raw() as u32 == guard.id() {
                    exited = Some(status);
                }
            });
            (self.control.check_not_killed()).inspect_err(|_| kill_descendants())?;
            match exited.map(|status| status.code()) {
                Some(Some(code)) => return Ok(code as u8),
                Some(None) => {
                    kill_descendants();
                    bail!("the process {NAME} was killed, so the program was killed too");
                }
                None => self.control.confirm_if_asked(),
            }
            self.tell_cluster()?;
            if let Some((signal, is_for_program)) = signals.next(TICK) {
                if is_for_program {
                    self.control.signal(signal);
                }
                if matches!(signal, Signal::SIGTERM | Signal::SIGINT) {
                    stop.get_or_insert((signal, Instant::now()));
                }
            }
            stop = stop.filter(|_| self.control.is_expired());
            if let Some((signal, _)) = stop.filter(|(_, time)| time.elapsed() > GRACE) {
                kill_descendants();
                log::warn!(
                    "killed the program, which could not handle {signal} while it was paused"
                );
                return Ok(128 + signal as u8);
            }
        }
    }

    /// Keeps the guard up to date, which may have to release the lease long after all members have been replaced.
    fn tell_cluster(&mut self) -> Result<()> {
        let addresses = self.roster.addresses()?.join(",");
        let text = format!("{},{addresses}", self.roster.identity_text());
        if text != self.told {
            self.control.send_cluster(&text);
            self.told = text;
        }
        Ok(())
    }
}

/// Returns the roster that the [`CLUSTER`] messages with these bytes describe.
fn roster_from(received: &[u8]) -> Roster {
    let text = String::from_utf8_lossy(received);
    let mut items = text.trim_end_matches('\0').split(',');
    let identity = items.next().unwrap_or_default();
    let roster = Roster::new(items);
    roster.inherit(identity);
    roster
}

impl Control {
    fn new(socket: UnixStream) -> io::Result<Control> {
        socket.set_nonblocking(true)?;
        Ok(Control {
            socket,
            deadline: AtomicU64::new(u64::MAX),
            has_guard: AtomicBool::new(false),
            end: OnceLock::new(),
        })
    }

    fn start_sending_deadlines(&self) {
        self.has_guard.store(true, Ordering::SeqCst);
        self.send(DEADLINE, self.deadline());
    }

    /// Sends a signal to the program. SIGKILL also goes to its descendants.
    pub(super) fn signal(&self, signal: Signal) {
        self.send(SIGNAL, signal as u64);
    }

    /// Lets the program run until this time, and resumes it if it is paused.
    pub(super) fn set_deadline(&self, deadline: u64) {
        self.deadline.store(deadline, Ordering::SeqCst);
        if self.has_guard.load(Ordering::SeqCst) {
            self.send(DEADLINE, deadline);
        }
    }

    pub(super) fn deadline(&self) -> u64 {
        self.deadline.load(Ordering::SeqCst)
    }

    pub(super) fn is_expired(&self) -> bool {
        now_ms() >= self.deadline()
    }

    /// Has the program killed, and makes [`Guard::run`] fail with this reason.
    pub(super) fn end(&self, reason: String) {
        self.end.get_or_init(|| reason);
        self.signal(Signal::SIGKILL);
    }

    /// Fails with the reason that was given to [`Control::end`], if any.
    pub(super) fn check(&self) -> Result<()> {
        self.end
            .get()
            .map_or(Ok(()), |reason| Err(reason.as_str().into()))
    }

    /// Like [`Control::check`], once the program has been started.
    pub(super) fn check_not_killed(&self) -> Result<()> {
        if let Some(reason) = self.end.get() {
            bail!("{reason}, so the program was killed: run this command again to stand by");
        }
        Ok(())
    }

    fn confirm_if_asked(&self) {
        if matches!((&self.socket).read(&mut [0]), Ok(0)) {
            self.send(ALIVE, 0);
        }
    }

    fn send_cluster(&self, text: &str) {
        let mut messages = Vec::new();
        for part in [text.as_bytes(), b"\0"].concat().chunks(8) {
            messages.push(CLUSTER);
            messages.extend(part);
        }
        messages.resize(messages.len().next_multiple_of(9), 0);
        // A single write, so that no other thread's message gets in between.
        let _ = (&self.socket).write_all(&messages);
    }

    fn send(&self, kind: u8, value: u64) {
        let mut message = [kind; 9];
        message[1..].copy_from_slice(&value.to_le_bytes());
        // `Guard::run` notices a guard that has gone.
        let _ = (&self.socket).write_all(&message);
    }
}

/// The guard's `main`. Its arguments are the socket's descriptor, the options of a [`Release`] if there is a lease, `--`,
/// [`WITH_SECRET`] or [`WITHOUT_SECRET`], the program, and the program's arguments.
pub(crate) fn main() -> ExitCode {
    let mut arguments = std::env::args_os().skip(1);
    let descriptor = arguments.next().and_then(|it| it.to_str()?.parse().ok());
    let release = Vec::from_iter(arguments.by_ref().take_while(|it| it != "--"));
    let mut cluster = Vec::new();
    let status = supervise(descriptor, arguments, &mut cluster);
    kill_descendants();
    match status {
        Ok(Some(status)) => return ExitCode::from(status),
        Ok(None) => {
            log::error!("dq-server exec has died, so the program was killed");
            if !release.is_empty()
                && let Err(error) = release_when_gone(&release, roster_from(&cluster))
            {
                log::warn!("cannot release the lease, so it has to expire: {error}");
            }
        }
        Err(error) => log::error!("{error}"),
    }
    ExitCode::from(FAILED)
}

fn release_when_gone(options: &[OsString], roster: Roster) -> Result<()> {
    let start = Instant::now();
    while reap(|_, _| {}) {
        if start.elapsed() > GRACE {
            bail!("a process of the program has not ended");
        }
        kill_descendants();
    }
    Release::run(options, roster)
}

/// Returns the program's exit status, or `None` if `exec` has died. `cluster` receives the latest [`CLUSTER`] text.
fn supervise(
    descriptor: Option<i32>,
    mut arguments: impl Iterator<Item = OsString>,
    cluster: &mut Vec<u8>,
) -> Result<Option<u8>> {
    let passes_secret = arguments.next().is_some_and(|it| it == WITH_SECRET);
    let (Some(descriptor @ 3..), Some(program)) = (descriptor, arguments.next()) else {
        bail!("only `dq-server exec` starts {NAME}");
    };
    // SAFETY: `exec` has passed this descriptor, and nothing else here owns it.
    let mut socket = unsafe { UnixStream::from_raw_fd(descriptor) };
    fcntl(&socket, FcntlArg::F_SETFD(FdFlag::FD_CLOEXEC))?;
    prctl::set_name(c"dq-guard")?;
    prctl::set_child_subreaper(true)?;
    let flags = SfdFlags::SFD_CLOEXEC | SfdFlags::SFD_NONBLOCK;
    let exits = SignalFd::with_flags(&Signal::SIGCHLD.into(), flags)?;
    let mut command = Command::new(&program);
    if !passes_secret {
        command.env_remove("DQ_SECRET");
    }
    let child = match spawn(command.args(arguments)) {
        Ok(child) => child,
        Err(error) => return Ok(Some(program::report(&program, &error))),
    };
    // Whatever kills or stops the whole job must spare the guard.
    setpgid(Pid::from_raw(0), Pid::from_raw(0))?;

    let mut deadline = u64::MAX;
    let mut pause: Option<(Pause, u64)> = None;
    let mut ended: Option<(u8, Instant)> = None;
    loop {
        let mut events =
            [socket.as_fd(), exits.as_fd()].map(|it| PollFd::new(it, PollFlags::POLLIN));
        let _ = poll(&mut events, PollTimeout::try_from(TICK)?);
        if events[0].any() == Some(true) {
            let mut message = [0; 9];
            if socket.read_exact(&mut message).is_err() {
                return Ok(None);
            }
            let [kind, value @ ..] = message;
            let value = u64::from_le_bytes(value);
            if kind == DEADLINE {
                deadline = value;
            } else if kind == CLUSTER {
                if cluster.ends_with(&[0]) {
                    cluster.clear();
                }
                cluster.extend(value.to_le_bytes());
            } else if value == Signal::SIGKILL as u64 {
                return Ok(Some(128 + Signal::SIGKILL as u8));
            } else if ended.is_none() {
                let _ = kill(child, Signal::try_from(value as i32)?);
            }
            // A later deadline may be queued.
            continue;
        }
        if now_ms() >= deadline {
            let is_new = pause.is_none();
            let (pause, _) = pause.get_or_insert_with(|| (Pause::default(), now_ms()));
            pause.enforce();
            if is_new {
                log::warn!(
                    "paused the program: its lease was not renewed in time, so another instance may take over"
                );
            }
        } else if let Some((pause, since)) = pause.take() {
            pause.end();
            log::info!(
                "resumed the program after {} ms: it still has the lease",
                now_ms() - since
            );
        }
        let _ = exits.read_signal();
        let has_children = reap(|pid, status| {
            if pid == child {
                // As a shell reports it.
                let code = status.code().or(status.signal().map(|signal| 128 + signal));
                ended = Some((code.map_or(FAILED, |code| code as u8), Instant::now()));
                if signal_descendants(Signal::SIGTERM) {
                    log::info!("the program has exited: ending the processes that it left behind");
                }
            }
        });
        if let Some((status, time)) = ended
            && (!has_children || time.elapsed() > GRACE)
        {
            kill_descendants();
            // If `exec` is dying, the program may have exited because its mount went first.
            return Ok(is_exec_alive(&socket).then_some(status));
        }
    }
}

/// Asks by closing the guard's half of the connection. A killed process can keep its descriptors for a while, so only a
/// response shows that `exec` will release the lease itself.
fn is_exec_alive(mut socket: &UnixStream) -> bool {
    let _ = socket.shutdown(Shutdown::Write);
    // Wakes `exec` before its next tick.
    let _ = kill(getppid(), Signal::SIGCHLD);
    let mut message = [0; 9];
    while socket.read_exact(&mut message).is_ok() {
        if message[0] == ALIVE {
            return true;
        }
    }
    false
}

fn spawn(command: &mut Command) -> io::Result<Pid> {
    let guard = Pid::this();
    // SAFETY: these calls are async-signal-safe.
    unsafe {
        command.pre_exec(move || {
            // In case the guard and `exec` are killed together.
            prctl::set_pdeathsig(Signal::SIGKILL)?;
            if getppid() != guard {
                return Err(io::ErrorKind::BrokenPipe.into());
            }
            Ok(SigSet::empty().thread_set_mask()?)
        })
    };
    Ok(Pid::from_raw(command.spawn()?.id() as i32))
}

/// Repeats SIGKILL, since a process may fork meanwhile. The wait is short: a killed process can remain in a request to
/// the mount, but it never runs again.
fn kill_descendants() {
    for _ in 0..10 {
        if !reap(|_, _| {}) {
            return;
        }
        signal_descendants(Signal::SIGKILL);
        thread::sleep(Duration::from_millis(10));
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn exec_counts_as_alive_only_if_it_responds() {
        for responds in [true, false] {
            let (socket, theirs) = UnixStream::pair().unwrap();
            let control = Control::new(socket).unwrap();
            control.start_sending_deadlines();
            control.confirm_if_asked();
            let guard = thread::spawn(move || is_exec_alive(&theirs));
            let asked = PollFd::new(control.socket.as_fd(), PollFlags::POLLIN);
            assert_eq!(poll(&mut [asked], PollTimeout::NONE), Ok(1));
            if responds {
                control.confirm_if_asked();
            }
            drop(control);
            assert_eq!(guard.join().unwrap(), responds);
        }
    }

    #[test]
    fn guard_that_starts_late_gets_the_latest_deadline() {
        let (socket, mut theirs) = UnixStream::pair().unwrap();
        let control = Control::new(socket).unwrap();
        (0..=100_000).for_each(|deadline| control.set_deadline(deadline));
        control.start_sending_deadlines();
        drop(control);
        let mut received = Vec::new();
        theirs.read_to_end(&mut received).unwrap();
        assert!(received.ends_with(&100_000_u64.to_le_bytes()));
    }
}
