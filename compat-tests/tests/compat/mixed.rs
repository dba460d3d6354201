//! Clusters of C dqlite and dq under the faults of `dq-blackbox`, and guarantees for operators who replace one by
//! the other.
//!
//! `DQ_FAULTS_SECONDS`, `DQ_SEED` and the others are as there:
//!
//! ```text
//! DQ_FAULTS_SECONDS=3600 DQ_SEED=7 cargo test --workspace --test compat under_faults -- --nocapture
//! ```

use std::collections::BTreeSet;
use std::io::{self, Read, Write};
use std::net::{TcpListener, TcpStream};

use dq_blackbox::faults::checked::{in_networks, under_faults};
use dq_blackbox::faults::network::Rule;
use dq_blackbox::faults::{self, Testbed};
use dq_blackbox::servers::{Kind, Options};
use dq_blackbox::testutil::{Sql, TIMEOUT, cluster, pool, repeat_during, retry, store, voters};
use dq_blackbox::{directory, needs};
use dq_client::internals::pages::PageClient;
use dq_client::{Config, Pool};
use dq_wire::Response;
use dq_wire::header::request_type;
use dq_wire::raft_rpc::{Message, MessageKind, Preamble};

const C: Kind = Kind::C;
const DQ: Kind = Kind::Dq;

#[test]
fn one_node_of_c_and_two_of_dq_lose_nothing_under_faults() {
    under_faults(&[C, DQ, DQ], false, "quorum", 5, 11);
}

#[test]
fn two_nodes_of_c_and_one_of_dq_lose_nothing_under_faults() {
    under_faults(&[C, C, DQ], false, "quorum", 5, 12);
}

#[test]
fn replacing_c_and_dq_nodes_by_each_other_loses_nothing() {
    under_faults(&[C, C, C], true, "quorum", 12, 13);
}

/// Raft log conflict resolution across implementations. A leader of one kind is partitioned with entries that no other
/// node has. A node of the other kind is elected, and the third node is partitioned. The only majority now includes the
/// old leader, which restarts with stale entries at the indexes that its successor is replicating. It must persist the
/// new entries before acknowledging them, because once the successor dies no other node has them.
fn a_tail_gives_way(leader: Kind, others: Kind) {
    in_networks(&[leader, others], || {
        let arguments: (&[&str], &[&str]) = (&["--roles", "off"], &[]);
        // The election timeout must be longer than it takes to reconnect to a peer.
        let mut testbed = Testbed::start_kinds(&[leader, others, others], 0, arguments, 100, 1);
        give_way(&mut testbed);
        println!("C dqlite ended by itself: {:?}", testbed.c_ended);
    });
}

/// Each entry belongs to one database, and a database has one entry in flight at a time.
const DATABASES: usize = 2;
/// Readers of a leader with such entries: each read adds one, which C dqlite applies before it answers. So its log
/// becomes longer than that of the successor at first.
const READERS: usize = 12;

fn give_way(testbed: &mut Testbed) {
    testbed.lead(0);
    let addresses = testbed.addresses();
    let databases: Vec<String> = (0..DATABASES)
        .map(|database| format!("tail-{database}"))
        .collect();
    for name in &databases {
        let pool = faults::connect(&faults::short_timeouts(), &addresses, name);
        pool.run_until_done("CREATE TABLE IF NOT EXISTS t (token TEXT PRIMARY KEY)");
        pool.run_until_done(&insert("before"));
    }
    leave_a_tail(testbed, &databases);

    let successor = leader_after(testbed, 0);
    let fellow = 3 - successor;
    testbed.cut_from_nodes(fellow, true, true);
    connect_nodes(testbed, 0, successor);
    std::thread::scope(|scope| {
        for name in &databases {
            let address = &addresses[successor..=successor];
            scope.spawn(move || {
                let pool = faults::connect(&faults::short_timeouts(), address, name);
                pool.run_until_done(&insert("kept"));
            });
        }
        // The clients may connect before or after this; mostly they are there already.
        testbed.start_again(0);
    });

    // Its kernel still has the data for the third node, and must not send it.
    testbed.cut_from_all(successor);
    testbed.kill(successor);
    connect_nodes(testbed, 0, fellow);
    leader_after(testbed, successor);
    for name in &databases {
        let pool = faults::connect(&faults::short_timeouts(), &addresses, name);
        let acknowledged = ["before", "kept"].map(str::to_owned);
        assert_eq!(tokens(&pool), BTreeSet::from(acknowledged), "{name}");
    }
    testbed.heal();
    testbed.start_again(successor);
    for name in &databases {
        testbed.check_equal(name).expect("all have the same");
    }
}

/// Reconnects two nodes.
fn connect_nodes(testbed: &Testbed, a: usize, b: usize) {
    testbed.network.set(a + 1, b + 1, Rule::default());
    testbed.network.set(b + 1, a + 1, Rule::default());
}

/// Cuts node 0 off while it leads, sends it writes, and kills it when it has at least one of them on its disk.
fn leave_a_tail(testbed: &mut Testbed, databases: &[String]) {
    let address = &testbed.addresses()[..1];
    let config = faults::short_timeouts().pool_size(1 + READERS);
    let pool = |name: &String| faults::connect(&config, address, name);
    let pools: Vec<Pool> = databases.iter().map(pool).collect();
    let connect = |count: usize| -> Vec<_> {
        let all = pools
            .iter()
            .flat_map(|pool| (0..count).map(move |_| pool.get()));
        all.map(|connection| connection.expect("it leads"))
            .collect()
    };
    let (mut writers, mut readers) = (connect(1), connect(READERS));
    testbed.cut_from_nodes(0, true, true);
    std::thread::scope(|scope| {
        for (number, writer) in writers.iter_mut().enumerate() {
            let sql = insert(&format!("lost-{number}"));
            scope.spawn(move || writer.execute(&sql, ()).expect_err("no majority has it"));
        }
        for reader in &mut readers {
            // Earlier rows may be answered.
            scope.spawn(|| {
                let _ = reader.query_row("SELECT count(*) FROM t", (), |_| Ok(()));
            });
        }
    });
    drop((writers, readers));
    testbed.kill(0);
    let there = (0..DATABASES)
        .filter(|&number| on_disk(testbed, format!("lost-{number}").as_bytes()))
        .count();
    println!("  {there} writes in the tail");
    assert!(there > 0, "there is no tail");
}

#[test]
fn c_node_ignores_commit_ids_and_evictions() {
    needs!(Kind::C);
    // With two voters, the C node has to store every entry.
    let servers = voters(&[Kind::Dq, Kind::C], &Options::default());
    let (cluster, pool) = (cluster(&servers), pool(&servers, "d"));
    pool.run("CREATE TABLE a AS SELECT 7 AS n; CREATE TABLE b (n)");
    let mut writer = PageClient::new(Config::new(), store(&servers)).writer("d");
    for is_evicted in [true, false] {
        let granted = writer.lock_and_pin(None, TIMEOUT).expect("dq leads");
        let base = granted.expect("the lock is free").version;
        let mut page = [0; dq_wire::PAGE_SIZE];
        writer
            .read(2, 1, &mut |_, found| page = *found)
            .expect("it is pinned");
        if is_evicted {
            let leader = servers[0].address();
            let listed = cluster
                .statements_at(leader)
                .expect("it responds")
                .expect("it is dq");
            cluster
                .end_statement_at(leader, listed[0].id)
                .expect("it is open");
        }
        // This copies the row of `a` to `b`.
        let committed = writer.commit(base, base.page_count, &[(3, &page)]);
        assert_eq!(committed.is_err(), is_evicted, "{committed:?}");
        writer.release();
    }
    retry(TIMEOUT, || cluster.transfer(Some(2)));
    assert_eq!(
        retry(TIMEOUT, || pool.query_one::<i64>("SELECT n FROM b", ())),
        7
    );
}

fn insert(token: &str) -> String {
    format!("INSERT OR REPLACE INTO t VALUES ('{token}')")
}

fn tokens(pool: &Pool) -> BTreeSet<String> {
    let read = || pool.query("SELECT token FROM t", (), |row| row.get(0));
    retry(TIMEOUT, read).into_iter().collect()
}

/// Returns whether node 0 has these bytes on its disk.
fn on_disk(testbed: &Testbed, bytes: &[u8]) -> bool {
    let files = directory::files(&testbed.servers[0].data_dir());
    files
        .values()
        .any(|file| file.windows(bytes.len()).any(|window| window == bytes))
}

/// Waits for the next leader after this one, which other nodes may name a little longer.
fn leader_after(testbed: &Testbed, old: usize) -> usize {
    retry(TIMEOUT, || {
        let leader = testbed.leader(TIMEOUT).expect("two of three elect one");
        (leader != old).then_some(leader).ok_or("it still leads")
    })
}

#[test]
fn only_unacknowledged_writes_of_a_c_leader_vanish() {
    a_tail_gives_way(C, DQ);
}

#[test]
fn only_unacknowledged_writes_of_a_dq_leader_vanish() {
    a_tail_gives_way(DQ, C);
}

/// C dqlite 1.11.1 crashes on a message that only dq understands. So a process that takes over a dq node's address is
/// sent none until it has shown that it is dq too.
#[test]
fn replacement_peer_gets_no_dq_only_messages() {
    needs!(DQ);
    let mut servers = voters(&[DQ; 3], &Options::quick(1));
    let first = servers[0].address().to_owned();
    let pool = faults::connect(&faults::short_timeouts(), &[first], "kinds");
    pool.run_until_done("CREATE TABLE t (id INTEGER PRIMARY KEY)");
    // Reads make the leader send numbered heartbeats.
    let read = || drop(pool.query("SELECT id FROM t", (), |row| row.get::<i64>(0)));
    repeat_during([read], || {
        servers[2].kill().expect("it can be killed");
        let listener = TcpListener::bind(servers[2].address()).expect("the address is free");
        let numbers = loop {
            let (stream, _) = listener.accept().expect("the leader comes back");
            if let Some(numbers) = numbers_of_appends(stream, 20).transpose() {
                break numbers;
            }
        };
        assert_eq!(numbers.expect("it sends appends"), [0; 20]);
    });
}

/// Returns the sequence numbers in the first appends that arrive on a stream to a node; `None` for a connection of a
/// client, which asks the node for its cluster.
fn numbers_of_appends(mut stream: TcpStream, count: usize) -> io::Result<Option<Vec<u32>>> {
    // The protocol word, and CONNECT, whose header begins with its size in words.
    let mut start = [0; 16];
    stream.read_exact(&mut start)?;
    if start[12] != request_type::CONNECT {
        // The response of C dqlite. Without one, the leader would open no stream.
        let (code, message) = (1005, b"unrecognized schema version");
        let mut refusal = Vec::new();
        Response::Failure { code, message }.encode(&mut refusal);
        stream.read_exact(&mut [0; 8])?;
        stream.write_all(&refusal)?;
        return Ok(None);
    }
    let words = u32::from_le_bytes([start[8], start[9], start[10], start[11]]);
    let mut take = |size: u64| {
        let mut bytes = Vec::new();
        let taken = (&mut stream).take(size).read_to_end(&mut bytes)?;
        if taken as u64 == size {
            Ok(bytes)
        } else {
            Err(io::Error::from(io::ErrorKind::UnexpectedEof))
        }
    };
    take(u64::from(words) * 8)?;
    let mut numbers = Vec::new();
    while numbers.len() < count {
        let preamble = take(Preamble::SIZE as u64)?;
        let preamble = Preamble::decode(&preamble).map_err(io::Error::other)?;
        let header = take(u64::from(preamble.header_size))?;
        let message = Message::decode(preamble.kind, &header).map_err(io::Error::other)?;
        take(message.payload_size())?;
        if preamble.kind == MessageKind::AppendEntries {
            numbers.push(preamble.seq);
        }
    }
    Ok(Some(numbers))
}

/// The record of a cap follows the configuration, where C dqlite ignores it.
#[test]
fn c_dqlite_follows_and_leads_beside_a_capped_node() {
    use dq_blackbox::testutil::{leader_of, start, wait_for};

    needs!(C);
    let options = Options::default().latency_ms(20);
    let mut servers = voters(&[DQ, C, DQ], &options);
    let joins = ["--standby-only", "--join", servers[0].address()];
    servers.push(start(DQ, options.clone().id(4).with(&joins)));
    let knows_cap = |at: usize| {
        let status = cluster(&servers).status_at(servers[at].address());
        status.is_ok_and(|it| it.is_some_and(|it| it.report.capped == [4]))
    };
    wait_for(TIMEOUT, "the cap is recorded", || {
        knows_cap(0) && knows_cap(2)
    });
    pool(&servers, "db").run_until_done("CREATE TABLE IF NOT EXISTS t AS SELECT 7");
    servers[1].kill().expect("it is killed");
    servers[1].start_again().expect("it starts");
    wait_for(TIMEOUT, "C dqlite leads", || {
        let _ = cluster(&servers).transfer(Some(2));
        leader_of(&servers) == 1
    });
    assert_eq!(pool(&servers, "db").number("SELECT * FROM t"), 7);

    retry(TIMEOUT, || {
        cluster(&servers).assign(4, dq_client::Role::Voter)
    });
    dq_blackbox::testutil::wait_for_log(TIMEOUT, &servers[3], "a leader that knows no cap");
}
