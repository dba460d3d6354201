//! `DQ_SQLITE_DIR`: gives the cluster's databases their stubs before the program looks for them.

use crate::settings::{self, Settings};
use crate::{remote, stderr};
use dq_sqlite_vfs::{Error, Parameters, Provider, Source, stubs};
use dq_wire::codes::CANTOPEN;
use std::fs;
use std::path::Path;
use std::sync::{Mutex, OnceLock};
use std::time::Duration;

/// Every process of a preloaded script waits for this long if the cluster is down, even one without SQLite.
const LIST_TIMEOUT: Duration = Duration::from_secs(5);

/// The databases that had a file when the program started, if the cluster could not tell which others exist.
static KNOWN: OnceLock<Option<Vec<String>>> = OnceLock::new();

/// The cluster, as seen through the directory.
pub(crate) struct Databases {
    pub(crate) prefix: String,
}

impl Provider for Databases {
    fn open(&self, database: &str, parameters: Parameters) -> Result<Box<dyn Source>, Error> {
        remote::Cluster.open(database, parameters)
    }

    fn is_immediate(&self) -> bool {
        remote::Cluster.is_immediate()
    }

    fn prefix(&self) -> &str {
        &self.prefix
    }

    fn ignored(&self, message: &str) {
        remote::Cluster.ignored(message);
    }

    fn refused(&self, error: &Error) {
        remote::Cluster.refused(error);
    }
}

/// Prepares the directory once, unless `dq-server exec` looks after it.
pub(crate) fn prepare() {
    let directory = settings::directory().filter(|_| !settings::is_supervised());
    let Some(directory) = directory.and_then(|path| std::path::absolute(path).ok()) else {
        return;
    };
    KNOWN.get_or_init(|| {
        create_stubs(&directory).is_none().then(|| {
            let files = fs::read_dir(&directory).into_iter().flatten().flatten();
            files
                .map(|file| settings::prefix() + &file.file_name().to_string_lossy())
                .collect()
        })
    });
}

/// Returns `None` if the databases cannot be listed. The program's first statement then reports the reason.
fn create_stubs(directory: &Path) -> Option<()> {
    let (settings, prefix) = (Settings::read().ok()?, settings::prefix());
    let timeout = settings::timeout().ok()?.min(LIST_TIMEOUT);
    let config = settings.config.acquire_timeout(timeout);
    let config = config.request_timeout(Some(LIST_TIMEOUT));
    let (rights, reads) = (settings::rights()?, settings::reads().ok()?);
    let names = stubs::list(config, settings.nodes, &rights, &prefix, reads).ok()?;
    for name in names {
        let path = directory.join(&name);
        if let Err(error) = stubs::create(&path, &format!("{prefix}{name}"))
            && !path.exists()
        {
            stderr::report(&format!(
                "cannot create stubs in {}, so the program may take its databases for missing: {error}",
                directory.display()
            ));
        }
    }
    Some(())
}

/// Fails if `database`, which has `page_count` pages, existed although the program saw no file. The program might
/// otherwise set it up again and erase it.
pub(crate) fn check_was_visible(database: &str, page_count: u32) -> Result<(), Error> {
    /// The databases that this process has seen empty. Their content came later.
    static NEW: Mutex<Vec<String>> = Mutex::new(Vec::new());
    let has_it = |names: &[String]| names.iter().any(|name| name == database);
    if KNOWN.get().and_then(Option::as_deref).is_none_or(has_it) {
        return Ok(());
    }
    let mut new = dq_os::lock(&NEW);
    if has_it(&new) {
        return Ok(());
    }
    if page_count <= 1 {
        new.push(database.to_owned());
        return Ok(());
    }
    let message = format!(
        "database {database:?} exists, but had no stub when the program started, because the cluster was \
         unavailable: restart the program, or run it with `dq-server exec --preload`, which waits for the cluster"
    );
    Err(Error::new(CANTOPEN, message))
}
