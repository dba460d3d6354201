//! Writes and loads a checkpoint's file: the list of its pages, in the format of [`dq_wire::disk::checkpoint`].

use std::collections::HashSet;
use std::io::{self, BufReader, Read};
use std::iter;
use std::path::PathBuf;

use bytes::Bytes;
use dq_raft::disk::{Cause, Disk, Operation};
use dq_raft::{
    Compression, DiskError, SnapshotError, SnapshotMeta, SnapshotReader, SnapshotWriter,
};
use dq_vfs::{PAGE_SIZE, PageFile, PageNo, Version};
use dq_wire::disk::checkpoint::{ENTRY_SIZE, FORMAT, StoredPage, decode_entry, encode_entry};
use dq_wire::disk::names::{FileName, PAGE_FILE, SnapshotName};
use nix::errno::Errno;

use super::{Checkpoint, Verifier};
use crate::io::disk::snapshot::{head_of, invalid, read_head};

/// Why a page file cannot be used.
#[derive(Debug)]
pub(super) enum Fault {
    TooShort,
    /// The seal and this page do not match their hashes.
    Foreign(Bytes, PageNo),
    /// The seal cannot be read, with this error number, and the pages do not vouch for the file.
    Unreadable(i32),
    Io(io::ErrorKind, Option<i32>),
}

impl From<&io::Error> for Fault {
    fn from(error: &io::Error) -> Fault {
        Fault::Io(error.kind(), error.raw_os_error())
    }
}

impl Fault {
    pub(super) fn unreadable(error: &io::Error) -> Fault {
        error
            .raw_os_error()
            .map_or(Fault::TooShort, Fault::Unreadable)
    }

    /// Only a fault of the content is corruption. Lack of memory, of permission or of `mmap` is not.
    pub(super) fn error(self, name: SnapshotName) -> SnapshotError {
        let why = match self {
            Fault::TooShort => "is too short".to_owned(),
            Fault::Foreign(database, page_no) => format!(
                "is damaged, or from another copy of the directory: neither its seal nor page {page_no} of database {:?} \
                 matches its hash",
                String::from_utf8_lossy(&database)
            ),
            Fault::Unreadable(code) => {
                return DiskError::new(Operation::Read, PAGE_FILE, Cause::Os(code)).into();
            }
            Fault::Io(io::ErrorKind::NotFound, _) => "is missing".to_owned(),
            Fault::Io(_, code) => {
                let cause = Cause::Os(code.unwrap_or(Errno::ENOTSUP as i32));
                return DiskError::new(Operation::Open, PAGE_FILE, cause).into();
            }
        };
        let list = FileName::Snapshot(name);
        SnapshotError::Corrupt {
            file: PAGE_FILE.to_owned(),
            detail: format!("{PAGE_FILE}, which holds the data of {list}, {why}"),
        }
    }
}

/// The entries of a database's pages.
pub(super) type Entries<'a> = &'a mut dyn Iterator<Item = Option<StoredPage>>;

/// Who opens the page file.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(crate) enum Opener {
    Node,
    /// Something that only reads, and refuses what a node would.
    Tool,
    /// Something that only reads, and takes whatever is left.
    Salvage,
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

/// Loads a checkpoint. Of the page file, it reads only the seal and the first page of each database, unless the seal is
/// damaged.
pub(crate) fn load<D: Disk>(
    disk: &D,
    name: SnapshotName,
    opener: Opener,
) -> Result<Checkpoint, SnapshotError> {
    let open = |path: PathBuf| match opener {
        Opener::Node => PageFile::open(&path),
        Opener::Tool | Opener::Salvage => PageFile::open_to_read(&path),
    };
    let file = page_file_path(disk).and_then(open);
    let (mut seal, mut databases) = (None, Vec::new());
    read(disk, name, |database, entries| {
        let file = file.as_ref()?;
        let version = match opener {
            Opener::Node | Opener::Tool => file.load(entries).ok_or(Fault::TooShort)?,
            Opener::Salvage => file.salvage(entries),
        };
        match database {
            Some(database) => databases.push((database.clone(), version)),
            None => seal = Some((file.clone(), version)),
        }
        Ok(())
    })?;
    let (file, seal) = seal.expect("the list begins with the seal");
    let checkpoint = Checkpoint {
        file,
        seal,
        databases,
    };
    if !checkpoint.seal.is_intact(PageNo(1)) {
        // The seal can be damaged like any other slot, and then the pages have to vouch for the file. A salvage lists those
        // that do not match, so one that does is enough for it.
        let has_match = |(_, version): &(Bytes, Version)| {
            let mut numbers = (1..=version.page_count()).map(PageNo);
            numbers.any(|no| version.page_hash(no) != 0 && version.is_intact(no))
        };
        if opener != Opener::Salvage || !checkpoint.databases.iter().any(has_match) {
            Verifier::default().verify(disk, name)?;
        }
    }
    if opener == Opener::Node {
        // The directory may just have been copied here.
        disk.sync_data(&disk.open(PAGE_FILE)?)?;
        for (database, version) in &checkpoint.databases {
            if !version.is_intact(PageNo(1)) {
                version.report_damage(database, PageNo(1), true);
            }
        }
    }
    Ok(checkpoint)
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
pub(super) fn read<D: Disk>(
    disk: &D,
    name: SnapshotName,
    mut visit: impl FnMut(Option<&Bytes>, Entries<'_>) -> Result<(), Fault>,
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
    fault.map_or(Ok(()), |fault| Err(fault.error(name)))
}

pub(super) fn page_file_path<D: Disk>(disk: &D) -> io::Result<PathBuf> {
    let directory = disk.directory().ok_or(io::ErrorKind::Unsupported)?;
    Ok(directory.join(PAGE_FILE))
}
