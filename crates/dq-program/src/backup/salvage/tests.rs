//! Damages every page of a database in turn, and then several at random. SQLite says what the result should be.

use std::collections::{BTreeMap, BTreeSet};
use std::fs;
use std::path::Path;

use dq_vfs::{PAGE_SIZE, Vfs};
use rusqlite::Connection;
use rusqlite::types::Value;
use tempfile::TempDir;

use crate::sqlite_file::SqliteFile;

/// The index and the table without rowids have three levels. Some rows are shorter than their table, some rowids are
/// extreme, and free pages hold deleted rows.
const DATABASE: &str = "
    PRAGMA secure_delete = OFF; PRAGMA user_version = 7; PRAGMA application_id = -9;
    CREATE TABLE plain (id INTEGER PRIMARY KEY AUTOINCREMENT, v UNIQUE, r REAL, twice AS (r * 2));
    WITH RECURSIVE c(i) AS (SELECT 1 UNION ALL SELECT i + 1 FROM c WHERE i < 60)
    INSERT INTO plain SELECT i, format('%.400c', 'p') || i, i FROM c;
    ALTER TABLE plain ADD COLUMN added DEFAULT 'default';
    CREATE TABLE keyed (v, k PRIMARY KEY DESC) WITHOUT ROWID;
    INSERT INTO keyed SELECT id, format('%.450c', 'k') || (id * 37 % 61) FROM plain;
    CREATE INDEX by_v ON keyed (v);
    CREATE TABLE long (v);
    INSERT INTO long (rowid, v) SELECT (id - 3) * 3000000000000000000, zeroblob(id * 2030) FROM plain WHERE id < 7;
    CREATE VIEW seen AS SELECT v FROM long;
    CREATE TRIGGER noted AFTER DELETE ON long BEGIN SELECT 1; END;
    CREATE TABLE gone AS SELECT id, 'deleted' || v FROM plain LIMIT 30; DROP TABLE gone;";

const TABLES: [(&str, &str); 3] = [("plain", "*"), ("keyed", "*"), ("long", "rowid, *")];

const SCHEMA: &str = "SELECT type, name, tbl_name, sql FROM sqlite_schema UNION ALL \
    SELECT *, 0 FROM pragma_user_version, pragma_application_id, pragma_encoding";

fn open(path: &Path) -> Connection {
    // dq configures SQLite, which it can only do before the first use.
    Vfs::register().expect("registered");
    Connection::open(path).expect("it opens")
}

fn rows(db: &Connection, sql: &str) -> BTreeSet<String> {
    let mut stmt = db.prepare(sql).expect(sql);
    let count = stmt.column_count();
    let rows = stmt.query_map((), |row| {
        let values = (0..count).map(|at| row.get_unwrap::<_, Value>(at));
        Ok(format!("{:?}", Vec::from_iter(values)))
    });
    rows.expect(sql).map(|row| row.expect(sql)).collect()
}

struct Original {
    dir: TempDir,
    db: Connection,
    bytes: Vec<u8>,
    /// For each page, its tree and how many rows depend on it.
    pages: BTreeMap<u32, (String, u32)>,
}

impl Original {
    fn new(sql: &str) -> Original {
        let dir = tempfile::tempdir().expect("a directory");
        let db = open(&dir.path().join("original"));
        db.execute_batch(sql).expect("created");
        let sql = "SELECT pageno, name, CASE WHEN pagetype = 'overflow' THEN 1 \
                   WHEN pagetype = 'leaf' OR name = 'keyed' THEN ncell ELSE 0 END FROM dbstat";
        let mut stmt = db.prepare(sql).expect("prepared");
        let pages = stmt.query_map((), |it| Ok((it.get(0)?, (it.get(1)?, it.get(2)?))));
        let pages = pages.expect("read").map(|it| it.expect("read")).collect();
        drop(stmt);
        Original {
            bytes: fs::read(dir.path().join("original")).expect("read"),
            dir,
            db,
            pages,
        }
    }

    fn page_count(&self) -> u32 {
        (self.bytes.len() / PAGE_SIZE) as u32
    }

    /// Flips the given bit of each page, or clears the page.
    fn salvage(&self, damage: &[(u32, Option<usize>)]) -> (Connection, String) {
        let mut bytes = self.bytes.clone();
        for (number, bit) in damage {
            let page = &mut bytes[(*number as usize - 1) * PAGE_SIZE..][..PAGE_SIZE];
            match bit {
                Some(bit) => page[bit / 8] ^= 1 << (bit % 8),
                None => page.fill(0),
            }
        }
        let export = self.dir.path().join("export");
        let path = super::path_for(&export);
        fs::write(&export, bytes).expect("written");
        let _ = fs::remove_file(&path);
        let notes = super::write(&export, damage.iter().map(|it| it.0).collect(), &path);
        let notes = notes.expect("salvaged").join("\n");
        let checked = SqliteFile::open(&Vfs::register().expect("registered"), &path);
        let warning = checked.and_then(|mut it| it.check()).map(|it| it.warning());
        assert!(matches!(warning, Ok(None)), "{damage:?}: {warning:?}");
        (open(&path), notes)
    }

    /// Checks that no row is wrong, that only those on damaged pages are gone, and that any loss is announced.
    /// Returns how many rows are in `lost_and_found`.
    fn check(&self, damage: &[(u32, Option<usize>)]) -> usize {
        let (db, notes) = self.salvage(damage);
        let context = format!("{damage:?}: {notes}");
        let is_doubtful = notes.contains("the schema is damaged");
        let mut strays = 0;
        if notes.contains("lost_and_found") {
            strays = rows(&db, "SELECT rowid FROM lost_and_found").len();
        } else if !is_doubtful {
            assert_eq!(rows(&db, SCHEMA), rows(&self.db, SCHEMA), "{context}");
        }
        let mut misplaced = 0;
        for (table, columns) in TABLES {
            let sql = format!("SELECT {columns} FROM {table}");
            let definition = format!("SELECT sql FROM sqlite_schema WHERE name = '{table}'");
            let before = rows(&self.db, &sql);
            let mut after = BTreeSet::new();
            if rows(&db, &definition) == rows(&self.db, &definition) {
                after = rows(&db, &sql);
                assert!(after.is_subset(&before), "{table}: {context}");
                let is_announced = notes.contains(&format!("{table:?} has {} row", after.len()));
                assert!(after == before || is_announced, "{table}: {context}");
            } else {
                assert!(is_doubtful, "{table}: {context}");
                // The table may be there under a wrong name, or with wrong columns.
                let is_schema = |page| {
                    self.pages
                        .get(page)
                        .is_some_and(|it| it.0 == "sqlite_schema")
                };
                if damage
                    .iter()
                    .any(|(page, bit)| bit.is_some() && is_schema(page))
                {
                    continue;
                }
            }
            let on_pages = damage.iter().filter_map(|(page, _)| self.pages.get(page));
            let on_pages: u32 = on_pages.filter(|it| it.0 == table).map(|it| it.1).sum();
            misplaced += (before.len() - after.len()).saturating_sub(on_pages as usize);
        }
        assert!(misplaced <= strays, "{misplaced} rows are gone: {context}");
        strays
    }
}

/// Returns seeded numbers below a bound.
fn numbers() -> impl FnMut(usize) -> usize {
    let mut state = 1_u64;
    move |bound| {
        state = state
            .wrapping_mul(6_364_136_223_846_793_005)
            .wrapping_add(1);
        (state >> 33) as usize % bound
    }
}

#[test]
fn one_damaged_page_costs_only_its_own_rows() {
    let (original, mut random) = (Original::new(DATABASE), numbers());
    for page in 1..=original.page_count() {
        // The first bytes of a page are its header and the offsets of its cells.
        for bit in [
            None,
            Some(random(20 * 8)),
            Some(PAGE_SIZE * 8 - 1 - random(99)),
        ] {
            let strays = original.check(&[(page, bit)]);
            assert!(strays == 0 || page == 1, "page {page}, bit {bit:?}");
        }
    }
}

#[test]
fn several_damaged_pages_put_no_row_in_the_wrong_table() {
    let mut random = numbers();
    for settings in [
        "",
        "PRAGMA encoding = 'UTF-16be'; PRAGMA auto_vacuum = INCREMENTAL;",
    ] {
        let original = Original::new(&format!("{settings}{DATABASE}"));
        for _ in 0..60 {
            let damage = BTreeMap::from_iter((0..2 + random(6)).map(|_| {
                // Roots are among the first pages.
                let bound = [12, original.page_count() as usize][random(2)];
                let bit = (random(2) == 0).then(|| random(PAGE_SIZE * 8));
                (1 + random(bound) as u32, bit)
            }));
            original.check(&Vec::from_iter(damage));
        }
    }
}

#[test]
fn damaged_schema_loses_no_rows() {
    let wide =
        (0..9).map(|n| format!("CREATE TABLE wide{n} ({} UNIQUE);", "a".repeat(n * 600 + 1)));
    let original = Original::new(&format!("{DATABASE}{}", String::from_iter(wide)));
    let mut random = numbers();
    let pages = original.pages.iter().filter(|it| it.1.0 == "sqlite_schema");
    for (page, _) in pages {
        original.check(&[(*page, None)]);
        for _ in 0..8 {
            original.check(&[(*page, Some(PAGE_SIZE * 8 - 1 - random(8000)))]);
        }
    }
    // The pointer to the last leaf.
    let (db, _) = original.salvage(&[(1, Some(108 * 8))]);
    assert_eq!(rows(&db, SCHEMA), rows(&original.db, SCHEMA));
}

#[test]
fn interior_page_of_a_deep_table_loses_nothing() {
    let original = Original::new(
        "CREATE TABLE t (v); WITH RECURSIVE c(i) AS (SELECT 1 UNION ALL SELECT i + 1 FROM c WHERE i < 700)
         INSERT INTO t (rowid, v) SELECT -i * 1000, format('%.2100c', 'v') || i FROM c",
    );
    let interior = original.pages.iter().filter(|it| it.1.1 == 0);
    let interior = Vec::from_iter(interior.map(|(page, _)| (*page, None)));
    assert!(interior.len() > 2);
    let all = "SELECT rowid, v FROM t";
    for damage in [&interior[..1], &interior[1..]] {
        let (db, notes) = original.salvage(damage);
        assert_eq!(notes, "");
        assert!(rows(&db, all) == rows(&original.db, all));
    }
    // Nothing says that the other two were interior pages.
    let (db, notes) = original.salvage(&interior);
    assert_eq!(notes, "table \"t\" has 700 rows, and may have lost others");
    assert!(rows(&db, all) == rows(&original.db, all));
}

#[test]
fn reserved_bytes_are_found_without_the_header() {
    let mut original = Original::new("");
    let mut reserved: std::ffi::c_int = 12;
    // SAFETY: the connection is open, and this operation takes a pointer to an integer.
    let code = unsafe {
        let operation = rusqlite::ffi::SQLITE_FCNTL_RESERVE_BYTES;
        let (db, argument) = (original.db.handle(), (&raw mut reserved).cast());
        rusqlite::ffi::sqlite3_file_control(db, c"main".as_ptr(), operation, argument)
    };
    assert_eq!(code, 0);
    let fill = "CREATE TABLE t (v); WITH RECURSIVE c(i) AS (SELECT 1 UNION ALL SELECT i + 1 FROM c LIMIT 99)
        INSERT INTO t SELECT printf('%.*c', i * 100, 'v') || i FROM c; VACUUM; DELETE FROM t WHERE rowid = 1";
    original.db.execute_batch(fill).expect("filled");
    original.bytes = fs::read(original.dir.path().join("original")).expect("read");
    assert_eq!(original.bytes[20], 12);
    for bit in [20 * 8 + 2, 2000 * 8] {
        let (db, _) = original.salvage(&[(1, Some(bit))]);
        assert!(rows(&db, "SELECT v FROM t") == rows(&original.db, "SELECT v FROM t"));
    }
}

#[test]
fn rtree_is_rebuilt_from_what_is_left() {
    let original = Original::new(
        "CREATE VIRTUAL TABLE geo USING rtree (id, x0, x1, +label);
         WITH RECURSIVE c(i) AS (SELECT 1 UNION ALL SELECT i + 1 FROM c LIMIT 4000)
         INSERT INTO geo SELECT i, i, i + 1, 'a' FROM c",
    );
    let all = "SELECT id, x0, x1 FROM geo";
    let before = rows(&original.db, all);
    for (table, is_whole) in [
        ("geo_rowid", true),
        ("geo_parent", true),
        ("geo_node", false),
    ] {
        let mut leaves = original
            .pages
            .iter()
            .filter(|it| it.1.0 == table && it.1.1 > 0);
        let page = *leaves.next_back().expect("a leaf").0;
        let (db, notes) = original.salvage(&[(page, None)]);
        assert!(notes.contains("the R-tree \"geo\" is rebuilt"), "{notes}");
        let after = rows(&db, all);
        assert!(after.is_subset(&before) && after.len() > 3000, "{table}");
        assert_eq!(after == before, is_whole, "{table}");
    }
}
