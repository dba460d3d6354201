//! Connections that outlive a database's history must reload the schema from the next one.
//!
//! `DQ_SEED` and `DQ_VFS_STEPS` set the first of three seeds and the number of leader terms.

use dq_vfs::Version;

use crate::common::{Node, execute, next_number, seed_and_steps};
use crate::history_model;

#[test]
fn connections_match_sqlite_across_histories() {
    let (first, leaderships) = seed_and_steps(1_000);
    for seed in first..first + 3 {
        println!("DQ_SEED={seed} DQ_VFS_STEPS={leaderships}");
        history_model::run(seed, leaderships);
    }
}

#[test]
fn schema_reloads_after_transaction_in_same_job() {
    let mut node = Node::new();
    let (mut writer, mut reader) = (node.open(), node.open());
    node.must(&mut writer, "CREATE TABLE t (x); INSERT INTO t VALUES (1)");
    reader.grant(node.read_grant());
    execute(&mut reader, "BEGIN; SELECT * FROM t").unwrap();
    node.head = Version::empty(next_number());
    node.must(&mut writer, "CREATE TABLE u (y); INSERT INTO u VALUES (2)");
    // The open transaction keeps its version. Only the statement after it sees the new one.
    reader.grant(node.read_grant());
    assert_eq!(execute(&mut reader, "SELECT * FROM t; COMMIT"), Ok(vec![]));
    assert!(execute(&mut reader, "SELECT * FROM t").is_err());
    assert_eq!(
        execute(&mut reader, "SELECT * FROM u"),
        Ok(vec![vec![2.into()]])
    );
}
