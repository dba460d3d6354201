//! `--preload`: the program's environment, and the stubs in its directory.

use std::path::{Path, PathBuf};
use std::time::Duration;
use std::{env, thread};

use dq_sqlite_vfs::stubs;
use dq_wire::lease::Fence;
use nix::unistd::{AccessFlags, access};

use super::access::{lister, wait_for_cluster};
use super::guard::Guard;
use super::{Exec, extension};
use crate::Result;

const LIBRARY: &str = "libdq_sqlite.so";

/// How often new databases get stubs.
const SCAN_INTERVAL: Duration = Duration::from_secs(2);

#[derive(Clone)]
pub(super) struct Preload {
    library: PathBuf,
    directory: PathBuf,
    prefix: String,
}

impl Preload {
    pub(super) fn new(exec: &Exec, directory: &Path) -> Result<Preload> {
        if let Err(error) = access(directory, AccessFlags::W_OK) {
            bail!(
                "cannot create stubs in {}: {error}: let this user write to it",
                directory.display()
            );
        }
        Ok(Preload {
            library: library()?,
            directory: directory.to_owned(),
            prefix: exec.prefix.clone(),
        })
    }

    /// Creates the stubs, keeps them current from now on, and sets the program's environment.
    pub(super) fn start(&self, exec: &Exec, fence: Option<Fence>, guard: &mut Guard) -> Result<()> {
        let mut known = wait_for_cluster(exec)?;
        known.iter().try_for_each(|name| self.create_stub(name))?;
        let (this, list) = (self.clone(), lister(exec)?);
        thread::Builder::new()
            .name("dq-stubs".to_owned())
            .spawn(move || {
                loop {
                    thread::sleep(SCAN_INTERVAL);
                    let Ok(names) = list() else { continue };
                    for name in names.iter().filter(|name| !known.contains(name)) {
                        this.create_stub(name)
                            .unwrap_or_else(|error| log::warn!("{error}"));
                    }
                    known = names;
                }
            })?;

        let mut libraries = self.library.clone().into_os_string();
        if let Some(others) = env::var_os("LD_PRELOAD") {
            libraries.extend([":".into(), others]);
        }
        (guard.command)
            .env("LD_PRELOAD", libraries)
            .env("DQ_SQLITE_DIR", &self.directory)
            .env("DQ_EXEC_DIR", &self.directory)
            .env("DQ_SQLITE_PREFIX", &self.prefix);
        extension::configure(exec, fence, guard)
    }

    fn create_stub(&self, name: &str) -> Result<()> {
        let path = self.directory.join(name);
        match stubs::create(&path, &format!("{}{name}", self.prefix)) {
            Err(error) if !path.exists() => {
                bail!("cannot create the stub {}: {error}", path.display())
            }
            _ => Ok(()),
        }
    }
}

/// Finds the library. The loader would only warn about one that it cannot load, and run the program without it.
fn library() -> Result<PathBuf> {
    let beside = env::current_exe()?.with_file_name(LIBRARY);
    let packaged = beside.with_file_name("../lib/dq").join(LIBRARY);
    let found = [&beside, &packaged]
        .into_iter()
        .find(|path| access(*path, AccessFlags::R_OK).is_ok());
    let Some(path) = found else {
        // `cargo install` copies only programs.
        bail!(
            "cannot read {LIBRARY} beside dq-server. To build it, run this in a clone of dq: cargo build --release \
             --locked --target-dir target -p dq-sqlite-extension && install target/release/{LIBRARY} '{}'",
            beside.to_string_lossy().replace('\'', r"'\''")
        );
    };
    if path.to_string_lossy().contains([' ', ':']) {
        bail!(
            "{} cannot be preloaded: install dq under a path without spaces and colons",
            path.display()
        );
    }
    Ok(path.clone())
}
