//! A small tmpfs for disk-full tests.

use std::fs;
use std::io::Write;
use std::path::{Path, PathBuf};
use std::process::Command;

/// A file system in memory. It is unmounted when this is dropped.
#[derive(Debug)]
pub struct SmallDisk(PathBuf);

impl SmallDisk {
    /// Mounts one of this size, such as `64m`; `None` if that is not allowed, as it needs root.
    ///
    /// # Panics
    /// If no directory can be made.
    pub fn mount(size: &str) -> Option<SmallDisk> {
        let dir = tempfile::Builder::new().prefix("dq-small-").tempdir();
        let disk = SmallDisk(dir.expect("a directory can be made").keep());
        let options = format!("size={size}");
        // Without a mount there is only the directory to remove.
        mount(&["-t", "tmpfs", "-o", &options, "tmpfs"], &disk.0).then_some(disk)
    }

    /// As [`SmallDisk::mount`]; reports that a test is skipped if that is not allowed.
    pub fn mount_or_skip(size: &str) -> Option<SmallDisk> {
        crate::servers::needs_system("root");
        let disk = SmallDisk::mount(size);
        if disk.is_none() {
            crate::servers::skip("a file system cannot be mounted here");
        }
        disk
    }

    /// Changes the size.
    ///
    /// # Panics
    /// If the files need more.
    pub fn resize(&self, size: &str) {
        let options = format!("remount,size={size}");
        assert!(mount(&["-o", &options], &self.0), "{size} is too little");
    }

    /// Returns the directory where it is mounted.
    pub fn path(&self) -> &Path {
        &self.0
    }
}

impl Drop for SmallDisk {
    fn drop(&mut self) {
        let _ = Command::new("umount").arg("-l").arg(&self.0).output();
        let _ = fs::remove_dir(&self.0);
    }
}

fn mount(arguments: &[&str], dir: &Path) -> bool {
    let status = Command::new("mount").args(arguments).arg(dir).status();
    status.is_ok_and(|status| status.success())
}

/// Fills a disk of up to 512 MiB by writing one large file.
pub fn fill(path: &Path) {
    let block = vec![1; 1 << 16];
    if let Ok(mut file) = fs::File::create(path) {
        // Until the disk is full, which ends the write with an error.
        let _ = (0..8192).try_for_each(|_| file.write_all(&block));
    }
}
