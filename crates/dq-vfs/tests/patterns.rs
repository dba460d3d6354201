//! `LIKE` and `GLOB`: the results, errors and plans of stock SQLite.

mod common;
#[path = "common/stock.rs"]
mod stock;

use common::{Node, Random, Value, seed_and_steps};
use stock::Both;

/// Pieces of texts and patterns, also such that are not UTF-8.
const PIECES: [&[u8]; 24] = [
    b"a",
    b"a",
    b"a",
    b"A",
    b"b",
    b"c",
    b"%",
    b"_",
    b"*",
    b"?",
    b"[",
    b"]",
    b"^",
    b"-",
    b"\\",
    b"\0",
    b"\xC3\xA9",
    b"\xC3\x89",
    b"\xE2\x82\xAC",
    b"\xA9",
    b"\xC3",
    b"\xC2\xA9",
    b"\xEF\xBF\xBD",
    b"\xEF\xBF\xBF",
];

fn pieces(random: &mut Random, most: u64) -> Vec<&'static [u8]> {
    // Texts of two letters have many false beginnings of a part.
    let kinds = [5, 15, 24][random.below(3) as usize];
    (0..random.below(most + 1))
        .map(|_| PIECES[random.below(kinds) as usize])
        .collect()
}

fn literal(pieces: &[&[u8]]) -> String {
    let bytes = pieces.concat();
    let hex: String = bytes.iter().map(|byte| format!("{byte:02X}")).collect();
    format!("CAST(x'{hex}' AS TEXT)")
}

/// Returns a call whose pattern is made of its text, so that it often matches.
fn call(random: &mut Random) -> String {
    let is_glob = random.one_in(2);
    let (any, one): (&[u8], &[u8]) = if is_glob { (b"*", b"?") } else { (b"%", b"_") };
    let (most, changed) = if random.one_in(4) { (200, 80) } else { (8, 3) };
    let text = pieces(random, most);
    let (mut pattern, mut rest) = (Vec::new(), text.iter().copied());
    while let Some(piece) = rest.next() {
        match random.one_in(changed).then(|| random.below(7)) {
            None => pattern.push(piece),
            Some(0) => pattern.push(one),
            Some(1) => pattern.extend(pieces(random, 2)),
            Some(2) if is_glob => {
                let [before, after] = [(); 2].map(|()| pieces(random, 3));
                pattern.extend([vec![&b"["[..]], before, vec![piece], after, vec![b"]"]].concat());
            }
            Some(2) => pattern.extend([b"\\", piece]),
            Some(_) => {
                pattern.push(any);
                rest.nth(random.below(most / 4) as usize);
            }
        }
    }
    let (text, pattern) = (literal(&text), literal(&pattern));
    match random.below(6) {
        _ if is_glob => format!("{text} GLOB {pattern}"),
        0 | 1 => format!("{text} LIKE {pattern} ESCAPE '\\'"),
        2 => format!(
            "{text} LIKE {pattern} ESCAPE {}",
            literal(&pieces(random, 1))
        ),
        _ => format!("{text} LIKE {pattern}"),
    }
}

const SETTINGS: [&str; 3] = [
    "SELECT 1",
    "PRAGMA case_sensitive_like = ON",
    "PRAGMA case_sensitive_like = OFF",
];

#[test]
fn random_patterns_have_the_results_of_stock_sqlite() {
    let (seed, steps) = seed_and_steps(10_000);
    println!("DQ_VFS_SEED={seed} DQ_VFS_STEPS={steps}");
    let mut both = Both::new("patterns");
    let mut random = Random::new(seed);
    let odd = [
        "NULL LIKE 'a'",
        "'a' GLOB NULL",
        "'a' LIKE 'a' ESCAPE NULL",
        "NULL LIKE 'a' ESCAPE 'ab'",
        "12.5 LIKE '1_.%'",
        "12 GLOB 12",
        "x'61' LIKE x'41'",
        "x'' LIKE x''",
        "'-' GLOB '[]-a]'",
        "'b' GLOB '[a-a-c]'",
        "'a' GLOB '[^]'",
    ];
    for setting in SETTINGS {
        println!("{setting}");
        both.run(setting).unwrap();
        let calls = (0..steps).map(|_| call(&mut random));
        let mut matches = 0;
        for call in calls.chain(odd.map(String::from)) {
            let result = both.run(&format!("SELECT {call}"));
            matches += u64::from(result == Ok(vec![vec![Value::Integer(1)]]));
        }
        assert!(
            (steps / 5..steps * 4 / 5).contains(&matches),
            "{matches} match"
        );
    }
}

#[test]
fn indexes_are_used_as_by_stock_sqlite() {
    let mut databases = Both::new("patterns-plans");
    let mut both = |sql: &str| databases.run(sql).unwrap();
    both(
        "PRAGMA trusted_schema = OFF; \
         CREATE TABLE t (a TEXT UNIQUE, b TEXT COLLATE NOCASE UNIQUE, CHECK (a NOT LIKE '%@%')); \
         CREATE INDEX partial ON t (b) WHERE a GLOB 'z*'; \
         INSERT INTO t VALUES ('abc', 'abc'), ('ABD', 'ABD'), ('a_e', 'a_e'), ('zz', 'zz')",
    );
    for setting in SETTINGS {
        both(setting);
        let mut searches = 0;
        for column in ["a", "b"] {
            for test in [
                "LIKE 'ab%'",
                "LIKE 'a!_%' ESCAPE '!'",
                "LIKE 'a_c'",
                "GLOB 'ab*'",
                "LIKE '%c'",
            ] {
                let sql = format!("SELECT * FROM t WHERE {column} {test}");
                both(&sql);
                let plan = both(&format!("EXPLAIN QUERY PLAN {sql}"));
                searches += usize::from(
                    matches!(&plan[0][3], Value::Text(step) if step.starts_with("SEARCH")),
                );
            }
        }
        assert_eq!(searches, 4, "after {setting}");
    }
}

#[test]
fn long_texts_and_patterns_take_no_hours() {
    let (mut node, mut db) = Node::opened();
    let (text, part) = ("hex(zeroblob(2000000))", "hex(zeroblob(24000))");
    for setting in SETTINGS {
        node.must(&mut db, setting);
        let sql = format!(
            "SELECT {text} LIKE '%' || {part} || '1', {text} || 1 GLOB '*' || {part} || '1*'"
        );
        assert_eq!(node.must(&mut db, &sql), [[0, 1].map(Value::Integer)]);
    }
}
