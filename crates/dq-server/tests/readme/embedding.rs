//! Runs the examples of docs/EMBEDDING.md and of the API documentation against a real node. Each is a file in `guide/`.

use dq_server::{Database, Node};

use crate::with_documented_values;

const ACCOUNT_TABLE: &str = include_str!("migrations/0001_account.sql");
const PAYMENT_TABLE: &str = include_str!("migrations/0002_payment.sql");

/// The code blocks of the guide, in order.
const EXAMPLES: [&str; 11] = [
    include_str!("guide/cluster.rs"),
    ACCOUNT_TABLE,
    include_str!("guide/migrations.rs"),
    include_str!("guide/statements.rs"),
    include_str!("guide/batches.rs"),
    include_str!("guide/transactions.rs"),
    PAYMENT_TABLE,
    include_str!("guide/retries.rs"),
    include_str!("guide/shutdown.rs"),
    include_str!("guide/failover.rs"),
    include_str!("guide/profile.toml"),
];

#[test]
fn guide_shows_exactly_these_examples() {
    let guide = include_str!("../../../../docs/EMBEDDING.md");
    let blocks = guide.split("```").skip(1).step_by(2);
    let shown: Vec<&str> = blocks
        .map(|block| block.split_once('\n').expect("a language").1)
        .collect();
    let tested =
        EXAMPLES.map(|text| with_documented_values(text, "/var/lib/notes", "10.0.0.1:9000"));
    assert_eq!(shown, tested);
}

#[test]
fn api_documentation_shows_the_other_examples() {
    let sources = concat!(
        include_str!("../../src/lib.rs"),
        include_str!("../../src/asynchronous.rs"),
        include_str!("../../src/handle/builder.rs"),
        include_str!("../../src/handle/temporary_cluster.rs"),
        include_str!("../../src/single/mod.rs"),
    );
    let words = |text: &str| {
        let is_text = |word: &&str| !matches!(*word, "///" | "//!");
        let words: Vec<&str> = text.split_whitespace().filter(is_text).collect();
        words.join(" ")
    };
    let shown = words(sources);
    for example in [
        include_str!("guide/structs.rs"),
        include_str!("guide/outcomes.rs"),
        include_str!("guide/snapshots.rs"),
        include_str!("guide/deployment.rs"),
        include_str!("guide/partition.rs"),
        include_str!("guide/reads.rs"),
        include_str!("guide/watches.rs"),
        include_str!("guide/optimistic.rs"),
        include_str!("guide/outbox.sql"),
        include_str!("guide/outbox.rs"),
        include_str!("guide/single.rs"),
        include_str!("guide/functions.rs"),
        include_str!("guide/blocking.rs"),
    ] {
        assert!(shown.contains(&words(example)), "{example}");
    }
}

/// A single node and its database.
struct Fixture {
    db: Database,
    node: Node,
}

impl Fixture {
    fn empty() -> Fixture {
        let node = Node::temporary().expect("it starts");
        let db = node.database("bank").expect("a valid name");
        Fixture { db, node }
    }

    /// Creates the guide's schema, account 1 with a balance of 100, and the empty account 2.
    async fn with_accounts() -> Fixture {
        let fixture = Fixture::empty();
        let accounts = "INSERT INTO account VALUES (1, 'Ada', 100), (2, 'Bob', 0)";
        for sql in [ACCOUNT_TABLE, PAYMENT_TABLE, accounts] {
            fixture.db.execute(sql, ()).await.expect("it runs");
        }
        fixture
    }

    async fn balances(&self) -> Vec<i64> {
        let sql = "SELECT balance FROM account ORDER BY id";
        self.db.read().query(sql, ()).await.expect("it reads")
    }
}

mod migrations {
    include!("guide/migrations.rs");

    #[tokio::test]
    async fn are_applied_once() {
        let fixture = super::Fixture::empty();
        assert_eq!(migrate(&fixture.db).await.unwrap(), 2);
        assert_eq!(migrate(&fixture.db).await.unwrap(), 0);
        assert!(fixture.balances().await.is_empty());
    }
}

mod statements {
    include!("guide/statements.rs");

    #[tokio::test]
    async fn write_and_read_an_account() {
        let fixture = super::Fixture::with_accounts().await;
        let db = &fixture.db;
        assert_eq!(open_account(db, "Cy").await.unwrap(), 3);
        assert!(rename_owner(db, 3, "Di").await.unwrap());
        assert!(!rename_owner(db, 4, "Di").await.unwrap());
        assert_eq!(find_account(db, 3).await.unwrap(), Some(("Di".into(), 0)));
        assert_eq!(find_account(db, 4).await.unwrap(), None);
    }
}

mod batches {
    include!("guide/batches.rs");

    #[tokio::test]
    async fn commit_everything_or_nothing() {
        let fixture = super::Fixture::with_accounts().await;
        assert_eq!(transfer(&fixture.db, 1, 2, 30).await.unwrap(), Some(70));
        assert_eq!(transfer(&fixture.db, 1, 2, 71).await.unwrap(), None);
        transfer(&fixture.db, 1, 9, 10)
            .await
            .expect_err("no such account");
        assert_eq!(fixture.balances().await, [70, 30]);
    }
}

mod optimistic {
    include!("guide/optimistic.rs");

    #[tokio::test]
    async fn concurrent_updates_are_not_lost() {
        let fixture = super::Fixture::with_accounts().await;
        let double = |key| pay_interest(&fixture.db, key, 1, |balance| balance);
        tokio::try_join!(double("a"), double("b"), double("c")).unwrap();
        assert_eq!(fixture.balances().await, [800, 0]);
    }
}

mod transactions {
    include!("guide/transactions.rs");

    #[tokio::test]
    async fn write_what_depends_on_their_reads() {
        let fixture = super::Fixture::with_accounts().await;
        let second = "INSERT INTO account VALUES (3, 'Ada', 50)";
        fixture.db.execute(second, ()).await.unwrap();
        assert_eq!(collect(&fixture.db, "Ada", 120).await.unwrap(), 0);
        assert_eq!(fixture.balances().await, [0, 0, 30]);
        assert_eq!(collect(&fixture.db, "Ada", 40).await.unwrap(), 10);
    }
}

/// The guide's advice on values that a transaction's closure uses.
mod owned {
    use dq_server::Database;
    use dq_server::dq_client::Result;
    use tokio::task::JoinHandle;

    /// Opens an account for each owner in the background, and returns their ids.
    fn open_accounts(db: Database, owners: Vec<String>) -> JoinHandle<Result<Vec<i64>>> {
        // The task owns the values, and each attempt borrows them.
        tokio::spawn(async move {
            db.transaction(async |tx| {
                // Declared inside, so that a retry starts with an empty list.
                let mut ids = Vec::new();
                for owner in &owners {
                    let sql = "INSERT INTO account (owner) VALUES (?) RETURNING id";
                    ids.push(tx.query_one(sql, (owner,)).await?);
                }
                Ok(ids)
            })
            .await
        })
    }

    #[tokio::test]
    async fn values_are_borrowed_by_a_spawned_transaction() {
        let fixture = super::Fixture::with_accounts().await;
        let task = open_accounts(fixture.db.clone(), vec!["Cy".into(), "Di".into()]);
        assert_eq!(task.await.unwrap().unwrap(), [3, 4]);
    }
}

mod outcomes {
    include!("guide/outcomes.rs");

    #[tokio::test]
    async fn report_a_rejected_write_as_not_done() {
        let fixture = super::Fixture::with_accounts().await;
        assert_eq!(withdraw(&fixture.db, 1, 60).await, "Done.");
        let message = withdraw(&fixture.db, 1, 60).await;
        assert!(
            message.starts_with("Nothing was withdrawn: CHECK"),
            "{message}"
        );
        assert_eq!(fixture.balances().await, [40, 0]);
    }
}

mod retries {
    include!("guide/retries.rs");

    #[tokio::test]
    async fn credit_each_key_once() {
        let fixture = super::Fixture::with_accounts().await;
        for key in ["a", "a", "b"] {
            pay(&fixture.db, key, 2, 5).await.unwrap();
        }
        assert_eq!(fixture.balances().await, [100, 10]);
    }
}

mod reads {
    include!("guide/reads.rs");

    #[tokio::test]
    async fn agree_on_a_single_node() {
        let fixture = super::Fixture::with_accounts().await;
        assert_eq!(totals(&fixture.db).await.unwrap(), [100; 3]);
    }
}

mod watches {
    include!("guide/watches.rs");

    #[tokio::test]
    async fn wake_when_the_target_is_reached() {
        let fixture = super::Fixture::with_accounts().await;
        let db = fixture.db.clone();
        let waiter = tokio::spawn(async move { wait_for_balance(&db, 2, 2).await });
        for _ in 0..2 {
            assert!(!waiter.is_finished());
            let credit = "UPDATE account SET balance = balance + 1 WHERE id = 2";
            fixture.db.execute(credit, ()).await.unwrap();
        }
        let woken = tokio::time::timeout(crate::TIMEOUT, waiter).await;
        woken.expect("in time").expect("no panic").unwrap();
    }
}

mod structs {
    include!("guide/structs.rs");

    #[tokio::test]
    async fn are_read_for_a_list_of_names() {
        let fixture = super::Fixture::with_accounts().await;
        let found = customers(&fixture.db, &["Bob", "Cy"]).await.unwrap();
        let fields = |it: Customer| (it.name, it.accounts.0, it.remark);
        let found: Vec<_> = found.into_iter().map(fields).collect();
        assert_eq!(found, [("Bob".into(), vec![2], None)]);
    }
}

mod shutdown {
    include!("guide/shutdown.rs");

    #[tokio::test]
    async fn follows_the_service_or_the_node() {
        let fixture = super::Fixture::with_accounts().await;
        let endless = tokio::spawn(run(fixture.node.clone(), std::future::pending()));
        let service = async { assert_eq!(fixture.balances().await, [100, 0]) };
        run(fixture.node.clone(), service).await.unwrap();
        let ended = tokio::time::timeout(crate::TIMEOUT, endless).await;
        ended.expect("in time").expect("no panic").unwrap();
    }
}

mod deployment {
    use dq_blackbox::program::{self, Run};
    use dq_blackbox::servers::free_address;

    include!("guide/deployment.rs");

    #[tokio::test]
    async fn node_without_a_leader_is_live_but_not_ready() {
        let dir = tempfile::tempdir().unwrap();
        let [address, bind, absent] = [(); 3].map(|()| free_address().unwrap());
        let peers = format!("{address},{absent}");
        let node = start(dir.path(), &address, &bind, &peers).await.unwrap();
        assert_eq!(node.local_addr().to_string(), bind);
        assert!(!is_ready(&node).await);
        assert!(!node.is_finished());
    }

    #[tokio::test]
    async fn grows_to_three_nodes_and_removes_the_first() {
        let root = tempfile::tempdir().unwrap();
        let addresses = [(); 3].map(|()| free_address().unwrap());
        let all = addresses.join(",");
        let instance = async |at: usize, peers: &str| {
            let (dir, address) = (root.path().join(at.to_string()), &addresses[at]);
            let node = start(&dir, address, address, peers).await.unwrap();
            let began = std::time::Instant::now();
            while !is_ready(&node).await {
                assert!(began.elapsed() < crate::TIMEOUT, "{:?}", node.status());
            }
            node
        };
        let write = async |node: &Node, sql: &str| {
            let db = node.database("app").unwrap();
            db.execute(sql, ()).await.unwrap();
        };

        let first = instance(0, &addresses[0]).await;
        write(&first, "CREATE TABLE t AS SELECT 1 AS n").await;
        let (second, third) = tokio::join!(instance(1, &all), instance(2, &all));
        let status = || {
            let output = program::dq_server(["status", "--server", &all]).output();
            String::from_utf8(output.unwrap().stdout).unwrap()
        };
        crate::wait_until(crate::TIMEOUT, status, |text| {
            text.contains("the loss of 1 voter")
        });

        let id = first.id().to_string();
        program::dq_server(["member", "remove", &id, "--server", &all]).succeeds();
        first.stop_async().await.unwrap();
        write(&second, "INSERT INTO t VALUES (2)").await;

        let reader = third.reader("app").unwrap().timeout(crate::TIMEOUT);
        let sum = tokio::task::spawn_blocking(move || {
            let mut sum = 0;
            let read = reader.for_each("SELECT n FROM t", (), |row| {
                row.get("n").map(|n: i64| sum += n)
            });
            read.map(|_| sum)
        });
        assert_eq!(sum.await.unwrap().unwrap(), 3);
    }
}

mod failover {
    include!("guide/failover.rs");
}

#[cfg(target_os = "linux")]
mod partition {
    include!("guide/partition.rs");
}

mod snapshots {
    include!("guide/snapshots.rs");

    #[tokio::test]
    async fn report_has_its_total_and_its_rows() {
        let (fixture, mut out) = (super::Fixture::with_accounts().await, Vec::new());
        report(&fixture.db, &mut out).await.unwrap();
        assert_eq!(out, b"total: 100\n1: 100\n2: 0\n");
    }
}

mod single {
    include!("guide/single.rs");

    #[tokio::test]
    async fn job_runs_until_the_node_stops() {
        let fixture = super::Fixture::with_accounts().await;
        let job = tokio::spawn(close_empty_accounts(fixture.node.clone()));
        let mut accounts = fixture.db.watch("SELECT id FROM account", ()).unwrap();
        while accounts.next::<i64>().await.unwrap() != [1] {}
        fixture.node.stop_async().await.unwrap();
        assert_eq!(
            job.await.unwrap().unwrap_err().kind(),
            dq_client::ErrorKind::Closed
        );
    }
}

mod outbox {
    include!("guide/outbox.rs");

    #[tokio::test]
    async fn changes_are_sent_in_order() {
        let fixture = super::Fixture::with_accounts().await;
        let (db, sent) = (&fixture.db, std::sync::Mutex::new(Vec::new()));
        for sql in [
            include_str!("guide/outbox.sql"),
            "UPDATE account SET balance = id",
        ] {
            db.execute(sql, ()).await.unwrap();
        }
        let send = async |id, change: &str| {
            sent.lock().unwrap().push(format!("{id} {change}"));
            Ok(())
        };
        let mut left = db.watch("SELECT id FROM outbox", ()).unwrap();
        tokio::select! {
            ended = relay(&fixture.node, send) => panic!("{ended:?}"),
            () = async { while !left.next::<i64>().await.unwrap().is_empty() {} } => {}
        }
        let expected = [r#"1 {"id":1,"balance":1}"#, r#"2 {"id":2,"balance":2}"#];
        assert_eq!(*sent.lock().unwrap(), expected);
    }
}

mod functions {
    include!("guide/functions.rs");

    #[tokio::test]
    async fn work_in_writes_and_reads() {
        let dir = tempfile::tempdir().unwrap();
        // As the guide advises for a test with settings.
        let builder = super::Node::builder(dir.path())
            .id(1)
            .address("127.0.0.1:0");
        let node = with_functions(builder).start().unwrap();
        let db = node.database("words").unwrap();
        let write = "CREATE TABLE word AS SELECT unicode_lower('Ä') AS text";
        db.execute(write, ()).await.unwrap();
        let read = "SELECT text || unicode_lower('Ö') FROM word";
        assert_eq!(db.read().query_one::<String>(read, ()).await.unwrap(), "äö");
    }
}

#[test]
fn release_profile_is_that_of_the_workspace() {
    assert!(include_str!("../../../../Cargo.toml").contains(include_str!("guide/profile.toml")));
}

mod blocking {
    include!("guide/blocking.rs");

    #[test]
    fn calls_need_no_runtime() {
        let fixture = super::Fixture::empty();
        assert_eq!(count_visit(&fixture.node).unwrap(), 1);
        assert_eq!(count_visit(&fixture.node).unwrap(), 2);
    }
}
