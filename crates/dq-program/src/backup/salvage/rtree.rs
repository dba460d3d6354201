//! Rebuilds an R-tree whose tables have lost rows. They refer to each other, and `REINDEX` does not reach them.

use dq_vfs::Db;

use super::schema::{Schema, run};
use crate::sqlite_file::quoted;

/// The suffixes of an R-tree's tables.
const SHADOWS: [&str; 3] = ["_node", "_parent", "_rowid"];

/// Holds the entries meanwhile.
const COPY: &str = "dq_salvaged_entries";

pub(super) struct Rtree {
    name: String,
    /// The statement that creates it.
    sql: String,
}

/// Returns the R-trees that have one of these tables.
pub(super) fn damaged(schema: &Schema, tables: &[String]) -> Vec<Rtree> {
    let rtrees = schema.definitions.iter().filter_map(|definition| {
        let name = String::from_utf8(definition.name.clone()).ok()?;
        let sql = String::from_utf8(definition.sql.clone()?).ok()?;
        let words = Vec::from_iter(sql.split_whitespace())
            .join(" ")
            .to_lowercase();
        let is_rtree = words.starts_with("create virtual table ") && words.contains(" using rtree");
        let is_damaged = SHADOWS
            .iter()
            .any(|it| tables.contains(&format!("{name}{it}")));
        (is_rtree && is_damaged).then_some(Rtree { name, sql })
    });
    rtrees.collect()
}

impl Rtree {
    /// Returns a sentence on the result.
    pub(super) fn rebuild(&self, db: &mut Db) -> String {
        let name = &self.name;
        let (table, create) = (quoted(name), &self.sql);
        let [nodes, _, rowids] = SHADOWS.map(|it| quoted(&format!("{name}{it}")));
        // A scan needs all nodes. A lookup needs only the entry's own leaf, and its row in the table of row ids.
        let lookups = format!(
            "SELECT e.* FROM {rowids} r JOIN {nodes} USING (nodeno) CROSS JOIN {table} e ON e.rowid = r.rowid"
        );
        let mut failure = String::new();
        for (entries, result) in [
            (
                format!("SELECT * FROM {table}"),
                "with all its entries, but their auxiliary columns may be NULL",
            ),
            (lookups, "without the entries that were lost"),
        ] {
            let rebuilt = [
                "BEGIN",
                &format!("CREATE TABLE {COPY} AS {entries}"),
                &format!("DROP TABLE {table}"),
                create,
                &format!("INSERT INTO {table} SELECT * FROM {COPY}"),
                &format!("DROP TABLE {COPY}"),
                "COMMIT",
            ]
            .iter()
            .try_for_each(|sql| run(db, sql.as_bytes()));
            match rebuilt {
                Ok(()) => return format!("the R-tree {name:?} is rebuilt {result}"),
                Err(error) => failure = error.to_string(),
            }
            // The error may have ended the transaction.
            let _ = run(db, b"ROLLBACK");
        }
        format!(
            "the R-tree {name:?} is still corrupt ({failure}), and so is every backup of it: create it again, and fill it \
             from the application's data"
        )
    }
}
