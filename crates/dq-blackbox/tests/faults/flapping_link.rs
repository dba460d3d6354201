//! One follower's link to a healthy leader is reset and refused again and again, with default settings: the leader stays.

use std::net::{Shutdown, TcpStream};
use std::sync::{Arc, Mutex};
use std::thread;
use std::time::Duration;

use dq_blackbox::http;
use dq_blackbox::metrics::metric;
use dq_blackbox::proxy::Proxy;
use dq_blackbox::servers::{Options, Server};
use dq_blackbox::testutil::{self, TIMEOUT, add_voters, cluster, wait_for};
use socket2::SockRef;

/// The connections that a proxy has accepted, with their first bytes. Those of a peer contain its address.
#[derive(Clone, Default)]
struct Accepted(Arc<Mutex<Vec<(TcpStream, String)>>>);

impl Accepted {
    fn start_proxy(self) -> Proxy {
        Proxy::start(move |link| {
            let mut client = Some(link.client.try_clone()?);
            link.forward_bytes(|bytes| {
                if let Some(client) = client.take() {
                    let first = &bytes[..bytes.len().min(1024)];
                    let entry = (client, String::from_utf8_lossy(first).into_owned());
                    self.0.lock().expect("not poisoned").push(entry);
                }
            })
        })
    }

    /// Breaks the connections from the node at this address, and returns their number.
    fn reset(&self, peer: &str) -> usize {
        let mut accepted = self.0.lock().expect("not poisoned");
        let reset = |(stream, _): (TcpStream, String)| {
            let _ = SockRef::from(&stream).set_linger(Some(Duration::ZERO));
            let _ = stream.shutdown(Shutdown::Both);
        };
        let of_peer = accepted.extract_if(.., |(_, greeting)| greeting.contains(peer));
        of_peer.map(reset).count()
    }
}

fn term(http: &str) -> u64 {
    metric(http, "dq_term")
}

#[test]
fn flapping_link_of_one_follower_causes_no_election() {
    let accepted: [Accepted; 3] = Default::default();
    let mut proxies = accepted.clone().map(Accepted::start_proxy);
    let start =
        |(id, proxy): (u64, &Proxy)| http::start_with(proxy.in_front_of(Options::default().id(id)));
    let (servers, http): (Vec<Server>, Vec<String>) = (1..).zip(&proxies).map(start).unzip();
    add_voters(&cluster(&servers[..1]), &servers[1..]);
    let pool = testutil::pool(&servers[..1], "db");
    let mut session = pool.get().expect("a connection");
    session.execute("CREATE TABLE t (n)", ()).expect("created");
    let before = term(&http[0]);

    let [leader, _, follower] = &mut proxies;
    let [at_leader, _, at_follower] = &accepted;
    for round in 0..12 {
        // With both, the follower sees exactly what a crash of the leader looks like.
        let is_refused = round % 3 != 0;
        wait_for(TIMEOUT, "the link is up", || {
            let accepted = at_follower.0.lock().expect("not poisoned");
            accepted.iter().any(|(_, it)| it.contains(&leader.address))
        });
        if is_refused {
            leader.refuse();
            follower.refuse();
        }
        assert!(at_follower.reset(&leader.address) > 0);
        at_leader.reset(&follower.address);
        // The last outage is longer than an election timeout.
        for _ in 0..if round == 11 { 80 } else { round } {
            (session.execute("INSERT INTO t VALUES (1)", ())).expect("the leader stays");
            thread::sleep(Duration::from_millis(20));
        }
        if is_refused {
            leader.listen();
            follower.listen();
        }
    }
    servers[2].wait_leader(&leader.address).expect("it follows");
    (session.execute("INSERT INTO t VALUES (2)", ())).expect("the leader stays");
    assert_eq!(
        [&http[0], &http[1], &http[2]].map(|at| term(at)),
        [before; 3]
    );
}
