//! The manual: its commands and programs are run as they are written there, its links lead somewhere, and its options and
//! messages are those of the program.
//!
//! Each machine of the documents is a loopback address of this one, with directories of its own: 10.0.0.N becomes
//! 127.X.Y.N. A test fails if a command of its text is not run, or if it runs one that is not there.

use std::cell::RefCell;
use std::collections::{BTreeMap, BTreeSet};
use std::fs;
use std::path::{Path, PathBuf};
use std::process::{Child, Command, Stdio};
use std::sync::atomic::{AtomicU32, Ordering};

use compat_tests::kit::{PATIENCE, retry};
use compat_tests::needs;
use compat_tests::servers::{Kind, find_in_path_or_skip, skip};
use nix::sys::signal::{Signal, kill};
use nix::unistd::Pid;
use tempfile::TempDir;

const OPERATING: &str = include_str!("../../docs/OPERATING.md");
const REFERENCE: &str = include_str!("../../docs/REFERENCE.md");
const CLIENTS: &str = include_str!("../../docs/CLIENTS.md");
const README: &str = include_str!("../../README.md");

/// Programs whose commands are run. Others install packages, build, or edit files.
const PROGRAMS: [&str; 7] = [
    "dq-server",
    "target/release/dq-server",
    "dqlite",
    "curl",
    "openssl",
    "printf",
    "cat",
];

/// Returns the commands in the code blocks of a text, without prompts and comments.
fn commands(text: &str) -> BTreeSet<String> {
    let mut lines = text.lines();
    let mut found = BTreeSet::new();
    while let Some(line) = lines.next() {
        let Some(line) = line.strip_prefix("    ") else {
            continue;
        };
        let mut command = line.trim_start().trim_start_matches("$ ").to_owned();
        let program = command.split(' ').next().unwrap_or_default();
        if !PROGRAMS.contains(&program) {
            continue;
        }
        while let Some(begun) = command.strip_suffix('\\') {
            command = begun.to_owned() + lines.next().expect("another line").trim_start();
        }
        let without_comment = command.split("  #").next().unwrap_or_default();
        found.insert(without_comment.trim_end().to_owned());
    }
    found
}

/// Returns a section of a text, and the text without it.
fn section(text: &str, title: &str) -> (String, String) {
    let (before, rest) = text.split_once(title).expect("the section is there");
    let (section, after) = rest.split_once("\n## ").expect("another section follows");
    (section.to_owned(), format!("{before}\n## {after}"))
}

/// The machines of a text.
struct Site {
    documented: BTreeSet<String>,
    used: RefCell<BTreeSet<String>>,
    /// The first three numbers of the addresses.
    net: String,
    root: TempDir,
    nodes: BTreeMap<u8, Child>,
}

impl Site {
    fn new(text: &str) -> Site {
        static NEXT: AtomicU32 = AtomicU32::new(1);
        let (process, number) = (std::process::id(), NEXT.fetch_add(1, Ordering::Relaxed));
        let site = Site {
            documented: commands(text),
            used: RefCell::default(),
            net: format!("127.{}.{number}", 1 + process % 250),
            root: tempfile::tempdir().expect("a directory"),
            nodes: BTreeMap::new(),
        };
        assert!(site.documented.len() > 5, "{:?}", site.documented);
        for name in ["1", "2", "3", "4", "backup", "mnt"] {
            fs::create_dir(site.root.path().join(name)).expect("created");
        }
        site
    }

    /// Returns a text with the addresses and paths of a machine.
    fn here(&self, machine: u8, text: &str) -> String {
        let (root, net) = (self.root.path().display(), &self.net);
        text.replace("target/release/dq-server", "dq-server")
            .replace("10.0.0.", &format!("{net}."))
            .replace("127.0.0.1", &format!("{net}.1"))
            .replace("/var/lib/dq", &format!("{root}/{machine}/dq"))
            .replace("/etc/dq/", &format!("{root}/{machine}/"))
            .replace("/mnt/backup", &format!("{root}/mnt"))
            .replace(" /backup/", &format!(" {root}/backup/"))
            .replace("/tmp/dq-", &format!("{root}/dq-"))
    }

    /// Returns a documented command as one for this machine, with what stands for the reader's own values replaced.
    fn command(&self, machine: u8, command: &str, values: &[(&str, &str)]) -> String {
        assert!(
            self.documented.contains(command),
            "not documented: {command}"
        );
        self.used.borrow_mut().insert(command.to_owned());
        let mut text = command.to_owned();
        for (name, value) in values {
            assert!(text.contains(name), "{name} in {command}");
            text = text.replace(name, value);
        }
        self.here(machine, &text)
    }

    fn shell(&self, text: &str) -> Command {
        let program = Kind::Ours.program().expect("it is built");
        let programs = program.parent().unwrap_or(Path::new(".")).display();
        let path = std::env::var("PATH").unwrap_or_default();
        let mut command = Command::new("sh");
        command
            .args(["-c", text])
            .current_dir(&self.root)
            .env("PATH", format!("{programs}:{path}"))
            .env("HOME", self.root.path())
            .env("DQ_NETWORK_LATENCY_MS", "20");
        command
    }

    /// Runs a documented command until it succeeds and prints these words. Returns its output.
    #[track_caller]
    fn expect(&self, command: &str, values: &[(&str, &str)], words: &[&str]) -> String {
        let words: Vec<String> = words.iter().map(|word| self.here(1, word)).collect();
        retry(PATIENCE, || {
            let output = self.shell(&self.command(1, command, values)).output();
            let output = output.expect("there is a shell");
            let text = [output.stdout, output.stderr].concat();
            let text = String::from_utf8_lossy(&text).into_owned();
            let is_right = words.iter().all(|word| text.contains(word));
            if output.status.success() && is_right {
                Ok(text)
            } else {
                Err(format!("{command}: {}: {text}", output.status))
            }
        })
    }

    /// Runs a command that stands in no code block, until it succeeds and prints this. Returns its output.
    #[track_caller]
    fn expect_inline(&self, command: &str, words: &str) -> String {
        retry(PATIENCE, || {
            let output = self.shell(command).output().expect("there is a shell");
            let text = String::from_utf8_lossy(&output.stdout).into_owned();
            let is_right = output.status.success() && text.contains(words);
            is_right.then_some(text).ok_or(output)
        })
    }

    /// Starts a node on a machine by a documented command, with the machine's own address.
    fn start(&mut self, machine: u8, command: &str, values: &[(&str, &str)]) {
        let own = format!("--address 10.0.0.{machine}:");
        let mut values = values.to_vec();
        if command.contains("--address 10.0.0.1:") {
            values.push(("--address 10.0.0.1:", &own));
        }
        let command = self.command(machine, command, &values);
        let log = self.root.path().join(format!("{machine}.log"));
        let log = fs::File::options().append(true).create(true).open(log);
        let mut node = self.shell(&format!("exec {command}"));
        let node = node.stdout(Stdio::null()).stderr(log.expect("a log"));
        let node = node.spawn();
        self.nodes.insert(machine, node.expect("there is a shell"));
    }

    /// Stops the node on a machine, as an operator does.
    fn stop(&mut self, machine: u8) {
        let mut node = self.nodes.remove(&machine).expect("it runs");
        let pid = Pid::from_raw(node.id().cast_signed());
        kill(pid, Signal::SIGTERM).expect("it runs");
        assert!(
            node.wait().expect("it ends").success(),
            "{}",
            self.log(machine)
        );
    }

    fn log(&self, machine: u8) -> String {
        fs::read_to_string(self.root.path().join(format!("{machine}.log"))).unwrap_or_default()
    }

    /// Returns the id of the node on a machine.
    fn id(&self, machine: u8) -> String {
        let address = format!("10.0.0.{machine}:9000");
        let table = self.expect(STATUS, &[], &[&address]);
        let address = self.here(machine, &address);
        let line = table.lines().find(|line| line.contains(&address));
        let id = line.and_then(|line| line.split_whitespace().next());
        id.expect("a line begins with an id").to_owned()
    }

    fn check_all_are_used(&self) {
        let used = self.used.borrow();
        let unused: Vec<_> = self.documented.difference(&used).collect();
        assert!(unused.is_empty(), "not run: {unused:#?}");
    }
}

impl Drop for Site {
    fn drop(&mut self) {
        for (machine, node) in &mut self.nodes {
            let _ = node.kill();
            let _ = node.wait();
            if std::thread::panicking() {
                let log = self.root.path().join(format!("{machine}.log"));
                eprintln!("{machine}: {}", fs::read_to_string(log).unwrap_or_default());
            }
        }
    }
}

const STATUS: &str = "dq-server status --server 10.0.0.1:9000";
const PEERS: &str = "dq-server run --address 10.0.0.1:9000 --dir /var/lib/dq --peers 10.0.0.1:9000,10.0.0.2:9000,10.0.0.3:9000";
const CUSTOMERS: &str = r#"dq-server sql --server 10.0.0.1:9000 --database app --mode json -c "SELECT * FROM customer""#;

#[test]
fn the_tasks_of_an_operator() {
    needs!(Kind::Ours);
    if find_in_path_or_skip("curl").is_none() {
        return;
    }
    let (_, tasks) = section(OPERATING, "\n## TLS\n");
    let (http_client, _) = section(CLIENTS, "\n## HTTP\n");
    let mut site = Site::new(&[&tasks, REFERENCE, &http_client].concat());
    let (settings, _) = section(REFERENCE, "\n## Configuration file\n");
    let settings = settings
        .lines()
        .filter(|line| line.starts_with("    ") && line.contains(" = "));
    let settings = site.here(1, &settings.collect::<Vec<_>>().join("\n"));
    fs::write(site.root.path().join("1/dq-server.toml"), settings).expect("written");
    site.start(1, "dq-server run --config /etc/dq/dq-server.toml", &[]);
    for machine in [2, 3] {
        site.start(machine, PEERS, &[]);
    }
    site.expect(STATUS, &[], &["1 more voter may fail."]);
    let statements = "dq-server statements --server 10.0.0.1:9000";
    site.expect(statements, &[], &["No client has a statement"]);

    let schema = "CREATE TABLE customer (id INTEGER PRIMARY KEY, name TEXT);\nINSERT INTO customer (name) VALUES ('first');\n";
    fs::write(site.root.path().join("schema.sql"), schema).expect("written");
    let load = "dq-server sql --server 10.0.0.1:9000 --database app --bail -f schema.sql";
    site.expect(load, &[], &[]);
    site.expect(CUSTOMERS, &[], &[r#""name":"first""#]);
    let shell = "dq-server sql --server 10.0.0.1:9000,10.0.0.2:9000 --database app";
    let typed = [(
        "dq-server sql",
        "echo 'SELECT id, name FROM customer;' | dq-server sql",
    )];
    site.expect(shell, &typed, &["1|first"]);

    members(&mut site);
    site.stop(1);
    http(&mut site);
    backups(&mut site);
    recovery(&mut site);
    indices(&site);
    site.check_all_are_used();
}

/// Adds a member, replaces another one by it, and removes one.
fn members(site: &mut Site) {
    let join = "dq-server run --address 10.0.0.4:9000 --dir /var/lib/dq --join 10.0.0.1:9000,10.0.0.2:9000";
    site.start(4, join, &[]);
    let (old, new) = (site.id(3), site.id(4));
    let replace = "dq-server member replace OLD-ID NEW-ID --server 10.0.0.1:9000";
    site.expect(replace, &[("OLD-ID", &old), ("NEW-ID", &new)], &[]);
    site.stop(3);
    fs::remove_dir_all(site.root.path().join("3/dq")).expect("removed");
    site.start(3, PEERS, &[]);
    let again = site.id(3);
    assert_ne!(again, old, "an empty directory gets a new id");
    let remove = "dq-server member remove 4 --server 10.0.0.1:9000";
    site.expect(remove, &[("remove 4", &format!("remove {again}"))], &[]);
    site.stop(3);
}

fn http(site: &mut Site) {
    let run = "dq-server run --address 10.0.0.1:9000 --dir /var/lib/dq --http 127.0.0.1:4001";
    site.start(1, run, &[]);
    site.expect(STATUS, &[], &["1 more voter may fail."]);
    let execute = r#"curl -H 'Content-Type: application/json' 'http://127.0.0.1:4001/db/execute' -d '["CREATE TABLE IF NOT EXISTS note (id INTEGER PRIMARY KEY, text TEXT)", ["INSERT INTO note (text) VALUES (?)", "from curl"]]'"#;
    site.expect(execute, &[], &[r#""last_insert_id":1"#]);
    let query = "curl -G 'http://127.0.0.1:4001/db/query' --data-urlencode 'q=SELECT * FROM note'";
    site.expect(query, &[], &[r#"[[1,"from curl"]]"#]);

    // The request of the page in JavaScript. Its stream has no end but curl's limit.
    let path = program("js").split('"').nth(1).expect("it has a URL");
    let watch = site.here(1, &format!("curl -Nm 1 'http://127.0.0.1:4001{path}'"));
    site.expect_inline(&format!("{watch} | grep ^data:"), r#""values":[[1,"from"#);
}

/// Runs the query that finds indices over expressions.
fn indices(site: &Site) {
    let text = include_str!("../../docs/COMPATIBILITY.md");
    let (_, query) = text.split_once("this query lists:").expect("it is there");
    let (query, _) = query.split_once("\n## ").expect("a section follows");
    let schema = "CREATE TABLE IF NOT EXISTS t (a); CREATE INDEX IF NOT EXISTS plain ON t (a);
                  CREATE INDEX IF NOT EXISTS lowered ON t (lower(a));";
    let sql = site.here(1, "dq-server sql --server 10.0.0.1:9000 --database indices");
    let found = site.expect_inline(&format!("{sql} \"{schema}{query}\""), "lowered");
    assert_eq!(found, "lowered\n");
}

fn backups(site: &mut Site) {
    let backup = "dq-server backup --server 10.0.0.1:9000,10.0.0.2:9000";
    site.expect(&format!("{backup} /backup/2026-12-18"), &[], &[]);
    site.expect(&format!("{backup} --database app /backup/app.db"), &[], &[]);
    let delete = r#"dq-server sql --server 10.0.0.1:9000 --database NAME -c "BEGIN IMMEDIATE; PRAGMA delete_database; COMMIT""#;
    assert!(OPERATING.contains(delete));
    let deleted = site
        .shell(&site.here(1, &delete.replace("NAME", "app")))
        .status();
    assert!(deleted.expect("there is a shell").success());
    let restore = "dq-server restore --server 10.0.0.1:9000,10.0.0.2:9000";
    for backup in [
        "/backup/2026-12-18",
        "--replace --database app /backup/2026-12-18",
        "--database copy /backup/app.db",
    ] {
        site.expect(&format!("{restore} {backup}"), &[], &[]);
        site.expect(CUSTOMERS, &[], &["first"]);
    }

    let run = "dq-server run --address 10.0.0.1:9000 --dir /var/lib/dq --backup-to /mnt/backup --backup-every 6h --backup-keep 28";
    for machine in [1, 2, 4] {
        site.stop(machine);
        site.start(machine, run, &[]);
        site.expect(STATUS, &[], &["1 more voter may fail."]);
    }
    retry(PATIENCE, || {
        let made = fs::read_dir(site.root.path().join("mnt")).expect("it is there");
        let names: Vec<_> = made
            .map(|entry| entry.expect("it can be read").file_name())
            .collect();
        let is_complete = |name: &std::ffi::OsString| !name.to_string_lossy().contains('.');
        names.iter().any(is_complete).then_some(()).ok_or(names)
    });
}

/// Makes a cluster of one node out of a directory.
fn recovery(site: &mut Site) {
    let id = site.id(1);
    for machine in [1, 2, 4] {
        site.stop(machine);
    }
    let check = "dq-server check DIR [--json] [--id ID --address ADDRESS]";
    let options = [(
        "DIR [--json] [--id ID --address ADDRESS]",
        "/var/lib/dq --json",
    )];
    site.expect(check, &options, &[r#""sound":true"#]);
    let recover = "dq-server recover /var/lib/dq --member 3=10.0.0.3:9000";
    let member = [("3=10.0.0.3", &*format!("{id}=10.0.0.1"))];
    site.expect(&format!("{recover} --dry-run"), &member, &[]);
    site.expect(recover, &member, &[]);
    let run = "dq-server run --address 10.0.0.1:9000 --dir /var/lib/dq --http 127.0.0.1:4001";
    site.start(1, run, &[]);
    site.expect(CUSTOMERS, &[], &["first"]);
}

#[test]
fn certificates() {
    needs!(Kind::Ours);
    if ["openssl", "dqlite"]
        .into_iter()
        .any(|name| find_in_path_or_skip(name).is_none())
    {
        return;
    }
    let (text, _) = section(OPERATING, "\n## TLS\n");
    let mut site = Site::new(&text);
    // Those that make files, in their order; the others need a node.
    let make = |site: &Site, owner: &str, machine: u8| {
        let all = text.replace("\\\n", "");
        let order = |command: &&String| {
            let words: Vec<&str> = command.split_whitespace().collect();
            let line = |line: &str| line.split_whitespace().eq(words.iter().copied());
            all.lines().position(line)
        };
        let mut commands: Vec<&String> = site.documented.iter().collect();
        let makes = |command: &str| !command.starts_with("dq") || command.contains(" cert ");
        commands.retain(|command| makes(command) && command.contains(owner));
        commands.sort_by_key(order);
        let (name, address) = (format!("node{machine}"), format!(" 10.0.0.{machine}"));
        let own = [("node1", &*name), (" 10.0.0.1", &*address)];
        for command in commands {
            let own = own.iter().filter(|(first, _)| command.contains(first));
            site.expect(command, &own.copied().collect::<Vec<_>>(), &[]);
        }
    };
    make(&site, "cluster.key", 1);
    let run = "dq-server run --address 10.0.0.1:9000 --dir /var/lib/dq --tls-cert cluster.crt --tls-key cluster.key --tls-ca cluster.crt";
    site.start(1, run, &[]);
    let status = "dq-server status --server 10.0.0.1:9000 --tls-cert app1.crt --tls-key app1.key --tls-ca ca.crt";
    let shared = [("app1", "cluster"), ("ca.crt", "cluster.crt")];
    site.expect(status, &shared, &["leads"]);
    site.stop(1);

    fs::remove_dir_all(site.root.path().join("1/dq")).expect("removed");
    for (owner, machine) in [
        ("cert ca", 1),
        ("node1", 1),
        ("node1", 2),
        ("node1", 3),
        ("app1", 1),
    ] {
        make(&site, owner, machine);
    }
    let run = format!("{PEERS} --tls-cert node1.crt --tls-key node1.key --tls-ca ca.crt");
    for machine in 1..=3 {
        site.start(machine, &run, &[("node1", &format!("node{machine}"))]);
    }
    site.expect(status, &[], &["1 more voter may fail."]);
    let shell =
        r#"dqlite --cert app1-chain.crt --key app1.key -s 10.0.0.1:9000 demo "SELECT 6 * 7""#;
    site.expect(shell, &[], &["42"]);
    site.check_all_are_used();
}

#[test]
fn the_first_steps_and_a_program_in_each_language() {
    needs!(Kind::Ours);
    if find_in_path_or_skip("dqlite").is_none() {
        return;
    }
    let (_, clients) = section(CLIENTS, "\n## HTTP\n");
    let mut site = Site::new(&format!("{README}{clients}"));
    let run = "target/release/dq-server run --address 127.0.0.1:900";
    site.start(1, &format!("{run}1 --dir /tmp/dq-1"), &[]);
    for machine in [2, 3] {
        let join = format!("{run}{machine} --dir /tmp/dq-{machine} --join 127.0.0.1:9001");
        site.start(machine, &join, &[]);
    }
    let status = "target/release/dq-server status --server 127.0.0.1:9001";
    site.expect(status, &[], &["1 more voter may fail."]);
    let shell = "target/release/dq-server sql --server 127.0.0.1:9001 --database demo";
    let create = r#""CREATE TABLE t (id INTEGER PRIMARY KEY, name TEXT)""#;
    site.expect(&format!("{shell} {create}"), &[], &[]);
    let insert = r#""INSERT INTO t (name) VALUES ('first') RETURNING *""#;
    site.expect(&format!("{shell} {insert}"), &[], &["1|first"]);
    let typed = [(
        "target/release/dq-server sql",
        "echo 'SELECT * FROM t;' | dq-server sql",
    )];
    site.expect(shell, &typed, &["1|first"]);

    rust_program(&site);
    go_program(&site);
    python_program(&site);
    let dqlite = r#"dqlite -s 127.0.0.1:9001 demo "SELECT * FROM note""#;
    site.expect(dqlite, &[], &["from Rust"]);
    let members = "dqlite -s 127.0.0.1:9001,127.0.0.1:9002,127.0.0.1:9003 demo .cluster";
    site.expect(members, &[], &["127.0.0.1:9003"]);
    site.check_all_are_used();
}

/// Returns the program in a language that docs/CLIENTS.md has.
fn program(language: &str) -> &'static str {
    let (_, rest) = CLIENTS
        .split_once(&format!("```{language}\n"))
        .expect("it is there");
    rest.split_once("```\n").expect("it ends").0
}

#[track_caller]
fn expect_note(command: &mut Command, note: &str) {
    let output = command.output().expect("it starts");
    let text = [output.stdout, output.stderr].concat();
    let text = String::from_utf8_lossy(&text);
    assert!(output.status.success() && text.contains(note), "{text}");
}

/// The program in Rust, which a process of this test runs: it gets the address from its environment.
mod documented_program {
    include!("programs/client.rs");

    #[test]
    #[ignore = "runs in a process of its own, for another test"]
    fn runs() {
        main().expect("it succeeds");
    }
}

fn rust_program(site: &Site) {
    let source = include_str!("programs/client.rs");
    assert_eq!(program("rust"), source);
    let mut command = Command::new(std::env::current_exe().expect("it is known"));
    command
        .args(["--exact", "documented_program::runs"])
        .args(["--ignored", "--nocapture"])
        .env("DQ_SERVER", site.here(1, "127.0.0.1:9001"));
    expect_note(&mut command, "from Rust");
}

/// Runs the program in Go with Debian's packages.
fn go_program(site: &Site) {
    const PACKAGES: &str = "/usr/share/gocode";
    let packages = Path::new(PACKAGES).join("src/github.com/canonical/go-dqlite");
    let Some(go) = find_in_path_or_skip("go") else {
        return;
    };
    if !packages.is_dir() {
        return skip("no golang-github-canonical-go-dqlite-dev");
    }
    let file = site.root.path().join("main.go");
    fs::write(&file, site.here(1, program("go"))).expect("written");
    let mut command = Command::new(go);
    let command = command.arg("run").arg(file).current_dir(&site.root);
    let command = command.env("GO111MODULE", "off").env("GOPATH", PACKAGES);
    expect_note(command, "from Go");
}

fn python_program(site: &Site) {
    let Some(python) = std::env::var_os("DQ_PYTHON") else {
        eprintln!("SKIPPED: DQ_PYTHON names no Python with dqlite-client");
        return;
    };
    let text = site.here(1, program("python"));
    expect_note(Command::new(python).args(["-c", &text]), "from Python");
}

/// Returns the pages of the manual, by their paths.
fn pages() -> BTreeMap<PathBuf, String> {
    let mut folders = vec![repository()];
    let mut pages = BTreeMap::new();
    while let Some(folder) = folders.pop() {
        for entry in fs::read_dir(folder).expect("it can be listed") {
            let path = entry.expect("it can be read").path();
            let name = path.file_name().unwrap_or_default().to_string_lossy();
            let is_source = !name.starts_with('.') && name != "target";
            if path.is_dir() && is_source {
                folders.push(path);
            } else if name.ends_with(".md") {
                let text = fs::read_to_string(&path).expect("it can be read");
                pages.insert(path, text);
            }
        }
    }
    pages
}

fn repository() -> PathBuf {
    let tests = Path::new(env!("CARGO_MANIFEST_DIR"));
    tests.parent().expect("it has a parent").to_owned()
}

/// Returns the names by which links find the headings of a page.
fn anchors(text: &str) -> BTreeSet<String> {
    let mut is_code = false;
    let mut found = BTreeSet::new();
    for line in text.lines() {
        is_code ^= line.starts_with("```");
        let heading = line.trim_start_matches('#');
        if is_code || heading == line || !heading.starts_with(' ') {
            continue;
        }
        let kept = heading.trim().to_lowercase();
        let kept = kept
            .chars()
            .filter(|c| c.is_alphanumeric() || [' ', '-', '_'].contains(c));
        found.insert(kept.collect::<String>().replace(' ', "-"));
    }
    found
}

#[test]
fn each_link_of_the_manual_leads_somewhere() {
    let pages = pages();
    let mut count = 0;
    for (page, text) in &pages {
        for link in text.split("](").skip(1) {
            let link = link.split(')').next().unwrap_or_default();
            if link.contains(':') || link.contains(['`', '\n']) {
                continue;
            }
            let (file, anchor) = link.split_once('#').unwrap_or((link, ""));
            let target = match file {
                "" => page.clone(),
                _ => page.parent().expect("a folder").join(file),
            };
            let place = page.display();
            assert!(target.exists(), "{place}: {link}");
            let target = target.canonicalize().expect("it exists");
            let has_anchor = |text: &String| anchors(text).contains(anchor);
            let is_there = anchor.is_empty() || pages.get(&target).is_some_and(has_anchor);
            assert!(is_there, "{place}: {link}");
            count += 1;
        }
    }
    assert!(count > 100, "{count}");
}

/// Returns the text between the markers of a generated part.
fn options() -> &'static str {
    let (_, rest) = REFERENCE.split_once("<!-- options:").expect("it is there");
    let (_, rest) = rest.split_once("-->\n").expect("it is a comment");
    let (options, _) = rest.split_once("<!-- end").expect("it ends");
    options.trim()
}

#[test]
fn the_options_of_the_reference_are_those_of_the_program() {
    needs!(Kind::Ours);
    let program = Kind::Ours.program().expect("it is built");
    let output = Command::new(program).args(["manual", "--options"]).output();
    let printed = String::from_utf8(output.expect("it starts").stdout).expect("text");
    assert!(
        options() == printed.trim(),
        "docs/REFERENCE.md: put the output of `dq-server manual --options` between the markers"
    );

    // Other pages name no option that the program does not have.
    let words = |text: &str| -> BTreeSet<String> {
        text.split(|c: char| !(c.is_ascii_alphanumeric() || c == '-'))
            .filter(|word| word.len() > 3 && word.starts_with("--") && !word.ends_with('-'))
            .map(str::to_owned)
            .collect()
    };
    let mut known = words(&printed);
    let (import, _) = section(REFERENCE, "\n## Shell\n");
    known.extend(words(&import));
    let others = "--cert --format --help --key --network --now --release --target";
    known.extend(words(others));
    for page in [
        OPERATING,
        include_str!("../../docs/SECURITY.md"),
        include_str!("../../docs/COMPATIBILITY.md"),
        include_str!("../../docs/PERFORMANCE.md"),
    ] {
        let unknown: Vec<_> = words(page).difference(&known).cloned().collect();
        assert!(unknown.is_empty(), "{unknown:?}");
    }
}

/// Returns the sources of the crates in one text, with each literal on one line.
fn sources() -> String {
    let mut folders = vec![repository().join("crates")];
    let mut text = String::new();
    while let Some(folder) = folders.pop() {
        for entry in fs::read_dir(folder).expect("it can be listed") {
            let path = entry.expect("it can be read").path();
            if path.is_dir() {
                folders.push(path);
            } else if path.extension().is_some_and(|extension| extension == "rs") {
                text += &fs::read_to_string(path).expect("it can be read");
            }
        }
    }
    let mut lines = text.split("\\\n");
    let first = lines.next().unwrap_or_default().to_owned();
    lines.fold(first, |text, line| text + line.trim_start())
}

#[test]
fn the_messages_of_the_reference_are_in_the_source() {
    let sources = sources();
    let (messages, _) = section(REFERENCE, "\n## Messages\n");
    let rows = messages.lines().filter(|line| line.starts_with("| `"));
    let mut count = 0;
    for row in rows {
        let message = row.split(" | ").next().unwrap_or_default();
        for part in message.split('`').skip(1).step_by(2) {
            for words in part.split('…').map(str::trim) {
                // A short word proves nothing; and this text is the operating system's.
                if words.len() < 4 || words == "No space left on device" {
                    continue;
                }
                assert!(sources.contains(words), "{words:?} of {part:?}");
                count += 1;
            }
        }
    }
    assert!(count > 40, "{count}");
}

/// Other pages have commands for developers, which take too long to be run here.
#[test]
fn scripts_and_tests_that_the_manual_names_exist() {
    let root = repository();
    let mut count = 0;
    for (page, text) in pages() {
        let words: Vec<&str> = text
            .split(|c: char| c.is_whitespace() || "`()|,;".contains(c))
            .collect();
        for pair in words.windows(2) {
            let place = match pair {
                ["--test", name] if *name != "mutants" && *name != "harness" => {
                    ["compat-tests", "crates/dq-vfs"]
                        .map(|package| format!("{package}/tests/{name}"))
                }
                ["-p", name] if name.starts_with("dq-") => {
                    [format!("crates/{name}"), format!("examples/{name}")]
                }
                [_, script] if script.starts_with("scripts/") => {
                    [(*script).to_owned(), format!("{script}.sh")]
                }
                _ => continue,
            };
            let exists = |place: &String| {
                root.join(place).exists() || root.join(format!("{place}.rs")).exists()
            };
            let page = page.display();
            assert!(place.iter().any(exists), "{page}: {pair:?}");
            count += 1;
        }
    }
    assert!(count > 20, "{count}");
}
