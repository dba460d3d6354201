//! Encodes ticks and hash lists, and applies them.
//!
//! A page is compressed with its old content as the dictionary, so it costs about as much as the bytes that changed. The
//! writer of a bridge lacks the old content, and uses zeros.

use std::borrow::Cow;
use std::collections::BTreeMap;
use std::fs::File;
use std::io::{self, BufReader, Read, Write};
use std::os::unix::fs::FileExt;

use bytes::Bytes;
use dq_vfs::{PAGE_SIZE, PageNo, ReadAhead, Version};
use dq_wire::page_delta::{self, ZEROS};
use dq_wire::pages::VersionId;
use dq_wire::tick::{self, ABSENT, Change, ChangeHead, Changes, Parts, Tick, TickHead};
use ring::digest::{Context, SHA256, SHA256_OUTPUT_LEN, digest};
use xxhash_rust::xxh3::xxh3_64_with_seed;

use super::encryption::{Identities, Recipient, encrypt};
use super::hashes::Hashes;
use super::object::{Builder, Object};
use super::position::Position;
use crate::Result;

/// All databases at one moment, by name.
pub(crate) type Versions = BTreeMap<Bytes, Version>;

const AGE_MAGIC: &[u8] = b"age-encryption.org/";

/// Who can read each part of a tick. Both are empty without encryption.
#[derive(Default)]
pub(crate) struct Keys {
    pub(crate) pages: Vec<Recipient>,
    pub(crate) hashes: Vec<Recipient>,
}

/// What the writer knows of the state before a tick.
pub(crate) enum Before<'a> {
    Pages(&'a Versions),
    Hashes(&'a Hashes),
}

impl Before<'_> {
    pub(crate) fn ids(&self) -> Vec<(Bytes, VersionId)> {
        match self {
            Before::Pages(versions) => ids(versions),
            Before::Hashes(all) => all
                .0
                .iter()
                .map(|(name, (id, _))| (name.clone(), *id))
                .collect(),
        }
    }

    /// Returns the numbers of the pages that differ in `new`, and the version that has their dictionaries.
    fn differences(&self, database: &[u8], new: &Version) -> (Vec<u32>, Option<&Version>) {
        match self {
            Before::Pages(versions) => {
                let old = versions.get(database);
                let mut numbers = candidates(old, new);
                let hash = |version: &Version, number| version.page_hash(PageNo(number));
                numbers.retain(|no| old.map_or(0, |old| hash(old, *no)) != hash(new, *no));
                (numbers, old)
            }
            Before::Hashes(all) => {
                let old = all.0.get(database).map_or(&[][..], |(_, hashes)| hashes);
                let old = |number: u32| old.get(number as usize - 1).copied().unwrap_or(0);
                let differs = |number: &u32| old(*number) != new.page_hash(PageNo(*number));
                ((1..=new.page_count()).filter(differs).collect(), None)
            }
        }
    }
}

fn head(position: &Position) -> TickHead {
    TickHead {
        stream: position.run.stream ^ u64::from(position.run.id),
        number: position.number,
        time: position.time.millis(),
    }
}

fn id(version: &Version) -> VersionId {
    VersionId {
        fingerprint: version.fingerprint(),
        page_count: version.page_count(),
    }
}

/// Returns what [`id`] returns for a version with this content.
pub(crate) fn id_of_file(file: &File) -> io::Result<VersionId> {
    let page_count = (file.metadata()?.len() / PAGE_SIZE as u64) as u32;
    let mut reader = BufReader::with_capacity(1 << 20, file);
    let (mut page, mut sum) = (*ZEROS, 0u64);
    for number in 1..=page_count {
        reader.read_exact(&mut page)?;
        if page != *ZEROS {
            sum = sum.wrapping_add(xxh3_64_with_seed(&page, number.into()));
        }
    }
    Ok(VersionId {
        fingerprint: sum % (1 << 56),
        page_count,
    })
}

pub(crate) fn ids(versions: &Versions) -> Vec<(Bytes, VersionId)> {
    versions
        .iter()
        .map(|(name, version)| (name.clone(), id(version)))
        .collect()
}

/// Returns the tick that turns `old` into `new`, or an error as soon as `out` has no room for it.
pub(crate) fn encode(
    position: &Position,
    old: &Before<'_>,
    new: &Versions,
    keys: &Keys,
    mut out: Builder<'_>,
) -> io::Result<Object> {
    let mut databases: BTreeMap<_, _> = new.keys().map(|name| (name.clone(), ABSENT)).collect();
    databases.extend(old.ids());
    // The hashes come first in the object. Once they are there, the pages can be written straight to their place.
    let (mut hashes, mut changes) = (Vec::new(), Vec::new());
    head(position).encode(&mut hashes);
    for (database, &before) in &databases {
        let new = new.get(database);
        let change = ChangeHead {
            database,
            before,
            after: new.map_or(ABSENT, id),
        };
        if change.before == change.after {
            continue;
        }
        change.encode(&mut hashes);
        let (numbers, old) = new
            .map(|it| old.differences(database, it))
            .unwrap_or_default();
        if let Some(version) = new {
            for &number in &numbers {
                encode_hash(&mut hashes, version, number);
                out.check_size(hashes.len())?;
            }
        }
        tick::encode_end_of_change(&mut hashes);
        changes.push((change, old, new, numbers));
    }
    out.write_all(&begin(keys, move |out| out.write_all(&hashes))?)?;
    encrypt(&keys.pages, &mut out, |out| {
        let (mut piece, mut buffer) = (Vec::new(), [0; page_delta::MAX_SIZE]);
        head(position).encode(&mut piece);
        for (change, old, new, numbers) in changes {
            change.encode(&mut piece);
            let (mut old, mut new) = (
                page_reader(change.database, old),
                page_reader(change.database, new),
            );
            for number in numbers {
                let delta = page_delta::encode(old(number)?, new(number)?, &mut buffer);
                tick::encode_page(&mut piece, number, delta);
                out.write_all(&piece)?;
                piece.clear();
            }
            tick::encode_end_of_change(&mut piece);
        }
        out.write_all(&piece)
    })?;
    out.finish()
}

/// Returns a tick that creates all databases, without its pages.
pub(crate) fn encode_hash_list(
    position: &Position,
    versions: &Versions,
    keys: &Keys,
) -> Result<Bytes> {
    // The list takes 0.34 % of the data, so it is built in place.
    let write_hashes = |out: &mut dyn Write| {
        let mut piece = Vec::new();
        head(position).encode(&mut piece);
        for (database, version) in versions {
            let change = ChangeHead {
                database,
                before: ABSENT,
                after: id(version),
            };
            change.encode(&mut piece);
            for number in 1..=version.page_count() {
                encode_hash(&mut piece, version, number);
                out.write_all(&piece)?;
                piece.clear();
            }
            tick::encode_end_of_change(&mut piece);
        }
        out.write_all(&piece)
    };
    let mut list = begin(keys, write_hashes)?;
    encrypt(&keys.pages, &mut list, |_| Ok(()))?;
    Ok(with_checksum(list))
}

fn encode_hash(out: &mut Vec<u8>, version: &Version, number: u32) {
    tick::encode_page(
        out,
        number,
        &version.page_hash(PageNo(number)).to_le_bytes(),
    );
}

/// Returns the beginning of an object, up to its pages.
fn begin(
    keys: &Keys,
    write_hashes: impl FnOnce(&mut dyn Write) -> io::Result<()>,
) -> io::Result<Vec<u8>> {
    let mut out = Vec::new();
    tick::encode_hashes(&mut out, &[]);
    encrypt(&keys.hashes, &mut out, write_hashes)?;
    tick::end_hashes(&mut out);
    Ok(out)
}

fn with_checksum(mut body: Vec<u8>) -> Bytes {
    let checksum = digest(&SHA256, &body);
    body.extend_from_slice(checksum.as_ref());
    body.into_boxed_slice().into()
}

/// Verifies the checksum of a tick that is read part by part, and keeps only its hashes. A writer has no use for the pages
/// of a stored tick, and may not have the memory for them.
pub(crate) struct WithoutPages {
    /// How many bytes are yet to come before the checksum.
    left: u64,
    digest: Context,
    kept: Vec<u8>,
    checksum: Vec<u8>,
}

impl WithoutPages {
    pub(crate) fn new(size: u64) -> WithoutPages {
        WithoutPages {
            left: size.saturating_sub(SHA256_OUTPUT_LEN as u64),
            digest: Context::new(&SHA256),
            kept: Vec::new(),
            checksum: Vec::new(),
        }
    }

    pub(crate) fn feed(&mut self, part: &[u8]) {
        let (body, rest) = part.split_at(self.left.min(part.len() as u64) as usize);
        self.left -= body.len() as u64;
        self.digest.update(body);
        let end = |kept: &[u8]| tick::start_of_pages(kept).unwrap_or(usize::MAX);
        if self.kept.len() < end(&self.kept) {
            self.kept.extend_from_slice(body);
            self.kept.truncate(end(&self.kept));
        }
        self.checksum.extend_from_slice(rest);
        self.checksum.truncate(SHA256_OUTPUT_LEN + 1);
    }

    /// Returns an object for [`apply_hashes`] or [`check_hashes`]. It is empty if the tick was damaged.
    pub(crate) fn finish(self) -> Bytes {
        if self.digest.finish().as_ref() != self.checksum {
            return Bytes::new();
        }
        with_checksum(self.kept)
    }
}

/// Returns a function that gives the content of a page, or zeros if there is none.
fn page_reader<'a>(
    name: &[u8],
    version: Option<&'a Version>,
) -> impl FnMut(u32) -> io::Result<&'a [u8; PAGE_SIZE]> {
    let mut read_ahead = ReadAhead::default();
    move |number| {
        let Some(version) = version else {
            return Ok(ZEROS);
        };
        read_ahead.record(version, PageNo(number));
        Ok(version
            .read(name, PageNo(number))?
            .map_or(ZEROS, |page| page.bytes()))
    }
}

/// Returns the pages of `new` that may differ from those of `old`, in order.
fn candidates(old: Option<&Version>, new: &Version) -> Vec<u32> {
    let Some(old) = old else {
        return (1..=new.page_count()).collect();
    };
    // Only the first list has appended pages, and only the second those that were cut off and are now holes. Neither
    // has page 1 if just its counters have changed.
    let lists = [new.changes_to(old), old.changes_to(new), vec![PageNo(1)]];
    let mut numbers: Vec<u32> = lists.iter().flatten().map(|number| number.0).collect();
    numbers.retain(|number| *number <= new.page_count());
    numbers.sort();
    numbers.dedup();
    numbers
}

/// Verifies that an object is the tick at this position, and passes on its changes.
pub(crate) fn visit_changes(
    position: &Position,
    object: &[u8],
    keys: &Identities,
    visit: impl FnMut(&Change<'_>) -> Result<()>,
) -> Result<()> {
    let pages = decrypt(parts(object)?.pages, keys)?;
    changes(position, &pages)?.iter().try_for_each(visit)
}

/// Verifies that an object is the tick or hash list at this position, and applies its hashes.
pub(crate) fn apply_hashes(
    position: &Position,
    object: &[u8],
    key: &Identities,
    to: &mut Hashes,
) -> Result<()> {
    let hashes = decrypt(parts(object)?.hashes, key);
    let hashes = hashes.map_err(|_| "its hashes are encrypted with another key")?;
    let (found, mut changes) = Changes::decode(&hashes)?;
    check_head(position, found)?;
    while let Some(change) = changes.next_change()? {
        to.apply(change, &mut changes)?;
    }
    Ok(())
}

/// Verifies a tick as far as that is possible without a key.
pub(crate) fn check(position: &Position, object: &[u8]) -> Result<()> {
    let pages = parts(object)?.pages;
    if !pages.starts_with(AGE_MAGIC) {
        changes(position, pages)?;
    }
    Ok(())
}

/// Like [`check`], for a tick that was read [`WithoutPages`].
pub(crate) fn check_hashes(position: &Position, object: &[u8]) -> Result<()> {
    match parts(object)?.hashes {
        // The first format has only pages, which are therefore kept.
        [] => check(position, object),
        hashes if hashes.starts_with(AGE_MAGIC) => Ok(()),
        hashes => check_head(position, Changes::decode(hashes)?.0),
    }
}

fn parts(object: &[u8]) -> Result<Parts<'_>> {
    let parts = object.split_last_chunk::<SHA256_OUTPUT_LEN>();
    let Some((body, _)) = parts.filter(|(body, sum)| digest(&SHA256, body).as_ref() == *sum) else {
        bail!("it is truncated or corrupt");
    };
    Ok(Parts::decode(body)
        .map_err(|error| format!("it may need a later release of dq-server ({error})"))?)
}

fn decrypt<'a>(part: &'a [u8], keys: &Identities) -> Result<Cow<'a, [u8]>> {
    if !part.starts_with(AGE_MAGIC) {
        return Ok(part.into());
    }
    let mut plain = Vec::new();
    keys.decrypt(part)?.read_to_end(&mut plain)?;
    Ok(plain.into())
}

fn changes<'a>(position: &Position, part: &'a [u8]) -> Result<Vec<Change<'a>>> {
    let tick = Tick::decode(part)?;
    check_head(position, tick.head)?;
    Ok(tick.changes)
}

fn check_head(position: &Position, found: TickHead) -> Result<()> {
    if found != head(position) {
        bail!("it holds the changes of another time or stream");
    }
    Ok(())
}

/// Applies a change to a file that holds the version before it.
pub(crate) fn apply(position: &Position, change: &Change<'_>, file: &File) -> io::Result<()> {
    let bytes = |pages: u32| u64::from(pages) * PAGE_SIZE as u64;
    file.set_len(bytes(change.head.after.page_count))?;
    let is_bridge = position.number == position.run.first;
    let (mut old, mut new) = (*ZEROS, *ZEROS);
    for (number, compressed) in &change.pages {
        if !is_bridge {
            file.read_exact_at(&mut old, bytes(number - 1))?;
        }
        if page_delta::decode(&old, compressed, &mut new).is_err() {
            let why = format!("the change of page {number} is corrupt");
            return Err(io::Error::new(io::ErrorKind::InvalidData, why));
        }
        file.write_all_at(&new, bytes(number - 1))?;
    }
    Ok(())
}

#[cfg(test)]
mod tests {
    use std::io::Seek;

    use dq_vfs::Page;

    use super::*;
    use crate::format::object::Room;
    use crate::format::position::Run;
    use crate::format::time::Time;

    fn encode_within(
        position: &Position,
        old: &Before<'_>,
        new: &Versions,
        total: usize,
    ) -> Option<Bytes> {
        let room = Room {
            total,
            memory: total,
            memory_max: total,
        };
        let object = encode(
            position,
            old,
            new,
            &Keys::default(),
            Builder::new(room, None),
        )
        .ok()?;
        object.read(0..object.size).ok()
    }

    fn without_pages(object: &[u8]) -> Bytes {
        let mut reader = WithoutPages::new(object.len() as u64);
        object.chunks(5).for_each(|part| reader.feed(part));
        reader.finish()
    }

    fn position(number: u64) -> Position {
        Position {
            run: Run::default(),
            index: 0,
            number,
            time: Time::parse("2026-12-29T14:03:07Z").expect("a time"),
        }
    }

    fn only(version: &Version) -> Versions {
        Versions::from([("app".into(), version.clone())])
    }

    fn filled(number: u32, byte: u8) -> (PageNo, Page) {
        (PageNo(number), Page::copy_from(&[byte; PAGE_SIZE]))
    }

    #[test]
    fn ticks_and_bridges_reproduce_growth_counters_holes_and_deletion() {
        let created = Version::empty(1).successor(2, &[filled(2, 2), filled(3, 3)], 3);
        let mut first = *created.page(PageNo(1)).expect("a page").bytes();
        first[27] += 1;
        let counted = (PageNo(1), Page::copy_from(&first));
        let grown = created.successor(3, &[counted, filled(4, 4)], 4);
        let with_holes = grown.successor(4, &[], 2).successor(5, &[filled(5, 5)], 5);
        let shrunk = with_holes.successor(6, &[], 2);
        let states = [created, grown, with_holes, shrunk].map(|version| only(&version));
        let none = Identities::default();
        for position in [position(0), position(1)] {
            let (mut file, mut old) = (tempfile::tempfile().expect("a file"), Versions::new());
            let mut hashes = Hashes::default();
            for new in states.iter().cloned().chain([Versions::new()]) {
                let before =
                    &[Before::Hashes(&hashes), Before::Pages(&old)][position.number as usize];
                let within = |limit| encode_within(&position, before, &new, limit);
                let object = within(usize::MAX).expect("it fits");
                assert_eq!(within(object.len() - 1), None);
                visit_changes(&position, &object, &none, |it| {
                    Ok(apply(&position, it, &file)?)
                })
                .expect("applied");
                let short = without_pages(&object);
                assert!(short.len() < object.len());
                apply_hashes(&position, &short, &none, &mut hashes).expect("applied");
                assert!(hashes.match_fingerprints());
                file.rewind().expect("rewound");
                let wanted = new.values().next().map_or(ABSENT, id);
                assert_eq!(id_of_file(&file).expect("readable"), wanted);
                old = new;
            }
        }
    }

    #[test]
    fn truncated_changed_and_foreign_ticks_are_refused() {
        let new = only(&Version::empty(1));
        let object = encode_within(
            &position(1),
            &Before::Pages(&Versions::new()),
            &new,
            usize::MAX,
        );
        let object = object.expect("it fits");
        let decode = |position: &Position, object: &[u8]| {
            visit_changes(position, object, &Identities::default(), |_| Ok(()))
        };
        assert!(decode(&position(1), &object).is_ok());
        assert!(decode(&position(2), &object).is_err());
        let skim = |number, object: &[u8]| check_hashes(&position(number), &without_pages(object));
        assert!(skim(1, &object).is_ok() && skim(2, &object).is_err());
        for at in 0..object.len() {
            let mut changed = object.to_vec();
            changed[at] ^= 1;
            assert!(decode(&position(1), &changed).is_err(), "{at}");
            assert!(
                skim(1, &changed).is_err() && skim(1, &object[..at]).is_err(),
                "{at}"
            );
            assert!(decode(&position(1), &object[..at]).is_err(), "{at}");
        }
    }
}
