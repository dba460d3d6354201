//! Catching up from a log of page deltas, in which one message holds tens of thousands of pages.

use dq_blackbox::http::start_with;
use dq_blackbox::servers::{Options, Server};
use dq_blackbox::testutil::{Sql, add_voters, cluster, pool, wait_until_current};

use dq_blackbox::metrics::metric;

#[test]
fn leader_stays_while_its_only_follower_catches_up() {
    let options = Options::default().with(&["--page-deltas", "--snapshot-threshold", "8192"]);
    let start = |id| start_with(options.clone().id(id));
    let (mut servers, http): (Vec<Server>, Vec<String>) = (1..=3).map(start).unzip();
    add_voters(&cluster(&servers[..1]), &servers[1..]);
    let pool = pool(&servers, "db");
    pool.run(
        "CREATE TABLE t (n, padding); \
         WITH RECURSIVE c(i) AS (SELECT 1 UNION ALL SELECT i + 1 FROM c LIMIT 1000) \
         INSERT INTO t SELECT 1000, randomblob(4000) FROM c",
    );
    wait_until_current(&servers[2]);
    servers[2].kill().expect("killed");

    let log_bytes = || metric(&http[0], "dq_log_written_bytes_total");
    let (full_window, mut pages) = (log_bytes() + (8 << 20), 0);
    while log_bytes() < full_window {
        for _ in 0..10 {
            pool.run("UPDATE t SET n = n + 1");
            pages += 1000;
        }
    }
    assert!(pages >= 80_000, "{pages} pages in 8 MiB");

    let term = metric(&http[0], "dq_term");
    servers[2].start_again().expect("it starts");
    servers[1].kill().expect("killed");
    pool.run("UPDATE t SET n = 0");
    wait_until_current(&servers[2]);
    assert_eq!(metric(&http[2], "dq_term"), term);
    assert_eq!(
        metric(&http[2], "dq_snapshots_total{what=\"installed\"}"),
        0
    );
    assert_eq!(metric(&http[0], "dq_page_deltas"), 1);
}
