//! Serialises databases into snapshot files and loads them back. The functions that read a file also accept a
//! [checkpoint](super::checkpoint).

use std::borrow::Cow;
use std::collections::{BTreeMap, HashSet};
use std::io::{self, Read};
use std::iter;

use bytes::Bytes;
use dq_raft::disk::Disk;
use dq_raft::log::writer::SnapshotSpace;
use dq_raft::{Compression, SnapshotError, SnapshotMeta, SnapshotReader, SnapshotWriter};
use dq_vfs::{DamagedPage, PAGE_SIZE, Page, PageNo, Version};
use dq_wire::DecodeError;
use dq_wire::disk::fsm_snapshot::{
    DatabaseHead, NAME_SIZE_MAX, WalFrames, decode_database_head, decode_snapshot_head,
    encode_database_head, encode_snapshot_head,
};
use dq_wire::disk::names::{PAGE_FILE, SnapshotName};

pub use super::checkpoint::list::is_checkpoint;
use super::checkpoint::list::{self, Opener};
use super::checkpoint::{Verifier, name_of};
use crate::node::databases::apply::{Databases, data_bytes};

/// Writes databases as a snapshot under temporary names, buffering only a few pages at a time. Returns `None` if the
/// log has reclaimed the space, or the node has abandoned the snapshot.
///
/// # Errors
/// The disk failed, or a page is damaged.
pub fn write_snapshot<D: Disk>(
    disk: &D,
    meta: SnapshotMeta,
    databases: &[(Bytes, Version)],
    compression: Compression,
    space: &SnapshotSpace,
) -> Result<Option<SnapshotMeta>, SnapshotError> {
    let mut writer =
        SnapshotWriter::create(disk.clone(), meta, image_size(databases), compression)?;
    for part in image(databases) {
        if space.is_reclaimed() || space.is_abandoned() {
            writer.abort();
            return Ok(None);
        }
        match part {
            Ok(part) => writer.write(&part)?,
            Err(page) => {
                writer.abort();
                let (file, detail) = (PAGE_FILE.to_owned(), page.to_string());
                return Err(SnapshotError::Corrupt { file, detail });
            }
        }
    }
    writer.finish().map(Some)
}

/// Returns the data of a snapshot that contains its pages, in parts.
pub fn image(
    databases: &[(Bytes, Version)],
) -> impl Iterator<Item = Result<Cow<'_, [u8]>, DamagedPage>> {
    let parts = databases.iter().flat_map(|(name, version)| {
        let pages = version
            .scan(name)
            .map(|page| Ok(Cow::Borrowed(page?.as_ref())));
        iter::once(Ok(head_of(name, version).into())).chain(pages)
    });
    iter::once(Ok(snapshot_head(databases).into())).chain(parts)
}

/// Returns the size of that data in bytes.
pub fn image_size(databases: &[(Bytes, Version)]) -> u64 {
    let heads = databases.iter().map(|(name, it)| head_of(name, it).len());
    (snapshot_head(databases).len() + heads.sum::<usize>()) as u64 + data_bytes(databases)
}

fn snapshot_head(databases: &[(Bytes, Version)]) -> Vec<u8> {
    let mut head = Vec::new();
    encode_snapshot_head(&mut head, databases.len() as u64);
    head
}

pub(super) fn head_of(name: &[u8], version: &Version) -> Vec<u8> {
    // The WAL section stays empty, because some releases of C dqlite require that.
    database_head(name, u64::from(version.page_count()) * PAGE_SIZE as u64, 0)
}

fn database_head(name: &[u8], main_size: u64, wal_size: u64) -> Vec<u8> {
    let head = DatabaseHead {
        name,
        main_size,
        wal_size,
    };
    let mut bytes = Vec::new();
    encode_database_head(&mut bytes, &head);
    bytes
}

/// Loads the databases from a decompressed snapshot stream. Each page is checked once, while it is in memory. All
/// versions get the number 1, and the node renumbers them.
///
/// # Errors
/// The stream failed, or the data is corrupt (`InvalidData`).
pub fn read_snapshot(stream: &mut impl Read) -> io::Result<Databases> {
    read_snapshot_with(stream, read_pages)
}

/// Like [`read_snapshot`], but has `read_pages` read each database file.
pub(super) fn read_snapshot_with<R: Read>(
    stream: &mut R,
    mut read_pages: impl FnMut(&mut R, u64) -> io::Result<Version>,
) -> io::Result<Databases> {
    let mut databases = Databases::new();
    let mut names = HashSet::new();
    for _ in 0..read_count(stream)? {
        let (name, main_size, wal_size) = read_head(stream)?;
        let version = read_pages(stream, main_size / PAGE_SIZE as u64)?;
        let version = overlay(version, &read_wal(stream, wal_size)?)?;
        if !names.insert(name.clone()) {
            return Err(invalid("a database name occurs twice"));
        }
        databases.push((name, version));
    }
    // The reader verifies the checksum at the end, so the end has to be reached.
    let mut rest = [0; 4096];
    while stream.read(&mut rest)? > 0 {}
    Ok(databases)
}

/// Reads the databases of a snapshot from its file.
///
/// # Errors
/// The disk failed, or the file is invalid; the error names it.
pub fn load_snapshot<D: Disk>(disk: &D, meta: &SnapshotMeta) -> Result<Databases, SnapshotError> {
    load_snapshot_as(disk, meta, Opener::Tool)
}

pub(crate) fn load_snapshot_as<D: Disk>(
    disk: &D,
    meta: &SnapshotMeta,
    opener: Opener,
) -> Result<Databases, SnapshotError> {
    if is_checkpoint(disk, name_of(meta)) {
        return Ok(list::load(disk, name_of(meta), opener)?.databases);
    }
    let mut reader = SnapshotReader::open(disk, meta)?;
    read_snapshot(&mut reader).map_err(|error| reader.damage(&error))
}

/// Opens a snapshot for sending to a peer.
///
/// Uncompressed data has no checksum, and a compressed file with a corrupt header looks uncompressed. Such data is
/// validated before any of it is sent, because C dqlite accepts anything.
///
/// # Errors
/// The disk failed, or the file is corrupt. The error names the file.
pub fn open_to_send<D: Disk>(
    disk: &D,
    meta: &SnapshotMeta,
) -> Result<SnapshotReader<D>, SnapshotError> {
    let reader = SnapshotReader::open(disk, meta)?;
    if is_checkpoint(disk, name_of(meta)) {
        return Err(reader.damage(&invalid("a checkpoint cannot be sent as it is")));
    }
    if !reader.is_compressed() {
        let mut validator = SnapshotReader::open(disk, meta)?;
        examine(&mut validator).map_err(|error| validator.damage(&error))?;
    }
    Ok(reader)
}

/// Streams a snapshot to `send` in chunks of at most `chunk_size` bytes. Checksums are at the end, so the last chunk
/// is withheld until everything has been read and verified. The peer rejects an incomplete snapshot.
///
/// # Errors
/// The reader or `send` failed.
pub fn hand_on_snapshot(
    reader: &mut impl Read,
    chunk_size: usize,
    mut send: impl FnMut(&[u8]) -> io::Result<()>,
) -> io::Result<()> {
    let (mut chunk, mut held_back) = (vec![0; chunk_size], Vec::new());
    loop {
        let count = match reader.read(&mut chunk) {
            Err(error) if error.kind() == io::ErrorKind::Interrupted => continue,
            read => read?,
        };
        if !held_back.is_empty() {
            send(&held_back)?;
        }
        if count == 0 {
            return Ok(());
        }
        held_back.clear();
        held_back.extend_from_slice(&chunk[..count]);
    }
}

/// Validates a snapshot without loading it into memory.
///
/// # Errors
/// The same as when a node starts from the snapshot, or uses any page of a checkpoint.
pub fn examine_snapshot<D: Disk>(disk: &D, name: SnapshotName) -> Result<(), SnapshotError> {
    page_counts(disk, name).map(drop)
}

/// Like [`examine_snapshot`], but damaged pages, with which a node starts, are returned instead of being an error.
///
/// # Errors
/// The same as when a node starts from the snapshot.
pub fn examine_for_start<D: Disk>(
    disk: &D,
    name: SnapshotName,
) -> Result<Option<SnapshotError>, SnapshotError> {
    if is_checkpoint(disk, name) {
        return Ok(Verifier::default().verify(disk, name)?.damage);
    }
    examine_snapshot(disk, name).map(|()| None)
}

/// Checks a snapshot's own file, which for a checkpoint is the list. An uncompressed one has no checksum, so only its
/// structure is checked.
pub(super) fn verify_file<D: Disk>(disk: &D, name: SnapshotName) -> Result<(), SnapshotError> {
    let mut reader = SnapshotReader::open_named(disk, name)?;
    let verified = if reader.is_compressed() {
        io::copy(&mut reader, &mut io::sink()).map(drop)
    } else {
        examine(&mut reader).map(drop)
    };
    verified.map_err(|error| reader.damage(&error))
}

/// The size of each database in pages, by name.
pub type PageCounts = BTreeMap<Bytes, u64>;

/// Like [`examine_snapshot`], but also returns the sizes of the databases.
///
/// # Errors
/// See [`examine_snapshot`].
pub fn page_counts<D: Disk>(disk: &D, name: SnapshotName) -> Result<PageCounts, SnapshotError> {
    if is_checkpoint(disk, name) {
        let verdict = Verifier::default().verify(disk, name)?;
        return verdict.damage.map_or(Ok(verdict.sizes), Err);
    }
    let mut reader = SnapshotReader::open_named(disk, name)?;
    examine(&mut reader).map_err(|error| reader.damage(&error))
}

fn examine(stream: &mut impl Read) -> io::Result<PageCounts> {
    let mut counts = PageCounts::new();
    for _ in 0..read_count(stream)? {
        let (name, main_size, wal_size) = read_head(stream)?;
        let pages = main_size / PAGE_SIZE as u64 * PAGE_SIZE as u64;
        if io::copy(&mut stream.take(pages), &mut io::sink())? != pages {
            return Err(io::ErrorKind::UnexpectedEof.into());
        }
        let wal = read_wal(stream, wal_size)?;
        let in_wal = WalFrames::decode(&wal).map_err(invalid)?.database_pages();
        counts.insert(name, in_wal.map_or(main_size / PAGE_SIZE as u64, u64::from));
    }
    io::copy(stream, &mut io::sink())?;
    Ok(counts)
}

/// Reads the number of databases.
fn read_count(stream: &mut impl Read) -> io::Result<u64> {
    let mut head = [0; 16];
    stream.read_exact(&mut head)?;
    Ok(decode_snapshot_head(&head).map_err(invalid)?.0)
}

fn read_wal(stream: &mut impl Read, size: u64) -> io::Result<Vec<u8>> {
    let mut wal = Vec::new();
    if stream.take(size).read_to_end(&mut wal)? as u64 != size {
        return Err(io::ErrorKind::UnexpectedEof.into());
    }
    Ok(wal)
}

/// Reads the name of a database and the sizes of its two parts.
pub(super) fn read_head(stream: &mut impl Read) -> io::Result<(Bytes, u64, u64)> {
    // The name has no length prefix, so read until the header is complete.
    let mut head = Vec::new();
    loop {
        match decode_database_head(&head) {
            Ok((found, _)) => {
                let name = Bytes::copy_from_slice(found.name);
                return Ok((name, found.main_size, found.wal_size));
            }
            Err(DecodeError::Incomplete { .. }) if head.len() <= NAME_SIZE_MAX + 24 => {
                let mut word = [0; 8];
                stream.read_exact(&mut word)?;
                head.extend_from_slice(&word);
            }
            Err(error) => return Err(invalid(error)),
        }
    }
}

/// Reads a database file of `count` pages.
///
/// # Errors
/// The stream failed or ended early.
pub fn read_pages(stream: &mut impl Read, count: u64) -> io::Result<Version> {
    /// Pages are read in runs, so that the page file needs few calls.
    const RUN_PAGES: u64 = 64;

    let mut buffer = vec![[0; PAGE_SIZE]; count.min(RUN_PAGES) as usize];
    let mut failure = None;
    let runs = (0..count).step_by(RUN_PAGES as usize).map_while(|first| {
        let run = &mut buffer[..(count - first).min(RUN_PAGES) as usize];
        failure = stream.read_exact(run.as_flattened_mut()).err();
        failure.is_none().then(|| Page::copy_all(run))
    });
    let version = Version::from_pages(1, runs.flatten());
    failure.map_or(Ok(version), Err)
}

/// Applies a WAL, where C dqlite before 1.17 keeps pages that have not been checkpointed.
///
/// # Errors
/// `InvalidData` with the reason.
pub fn overlay(version: Version, wal: &[u8]) -> io::Result<Version> {
    let frames = WalFrames::decode(wal).map_err(invalid)?;
    let Some(count) = frames.database_pages() else {
        return Ok(version);
    };
    // A database only grows by the pages written to it, so a larger size is invalid.
    if count as usize > version.page_count() as usize + frames.pages().len() {
        return Err(invalid("a WAL that is too short for the database's size"));
    }
    let pages = frames.pages();
    let pages: Vec<_> = pages
        .map(|(number, bytes)| (PageNo(number), Page::copy_from(bytes)))
        .collect();
    Ok(version.successor(1, &pages, count))
}

pub(super) fn invalid(error: impl std::fmt::Display) -> io::Error {
    io::Error::new(io::ErrorKind::InvalidData, error.to_string())
}

#[cfg(test)]
mod tests {
    use dq_raft::Payload;
    use dq_raft::testing::sim_disk::SimDisk;
    use dq_vfs::Vfs;
    use dq_wire::{Configuration, Role, Server};

    use super::*;
    use crate::node::databases::apply::change;

    #[test]
    fn bit_flip_never_reaches_a_peer() {
        let name = Bytes::from_static(b"main");
        let pages = (0..3).map(|n| Page::copy_from(&[n * 3; PAGE_SIZE]));
        let version = Version::from_pages(1, pages);
        let servers = vec![Server {
            id: 1,
            address: "a".to_owned(),
            role: Role::Voter,
        }];
        let meta = SnapshotMeta {
            index: 9,
            term: 2,
            timestamp: 1,
            configuration: Configuration::from(servers),
            configuration_index: 1,
        };
        let written = SimDisk::new();
        write_snapshot(
            &written,
            meta.clone(),
            &[(name, version)],
            Compression::Lz4,
            &SnapshotSpace::default(),
        )
        .expect("it is written");
        let whole = &written.files()["tmp-snapshot-2-9-1"];
        let send = |content: Vec<u8>, chunk_size| -> io::Result<Vec<u8>> {
            let disk = SimDisk::with_files([("snapshot-2-9-1", content)]);
            let mut reader = open_to_send(&disk, &meta).map_err(io::Error::other)?;
            let (size, mut sent) = (reader.size() as usize, Vec::new());
            let handed = hand_on_snapshot(&mut reader, chunk_size, |chunk| {
                sent.extend_from_slice(chunk);
                Ok(())
            });
            assert_eq!(handed.is_ok(), sent.len() == size, "of {size}");
            handed?;
            read_snapshot(&mut &sent[..]).expect("what is sent can be read");
            Ok(sent)
        };
        let sent = send(whole.clone(), 4096).expect("it is whole");
        for chunk_size in [1, 5000, 1 << 20] {
            assert!(send(whole.clone(), chunk_size).is_ok_and(|again| again == sent));
        }
        let mut harmless = 0;
        for bit in 0..whole.len() * 8 {
            let mut content = whole.clone();
            content[bit / 8] ^= 1 << (bit % 8);
            match send(content, 4096) {
                // Other bytes may decompress to the same data.
                Ok(same) => {
                    assert!(same == sent, "bit {bit} changes what is sent");
                    harmless += 1;
                }
                Err(error) => {
                    let named = error.to_string().contains("snapshot-2-9-1");
                    assert!(named, "bit {bit}: {error}");
                }
            }
        }
        assert!(
            harmless * 10 < whole.len() * 8,
            "{harmless} are not noticed"
        );
    }

    fn snapshot_of(databases: &[(&[u8], &[u8], &[u8])]) -> Vec<u8> {
        let mut bytes = Vec::new();
        encode_snapshot_head(&mut bytes, databases.len() as u64);
        for (name, main, wal) in databases {
            bytes.extend(database_head(name, main.len() as u64, wal.len() as u64));
            bytes.extend_from_slice(main);
            bytes.extend_from_slice(wal);
        }
        bytes
    }

    #[test]
    fn snapshot_with_corrupt_database_still_loads() {
        let vfs = Vfs::register().expect("SQLite starts");
        let bytes = snapshot_of(&[
            (b"random", &[7; 3 * PAGE_SIZE], b""),
            (b"no pages", b"", b""),
            (b"after", &[0; PAGE_SIZE], b""),
        ]);
        let databases = read_snapshot(&mut &bytes[..]).expect("it is whole");
        let sizes = databases
            .iter()
            .map(|(name, version)| (&name[..], version.page_count()));
        let sizes: Vec<_> = sizes.collect();
        assert_eq!(
            sizes,
            [(&b"random"[..], 3), (b"no pages", 0), (b"after", 1)]
        );
        assert!(databases[0].1.check_schema(&vfs).is_err());
    }

    #[test]
    fn name_limit_is_the_same_for_entries_and_snapshots() {
        for (size, taken) in [
            (504, true),
            (NAME_SIZE_MAX, true),
            (NAME_SIZE_MAX + 1, false),
        ] {
            let name = vec![b'x'; size];
            let mut bytes = dq_wire::encode_frames_header(&name, 0, [1]);
            bytes.extend_from_slice(&[0; PAGE_SIZE]);
            let read = change(&Payload::from(Bytes::from(bytes)));
            assert_eq!(read.is_ok(), taken, "{size} bytes");
            let snapshot = snapshot_of(&[(&name, &[0; PAGE_SIZE], b"")]);
            assert_eq!(read_snapshot(&mut &snapshot[..]).is_ok(), taken);
        }
    }

    #[test]
    fn snapshot_loads_unless_truncated() {
        let main = [[1u8; PAGE_SIZE], [2; PAGE_SIZE]].concat();
        let bytes = snapshot_of(&[(b"one", &main, b""), (b"a longer name", &main[..4096], b"")]);
        let databases = read_snapshot(&mut &bytes[..]).expect("it is whole");
        assert_eq!(databases.len(), 2);
        assert_eq!(databases[0].0, "one");
        let second = databases[0].1.page(PageNo(2)).expect("there are two");
        assert_eq!(second.bytes(), &[2; PAGE_SIZE]);
        assert_eq!(databases[1].1.page_count(), 1);
        for cut in (0..bytes.len()).step_by(8) {
            assert!(read_snapshot(&mut &bytes[..cut]).is_err(), "cut at {cut}");
        }
    }

    #[test]
    fn wal_of_old_snapshots_is_applied() {
        let main = [[1u8; PAGE_SIZE], [2; PAGE_SIZE]].concat();
        let mut wal = vec![0; 32];
        for (number, size, fill) in [(3u32, 0u32, 7u8), (1, 3, 9)] {
            wal.extend_from_slice(&number.to_be_bytes());
            wal.extend_from_slice(&size.to_be_bytes());
            wal.extend_from_slice(&[0; 16]);
            wal.extend_from_slice(&[fill; PAGE_SIZE]);
        }
        let bytes = snapshot_of(&[(b"db", &main, &wal)]);
        let databases = read_snapshot(&mut &bytes[..]).expect("it is whole");
        let pages = databases[0].1.pages();
        let fills: Vec<u8> = pages.map(|page| page.as_ref()[0]).collect();
        assert_eq!(fills, [9, 2, 7]);
    }
}
