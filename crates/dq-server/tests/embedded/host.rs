//! A node in a process that has a small blocking pool, changes its directory, or forks.

use std::time::Duration;

use dq_blackbox::testutil::in_own_process;
use dq_client::ErrorKind;
use dq_server::{Node, TemporaryCluster};
use nix::sys::wait::{WaitStatus, waitpid};
use nix::unistd::{ForkResult, fork};

use crate::common::{address, execute};

#[cfg(feature = "tokio")]
#[test]
fn writes_that_wait_for_the_lock_leave_the_blocking_thread_to_its_holder() {
    use dq_blackbox::testutil::{TIMEOUT, wait_for};

    const INSERT: &str = "INSERT INTO t VALUES (?)";

    let (node, _dir, pool) = crate::common::alone_with(|node| node.busy_timeout(TIMEOUT));
    execute(&pool, "CREATE TABLE t (x)");
    let mut runtime = tokio::runtime::Builder::new_multi_thread();
    let runtime = runtime
        .max_blocking_threads(1)
        .enable_all()
        .build()
        .unwrap();
    let (db, large) = (node.database("d").unwrap(), || (vec![0u8; 300_000],));
    let holder = runtime.block_on(db.begin()).unwrap();
    let waiters = [false, true].map(|is_batch| {
        let (db, mut batch) = (db.clone(), dq_client::Batch::new());
        batch.execute(INSERT, large());
        runtime.spawn(async move {
            if is_batch {
                db.batch(batch).await.map(drop)
            } else {
                db.execute(INSERT, large()).await.map(drop)
            }
        })
    });
    wait_for(TIMEOUT, "both wait for the lock", || {
        node.metrics().unwrap().levels.writers_waiting == 2
    });
    runtime.block_on(async {
        holder.execute(INSERT, large()).await.unwrap();
        holder.commit().await.unwrap();
        for waiter in waiters {
            waiter.await.unwrap().unwrap();
        }
    });
    assert_eq!(pool.query_one("SELECT count(*) FROM t", ()).ok(), Some(3));
}

#[test]
fn relative_directory_survives_chdir() {
    in_own_process(|| {
        std::env::set_current_dir(std::env::temp_dir()).unwrap();
        let builder = Node::builder("data").id(1).address(address());
        let node = builder.memory(1 << 20).start().unwrap();
        std::env::set_current_dir("/").unwrap();
        execute(
            &node.pool("d"),
            "CREATE TABLE t AS SELECT zeroblob(8000000)",
        );
        assert!(node.metrics().unwrap().page_file > 0, "pages have spilled");
    });
}

#[test]
fn relative_certificate_is_reloaded_after_chdir() {
    use dq_blackbox::tls::{Authority, Flaw};

    in_own_process(|| {
        let (dir, authority) = (tempfile::tempdir().unwrap(), Authority::new());
        std::env::set_current_dir(&dir).unwrap();
        let files = authority.issue("".as_ref(), &["127.0.0.1"], Flaw::None);
        let tls = files.config();
        let before = tls.server();
        std::env::set_current_dir("/").unwrap();
        tls.reload();
        assert!(!std::sync::Arc::ptr_eq(&before, &tls.server()));
    });
}

#[test]
fn relative_certificate_is_read_below_a_closed_directory() {
    use std::os::unix::fs::PermissionsExt;

    use dq_blackbox::tls::{Authority, Flaw};

    in_own_process(|| {
        let (home, authority) = (tempfile::tempdir().unwrap(), Authority::new());
        let set_mode = |path: &std::path::Path, mode| {
            std::fs::set_permissions(path, PermissionsExt::from_mode(mode)).unwrap()
        };
        let work = home.path().join("work");
        std::fs::create_dir(&work).unwrap();
        set_mode(&work, 0o777);
        std::env::set_current_dir(&work).unwrap();
        set_mode(home.path(), 0o000);
        // Permissions do not stop root.
        let user = nix::unistd::geteuid();
        nix::unistd::seteuid(if user.is_root() { 65534.into() } else { user }).unwrap();
        assert!(!work.exists());
        let files = authority.issue("".as_ref(), &["127.0.0.1"], Flaw::None);
        files.config().check_node().unwrap();
        nix::unistd::seteuid(user).unwrap();
        set_mode(home.path(), 0o700);
    });
}

#[test]
fn forked_child_is_refused_and_leaves_the_nodes_to_its_parent() {
    in_own_process(|| {
        let (single, cluster) = (
            Node::temporary().unwrap(),
            TemporaryCluster::start().unwrap(),
        );
        let nodes = [single, cluster.node(1).unwrap()];
        let handles = nodes.each_ref().map(|node| {
            let (pool, reader) = (node.pool("d"), node.reader("d").unwrap());
            execute(&pool, "CREATE TABLE t (x)");
            (pool.get().unwrap(), pool, reader)
        });
        // SAFETY: glibc's allocator works in the child, which ends without running the parent's exit handlers.
        let ForkResult::Parent { child } = (unsafe { fork() }).unwrap() else {
            nix::unistd::alarm::set(60);
            let checked = std::panic::catch_unwind(std::panic::AssertUnwindSafe(|| {
                for (node, (mut connection, pool, reader)) in nodes.iter().zip(handles) {
                    for error in [
                        pool.execute("DELETE FROM t", ()).err(),
                        connection.execute("DELETE FROM t", ()).err(),
                        reader.query_one::<i64>("SELECT 1", ()).err(),
                        reader.watch("SELECT 1", ()).err(),
                        node.reader("other").err(),
                        node.wait_ready(Duration::MAX).err(),
                        cluster.leader().err(),
                    ] {
                        let error = error.expect("it fails");
                        assert!(
                            error.kind() == ErrorKind::Closed && error.message().contains("fork()")
                        );
                    }
                    assert!(node.status().is_none());
                    assert!(
                        node.clone()
                            .stop()
                            .unwrap_err()
                            .to_string()
                            .contains("fork()")
                    );
                }
                drop((nodes, cluster));
            }));
            // SAFETY: it has no preconditions.
            unsafe { nix::libc::_exit(checked.is_err().into()) }
        };
        assert_eq!(waitpid(child, None), Ok(WaitStatus::Exited(child, 0)));
        for (node, (mut connection, ..)) in nodes.iter().zip(handles) {
            connection.execute("INSERT INTO t VALUES (1)", ()).unwrap();
            assert!(node.meter().directory().exists());
        }
    });
}
