//! Large transactions of a program that has little memory, and little or no room in its temporary directories.

use dq_blackbox::memory_group::MemoryGroup;
use dq_blackbox::program::Run;
use dq_blackbox::testutil::Sql;
use dq_blackbox::{assert_contains, or_return};

use super::Testbed;

#[test]
fn transaction_without_room_on_a_disk_stays_in_memory_up_to_a_limit() {
    let bed = or_return!(Testbed::single(&[]));
    let group = or_return!(MemoryGroup::new_or_skip(96 << 20));
    bed.pool().run("CREATE TABLE t (a)");
    let insert = |mib: u32| {
        format!(
            "WITH RECURSIVE c(x) AS (VALUES(1) UNION ALL SELECT x + 1 FROM c WHERE x < {mib} * 256) \
             INSERT INTO t SELECT zeroblob(4000) FROM c;\n"
        )
    };
    let script = bed.directory.path().join("script");
    let load = format!(".load {}\n.open file:db?vfs=dq\n", bed.library.display());
    let statements = [load, insert(100), "PRAGMA dq_error;\n".into(), insert(36)];
    std::fs::write(&script, statements.concat()).expect("written");
    // No file may have any content, or each is full at 1 MiB.
    for (blocks, runs) in [("0", 1), ("2048", 2)] {
        let limited = r#"echo $$ > "$0" && ulimit -f $1 && exec sqlite3 < "$2""#;
        let mut shell = bed.command("sh", 0);
        shell.args(["-c", limited]).arg(group.members());
        let (_, printed, errors) = shell.arg(blocks).arg(&script).streams();
        assert_contains!(errors, "database or disk is full");
        assert_contains!(printed, "the 58 MiB", "SQLITE_TMPDIR");
        assert_eq!(bed.pool().number("SELECT count(*) FROM t"), runs * 36 * 256);
    }
    bed.pool().check_integrity();
}
