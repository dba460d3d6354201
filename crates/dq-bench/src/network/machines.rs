//! Network namespaces with a chosen round-trip time between them.

use std::io;
use std::net::UdpSocket;
use std::process::{Command, Stdio};
use std::sync::Once;
use std::thread;
use std::time::Instant;

use dq_blackbox::faults::namespace::{Namespace, address};
use dq_blackbox::faults::network::{Network, Rule};

use super::delay_check::Delayed;
use crate::measurements::median;
use crate::peers::client::TIMEOUT;

pub(crate) struct Machines {
    pub(crate) namespaces: Vec<Namespace>,
    network: Network,
    wanted_us: f64,
}

impl Machines {
    pub(crate) fn new(round_trip_us: u32) -> io::Result<Machines> {
        Machines::several(3, round_trip_us)
    }

    pub(crate) fn several(count: u8, round_trip_us: u32) -> io::Result<Machines> {
        keep_cpus_awake();
        let created: io::Result<Vec<_>> = (0..count).map(Namespace::new).collect();
        let explain = |error| format!("network namespaces need root, TUN and `ip`: {error}");
        let created = created.map_err(explain).map_err(io::Error::other)?;
        let (namespaces, devices) = created.into_iter().unzip();
        let machines = Machines {
            namespaces,
            network: Network::new(devices, 0),
            wanted_us: f64::from(round_trip_us),
        };
        machines.calibrate()?;
        Ok(machines)
    }

    fn delay(&self, round_trip_us: f64) {
        self.network.set_all(Rule {
            delay_us: (round_trip_us / 2.0) as u64,
            ..Rule::default()
        });
    }

    /// Moves a machine this far from the others, until the next [`Delayed::calibrate`].
    pub(crate) fn move_away(&self, at: usize, round_trip_us: u32) {
        let far = Rule {
            delay_us: u64::from(round_trip_us / 2),
            ..Rule::default()
        };
        self.set_links_of(at, far);
    }

    /// Drops all packets to and from a machine.
    pub(crate) fn cut_off(&self, at: usize) {
        let cut = Rule {
            cut: true,
            ..Rule::default()
        };
        self.set_links_of(at, cut);
    }

    fn set_links_of(&self, at: usize, rule: Rule) {
        for other in 0..self.namespaces.len() {
            self.network.set(at, other, rule);
            self.network.set(other, at, rule);
        }
    }
}

impl Delayed for Machines {
    fn wanted_us(&self) -> f64 {
        self.wanted_us
    }

    /// Forwarding and timers add time of their own, so this measures that, and delays by so much less. That time depends on the
    /// delay if it is short, so the corrections are repeated, and damped.
    fn calibrate(&self) -> io::Result<()> {
        let mut delay_us = self.wanted_us;
        for _ in 0..10 {
            self.delay(delay_us);
            let excess = self.round_trip_us()? - self.wanted_us;
            if excess.abs() <= 0.03 * self.wanted_us {
                break;
            }
            delay_us = (delay_us - 0.6 * excess).max(0.0);
        }
        Ok(())
    }

    /// Measures the median round trip of a datagram.
    fn round_trip_us(&self) -> io::Result<f64> {
        let bind = |at: u8| {
            let namespace = &self.namespaces[usize::from(at)];
            let socket = namespace.within(|| UdpSocket::bind((address(at), 0)))?;
            socket.set_read_timeout(Some(TIMEOUT))?;
            io::Result::Ok(socket)
        };
        let (here, there) = (bind(0)?, bind(1)?);
        let ping = |_| {
            let began = Instant::now();
            for (from, to) in [(&here, &there), (&there, &here)] {
                from.send_to(&[0], to.local_addr()?)?;
                to.recv(&mut [0])?;
            }
            Ok(began.elapsed().as_secs_f64() * 1e6)
        };
        (0..101).map(ping).collect::<io::Result<_>>().map(median)
    }
}

/// Runs a loop at idle priority on each CPU, until this process ends. A virtual CPU that has halted can take a millisecond to wake up,
/// depending on its host's load, which would add to each packet's delay.
fn keep_cpus_awake() {
    static STARTED: Once = Once::new();
    let script = format!("while kill -0 {}; do :; done", std::process::id());
    STARTED.call_once(|| {
        for _ in 0..thread::available_parallelism().map_or(1, usize::from) {
            let mut spin = Command::new("chrt");
            spin.args(["--idle", "0", "sh", "-c", &script]);
            if let Err(error) = spin.stdout(Stdio::null()).stderr(Stdio::null()).spawn() {
                eprintln!("chrt: {error}: the simulated delay may be unsteady");
            }
        }
    });
}
