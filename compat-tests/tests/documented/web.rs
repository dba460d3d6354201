//! docs/WEB.md: the packages are installed outside the checkout, and three instances of an application go through a failover.

use std::collections::BTreeSet;
use std::fs;
use std::net::TcpStream;
use std::process::Command;
use std::sync::Mutex;
use std::sync::atomic::{AtomicBool, Ordering::Relaxed};
use std::thread;

use dq_blackbox::program::Run;
use dq_blackbox::servers::{Kind, skip, sqlite_extension};
use dq_blackbox::testutil::{TIMEOUT, wait_for};
use dq_blackbox::{assert_contains, http, needs};

use crate::commands::commands;
use crate::pages::{WEB, program, repository};
use crate::site::{PEERS, Site};

/// Each recipe's commands: how to install the package, to migrate, and to serve.
const DJANGO: [&str; 3] = [
    "pip install ./dq_sqlite-*.whl",
    "dq-server exec --single migrate -- python manage.py migrate",
    "gunicorn shop.wsgi -b 10.0.0.1:8000 -w 2",
];
const DRIZZLE: [&str; 3] = [
    "npm install ./dq-sqlite-*.tgz",
    "dq-server exec --single migrate -- drizzle-kit migrate",
    "node server.js",
];

#[test]
fn django_migrates_once_and_survives_a_failover() {
    needs!("strip", "objdump");
    let Ok(python) = std::env::var("DQ_PYTHON") else {
        return skip("Django needs Python 3.15 in DQ_PYTHON");
    };
    let mut site = project("django", DRIZZLE);
    let install = format!(
        "{python} -m venv venv; pip install -q --no-compile -r requirements.txt; django-admin startproject shop ."
    );
    run(&site, &install);
    site.expect(DJANGO[0], &[], &["Successfully installed dq-sqlite"]);
    let own = "INSTALLED_APPS += ['store']\nROOT_URLCONF = 'store.urls'\nALLOWED_HOSTS = ['*']\n";
    let settings = site.root.path().join("shop/settings.py");
    let generated = fs::read_to_string(&settings).expect("it is read");
    fs::write(settings, generated + own + program(WEB, "python")).expect("written");
    deploy(&mut site, DJANGO);

    let [register, open] = row("Python's `sqlite3`");
    let (_, alchemy) = WEB.split_once("### SQLAlchemy").expect("it is there");
    let query = include_str!("../../web/django/failed_commit.py");
    let scripts = [
        format!("import sqlite3; {register}; print({open}.execute('{PRICE}').fetchone())"),
        program(alchemy, "python").to_owned() + query,
    ];
    check_drivers(&site, "python", scripts);
    fs::write(
        site.root.path().join("old.py"),
        "import sqlite3, dq_sqlite; sqlite3.Connection = object; dq_sqlite.register()",
    )
    .expect("written");
    assert_contains!(
        site.shell("python old.py").ends().1,
        "cannot load extensions"
    );
}

#[test]
fn drizzle_migrates_once_and_survives_a_failover() {
    needs!("strip", "objdump", "node", "npm");
    let mut site = project("drizzle", DJANGO);
    let (_, config) = WEB
        .split_once("In `drizzle.config.js`")
        .expect("it is there");
    for (name, text) in [("db.js", WEB), ("drizzle.config.js", config)] {
        fs::write(site.root.path().join(name), program(text, "js")).expect("written");
    }
    site.expect(
        DRIZZLE[0],
        &[("install", "install --ignore-scripts --no-audit")],
        &["added"],
    );
    run(
        &site,
        "drizzle-kit generate; drizzle-kit generate --custom --name cents; cp cents.sql drizzle/0001_cents.sql",
    );
    deploy(&mut site, DRIZZLE);

    let import = r#"import { register } from "dq-sqlite"; import Database from "better-sqlite3"; import { DatabaseSync } from "node:sqlite""#;
    let scripts = ["better-sqlite3", "`node:sqlite`"].map(row);
    let scripts = scripts.map(|[register, open]| {
        format!("{import}; {register}; console.log({open}.prepare('{PRICE}').get())")
    });
    check_drivers(&site, "node", scripts);
    run(&site, "node workers.js");
    let other = r#"node -e 'require("dq-sqlite").register(Map)'"#;
    assert_contains!(
        site.shell(other).ends().1,
        "a driver that can load extensions"
    );
}

const PRICE: &str = "SELECT max(price) FROM store_product";

/// Returns a copy of an application, beside the packages. It runs all commands but those of the `other` recipe.
fn project(name: &str, other: [&str; 3]) -> Site {
    let left_out = other
        .into_iter()
        .chain(["scripts/release"])
        .map(str::to_owned);
    let mut site = Site::new(&commands(WEB) - &left_out.collect());
    let root = site.root.path().to_owned();
    let source = repository().join("compat-tests/web").join(name).join(".");
    Command::new("cp")
        .arg("-r")
        .args([&source, &root])
        .succeeds();
    Command::new(repository().join("scripts/build-wrappers"))
        .arg(&root)
        .args([Kind::Dq.program().expect("it is built"), sqlite_extension()])
        .succeeds();
    site.export(&format!(
        "PATH={0}/venv/bin:{0}/node_modules/.bin:$PATH",
        root.display()
    ));
    // Where pip and npm find their settings.
    site.export(&format!(
        "HOME={}",
        std::env::var("HOME").unwrap_or_default()
    ));
    site
}

fn run(site: &Site, script: &str) -> String {
    site.shell(&format!("set -e; {script}")).succeeds()
}

/// Returns how a driver in the page's table registers the VFS, and how it opens the database.
fn row(driver: &str) -> [&'static str; 2] {
    let line = WEB
        .lines()
        .find_map(|it| it.strip_prefix(&format!("| {driver} |")));
    let cells = Vec::from_iter(line.expect("it is there").split('`'));
    [cells[1], cells[3]]
}

fn check_drivers(site: &Site, interpreter: &str, scripts: [String; 2]) {
    for script in scripts {
        fs::write(site.root.path().join("script"), &script).expect("written");
        assert_contains!(run(site, &format!("{interpreter} script")), "1000");
        let (status, text) = site
            .shell(&format!("DQ_SERVER= {interpreter} script"))
            .ends();
        assert_ne!(status, Some(0), "{script}");
        assert_contains!(text, "set DQ_SERVER");
    }
    assert_eq!(
        run(site, "find . -maxdepth 1 -name '*shop?*' ! -name shop.pem"),
        "",
        "a local file"
    );
}

fn deploy(site: &mut Site, [_, migrate, serve]: [&str; 3]) {
    assert!(run(site, "command -v dq-server").starts_with(&*site.root.path().to_string_lossy()));
    site.expect("dq-server secret /etc/dq/secret", &[], &[]);
    for export in commands(WEB).iter().filter(|it| it.starts_with("export ")) {
        let setting = site.command(1, export, &[]).replace("export ", "");
        site.export(&setting);
    }
    (1..=3).for_each(|machine| site.start(machine, PEERS, &[]));
    site.expect("dq-server status --wait 60", &[], &["Healthy"]);
    site.expect(
        "dq-server cert client shop --write shop --write .dq-leases",
        &[],
        &[],
    );
    let addresses = [1, 2, 3].map(|machine| {
        let host = site.here(1, &format!("10.0.0.{machine}"));
        let [migrate, serve] = [migrate, serve].map(|it| site.command(1, it, &[]));
        let serve = serve.replace(&site.here(1, "10.0.0.1"), &host);
        let script =
            format!("export DQ_SECRET_FILE=shop.pem HOST={host}; {migrate} && exec {serve}");
        site.adopt(10 + machine, &mut site.shell(&script));
        host + ":8000"
    });
    for address in &addresses {
        wait_for(2 * TIMEOUT, "the instance", || {
            TcpStream::connect(address).is_ok()
        });
    }
    let ask =
        |site: &Site, sql: &str| site.aside(&format!("dq-server sql --database shop '{sql}'"), "");
    assert_eq!(
        ask(
            site,
            "SELECT count(*), min(price), max(price) FROM store_product"
        ),
        "200000|1000|1000\n"
    );

    let acknowledged = buy_through_a_failover(site, &addresses);
    let stored = ask(site, "SELECT key FROM store_sale");
    let distinct = BTreeSet::from_iter(stored.lines());
    assert_eq!(distinct.len(), stored.lines().count());
    assert!(
        acknowledged
            .iter()
            .all(|key| distinct.contains(key.as_str()))
    );
    assert_eq!(
        ask(site, "SELECT sum(sold) FROM store_product"),
        format!("{}\n", distinct.len())
    );
    for machine in 11..=13 {
        assert!(!site.log(machine).contains("WARN"), "{}", site.log(machine));
    }
    site.check_all_are_used();
}

/// Kills the leader while two clients use each instance. Returns the keys of the requests that have succeeded.
fn buy_through_a_failover(site: &mut Site, addresses: &[String; 3]) -> Vec<String> {
    struct Stop<'a>(&'a AtomicBool);
    impl Drop for Stop<'_> {
        fn drop(&mut self) {
            self.0.store(true, Relaxed);
        }
    }
    let (acknowledged, is_done) = (Mutex::new(Vec::new()), AtomicBool::new(false));
    let buy = |client: usize| {
        for key in (0..)
            .map(|n| format!("{client}-{n}"))
            .take_while(|_| !is_done.load(Relaxed))
        {
            let request = format!("GET /buy/{key} HTTP/1.0\r\n\r\n");
            let response = http::send(&addresses[client % 3], request.as_bytes());
            assert!(!response.contains("locked"), "{response}");
            if response.ends_with("bought") {
                acknowledged.lock().expect("no panic").push(key);
            }
        }
    };
    let all_make_progress = || {
        let before = acknowledged.lock().expect("no panic").len();
        wait_for(TIMEOUT, "requests of every client", || {
            let since = &acknowledged.lock().expect("no panic")[before..];
            (0..6).all(|client| {
                since
                    .iter()
                    .filter(|it| it.starts_with(&format!("{client}-")))
                    .count()
                    >= 20
            })
        });
    };
    thread::scope(|scope| {
        let _stop = Stop(&is_done);
        (0..6).for_each(|client| drop(scope.spawn(move || buy(client))));
        all_make_progress();
        let leader = site.aside("dq-server status | grep leads", "leads");
        let machine = (1..=3).find(|it| leader.contains(&site.here(1, &format!("10.0.0.{it}:"))));
        site.kill(machine.expect("one leads"));
        all_make_progress();
    });
    acknowledged.into_inner().expect("no panic")
}
