//! Tells the followers that the leader's process still runs while its event loop is busy.
//!
//! A very large transaction or an overloaded machine can hold up the event loop for longer than the followers' failure
//! detectors wait. So a thread watches the fast heartbeats, and when they are overdue it opens a stream to each follower
//! and closes it again. A follower takes that for a sign of life. Raft's election timeout is not affected, so an event
//! loop that hangs is still replaced.

use std::collections::BTreeMap;
use std::io;
use std::time::{Duration, Instant};

use crossbeam_channel::{RecvTimeoutError, Sender, unbounded};

use crate::io::net::dial::Connector;
use crate::io::sys::threads::named_thread;

/// Time without a fast heartbeat after which the followers are contacted: half the shortest silence that they accept.
const OVERDUE: Duration = Duration::from_millis(250);

/// Time after its last fast heartbeat for which a follower is contacted: the default election timeout.
const STALL_MAX: Duration = Duration::from_secs(3);

/// The thread of one leadership. It ends when this is dropped.
#[derive(Debug)]
pub(super) struct Keepalive(Sender<(u64, String)>);

impl Keepalive {
    pub(super) fn start(connector: Connector) -> io::Result<Keepalive> {
        let (sender, heartbeats) = unbounded::<(u64, String)>();
        named_thread("dq-keepalive").spawn(move || {
            let mut followers = BTreeMap::<u64, (String, Instant)>::new();
            loop {
                match heartbeats.recv_timeout(OVERDUE) {
                    Ok((id, address)) => _ = followers.insert(id, (address, Instant::now())),
                    Err(RecvTimeoutError::Timeout) => {
                        followers.retain(|_, (_, sent)| sent.elapsed() < STALL_MAX);
                        for (id, (address, _)) in &followers {
                            contact(connector.clone(), *id, address.clone());
                        }
                    }
                    Err(RecvTimeoutError::Disconnected) => return,
                }
            }
        })?;
        Ok(Keepalive(sender))
    }

    /// Notes that the event loop has sent a fast heartbeat.
    pub(super) fn heartbeat_sent(&self, to: u64, address: &str) {
        // The thread outlives the sender.
        let _ = self.0.send((to, address.to_owned()));
    }
}

/// Opens and closes a stream, on a thread of its own so that an unreachable follower does not delay the others. A failure
/// costs an election at worst.
fn contact(connector: Connector, id: u64, address: String) {
    let _ =
        named_thread("dq-keepalive").spawn(move || drop(connector.open_peer_stream(id, &address)));
}

#[cfg(test)]
mod tests {
    use std::io::Read;
    use std::net::TcpListener;
    use std::sync::Arc;

    use dq_wire::raft_rpc::Greeting;

    use super::*;
    use crate::io::net::dial::PlainDialer;

    #[test]
    fn overdue_heartbeats_are_replaced_by_empty_streams() {
        let listener = TcpListener::bind("127.0.0.1:0").expect("a free port");
        let address = listener.local_addr().expect("bound").to_string();
        let connector = Connector::new(1, "leader", Arc::new(PlainDialer), None);
        let keepalive = Keepalive::start(connector).expect("a thread");
        let sent = Instant::now();
        keepalive.heartbeat_sent(2, &address);
        let (mut stream, _) = listener.accept().expect("a stream");
        assert!(sent.elapsed() >= OVERDUE);
        let (mut received, mut expected) = (Vec::new(), Vec::new());
        stream.read_to_end(&mut received).expect("it is closed");
        let greeting = Greeting {
            cluster: None,
            to: 2,
            dialled: address.as_bytes(),
        };
        greeting.encode_connect(&mut expected, 1, b"leader");
        assert_eq!(received, expected);
    }
}
