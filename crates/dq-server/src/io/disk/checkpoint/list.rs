//! Writes, loads and verifies a checkpoint's file: the list of its pages, in the format of [`dq_wire::disk::checkpoint`].

use std::collections::HashSet;
use std::fs::File;
use std::io::{self, BufReader, Read};
use std::os::unix::fs::FileExt;
use std::path::PathBuf;
use std::{fmt, iter};

use bytes::Bytes;
use dq_raft::disk::Disk;
use dq_raft::{Compression, SnapshotError, SnapshotMeta, SnapshotReader, SnapshotWriter};
use dq_vfs::{PAGE_SIZE, PageFile, PageNo, Version};
use dq_wire::disk::checkpoint::{ENTRY_SIZE, FORMAT, StoredPage, decode_entry, encode_entry};
use dq_wire::disk::names::{FileName, PAGE_FILE, SnapshotName};

use super::Checkpoint;
use crate::io::disk::snapshot::{PageCounts, head_of, invalid, read_head};

/// How many pages [`verify`] sorts by slot at a time, and how many it reads with one call.
const SORTED_PAGES: usize = 1 << 16;
const READ_PAGES: usize = 64;

const TOO_SHORT: &str = "is too short";

/// The entries of a database's pages.
type Entries<'a> = &'a mut dyn Iterator<Item = Option<StoredPage>>;

/// Whether the page file is opened by its node, or by something that only reads.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(crate) enum Opener {
    Node,
    Tool,
}

/// Creates the temporary file for a checkpoint of these databases. It is always compressed, for the sake of the checksum.
pub(super) fn create<D: Disk>(
    disk: &D,
    meta: SnapshotMeta,
    databases: &[(Bytes, Version)],
) -> io::Result<SnapshotWriter<D>> {
    let size_of = |(name, version): &(Bytes, Version)| {
        head_of(name, version).len() + version.page_count() as usize * ENTRY_SIZE
    };
    let size = 2 * FORMAT.len() + ENTRY_SIZE + databases.iter().map(size_of).sum::<usize>();
    SnapshotWriter::create(disk.clone(), meta, size as u64, Compression::Lz4)
        .map_err(io::Error::other)
}

pub(super) fn write<D: Disk>(
    mut list: SnapshotWriter<D>,
    checkpoint: &Checkpoint,
) -> Result<SnapshotMeta, SnapshotError> {
    let count = checkpoint.databases.len() as u64;
    let seal = ([FORMAT, count.to_le_bytes()].concat(), &checkpoint.seal);
    let databases = checkpoint.databases.iter();
    let databases = databases.map(|(name, version)| (head_of(name, version), version));
    for (head, version) in iter::once(seal).chain(databases) {
        list.write(&head)?;
        for page in checkpoint.file.list(version) {
            list.write(&encode_entry(page))?;
        }
    }
    list.finish()
}

/// Returns whether a snapshot is a checkpoint. One that cannot be read is not.
pub fn is_checkpoint<D: Disk>(disk: &D, name: SnapshotName) -> bool {
    let mut format = [0; FORMAT.len()];
    let reader = SnapshotReader::open_named(disk, name);
    reader.is_ok_and(|mut it| it.read_exact(&mut format).is_ok()) && format == FORMAT
}

/// Loads a checkpoint. Of the page file, it reads only the seal and the first page of each database.
pub(crate) fn load<D: Disk>(
    disk: &D,
    name: SnapshotName,
    opener: Opener,
) -> Result<Checkpoint, SnapshotError> {
    let open = |path: PathBuf| match opener {
        Opener::Node => PageFile::open(&path),
        Opener::Tool => PageFile::open_to_read(&path),
    };
    let file = page_file_path(disk).and_then(open);
    let (mut seal, mut databases) = (None, Vec::new());
    read(disk, name, |database, entries| {
        let file = file.as_ref().map_err(unreadable)?;
        let version = file.load(entries).ok_or(TOO_SHORT)?;
        if !version.is_intact(PageNo(1)) {
            return Err(mismatch(database, 1));
        }
        match database {
            Some(database) => databases.push((database.clone(), version)),
            None => seal = Some((file.clone(), version)),
        }
        Ok(())
    })?;
    let (file, seal) = seal.expect("the list begins with the seal");
    if opener == Opener::Node {
        // The directory may just have been copied here.
        disk.sync_data(&disk.open(PAGE_FILE)?)?;
    }
    Ok(Checkpoint {
        file,
        seal,
        databases,
    })
}

/// Checks every page of a checkpoint against its hash, and returns the sizes of the databases. The page file is not mapped,
/// because a running node may shorten it.
pub(crate) fn verify<D: Disk>(disk: &D, name: SnapshotName) -> Result<PageCounts, SnapshotError> {
    let file = page_file_path(disk).and_then(File::open);
    let (mut counts, mut buffer) = (PageCounts::new(), vec![[0; PAGE_SIZE]; READ_PAGES]);
    read(disk, name, |database, entries| {
        let file = file.as_ref().map_err(unreadable)?;
        let mut count = 0;
        let mut pages = entries.filter_map(|page| {
            count += 1;
            Some((count, page?))
        });
        loop {
            let mut batch = Vec::from_iter(pages.by_ref().take(SORTED_PAGES));
            if batch.is_empty() {
                break;
            }
            batch.sort_unstable_by_key(|(_, page)| page.slot);
            let runs = batch.chunk_by(|(_, one), (_, next)| one.slot + 1 == next.slot);
            for run in runs.flat_map(|run| run.chunks(READ_PAGES)) {
                let offset = u64::from(run[0].1.slot) * PAGE_SIZE as u64;
                let contents = &mut buffer[..run.len()];
                let was_read = file.read_exact_at(contents.as_flattened_mut(), offset);
                was_read.map_err(|error| unreadable(&error))?;
                for ((number, page), content) in run.iter().zip(contents) {
                    if Version::hash_of(PageNo(*number), content) != page.hash {
                        return Err(mismatch(database, *number));
                    }
                }
            }
        }
        counts.extend(database.map(|name| (name.clone(), count.into())));
        Ok(())
    })?;
    Ok(counts)
}

/// Returns the slots that a snapshot names, if it is a checkpoint whose page file is in place.
pub(super) fn slots<D: Disk>(disk: &D, name: SnapshotName) -> Option<Vec<u32>> {
    load(disk, name, Opener::Tool).ok()?;
    let mut slots = Vec::new();
    let listed = read(disk, name, |_, entries| {
        slots.extend(entries.flatten().map(|page| page.slot));
        Ok(())
    });
    listed.ok().map(|()| slots)
}

/// Passes the seal's entry to `visit`, and then those of each database with its name. `visit` may find fault with the page
/// file. That is reported only if the list turns out to be intact, since its checksum is at the end.
fn read<D: Disk>(
    disk: &D,
    name: SnapshotName,
    mut visit: impl FnMut(Option<&Bytes>, Entries<'_>) -> Result<(), String>,
) -> Result<(), SnapshotError> {
    let mut reader = SnapshotReader::open_named(disk, name)?;
    let mut stream = BufReader::new(&mut reader);
    let mut fault = None;
    let mut section = |stream: &mut BufReader<_>, database: Option<&Bytes>, count: u32| {
        let mut failure = Ok(());
        let mut entries = (0..count).map_while(|_| {
            let mut entry = [0; ENTRY_SIZE];
            if failure.is_ok() {
                failure = stream.read_exact(&mut entry);
            }
            failure.is_ok().then(|| decode_entry(entry))
        });
        if fault.is_none() {
            fault = visit(database, &mut entries).err();
        }
        entries.for_each(drop);
        failure
    };
    let mut read_all = || {
        let mut head = [[0; FORMAT.len()]; 2];
        stream.read_exact(head.as_flattened_mut())?;
        if head[0] != FORMAT {
            return Err(invalid("not a checkpoint"));
        }
        section(&mut stream, None, 1)?;
        let mut names = HashSet::new();
        for _ in 0..u64::from_le_bytes(head[1]) {
            let (database, size, _) = read_head(&mut stream)?;
            let count = u32::try_from(size / PAGE_SIZE as u64).map_err(invalid)?;
            section(&mut stream, Some(&database), count)?;
            if !names.insert(database) {
                return Err(invalid("a database name occurs twice"));
            }
        }
        io::copy(&mut stream, &mut io::sink())
    };
    read_all().map_err(|error| reader.damage(&error))?;
    fault.map_or(Ok(()), |why| {
        Err(SnapshotError::Corrupt {
            file: PAGE_FILE.to_owned(),
            detail: format!(
                "{PAGE_FILE}, which holds the data of {}, {why}",
                FileName::Snapshot(name)
            ),
        })
    })
}

pub(super) fn page_file_path<D: Disk>(disk: &D) -> io::Result<PathBuf> {
    let directory = disk.directory().ok_or(io::ErrorKind::Unsupported)?;
    Ok(directory.join(PAGE_FILE))
}

fn unreadable(error: &io::Error) -> String {
    match error.kind() {
        io::ErrorKind::NotFound => "is missing".to_owned(),
        io::ErrorKind::UnexpectedEof => TOO_SHORT.to_owned(),
        _ => format!("cannot be read: {error}"),
    }
}

fn mismatch(database: Option<&Bytes>, page_no: impl fmt::Display) -> String {
    let why = "is damaged, or from another copy of the directory";
    match database.map(|name| String::from_utf8_lossy(name)) {
        Some(name) => format!("{why}: page {page_no} of database {name:?} does not match its hash"),
        None => why.to_owned(),
    }
}
