//! The fixed limits in docs/REFERENCE.md: each value is taken, and the next one refused with a reason, on a connection that
//! stays usable.

use compat_tests::hostile::{Wire, query};
use compat_tests::kit::{self, Sql};
use compat_tests::servers::Kind;
use dq_client::{Config, Error, Pool};
use dq_wire::header::response_type::ROWS;
use dq_wire::header::{BODY_SIZE_DEFAULT_MAX, Header};
use dq_wire::{ParamsBuf, Request};

fn ask(pool: &Pool, sql: &str) -> Result<i64, Error> {
    pool.query_one(sql, ())
}

/// Returns a query whose request has a body of this many bytes.
fn query_of(size: u64) -> String {
    let body = |sql: &str| {
        let mut message = Vec::new();
        let params = ParamsBuf::default();
        let (db, sql, params) = (0, sql.as_bytes(), params.as_params());
        Request::QuerySql { db, sql, params }.encode(&mut message);
        (message.len() - Header::SIZE) as u64
    };
    let mut sql = "SELECT 7 -- ".to_owned();
    let left = size.checked_sub(body(&sql)).expect("a large request");
    sql.extend(std::iter::repeat_n('x', left as usize));
    assert_eq!(body(&sql), size);
    sql
}

#[test]
fn each_limit_is_where_the_manual_says() {
    let Some(server) = kit::node(Kind::Ours) else {
        return;
    };
    let pool = kit::pool([&server], "app");
    let mut wire = Wire::open(&server).expect("opens");
    let columns = |count: usize| {
        format!(
            "SELECT count(*) FROM (SELECT {})",
            vec!["7"; count].join(",")
        )
    };
    let like = |length: usize| format!("SELECT 7 WHERE 'x' NOT LIKE '{}'", "y".repeat(length));
    for (taken, refused, code, reason) in [
        (
            query_of(BODY_SIZE_DEFAULT_MAX),
            query_of(BODY_SIZE_DEFAULT_MAX + 8),
            18,
            "64 MiB at most",
        ),
        (
            "SELECT length(zeroblob(1000000000))".to_owned(),
            "SELECT length(zeroblob(1000000001))".to_owned(),
            18,
            "too big",
        ),
        (
            "SELECT coalesce(?250000, 7)".to_owned(),
            "SELECT coalesce(?250001, 7)".to_owned(),
            1,
            "variable number",
        ),
        (columns(2000), columns(2001), 1, "too many columns"),
        (like(50_000), like(50_001), 1, "pattern too complex"),
    ] {
        let start = &taken[..taken.len().min(60)];
        // Over the wire, where parameters without a value are NULL.
        wire.expect(&query(taken.as_bytes()), ROWS);
        let error = ask(&pool, &refused).expect_err(start);
        assert_eq!(error.sqlite_code(), Some(code), "{start}: {error}");
        assert!(error.to_string().contains(reason), "{start}: {error}");
        assert_eq!(pool.number("SELECT 5"), 5);
    }
    let open = |length: usize| Config::new().connect(kit::store([&server]), &"n".repeat(length));
    assert!(open(504).is_ok());
    let error = open(505).expect_err("too long");
    assert_eq!(error.sqlite_code(), Some(14), "{error}");
    assert!(error.to_string().contains("505 bytes"), "{error}");
}
