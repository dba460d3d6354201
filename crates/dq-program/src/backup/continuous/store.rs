//! Where ticks are stored in a target: `changes/STREAM/NUMBER-TIME`. Other names are left alone.

use std::fs::{self, DirBuilder, File};
use std::io::{self, Write};
use std::ops::ControlFlow;
use std::os::unix::fs::{DirBuilderExt, OpenOptionsExt};
use std::path::Path;

use bytes::Bytes;
use dq_raft::log::identity::CLUSTER_FILE;

use super::{Position, StreamId, Time};
use crate::Result;
use crate::backup::scheduled::check_free_space;
use crate::backup::scheduled::target::Target;
use crate::backup::write::{UNFINISHED, at, parent};

const CHANGES: &str = "changes";

/// How many ticks are downloaded at once, and up to which total size.
const BATCH_TICKS: usize = 32;
const BATCH_BYTES: u64 = 32 << 20;

/// A tick in a listing.
#[derive(Debug, Clone, Copy)]
pub(super) struct Listed {
    pub(super) position: Position,
    /// `None` in a directory, from which ticks are read one by one.
    size: Option<u64>,
}

impl StreamId {
    pub(super) fn path(self) -> String {
        format!("{CHANGES}/{}", String::from(self))
    }
}

impl Position {
    pub(super) fn path(&self) -> String {
        format!("{}/{}", self.stream.path(), self.name())
    }

    fn name(&self) -> String {
        format!("{:012}-{}", self.number, self.time.name())
    }

    fn parse(stream: StreamId, name: &str) -> Option<Position> {
        let (number, time) = name.split_once('-')?;
        let position = Position {
            stream,
            number: number.parse().ok()?,
            time: Time::from_name(time)?,
        };
        (position.name() == name).then_some(position)
    }
}

impl Target {
    /// Stores a tick durably and atomically. `data` is the node's directory, whose disk must not fill up.
    pub(super) fn put_tick(&self, position: &Position, object: &Bytes, data: &Path) -> Result<()> {
        match self {
            Target::Directory(directory) => {
                // An empty mount point would take the tick too.
                let marker = directory.join(CLUSTER_FILE);
                if let Err(error) = marker.metadata() {
                    let marker = marker.display();
                    bail!(
                        "{marker}: {error}: mount its disk, or restart this node if the backups were deleted"
                    );
                }
                check_free_space(directory, data, object.len() as u64)?;
                let path = directory.join(position.path());
                write_durably(&path, object).map_err(|error| at(&path, &error).into())
            }
            #[cfg(feature = "s3")]
            Target::Bucket { bucket, .. } => bucket.put_promptly(&position.path(), object.clone()),
        }
    }

    /// Returns the streams that have ticks.
    pub(crate) fn streams(&self) -> Result<Vec<StreamId>> {
        let mut streams = Vec::new();
        self.visit(CHANGES, None, |name, _| {
            streams.extend(StreamId::try_from(name.to_owned()));
            ControlFlow::Continue(())
        })?;
        Ok(streams)
    }

    /// Returns a stream's ticks whose numbers are above `after` and at most `last`, in order.
    pub(super) fn ticks(&self, stream: StreamId, after: u64, last: u64) -> Result<Vec<Listed>> {
        let mut ticks = Vec::new();
        let start = format!("{after:012}");
        self.visit(&stream.path(), Some(&start), |name, size| {
            match Position::parse(stream, name) {
                Some(position) if position.number > last => return ControlFlow::Break(()),
                Some(position) if position.number > after => ticks.push(Listed { position, size }),
                _ => {}
            }
            ControlFlow::Continue(())
        })?;
        ticks.sort_unstable_by_key(|tick| tick.position);
        Ok(ticks)
    }

    /// Passes the names in a directory to `visit`. A store that lists in order skips those before `start`, and stops
    /// when told to.
    #[cfg_attr(not(feature = "s3"), expect(unused_variables))]
    fn visit(
        &self,
        directory: &str,
        start: Option<&str>,
        mut visit: impl FnMut(&str, Option<u64>) -> ControlFlow<()>,
    ) -> Result<()> {
        match self {
            Target::Directory(root) => {
                let path = root.join(directory);
                let entries = match fs::read_dir(&path) {
                    Err(error) if error.kind() == io::ErrorKind::NotFound => return Ok(()),
                    entries => entries.map_err(|error| at(&path, &error))?,
                };
                for entry in entries {
                    let name = entry.map_err(|error| at(&path, &error))?.file_name();
                    // A directory is listed in no order, so the listing cannot stop early.
                    let _ = visit(&name.to_string_lossy(), None);
                }
                Ok(())
            }
            #[cfg(feature = "s3")]
            Target::Bucket { bucket, .. } => bucket.visit(directory, start, visit),
        }
    }

    /// Returns the content of each tick, in order, with only a few of them in memory.
    pub(super) fn read_ticks(&self, mut ticks: &[Listed]) -> impl Iterator<Item = Result<Bytes>> {
        let batches = std::iter::from_fn(move || {
            let mut bytes = 0;
            let fitting = ticks.iter().take(BATCH_TICKS).take_while(|tick| {
                bytes += tick.size.unwrap_or(BATCH_BYTES).min(BATCH_BYTES);
                bytes <= BATCH_BYTES
            });
            ticks.split_off(..fitting.count().max(1))
        });
        batches.flat_map(move |batch| -> Vec<Result<Bytes>> {
            let paths = batch.iter().map(|tick| tick.position.path());
            match self {
                Target::Directory(directory) => paths
                    .map(|path| Ok(fs::read(directory.join(path))?.into()))
                    .collect(),
                #[cfg(feature = "s3")]
                Target::Bucket { bucket, .. } => bucket.get_objects(paths),
            }
        })
    }

    /// Deletes a stream's ticks up to this number, or else the whole stream.
    pub(crate) fn delete_ticks(&self, stream: StreamId, last: Option<u64>) -> Result<()> {
        let ticks = self.ticks(stream, 0, last.unwrap_or(u64::MAX))?;
        let paths = ticks.iter().map(|tick| tick.position.path());
        match self {
            Target::Directory(directory) => {
                for path in paths.map(|path| directory.join(path)) {
                    fs::remove_file(&path).map_err(|error| at(&path, &error))?;
                }
                if last.is_none() {
                    // The first only exists after a crash, and the second stays if it has someone else's files.
                    let _ = fs::remove_file(directory.join(stream.path()).join(UNFINISHED));
                    let _ = fs::remove_dir(directory.join(stream.path()));
                }
                Ok(())
            }
            #[cfg(feature = "s3")]
            Target::Bucket { bucket, .. } => bucket.delete_objects(paths),
        }
    }
}

fn write_durably(path: &Path, content: &[u8]) -> io::Result<()> {
    let stream = parent(path);
    for directory in [parent(stream), stream] {
        match DirBuilder::new().mode(0o700).create(directory) {
            Err(error) if error.kind() == io::ErrorKind::AlreadyExists => {}
            made => made.and_then(|()| File::open(parent(directory))?.sync_all())?,
        }
    }
    let (unfinished, mut options) = (stream.join(UNFINISHED), File::options());
    options.write(true).create(true).truncate(true).mode(0o600);
    let mut file = options.open(&unfinished)?;
    file.write_all(content)?;
    file.sync_all()?;
    fs::rename(unfinished, path)?;
    File::open(stream)?.sync_all()
}
