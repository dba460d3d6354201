//! The recovery procedures that dqlite's applications publish, with the same assertions for C dqlite and for dq.

use std::fs;

use dq_blackbox::servers::{Kind, Options, Server};
use dq_blackbox::testutil::{self, Sql, TIMEOUT, cluster, pool, start_all, wait_for};
use dq_blackbox::{directory, needs, or_return};
use dq_client::Role;

use crate::stock::{Library, Programs};
use crate::{library, on_library};

const ROWS: i64 = 20;

/// Three stopped voters, of which the last has missed a write, and a spare that was never sent the log.
struct Stopped {
    programs: Programs,
    servers: Vec<Server>,
}

impl Stopped {
    fn new(programs: Programs) -> Stopped {
        let mut options = match programs.library {
            Library::Dq => on_library(library()),
            Library::Debians => Options::default(),
        };
        options.latency_ms = Some(50);
        options.c_arguments = ["--snapshot-threshold", "16", "--snapshot-trailing", "16"]
            .map(str::to_owned)
            .to_vec();
        let mut servers = testutil::voters(&[Kind::C; 3], &options);
        let spare = testutil::start(Kind::C, options.id(4));
        cluster(&servers)
            .add(4, spare.address(), Role::Spare)
            .expect("added");
        // Any real cluster is past its first term, and has a snapshot.
        make_leader(&servers, &servers[1]);
        let db = pool(&servers, "app");
        db.run_until_done("CREATE TABLE IF NOT EXISTS t (a PRIMARY KEY)");
        for row in 1..=ROWS {
            if row == ROWS {
                servers[2].stop().expect("stops");
            }
            db.run_until_done(&format!("REPLACE INTO t VALUES ({row})"));
        }
        drop(db);
        servers.push(spare);
        for position in [0, 1, 3] {
            servers[position].stop().expect("stops");
        }
        Stopped { programs, servers }
    }

    /// Returns the members in the format of go-dqlite's `cluster.yaml`.
    fn members(&self) -> String {
        let member = |server: &Server| {
            let (id, address) = (server.id(), server.address());
            let role = if id == 4 { 2 } else { 0 };
            format!("- Address: {address}\n  ID: {id}\n  Role: {role}\n")
        };
        self.servers.iter().map(member).collect()
    }

    fn reconfigure(&self, server: &Server, members: &str) {
        let dir = server.data_dir();
        fs::write(dir.join("cluster.yaml"), members).expect("written");
        let line = format!(".reconfigure {} cluster.yaml", dir.display());
        let said = self.programs.ask(&dir, server.address(), &line);
        assert_eq!(said.out, "OK\n", "{said:?}");
    }

    /// Starts the members, and checks that each voter can lead and has every row, the one that was behind first.
    fn check_every_voter(mut self) {
        start_all(&mut self.servers);
        let voters = self.servers.iter().rev().filter(|server| server.id() != 4);
        for (rows, voter) in (ROWS..).zip(voters) {
            make_leader(&self.servers, voter);
            let db = pool(&self.servers, "app");
            assert_eq!(db.number("SELECT count(*) FROM t"), rows);
            db.run_until_done(&format!("REPLACE INTO t VALUES ({rows} + 1)"));
            db.check_integrity();
        }
    }
}

fn make_leader(servers: &[Server], wanted: &Server) {
    wait_for(TIMEOUT, "the transfer", || {
        // It fails while the node is catching up, or if it leads already.
        let _ = cluster(servers).transfer(Some(wanted.id()));
        wanted.probe_leader().expect("it runs") == wanted.address()
    });
}

fn on_both_libraries(procedure: impl Fn(Stopped)) {
    needs!(Kind::C);
    for library in [Library::Debians, Library::Dq] {
        println!("{library:?}");
        procedure(Stopped::new(or_return!(Programs::find_or_skip(library))));
    }
}

/// `lxd cluster edit` in LXD 5.0.
#[test]
fn reconfiguring_every_member_keeps_every_write() {
    on_both_libraries(|stopped| {
        for server in &stopped.servers {
            stopped.reconfigure(server, &stopped.members());
        }
        stopped.check_every_voter();
    });
}

#[test]
fn reconfiguring_every_member_can_promote_a_spare() {
    on_both_libraries(|stopped| {
        let members = stopped.members().replace("Role: 2", "Role: 0");
        for server in &stopped.servers {
            stopped.reconfigure(server, &members);
        }
        stopped.check_every_voter();
    });
}

/// go-dqlite's `.reconfigure`, as MicroK8s uses it.
#[test]
fn copying_the_log_without_metadata_keeps_every_write() {
    on_both_libraries(|mut stopped| {
        stopped
            .servers
            .retain(|server| matches!(server.id(), 2 | 3));
        stopped.reconfigure(&stopped.servers[0], &stopped.members());
        let [from, to] = [0, 1].map(|position| stopped.servers[position].data_dir());
        let is_log = |name: &str| {
            ["0000", "open-", "snapshot-"]
                .iter()
                .any(|it| name.starts_with(it))
        };
        let mut files = directory::files(&to);
        files.retain(|name, _| !is_log(name) && !name.starts_with("metadata"));
        files.extend(
            directory::files(&from)
                .into_iter()
                .filter(|(name, _)| is_log(name)),
        );
        directory::restore(&to, &files);
        stopped.check_every_voter();
    });
}

/// `lxd cluster edit` in later releases, which pass the whole directory on as an archive.
#[test]
fn copying_the_directory_keeps_every_write() {
    on_both_libraries(|stopped| {
        stopped.reconfigure(&stopped.servers[0], &stopped.members());
        let files = directory::files(&stopped.servers[0].data_dir());
        for server in &stopped.servers[1..] {
            directory::restore(&server.data_dir(), &files);
        }
        stopped.check_every_voter();
    });
}

/// Older LXD clusters list their first member under a placeholder. A leading zero in the port has the same effect, and
/// needs no connect function.
#[test]
fn member_listed_under_an_alias_votes() {
    on_both_libraries(|mut stopped| {
        let address = stopped.servers[0].address();
        let members = stopped
            .members()
            .replace(address, &address.replace(':', ":0"));
        stopped.servers.truncate(2);
        for server in &stopped.servers {
            stopped.reconfigure(server, &members);
        }
        start_all(&mut stopped.servers);
        wait_for(TIMEOUT, "a leader", || {
            !stopped.servers[1]
                .probe_leader()
                .expect("it runs")
                .is_empty()
        });
    });
}
