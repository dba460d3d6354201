//! Indexes that C dqlite has computed, with leaders of both releases in turn.

use dq_blackbox::needs;
use dq_blackbox::servers::{Kind, Options, Server, Substitute};
use dq_blackbox::testutil::{Sql, TIMEOUT, add_voters, cluster, leader_of, pool, start, wait_for};

use crate::deployment::{Host, Release};

const PRICES: &str = "CREATE TABLE price (x); CREATE INDEX cents ON price (round(x, 2));
    WITH RECURSIVE c(i) AS (SELECT 1 UNION ALL SELECT i + 1 FROM c LIMIT 100)
    INSERT INTO price SELECT i / 1000.0 FROM c";

fn lead(servers: &[Server], id: u64) {
    wait_for(TIMEOUT, "the transfer", || {
        // It fails while there is no leader, or if this one leads already.
        let _ = cluster(servers).transfer(Some(id));
        servers[leader_of(servers)].id() == id
    });
}

#[test]
#[ignore = "needs the previous release: run scripts/test upgrade"]
fn either_release_checks_what_c_dqlite_has_written() {
    needs!(Kind::C);
    let [c, previous, current] = [1, 2, 3];
    let substitute = Some(Substitute::Build(Release::Previous.file(Host::Server)));
    let servers = [
        start(Kind::C, Options::default()),
        start(
            Kind::Dq,
            Options {
                substitute,
                ..Options::default().id(previous)
            },
        ),
        start(Kind::Dq, Options::default().id(current)),
    ];
    add_voters(&cluster(&servers), &servers[1..]);
    for (database, leaders) in [("a", [current, previous]), ("b", [previous, current])] {
        for write in [PRICES, "INSERT INTO price VALUES (0.015), (0.045), (1.005)"] {
            lead(&servers, c);
            pool(&servers, database).run(write);
            for leader in leaders {
                lead(&servers, leader);
                pool(&servers, "other")
                    .run("CREATE TABLE IF NOT EXISTS t (n); INSERT INTO t VALUES (1)");
            }
            pool(&servers, database).check_integrity();
            pool(&servers, database).run("DELETE FROM price");
        }
    }
}
