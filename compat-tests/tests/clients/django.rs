//! Django on three nodes, through `libdq_sqlite.so` in `LD_PRELOAD`.
//!
//! `DQ_PYTHON` names a Python that has Django. The ignored test downloads Django's source distribution from PyPI, and
//! runs part of its test suite. `DQ_DJANGO_TESTS` selects other modules of that suite, separated by spaces.

use std::collections::BTreeSet;
use std::fs::{self, File};
use std::io::{Read, Write};
use std::net::TcpStream;
use std::path::{Path, PathBuf};
use std::process::{Child, Command};
use std::sync::atomic::{AtomicUsize, Ordering::Relaxed};
use std::time::Duration;
use std::{env, thread};

use dq_blackbox::program::Run;
use dq_blackbox::servers::{Kind, Options, Server, free_address, skip};
use dq_blackbox::testutil::{self, TIMEOUT, leader_of, repeat_during, retry};
use dq_blackbox::{http, or_return};

/// Django is slow on an overloaded machine.
const PROGRESS_TIMEOUT: Duration = Duration::from_secs(300);

/// What concurrent writers need on a file too, to avoid "database is locked".
const DATABASE_OPTIONS: &str =
    "\nDATABASES['default']['OPTIONS'] = {'transaction_mode': 'IMMEDIATE', 'timeout': 60}\n";

const PASSWORD: &str = "not-a-secret";

/// Django accepts any CSRF token of 32 characters, if the cookie and the header agree.
const CSRF_TOKEN: &str = "0123456789abcdef0123456789abcdef";

/// The modules of Django's test suite that exercise the database most.
const MODULES: &str = "aggregation aggregation_regress annotations backends basic bulk_create constraints \
    custom_lookups db_functions delete delete_regress expressions expressions_case expressions_window fixtures \
    get_or_create indexes inspectdb introspection lookup many_to_many many_to_one migrations model_fields \
    model_inheritance one_to_one ordering prefetch_related queries raw_query schema select_related sessions_tests \
    transaction_hooks transactions update";

/// An interpreter with Django, and the extension.
struct Python {
    interpreter: PathBuf,
    extension: PathBuf,
}

impl Python {
    /// Returns `None` after reporting that the test is skipped.
    fn find() -> Option<Python> {
        let mut command = testutil::python("Django")?;
        let maps = "import sqlite3; print(open('/proc/self/maps').read())";
        if !command
            .args(["-c", maps])
            .succeeds()
            .contains("/libsqlite3")
        {
            skip("DQ_PYTHON links SQLite statically, so LD_PRELOAD has no effect");
            return None;
        }
        let extension = dq_blackbox::servers::sqlite_extension();
        Some(Python {
            interpreter: command.get_program().into(),
            extension,
        })
    }

    fn command(&self) -> Command {
        Command::new(&self.interpreter)
    }

    /// Returns a command that runs in `dir`, whose SQLite files are the databases of `server`.
    fn on(&self, server: &Server, dir: &Path) -> Command {
        let mut command = self.command();
        command.current_dir(dir).env("LD_PRELOAD", &self.extension);
        command
            .env("DQ_SERVER", server.address())
            .env("DQ_SQLITE_DIR", dir);
        command
    }
}

/// A running `manage.py runserver`, killed when it is dropped.
struct Site {
    process: Child,
    address: String,
    log: PathBuf,
}

impl Site {
    fn start(python: &Python, server: &Server, dir: &Path) -> Site {
        let address = free_address().expect("a port");
        let log = dir.join("log");
        let mut command = python.on(server, dir);
        command.args(["manage.py", "runserver", "--noreload", &address]);
        let file = File::create(&log).expect("it can be created");
        command
            .stdout(file.try_clone().expect("it is open"))
            .stderr(file);
        let process = command.spawn().expect("it starts");
        Site {
            process,
            address,
            log,
        }
    }

    /// Returns the response if it has this status, and otherwise what went wrong.
    fn ask(
        &self,
        method: &str,
        path: &str,
        session: &str,
        form: &str,
        status: u16,
    ) -> Result<String, String> {
        let headers = [
            &format!("Host: {}", self.address),
            &format!("Cookie: csrftoken={CSRF_TOKEN}; sessionid={session}"),
            &format!("X-CSRFToken: {CSRF_TOKEN}"),
            "Content-Type: application/x-www-form-urlencoded",
        ];
        let mut response = String::new();
        let exchange = TcpStream::connect(&self.address).and_then(|mut stream| {
            stream.set_read_timeout(Some(TIMEOUT))?;
            stream.write_all(http::request(method, path, &headers, form).as_bytes())?;
            stream.read_to_string(&mut response)
        });
        exchange.map_err(|error| error.to_string())?;
        if response.starts_with(&format!("HTTP/1.1 {status} ")) {
            Ok(response)
        } else {
            Err(response.lines().next().unwrap_or_default().to_owned())
        }
    }

    /// Logs in to the admin site, and returns the session's key.
    fn log_in(&self) -> String {
        let form = format!("username=admin&password={PASSWORD}");
        let response = retry(PROGRESS_TIMEOUT, || {
            self.ask("POST", "/admin/login/", "", &form, 302)
        });
        let (_, cookie) = response.split_once("sessionid=").expect("a session");
        cookie.split(';').next().unwrap_or_default().to_owned()
    }

    /// Adds a group in the admin site, and returns whether the site has acknowledged it.
    fn add_group(&self, session: &str, name: &str) -> bool {
        let response = self.ask(
            "POST",
            "/admin/auth/group/add/",
            session,
            &format!("name={name}"),
            302,
        );
        // A lost session would redirect too, but to the login page.
        response.is_ok_and(|response| response.contains("Location: /admin/auth/group/\r\n"))
    }
}

impl Drop for Site {
    fn drop(&mut self) {
        // It may have exited already.
        let _ = self.process.kill();
        self.process.wait().expect("it has ended");
        if thread::panicking() {
            eprintln!("{}", fs::read_to_string(&self.log).unwrap_or_default());
        }
    }
}

/// Returns the first column of a query, as a wire client sees it.
fn texts(servers: &[Server], database: &str, sql: &str) -> BTreeSet<String> {
    let pool = testutil::pool(servers, database);
    let rows = retry(TIMEOUT, || pool.query(sql, (), |row| row.get(0)));
    rows.into_iter().collect()
}

#[test]
fn site_fails_no_request_in_restarts_and_loses_no_write_in_crashes() {
    let python = or_return!(Python::find());
    // Long timeouts, so that an overloaded machine rarely causes an election.
    let mut servers = testutil::voters(&[Kind::Dq; 3], &Options::default().latency_ms(200));

    // The same project on two machines, as Django generates it but for the options.
    let root = tempfile::tempdir().expect("a directory");
    let dirs = ["one", "two"].map(|name| root.path().join(name));
    fs::create_dir(&dirs[0]).expect("it can be created");
    let start_project = ["-m", "django", "startproject", "mysite"];
    python
        .command()
        .args(start_project)
        .arg(&dirs[0])
        .succeeds();
    let settings = dirs[0].join("mysite/settings.py");
    let generated = fs::read_to_string(&settings).expect("it exists");
    fs::write(settings, generated + DATABASE_OPTIONS).expect("it can be written");
    Command::new("cp").arg("-r").args(&dirs).succeeds();

    let manage = |site: usize| {
        let mut command = python.on(&servers[site + 1], &dirs[site]);
        command
            .arg("manage.py")
            .env("DJANGO_SUPERUSER_PASSWORD", PASSWORD);
        command
    };
    manage(0).arg("migrate").succeeds();
    let user = ["--noinput", "--username=admin", "--email=admin@example.com"];
    manage(1).arg("createsuperuser").args(user).succeeds();

    let sites = [0, 1].map(|site| Site::start(&python, &servers[site + 1], &dirs[site]));
    // Sessions are in the database, so one login is valid on both sites.
    let session = sites[0].log_in();

    let attempts = AtomicUsize::new(0);
    let counts = [0, 0].map(AtomicUsize::new);
    let write = |site: usize| {
        let name = format!("group-{}", attempts.fetch_add(1, Relaxed));
        let is_acknowledged = sites[site].add_group(&session, &name);
        counts[site].fetch_add(usize::from(is_acknowledged), Relaxed);
        thread::sleep(Duration::from_millis(20));
        is_acknowledged.then_some(name)
    };
    let wait_for_writes = || {
        let before = counts.each_ref().map(|count| count.load(Relaxed));
        let has_written = |site: usize| counts[site].load(Relaxed) >= before[site] + 3;
        testutil::wait_for(PROGRESS_TIMEOUT, "both sites write", || {
            has_written(0) && has_written(1)
        });
    };
    let view = |site: usize| sites[site].ask("GET", "/admin/", &session, "", 200);
    retry(PROGRESS_TIMEOUT, || view(1));
    let visit = |site: usize| {
        view(site).expect("no read fails");
        Some(write(site).expect("no write fails"))
    };
    let mut written = repeat_during([0, 0, 1, 1].map(|site| move || visit(site)), || {
        // Half of the restarts are of the leader.
        for offset in [0, 1, 0, 2].into_iter().cycle().take(10) {
            wait_for_writes();
            let node = (leader_of(&servers) + offset) % 3;
            servers[node].stop().expect("it stops");
            servers[node].start_again().expect("it starts again");
            testutil::wait_until_current(&servers[node]);
        }
        wait_for_writes();
    });
    println!("{} requests during restarts", 2 * written.len());

    written.extend(repeat_during(
        [0, 1].map(|site| move || write(site)),
        || {
            for _ in 0..2 {
                wait_for_writes();
                let leader = leader_of(&servers);
                servers[leader].kill().expect("it can be killed");
                wait_for_writes();
                servers[leader].start_again().expect("it starts again");
            }
            wait_for_writes();
        },
    ));

    let acknowledged: BTreeSet<String> = written.into_iter().flatten().collect();
    let stored = texts(&servers, "db.sqlite3", "SELECT name FROM auth_group");
    assert_eq!(&acknowledged - &stored, BTreeSet::new(), "lost writes");
    // Django writes a group and its log entry in one transaction.
    let logged = texts(
        &servers,
        "db.sqlite3",
        "SELECT object_repr FROM django_admin_log",
    );
    assert_eq!(logged, stored);
    let integrity = texts(&servers, "db.sqlite3", "PRAGMA integrity_check");
    assert_eq!(integrity, ["ok".to_owned()].into());
    for site in &sites {
        let page = retry(TIMEOUT, || {
            site.ask("GET", "/admin/auth/group/", &session, "", 200)
        });
        assert!(page.contains(&format!("{} groups", stored.len())), "{page}");
    }
    println!(
        "{} of {attempts:?} writes were acknowledged",
        acknowledged.len()
    );
}

/// Returns the directory `tests` of the installed Django's source distribution, which is downloaded once.
fn djangos_tests(python: &Python) -> PathBuf {
    let version = python
        .command()
        .args(["-m", "django", "--version"])
        .succeeds();
    let name = format!("django-{}", version.trim());
    let cache = Path::new(env!("CARGO_TARGET_TMPDIR"));
    if !cache.join(&name).is_dir() {
        let download = tempfile::tempdir_in(cache).expect("a directory");
        let mut pip = python.command();
        pip.args(["-m", "pip", "download", "--no-binary=Django", "--no-deps"]);
        pip.arg(format!("Django=={}", version.trim()));
        pip.current_dir(&download).succeeds();
        let mut tar = Command::new("tar");
        tar.args(["-xzf", &format!("{name}.tar.gz")]);
        tar.current_dir(&download).succeeds();
        fs::rename(download.path().join(&name), cache.join(&name)).expect("it can be moved");
    }
    cache.join(name).join("tests")
}

#[test]
#[ignore = "takes minutes, and downloads Django's tests; scripts/soak runs it"]
fn djangos_own_tests_pass() {
    let python = or_return!(Python::find());
    let tests = djangos_tests(&python);
    let servers = testutil::voters(&[Kind::Dq; 3], &Options::default().latency_ms(200));

    // Django's own settings for SQLite, except that its test databases would be in memory.
    let dir = tempfile::tempdir().expect("a directory");
    let settings = format!(
        "from test_sqlite import *\n\
         for alias, database in DATABASES.items():\n    \
             database['TEST'] = {{'NAME': '{}/test_' + alias}}\n",
        dir.path().display()
    );
    fs::write(dir.path().join("dq_settings.py"), settings).expect("it can be written");

    let modules = env::var("DQ_DJANGO_TESTS").unwrap_or_else(|_| MODULES.to_owned());
    let mut command = python.on(&servers[1], dir.path());
    command
        .env("PYTHONPATH", dir.path())
        .arg(tests.join("runtests.py"));
    // A stub can be neither copied, as for parallel runs, nor deleted.
    command.args(["--settings=dq_settings", "--keepdb", "--parallel=1"]);
    let status = command.args(modules.split_whitespace()).status();
    assert!(status.expect("it starts").success());

    // The cluster shows that the tests ran on it.
    let tables = texts(&servers, "test_default", "SELECT name FROM sqlite_schema");
    assert!(tables.contains("django_content_type"), "{tables:?}");
}
