//! Transactions through SQLite's own API, compared with a client of the wire protocol and with a plain SQLite file.
//!
//! Three voters run in one process. Each client is one connection with prepared statements and a database of its own.

use std::error::Error;
use std::io;
use std::net::TcpListener;
use std::path::{Path, PathBuf};
use std::time::{Duration, Instant};

use clap::Args;
use dq_blackbox::program::dq_server;
use dq_client::{Cluster, Config, MemStore, Pool, Role};
use dq_server::{Node, ReadMode};

use crate::document;
use crate::exec::Exec;
use crate::measurements::{median, short};
use crate::rounds::Rounds;

/// The duration and the output.
#[derive(Args)]
pub(crate) struct Options {
    /// Rounds, in each of which every client runs every load.
    #[arg(long, default_value = "5")]
    rounds: Rounds,
    /// Seconds that a load runs in each round.
    #[arg(long, value_name = "SECONDS", default_value_t = 0.3)]
    duration: f64,
    /// Size of the database on which the mount's memory is measured. 0 leaves that out.
    #[arg(long, value_name = "MIB", default_value_t = 1024)]
    large: u32,
    /// Leave out the mount, which needs FUSE.
    #[arg(long)]
    no_mount: bool,
    /// Directory on a disk.
    #[arg(long, value_name = "DIR", default_value = "target")]
    disk: PathBuf,
    #[command(flatten)]
    output: document::Output,
}

type Result<T> = std::result::Result<T, Box<dyn Error>>;

const ROWS: i64 = 10_000;
const SETUP: &str = "CREATE TABLE note (id INTEGER PRIMARY KEY, text TEXT);
    CREATE TABLE log (id INTEGER PRIMARY KEY, text TEXT);
    WITH RECURSIVE n(i) AS (SELECT 1 UNION ALL SELECT i + 1 FROM n WHERE i < 10000)
    INSERT INTO note SELECT i, 'note ' || i FROM n";
const INSERT: &str = "INSERT INTO log (text) VALUES (?)";
const SELECT: &str = "SELECT text FROM note WHERE id = ?";

/// One connection, which uses prepared statements.
enum Client {
    Wire(Box<dq_client::Connection>),
    Sqlite(rusqlite::Connection),
}

impl Client {
    fn execute(&mut self, sql: &str, text: Option<&str>) -> Result<()> {
        match (self, text) {
            (Client::Wire(db), Some(text)) => _ = db.prepare_cached(sql)?.execute([text])?,
            (Client::Wire(db), None) => _ = db.prepare_cached(sql)?.execute(())?,
            (Client::Sqlite(db), Some(text)) => _ = db.prepare_cached(sql)?.execute([text])?,
            (Client::Sqlite(db), None) => _ = db.prepare_cached(sql)?.execute(())?,
        }
        Ok(())
    }

    fn insert(&mut self, _: i64) -> Result<()> {
        self.execute(INSERT, Some("a short line of text"))
    }

    fn insert_many(&mut self, _: i64) -> Result<()> {
        self.execute("BEGIN IMMEDIATE", None)?;
        (0..100).try_for_each(|n| self.insert(n))?;
        self.execute("COMMIT", None)
    }

    fn read(&mut self, n: i64) -> Result<()> {
        let id = [n * 7919 % ROWS + 1];
        let _: String = match self {
            Client::Wire(db) => {
                let mut statement = db.prepare_cached(SELECT)?;
                let mut rows = statement.query(id)?;
                rows.next()?.ok_or("a row is missing")?.get(0)?
            }
            Client::Sqlite(db) => (db.prepare_cached(SELECT)?).query_row(id, |row| row.get(0))?,
        };
        Ok(())
    }
}

pub(crate) fn run(options: &Options) -> io::Result<()> {
    let text = measure(options).map_err(|error| io::Error::other(error.to_string()))?;
    options.output.publish("sqlite-api", &text)
}

fn measure(options: &Options) -> Result<String> {
    let address = || io::Result::Ok(TcpListener::bind("127.0.0.1:0")?.local_addr()?.to_string());
    let addresses = [address()?, address()?, address()?];
    load_extension(&addresses[1])?;
    let columns = [
        "100 inserts (transactions/s)",
        "1 insert (transactions/s)",
        "Read by key (µs)",
    ];
    let mut text = format!(
        "Medians of {} of {} s.\n\n{}",
        options.rounds,
        options.duration,
        document::head_with_labels(&["Client", "`--reads`"], columns)
    );
    for (label, mode) in [("quorum", ReadMode::Quorum), ("lease", ReadMode::Lease)] {
        let dir = tempfile::tempdir_in(&options.disk)?;
        let nodes = start_nodes(dir.path(), &addresses, mode)?;
        let mount = (!options.no_mount)
            .then(|| mount(dir.path(), &nodes[1]))
            .transpose()?;
        let mut clients = connect(dir.path(), &nodes, mount.as_ref())?;
        let loads = [Client::insert_many, Client::insert, Client::read];
        let count = clients.len();
        let rates = options.rounds.run_loads(
            &loads,
            |_| 0..count,
            |load, at| rate(options, |n| load(&mut clients[at].1, n)),
        )?;
        for (at, (name, _)) in clients.iter().enumerate() {
            let [many, one, reads] = [0, 1, 2].map(|load| median(rates[load][at].clone()));
            let (many, one, read) = (short(many), short(one), short(1e6 / reads));
            text += &document::row(name, [label, &many, &one, &read]);
        }
    }
    if options.large > 0 && !options.no_mount {
        text += &measure_memory(options, &addresses[..1])?;
    }
    Ok(text)
}

fn mount(parent: &Path, node: &Node) -> Result<Exec> {
    let directory = parent.join("mounted");
    let mut command = dq_server(["exec", "--server", node.address(), "--mount"]);
    let mut exec = Exec::start(command.arg(&directory), &directory)?;
    exec.wait_for_program()
        .map_err(|error| format!("cannot mount, so try --no-mount: {error}"))?;
    Ok(exec)
}

/// Fills a large database through the mount, and reads it back.
fn measure_memory(options: &Options, addresses: &[String]) -> Result<String> {
    const ONE_MIB: &str =
        "WITH RECURSIVE n(i) AS (SELECT 1 UNION ALL SELECT i + 1 FROM n WHERE i < 256)
        INSERT INTO log (text) SELECT zeroblob(4000) FROM n";
    let dir = tempfile::tempdir_in(&options.disk)?;
    let nodes = start_nodes(dir.path(), addresses, ReadMode::Quorum)?;
    let mount = mount(dir.path(), &nodes[0])?;
    let db = rusqlite::Connection::open(mount.directory.join("large.db"))?;
    db.execute_batch(SETUP)?;
    (0..options.large).try_for_each(|_| db.execute_batch(ONE_MIB))?;
    let scan = "SELECT count(*) / 256 FROM log WHERE text = zeroblob(4000)";
    let mib: u32 = db.query_row(scan, (), |row| row.get(0))?;
    if mib != options.large {
        return Err("rows are missing".into());
    }
    Ok(format!(
        "\nWriting {} MiB through the mount, 1 MiB at a time, and reading it back: `exec` peaks at {} MiB of memory.\n",
        options.large,
        mount.peak_mib()?
    ))
}

/// Registers the extension's VFS, `dq`, which reads from the node at this address.
fn load_extension(address: &str) -> Result<()> {
    let library = std::env::current_exe()?.with_file_name("libdq_sqlite.so");
    let db = rusqlite::Connection::open_in_memory()?;
    // SAFETY: no other thread has been started, and the library is this project's.
    unsafe {
        std::env::set_var("DQ_SERVER", address);
        db.load_extension_enable()?;
        db.load_extension(library, None::<&str>)?;
    }
    Ok(())
}

/// Starts voters in this process. The first one leads.
fn start_nodes(dir: &Path, addresses: &[String], mode: ReadMode) -> Result<Vec<Node>> {
    let cluster = Cluster::new(Config::new(), MemStore::new([&addresses[0]]));
    let mut nodes = Vec::new();
    for (id, address) in (1..).zip(addresses) {
        let node = Node::builder(dir.join(id.to_string())).id(id);
        nodes.push(node.address(address).read_mode(mode).start()?);
        if id > 1 {
            cluster.add(id, address, Role::Voter)?;
        }
    }
    Ok(nodes)
}

/// Returns the clients, each with a database of its own.
fn connect(
    dir: &Path,
    nodes: &[Node],
    mount: Option<&Exec>,
) -> Result<Vec<(&'static str, Client)>> {
    dq_sqlite::register_as(&nodes[0], "leader")?;
    dq_sqlite::register_as(&nodes[1], "follower")?;
    let sqlite = |uri: &str| -> Result<Client> {
        let db = rusqlite::Connection::open(uri)?;
        db.pragma_update(None, "journal_mode", "wal")?;
        db.execute_batch(SETUP)?;
        Ok(Client::Sqlite(db))
    };
    let wire = Pool::connect(MemStore::new([nodes[0].address()]), "wire")?;
    wire.execute(SETUP, ())?;
    // A new name for each cluster. The extension would find its idle session broken, and read from the leader instead.
    let run = dir.file_name().unwrap_or_default().display();
    let mut clients = vec![
        (
            "Plain file in WAL mode, not replicated",
            sqlite(&dir.join("plain.db").to_string_lossy())?,
        ),
        ("Wire protocol", Client::Wire(Box::new(wire.get()?))),
        ("`dq-sqlite` on the leader", sqlite("file:a?vfs=leader")?),
        ("`dq-sqlite` on a follower", sqlite("file:b?vfs=follower")?),
        (
            "Extension, on a follower",
            sqlite(&format!("file:c{run}?vfs=dq"))?,
        ),
    ];
    if let Some(mount) = mount {
        let path = mount.directory.join("d.db");
        clients.push((
            "Mount in WAL mode, on a follower",
            sqlite(&path.to_string_lossy())?,
        ));
    }
    Ok(clients)
}

/// Returns how often per second the load runs.
fn rate(options: &Options, mut load: impl FnMut(i64) -> Result<()>) -> Result<f64> {
    let (began, duration) = (Instant::now(), Duration::from_secs_f64(options.duration));
    let mut count = 0;
    while count == 0 || began.elapsed() < duration {
        load(count)?;
        count += 1;
    }
    Ok(count as f64 / began.elapsed().as_secs_f64())
}
