//! Reads the schema. Unlike a row, a definition is also taken from a damaged page if SQLite accepts it, because the user
//! can compare it with the application's, and all rows of a table depend on it.

use std::collections::BTreeMap;
use std::io;

use dq_vfs::{ColumnRef, Db, Step};
use dq_wire::sqlite_header::ENCODING;

use super::source::{ALL_ROWIDS, Source, Tree};
use crate::Result;
use crate::backup::format::{Cell, Field, Keys, fields, record, u32_at};

/// What SQLite has made of the definitions, in the form of `sqlite_schema`, and whether a table has no rowids.
const CREATED: &str = "SELECT s.type, s.name, s.tbl_name, s.rootpage, s.sql, l.wr FROM sqlite_schema s \
                       LEFT JOIN pragma_table_list l ON l.name = s.name AND l.schema = 'main' ORDER BY s.rowid";

#[derive(Debug, Clone, Copy, PartialEq, Eq, PartialOrd, Ord)]
pub(super) enum Kind {
    Table,
    Index,
    View,
    Trigger,
}

const KINDS: [(Kind, &str); 4] = [
    (Kind::Table, "table"),
    (Kind::Index, "index"),
    (Kind::View, "view"),
    (Kind::Trigger, "trigger"),
];

/// The encoding of a database's text, with its number in the header.
#[derive(Clone, Copy)]
pub(super) enum Encoding {
    Utf8 = 1,
    Utf16Le = 2,
    Utf16Be = 3,
}

const ENCODINGS: [Encoding; 3] = [Encoding::Utf8, Encoding::Utf16Le, Encoding::Utf16Be];

/// A row of `sqlite_schema`, in UTF-8.
pub(super) struct Definition {
    pub(super) kind: Kind,
    pub(super) name: Vec<u8>,
    pub(super) table: Vec<u8>,
    /// Zero if it has no B-tree, or if that is not known.
    pub(super) root: u32,
    /// An index for a constraint has none.
    pub(super) sql: Option<Vec<u8>>,
    /// The kind of its B-tree, if it has one.
    pub(super) keys: Option<Keys>,
    /// It is not from an intact part of the schema.
    pub(super) is_doubtful: bool,
}

pub(super) struct Schema {
    /// Tables come before what depends on them.
    pub(super) definitions: Vec<Definition>,
    pub(super) encoding: Encoding,
    pub(super) is_damaged: bool,
}

impl Schema {
    /// Reads the schema, and tries it in `scratch`, which is empty.
    pub(super) fn read(source: &mut Source, scratch: &mut Db) -> Result<Schema> {
        let stated = u32_at(&source.page(1)?, ENCODING);
        let stated = ENCODINGS.into_iter().find(|it| *it as u32 == stated);
        let mut schema = Schema {
            definitions: Vec::new(),
            encoding: stated.unwrap_or(Encoding::Utf8),
            is_damaged: false,
        };
        let mut tree = Tree::new(Keys::Rowids);
        source.attach(&mut tree, 1, ALL_ROWIDS)?;
        for piece in &tree.pieces {
            for cell in source.cells(piece)? {
                schema.is_damaged |= !schema.add(source, &cell, false)?;
            }
        }
        for gap in &tree.gaps {
            schema.is_damaged = true;
            let node = source.node_as_found(gap.page)?;
            for cell in node.iter().flat_map(|node| &node.cells) {
                schema.add(source, cell, true)?;
            }
        }
        // A free page may have the definitions of tables that were dropped.
        if source.knows_free_pages && tree.gaps.iter().any(|gap| !gap.is_leaf) {
            schema.add_detached_leaves(source)?;
        }
        schema.try_out(source, scratch)?;
        Ok(schema)
    }

    /// Adds the definition in a cell, if there is one. Returns whether it is intact.
    fn add(&mut self, source: &Source, cell: &Cell, is_doubtful: bool) -> io::Result<bool> {
        let (record, damaged) = source.record_as_found(cell)?;
        let Some((mut definition, encoding)) = record.as_deref().and_then(Definition::parse) else {
            return Ok(false);
        };
        let is_intact = !is_doubtful && damaged.is_none();
        definition.is_doubtful = !is_intact;
        // The header may be damaged.
        self.encoding = encoding;
        self.definitions.push(definition);
        Ok(is_intact)
    }

    /// Finds the leaves below a damaged interior page by their content. A table could have such rows too.
    fn add_detached_leaves(&mut self, source: &Source) -> io::Result<()> {
        for number in source.numbers() {
            let node = source.unplaced_node(number)?;
            let leaf = node.filter(|node| node.keys == Keys::Rowids && node.right.is_none());
            for cell in leaf.iter().flat_map(|leaf| &leaf.cells) {
                self.add(source, cell, true)?;
            }
        }
        Ok(())
    }

    /// Lets SQLite say which tables have rowids. It also rejects malformed definitions, and supplies those that others
    /// imply, such as the index for a constraint.
    fn try_out(&mut self, source: &Source, scratch: &mut Db) -> Result<()> {
        // A virtual table creates its shadow tables.
        (self.definitions).sort_by_key(|it| (it.kind, it.root != 0, it.is_doubtful));
        scratch.stub_collations()?;
        for sql in self.definitions.iter().flat_map(|it| &it.sql) {
            if sql.starts_with(b"CREATE ") {
                // An intact one may need the application's functions or modules.
                let _ = run(scratch, sql);
            }
        }
        let (doubtful, mut kept): (Vec<_>, Vec<_>) =
            (self.definitions.drain(..)).partition(|it| it.is_doubtful);
        let mut created = created(scratch)?;
        let mut is_created = Vec::new();
        for definition in &mut kept {
            let twin = created.remove(&definition.key());
            is_created.push(twin.is_some());
            if definition.root != 0 {
                let found = source.node_as_found(definition.root)?.map(|node| node.keys);
                let keys = twin.and_then(|twin| twin.keys).or(found);
                definition.keys = match definition.kind {
                    Kind::Index => Some(Keys::Records),
                    _ => keys.or(Some(Keys::Rowids)),
                };
            }
        }
        if self.is_damaged {
            // SQLite would not open a file with an index or a trigger that does not fit its table.
            let owners = kept.iter().filter(|it| it.name == it.table);
            let owners = owners.filter(|it| matches!(it.kind, Kind::Table | Kind::View));
            let owners = Vec::from_iter(owners.map(|it| it.name.to_ascii_lowercase()));
            let mut is_created = is_created.into_iter();
            kept.retain(|it| {
                is_created.next() == Some(true) || owners.contains(&it.table.to_ascii_lowercase())
            });
            for mut definition in created.into_values() {
                let is_origin = |it: &&Definition| {
                    it.sql == definition.sql && (it.sql.is_some() || it.name == definition.name)
                };
                let origin = doubtful.iter().find(is_origin);
                definition.root = origin.map_or(0, |it| it.root);
                kept.push(definition);
            }
        }
        kept.sort_by_key(|it| it.kind);
        self.definitions = kept;
        Ok(())
    }
}

impl Definition {
    pub(super) fn table(name: &str, sql: String, root: u32) -> Definition {
        Definition {
            kind: Kind::Table,
            name: name.into(),
            table: name.into(),
            root,
            sql: Some(sql.into()),
            keys: Some(Keys::Rowids),
            is_doubtful: false,
        }
    }

    fn key(&self) -> (Kind, Vec<u8>) {
        (self.kind, self.name.to_ascii_lowercase())
    }

    /// Returns whether a record is a row of a schema.
    pub(super) fn is_in(record: &[u8]) -> bool {
        Definition::parse(record).is_some()
    }

    fn parse(record: &[u8]) -> Option<(Definition, Encoding)> {
        let [kind, name, table, root, sql] = fields(record)?[..] else {
            return None;
        };
        let (kind, encoding) = ENCODINGS
            .into_iter()
            .find_map(|encoding| Some((Kind::named(&encoding.decode(kind.text()?))?, encoding)))?;
        let definition = Definition {
            kind,
            name: encoding.decode(name.text()?),
            table: encoding.decode(table.text()?),
            root: root.page_number()?,
            sql: sql.text().map(|sql| encoding.decode(sql)),
            keys: None,
            is_doubtful: false,
        };
        Some((definition, encoding))
    }

    pub(super) fn record(&self, encoding: Encoding) -> Vec<u8> {
        let kind = KINDS[self.kind as usize].1.as_bytes();
        let [kind, name, table] = [kind, &self.name, &self.table].map(|it| encoding.encode(it));
        let sql = self.sql.as_ref().map(|sql| encoding.encode(sql));
        record(&[
            Field::of_text(&kind),
            Field::of_text(&name),
            Field::of_text(&table),
            Field::of_integer(&i64::from(self.root).to_be_bytes()),
            sql.as_deref().map_or(Field::NULL, Field::of_text),
        ])
    }
}

impl Kind {
    fn named(name: &[u8]) -> Option<Kind> {
        let found = KINDS.into_iter().find(|(_, it)| it.as_bytes() == name);
        found.map(|(kind, _)| kind)
    }
}

impl Encoding {
    fn decode(self, text: &[u8]) -> Vec<u8> {
        let unit = match self {
            Encoding::Utf8 => return text.to_vec(),
            Encoding::Utf16Le => u16::from_le_bytes,
            Encoding::Utf16Be => u16::from_be_bytes,
        };
        let units = text.as_chunks::<2>().0.iter().map(|it| unit(*it));
        String::from_utf16_lossy(&Vec::from_iter(units)).into_bytes()
    }

    fn encode(self, text: &[u8]) -> Vec<u8> {
        let bytes = match self {
            Encoding::Utf8 => return text.to_vec(),
            Encoding::Utf16Le => u16::to_le_bytes,
            Encoding::Utf16Be => u16::to_be_bytes,
        };
        let text = String::from_utf8_lossy(text);
        text.encode_utf16().flat_map(bytes).collect()
    }
}

/// Returns the objects of a database, as doubtful ones.
fn created(db: &mut Db) -> Result<BTreeMap<(Kind, Vec<u8>), Definition>> {
    let mut all = BTreeMap::new();
    let mut stmt = db.prepare(CREATED.as_bytes())?.stmt.ok_or("no statement")?;
    while stmt.step()? == Step::Row {
        let [kind, name, table, sql] = [0, 1, 2, 4].map(|column| match stmt.column(column) {
            ColumnRef::Text(text) => Some(text.to_vec()),
            _ => None,
        });
        let kind = (kind.as_deref().and_then(Kind::named)).ok_or("an unknown kind of object")?;
        let keys = if matches!(stmt.column(3), ColumnRef::Integer(0)) {
            None
        } else if matches!(stmt.column(5), ColumnRef::Integer(0)) {
            Some(Keys::Rowids)
        } else {
            Some(Keys::Records)
        };
        let definition = Definition {
            kind,
            name: name.unwrap_or_default(),
            table: table.unwrap_or_default(),
            root: 0,
            sql,
            keys,
            is_doubtful: true,
        };
        all.insert(definition.key(), definition);
    }
    Ok(all)
}

/// Runs one statement.
pub(super) fn run(db: &mut Db, sql: &[u8]) -> Result<(), dq_vfs::Error> {
    if let Some(mut stmt) = db.prepare(sql)?.stmt {
        while stmt.step()? == Step::Row {}
    }
    Ok(())
}
