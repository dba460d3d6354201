//! JDBC and PDO keep their own record of whether a transaction is open, which a failure must not invalidate.

use std::path::Path;
use std::process::Command;

use dq_blackbox::servers::skip;
use dq_blackbox::testutil::{self, Sql};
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

#[test]
fn jdbc_recovers_from_failed_transactions() {
    needs!("javac");
    if !Path::new(JDBC).exists() {
        return skip("libxerial-sqlite-jdbc-java is not installed");
    }
    let mut bed = or_return!(Testbed::single(&[]));
    let mut java = bed.command("java", 0);
    // A JDK that is not Debian's does not know where the driver's native library is.
    java.arg(format!(
        "-Djava.library.path=/usr/lib/{}-linux-gnu/jni",
        std::env::consts::ARCH
    ));
    java.args([
        "-XX:TieredStopAtLevel=1",
        "-cp",
        JDBC,
        &format!("{DRIVERS}/Prompt.java"),
    ])
    .arg(&bed.library);
    check_recovery(&mut bed, &mut java);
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
