//! A node that starts on the directory of an abandoned cluster, with the id and address of a member of C dqlite.

use std::fs;

use compat_tests::needs;
use compat_tests::servers::{Kind, Options};
use compat_tests::testutil::{
    self, Sql, TIMEOUT, add_voters, cluster, kill_all, lead_again, voters, wait_for_log,
};

#[test]
fn leftover_node_is_not_elected_by_c_dqlite() {
    needs!(Kind::C, Kind::Dq);
    let mut servers = voters(&[Kind::Dq; 3], &Options::quick(1));
    testutil::pool(&servers, "app").run("CREATE TABLE abandoned (a)");
    kill_all(&mut servers);
    let (dir, saved) = (
        servers[2].data_dir(),
        servers[2].data_dir().with_extension("saved"),
    );
    fs::rename(&dir, &saved).expect("renamed");

    for server in &mut servers {
        let _ = fs::remove_dir_all(server.data_dir());
        fs::create_dir(server.data_dir()).expect("created");
        server.change_kind(Kind::C).expect("it is down");
    }
    lead_again(&mut servers[0]);
    for server in &mut servers[1..] {
        server.start_again().expect("starts");
    }
    add_voters(&cluster(&servers[..1]), &servers[1..]);
    testutil::pool(&servers, "app").run("CREATE TABLE t (a); INSERT INTO t VALUES (7)");
    kill_all(&mut servers);

    // The leftover node and one member would be a majority.
    fs::remove_dir_all(&dir).expect("removed");
    fs::rename(&saved, &dir).expect("renamed");
    servers[2].change_kind(Kind::Dq).expect("it is down");
    servers[2].start_again().expect("starts");
    servers[0].start_again().expect("starts");
    wait_for_log(TIMEOUT, &servers[2], "not counting the vote of node 1");
    servers[1].start_again().expect("starts");
    assert_eq!(
        testutil::pool(&servers[..2], "app").number("SELECT a FROM t"),
        7
    );
}
