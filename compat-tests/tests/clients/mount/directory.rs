//! The program's directory: its copies, links and owners, and the warning that it is the wrong one.

use std::os::unix::fs::{MetadataExt, chown};

use dq_blackbox::needs;
use dq_blackbox::program::sqlite3;
use dq_blackbox::servers::sqlite_extension;

use super::*;

const NOBODY: u32 = 65534;
const WRITE: &str = "sqlite3 app.db 'CREATE TABLE IF NOT EXISTS t (x)'";

/// Runs a script in a directory. The options end with `--mount` or `--preload`.
fn sh(server: &Server, options: &[&str], directory: &Path, script: &str) -> Command {
    let mut command = dq_server(["exec", "--server", server.address()]);
    command.args(options).arg(directory);
    command
        .args(["--", "sh", "-ec", &format!("cd \"$0\"; {script}")])
        .arg(directory);
    command
}

#[test]
fn copy_neither_blocks_a_start_nor_is_imported() {
    needs!("sqlite3");
    let (machine, server) = (or_return!(Machine::new()), testutil::single(&[]));
    let directory = machine.mounted();
    let script = format!("{WRITE}; cp app.db partial; mv partial old.db");
    sh(&server, &["--mount"], &directory, &script).succeeds();
    sh(&server, &["--mount"], &directory, &script).succeeds_with("old.db stays local");

    let probe = "import os; os.setxattr('.', 'user.test', b'')";
    if !Command::new("python3")
        .args(["-c", probe])
        .current_dir(&directory)
        .outcome()
        .0
    {
        return skip("the temporary directory has no extended attributes");
    }
    sqlite3(&directory.join("app-logs.db"), "CREATE TABLE t (x)");
    sh(&server, &["--import", "--mount"], &directory, &script).succeeds();
    assert!(directory.join("dq-imported/app-logs.db").exists());

    testutil::pool([&server], "old.db").run("CREATE TABLE t (x)");
    sh(&server, &["--mount"], &directory, "true").fails_with("old.db is an ordinary SQLite file");
}

#[test]
fn hard_links_are_one_file() {
    needs!("flock");
    let (machine, server) = (or_return!(Machine::new()), testutil::single(&[]));
    for first in ["touch a; ln a b", "true"] {
        let script = format!("{first}; test a -ef b; ! flock a flock -n b true");
        sh(&server, &["--mount"], &machine.mounted(), &script).succeeds();
    }
}

#[test]
fn database_of_another_client_appears() {
    let (machine, server) = (or_return!(Machine::new()), testutil::single(&[]));
    let script = "\"$1\" sql --server \"$2\" --database later 'CREATE TABLE t (x)'
        timeout 60 sh -c 'until test -s later; do sleep 0.1; done'; ls";
    let mut command = sh(&server, &["--mount"], &machine.mounted(), script);
    let program = command.get_program().to_owned();
    assert_eq!(
        command.arg(program).arg(server.address()).succeeds(),
        "later\n"
    );
}

#[test]
fn descriptor_limit_is_raised_for_exec_only() {
    let (machine, server) = (or_return!(Machine::new()), testutil::single(&[]));
    let script =
        "ulimit -Sn; ulimit -Sn 500; python3 -c '[open(str(n), \"w\") for n in range(200)]'";
    let exec = sh(&server, &["--mount"], &machine.mounted(), script);
    let mut limited = Command::new("sh");
    limited.args(["-ec", "ulimit -Sn 100; exec \"$0\" \"$@\""]);
    assert_eq!(
        limited
            .arg(exec.get_program())
            .args(exec.get_args())
            .succeeds(),
        "100\n"
    );
}

#[test]
fn program_without_a_replicated_database_gets_a_warning() {
    needs!("sqlite3");
    sqlite_extension();
    let (machine, server) = (or_return!(Machine::new()), testutil::single(&[]));
    for mode in ["--mount", "--preload"] {
        for (place, warns) in [(".", false), ("..", true)] {
            let script = format!("ls -l; cd {place}; {WRITE}");
            let (code, _, errors) = sh(&server, &[mode], &machine.mounted(), &script).streams();
            let has_warned = errors.contains("has not opened a replicated database");
            assert_eq!((code, has_warned), (Some(0), warns), "{mode}: {errors}");
        }
    }
}

#[test]
fn root_leaves_stubs_and_directories_to_the_programs_user() {
    needs!("sqlite3");
    sqlite_extension();
    let (machine, server) = (or_return!(Machine::new()), testutil::single(&[]));
    if chown(machine.mounted(), Some(NOBODY), Some(NOBODY)).is_err() {
        return skip("changing owners needs root");
    }
    let [active, standby, unprepared] =
        ["mounted", "mounted/a/b", "missing"].map(|it| machine.0.path().join(it));
    let options = ["--import", "--single=app", "--preload"];
    sqlite3(&active.join("app.db"), "CREATE TABLE t (x)");
    sh(&server, &options, &active, "sqlite3 new.db .tables").succeeds();
    sh(&server, &options, &standby, "true").succeeds();
    for name in ["app.db", "new.db", "dq-imported", "a", "a/b/app.db"] {
        let file = active.join(name).metadata().expect(name);
        assert_eq!((file.uid(), file.gid()), (NOBODY, NOBODY), "{name}");
    }

    sh(&server, &options, &unprepared, "true").fails_with("belongs to user 65534");
    assert!(!unprepared.exists());
    sh(&server, &["--single=other", "--mount"], &unprepared, WRITE).succeeds();
}

#[test]
fn chmod_and_chown_only_narrow_access_and_outlast_a_restart() {
    needs!("sqlite3", "setpriv");
    let (machine, server) = (or_return!(Machine::new()), testutil::single(&[]));
    if chown(machine.mounted(), Some(0), Some(2000)).is_err() {
        return skip("other users take root");
    }
    testutil::pool([&server], "my-a.db").run("CREATE TABLE t AS SELECT 1");
    // Users 2001 and 2002 are in the directory's group, and 3001 is not.
    let readers = r#"for user in 2001:2000 2002:2000 3001:3000; do
        setpriv --reuid ${user%:*} --regid 9 --groups ${user#*:} sqlite3 a.db 'SELECT * FROM t' 2>/dev/null || echo 0
    done | tr -d '\n'"#;
    for (change, expected) in [
        ("chmod 755 ..; chmod 775 .", "660 0 110"),
        ("chmod 600 a.db", "600 0 000"),
        ("true", "600 0 000"),
        ("chmod 644 a.db", "640 0 110"),
        ("chmod 600 a.db; chown 2001 a.db", "600 2001 100"),
        ("chmod 666 a.db; chown 3001:3000 a.db", "660 3001 000"),
        (
            "! rm .dq-access; ! mv .dq-access x; ! ls -a | grep access",
            "660 3001 000",
        ),
    ] {
        let script = format!("{change}; echo $(stat -Lc '%a %u' a.db) $({readers})");
        let (_, output, errors) = machine
            .exec(server.address())
            .args(["sh", "-c", &script])
            .streams();
        assert_eq!(output.trim(), expected, "{change}: {errors}");
    }

    chown(machine.mounted(), Some(2002), Some(2002)).expect("it is changed");
    let script = "touch new; chmod 600 new; sqlite3 new 'CREATE TABLE t (x)'; stat -Lc '%n %a %u:%g' a.db new";
    let text = machine
        .exec(server.address())
        .args(["sh", "-ec", script])
        .succeeds();
    assert_contains!(text, "a.db 660 2002:2002", "new 600 2002:2002");
    let script = "chown 2001 a.db; chown 2001 .; chown 2002 .; stat -Lc 'owner %u' a.db";
    machine
        .exec(server.address())
        .args(["sh", "-ec", script])
        .succeeds_with("owner 2002");
    let volume = format!("v:{}", machine.mounted().display());
    dq_server([
        "exec",
        "--server",
        server.address(),
        "--volume",
        &volume,
        "--import",
        "--",
        "true",
    ])
    .fails_with("found no files");
}
