//! Continuous backup to a directory, under random small updates.

mod node;
mod upload;
mod workload;

use std::io;
use std::path::PathBuf;

use clap::{Args, value_parser};

use crate::document;

/// The size, the duration and the output.
#[derive(Args)]
pub(crate) struct Options {
    /// MB of data.
    #[arg(long, value_name = "MB", default_value_t = 100, value_parser = value_parser!(u32).range(1..))]
    size: u32,
    /// Seconds of updates. Litestream deletes the files that are counted after five minutes.
    #[arg(long, default_value_t = 20, value_parser = value_parser!(u32).range(1..=240))]
    seconds: u32,
    /// Directory for the data and the backups.
    #[arg(long, value_name = "DIR", default_value = "target")]
    dir: PathBuf,
    #[command(flatten)]
    output: document::Output,
}

pub(crate) fn run(options: &Options) -> io::Result<()> {
    options
        .output
        .publish("backup-upload", &upload::measure(options)?)
}
