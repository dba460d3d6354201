//! `dq-server secret`: creates a cluster's secret.

use std::fs::{self, File};
use std::io::{self, Write};
use std::os::unix::fs::OpenOptionsExt;
use std::path::{Path, PathBuf};

use clap::Args;
use dq_tls::Secret;

use crate::Result;
use crate::files::at;

#[derive(Debug, Args)]
pub(crate) struct NewSecret {
    /// File to create, which only its owner can read. Default: standard output.
    file: Option<PathBuf>,
}

impl NewSecret {
    pub(crate) fn run(&self) -> Result<()> {
        let line = Secret::generate()? + "\n";
        let Some(path) = &self.file else {
            return Ok(io::stdout().write_all(line.as_bytes())?);
        };
        let name = path.display();
        match create_private(path, &line) {
            Ok(()) => writeln!(
                io::stdout(),
                "created {name}: copy it to every node, and pass it as --secret-file"
            )?,
            // A start script can run this every time.
            Err(error) if error.kind() == io::ErrorKind::AlreadyExists => {
                Secret::read(path)
                    .map_err(|why| format!("{why}; the existing file was left alone"))?;
                writeln!(io::stdout(), "{name} already holds a secret")?;
            }
            Err(error) => return Err(at(path, &error).into()),
        }
        Ok(())
    }
}

/// Creates a file that only its owner can read. It never overwrites one, and leaves none behind if it fails.
pub(super) fn create_private(path: &Path, text: &str) -> io::Result<()> {
    let mut file = File::options()
        .write(true)
        .create_new(true)
        .mode(0o600)
        .open(path)?;
    let written = file
        .write_all(text.as_bytes())
        .and_then(|()| file.sync_all());
    written.inspect_err(|_| _ = fs::remove_file(path))
}
