//! Adopts the files of the directory underneath. They are not touched until the cluster has them all.

use std::collections::HashMap;
use std::fs::{self, File, Metadata};
use std::io::{self, ErrorKind};
use std::os::unix::ffi::OsStrExt;
use std::os::unix::fs::{FileExt, MetadataExt};
use std::path::{Component, Path, PathBuf};

use crate::directory::ORIGINALS;
use crate::files::{Files, Wait};
use crate::tree::{Attributes, ROOT};
use crate::{Error, Holder, Result};

struct Import<'a> {
    holder: &'a Holder,
    should_stop: &'a dyn Fn() -> bool,
    /// The inodes of files with several names, by their original device and inode.
    linked: HashMap<(u64, u64), u64>,
    buffer: Vec<u8>,
}

pub(crate) fn run(holder: &Holder, should_stop: &dyn Fn() -> bool) -> Result<()> {
    let (directory, top) = (&holder.directory, &holder.directory.path);
    log::info!("importing {}", top.display());
    let mut import = Import {
        holder,
        should_stop,
        linked: HashMap::new(),
        buffer: vec![0; 128 << 10],
    };
    import.clear().map_err(explain(top))?;
    let mut pending = vec![(PathBuf::new(), ROOT, directory.bare("").metadata()?)];
    while let Some((relative, parent, metadata)) = pending.pop() {
        for relative in directory.list(&relative)? {
            let path = top.join(&relative);
            let (ino, metadata) = import.add(parent, &relative).map_err(explain(&path))?;
            if metadata.is_dir() {
                pending.push((relative, ino, metadata));
            }
        }
        import
            .set_attributes(
                parent,
                Attributes::like(&directory.bare(&relative), &metadata),
            )
            .map_err(explain(top))?;
    }
    // The note must not be written while the cluster still has the state from before the import.
    holder.flush(should_stop, |_| {}).map_err(explain(top))?;
    directory.set_imported()?;
    let complete = |files: &mut Files| (files.is_importing, files.wants_merge) = (false, true);
    holder.flush(should_stop, complete).map_err(explain(top))?;
    directory.move_originals()?;
    let count = holder.queue.with(|files| files.usage.files);
    log::info!(
        "imported {count} {}; the originals are in {}, which is hidden while exec runs",
        if count == 1 { "file" } else { "files" },
        top.join(ORIGINALS).display()
    );
    Ok(())
}

impl Import<'_> {
    /// Removes what an interrupted import has left.
    fn clear(&self) -> io::Result<()> {
        let entries = self.holder.queue.with(|files| files.replica.tree.walk());
        entries
            .iter()
            .rev()
            .try_for_each(|(parent, name, _)| self.call(|files| files.remove((*parent, name))))
    }

    fn add(&mut self, parent: u64, relative: &Path) -> io::Result<(u64, Metadata)> {
        let directory = &self.holder.directory;
        let path = &directory.bare(relative);
        let metadata = path.symlink_metadata()?;
        let place = (parent, path.file_name().unwrap_or_default().as_bytes());
        let original = (metadata.dev(), metadata.ino());
        if let Some(&ino) = self.linked.get(&original) {
            self.call(|files| files.link(ino, place))?;
            return Ok((ino, metadata));
        }
        let target = if metadata.is_symlink() {
            let target = fs::read_link(path)?;
            let path = directory.path.join(relative);
            if !leads_into(&directory.path, &path.with_file_name(&target)) {
                log::warn!(
                    "{} links to {}, which is outside the volume and is not replicated",
                    path.display(),
                    target.display()
                );
            }
            target
        } else {
            PathBuf::new()
        };
        let attributes = Attributes::like(path, &metadata);
        let ino = self.call(|files| {
            files.create(
                place,
                attributes.mode,
                (0, 0),
                target.as_os_str().as_bytes(),
            )
        })?;
        if metadata.is_file() {
            self.copy(&directory.open_original(relative)?, ino)?;
        }
        if !metadata.is_dir() && metadata.nlink() > 1 {
            self.linked.insert(original, ino);
        }
        self.set_attributes(ino, attributes)?;
        Ok((ino, metadata))
    }

    fn copy(&mut self, file: &File, ino: u64) -> io::Result<()> {
        let mut offset = 0;
        while let count @ 1.. = file.read_at(&mut self.buffer, offset)? {
            offset += self.call(|files| files.put(ino, offset, &self.buffer[..count]))? as u64;
        }
        Ok(())
    }

    fn set_attributes(&self, ino: u64, attributes: Attributes) -> io::Result<()> {
        self.call(|files| {
            files.update(ino, |it| {
                *it = Attributes {
                    size: it.size,
                    ..attributes
                }
            })
        })
    }

    /// Runs an operation with backpressure, but without a barrier.
    fn call<T: Send + 'static>(
        &self,
        operation: impl FnOnce(&mut Files) -> io::Result<T>,
    ) -> io::Result<T> {
        if (self.should_stop)() {
            return Err(ErrorKind::Interrupted.into());
        }
        self.holder.call(self.should_stop, |files| {
            let result = operation(files);
            if files.wait == Wait::Barrier {
                files.wait = Wait::Room(ROOT);
            }
            result
        })
    }
}

/// Returns whether a path leads into the mounted directory, within which nothing can be resolved yet.
fn leads_into(top: &Path, path: &Path) -> bool {
    let mut resolved = PathBuf::new();
    for part in path.components() {
        if part == Component::ParentDir {
            resolved.pop();
        } else {
            resolved.push(part);
        }
        if !resolved.starts_with(top) {
            resolved = resolved.canonicalize().unwrap_or(resolved);
        }
    }
    resolved.starts_with(top)
}

fn explain(path: &Path) -> impl Fn(io::Error) -> Error {
    move |error| {
        let advice = match error.kind() {
            ErrorKind::StorageFull => {
                ": raise --quota, leave directories out with --local, or make room on the local disk"
            }
            _ => "",
        };
        Error::at("import", path)(format!(
            "{error}{advice}; the directory's files are unchanged"
        ))
    }
}
