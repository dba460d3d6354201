//! Local reads leave a node that no longer gets the cluster's writes, and return when it does again.

use dq_blackbox::servers::Options;
use dq_blackbox::small_disk::{SmallDisk, fill};
use dq_blackbox::testutil::{Sql, TIMEOUT, cluster, pool, store, wait_for};
use dq_blackbox::{assert_contains, http, or_return};
use dq_client::internals::pages::{PageClient, Reads};
use dq_client::{Config, Role};

#[test]
fn local_reads_leave_a_spare_and_a_node_with_a_full_disk() {
    let disk = or_return!(SmallDisk::mount_or_skip("64m"));
    let (mut leader, _) = http::start(1);
    let (standby, address) = http::start_with(Options::quick(2).parent_dir(disk.path()));
    let (cluster, pool) = (cluster([&leader]), pool([&leader], "app"));
    (cluster.add(2, standby.address(), Role::Standby)).expect("added");
    pool.run("CREATE TABLE t AS SELECT 1 AS n, NULL AS data");
    let query = || http::post(&address, "/db/query?level=none", r#"["SELECT n FROM t"]"#).body;
    let version = |server| {
        let mut session = PageClient::new(Config::new(), store([server])).reader("app");
        session.set_reads(Reads::Local);
        session.pin(None).expect("pinned").version
    };
    let await_rows = |rows| {
        wait_for(TIMEOUT, rows, || {
            query().contains(rows) && version(&standby) == version(&leader)
        });
    };
    let is_current = || http::get(&address, "/readyz?sync").status == 200;
    await_rows("[[1]]");

    cluster.assign(2, Role::Spare).expect("demoted");
    pool.run("UPDATE t SET n = 2");
    await_rows("[[2]]");
    cluster.assign(2, Role::Standby).expect("promoted");
    wait_for(TIMEOUT, "the standby is current", is_current);

    let ballast = disk.path().join("ballast");
    fill(&ballast);
    wait_for(TIMEOUT, "the standby has noticed", || {
        pool.run("UPDATE t SET data = randomblob(1000000)");
        http::get(&address, "/readyz").body.contains("full")
    });
    // More than the log has preallocated.
    pool.run("UPDATE t SET n = 3, data = zeroblob(30000000)");
    await_rows("[[3]]");

    disk.resize("512m");
    wait_for(TIMEOUT, "the standby is current", is_current);
    leader.kill().expect("killed");
    assert_contains!(query(), "[[3]]");
}
