//! Continuous backup to a directory, under random small updates: its size, its cost for writers, failovers and restores.

mod failover;
mod node;
mod overhead;
mod restore;
mod upload;
mod workload;

use std::io;
use std::path::PathBuf;

use clap::{Args, ValueEnum, value_parser};

use crate::document;

/// The sizes, the durations and the output.
#[derive(Args)]
pub(crate) struct Options {
    /// Measure only this part.
    #[arg(long, value_name = "PART")]
    only: Option<Part>,
    /// Upload, overhead and failover: MB of data.
    #[arg(long, value_name = "MB", default_value_t = 100, value_parser = value_parser!(u32).range(1..))]
    size: u32,
    /// Upload: seconds of updates. Litestream deletes the files that are counted after five minutes.
    #[arg(long, default_value_t = 20, value_parser = value_parser!(u32).range(1..=240))]
    seconds: u32,
    /// Overhead: the most rounds, each with a new pair of nodes. A quiet machine needs five.
    #[arg(long, default_value_t = 30, value_parser = value_parser!(u32).range(2..))]
    rounds: u32,
    /// Overhead: seconds of each load in a round.
    #[arg(long, value_name = "SECONDS", default_value_t = 4, value_parser = value_parser!(u64).range(1..))]
    duration: u64,
    /// Overhead: back up the changes of neither node, which shows the error of the method.
    #[arg(long, conflicts_with = "update")]
    control: bool,
    /// Restore, and failover again: MB of data.
    #[arg(long, value_name = "MB", default_value_t = 1000, value_parser = value_parser!(u32).range(1..))]
    large: u32,
    /// Restore: minutes of changes in the long history. The short one has one minute.
    #[arg(long, default_value_t = 60, value_parser = value_parser!(u16).range(2..))]
    minutes: u16,
    /// Directory for the data and the backups.
    #[arg(long, value_name = "DIR", default_value = "target")]
    dir: PathBuf,
    #[command(flatten)]
    output: document::Output,
}

#[derive(Clone, Copy, PartialEq, ValueEnum)]
enum Part {
    /// Bytes uploaded, next to Litestream if it is in PATH.
    Upload,
    /// Write throughput with and without the backup of changes.
    Overhead,
    /// What a change of leader uploads, and the time until coverage resumes.
    Failover,
    /// Time and memory of a restore.
    Restore,
}

pub(crate) fn run(options: &Options) -> io::Result<()> {
    let is_wanted = |part: &&Part| options.only.is_none_or(|only| only == **part);
    for part in Part::value_variants().iter().filter(is_wanted) {
        let (name, text) = match part {
            Part::Upload => ("backup-upload", upload::measure(options)?),
            Part::Overhead => ("backup-overhead", overhead::measure(options)?),
            Part::Failover => ("backup-failover", failover::measure(options)?),
            Part::Restore => ("backup-restore", restore::measure(options)?),
        };
        options.output.publish(name, &text)?;
    }
    Ok(())
}
