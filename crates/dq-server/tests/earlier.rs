//! Programs written for earlier releases compile and work.
//!
//! Everything but the last module was written for commit 67be88e, where it passes too. It is not adapted to changes of the
//! API: what is missing comes back, as a deprecated item.
#![cfg(feature = "tokio")]

use std::borrow::Cow;
use std::error::Error;
use std::io;
use std::net::TcpListener;
use std::num::NonZeroUsize;
use std::os::fd::OwnedFd;
use std::path::Path;
use std::sync::{Arc, Mutex};
use std::time::Duration;

use dq_client::{
    AsyncConnection, AsyncPool, Bindings, Cluster, Column, Config, Connection, ConversionError,
    Done, ErrorKind, FileStore, FromRow, FromValue, InterruptHandle, Leader, MemStore, Member,
    Metadata, Migration, Named, NodeStore, Outcome, Parameter, Params, Pool, RetryPolicy, Role,
    Row, Session, Statement, ToValue, Transaction, TxMode, Value, ValueRef, YamlStore, named,
    params,
};
use dq_server::{
    AsyncReader, BOOTSTRAP_ID, BindAddr, BoundSocket, Changes, Database, Dial, FILES_RESERVED,
    Interrupter, Meter, Metrics, Node, NodeBuilder, PlainDialer, ReadMode, Reader, RoleTargets,
    StartError, Status, StopError, TlsConfig, TlsError, UnixPeers,
};

type Tested = Result<(), Box<dyn Error>>;

const PATIENCE: Duration = Duration::from_secs(60);

/// Returns a free address.
fn address() -> String {
    let free = TcpListener::bind("127.0.0.1:0").expect("a free port");
    free.local_addr().expect("it is bound").to_string()
}

/// Starts a node that leads a cluster of its own.
fn start(dir: &Path) -> Result<Node, StartError> {
    Node::builder(dir).id(1).address(address()).start()
}

/// A type of the program as parameter and result.
#[derive(Debug, PartialEq)]
struct Celsius(f64);

impl ToValue for Celsius {
    fn to_value(&self) -> Result<Parameter<'_>, ConversionError> {
        Ok(ValueRef::Float(self.0).into())
    }
}

impl FromValue for Celsius {
    fn from_value(value: ValueRef<'_>) -> Result<Self, ConversionError> {
        match value {
            ValueRef::Float(degrees) => Ok(Celsius(degrees)),
            _ => Err(ConversionError::new("no temperature")),
        }
    }
}

/// A row as a struct, and a struct as parameters.
#[derive(Debug, PartialEq)]
struct Measured {
    id: i64,
    place: Option<String>,
    value: Celsius,
}

impl FromRow for Measured {
    fn from_row(row: &Row<'_>) -> dq_client::Result<Self> {
        let (id, place, value) = (row.get("id")?, row.get("place")?, row.get(2)?);
        Ok(Measured { id, place, value })
    }
}

impl Params for Measured {
    fn bindings(&self) -> dq_client::Result<Bindings<'_>> {
        let place = self.place.to_value()?;
        Ok(Bindings::Ordered(vec![
            self.id.to_value()?,
            place,
            self.value.to_value()?,
        ]))
    }
}

/// A store of the program's own.
#[derive(Clone, Default)]
struct Shared(Arc<Mutex<Vec<Member>>>);

impl NodeStore for Shared {
    fn get(&self) -> dq_client::Result<Vec<Member>> {
        Ok(self.0.lock().expect("no panic").clone())
    }

    fn set(&self, members: &[Member]) -> dq_client::Result<()> {
        *self.0.lock().expect("no panic") = members.to_vec();
        Ok(())
    }
}

fn patient() -> Config {
    Config::new()
        .acquire_timeout(PATIENCE)
        .attempt_timeout(Duration::from_secs(5))
        .backoff(Duration::from_millis(10), Duration::from_secs(1))
        .dial_timeout(Duration::from_secs(5))
        .idle_timeout(PATIENCE)
        .pool_size(4)
        .probes(2)
        .refresh_interval(PATIENCE)
        .request_timeout(Some(PATIENCE))
        .retry(RetryPolicy::attempts(5).idempotent())
        .setup("PRAGMA foreign_keys = ON")
}

#[test]
fn a_client_uses_sessions_statements_and_rows() -> Tested {
    let dir = tempfile::tempdir()?;
    let node = start(dir.path())?;
    let pool: Pool = patient().connect(MemStore::new([node.address()]), "weather")?;
    pool.execute(
        "CREATE TABLE measured (id INTEGER PRIMARY KEY, place TEXT, value REAL NOT NULL)",
        (),
    )?;

    let mut connection: Connection = pool.get()?;
    let session: &mut Session = &mut connection;
    assert_eq!(session.address(), node.address());
    let first = Measured {
        id: 1,
        place: Some("Bern".to_owned()),
        value: Celsius(3.5),
    };
    let Done {
        last_insert_id,
        rows_affected,
    } = session.execute("INSERT INTO measured VALUES (?, ?, ?)", &first)?;
    assert_eq!((last_insert_id, rows_affected), (1, 1));
    assert_eq!(
        session.query_one::<Measured>("SELECT * FROM measured", ())?,
        first
    );
    session.execute_batch(
        "INSERT INTO measured VALUES (2, NULL, 0.0); UPDATE measured SET value = 1.0 WHERE id = 2",
    )?;
    let mut insert: Statement<'_> =
        session.prepare("INSERT INTO measured VALUES (:id, :place, :value)")?;
    assert_eq!(insert.param_count(), 3);
    let value = Celsius(9.0);
    insert.execute(named! { id: 3, place: "Basel", value })?;
    drop(insert);
    let mut warm = session.prepare_cached("SELECT id FROM measured WHERE value > ? ORDER BY id")?;
    assert_eq!(warm.query((2.0,))?.collect::<i64>()?, [1, 3]);
    drop(warm);

    let mut rows = session.query("SELECT id, place FROM measured ORDER BY id", ())?;
    let names: Vec<&str> = rows.columns().iter().map(Column::name).collect();
    assert_eq!(names, ["id", "place"]);
    let mut places = Vec::new();
    while let Some(row) = rows.next()? {
        assert_eq!(row.columns().len(), 2);
        places.push(match row.get_ref("place")? {
            ValueRef::Text(text) => String::from_utf8_lossy(text).into_owned(),
            _ => "nowhere".to_owned(),
        });
    }
    drop(rows);
    assert_eq!(places, ["Bern", "nowhere", "Basel"]);
    let place = session.query_row(
        "SELECT place FROM measured WHERE id = ?",
        params![3],
        |row| row.get::<String>(0),
    )?;
    assert_eq!(place.as_deref(), Some("Basel"));
    let absent: Option<(i64, Value)> =
        session.query_optional("SELECT id, place FROM measured WHERE id = 9", ())?;
    assert_eq!(absent, None);

    let handle: InterruptHandle = session.interrupt_handle();
    handle.interrupt()?;
    assert!(!session.is_closed() && !session.is_stale());
    Ok(())
}

#[test]
fn a_client_uses_transactions_migrations_values_and_errors() -> Tested {
    let dir = tempfile::tempdir()?;
    let node = start(dir.path())?;
    let pool = Pool::connect(MemStore::new([node.address()]), "app.db")?;
    let migrations = [Migration {
        name: Cow::Borrowed("1_t"),
        sql: Cow::Borrowed("CREATE TABLE t (id INTEGER PRIMARY KEY, v UNIQUE)"),
    }];
    assert_eq!(pool.migrate(&migrations)?, 1);
    assert_eq!(pool.migrate(&migrations)?, 0);

    let count = pool.transaction(RetryPolicy::default(), |tx: &mut Transaction<'_>| {
        tx.execute("INSERT INTO t (v) VALUES (?)", ("a",))?;
        tx.query_one::<i64>("SELECT count(*) FROM t", ())
    })?;
    assert_eq!(count, 1);
    let mut connection = pool.get()?;
    for mode in [TxMode::Deferred, TxMode::Immediate] {
        let mut tx = connection.begin(mode)?;
        tx.execute("DELETE FROM t", ())?;
        tx.rollback();
    }
    connection.begin(TxMode::default())?.commit()?;
    drop(connection);

    let error = pool
        .execute("INSERT INTO t (v) VALUES ('a')", ())
        .expect_err("it is there");
    assert_eq!(error.kind(), ErrorKind::Constraint);
    assert_eq!(error.sqlite_code(), Some(2067));
    assert!(error.message().contains("UNIQUE"), "{error}");
    let again = match error.outcome() {
        Outcome::NotDone => true,
        Outcome::Unknown | Outcome::Done => false,
    };
    assert!(again);

    for value in [
        Value::Null,
        Value::Integer(i64::MIN),
        Value::Real(0.5),
        Value::Text("text".to_owned()),
        Value::Blob(vec![0, 255]),
    ] {
        assert_eq!(pool.query_one::<Value>("SELECT ?", (&value,))?, value);
    }
    type Wide = (
        i8,
        u16,
        Option<u32>,
        bool,
        f64,
        String,
        Vec<u8>,
        Option<i64>,
    );
    let wide: Wide = pool.query_one("SELECT -1, 2, 3, true, 0.5, 'six', x'07', NULL", ())?;
    assert_eq!(
        wide,
        (
            -1,
            2,
            Some(3),
            true,
            0.5,
            "six".to_owned(),
            vec![7],
            None::<i64>
        )
    );
    let pairs = Named(&[("a", &1), ("b", &"two")]);
    let sum: String = pool.query_one("SELECT :a || :b", pairs)?;
    assert_eq!(sum, "1two");
    Ok(())
}

#[test]
fn a_client_manages_a_cluster_and_keeps_its_members() -> Tested {
    let dirs = [tempfile::tempdir()?, tempfile::tempdir()?];
    let targets = RoleTargets {
        voters: 3,
        standbys: 0,
    };
    // A leader that maintains roles would take the vote of the second member.
    let first = Node::builder(dirs[0].path())
        .id(1)
        .address(address())
        .roles(targets)
        .roles(None);
    let first = first.start()?;
    let second = Node::builder(dirs[1].path())
        .id(2)
        .address(address())
        .roles(None)
        .bootstrap(false);
    let second = second.start()?;

    let members = Shared::default();
    members.set(&[Member {
        id: 0,
        address: first.address().to_owned(),
        role: Role::Voter,
    }])?;
    let cluster: Cluster<'static> =
        Cluster::new(patient(), members.clone()).timeout(Some(PATIENCE));
    let Leader { id, address } = cluster.leader()?;
    assert_eq!((id, &*address), (1, first.address()));
    cluster.add(2, second.address(), Role::Spare)?;
    cluster.assign(2, Role::Standby)?;
    cluster.assign(2, Role::Voter)?;
    assert_eq!(cluster.members()?.len(), 2);
    assert_eq!(members.get()?.len(), 2, "the store has the new member");
    for store in [
        Box::new(FileStore::new(dirs[0].path().join("members"))) as Box<dyn NodeStore>,
        Box::new(YamlStore::new(dirs[0].path().join("members.yaml"))),
    ] {
        store.set(&members.get()?)?;
        assert_eq!(store.get()?, members.get()?);
    }

    cluster.set_weight(second.address(), 7)?;
    let Metadata {
        failure_domain,
        weight,
    } = cluster.describe(second.address())?;
    assert_eq!((failure_domain, weight), (0, 7));
    assert_eq!(cluster.members_at(second.address())?.len(), 2);
    assert!(cluster.identity_at(first.address())?.is_some());
    let status = cluster.status_at(first.address())?.expect("a node of dq");
    assert!(status.last_index > 0 && !status.version.is_empty());

    first
        .pool("files")
        .execute("CREATE TABLE t AS SELECT 1", ())?;
    assert_eq!(cluster.databases()?[0].name, "files");
    assert_eq!(cluster.dump("files")?[0].name, "files");
    assert!(
        !cluster.dump_from(first.address(), "files")?[0]
            .data
            .is_empty()
    );

    cluster.transfer(Some(2))?;
    assert_eq!(cluster.leader()?.id, 2);
    assert!(second.hand_over(PATIENCE));
    assert_eq!(
        cluster.leader_at(first.address())?.map(|leader| leader.id),
        Some(1)
    );
    cluster.remove(2)?;
    drop(second);
    first.stop()?;
    Ok(())
}

/// Opens connections as usual, and counts them.
#[derive(Debug, Default)]
struct Counting(Mutex<u32>);

impl Dial for Counting {
    fn dial(&self, address: &str, timeout: Duration) -> io::Result<OwnedFd> {
        *self.0.lock().expect("no panic") += 1;
        PlainDialer.dial(address, timeout)
    }
}

/// Returns a builder on which everything is set.
fn configured(dir: &Path) -> io::Result<NodeBuilder> {
    let address = address();
    let builder = Node::builder(dir)
        .address(&address)
        .bind(BindAddr::parse(&address)?)
        .peers([&address])
        .auto_recovery(false)
        .busy_timeout(Duration::from_secs(5))
        .client(patient())
        .client_memory(64 << 20)
        .connections_max(100)
        .dialer(Counting::default())
        .dynamic_trailing(true)
        .failure_domain(3)
        .http_url("http://localhost:1")
        .idle_transaction_timeout(PATIENCE)
        .log_memory(8 << 20)
        .memory(1 << 30)
        .network_latency(Duration::from_millis(100))
        .null_in_typed_columns(true)
        .old_pages_memory(64 << 20)
        .read_mode(ReadMode::Lease)
        .rejoin(false)
        .reserve_files(10)
        .roles(RoleTargets::default())
        .slow_statements(PATIENCE)
        .snapshot_compression(false)
        .snapshots(100, 200)
        .sql_threads(NonZeroUsize::MIN)
        .statement_timeout(PATIENCE)
        .unix_peers(UnixPeers::SameUser)
        .weight(4);
    Ok(builder)
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn a_program_has_a_node_inside_and_uses_it_from_tasks() -> Tested {
    let dir = tempfile::tempdir()?;
    let node = configured(dir.path())?.start_async().await?;
    node.ready().await?;
    assert!(node.id() != 0 && !node.is_finished());

    let db: Database = node.database("notes")?;
    let mut changes: Changes = db.changes();
    db.migrate(&[Migration {
        name: "1_note".into(),
        sql: "CREATE TABLE note (id INTEGER PRIMARY KEY, text TEXT)".into(),
    }])
    .await?;
    changes.changed().await?;
    db.execute("INSERT INTO note VALUES (1, ?)", ("one",))
        .await?;
    let texts = db.transaction(async |tx: AsyncConnection| {
        tx.execute("INSERT INTO note VALUES (2, 'two')", ()).await?;
        let count = tx
            .call(|session| session.query_one::<i64>("SELECT count(*) FROM note", ()))
            .await?;
        assert_eq!(count, 2);
        tx.query("SELECT text FROM note ORDER BY id", ()).await
    });
    let texts: Result<Vec<String>, dq_client::Error> = texts.await;
    assert_eq!(texts?, ["one", "two"]);
    let reader: &AsyncReader = db.read();
    let text: String = reader
        .query_one("SELECT text FROM note WHERE id = ?", (2,))
        .await?;
    assert_eq!(text, "two");
    for reader in [
        reader.local(),
        reader.at_most(PATIENCE),
        reader.timeout(PATIENCE),
    ] {
        let none: Option<i64> = reader
            .query_optional("SELECT id FROM note WHERE id = 3", ())
            .await?;
        assert_eq!(none, None);
    }

    let leader: &AsyncPool = db.leader();
    assert_eq!(
        leader.query::<i64>("SELECT id FROM note", ()).await?.len(),
        2
    );
    let connection = leader.get().await?;
    let (id, text): (i64, Option<String>) = connection
        .query_one("SELECT * FROM note WHERE id = 1", ())
        .await?;
    assert_eq!((id, text.as_deref()), (1, Some("one")));
    drop(connection);
    leader.blocking().cluster().members()?;
    node.stop_async().await?;
    Ok(())
}

#[test]
fn a_program_without_tasks_reads_in_its_process_and_measures() -> Tested {
    let dir = tempfile::tempdir()?;
    let socket = BoundSocket::bind(&BindAddr::parse("127.0.0.1:0")?)?;
    let address = socket.local_addr().to_string();
    let builder = Node::builder(dir.path()).id(BOOTSTRAP_ID).address(&address);
    let node = builder.start_on(socket)?;
    node.wait_ready(PATIENCE)?;
    assert_eq!(node.local_addr().to_string(), address);
    node.set_busy_timeout(Duration::from_secs(1));
    node.set_failure_domain(9);

    let reader: Reader = node.reader("d")?;
    let mut changes = reader.changes();
    node.pool("d")
        .execute("CREATE TABLE t AS SELECT 7 AS n", ())?;
    assert!(changes.wait(PATIENCE)?);
    assert_eq!(reader.query_one::<i64>("SELECT n FROM t", ())?, 7);
    assert_eq!(
        reader.query_optional::<i64>("SELECT n FROM t WHERE n = 1", ())?,
        None
    );
    let interrupter = Interrupter::default();
    let mut sum = 0;
    let columns = reader
        .interrupter(&interrupter)
        .timeout(PATIENCE)
        .for_each("SELECT n FROM t", (), |row| {
            sum += row.get::<i64>("n")?;
            Ok(())
        })?;
    assert_eq!((sum, columns[0].name()), (7, "n"));
    interrupter.interrupt();

    let Some(Status {
        leading,
        leader: Some((id, _)),
        waits_because: None,
        applied_index,
        ..
    }) = node.status()
    else {
        panic!("{:?}", node.status());
    };
    assert!(leading && id == BOOTSTRAP_ID && applied_index > 0);
    let meter: Meter = node.meter().clone();
    let metrics: Metrics = meter.read().expect("it runs");
    assert!(metrics.counters.transactions > 0 && metrics.counters.exec.count() > 0);
    assert_eq!(metrics.levels.members[0].address, address);
    assert!(metrics.to_string().contains("dq_transactions_total"));
    let stopped: Result<(), StopError> = node.stop();
    stopped?;
    assert!(meter.read().is_none());
    const { assert!(FILES_RESERVED > 0) };

    let foreign = Node::builder(dir.path()).id(5).address(&address).start();
    assert!(
        matches!(foreign, Err(StartError::Foreign(_))),
        "{foreign:?}"
    );
    let files = ["cert.pem", "key.pem", "ca.pem"].map(|name| dir.path().join(name));
    let tls: Result<TlsConfig, TlsError> = TlsConfig::from_pem(&files[0], &files[1], &files[2]);
    assert!(tls.is_err(), "there are no such files");
    Ok(())
}

#[test]
fn a_program_names_items_by_their_modules_and_reads_a_directory() -> Tested {
    use dq_server::{io, offline, page_memory, roles};

    let dir = tempfile::tempdir()?;
    let address = std::net::TcpListener::bind("127.0.0.1:0")?.local_addr()?;
    let node = Node::builder(dir.path())
        .address(address.to_string())
        .dialer(io::dial::PlainDialer)
        .roles(Some(roles::RoleTargets::default()))
        .start()?;
    let _: &io::meter::Meter = node.meter();
    node.pool("d").execute("CREATE TABLE t (x)", ())?;
    node.stop()?;
    let databases = offline::databases(dir.path(), &dq_vfs::Vfs::register()?)?;
    assert_eq!(databases[0].0, "d");
    assert_eq!(page_memory::parse("512M")?, 512 << 20);
    Ok(())
}

/// Names of commit 7f27db9.
mod first {
    #![expect(deprecated, reason = "they have successors")]

    use super::*;

    #[test]
    fn renamed_items_have_their_old_names_too() -> Tested {
        let error: dq_client::FromValueError = dq_client::FromValueError::new("no temperature");
        assert_eq!(error, ConversionError::new("no temperature"));

        let dir = tempfile::tempdir()?;
        let node = start(dir.path())?;
        node.pool("d").execute("CREATE TABLE t (x)", ())?;
        let status = node.status().expect("it runs");
        assert_eq!(status.executed_ahead, status.uncommitted_bytes);
        let levels = node.metrics().expect("it runs").levels;
        assert_eq!(levels.statement_memory, levels.sqlite_memory);
        Ok(())
    }
}
