//! The jobs of programs: the two shells on each of their ways to the data, `import`, `backup`, and curl.

use std::fs::{self, File};
use std::path::{Path, PathBuf};
use std::process::{Command, Stdio};

use dq_blackbox::program::{Run, dq_server};
use dq_blackbox::servers::{Kind, Options, Server, free_address, sqlite_extension};
use dq_blackbox::testutil;

use super::data::{Data, Shape};
use super::{Class, Job, Result, cpu};
use crate::exec::Exec;

/// The name of every job's database.
pub(super) const NAME: &str = "job.db";

/// How a job reaches its database.
#[derive(Clone, Copy)]
enum Way {
    Shell,
    Proxy,
    Extension,
    Mount,
    Volume,
    /// `dq-server` with a command and a file.
    Command(&'static str, &'static str),
    /// curl with a path and further arguments.
    Http(&'static str, &'static [&'static str]),
}

/// What `sqlite3` is given for a job. So is a shell that runs it on dq.
#[derive(Clone)]
struct Script {
    /// Whether the database has the data at the start, or is empty.
    needs_data: bool,
    commands: Vec<String>,
}

fn on_empty(commands: &[&str]) -> Script {
    Script {
        needs_data: false,
        commands: commands.iter().map(|it| (*it).to_owned()).collect(),
    }
}

fn on_data(commands: &[&str]) -> Script {
    Script {
        needs_data: true,
        ..on_empty(commands)
    }
}

/// Returns the jobs for the shells.
fn scripts(data: &Data) -> Vec<(&'static str, Class, Script)> {
    use Class::{Bulk, Lookup, Write};

    let mut all = vec![
        ("run a dump", Bulk, on_empty(&[".read dump.sql"])),
        ("write a dump", Bulk, on_data(&[".dump"])),
    ];
    if data.shape != Shape::ManyTables {
        all.extend([
            (
                "import CSV",
                Bulk,
                on_empty(&[&data.create, ".import --csv rows.csv t0"]),
            ),
            (
                "all rows as CSV",
                Bulk,
                on_data(&[".mode csv", "SELECT * FROM t0"]),
            ),
            (
                "all rows as JSON",
                Bulk,
                on_data(&[".mode json", "SELECT * FROM t0"]),
            ),
        ]);
    }
    if data.shape == Shape::Sales {
        let group =
            "SELECT customer0, city0, sum(amount0) FROM t0 GROUP BY 1, 2 ORDER BY 3 DESC LIMIT 10";
        let words = [
            "CREATE VIRTUAL TABLE words USING fts5(note)",
            "INSERT INTO words SELECT note0 FROM t0",
        ];
        let blobs = format!("INSERT INTO b VALUES (zeroblob({}));", data.size * 50).repeat(5);
        all.extend([
            ("group and sort", Bulk, on_data(&[group])),
            (
                "create an index",
                Bulk,
                on_data(&["CREATE INDEX by_city ON t0 (city0, amount0)"]),
            ),
            (
                "update every row",
                Bulk,
                on_data(&["UPDATE t0 SET amount0 = amount0 + 1"]),
            ),
            ("full-text index", Bulk, on_data(&words)),
            (
                "large blobs",
                Bulk,
                on_empty(&["CREATE TABLE b (x)", &blobs]),
            ),
            ("vacuum", Bulk, on_data(&["VACUUM"])),
            ("single inserts", Write, on_empty(&[".read singles.sql"])),
            ("lookups by key", Lookup, on_data(&[".read lookups.sql"])),
        ]);
    }
    all
}

pub(super) fn jobs(data: &Data) -> Vec<Job<'_>> {
    let job = |interface, name, class, way, script: Script| Job {
        interface,
        name,
        class,
        run: Box::new(move |is_dq, dir| {
            if is_dq {
                on_dq(way, &script, data, dir)
            } else {
                on_file(&script, data, dir)
            }
        }),
    };
    let mut ways = vec![("Shell", Way::Shell)];
    // The shape matters to the code that handles values, and the other ways move only pages or messages.
    if data.shape == Shape::Sales {
        ways.extend([
            ("Proxy", Way::Proxy),
            ("Extension", Way::Extension),
            ("Mount", Way::Mount),
            ("Volume", Way::Volume),
        ]);
    }
    let mut all = Vec::new();
    for (interface, way) in ways {
        all.extend(
            (scripts(data).into_iter())
                .map(|(name, class, script)| job(interface, name, class, way, script)),
        );
    }
    let dump = || on_empty(&[".read dump.sql"]);
    let mut others = vec![
        (
            "HTTP",
            "load a dump",
            Way::Http("load?", &["--data-binary", "@dump.sql"]),
            dump(),
        ),
        (
            "HTTP",
            "write a dump",
            Way::Http("backup?fmt=sql&", &[]),
            on_data(&[".dump"]),
        ),
        (
            "`import`, `backup`",
            "import a dump",
            Way::Command("import", "dump.sql"),
            dump(),
        ),
    ];
    if data.shape == Shape::Sales {
        const QUERY: &str = "q=SELECT * FROM t0 WHERE id <= (SELECT max(id) + 3 FROM t0) / 4";
        let (query, request) = (&QUERY["q=".len()..], &["-G", "--data-urlencode", QUERY]);
        let insert = Way::Http("execute?transaction&", &["--json", "@quarter.json"]);
        others.extend([
            (
                "HTTP",
                "bulk insert",
                insert,
                on_empty(&[".read quarter.sql"]),
            ),
            (
                "HTTP",
                "many rows",
                Way::Http("query?", request),
                on_data(&[".mode json", query]),
            ),
            (
                "`import`, `backup`",
                "import a file",
                Way::Command("import", "source.db"),
                on_empty(&[".restore source.db"]),
            ),
            (
                "`import`, `backup`",
                "back up",
                Way::Command("backup", "copy.db"),
                on_data(&[".backup copy.db"]),
            ),
        ]);
    }
    all.extend(
        (others.into_iter())
            .map(|(interface, name, way, script)| job(interface, name, Class::Bulk, way, script)),
    );
    all
}

fn sqlite3(file: &Path, script: &Script) -> Command {
    let mut command = Command::new("sqlite3");
    command
        .arg("-bail")
        .arg(file)
        .arg("PRAGMA journal_mode = WAL")
        .args(&script.commands);
    command
}

/// Puts a script's database into a directory.
fn place_file(script: &Script, data: &Data, dir: &Path) -> Result<PathBuf> {
    fs::create_dir_all(dir)?;
    if script.needs_data {
        fs::copy(data.file("source.db"), dir.join(NAME))?;
    }
    Ok(dir.join(NAME))
}

fn on_file(script: &Script, data: &Data, dir: &Path) -> Result<f64> {
    measure(
        sqlite3(&place_file(script, data, dir)?, script),
        &[],
        data,
        dir,
    )
}

/// Starts a node that has the data if a job needs it. Each job has its own, so that no earlier one's snapshots count.
pub(super) fn start_node(dir: &Path, arguments: &[&str], source: Option<&Data>) -> Server {
    let node = testutil::start(Kind::Dq, Options::stock(1).parent_dir(dir).with(arguments));
    if let Some(data) = source {
        let import = ["import", "--server", node.address(), "--database", NAME];
        dq_server(import).arg(data.file("source.db")).succeeds();
    }
    node
}

fn on_dq(way: Way, script: &Script, data: &Data, dir: &Path) -> Result<f64> {
    let http = free_address()?;
    let source = (script.needs_data && !matches!(way, Way::Volume)).then_some(data);
    let node = start_node(dir, &["--http", &http], source);
    let client = |name: &str, server: &Server| {
        dq_server([name, "--server", server.address(), "--database", NAME])
    };
    let mounted = dir.join("mounted");
    let exec = |options: &[&str], mode: &str| {
        let mut command = dq_server(["exec", "--server", node.address()]);
        command
            .args(options)
            .arg(format!("{mode}{}", mounted.display()));
        let mut exec = Exec::start(&mut command, &mounted)?;
        exec.wait_for_program().map(|()| exec)
    };
    let (mut proxy, mut mount) = (None, None);
    let mut command;
    match way {
        Way::Shell | Way::Proxy => {
            if matches!(way, Way::Proxy) {
                proxy = Some(Server::start_proxy([&node], Options::default())?);
            }
            command = client("sql", proxy.as_ref().unwrap_or(&node));
            command.args(&script.commands);
        }
        Way::Extension => {
            command = Command::new("sqlite3");
            let load = format!(".load {}", sqlite_extension().display());
            command.args([
                "-bail",
                ":memory:",
                &load,
                &format!(".open file:{NAME}?vfs=dq"),
            ]);
            command
                .args(&script.commands)
                .env("DQ_SERVER", node.address());
        }
        Way::Mount => {
            mount = Some(exec(&[], "--mount=")?);
            command = sqlite3(&mounted.join(NAME), script);
        }
        Way::Volume => {
            command = sqlite3(&place_file(script, data, &mounted)?, script);
            mount = Some(exec(
                if script.needs_data {
                    &["--import"]
                } else {
                    &[]
                },
                "--volume=job:",
            )?);
        }
        Way::Command(name, file) => {
            command = client(name, &node);
            command.arg(file);
        }
        Way::Http(path, arguments) => {
            command = Command::new("curl");
            command
                .args([
                    "-sS",
                    "--fail",
                    "--noproxy",
                    "*",
                    &format!("http://{http}/db/{path}db={NAME}"),
                ])
                .args(arguments);
        }
    }
    let servers = [
        node.pid(),
        proxy.as_ref().and_then(Server::pid),
        mount.as_ref().map(Exec::pid),
    ];
    measure(
        command,
        &Vec::from_iter(servers.into_iter().flatten()),
        data,
        dir,
    )
}

/// Runs a program in the directory of the data's files, and checks that it has succeeded.
fn measure(mut command: Command, servers: &[u32], data: &Data, dir: &Path) -> Result<f64> {
    let output = dir.join("output");
    command
        .current_dir(data.file(""))
        .stdin(Stdio::null())
        .stdout(File::create(&output)?);
    let ms = cpu::measure(servers, || {
        let ended = command.output()?;
        if !ended.status.success() {
            return Err(format!("{command:?}: {}", String::from_utf8_lossy(&ended.stderr)).into());
        }
        Ok(())
    })?;
    // HTTP reports the error of a statement with status 200.
    if let Some((_, error)) = fs::read_to_string(output)?.split_once("\"error\":") {
        return Err(format!("{command:?}: {error}").into());
    }
    if data.file("copy.db").exists() {
        fs::remove_file(data.file("copy.db"))?;
    }
    Ok(ms)
}
