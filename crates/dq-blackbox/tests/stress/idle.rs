//! Thousands of idle connections: the memory of each is printed and bounded, another client is served as usual, and
//! when they are closed all memory is released.

use std::net::Ipv4Addr;

use dq_blackbox::servers::{Server, skip};
use dq_blackbox::testutil::{setting, single};
use dq_blackbox::vitals::{Vitals, serves};
use dq_blackbox::wire::{Wire, exec, query};
use dq_wire::header::response_type::{RESULT, ROWS};
use nix::sys::resource::{Resource, getrlimit, setrlimit};

/// Fewer connections would prove nothing. `DQ_IDLE_CONNECTIONS` asks for more.
const FEWEST: usize = 2_000;

/// Files of the test and of the server besides connections.
const OTHER_FILES: usize = 200;

/// Memory limit for a connection that has sent nothing, bytes.
const SILENT_BYTES: u64 = 2 << 10;

/// Memory limit for one that has opened a database.
const OPENED_BYTES: u64 = 96 << 10;

/// Memory limit for one that has read and written.
const USED_BYTES: u64 = 160 << 10;

/// Memory that an allocator may keep.
const SLACK: u64 = 48 << 20;

/// Connections that are active at the same time.
const WORKING: usize = 16;

/// Raises the limit of open files for this process, and its servers, as far as allowed.
fn raise_file_limit() -> usize {
    let (_, most) = getrlimit(Resource::RLIMIT_NOFILE).expect("has a limit");
    setrlimit(Resource::RLIMIT_NOFILE, most, most).expect("may be raised");
    usize::try_from(most).unwrap_or(usize::MAX)
}

/// Returns the additional memory per connection, in bytes. Checks that the server serves, and has no additional thread.
fn each(server: &Server, before: Vitals, what: &str, count: usize, most: u64) {
    serves(server).expect("another one is served");
    let now = Vitals::of(server).expect("runs");
    assert!(now.files >= count, "{now:?}");
    // A thread of the start may have ended meanwhile.
    assert!(now.threads <= before.threads, "{now:?}, before {before:?}");
    let each = now.rss.saturating_sub(before.rss) / count as u64;
    println!("{count} connections {what}: {each} bytes each");
    assert!(each <= most, "{what}: {each} bytes each");
}

#[test]
fn idle_connections_cost_little_and_delay_no_client() {
    let wanted = setting("DQ_IDLE_CONNECTIONS").map_or(FEWEST, |count| count as usize);
    let count = wanted.min(raise_file_limit().saturating_sub(OTHER_FILES));
    if count < FEWEST {
        return skip("too few files may be open here");
    }
    // Cached log entries outlive the connections that wrote them, and keep the heap pages around them resident.
    let server = single(&["--log-memory-kib", "256"]);
    serves(&server).expect("serves");
    let before = Vitals::of(&server).expect("runs");

    let check_each = |what, most| each(&server, before, what, count, most);
    let mut idle: Vec<Wire> = (0..count)
        .map(|number| {
            let source = Ipv4Addr::new(127, 0, 0, 2 + (number / 5_000) as u8);
            Wire::connect_from(&server, source).expect("connects")
        })
        .collect();
    check_each("that have sent nothing", SILENT_BYTES);

    for wire in &mut idle {
        wire.shake_hands().expect("opens");
    }
    check_each("that have a database open", OPENED_BYTES);

    // Several at a time, so that their writes benefit from group commit.
    std::thread::scope(|scope| {
        for (part, wires) in idle.chunks_mut(count.div_ceil(WORKING)).enumerate() {
            let server = &server;
            scope.spawn(move || {
                for (number, wire) in wires.iter_mut().enumerate() {
                    let mut expect = |request: &[u8], kind| match wire.ask(request) {
                        Ok(response) => assert_eq!(response.header.kind, kind, "{response:?}"),
                        Err(error) => panic!(
                            "connection {number} of part {part}: {error}; the server's log:\n{}",
                            server.log()
                        ),
                    };
                    let sql = format!("INSERT INTO alive VALUES ({number})");
                    expect(&exec(&sql), RESULT);
                    expect(&query("SELECT max(n) FROM alive"), ROWS);
                    expect(&exec("DELETE FROM alive"), RESULT);
                }
            });
        }
    });
    check_each("that have read and written", USED_BYTES);

    drop(idle);
    before.returns(&server, SLACK).expect("nothing remains");
}
