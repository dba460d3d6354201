//! Hostile and broken clients of a node or a proxy: other clients are served meanwhile, and afterwards the server uses
//! no more resources than before.

mod bytes;
mod descriptors;
mod memory;
mod time;

use dq_blackbox::servers::Server;
use dq_blackbox::testutil::{proxy, single};
use dq_blackbox::vitals::{Vitals, serves};
use dq_blackbox::wire::Wire;

const MIB: u64 = 1 << 20;

/// Memory that an allocator may keep, and a debug build wastes.
const SLACK: u64 = 64 * MIB;

/// A statement that counts for hours.
const ENDLESS: &[u8] = b"WITH RECURSIVE c(n) AS (SELECT 1 UNION ALL SELECT n+1 FROM c \
    WHERE n < 1000000000000) SELECT sum(n) FROM c";

/// A statement that takes longer than the event loop allows, but not long.
const SLOW: &[u8] = b"WITH RECURSIVE c(n) AS (SELECT 1 UNION ALL SELECT n+1 FROM c \
    WHERE n < 200000) SELECT sum(n) FROM c";

/// A query with endless rows.
const STREAM: &[u8] = b"WITH RECURSIVE c(n) AS (SELECT 1 UNION ALL SELECT n+1 FROM c) \
    SELECT randomblob(1000) FROM c";

/// Runs `attack` on a warmed-up server, passing it the baseline resource usage. Afterwards the server must return to
/// that baseline, give or take `slack` bytes.
fn attack_on(server: &Server, slack: u64, attack: impl FnOnce(&Server, Vitals)) {
    serves(server).expect("serves");
    let before = Vitals::of(server).expect("runs");
    attack(server, before);
    before.returns(server, slack).expect("nothing remains");
}

/// Attacks a node with these arguments, and then a proxy in front of another.
fn under_attack(arguments: &[&str], slack: u64, attack: impl Fn(&Server, Vitals)) {
    attack_on(&single(arguments), slack, &attack);
    eprintln!("through a proxy");
    let node = single(arguments);
    attack_on(&proxy([&node]), slack, &attack);
}

/// Returns `count` clients that have sent these bytes and read no response.
fn senders(server: &Server, count: usize, bytes: &[u8]) -> Vec<Wire> {
    let sender = |_| {
        let mut wire = Wire::open(server).expect("opens");
        wire.send(bytes).expect("sent");
        wire
    };
    (0..count).map(sender).collect()
}
