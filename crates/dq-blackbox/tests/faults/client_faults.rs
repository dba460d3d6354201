//! `dq-client` against three dq nodes that are killed, stopped and suspended, with every row accounted for.
//!
//! Each write has a unique token. A write that returned `Ok` must be present exactly once. One that was definitely [not
//! applied](Outcome::NotDone) is retried, and so is also present once. One with an unknown outcome is present at most
//! once. Some transactions fail halfway on purpose, and the application continues.
//!
//! A longer run: `DQ_FAULTS_SECONDS=600 DQ_SEED=7 cargo test --workspace --test faults client_faults::`.

use std::collections::BTreeMap;
use std::sync::atomic::{AtomicBool, AtomicU64, Ordering};
use std::thread;
use std::time::{Duration, Instant};

use dq_blackbox::rng::Rng;
use dq_blackbox::servers::{Kind, Options, Server};
use dq_blackbox::testutil::{
    Sql, StopOnDrop, TIMEOUT, cluster, retry, setting, store, voters, wait_for, within,
};
use dq_client::{Error, ErrorKind, Outcome, Pool, RetryPolicy, TxMode};

/// Number of clients, each with a pool.
const CLIENTS: u64 = 6;

/// Rows returned by a writing query: more than fit in one message.
const RETURNED: i64 = 600;

/// A way to write.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
enum Write {
    /// One row by one statement.
    One,
    /// Two rows, from a script of two statements.
    Two,
    /// Many rows with RETURNING, of which the application reads only the first.
    Returning,
    /// Two rows by a transaction; another statement between them may fail.
    Transaction(Between),
    /// The same, by a connection that is kept.
    Connection(Between),
}

/// What happens within a transaction, between its two rows.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
enum Between {
    Nothing,
    /// A statement fails and is undone, and the application continues.
    Fails,
    /// A statement fails and SQLite rolls back the transaction, but the application tries to continue.
    RollsBack,
}

const WRITES: [Write; 9] = [
    Write::One,
    Write::Two,
    Write::Returning,
    Write::Transaction(Between::Nothing),
    Write::Transaction(Between::Fails),
    Write::Transaction(Between::RollsBack),
    Write::Connection(Between::Nothing),
    Write::Connection(Between::Fails),
    Write::Connection(Between::RollsBack),
];

const INSERT: &str = "INSERT INTO t VALUES (?, ?)";

impl Write {
    /// Tries once to write the rows of a token.
    fn attempt(self, pool: &Pool, token: u64, policy: RetryPolicy) -> Result<(), Error> {
        match self {
            Write::One => pool.execute(INSERT, (token, 0)).map(drop),
            Write::Two => {
                let text = format!("{INSERT}; {INSERT}");
                pool.execute(&text, (token, 0, token, 1)).map(drop)
            }
            Write::Returning => {
                let sql = "WITH n (i) AS (SELECT 0 UNION ALL SELECT i + 1 FROM n WHERE i + 1 < ?) \
                           INSERT INTO t SELECT ?, i FROM n RETURNING part";
                let mut connection = pool.get()?;
                let first = connection.query_row(sql, (RETURNED, token), |row| row.get(0))?;
                assert_eq!(first, Some(0));
                Ok(())
            }
            Write::Transaction(between) => pool.transaction(policy, |tx| {
                tx.execute(INSERT, (token, 0))?;
                between.run(tx)?;
                tx.execute(INSERT, (token, 1)).map(drop)
            }),
            Write::Connection(between) => {
                let mut connection = pool.get()?;
                let mut transaction = connection.begin(TxMode::Immediate)?;
                // The errors of these statements do not matter, as nothing is done without a commit.
                let _ = transaction.execute(INSERT, (token, 0));
                let _ = between.run(&mut transaction);
                let last = transaction.execute(INSERT, (token, 1));
                last.and_then(|_| transaction.commit())
            }
        }
    }

    /// Returns the parts that a token has if the write was done.
    fn parts(self) -> Vec<i64> {
        match self {
            Write::One => vec![0],
            Write::Returning => (0..RETURNED).collect(),
            _ => vec![0, 1],
        }
    }

    fn rolls_back(self) -> bool {
        use Between::RollsBack;
        matches!(
            self,
            Write::Transaction(RollsBack) | Write::Connection(RollsBack)
        )
    }
}

impl Between {
    fn run(self, session: &mut dq_client::Session) -> Result<(), Error> {
        let sql = match self {
            Between::Nothing => return Ok(()),
            Between::Fails => "INSERT INTO taken VALUES (1)",
            Between::RollsBack => "INSERT OR ROLLBACK INTO taken VALUES (1)",
        };
        match session.execute(sql, ()) {
            Err(error) if error.kind() == ErrorKind::Constraint => Ok(()),
            Err(error) => Err(error),
            Ok(_) => panic!("the key is taken"),
        }
    }
}

/// Writes a token, retrying after transient errors that guarantee the write was not applied.
fn write(pool: &Pool, write: Write, token: u64, policy: RetryPolicy) -> Outcome {
    let deadline = Instant::now() + TIMEOUT;
    loop {
        let Err(error) = write.attempt(pool, token, policy) else {
            return Outcome::Done;
        };
        let passes = matches!(
            error.kind(),
            ErrorKind::Busy
                | ErrorKind::Closed
                | ErrorKind::Io
                | ErrorKind::LeadershipLost
                | ErrorKind::NoLeader
                | ErrorKind::NotLeader
                | ErrorKind::Timeout
        );
        if error.outcome() != Outcome::NotDone || !passes {
            // Those rows are too many for a receipt.
            let has_lost_rows = write == Write::Returning && error.outcome() == Outcome::Done;
            assert!(
                error.outcome() == Outcome::Unknown
                    || has_lost_rows
                    || error.kind() == ErrorKind::RolledBack,
                "{write:?}: {error:?}"
            );
            return error.outcome();
        }
        assert!(Instant::now() < deadline, "{write:?}: {error}");
    }
}

/// Injects a fault into one node, and lets the clients make progress during and after it.
fn disturb(servers: &mut [Server], rng: &mut Rng, round: usize, progress: &dyn Fn()) {
    let leader = retry(TIMEOUT, || cluster(&*servers).leader()).address;
    let is_leader = |server: &Server| server.address() == leader;
    // Two thirds of the faults hit the leader.
    let wants_leader = rng.percent(67);
    let mut of_role = servers
        .iter_mut()
        .filter(|server| is_leader(server) == wants_leader);
    let server = of_role.next().expect("there are nodes of both roles");
    match round % 3 {
        0 => server.kill().expect("killed"),
        1 => server.stop().expect("stopped"),
        _ => server.pause().expect("suspended"),
    }
    progress();
    match round % 3 {
        2 => server.resume().expect("resumed"),
        _ => server.start_again().expect("starts again"),
    }
    progress();
}

#[test]
fn write_outcomes_are_accurate_under_faults() {
    let seconds = setting("DQ_FAULTS_SECONDS").unwrap_or(8);
    let seed = setting("DQ_SEED").unwrap_or(1);
    let mut servers = voters(&[Kind::Dq; 3], &Options::quick(1));
    let connect = |size| {
        within(20)
            .pool_size(size)
            .connect_lazy(store(&servers), "app")
    };
    let last = connect(1);
    last.run("CREATE TABLE t (token INTEGER, part INTEGER)");
    last.run("CREATE TABLE taken (a INTEGER PRIMARY KEY)");
    last.run("INSERT INTO taken VALUES (1)");
    let pools: Vec<Pool> = (0..CLIENTS).map(|_| connect(2)).collect();

    let (done, ends) = (AtomicU64::new(0), AtomicBool::new(false));
    let client = |client: u64, pool: &Pool| {
        let mut rng = Rng::new(seed * 1000 + client);
        // Half of the clients do all their retrying themselves.
        let policy = match client % 2 {
            0 => RetryPolicy::never(),
            _ => RetryPolicy::default(),
        };
        let mut outcomes = Vec::new();
        while !ends.load(Ordering::Relaxed) {
            let token = outcomes.len() as u64 * CLIENTS + client;
            let how = *rng.pick(&WRITES);
            outcomes.push((token, how, write(pool, how, token, policy)));
            done.fetch_add(1, Ordering::Relaxed);
        }
        outcomes
    };
    let outcomes = thread::scope(|scope| {
        let client = &client;
        let end = StopOnDrop(&ends);
        let clients: Vec<_> = (0..)
            .zip(&pools)
            .map(|(number, pool)| scope.spawn(move || client(number, pool)))
            .collect();
        let progress = || {
            let until = done.load(Ordering::Relaxed) + 4 * CLIENTS;
            wait_for(TIMEOUT, "writes", || {
                done.load(Ordering::Relaxed) >= until
                    || clients.iter().any(|client| client.is_finished())
            });
        };
        let mut rng = Rng::new(seed);
        let began = Instant::now();
        for round in 0.. {
            if round >= 6 && began.elapsed() >= Duration::from_secs(seconds) {
                break;
            }
            disturb(&mut servers, &mut rng, round, &progress);
        }
        drop(end);
        let outcomes = clients
            .into_iter()
            .map(|client| client.join().expect("no panic"));
        outcomes.flatten().collect::<Vec<_>>()
    });
    check(&last, &outcomes);
}

/// Compares the rows with what the clients were told.
fn check(pool: &Pool, outcomes: &[(u64, Write, Outcome)]) {
    let mut found: BTreeMap<u64, Vec<i64>> = BTreeMap::new();
    for (token, part) in pool.rows("SELECT token, part FROM t ORDER BY token, part") {
        found.entry(token).or_default().push(part);
    }
    let mut counts = BTreeMap::new();
    for &(token, write, outcome) in outcomes {
        let parts = found.remove(&token).unwrap_or_default();
        let whole = parts == write.parts();
        let is_true = match outcome {
            Outcome::Done => whole && !write.rolls_back(),
            Outcome::NotDone => parts.is_empty(),
            // Each statement of a script is a separate transaction.
            Outcome::Unknown => whole || parts.is_empty() || write == Write::Two && parts == [0],
        };
        assert!(
            is_true,
            "{write:?} {token} is {outcome:?}, and its parts are {parts:?}"
        );
        *counts.entry(format!("{outcome:?}")).or_insert(0) += 1;
    }
    assert!(found.is_empty(), "rows that were not written: {found:?}");
    println!("{counts:?}");
}
