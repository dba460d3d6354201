//! Tests of the disk on a real file system.

use std::os::unix::fs::PermissionsExt;

use super::*;

fn disk() -> (tempfile::TempDir, FsDisk) {
    let directory = tempfile::tempdir().unwrap();
    let disk = FsDisk::new(directory.path()).unwrap();
    (directory, disk)
}

#[test]
fn write_handles_more_buffers_than_iov_max() {
    let (_directory, disk) = disk();
    let file = disk.create("f").unwrap();
    let content: Vec<u8> = (0..3000u32).map(|i| i as u8).collect();
    let mut chunks: Vec<IoSlice<'_>> = content.chunks(1).map(IoSlice::new).collect();
    chunks.insert(7, IoSlice::new(&[]));
    chunks.push(IoSlice::new(&[]));
    disk.write_at(&file, 5, &chunks).unwrap();
    let read = disk.read("f", 10_000).unwrap();
    assert_eq!(read[..5], [0; 5]);
    assert_eq!(read[5..], content);
}

#[test]
fn allocation_extends_with_zeros_and_never_shrinks() {
    let (_directory, disk) = disk();
    let file = disk.create("f").unwrap();
    disk.write_at(&file, 0, &[IoSlice::new(b"ab")]).unwrap();
    disk.allocate(&file, 10_000).unwrap();
    assert_eq!(disk.size(&file).unwrap(), 10_000);
    disk.allocate(&file, 10).unwrap();
    let content = disk.read("f", 10_000).unwrap();
    assert_eq!(content.len(), 10_000);
    assert_eq!(&content[..4], b"ab\0\0");
}

#[test]
fn allocation_fallback_writes_zeros() {
    let (_directory, disk) = disk();
    let file = disk.create("f").unwrap();
    write_zeros(&file.file, 0, (1 << 20) + 3).unwrap();
    assert_eq!(disk.size(&file).unwrap(), (1 << 20) + 3);
}

#[test]
fn is_stored_finds_synced_content() {
    let (_directory, disk) = disk();
    let content: Vec<u8> = (0..3_000_001u32).map(|i| (i / 7) as u8).collect();
    let file = disk.create("f").unwrap();
    disk.write_at(&file, 0, &[IoSlice::new(&content)]).unwrap();
    disk.sync_data(&file).unwrap();
    let sizes = [0, 1, 4096, 1 << 20, (1 << 20) + 1, 3_000_001];
    if open_direct(&disk.path().join("f")).is_ok() {
        assert_eq!(sizes.map(|size| disk.is_stored("f", size)), [Some(true); 6]);
        assert_eq!(
            disk.is_stored("f", 3_000_002),
            Some(false),
            "beyond its end"
        );
    } else {
        assert_eq!(disk.is_stored("f", 1), None);
    }
}

#[test]
fn prefix_comparison_detects_differences() {
    let (_directory, disk) = disk();
    let content = vec![1; (1 << 20) + 10];
    let file = |name: &str, content: &[u8]| {
        let file = disk.create(name).unwrap();
        disk.write_at(&file, 0, &[IoSlice::new(content)]).unwrap();
        file.file.try_clone().unwrap()
    };
    let whole = file("whole", &content);
    for at in [0, 4096, content.len() - 1] {
        let mut other = content.clone();
        other[at] = 2;
        let other = file(&at.to_string(), &other);
        assert!(prefixes_equal(&whole, &other, at as u64).unwrap());
        assert!(!prefixes_equal(&whole, &other, content.len() as u64).unwrap());
    }
    let short = file("short", &content[1..]);
    assert!(!prefixes_equal(&whole, &short, content.len() as u64).unwrap());
}

#[test]
fn open_retries_when_out_of_descriptors() {
    let (_directory, disk) = disk();
    for errno in [Errno::EMFILE, Errno::ENFILE] {
        let left = std::cell::Cell::new(3);
        let open = || match left.replace(left.get() - 1) {
            0 => Ok("open"),
            _ => Err(io::Error::from(errno)),
        };
        assert_eq!(disk.open_with_retry(open).unwrap(), "open");
    }
    let refused = disk.open_with_retry(|| Err::<(), _>(io::Error::from(Errno::EACCES)));
    assert_eq!(refused.unwrap_err().kind(), io::ErrorKind::PermissionDenied);
}

#[test]
fn create_is_exclusive_with_mode_0600() {
    let (directory, disk) = disk();
    disk.create("f").unwrap();
    let mode = std::fs::metadata(directory.path().join("f"))
        .unwrap()
        .permissions()
        .mode();
    assert_eq!(mode & 0o777, 0o600);
    let again = disk.create("f").unwrap_err();
    assert_eq!(again.operation, Operation::Create);
    assert_eq!(again.cause, Cause::Os(libc_errno::EEXIST));
}

#[test]
fn lock_is_held_until_dropped() {
    let (_directory, disk) = disk();
    let held = disk.lock("dqlite-lock").unwrap();
    assert!(disk.lock("dqlite-lock").unwrap_err().is_locked());
    drop(held);
    disk.lock("dqlite-lock").unwrap();
}

#[test]
fn list_returns_only_regular_files() {
    let (directory, disk) = disk();
    disk.create("f").unwrap();
    std::fs::create_dir(directory.path().join("d")).unwrap();
    let names: Vec<String> = disk.list().unwrap().into_iter().map(|l| l.name).collect();
    assert_eq!(names, ["f"]);
}

#[test]
fn view_maps_large_files_if_supported() {
    let (_directory, disk) = disk();
    let size = VIEW_SIZE_MIN as usize;
    for (name, size) in [("large", size), ("small", size - 1)] {
        let file = disk.create(name).unwrap();
        disk.write_at(&file, 0, &[IoSlice::new(&vec![1; size])])
            .unwrap();
    }
    let views = disk.with_view(|_, size| Ok(Bytes::from(vec![2; size])));
    let without = disk.with_view(|_, _| Err(io::ErrorKind::Unsupported.into()));
    let first = |disk: &FsDisk, name| disk.view(name, 1 << 30).unwrap()[0];
    assert_eq!((first(&views, "large"), first(&views, "small")), (2, 1));
    assert_eq!((first(&without, "large"), first(&disk, "large")), (1, 1));
    assert!(views.view("large", 100).unwrap_err().is_too_large());
}

#[test]
fn unlocked_view_maps_only_closed_segments() {
    let (_directory, disk) = disk();
    let disk = disk.with_unlocked_view(|_, size| Ok(Bytes::from(vec![2; size])));
    for (name, first) in [("0000000000000001-0000000000000002", 2), ("open-1", 0)] {
        let file = disk.create(name).unwrap();
        disk.truncate(&file, VIEW_SIZE_MIN).unwrap();
        assert_eq!(disk.view(name, 1 << 30).unwrap()[0], first, "{name}");
    }
}

#[test]
fn read_rejects_oversized_file() {
    let (_directory, disk) = disk();
    let file = disk.create("f").unwrap();
    disk.truncate(&file, 1 << 40).unwrap();
    let error = disk.read("f", 100).unwrap_err();
    assert!(error.is_too_large());
}
