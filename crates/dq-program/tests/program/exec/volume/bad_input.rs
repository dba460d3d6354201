//! The wrong directory, odd names, and a database that changes behind the holder's back.

use std::ffi::OsStr;
use std::os::unix::ffi::OsStrExt;

use super::*;

#[test]
#[ignore = "needs root and FUSE"]
fn wrong_directory_is_refused_and_left_alone() {
    let (server, other_cluster) = (or_return!(node()), testutil::single(&[]));
    let refuses = |machine: &Machine, options: &[&str], message| {
        let before = tree(machine.top());
        machine.refuses(options, message);
        assert_eq!(tree(machine.top()), before);
    };
    let mut machine = Machine::with_volume("app", [&server]);
    shell(machine.top(), "echo mine >.hidden");
    refuses(&machine, &[], "does not belong to the volume");
    let holder = machine.hold(&["--import", LONG_LEASE]);
    refuses(&machine, &[], "by another `dq-server exec`");
    holder.finish();

    for (name, server) in [("other", &server), ("app", &other_cluster)] {
        machine.select(name, [server]);
        refuses(&machine, &[], "a copy of another volume");
        Machine::with_volume(name, [server]).run(&[], "echo >file");
        refuses(&machine, &["--import"], "a copy of another volume");
    }
    machine.select("app", [&server]);
    assert_eq!(machine.run(&[], "cat .hidden"), "mine\n");
}

#[test]
#[ignore = "needs root and FUSE"]
fn any_bytes_work_in_a_name() {
    let server = or_return!(node());
    let [first, second] = [(); 2].map(|()| Machine::with_volume("app", [&server]));
    let (holder, plain) = (
        first.hold(&[LONG_LEASE]),
        TempDir::new().expect("a directory"),
    );
    let standby = second.stand_by(&[LONG_LEASE]);
    let every_byte: Vec<u8> = (1..=255).filter(|&byte| byte != b'/').collect();
    let texts = [
        "a",
        "A",
        "a ",
        "1",
        "1.0",
        "...",
        "'",
        "é",
        "e\u{301}",
        "-wal",
        "-shm",
        "-journal",
        ".dq-volume",
        "dq-imported",
    ];
    let others: [&[u8]; 3] = [&every_byte, &[0xff; 255], &[b'x'; 256]];
    for name in texts.map(str::as_bytes).into_iter().chain(others) {
        let write =
            |top: &Path| fs::write(top.join(OsStr::from_bytes(name)), name).map_err(|it| it.kind());
        assert_eq!(write(&first.top()), write(plain.path()), "{name:?}");
    }
    holder.finish();
    let _holder = standby.active();
    assert_eq!(tree(second.top()), tree(&plain));
    assert_eq!(tree(export(&server, "app")), tree(&plain));
}

#[test]
#[ignore = "needs root and FUSE"]
fn stored_names_and_links_never_lead_outside() {
    let server = or_return!(node());
    let outside = TempDir::new().expect("a directory");
    shell(&outside, "mkdir target; echo mine >target/file");
    let (expected, target) = (tree_with_times(&outside), outside.path().join("target"));
    let target = target.display();
    let named = |name: &str| format!("name = CAST('{name}' AS BLOB)");
    let rename = |old, new: &str| format!("UPDATE entry SET {} WHERE {}", named(new), named(old));
    let link = format!("(SELECT ino FROM entry WHERE {})", named("link"));
    let corruptions = [
        rename("dir", ".."),
        rename("dir", "../escaped"),
        rename("file", &format!("{target}/new")),
        rename("file", "../link/file"),
        format!("UPDATE entry SET parent = {link} WHERE {}", named("file")),
        format!("UPDATE entry SET ino = 1 WHERE {}", named("file")),
        // This one is valid, but puts the link where the next instance has a local directory.
        rename("link", "var"),
    ];
    for (number, sql) in corruptions.iter().enumerate() {
        let name = format!("case{number}");
        let [first, second] = [(); 2].map(|()| Machine::with_volume(&name, [&server]));
        first.run(
            &[],
            &format!("mkdir dir; echo theirs >dir/file; ln -s {target} link; chown -h 7 link"),
        );
        let db = testutil::pool([&server], &format!("{name}.volume"));
        assert_eq!(db.run(sql).rows_affected, 1, "{sql}");

        let (status, text) = second.sh(&["--local=var/cache"], "true").ends();
        assert!(
            matches!(status, Some(0 | 125)) && !text.contains("panicked"),
            "{sql}: {text}"
        );
        fs::remove_dir_all(second.top()).expect("removed");
        let (status, text) = volume(&server, &["export", &name]).arg(second.top()).ends();
        assert!(matches!(status, Some(0 | 1)), "{sql}: {text}");
        assert_eq!(shell(&second.root, "ls -A --ignore=db"), "", "{sql}");
        assert_eq!(tree_with_times(&outside), expected, "{sql}");
    }
}

#[test]
#[ignore = "needs root and FUSE"]
fn restore_ends_the_holder_before_it_writes_again() {
    let server = or_return!(node());
    let [first, second] = [(); 2].map(|()| Machine::with_volume("app", [&server]));
    let transfer = |arguments: &[&str]| {
        dq_server(arguments)
            .args([
                "--database=app.volume",
                "--server",
                server.address(),
                "backup.db",
            ])
            .current_dir(&first.root)
            .succeeds()
    };
    let script = "echo old >db/file; echo PROGRAM RUNS; read _; mv db/file db/late && echo >acknowledged; read _";
    let mut holder = Running::start(first.sh(&[], script)).active();
    transfer(&["backup"]);
    shell(first.top(), "echo new >file; echo >extra");
    let standby = second.stand_by(&[]);

    // Stopped, so that it cannot notice the restore long before the write.
    holder.signal(Signal::SIGSTOP);
    transfer(&["restore", "--replace"]);
    holder.send("");
    holder.signal(Signal::SIGCONT);
    assert_eq!(holder.status(), Some(125));
    assert!(!first.root.path().join("acknowledged").exists());
    let mut holder = standby.active();
    assert_eq!(shell(second.top(), "ls; cat file"), "file\nold\n");

    // An idle holder ends too.
    transfer(&["restore", "--replace"]);
    holder.expect("was restored");
    assert_eq!(holder.status(), Some(125));
    assert_eq!(first.run(&[], "ls; cat file"), "file\nold\n");
}

#[test]
#[ignore = "needs root and FUSE"]
fn import_refuses_mount_points_and_reports_links_that_lead_outside() {
    let server = or_return!(node());
    let machine = Machine::with_volume("app", [&server]);
    shell(
        machine.top(),
        "mkdir 'my media'; echo >a; ln -s a inner; ln -s .. outer; ln -s ../absent dangling",
    );
    let import = |options: &[&str]| {
        let exec = machine.sh(options, "echo >'db/my media/file'");
        let script = r#"mount -t tmpfs none 'db/my media' && exec "$0" "$@""#;
        Command::new("unshare")
            .args(["-m", "sh", "-c", script])
            .arg(exec.get_program())
            .args(exec.get_args())
            .current_dir(&machine.root)
            .ends()
    };
    let before = tree(machine.top());
    assert_contains!(import(&["--import"]).1, "my media: it is a mount point");
    assert_eq!(tree(machine.top()), before);
    let (status, text) = import(&["--import", "--local=my media"]);
    assert_eq!(status, Some(0), "{text}");
    assert!(
        text.contains("outer links to")
            && text.contains("dangling links to")
            && !text.contains("inner"),
        "{text}"
    );
}

#[test]
#[ignore = "needs root and FUSE"]
fn program_that_ignores_its_volume_is_reported() {
    let server = or_return!(node());
    let machine = Machine::with_volume("app", [&server]);
    for (script, warns) in [
        ("echo >db/a", false),
        ("cat db/a", false),
        ("echo >a", true),
    ] {
        let (status, text) = machine.sh(&[], script).ends();
        assert_eq!(status, Some(0), "{text}");
        assert_eq!(
            text.contains("has not opened a file"),
            warns,
            "{script}: {text}"
        );
    }
}

#[test]
#[ignore = "needs root and FUSE"]
fn revoked_certificate_ends_the_holder() {
    or_return!(needs_fuse());
    let keys = TempDir::new().expect("a directory");
    let cert = |arguments: &str| {
        dq_server(["cert"])
            .args(arguments.split(' '))
            .current_dir(&keys)
            .succeeds()
    };
    for arguments in [
        "ca",
        "node node 127.0.0.1",
        "client app --write app.volume --write .dq-leases",
        "revoke",
    ] {
        cert(arguments);
    }
    let files = |name: &str| Files {
        cert: keys.path().join(format!("{name}.crt")),
        key: keys.path().join(format!("{name}.key")),
        ca: keys.path().join("ca.crt"),
    };
    let list = format!("--tls-crl={}/ca.crl", keys.path().display());
    let server = testutil::start(
        Kind::Dq,
        Options::default().tls(&files("node")).with(&[&list]),
    );
    let mut machine = Machine::with_volume("app", [&server]);
    machine.options.extend(files("app").arguments());
    // The guard needs the certificate too, to release the lease.
    machine.hold(&[LONG_LEASE]).crash();
    let mut holder = machine.hold(&[LONG_LEASE]);
    cert("revoke app.crt");
    holder.expect("CertificateRevoked), so the program was killed");
    assert_eq!(holder.status(), Some(125));
}
