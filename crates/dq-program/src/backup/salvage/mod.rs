//! Copies the intact rows of an export with damaged pages into a sound database.
//!
//! SQLite's own tools do not know which pages are damaged. `.dump` and `.recover` take wrong values from them, and `.dump`
//! stops at a page that has been cleared. So this reads the B-trees itself, and takes no row from a damaged page.
//!
//! ```text
//!   schema.rs ─▶ source.rs: each tree's intact pages ─▶ orphans.rs: pages that were cut off ─▶ build.rs ─▶ REINDEX, check
//! ```

mod build;
mod orphans;
mod rtree;
mod schema;
mod source;
#[cfg(test)]
mod tests;

use std::collections::BTreeSet;
use std::fs::File;
use std::io;
use std::path::{Path, PathBuf};

use dq_vfs::{Db, Vfs};
use dq_wire::sqlite_header::{self, ENCODING, FORMAT, MAGIC, PREFIX, SCHEMA_COOKIE, SCHEMA_FORMAT};

use self::build::{Header, Output};
use self::orphans::Forest;
use self::schema::{Definition, Kind, Schema};
use self::source::{ALL_ROWIDS, AUTO_VACUUM, Rowids, Source, Tree};
use crate::Result;
use crate::backup::format::{Field, Keys, u32_at};
use crate::files::parent;
use crate::sqlite_file::{SqliteFile, quoted};

/// The table for rows whose own is not known.
const STRAYS: &str = "lost_and_found";

/// SQLite's default limit.
const COLUMNS_MAX: usize = 2000;

/// Offsets in the database header.
const USER_VERSION: usize = 60;
const INCREMENTAL_VACUUM: usize = 64;
const APPLICATION_ID: usize = 68;

/// Returns where the intact rows of an export go.
pub(super) fn path_for(export: &Path) -> PathBuf {
    let mut path = export.as_os_str().to_owned();
    path.push(".salvaged");
    path.into()
}

/// Writes a new file. Returns a sentence for each way in which it may differ from the database before the damage.
pub(super) fn write(export: &Path, damaged: BTreeSet<u32>, path: &Path) -> Result<Vec<String>> {
    let temporary = || (tempfile::Builder::new().suffix(".unfinished")).tempfile_in(parent(path));
    let vfs = Vfs::register()?;
    let open = |path: &Path| Db::open_scratch_file(&vfs, path, u64::MAX);
    let mut source = Source::new(File::open(export)?, damaged)?;
    let (scratch, file) = (temporary()?, temporary()?);
    let schema = Schema::read(&mut source, &mut open(scratch.path())?)?;
    let forest = Forest::find(&mut source, &schema)?;
    let mut salvage = Salvage {
        source,
        schema,
        output: Output::new(file.as_file()),
        notes: Vec::new(),
    };
    let outdated = salvage.copy(forest)?;
    let rtrees = rtree::damaged(&salvage.schema, &outdated);
    let mut notes = salvage.finish()?;
    let mut db = open(file.path());
    for name in outdated {
        let sql = format!("REINDEX main.{}", quoted(&name));
        let rebuilt = match &mut db {
            Ok(db) => schema::run(db, sql.as_bytes()).map_err(|error| error.to_string()),
            Err(error) => Err(error.to_string()),
        };
        if let Err(why) = rebuilt {
            notes.push(format!(
                "an index is not rebuilt ({why}): run `{sql}` on the file with the application's own SQLite"
            ));
        }
    }
    if let Ok(db) = &mut db {
        notes.extend(rtrees.iter().map(|it| it.rebuild(db)));
    }
    drop(db);
    if let Err(why) = SqliteFile::open(&vfs, file.path()).and_then(|mut it| it.check()) {
        notes.push(format!("SQLite's check still reports: {why}"));
    }
    file.as_file().sync_all()?;
    file.persist_noclobber(path).map_err(|error| error.error)?;
    File::open(parent(path))?.sync_all()?;
    Ok(notes)
}

struct Salvage<'f> {
    source: Source,
    schema: Schema,
    output: Output<'f>,
    notes: Vec<String>,
}

impl Salvage<'_> {
    /// Copies all trees. Returns the names of the indexes that have to be rebuilt, and of the tables all of whose do.
    fn copy(&mut self, mut forest: Forest) -> io::Result<Vec<String>> {
        let mut copied = Vec::new();
        for (at, tree) in forest.trees.iter_mut().enumerate() {
            if let Some(tree) = tree {
                let (rows, lost) = self.copy_tree(at, tree)?;
                copied.push((at, &*tree, rows, lost));
            }
        }
        let has_strays = self.copy_strays(&forest.strays)?;
        // Otherwise, a damaged interior page may have had further children.
        let is_all_placed = !has_strays && self.source.has_placed_all_damage();
        let mut outdated = Vec::new();
        for (at, tree, rows, mut lost) in copied {
            let definition = &self.schema.definitions[at];
            let name = String::from_utf8_lossy(&definition.name).into_owned();
            let gaps = tree.gaps.iter();
            let gaps = gaps.filter(|gap| !(gap.is_bridged && is_all_placed));
            lost.extend(gaps.map(|gap| gap.rowids.clone()));
            if definition.kind == Kind::Table && !lost.is_empty() {
                self.notes.push(describe_loss(&name, rows, &mut lost));
            }
            if definition.is_doubtful || !lost.is_empty() {
                outdated.push(name);
            }
        }
        Ok(outdated)
    }

    /// Copies the tree of a definition. Returns the number of its records, and the rowids of those that it has left out.
    fn copy_tree(&mut self, at: usize, tree: &mut Tree) -> io::Result<(u64, Vec<Rowids>)> {
        // Records as keys are in order unless there is a gap, and then REINDEX sorts them.
        tree.pieces.sort_by_key(|piece| piece.first_rowid);
        let (mut builder, mut rows, mut lost) = (self.output.tree(tree.keys), 0, Vec::new());
        for piece in &tree.pieces {
            for cell in self.source.cells(piece)? {
                match self.source.record(&cell)? {
                    Some(record) if builder.add(cell.rowid, &record)? => rows += 1,
                    _ if tree.keys == Keys::Rowids => lost.push(cell.rowid..=cell.rowid),
                    _ => lost.push(ALL_ROWIDS),
                }
            }
        }
        self.schema.definitions[at].root = builder.finish()?;
        Ok((rows, lost))
    }

    /// Copies the rows whose table is not known into a new one. Returns whether there are any.
    fn copy_strays(&mut self, strays: &[(u32, Tree)]) -> io::Result<bool> {
        let has_schema = self.schema.is_damaged && self.source.knows_free_pages;
        let (mut builder, mut rows, mut widest) = (self.output.tree(Keys::Rowids), 0, 0);
        for (top, tree) in strays {
            for piece in &tree.pieces {
                for cell in self.source.cells(piece)? {
                    let record = self.source.record(&cell)?;
                    // The schema has found its own detached rows already.
                    let record = record.filter(|it| !(has_schema && Definition::is_in(it)));
                    let Some(values) = record.as_deref().and_then(super::format::fields) else {
                        continue;
                    };
                    let numbers = [i64::from(*top), cell.rowid, values.len() as i64];
                    let numbers = numbers.map(i64::to_be_bytes);
                    let mut fields = Vec::from_iter(numbers.iter().map(Field::of_integer));
                    if tree.keys == Keys::Records {
                        fields[1] = Field::NULL;
                    }
                    widest = widest.max(values.len());
                    fields.extend(values);
                    rows += 1;
                    builder.add(rows, &super::format::record(&fields))?;
                }
            }
        }
        if rows == 0 {
            return Ok(false);
        }
        // An earlier salvage may have left one.
        let mut name = STRAYS.to_owned();
        let all = &mut self.schema.definitions;
        while (all.iter()).any(|it| it.name.eq_ignore_ascii_case(name.as_bytes())) {
            name.push('_');
        }
        let columns = (1..=widest.min(COLUMNS_MAX - 3)).map(|number| format!(", c{number}"));
        let columns = String::from_iter(columns);
        let sql = format!("CREATE TABLE {name} (tree, id, fields{columns})");
        all.push(Definition::table(&name, sql, builder.finish()?));
        let deleted = if self.source.knows_free_pages {
            ""
        } else {
            ", and rows that had been deleted"
        };
        self.notes.push(format!(
            "table {name:?} has {} whose own table is not known, and which may include entries of indexes{deleted}. \
             Rows with the same `tree` belong together, `id` is the row id, and a row has `fields` values from `c1` on. \
             Without a row id, the primary key comes first",
            counted_rows(rows.cast_unsigned())
        ));
        Ok(true)
    }

    /// Writes the schema and the header, and returns the notes.
    fn finish(mut self) -> io::Result<Vec<String>> {
        let header = self.header()?;
        let mut builder = self.output.tree(Keys::Rowids);
        for (rowid, definition) in (1..).zip(&self.schema.definitions) {
            builder.add(rowid, &definition.record(self.schema.encoding))?;
        }
        builder.finish_file(&header)?;
        if self.schema.is_damaged {
            let doubtful = self.schema.definitions.iter().filter(|it| it.is_doubtful);
            let names = doubtful.map(|it| format!("{:?}", String::from_utf8_lossy(&it.name)));
            let names = names.reduce(|all, name| format!("{all}, {name}"));
            let names = names.map(|all| format!(", and those of {all} may be wrong"));
            self.notes.push(format!(
                "the schema is damaged, so compare it with the application's: definitions may be missing{}",
                names.unwrap_or_default()
            ));
        }
        Ok(self.notes)
    }

    fn header(&mut self) -> io::Result<Header> {
        let (old, is_intact) = (self.source.page(1)?, self.source.is_intact(1));
        let field = |at| u32_at(&old, at) * u32::from(old.starts_with(MAGIC));
        let mut header = [0; sqlite_header::SIZE];
        header[..PREFIX.len()].copy_from_slice(PREFIX);
        header[FORMAT].fill(1);
        for (at, value) in [
            (SCHEMA_COOKIE, 1),
            (
                SCHEMA_FORMAT,
                if is_intact { field(SCHEMA_FORMAT) } else { 4 },
            ),
            (ENCODING, self.schema.encoding as u32),
            (USER_VERSION, field(USER_VERSION)),
            (APPLICATION_ID, field(APPLICATION_ID)),
        ] {
            header[at..][..4].copy_from_slice(&value.to_be_bytes());
        }
        if !is_intact {
            let [version, id] = [USER_VERSION, APPLICATION_ID].map(|at| field(at).cast_signed());
            self.notes.push(format!(
                "the header is damaged, so check user_version ({version}), application_id ({id}) and auto_vacuum (0)"
            ));
        } else if field(AUTO_VACUUM) != 0 {
            let mode = 1 + u32::from(field(INCREMENTAL_VACUUM) != 0);
            self.notes.push(format!(
                "auto_vacuum is off: run `PRAGMA auto_vacuum = {mode}; VACUUM` on the file to turn it on again"
            ));
        }
        Ok(header)
    }
}

fn counted_rows(count: u64) -> String {
    format!("{count} {}", if count == 1 { "row" } else { "rows" })
}

fn describe_loss(table: &str, rows: u64, lost: &mut [Rowids]) -> String {
    let start = format!("table {table:?} has {}", counted_rows(rows));
    if lost.contains(&ALL_ROWIDS) {
        return format!("{start}, and may have lost others");
    }
    lost.sort_by_key(|rowids| *rowids.start());
    let ranges = lost.iter().map(|it| match (*it.start(), *it.end()) {
        (first, last) if first == last => first.to_string(),
        (i64::MIN, last) => format!("up to {last}"),
        (first, i64::MAX) => format!("from {first} on"),
        (first, last) => format!("{first} to {last}"),
    });
    let ranges = Vec::from_iter(ranges).join(", ");
    format!("{start}, and may have lost those with these row ids: {ranges}")
}
