//! File descriptor exhaustion.

use std::net::Ipv4Addr;
use std::time::Duration;

use dq_blackbox::load::process::Usage;
use dq_blackbox::servers::{Kind, Options, Server};
use dq_blackbox::testutil::{single, start};
use dq_blackbox::vitals::{Vitals, serves};
use dq_blackbox::wire::{Wire, exec};
use dq_wire::header::response_type::RESULT;

use super::SLACK;

/// Calls `check` with a node that can open few files, and then with such a proxy.
fn with_few_files(check: fn(Server)) {
    let options = Options::default().open_files_max(128);
    check(start(Kind::Dq, options.clone()));
    let node = single(&[]);
    check(Server::start_proxy([&node], options).expect("the proxy starts"));
}

#[test]
fn descriptor_exhaustion_neither_stops_clients_nor_spins() {
    with_few_files(exhaust_descriptors);
}

fn exhaust_descriptors(server: Server) {
    serves(&server).expect("serves");
    let before = Vitals::of(&server).expect("runs");
    let mut inside = Wire::open(&server).expect("opens");
    let crowd = (0..300).filter_map(|_| Wire::connect(&server).ok());
    let crowd: Vec<_> = crowd.collect();
    let cpu = || Usage::of(&server.pid().into_iter().collect::<Vec<_>>()).cpu_us;
    // Enough to close segments of the log and open new ones.
    let row = exec("INSERT INTO alive SELECT randomblob(1000000)");
    for _ in 0..40 {
        inside.expect(&row, RESULT);
    }
    let start = cpu();
    std::thread::sleep(Duration::from_secs(1)); // What it uses in a second is what is measured.
    let used = cpu() - start;
    assert!(used < 500_000, "{used} us of CPU time in a second");
    inside.exec("DELETE FROM alive");
    drop(crowd);
    drop(inside);
    before.returns(&server, 4 * SLACK).expect("nothing remains");
}

#[test]
fn silent_connections_are_evicted_for_clients() {
    with_few_files(crowd_with_silent_connections);
}

fn crowd_with_silent_connections(server: Server) {
    let mut inside = Wire::open(&server).expect("opens");
    let early = Wire::connect(&server).expect("connects");
    let other = Ipv4Addr::new(127, 0, 0, 2);
    let _silent: Vec<Wire> = (0..200)
        .map(|_| Wire::connect_from(&server, other).expect("connects"))
        .collect();
    serves(&server).expect("serves a new client at once");
    inside.query("SELECT 1");
    assert!(
        !early.is_closed().expect("asked"),
        "an address with few silent ones keeps them"
    );
}
