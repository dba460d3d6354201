//! The names in a mount: which are databases, where their links lead, and what opening them gives.
//!
//! A view serves one open. After that its name is a link to a new view, so a program that has resolved the path itself
//! still gets one for each connection. Until SQLite opens a view, `stat` reports the inode number of the file that led
//! to it, or SQLite and `cp` would conclude that their file has been replaced.
//!
//! A new name with a usual extension is a dangling link, through which any number of connections can create the
//! database at once. With another name, SQLite creates an empty local file, which is adopted at its first read.
//!
//! The kernel locks a directory while it looks up, lists or changes its names, so one request that waited for the cluster
//! there would hold up the local files. The top directory is therefore served from the last list of databases.

use std::collections::BTreeMap;
use std::ffi::OsStr;
use std::fs::{self, File};
use std::path::{Path, PathBuf};
use std::sync::{Arc, Mutex, MutexGuard, OnceLock};

use dq_os::lock;
use dq_sqlite_vfs::PAGE_SIZE;
use fuser::{Errno, FileAttr, FileType, INodeNo, Notifier, Owner, SetAttr};

use crate::access::{Access, Opener, RECORD, Wanted};
use crate::archives::{Archivers, COPIES, COPIES_NODE, is_copier};
use crate::cluster::{Cluster, Database, Status, may_be_database};
use crate::inode::{Node, Part, ViewId};
use crate::local::{self, Entries, Local};
use crate::source::MountSource;
use crate::view::{Snapshot, View};
use crate::{Result, shared_memory};

const EXTENSIONS: [&str; 4] = [".db", ".db3", ".sqlite", ".sqlite3"];
/// Most views only ever serve a `stat`. The oldest turn into links.
const UNOPENED_VIEWS_MAX: usize = 1 << 14;

pub(crate) const NOT_SQLITE: &str = "only SQLite 3.39 or newer, with its unix VFS, can lock or change a replicated database. \
    To replace the content, use `.restore` in the sqlite3 shell";

pub(crate) struct Tree {
    pub(crate) cluster: Arc<Cluster>,
    pub(crate) kernel: Arc<OnceLock<Notifier>>,
    local: Mutex<Local>,
    access: Mutex<Access>,
    views: Mutex<Views>,
    archivers: Mutex<Archivers>,
}

#[derive(Default)]
struct Views {
    last_serial: u64,
    unopened: BTreeMap<ViewId, Unopened>,
    connections: BTreeMap<ViewId, Arc<View>>,
    snapshots: BTreeMap<ViewId, Arc<Snapshot>>,
    /// The connections that opened a local file, by its number. Their other files are in the top directory.
    adopted: BTreeMap<u64, ViewId>,
    /// What `chmod` and `chown` have set on the latest empty local files, which may yet become databases.
    wanted: BTreeMap<u64, Wanted>,
}

#[derive(Clone, Copy)]
struct Unopened {
    identity: INodeNo,
    /// Whether the cluster has yet to be asked for the size.
    is_outdated: bool,
    place: Place,
    /// The lookups of its directory, less those of its database. Only a program that resolves the path, one component
    /// at a time, stops at the directory. After a second one, the path may be shared, so it becomes a link at once.
    resolutions: u32,
}

/// Where a view's database was found. Only the first can become a connection.
#[derive(Clone, Copy, PartialEq, Eq)]
enum Place {
    BehindLink,
    Top,
    Copies,
}

/// An open file or directory.
#[derive(Clone)]
pub(crate) enum Handle {
    Local(u64, Arc<File>),
    Connection(Arc<View>, Part),
    Snapshot(Arc<Snapshot>),
}

/// SQLite has resolved all links before it opens a file, and says so. Other programs follow them.
pub(crate) fn may_be_sqlite(flags: i32) -> bool {
    flags & libc::O_NOFOLLOW != 0
}

impl Views {
    fn next_id(&mut self, database: usize) -> ViewId {
        self.last_serial += 1;
        ViewId {
            serial: self.last_serial,
            database,
        }
    }
}

impl Tree {
    pub(crate) fn new(
        cluster: Arc<Cluster>,
        local: Local,
        kernel: Arc<OnceLock<Notifier>>,
    ) -> std::io::Result<Tree> {
        Ok(Tree {
            cluster,
            kernel,
            access: Mutex::new(Access::load(&local.root)?),
            local: Mutex::new(local),
            views: Mutex::default(),
            archivers: Mutex::default(),
        })
    }

    pub(crate) fn local(&self) -> MutexGuard<'_, Local> {
        lock(&self.local)
    }

    pub(crate) fn node(&self, inode: INodeNo) -> Node {
        let node = Node::of(inode);
        let Node::Local(number) = node else {
            return node;
        };
        lock(&self.views)
            .adopted
            .get(&number)
            .map_or(node, |id| Node::Replicated(*id, Part::Database))
    }

    /// Whether the kernel must look this directory up at every use.
    pub(crate) fn counts_lookups(&self, node: Node) -> bool {
        matches!(node, Node::Replicated(id, Part::Directory) if lock(&self.views).unopened.contains_key(&id))
    }

    fn connection(&self, id: ViewId) -> Option<Arc<View>> {
        lock(&self.views).connections.get(&id).cloned()
    }

    /// The connection whose WAL, WAL index or journal has this name.
    pub(crate) fn companion(&self, parent: Node, name: &OsStr) -> Option<(Arc<View>, Part)> {
        let (name, part) = Part::of(name.to_str()?);
        let database = self
            .cluster
            .find(name)
            .filter(|_| part != Part::Database)?
            .number;
        let id = match parent {
            Node::ROOT => *lock(&self.views)
                .adopted
                .values()
                .find(|id| id.database == database)?,
            Node::Replicated(id, _) if id.database == database => id,
            _ => return None,
        };
        Some((self.connection(id)?, part))
    }

    pub(crate) fn look_up(&self, parent: Node, name: &OsStr, caller: u32) -> Result<FileAttr> {
        if let Some((view, part)) = self.companion(parent, name) {
            return self.describe(view.id, part, view.size(part).ok_or(Errno::ENOENT)?);
        }
        match (parent, name.to_str()) {
            (Node::ROOT, Some(name)) => self.look_up_at_top(name, caller),
            (COPIES_NODE, Some(name)) => self.look_up_copy(name, caller),
            (Node::Local(parent), _) => self.local().look_up(parent, name),
            (Node::Replicated(id, _), _) if *name == *self.cluster.get(id)?.name => {
                self.look_up_database(id)
            }
            _ => Err(Errno::ENOENT),
        }
    }

    fn look_up_at_top(&self, name: &str, caller: u32) -> Result<FileAttr> {
        if let Some(id) = ViewId::from_directory_name(name)
            && (1..=lock(&self.views).last_serial).contains(&id.serial)
        {
            if let Some(view) = lock(&self.views).unopened.get_mut(&id) {
                view.resolutions = view.resolutions.saturating_add(1);
            }
            return self.describe(id, Part::Directory, 0);
        }
        // The kernel looks a name up before it creates, replaces or deletes it.
        if name == RECORD {
            return Err(Errno::EPERM);
        }
        if name == COPIES && !self.cluster.existing().is_empty() {
            return self.describe(ViewId::top(0), Part::Directory, 0);
        }
        match self.database(name)? {
            Some(database) if !is_copier(caller) => {
                self.describe(ViewId::top(database.number), Part::Link, 0)
            }
            Some(database) if database.status().exists() => {
                let id = self.new_view(ViewId::top(database.number), Place::Top)?;
                self.describe(id, Part::Database, database.status().size())
            }
            _ => self.local().look_up(0, name.as_ref()),
        }
    }

    fn look_up_copy(&self, name: &str, caller: u32) -> Result<FileAttr> {
        let database = self.cluster.find(name).filter(|it| it.status().exists());
        let database = database.ok_or(Errno::ENOENT)?;
        if lock(&self.archivers).has_link((caller, database.number)) {
            let id = lock(&self.views).next_id(database.number);
            return self.describe(id, Part::Link, 0);
        }
        let id = self.new_view(ViewId::top(database.number), Place::Copies)?;
        self.describe(id, Part::Database, database.status().size())
    }

    /// The database that a name in the top directory stands for.
    fn database(&self, name: &str) -> Result<Option<Arc<Database>>> {
        if let Some(database) = self.cluster.find(name).filter(|it| it.status().exists()) {
            return Ok(Some(database));
        }
        if !may_be_database(name) || !EXTENSIONS.iter().any(|it| name.ends_with(it)) {
            return Ok(None);
        }
        let local = self.local().metadata(0, name.as_ref());
        if local.is_ok_and(|it| !it.is_file() || it.len() > 0) {
            return Ok(None);
        }
        self.cluster.add(name).map(Some)
    }

    fn look_up_database(&self, id: ViewId) -> Result<FileAttr> {
        let database = self.cluster.get(id)?;
        let is_outdated = lock(&self.views)
            .unopened
            .get_mut(&id)
            .filter(|view| view.resolutions <= 2)
            .map(|view| {
                view.resolutions = view.resolutions.saturating_sub(1);
                std::mem::take(&mut view.is_outdated)
            });
        let status = match is_outdated {
            None => return self.describe(id, Part::Link, 0),
            Some(false) if database.status().exists() => database.status(),
            Some(_) => self.cluster.refresh(&database)?,
        };
        if !status.exists() {
            // Some programs create an empty file before SQLite opens it.
            self.local().metadata(0, database.name.as_ref())?;
        }
        self.describe(id, Part::Database, status.size())
    }

    fn new_view(&self, link: ViewId, place: Place) -> Result<ViewId> {
        let identity = self.cluster.get(link)?.status().identity;
        let mut views = lock(&self.views);
        // SQLite checks in every transaction with a journal that its file has not moved.
        let origin = views.connections.get(&link).map(|view| view.identity);
        let id = views.next_id(link.database);
        views.unopened.insert(
            id,
            Unopened {
                identity: origin.unwrap_or(identity),
                is_outdated: origin.is_none(),
                resolutions: 0,
                place,
            },
        );
        if views.unopened.len() > UNOPENED_VIEWS_MAX {
            views.unopened.pop_first();
        }
        Ok(id)
    }

    pub(crate) fn read_link(&self, node: Node, caller: u32) -> Result<PathBuf> {
        match node {
            Node::Local(number) => self.local().read_link(number),
            Node::Replicated(link, _)
                if link.serial == 0 && lock(&self.archivers).take_link((caller, link.database)) =>
            {
                Ok(Path::new(COPIES).join(&self.cluster.get(link)?.name))
            }
            Node::Replicated(link, _) => {
                let top = Path::new(if link.serial == 0 { "" } else { ".." });
                Ok(top
                    .join(self.new_view(link, Place::BehindLink)?.directory_name())
                    .join(&self.cluster.get(link)?.name))
            }
        }
    }

    /// The attributes for `stat`, whose inode number need not be the one by which the kernel knows the file.
    pub(crate) fn attributes(&self, node: Node) -> Result<FileAttr> {
        let (id, part) = match node {
            Node::Local(number) => return self.local().attributes(number),
            Node::Replicated(id, part) => (id, part),
        };
        let database = self.cluster.get(id)?;
        let (ino, size) = match (part, self.connection(id)) {
            (Part::Link, _) if id.serial == 0 => {
                // SQLite looks at the link at every open, and then at its target, whose size is always current.
                let recent = Some(database.status()).filter(Status::is_recent);
                let status = recent.map_or_else(|| self.cluster.refresh(&database), Ok)?;
                (id.inode(part), status.size())
            }
            (Part::Index, _) => (id.inode(part), shared_memory::SIZE),
            (Part::Database, Some(view)) => (view.identity, view.size(part).unwrap_or(0)),
            (Part::Database, None) => {
                // A copier's view was found in the top directory, without asking for the size.
                let is_outdated = lock(&self.views)
                    .unopened
                    .get_mut(&id)
                    .is_some_and(|view| std::mem::take(&mut view.is_outdated));
                if is_outdated {
                    self.cluster.refresh(&database)?;
                }
                let (status, views) = (database.status(), lock(&self.views));
                if let Some(snapshot) = views.snapshots.get(&id) {
                    return Ok(snapshot.attributes);
                }
                (
                    views
                        .unopened
                        .get(&id)
                        .map_or(status.identity, |view| view.identity),
                    status.size(),
                )
            }
            (Part::Wal | Part::Journal, Some(view)) => {
                (id.inode(part), view.size(part).unwrap_or(0))
            }
            _ => (id.inode(part), 0),
        };
        Ok(FileAttr {
            ino,
            ..self.describe(id, part, size)?
        })
    }

    fn describe(&self, id: ViewId, part: Part, size: u64) -> Result<FileAttr> {
        let top = self.local().attributes(0)?;
        let database = self.cluster.get(id)?;
        let modified = database.status().modified;
        let (mode, uid, gid) = lock(&self.access).describe(&database.name, &top);
        let (kind, perm, uid, gid) = match part {
            Part::Link => (FileType::Symlink, 0o777, top.uid, top.gid),
            Part::Directory => (FileType::Directory, top.perm & 0o777, top.uid, top.gid),
            Part::Database => (FileType::RegularFile, mode, uid, gid),
            // A reader has to write to its own WAL index.
            _ => (FileType::RegularFile, mode | (mode & 0o444) >> 1, uid, gid),
        };
        Ok(FileAttr {
            ino: id.inode(part),
            size,
            blocks: size.div_ceil(512),
            atime: modified,
            mtime: modified,
            ctime: modified,
            kind,
            perm,
            uid,
            gid,
            nlink: 1,
            ..top
        })
    }

    pub(crate) fn change(
        &self,
        node: Node,
        handle: Option<Handle>,
        changes: &SetAttr,
        caller: u32,
    ) -> Result<FileAttr> {
        let wanted = (
            changes.mode.map(|it| it.bits().into()),
            changes.uid,
            changes.gid,
        );
        match (node, handle, changes.size) {
            (Node::Local(number), Some(Handle::Local(_, file)), _) => {
                self.local().change(number, Some(&file), changes)?
            }
            (Node::Local(number), ..) => self.local().change(number, None, changes)?,
            (_, Some(Handle::Connection(view, part)), Some(size)) => {
                view.change(caller, |it| Ok(it.truncate(part, size as usize)?))?
            }
            (Node::Replicated(id, _), _, Some(size)) if size != self.attributes(node)?.size => {
                return Err(self.cluster.refuse(&self.cluster.get(id)?.name, NOT_SQLITE));
            }
            (Node::Replicated(id, Part::Database), ..) => {
                let top = self.local().attributes(0)?;
                lock(&self.access).change(&self.cluster.get(id)?.name, &top, wanted)?;
            }
            // Programs give up if they cannot set owners, modes or times.
            _ => {}
        }
        let attributes = self.attributes(node)?;
        if node == Node::ROOT {
            lock(&self.access).follow(&attributes)?;
        } else if let (Node::Local(number), 0) = (node, attributes.size) {
            let all = &mut lock(&self.views).wanted;
            let old = all.entry(number).or_default();
            *old = (wanted.0.or(old.0), wanted.1.or(old.1), wanted.2.or(old.2));
            if all.len() > UNOPENED_VIEWS_MAX {
                all.pop_first();
            }
        }
        Ok(attributes)
    }

    pub(crate) fn open(&self, node: Node, flags: i32, opener: Opener) -> Result<Handle> {
        let (id, part) = match node {
            Node::Local(number) => {
                return Ok(Handle::Local(number, self.local().open(number, flags)?));
            }
            Node::Replicated(id, part) => (id, part),
        };
        let (database, top) = (self.cluster.get(id)?, self.local().attributes(0)?);
        if !lock(&self.access).admits(&database.name, &top, opener) {
            return Err(Errno::EACCES);
        }
        if part != Part::Database {
            let view = self.connection(id).ok_or(Errno::ENOENT)?;
            view.open(part);
            return Ok(Handle::Connection(view, part));
        }
        // SQLite then opens it for reading, and refuses each write before that returns a row.
        if flags & libc::O_ACCMODE != libc::O_RDONLY && !self.cluster.may_write(&database.name) {
            return Err(Errno::EROFS);
        }
        let mut views = lock(&self.views);
        // Another open was first. On this error, the kernel looks the name up again.
        let unopened = views.unopened.remove(&id).ok_or(Errno::ESTALE)?;
        if may_be_sqlite(flags) && unopened.place == Place::BehindLink {
            return Ok(self.connect(&mut views, id, id.inode(Part::Database), database));
        }
        drop(views);
        if unopened.place == Place::Copies {
            lock(&self.archivers).note_open((opener.thread, id.database));
        }
        let mut source = MountSource::new(self.cluster.clone(), database.clone());
        let pinned = source
            .try_pin()
            .map_err(|error| self.cluster.fail(&database.name, &error))?;
        let page_count = if database.status().is_stored {
            pinned.version.page_count
        } else {
            0
        };
        let mut attributes =
            self.describe(id, Part::Database, u64::from(page_count) * PAGE_SIZE as u64)?;
        attributes.ino = unopened.identity;
        let snapshot = Arc::new(Snapshot {
            id,
            attributes,
            database,
            source: Mutex::new(source),
        });
        lock(&self.views).snapshots.insert(id, snapshot.clone());
        Ok(Handle::Snapshot(snapshot))
    }

    fn connect(
        &self,
        views: &mut Views,
        id: ViewId,
        identity: INodeNo,
        database: Arc<Database>,
    ) -> Handle {
        let view = Arc::new(View::new(id, identity, self.cluster.clone(), database));
        views.connections.insert(id, view.clone());
        Handle::Connection(view, Part::Database)
    }

    /// Turns an empty local file, which SQLite has just opened, into a database.
    pub(crate) fn adopt(&self, number: u64) -> Result<Handle> {
        let path = self.local().relative(number)?.to_owned();
        let name = path.to_str().filter(|name| may_be_database(name));
        let database = self
            .cluster
            .add(name.ok_or_else(|| self.refuse_sqlite(number))?)?;
        let wanted = lock(&self.views).wanted.remove(&number).unwrap_or_default();
        let top = self.local().attributes(0)?;
        lock(&self.access).change(&database.name, &top, wanted)?;
        let identity = Node::Local(number).inode();
        let mut views = lock(&self.views);
        if views
            .adopted
            .values()
            .any(|id| id.database == database.number)
        {
            return Err(Errno::EBUSY);
        }
        let mut status = lock(&database.status);
        (status.identity, status.is_created) = (identity, true);
        drop(status);
        let id = views.next_id(database.number);
        views.adopted.insert(number, id);
        let handle = self.connect(&mut views, id, identity, database);
        drop(views);
        // If the file stays, the database hides it.
        let _ = self.local().remove(0, path.as_os_str(), fs::remove_file);
        Ok(handle)
    }

    pub(crate) fn refuse_sqlite(&self, number: u64) -> Errno {
        let name = self
            .local()
            .relative(number)
            .map(|path| path.display().to_string());
        let reason = "refused SQLite on a local file, which is not replicated. A database must be directly in the \
                      mounted directory, and an existing file needs --import. --volume replicates a whole directory";
        self.cluster.refuse(&name.unwrap_or_default(), reason)
    }

    pub(crate) fn release(&self, handle: &Handle) {
        let mut views = lock(&self.views);
        match handle {
            Handle::Connection(view, Part::Database) => {
                views.connections.remove(&view.id);
                views.adopted.retain(|_, id| *id != view.id);
            }
            Handle::Snapshot(snapshot) => drop(views.snapshots.remove(&snapshot.id)),
            _ => {}
        }
    }

    pub(crate) fn create(
        &self,
        parent: Node,
        name: &OsStr,
        owner: Owner,
        mode: u32,
        flags: i32,
    ) -> Result<(FileAttr, Handle)> {
        if let Some((view, part)) = self.companion(parent, name) {
            view.call(|connection| connection.create(part))?;
            return Ok((
                self.describe(view.id, part, 0)?,
                Handle::Connection(view, part),
            ));
        }
        let parent = match parent {
            Node::Local(number) => number,
            COPIES_NODE => return Err(Errno::EPERM),
            Node::Replicated(id, _) => {
                let database = self.cluster.get(id)?;
                if *name != *database.name {
                    let reason = "cannot be created beside the target of a database's link: use the path without \
                                  resolving it. For a transaction on several databases, use journal_mode=WAL";
                    return Err(self.cluster.refuse(&name.to_string_lossy(), reason));
                }
                if may_be_sqlite(flags) {
                    lock(&database.status).is_created = true;
                    return Ok((
                        self.describe(id, Part::Database, 0)?,
                        // The kernel has checked that the caller may write to the directory.
                        self.open(
                            Node::Replicated(id, Part::Database),
                            flags,
                            Opener::default(),
                        )?,
                    ));
                }
                0
            }
        };
        let (attributes, file) = self.local().create(parent, name, owner, mode, flags)?;
        Ok((
            attributes,
            Handle::Local(local::number(attributes.ino)?, file),
        ))
    }

    /// Returns the local directory of a name that is about to be deleted, renamed or replaced, unless it is a database.
    pub(crate) fn movable(&self, parent: Node, name: &OsStr) -> Result<u64> {
        let is_at_top = !matches!(parent, Node::Local(1..));
        if let Some(database) = name
            .to_str()
            .filter(|_| is_at_top)
            .and_then(|name| self.cluster.find(name))
            && database.status().exists()
        {
            let reason = "a replicated database cannot be deleted, renamed or replaced as a file. Use `.backup` or \
                          `.restore` in the sqlite3 shell, or `PRAGMA delete_database` in `dq-server sql`. With \
                          --volume, databases are ordinary files";
            return Err(self.cluster.refuse(&database.name, reason));
        }
        parent.local()
    }

    pub(crate) fn delete(&self, parent: Node, name: &OsStr) -> Result<()> {
        let parent = self.movable(parent, name)?;
        self.local().remove(parent, name, fs::remove_file)
    }

    pub(crate) fn list(&self, node: Node, caller: u32) -> Result<Entries> {
        let mut entries =
            Vec::from([".", ".."].map(|name| (name.into(), node.inode(), FileType::Directory)));
        if node == COPIES_NODE {
            lock(&self.archivers).note_listing(caller);
        }
        if matches!(node, Node::ROOT | COPIES_NODE) {
            let databases = self.cluster.existing();
            if node == Node::ROOT && !databases.is_empty() && !is_copier(caller) {
                entries.push((COPIES.into(), COPIES_NODE.inode(), FileType::Directory));
            }
            // Programs that pick the regular files from a list should find the databases.
            entries.extend(databases.iter().map(|it| {
                (
                    it.name.clone().into(),
                    it.status().identity,
                    FileType::RegularFile,
                )
            }));
        }
        if let Node::Local(number) = node {
            entries.extend(self.local().list(number)?);
        }
        entries.retain(|it| node != Node::ROOT || it.0 != RECORD);
        entries.sort_by(|a, b| a.0.cmp(&b.0));
        entries.dedup_by(|a, b| a.0 == b.0);
        Ok(entries)
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::{Options, Supervisor};

    struct Silent;

    impl Supervisor for Silent {
        fn end_program(&self, _: u32, _: &str) {}

        fn report(&self, _: &str) {}
    }

    /// A tree that knows the database `app`. It has no nodes, so whatever needs the cluster fails.
    fn tree(directory: &Path) -> Tree {
        let options = Options {
            config: dq_client::Config::new().acquire_timeout(std::time::Duration::ZERO),
            nodes: Vec::new(),
            reads: Default::default(),
            prefix: String::new(),
            cache_pages: 16,
        };
        let cluster = Cluster::new(
            options,
            dq_client::internals::Roster::new([""; 0]),
            Arc::new(Silent),
        )
        .unwrap();
        lock(&cluster.add("app").unwrap().status).is_stored = true;
        Tree::new(cluster, Local::new(directory).unwrap(), Arc::default()).unwrap()
    }

    #[test]
    fn top_directory_needs_no_cluster() {
        let directory = tempfile::tempdir().unwrap();
        let tree = tree(directory.path());
        let kind = |name: &str| tree.look_up(Node::ROOT, name.as_ref(), 0).map(|it| it.kind);
        assert_eq!(kind("app"), Ok(FileType::Symlink));
        assert_eq!(kind("notes"), Err(Errno::ENOENT));
        assert_eq!(kind("bolt.db"), Ok(FileType::Symlink));
        fs::write(directory.path().join("bolt.db"), "not SQLite").unwrap();
        assert_eq!(kind("bolt.db"), Ok(FileType::RegularFile));

        let names = Vec::from_iter(tree.list(Node::ROOT, 0).unwrap().into_iter().map(|it| it.0));
        assert_eq!(names, [".", "..", ".dq-copy", "app", "bolt.db"]);
        assert_eq!(tree.delete(Node::ROOT, "bolt.db".as_ref()), Ok(()));
        assert_eq!(tree.delete(Node::ROOT, "app".as_ref()), Err(Errno::EPERM));
    }

    #[test]
    fn view_serves_one_open_and_then_becomes_a_link() {
        let directory = tempfile::tempdir().unwrap();
        let tree = tree(directory.path());
        let id = tree.new_view(ViewId::top(0), Place::BehindLink).unwrap();
        let open = || {
            tree.open(
                Node::Replicated(id, Part::Database),
                libc::O_NOFOLLOW,
                Opener::default(),
            )
        };
        assert!(matches!(open(), Ok(Handle::Connection(..))));
        assert!(matches!(open(), Err(Errno::ESTALE)));

        let link = Node::of(tree.look_up_database(id).unwrap().ino);
        assert_eq!(link, Node::Replicated(id, Part::Link));
        assert_ne!(
            tree.read_link(link, 0).unwrap(),
            tree.read_link(link, 0).unwrap()
        );
    }
}
