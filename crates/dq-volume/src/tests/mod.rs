//! Tests against a node in this process. They call the operations that FUSE would, so they need no mount.

mod barriers;
mod damage;
mod directories;
mod model;
mod replication;
mod space;

use std::collections::BTreeMap;
use std::os::unix::ffi::OsStringExt;
use std::os::unix::fs::MetadataExt;
use std::path::{Path, PathBuf};
use std::sync::{Arc, mpsc};
use std::time::{Duration, Instant};
use std::{fs, io};

use dq_client::{Pool, TxMode};
use dq_server::Node;
use tempfile::TempDir;

use crate::files::Files;
use crate::tree::ROOT;
use crate::{Error, Holder, Metrics, Options, Result, Standby};

const PATIENCE: Duration = Duration::from_secs(120);
const FILE: u32 = libc::S_IFREG | 0o644;

struct Lab {
    pool: Pool,
    metrics: Arc<Metrics>,
    _node: Node,
    root: TempDir,
}

impl Lab {
    fn new() -> Lab {
        let root = tempfile::tempdir().unwrap();
        let name = root.path().file_name().unwrap().display();
        let node = Node::builder(root.path().join("node"))
            .address(format!("@dq-volume{name}"))
            .start()
            .unwrap();
        node.wait_ready(PATIENCE).unwrap();
        Lab {
            pool: node.pool("test.volume"),
            metrics: Arc::default(),
            _node: node,
            root,
        }
    }

    fn directory(&self, name: &str) -> PathBuf {
        let path = self.root.path().join(name);
        fs::create_dir_all(&path).unwrap();
        path
    }

    fn options(&self, machine: &str) -> Options {
        Options {
            pool: self.pool.clone(),
            nearest_pool: self.pool.clone(),
            rewrite_pool: self.pool.clone(),
            directory: self.directory(machine),
            local: Vec::new(),
            import: false,
            quota: 1 << 30,
            metrics: self.metrics.clone(),
        }
    }

    fn standby(&self, machine: &str) -> Standby {
        start(self.options(machine)).unwrap()
    }

    fn holder(&self, machine: &str) -> Holder {
        promote(self.standby(machine)).0
    }

    fn export(&self) -> Result<Listing> {
        let target = tempfile::tempdir_in(&self.root).unwrap();
        crate::export(
            &mut *self.pool.get()?.begin(TxMode::Deferred)?,
            target.path(),
        )?;
        Ok(list(target.path()))
    }

    fn sql(&self, sql: &str) {
        self.pool.execute(sql, ()).unwrap();
    }
}

fn start(options: Options) -> Result<Standby> {
    let mut standby = Standby::new(options)?;
    standby.catch_up()?;
    Ok(standby)
}

/// Also returns where the holder reports its end.
fn promote(mut standby: Standby) -> (Holder, mpsc::Receiver<Error>) {
    // The last batch of a dropped holder may still arrive.
    standby
        .claim(|| true)
        .or_else(|_| standby.claim(|| true))
        .unwrap();
    let (sender, ended) = mpsc::channel();
    (
        standby
            .promote(move |error| _ = sender.send(error))
            .unwrap(),
        ended,
    )
}

fn timeout() -> impl Fn() -> bool {
    let start = Instant::now();
    move || start.elapsed() > PATIENCE
}

#[track_caller]
fn wait_until(condition: impl Fn() -> bool) {
    let is_late = timeout();
    while !condition() {
        assert!(!is_late(), "the deadline has expired");
        std::thread::sleep(Duration::from_millis(10));
    }
}

fn create(files: &mut Files, name: &str) -> u64 {
    files
        .create((ROOT, name.as_bytes()), FILE, (0, 0), b"")
        .unwrap()
}

fn write_file(files: &mut Files, name: &str, data: &[u8]) -> io::Result<u64> {
    let ino = create(files, name);
    files.put(ino, 0, data)?;
    files.close(ino, 0)?;
    Ok(ino)
}

fn save(holder: &Holder, name: &str, data: &[u8]) -> u64 {
    holder
        .call(&timeout(), |files| write_file(files, name, data))
        .unwrap()
}

#[track_caller]
fn assert_refused<T>(result: Result<T>, text: &str) {
    match result.err() {
        Some(Error::Permanent(message)) if message.contains(text) => {}
        other => panic!("expected {text:?}, got {other:?}"),
    }
}

/// The mode, number of links and content of each file. Directories have only a mode.
type Listing = BTreeMap<PathBuf, (u32, u64, Vec<u8>)>;

fn list(top: &Path) -> Listing {
    let (mut found, mut pending) = (Listing::new(), vec![top.to_owned()]);
    while let Some(parent) = pending.pop() {
        for entry in fs::read_dir(parent).unwrap() {
            let path = entry.unwrap().path();
            let metadata = path.symlink_metadata().unwrap();
            let (links, content) = if metadata.is_dir() {
                pending.push(path.clone());
                (1, Vec::new())
            } else if metadata.is_symlink() {
                (
                    metadata.nlink(),
                    fs::read_link(&path).unwrap().into_os_string().into_vec(),
                )
            } else {
                (metadata.nlink(), fs::read(&path).unwrap())
            };
            found.insert(
                path.strip_prefix(top).unwrap().into(),
                (metadata.mode(), links, content),
            );
        }
    }
    found
}

fn list_copy(holder: &Holder) -> Listing {
    holder.queue.with(|files| {
        let (mut found, mut paths) = (Listing::new(), BTreeMap::from([(ROOT, PathBuf::new())]));
        for (parent, name, ino) in files.replica.tree.walk() {
            let path = paths[&parent].join(std::ffi::OsString::from_vec(name.into()));
            let node = files.replica.tree.node(ino).unwrap();
            let content = files
                .replica
                .contents
                .read(ino, 0, node.attributes.size)
                .unwrap();
            found.insert(
                path.clone(),
                (node.attributes.mode, node.links.into(), content),
            );
            paths.insert(ino, path);
        }
        found
    })
}

fn names(listing: &Listing) -> Vec<&str> {
    listing.keys().map(|path| path.to_str().unwrap()).collect()
}

fn noise(length: usize) -> Vec<u8> {
    let mut data = vec![0; length];
    fastrand::Rng::with_seed(length as u64).fill(&mut data);
    data
}
