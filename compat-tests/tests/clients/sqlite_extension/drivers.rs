//! JDBC and PDO keep their own record of whether a transaction is open, which a failure must not invalidate.

use std::env::consts::ARCH;
use std::io::Write;
use std::path::Path;
use std::process::Command;

use dq_blackbox::program::dq_server;
use dq_blackbox::servers::{Kind, Options, find_in_path_or_skip, skip};
use dq_blackbox::small_disk::{SmallDisk, fill};
use dq_blackbox::testutil::{self, Sql, TIMEOUT};
use dq_blackbox::{needs, or_return};
use nix::sys::signal::Signal;

use super::{Program, Testbed};

const DRIVERS: &str = concat!(env!("CARGO_MANIFEST_DIR"), "/drivers");
const JDBC: &str = "/usr/share/java/sqlite-jdbc.jar";

#[track_caller]
fn succeed(program: &mut Program, lines: &[&str]) {
    for line in lines {
        assert_eq!(program.sql(line), "ok", "{line}");
    }
}

fn check_recovery(bed: &mut Testbed, command: &mut Command) {
    const UNDONE: &str = "INSERT INTO log VALUES ('undone')";
    const KEPT: &str = "INSERT INTO log VALUES ('kept')";
    bed.fill(300);
    bed.pool().run("CREATE TABLE log (text)");
    let program = &mut Program::start(command.env("DQ_SQLITE_TIMEOUT_MS", "5000"));
    let recover = [
        "rollback()",
        "begin()",
        UNDONE,
        "rollback()",
        "begin()",
        KEPT,
        "commit()",
    ];

    for failing in ["commit()", "SELECT sum(n) FROM t"] {
        succeed(program, &["begin()", UNDONE]);
        program.signal(Signal::SIGSTOP);
        bed.servers[0].kill().expect("killed");
        testutil::lead_again(&mut bed.servers[0]);
        bed.pool().run("UPDATE t SET n = n + 1");
        program.signal(Signal::SIGCONT);
        assert_eq!(program.sql(failing), "error 5");
        // Whether or not this succeeds, it must not commit by itself.
        program.sql(UNDONE);
        succeed(program, &recover);
    }

    bed.servers[0].kill().expect("killed");
    succeed(program, &["begin()"]);
    assert_eq!(program.sql(UNDONE), "error 15");
    testutil::lead_again(&mut bed.servers[0]);
    succeed(program, &recover);

    // After an I/O error, SQLite rolls back by itself. This commit may still take effect.
    succeed(program, &["begin()", "UPDATE t SET n = n + 1"]);
    bed.servers[0].pause().expect("it runs");
    let error = program.sql("commit()");
    // JDBC does not know the extended code.
    assert!(["error 10", "error 255"].contains(&&*error), "{error}");
    bed.servers[0].resume().expect("it runs");
    succeed(program, &recover);
    assert_eq!(
        bed.pool().rows::<String>("SELECT text FROM log"),
        ["kept"; 4]
    );
}

/// Returns the command line of the JDBC program, up to its argument.
fn java() -> Option<[String; 6]> {
    if !Path::new(JDBC).exists() {
        skip("libxerial-sqlite-jdbc-java is not installed");
        return None;
    }
    find_in_path_or_skip("javac")?;
    // A JDK that is not Debian's does not know where the driver's native library is.
    let native = format!("-Djava.library.path=/usr/lib/{ARCH}-linux-gnu/jni");
    let source = format!("{DRIVERS}/Prompt.java");
    let words = [
        "java",
        &native,
        "-XX:TieredStopAtLevel=1",
        "-cp",
        JDBC,
        &source,
    ];
    Some(words.map(str::to_owned))
}

#[test]
fn jdbc_recovers_from_failed_transactions() {
    let java = or_return!(java());
    let mut bed = or_return!(Testbed::single(&[]));
    let mut command = bed.command(&java[0], 0);
    command.args(&java[1..]).arg(&bed.library);
    check_recovery(&mut bed, &mut command);
}

#[test]
fn jdbc_stores_no_half_of_a_transaction_after_a_full_disk() {
    let java = or_return!(java());
    for mode in ["--preload", "--mount"] {
        let disk = or_return!(SmallDisk::mount_or_skip("64m"));
        let options = Options::default().parent_dir(disk.path());
        let bed = or_return!(Testbed::with(|| vec![testutil::start(Kind::Dq, options)]));
        bed.pool()
            .run("CREATE TABLE filler (data); CREATE TABLE log (text)");
        let mut exec = dq_server(["exec", "--server", bed.servers[0].address(), mode]);
        exec.arg(bed.directory.path()).arg("--").args(&java);
        let program = &mut Program::start(exec.arg(bed.path()));
        succeed(program, &["begin()"]);
        let filler = disk.path().join("filler");
        fill(&filler);
        let insert = "INSERT INTO filler VALUES (randomblob(500000))";
        while program.sql(insert) == "ok" && program.sql("commit()") == "ok" {}
        if mode == "--mount" {
            program.sql("rollback()");
        }
        succeed(program, &["SELECT count(*) FROM filler"]);

        std::fs::remove_file(filler).expect("removed");
        testutil::retry(TIMEOUT, || bed.pool().execute("DELETE FROM filler", ()));
        let half = "INSERT INTO log VALUES ('half')";
        if mode == "--mount" {
            writeln!(program.child.stdin.as_mut().expect("piped"), "{half}").expect("written");
            assert_eq!(program.line(), None);
            assert_eq!(program.child.wait().expect("it ends").code(), Some(137));
        } else {
            assert_eq!(program.sql("SAVEPOINT s"), "error 9");
            assert_eq!(program.sql(half), "error 9");
            succeed(program, &["rollback()", half, "rollback()"]);
        }
        assert_eq!(bed.pool().number("SELECT count(*) FROM log"), 0);
    }
}

#[test]
fn pdo_recovers_from_failed_transactions() {
    needs!("php");
    let mut bed = or_return!(Testbed::single(&[]));
    let mut php = bed.command("php", 0);
    let directory = bed.library.parent().expect("a directory");
    php.arg(format!("-dsqlite3.extension_dir={}", directory.display()));
    check_recovery(&mut bed, php.arg(format!("{DRIVERS}/prompt.php")));
}

#[test]
fn pdo_fetches_no_row_of_a_commit_that_fails() {
    needs!("php");
    let disk = or_return!(SmallDisk::mount_or_skip("64m"));
    let options = Options::default().parent_dir(disk.path());
    let bed = or_return!(Testbed::with(|| vec![testutil::start(Kind::Dq, options)]));
    bed.pool().run("CREATE TABLE t (data)");
    fill(&disk.path().join("filler"));
    let script = "$db = new PDO('sqlite:' . $argv[1]);
        $insert = 'INSERT INTO t VALUES (randomblob(300000)) RETURNING rowid';
        for (;;) echo $db->query($insert)->fetchAll()[0][0], ' ';";
    let mut exec = dq_server(["exec", "--server", bed.servers[0].address(), "--preload"]);
    exec.arg(bed.directory.path());
    let output = exec
        .args(["--", "php", "-r", script])
        .arg(bed.path())
        .output();
    let told = String::from_utf8(output.expect("it runs").stdout).expect("text");
    let told = told
        .split(' ')
        .map_while(|id| id.parse::<i64>().ok())
        .last();
    assert_eq!(told, Some(bed.pool().number("SELECT count(*) FROM t")));
}
