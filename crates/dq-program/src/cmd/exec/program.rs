//! Looks for the program ahead of time, so that a standby does not find out during a failover that it is missing.

use std::ffi::OsStr;
use std::os::unix::ffi::OsStrExt;
use std::path::{Path, PathBuf};
use std::{env, io};

use nix::errno::Errno;
use nix::unistd::{AccessFlags, access};

/// Searches as `execvp` will from `current`. If that is bound to fail, reports it and returns the exit status. What
/// `directory` will hold is not known yet.
pub(super) fn check(
    program: &OsStr,
    current: Option<&Path>,
    directory: Option<&Path>,
) -> Option<u8> {
    let parents = if program.as_bytes().contains(&b'/') {
        vec![PathBuf::new()]
    } else {
        env::split_paths(&env::var_os("PATH")?).collect()
    };
    let current = current
        .map(Path::to_owned)
        .or_else(|| env::current_dir().ok())?;
    let mut error = Errno::ENOENT;
    for path in parents.iter().map(|it| current.join(it).join(program)) {
        if directory.is_some_and(|it| path.starts_with(it)) {
            return None;
        }
        match access(&path, AccessFlags::X_OK) {
            Ok(()) if path.is_file() => return None,
            // A symbolic link leads into a standby's volume.
            Err(Errno::EREMOTE) => return None,
            Ok(()) | Err(Errno::EACCES) => error = Errno::EACCES,
            Err(_) => {}
        }
    }
    Some(report(program, &error.into()))
}

/// Says why the program cannot run, and returns the exit status that a shell would.
pub(super) fn report(program: &OsStr, error: &io::Error) -> u8 {
    log::error!(
        "cannot run {}: {error}: check its path and permissions",
        program.display()
    );
    if error.kind() == io::ErrorKind::NotFound {
        127
    } else {
        126
    }
}
