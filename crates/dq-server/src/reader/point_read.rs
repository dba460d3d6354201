//! Recognises point reads: statements that SQLite compiles to a program without a loop.
//!
//! A tokio task cannot give up its thread in the middle of a statement, and aborting one to run it again elsewhere is not safe,
//! because SQLite swallows the interrupt in places. So a task runs only statements whose work is bounded whatever the parameters
//! and the data are: lookups by row id or by a unique key, and arithmetic over their rows.

use dq_vfs::{ColumnRef, Db, Step};

/// Returns whether a statement's program has no loop.
///
/// SQLite's opcodes are not a stable interface. An unknown one counts as a loop, which costs only a handoff to another thread.
pub(super) fn is_point_read(db: &mut Db, sql: &str) -> bool {
    let explain = db.prepare(format!("EXPLAIN {sql}").as_bytes());
    let Some(mut program) = explain.ok().and_then(|prepared| prepared.stmt) else {
        return false;
    };
    loop {
        match program.step() {
            Ok(Step::Done) => return true,
            Ok(Step::Row) if matches!(program.column(1), ColumnRef::Text(name) if is_bounded(name)) =>
                {}
            _ => return false,
        }
    }
}

/// Returns whether an opcode neither advances a cursor, nor scans a table, nor calls a function, which could take any time.
fn is_bounded(opcode: &[u8]) -> bool {
    const CONTROL: &str = "Init Transaction Goto Halt ResultRow Noop Explain Once BeginSubrtn Return If IfNot IfPos \
        IfNullRow IsNull NotNull IsType DecrJumpZero Eq Ne Lt Le Gt Ge";
    const LOOKUPS: &str = "OpenRead ReopenIdx Close SeekRowid NotExists SeekGE SeekLE IdxGT IdxLT IdxRowid DeferredSeek \
        NullRow Column Rowid";
    const VALUES: &str = "Variable Null Integer Int64 Real String String8 Blob Copy SCopy Move Affinity RealAffinity \
        MustBeInt Cast CollSeq Concat Add Subtract Multiply Divide Remainder And Or Not IsTrue ZeroOrNull BitAnd BitOr";
    let mut known = [CONTROL, LOOKUPS, VALUES]
        .into_iter()
        .flat_map(str::split_whitespace);
    known.any(|name| name.as_bytes() == opcode)
}
