//! The functions that replace SQLite's own: equal results for random arguments, and calls that SQLite would take hours
//! for.

mod common;
#[path = "common/stock.rs"]
mod stock;

use common::{Node, Random, Value, seed_and_steps};
use stock::Both;

/// Returns an SQL literal: mostly short texts and blobs of few different bytes, also such that are not UTF-8.
fn literal(random: &mut Random, blobs: bool) -> String {
    const PARTS: [&str; 16] = [
        "61", "61", "62", "41", "C3A9", "C3A8", "E282AC", "F09F9880", "A9", "C3", "00", "20", "31",
        "3A", "FF8080", "66",
    ];
    let long = random.one_in(8);
    let count = random.below(if long { 60 } else { 6 });
    let hex: String = (0..count)
        .map(|_| PARTS[random.below(PARTS.len() as u64) as usize])
        .collect();
    match random.below(12) {
        0 => "NULL".to_owned(),
        1 => "121".to_owned(),
        2 => "1.25".to_owned(),
        3 | 4 if blobs => format!("x'{hex}'"),
        _ => format!("CAST(x'{hex}' AS TEXT)"),
    }
}

fn call(random: &mut Random, blobs: bool) -> String {
    const FUNCTIONS: [(&str, usize); 11] = [
        ("instr", 2),
        ("replace", 3),
        ("trim", 1),
        ("trim", 2),
        ("ltrim", 1),
        ("ltrim", 2),
        ("rtrim", 1),
        ("rtrim", 2),
        ("unhex", 1),
        ("unhex", 2),
        ("replace", 3),
    ];
    let (name, count) = FUNCTIONS[random.below(FUNCTIONS.len() as u64) as usize];
    let mut arguments: Vec<String> = (0..count).map(|_| literal(random, blobs)).collect();
    if count > 1 && random.one_in(2) {
        // Something to find.
        let end = literal(random, blobs);
        arguments[0] = format!("({} || {} || {end})", arguments[0], arguments[1]);
    }
    format!("{name}({})", arguments.join(", "))
}

#[test]
fn random_arguments_have_the_results_of_stock_sqlite() {
    let (seed, steps) = seed_and_steps(40_000);
    println!("DQ_VFS_SEED={seed} DQ_VFS_STEPS={steps}");
    for encoding in ["UTF-8", "UTF-16le"] {
        let mut both = Both::new(&format!("functions-{encoding}"));
        let setup = format!("PRAGMA encoding = '{encoding}'; CREATE TABLE t (x)");
        both.run(&setup).unwrap();
        let mut random = Random::new(seed);
        // In UTF-16 a blob of one byte is an empty text, which SQLite's `instr` finds at the end.
        let blobs = encoding == "UTF-8";
        let mut found = 0;
        for _ in 0..steps / 20 {
            let calls: Vec<String> = (0..10).map(|_| call(&mut random, blobs)).collect();
            let columns = calls
                .iter()
                .map(|call| format!("typeof({call}), {call}, CAST({call} AS BLOB)"));
            let sql = format!("SELECT {}", columns.collect::<Vec<_>>().join(", "));
            let row = both.run(&sql).unwrap().remove(0);
            for (call, results) in calls.iter().zip(row.chunks(3)) {
                let is_found = !matches!(results[1], Value::Null | Value::Integer(0 | 1));
                found += usize::from(call.starts_with("instr") && is_found);
            }
        }
        assert!(found > 20, "{found} times something was found");
    }
}

#[test]
fn large_arguments_take_no_hours() {
    let (mut node, mut db) = Node::opened();
    let mut value = |sql: &str| node.integer(&mut db, &format!("SELECT {sql}"));
    let part = "zeroblob(5000000) || x'01'";
    let call = format!("instr(zeroblob(20000000) || x'00', {part})");
    assert_eq!(value(&call), 0);
    let text = |count: u32, last: &str| format!("printf('%.*c', {count}, 'a') || '{last}'");
    let (whole, part) = (text(20_000_000, ""), text(5_000_000, "b"));
    let call = format!("length(replace({whole}, {part}, 'x'))");
    assert_eq!(value(&call), 20_000_000);
    let series = "WITH RECURSIVE n (value) AS (SELECT 0 UNION ALL SELECT value + 1 FROM n WHERE value < 20000) SELECT value FROM n";
    let many = format!("(SELECT group_concat(char(0x4E00 + value), '') FROM ({series}))");
    let call = format!("length(trim({}, {many} || 'a'))", text(5_000_000, ""));
    assert_eq!(value(&call), 0);
    let whole = text(2_000_000, "");
    let call = format!("length(unhex(replace({whole}, 'a', char(0x4E00 + 20000)), {many}))");
    assert_eq!(value(&call), 0);
}

#[test]
fn small_random_values_do_not_repeat() {
    let (mut node, mut db) = Node::opened();
    let sql = "WITH RECURSIVE c(n) AS (SELECT 1 UNION ALL SELECT n + 1 FROM c LIMIT 1000) \
        SELECT count(DISTINCT random()), count(DISTINCT randomblob(11)), count(DISTINCT random() < 0) FROM c";
    let row = [1000, 1000, 2].map(Value::Integer);
    assert_eq!(node.must(&mut db, sql), [row]);
}

#[test]
fn random_blobs_have_their_length_and_differ() {
    let (mut node, mut db) = Node::opened();
    let sql = "SELECT length(randomblob(0)), length(randomblob(100000)), randomblob(40000) = randomblob(40000)";
    let row = [1, 100_000, 0].map(Value::Integer).to_vec();
    assert_eq!(node.must(&mut db, sql), [row]);
    assert_eq!(node.code(&mut db, "SELECT randomblob(1000000001)"), 18);
}

#[test]
fn they_may_be_used_in_a_schema() {
    let (mut node, mut db) = Node::with("PRAGMA trusted_schema = off");
    node.must(
        &mut db,
        "CREATE TABLE t (x, y AS (replace(x, 'a', 'b')), CHECK (instr(x, '@') = 0))",
    );
    node.must(&mut db, "CREATE INDEX i ON t (trim(x))");
    node.must(&mut db, "INSERT INTO t VALUES (' a ')");
    let rows = node.must(&mut db, "SELECT y FROM t WHERE trim(x) = 'a'");
    assert_eq!(rows, [[Value::from(" b ")]]);
    assert!(node.run(&mut db, "INSERT INTO t VALUES ('a@b')").is_err());
}
