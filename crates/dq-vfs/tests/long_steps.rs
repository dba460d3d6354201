//! Single steps of a statement that SQLite would take hours for: they can be interrupted, or their arguments have a bound.

mod common;
#[path = "common/stock.rs"]
mod stock;

use std::sync::Arc;

use common::{Node, Rows, Value, failure};
use dq_vfs::{Db, Error};
use stock::Both;

/// Returns an expression for a text that has a piece so many times.
fn repeated(piece: &str, count: usize) -> String {
    format!("replace(hex(zeroblob({count})), '00', '{piece}')")
}

/// Runs a query until it has used a budget that its few steps do not reach, and interrupts it then.
#[track_caller]
fn check_interrupted(node: &mut Node, db: &mut Db, sql: &str) {
    let handle = db.interrupt_handle();
    db.set_notice(10_000, Arc::new(move || handle.interrupt()));
    assert_eq!(node.code(db, sql), 9, "{sql}");
    db.set_budget(None);
}

#[test]
fn patterns_with_many_wildcards_are_interrupted_and_keep_the_transaction() {
    let (mut node, mut db) = Node::with("CREATE TABLE t (a); BEGIN; INSERT INTO t VALUES (1)");
    let text = repeated("a", 1_000_000);
    for setting in ["SELECT 1", "PRAGMA case_sensitive_like = ON"] {
        node.must(&mut db, setting);
        for test in [
            format!("LIKE '%' || {} || 'b%'", repeated("a_", 24_000)),
            format!("LIKE '%' || {} || 'b%' ESCAPE '!'", repeated("a_", 24_000)),
            format!("GLOB '*[' || {} || ']*'", repeated("b", 48_000)),
        ] {
            check_interrupted(&mut node, &mut db, &format!("SELECT {text} {test}"));
        }
    }
    node.must(&mut db, "COMMIT");
    assert_eq!(node.integer(&mut db, "SELECT a FROM t"), 1);
}

/// Runs a statement, and calls `interrupt` again and again until it has failed because of that.
#[track_caller]
fn check_ended(node: &mut Node, db: &mut Db, sql: &str, interrupt: impl Fn()) {
    let error = std::thread::scope(|scope| {
        let running = scope.spawn(|| node.run(db, sql).unwrap_err());
        while !running.is_finished() {
            interrupt();
            std::thread::sleep(std::time::Duration::from_millis(1));
        }
        running.join().unwrap()
    });
    assert_eq!(error, failure(9, "interrupted"));
}

#[test]
fn a_row_of_many_large_values_is_interrupted() {
    let (mut node, mut db) = Node::with("CREATE TABLE t (a)");
    // Twenty minutes without a jump.
    let sum = vec!["length(hex(zeroblob(n)))"; 900].join(" + ");
    let query = format!("SELECT {sum} FROM (SELECT 400000000 + random() % 2 AS n)");
    let insert = format!("INSERT INTO t {query}");
    let handle = db.interrupt_handle();
    let is_in_row = || dq_vfs::large_value_bytes() > 300_000_000;
    let begin = "BEGIN; INSERT INTO t VALUES (1)";
    // The query leaves its transaction as it is, and the INSERT at least undoes itself.
    for (before, sql, rows) in [
        ("SELECT 1", &query, 0..=0),
        ("SELECT 1", &insert, 0..=0),
        (begin, &query, 1..=1),
        ("SELECT 1", &insert, 0..=1),
    ] {
        node.must(&mut db, before);
        check_ended(&mut node, &mut db, sql, || {
            if is_in_row() {
                handle.interrupt();
            }
        });
        let sql = "SELECT count(*), length(hex(zeroblob(100000))) FROM t";
        let found = node.must(&mut db, sql).remove(0);
        let mut allowed = rows.map(|rows| [rows, 200_000].map(Value::Integer));
        assert!(allowed.any(|row| found == row), "{found:?}");
    }
}

#[test]
fn preparing_many_ctes_or_named_parameters_is_interrupted_and_keeps_the_transaction() {
    let (mut node, mut db) = Node::with("BEGIN; CREATE TABLE t AS SELECT 7");
    // Minutes each. SQLite looks for interrupts at spaces and at the end, and reports the error before that.
    let ctes: String = (0..250_000)
        .map(|n| format!("[{n}]AS(VALUES(1)),"))
        .collect();
    let names: String = (0..250_000).map(|n| format!(":a{n},")).collect();
    let handle = db.interrupt_handle();
    for sql in [format!("WITH{ctes})"), format!("SELECT(1)IN({names})")] {
        check_ended(&mut node, &mut db, &sql, || handle.interrupt());
    }
    node.must(&mut db, "COMMIT");
    assert_eq!(node.integer(&mut db, "SELECT * FROM t"), 7);
}

#[track_caller]
fn check_refused(result: Result<Rows, Error>, reason: &str) {
    let error = result.unwrap_err();
    assert_eq!(error.code, 1, "{error}");
    assert!(error.to_string().contains(reason), "{error}");
}

#[test]
fn the_steps_of_json_paths_times_the_bytes_have_a_bound() {
    let (mut node, mut db) = Node::opened();
    // 10,000 steps and escapes in 20,002 bytes. Dots in values do not count.
    let path = format!(r#"'$."{}"'"#, r"\n".repeat(9999));
    let mut calls = [
        "j -> P",
        "j ->> P",
        "json_type(j, P)",
        "json_array_length(j, P)",
    ]
    .map(|call| (call.to_owned(), 0))
    .to_vec();
    for kind in ["json", "jsonb"] {
        let paths = ["extract", "remove"].map(|name| (format!("{kind}_{name}(j, '$', P)"), 1));
        let pairs = ["insert", "replace", "set"];
        let pairs = pairs.map(|name| (format!("{kind}_{name}(j, '$', '..', P, 0)"), 3));
        let tables = ["each", "tree"];
        let tables = tables.map(|name| (format!("(SELECT key FROM {kind}_{name}(j, P))"), 0));
        calls.extend(paths.into_iter().chain(pairs).chain(tables));
        calls.push((format!("{kind}_array_insert(j, P || '[0]', 0)"), 3));
    }
    for (call, more) in calls {
        // The index is one more step.
        let most = 10_000_000_000 / (10_000 + usize::from(call.contains("[0]")));
        let call = call.replace('P', &path);
        let mut run = |bytes: usize| {
            let json = format!("printf('%{}s', '{{}}')", bytes - 20_002 - more);
            node.run(&mut db, &format!("SELECT {call} FROM (SELECT {json} AS j)"))
        };
        assert_eq!(run(most).unwrap().len(), 1);
        check_refused(run(most + 1), "JSON paths too complex");
    }
}

#[test]
fn full_text_queries_and_their_nears_have_bounds() {
    let (mut node, mut db) = Node::opened();
    for (module, options) in [("fts3", ""), ("fts4", ""), ("fts5", ", locale = 1")] {
        let create =
            format!("DROP TABLE IF EXISTS f; CREATE VIRTUAL TABLE f USING {module}(a{options})");
        node.must(&mut db, &format!("{create}; INSERT INTO f VALUES ('one')"));
        let mut search = |bytes: usize| {
            let sql = format!("SELECT a FROM f WHERE f MATCH printf('%{bytes}s', 'one')");
            node.run(&mut db, &sql)
        };
        assert_eq!(search(100_000).unwrap().len(), 1);
        check_refused(search(100_001), "full-text query too long");
    }
    for form in ["Q", "CAST(Q AS BLOB)", "fts5_locale('\"', Q)"] {
        let mut near = |phrases: usize| {
            let query = form.replace('Q', &format!("'NEAR({})'", "one ".repeat(phrases)));
            node.run(&mut db, &format!("SELECT a FROM f({query})"))
        };
        assert_eq!(near(64).unwrap().len(), 1);
        check_refused(near(65), "more than 64 phrases");
    }
}

#[test]
fn json_patches_and_full_text_functions_have_the_results_of_stock_sqlite() {
    let mut both = Both::new("long-steps");
    let values = [
        r#"'{"a":1,"b":{"c":[1,{"d":null}],"e":"é"}}'"#,
        r#"'{b:{e:null,f:0x10},"\u0061":{}}'"#,
        r#"jsonb('{"b":{"c":2}}')"#,
        r#"CAST('{"a":null}' AS BLOB)"#,
        "'[1]'",
        "'{'",
        "x'FF'",
        "1.5",
        "NULL",
    ];
    for name in ["json_patch", "jsonb_patch"] {
        for target in values {
            for patch in values {
                let call = format!("{name}({target}, {patch})");
                // An array tells JSON from a text.
                let _ = both.run(&format!("SELECT {call}, json_array({call})"));
            }
        }
    }
    both.run(
        "PRAGMA trusted_schema = OFF; \
         CREATE TABLE t (a, b AS (json_patch(a, '{\"b\":2}'))); CREATE INDEX i ON t (json_patch(a, '{}')); \
         INSERT INTO t VALUES ('{\"a\":1}'); SELECT b, json_array(json_patch(a, '{}')) FROM t",
    )
    .unwrap();
    for (table, options) in [
        ("f", ""),
        ("g", ", detail = column"),
        ("h", ", detail = none"),
    ] {
        let rows = both.run(&format!(
            "CREATE VIRTUAL TABLE {table} USING fts5(a, b{options}); \
             INSERT INTO {table} VALUES ('one two. three two', 'two'), ('four', 'one two'), ('five', 'six'); \
             SELECT snippet({table}, -1, '[', ']', '…', 2), highlight({table}, 0, '<', '>'), bm25({table}, 2), rank \
             FROM {table}('two OR thr* OR seven') ORDER BY rank"
        ));
        assert_eq!(rows.unwrap().len(), 2);
        both.run(&format!("SELECT snippet({table}) FROM {table}('two')"))
            .unwrap_err();
    }
}

#[test]
fn a_json_patch_has_a_bound_to_which_arrays_do_not_count() {
    let (mut node, mut db) = Node::opened();
    // 10,000 members, in 900,000 bytes.
    let (members, elements) = (r#""a":0,"#.repeat(9997), r#"{"d":0},"#.repeat(100_000));
    let patch = format!(r#"{{{members}"b":{{"c":[{elements}0]}},"e":0}}"#);
    for name in ["json_patch", "jsonb_patch"] {
        let mut call = |bytes: usize| {
            let target = format!("{{}}{}", " ".repeat(bytes - patch.len() - 2));
            let sql = format!("SELECT {name}('{target}', '{patch}') ->> '$.b.c[#-2].d'");
            node.run(&mut db, &sql)
        };
        assert_eq!(call(1_000_000).unwrap(), [[Value::Integer(0)]]);
        check_refused(call(1_000_001), "JSON patch too complex");
    }
}

#[test]
fn snippets_and_highlights_of_many_hits_are_interrupted() {
    let text = repeated("a ", 500_000);
    let sql = format!("CREATE VIRTUAL TABLE f USING fts5(a); INSERT INTO f VALUES ({text})");
    let (mut node, mut db) = Node::with(&sql);
    // Within a transaction, no allocation is refused.
    node.must(&mut db, "BEGIN");
    for call in [
        "snippet(f, 0, '[', ']', '', 8)",
        "highlight(f, 0, '[', ']')",
    ] {
        check_interrupted(&mut node, &mut db, &format!("SELECT {call} FROM f('a')"));
    }
}

#[test]
fn the_phrases_of_a_query_times_their_hits_have_a_bound() {
    let (mut node, mut db) = Node::with("CREATE VIRTUAL TABLE f USING fts5(a)");
    let text = repeated("a ", 200_000);
    let insert = format!("INSERT INTO f VALUES ({text}), ({text} || 'a')");
    node.must(&mut db, &insert);
    let phrases = format!("'a' || {}", repeated(" OR b", 4999));
    let mut ask = |column: &str, row: u8| {
        let sql = format!("SELECT {column} FROM f({phrases}) WHERE rowid = {row}");
        node.run(&mut db, &sql)
    };
    assert_eq!(ask("rank", 1).unwrap().len(), 1);
    assert_eq!(ask("rowid", 2).unwrap().len(), 1);
    for column in [
        "rank",
        "bm25(f)",
        "highlight(f, 0, '', '')",
        "snippet(f, 0, '', '', '', 1)",
    ] {
        check_refused(ask(column, 2), "full-text query too complex");
    }
}
