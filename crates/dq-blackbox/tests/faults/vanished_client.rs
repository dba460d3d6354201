//! A proxy frees the write lock of a client whose machine has vanished, which the leader cannot see.

use dq_blackbox::faults::namespace::{Namespace, address};
use dq_blackbox::faults::network::Network;
use dq_blackbox::faults::{CUT, possible};
use dq_blackbox::servers::{Kind, Options, Server, skip};
use dq_blackbox::testutil::start;
use dq_blackbox::wire::Wire;

#[test]
fn proxy_frees_the_lock_of_a_vanished_client() {
    if let Err(why) = possible() {
        return skip(&why.to_string());
    }
    let machines = [0, 1].map(|number| Namespace::new(number).expect("a namespace"));
    let [(ours, our_device), (theirs, their_device)] = machines;
    let network = Network::new(vec![our_device, their_device], 1);
    ours.within(|| {
        // The node itself would never end the transaction, and the wait is shorter than TCP's ordinary keepalive takes.
        let mut options = Options::default().with(&["--idle-transaction-timeout-ms", "0"]);
        options.busy_timeout_ms = Some(20_000);
        let node = start(Kind::Dq, options);
        let options = Options {
            address: Some(format!("{}:9100", address(0))),
            ..Options::default()
        };
        let proxy = Server::start_proxy([&node], options).expect("the proxy starts");
        let mut holder = theirs.within(|| Wire::open(&proxy).expect("opens"));
        holder.exec("CREATE TABLE t (n); BEGIN IMMEDIATE; INSERT INTO t VALUES (1)");
        network.set_all(CUT);
        let mut writer = Wire::open(&node).expect("opens");
        let deleted = writer.exec("DELETE FROM t WHERE n = 1");
        assert_eq!(deleted.body[8..], [0; 8]);
    });
}
