//! `dq-server proxy` in front of C dqlite, which keeps no receipts.

use dq_blackbox::servers::{Kind, Options};
use dq_blackbox::testutil::{Sql, TIMEOUT, leader_of, pool, proxy, voters, wait_for};
use dq_blackbox::wire::{Wire, exec};
use dq_blackbox::{assert_contains, needs};
use dq_wire::header::response_type::{RESULT, ROWS, STMT};

#[test]
fn proxy_follows_c_dqlite_to_its_next_leader() {
    needs!(Kind::C);
    let mut servers = voters(&[Kind::C; 3], &Options::default().latency_ms(100));
    let proxy = proxy(&servers);
    let [mut idle, mut writer] = [(); 2].map(|()| Wire::open(&proxy).expect("opens"));
    let request = |line| dq_blackbox::conformance::request::encode(line).expect("a request");
    idle.exec("CREATE TABLE t (n); PRAGMA foreign_keys = OFF");
    idle.expect(&request(r#"PREPARE "INSERT INTO t VALUES (1)""#), STMT);
    writer.exec("INSERT INTO t VALUES (0)");

    let leader = leader_of(&servers);
    servers[leader].pause().expect("paused");
    writer
        .send(&exec("INSERT INTO t VALUES (2)"))
        .expect("sent");
    let response = writer.response().expect("answered");
    // On a slow machine, the session has been idle for so long that it is checked before the write.
    if let Some((code, message)) = response.failure() {
        assert_eq!(code, 10, "{message}");
        assert_contains!(message, "may have been carried out");
    }
    servers[leader].kill().expect("killed");

    idle.expect(&request("EXEC 0"), RESULT);
    let keys = idle.query("PRAGMA foreign_keys");
    assert!(
        keys.body.ends_with(&[[0; 8], [0xff; 8]].concat()),
        "{keys:?}"
    );
    writer.expect(&request(r#"QUERY_SQL "SELECT * FROM t""#), ROWS);
    let written = i64::from(response.failure().is_none());
    let pool = pool([&proxy], "hostile.db");
    assert_eq!(pool.number("SELECT sum(n) FROM t"), 1 + 2 * written);
    wait_for(TIMEOUT, "the new leader is logged", || {
        proxy.log().matches("forwarding to").count() > 1
    });
}
