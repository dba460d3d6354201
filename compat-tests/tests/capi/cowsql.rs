//! dq's `libcowsql.so.0` in a cluster with Debian's cowsql, which has its own fork of libraft.

use std::ffi::OsString;
use std::fs;
use std::path::Path;

use dq_blackbox::servers::{Kind, Options, Server};
use dq_blackbox::testutil::*;
use dq_blackbox::{assert_contains, directory};

fn environment(lib: &Path) -> Vec<(OsString, OsString)> {
    vec![
        ("DQLITE_LIB".into(), lib.join("libcowsql.so.0").into()),
        ("LD_LIBRARY_PATH".into(), lib.into()),
    ]
}

/// Adds rows until each running member has taken a snapshot, and then checks that no row is missing.
fn write(servers: &[Server], rows: &mut i64) {
    let newest = |server: &Server| directory::snapshots(&server.data_dir()).pop();
    let running = servers.iter().filter(|server| server.pid().is_some());
    let before: Vec<_> = running.map(|server| (server, newest(server))).collect();
    let pool = pool(servers, "db");
    wait_for(TIMEOUT, "snapshots", || {
        *rows += 1;
        pool.run_until_done(&format!("REPLACE INTO t VALUES ({rows})"));
        before.iter().all(|(server, old)| newest(server) != *old)
    });
    assert_eq!(pool.number("SELECT count(*) FROM t"), *rows);
    pool.check_integrity();
}

/// Moves one member at a time to a library. Each then leads the others, and is killed while it does.
fn migrate(servers: &mut [Server], lib: &Path, rows: &mut i64) {
    for at in 0..servers.len() {
        servers[at].stop().expect("it stops");
        write(servers, rows);
        servers[at].set_environment(environment(lib));
        servers[at].start_again().expect("it starts");
        let maps = format!("/proc/{}/maps", servers[at].pid().expect("it runs"));
        let loaded = fs::canonicalize(lib.join("libcowsql.so.0")).expect("it is there");
        assert_contains!(
            fs::read_to_string(maps).expect("it runs"),
            loaded.to_str().expect("text")
        );
        write(servers, rows);
        wait_for(TIMEOUT, "the transfer", || {
            let transfer = cluster(&*servers).transfer(Some(servers[at].id()));
            // A cowsql member that has just caught up may ignore transfers until it restarts, even in a cluster without dq.
            if transfer.is_err() && !lib.starts_with(crate::library()) && leader_of(servers) != at {
                servers[at].kill().expect("killed");
                servers[at].start_again().expect("it starts");
                write(servers, rows);
            }
            leader_of(servers) == at
        });
        write(servers, rows);
        servers[at].kill().expect("killed");
        write(servers, rows);
        servers[at].start_again().expect("it starts");
        write(servers, rows);
    }
}

#[test]
#[ignore = "needs cowsql: run scripts/soak cowsql"]
fn cluster_moves_to_dq_and_back() {
    let cowsql = Path::new(env!("CARGO_TARGET_TMPDIR")).with_file_name("cowsql");
    let often = ["--snapshot-threshold=32", "--snapshot-trailing=32"];
    let options = Options {
        environment: environment(&cowsql),
        c_arguments: often.map(str::to_owned).to_vec(),
        ..Options::default().latency_ms(100)
    };
    let mut servers = voters(&[Kind::C; 3], &options);
    pool(&servers, "db").run("CREATE TABLE t (id INTEGER PRIMARY KEY)");
    let mut rows = 0;
    write(&servers, &mut rows);
    migrate(&mut servers, &crate::library().join("lib"), &mut rows);
    migrate(&mut servers, &cowsql, &mut rows);
}
