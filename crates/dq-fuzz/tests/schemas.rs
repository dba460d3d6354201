//! Databases with very large schemas, which SQLite parses on a connection's first use and after each schema change.

use dq_fuzz::shell::{Setup, Shell, exec, prepare, query};
use dq_wire::header::response_type::{RESULT, ROWS, STMT};

/// Sends a request. Returns whether it ran on a worker, and the response type.
fn ask(shell: &mut Shell, id: u64, request: fn(&str) -> Vec<u8>, sql: &str) -> (bool, u8) {
    shell.defer_jobs = true;
    shell.send(id, &request(sql));
    shell.turn();
    let mut moved = false;
    while let Some((id, finished)) = shell.run_while_time_passes() {
        moved = true;
        shell.job_is_back(id, finished);
        shell.turn();
    }
    shell.settle();
    let answers = shell.answers(id);
    assert_eq!(answers.len(), 1, "{sql}: {answers:?}");
    (moved, answers[0])
}

#[test]
fn a_large_schema_is_read_beside_the_event_loop() {
    let mut shell = Shell::start(Setup::of(0, true));
    let writer = shell.client("d");
    let views: String = (0..700)
        .map(|n| format!("CREATE VIEW v{n} AS SELECT {n};"))
        .collect();
    let schema = format!("CREATE TABLE t5 (a); BEGIN; {views} COMMIT");
    shell.write(writer, &schema);

    let [reader, preparer, inserter] = [(); 3].map(|()| shell.client("d"));
    for moves in [true, false] {
        let answered = ask(&mut shell, reader, query, "SELECT * FROM t5");
        assert_eq!(answered, (moves, ROWS));
        let answered = ask(&mut shell, preparer, prepare, "SELECT 5");
        assert_eq!(answered, (moves, STMT));
        let insert = ask(&mut shell, inserter, exec, "INSERT INTO t5 VALUES (1)");
        assert_eq!(insert, (moves, RESULT));
    }
    // Another client changes the schema.
    ask(&mut shell, writer, exec, "CREATE TABLE last (a)");
    for moves in [true, false] {
        let answered = ask(&mut shell, reader, query, "SELECT * FROM last");
        assert_eq!(answered, (moves, ROWS));
    }
}
