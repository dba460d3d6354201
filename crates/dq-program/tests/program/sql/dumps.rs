//! The values in a dump, compared with what SQLite's own `quote` makes of them.

use dq_blackbox::program::Run;
use dq_blackbox::rng::Rng;
use dq_blackbox::testutil::{Sql, pool, single};
use dq_client::Value;

use super::shell;

/// The literal of the column `a`. A carriage return is written as `\r`, which no test's text contains.
const EXPECTED: &str = "SELECT CASE
    WHEN typeof(a) <> 'text' THEN quote(a)
    WHEN instr(a, char(0)) OR instr(CAST(a AS BLOB), x'ff') THEN 'CAST(' || quote(CAST(a AS BLOB)) || ' AS TEXT)'
    WHEN instr(a, char(13)) THEN 'replace(' || replace(quote(a), char(13), '\\r') || ',''\\r'',char(13))'
    ELSE quote(a) END FROM t";

#[test]
fn random_values_are_dumped_as_sqlite_quotes_them() {
    let (server, mut rng) = (single(&[]), Rng::new(1));
    let pieces: [&[u8]; 9] = [
        b"a",
        b"'",
        b"\"",
        b"7",
        b"\n",
        b"\r",
        b"\0",
        b"\xff",
        "é😀".as_bytes(),
    ];
    for (name, declared) in [("plain", ""), ("date", "DATE"), ("flag", "BOOLEAN")] {
        let db = pool([&server], name);
        db.run(&format!("CREATE TABLE t (a {declared})"));
        let mut batch = dq_client::Batch::new();
        for _ in 0..1000 {
            let text = Vec::from_iter((0..rng.below(5)).map(|_| *rng.pick(&pieces))).concat();
            let (placeholder, value) = match rng.below(6) {
                0 => ("?", Value::Null),
                1 => (
                    "?",
                    Value::Integer(rng.word().cast_signed() >> rng.below(64)),
                ),
                2 => ("?", Value::Real(f64::from_bits(rng.word()))),
                3 => ("?", Value::Blob(text)),
                _ => ("CAST(? AS TEXT)", Value::Blob(text)),
            };
            batch.execute(&format!("INSERT INTO t VALUES ({placeholder})"), (value,));
        }
        db.batch(batch).expect("inserted");
        let lines = db.query(EXPECTED, (), |row| {
            Ok(format!(
                "INSERT INTO \"t\" VALUES({});\n",
                row.get::<String>(0)?
            ))
        });
        let dump = shell(&server, name).arg(".dump --data-only").succeeds();
        assert_eq!(dump, lines.expect("read").concat(), "{name}");
    }
}
