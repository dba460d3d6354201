//! Parses SQLite's B-tree pages and records, as <https://sqlite.org/fileformat2.html> specifies them. No input panics.

use dq_vfs::PAGE_SIZE;
use dq_wire::sqlite_header;

pub(super) type PageBytes = [u8; PAGE_SIZE];

/// The kind of a B-tree. A table without rowids is stored like an index.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(super) enum Keys {
    Rowids,
    Records,
}

impl Keys {
    /// Returns the first byte of a page.
    pub(super) fn page_type(self, is_leaf: bool) -> u8 {
        let interior = if self == Keys::Rowids { 5 } else { 2 };
        interior | if is_leaf { 8 } else { 0 }
    }

    /// Returns how many bytes of a record stay in its cell. The rest goes to overflow pages.
    pub(super) fn local_size(self, size: usize, usable: usize) -> usize {
        let most = match self {
            Keys::Rowids => usable - 35,
            Keys::Records => (usable - 12) * 64 / 255 - 23,
        };
        if size <= most {
            return size;
        }
        let least = (usable - 12) * 32 / 255 - 23;
        let filling = least + (size - least) % (usable - 4);
        if filling <= most { filling } else { least }
    }
}

/// A page of a B-tree.
pub(super) struct Node {
    pub(super) keys: Keys,
    pub(super) cells: Vec<Cell>,
    /// The last child, or `None` for a leaf.
    pub(super) right: Option<u32>,
    /// Whether every cell could be parsed.
    pub(super) is_whole: bool,
    /// Where its last cell or free block ends.
    pub(super) end: usize,
}

/// A cell. What its kind of page does not have is zero or empty.
#[derive(Default)]
pub(super) struct Cell {
    pub(super) child: u32,
    pub(super) rowid: i64,
    /// The size of the record, its first bytes, and the page with the next ones.
    pub(super) size: usize,
    pub(super) local: Vec<u8>,
    pub(super) overflow: u32,
}

impl Node {
    /// Parses the usable part of a page.
    pub(super) fn parse(number: u32, page: &[u8]) -> Option<Node> {
        let header = &page[if number == 1 { sqlite_header::SIZE } else { 0 }..];
        let is_leaf = header[0] & 8 != 0;
        let keys = [Keys::Rowids, Keys::Records]
            .into_iter()
            .find(|keys| keys.page_type(is_leaf) == header[0])?;
        let count = usize::from(u16::from_be_bytes([header[3], header[4]]));
        let offsets = header[if is_leaf { 8 } else { 12 }..]
            .as_chunks::<2>()
            .0
            .iter();
        let u16_at =
            |bytes: &[u8], at: usize| usize::from(u16::from_be_bytes([bytes[at], bytes[at + 1]]));
        let (mut end, mut free) = (0, u16_at(header, 1));
        while free >= end.max(1) && free + 4 <= page.len() {
            (end, free) = (free + u16_at(page, free + 2).max(4), u16_at(page, free));
        }
        let cells = Vec::from_iter(offsets.take(count).filter_map(|offset| {
            let offset = u16_at(offset, 0);
            let mut rest = page.get(offset..)?;
            let cell = Cell::parse(&mut rest, keys, is_leaf, page.len())?;
            end = end.max(page.len() - rest.len()).max(offset + 4);
            Some(cell)
        }));
        Some(Node {
            keys,
            right: (!is_leaf).then(|| u32_at(header, 8)),
            is_whole: cells.len() == count,
            end,
            cells,
        })
    }

    pub(super) fn children(&self) -> Vec<u32> {
        let left = self.cells.iter().map(|cell| cell.child);
        (self.right).map_or(Vec::new(), |right| left.chain([right]).collect())
    }
}

impl Cell {
    /// Parses the cell at the beginning of `bytes`, and removes it from them.
    fn parse(bytes: &mut &[u8], keys: Keys, is_leaf: bool, usable: usize) -> Option<Cell> {
        let mut cell = Cell::default();
        if !is_leaf {
            cell.child = u32_at(bytes.split_off(..4)?, 0);
        }
        if is_leaf || keys == Keys::Records {
            cell.size = i32::try_from(varint(bytes)?).ok()? as usize;
        }
        if keys == Keys::Rowids {
            cell.rowid = varint(bytes)?.cast_signed();
        }
        let local = keys.local_size(cell.size, usable);
        cell.local = bytes.split_off(..local)?.to_vec();
        if local < cell.size {
            cell.overflow = u32_at(bytes.split_off(..4)?, 0);
        }
        Some(cell)
    }
}

/// A value of a record: its serial type, and its bytes.
#[derive(Clone, Copy)]
pub(super) struct Field<'a>(u64, &'a [u8]);

impl<'a> Field<'a> {
    pub(super) const NULL: Field<'a> = Field(0, &[]);

    pub(super) fn of_integer(big_endian: &'a [u8; 8]) -> Field<'a> {
        Field(6, big_endian)
    }

    pub(super) fn of_text(text: &'a [u8]) -> Field<'a> {
        Field(13 + 2 * text.len() as u64, text)
    }

    pub(super) fn text(self) -> Option<&'a [u8]> {
        (self.0 >= 13 && self.0 % 2 == 1).then_some(self.1)
    }

    pub(super) fn page_number(self) -> Option<u32> {
        let number = || (self.1.iter()).fold(0, |all, byte| all << 8 | u64::from(*byte));
        matches!(self.0, 1..=6 | 8).then(|| number().try_into().ok())?
    }
}

pub(super) fn fields(record: &[u8]) -> Option<Vec<Field<'_>>> {
    let mut rest = record;
    let header_size = usize::try_from(varint(&mut rest)?).ok()?;
    let mut types = record.get(record.len() - rest.len()..header_size)?;
    let (mut body, mut fields) = (&record[header_size..], Vec::new());
    while !types.is_empty() {
        let serial_type = varint(&mut types)?;
        let size = match serial_type {
            0..=4 => serial_type,
            5 => 6,
            6 | 7 => 8,
            8..=11 => 0,
            _ => (serial_type - 12) / 2,
        };
        let bytes = body.split_off(..usize::try_from(size).ok()?)?;
        fields.push(Field(serial_type, bytes));
    }
    Some(fields)
}

pub(super) fn record(fields: &[Field<'_>]) -> Vec<u8> {
    let types = Vec::from_iter(fields.iter().flat_map(|field| to_varint(field.0)));
    // The size of the header includes its own bytes.
    let sizes = (1..).map(|own| (own, to_varint((own + types.len()) as u64)));
    let mut sizes = sizes.filter(|(own, size)| *own == size.len());
    let (_, mut record) = sizes.next().expect("one length fits");
    record.extend(types);
    record.extend(fields.iter().flat_map(|field| field.1));
    record
}

pub(super) fn u32_at(bytes: &[u8], at: usize) -> u32 {
    u32::from_be_bytes([bytes[at], bytes[at + 1], bytes[at + 2], bytes[at + 3]])
}

fn varint(bytes: &mut &[u8]) -> Option<u64> {
    let mut value = 0;
    for _ in 0..8 {
        let byte = *bytes.split_off_first()?;
        value = value << 7 | u64::from(byte & 0x7f);
        if byte < 0x80 {
            return Some(value);
        }
    }
    Some(value << 8 | u64::from(*bytes.split_off_first()?))
}

pub(super) fn to_varint(value: u64) -> Vec<u8> {
    // A ninth byte has eight bits.
    let (last, mut rest, least) = match value >> 56 {
        0 => (value as u8 & 0x7f, value >> 7, 1),
        _ => (value as u8, value >> 8, 9),
    };
    let mut bytes = vec![last];
    while rest > 0 || bytes.len() < least {
        bytes.push(rest as u8 | 0x80);
        rest >>= 7;
    }
    bytes.reverse();
    bytes
}
