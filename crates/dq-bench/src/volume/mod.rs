//! A volume beside a plain directory and the mount, with a delay between three machines.
//!
//! `exec` runs on a follower's machine, and a standby on the other follower's. This process is the application.

mod files;
mod sqlite;
mod takeover;

use std::error::Error;
use std::io;
use std::path::{Path, PathBuf};
use std::time::Duration;

use clap::{Args, ValueEnum};
use dq_blackbox::program::dq_server;
use tempfile::TempDir;

use crate::document;
use crate::exec::Exec;
use crate::network::delay_check::Delayed;
use crate::network::machines::Machines;
use crate::peers::product::{Cluster, DQ, Setup};
use crate::rounds::Rounds;

type Result<T> = std::result::Result<T, Box<dyn Error>>;

/// More than any size that the options allow.
const QUOTA: &str = "--quota=200GiB";

/// The delay, the sizes and the output.
#[derive(Args)]
pub(crate) struct Options {
    /// Round-trip time between two machines, in microseconds.
    #[arg(long, value_name = "US", default_value_t = 1000)]
    round_trip: u32,
    /// Rounds of SQLite's loads, in each of which every directory has a turn.
    #[arg(long, default_value = "5")]
    rounds: Rounds,
    /// Seconds of a turn of commits. Reads take a fifth of that.
    #[arg(long, value_name = "SECONDS", default_value = "0.5", value_parser = crate::seconds)]
    duration: Duration,
    /// Size of the database that is read.
    #[arg(long, value_name = "MB", default_value_t = 20, value_parser = clap::value_parser!(u16).range(1..))]
    database: u16,
    /// Size of the large file.
    #[arg(long, value_name = "MB", default_value_t = 100)]
    large: u16,
    /// Number of small files.
    #[arg(long, value_name = "N", default_value_t = 500)]
    small: u16,
    /// Sizes of the volumes that are taken over. They have 50 files for each MB.
    #[arg(
        long,
        value_name = "MB,MB",
        value_delimiter = ',',
        default_value = "200,2000"
    )]
    sizes: Vec<u16>,
    /// The tables to measure.
    #[arg(
        long,
        value_name = "NAME,NAME",
        value_delimiter = ',',
        default_value = "sqlite,files,takeover"
    )]
    only: Vec<Table>,
    /// Directory for the data.
    #[arg(long, value_name = "DIR", default_value = "target")]
    dir: PathBuf,
    #[command(flatten)]
    output: document::Output,
}

#[derive(Clone, Copy, ValueEnum)]
enum Table {
    Sqlite,
    Files,
    Takeover,
}

pub(crate) fn run(options: &Options) -> io::Result<()> {
    let machines = Machines::new(options.round_trip)?;
    for table in &options.only {
        let site = Site::start(&machines, &options.dir)?;
        let round_trip = machines.round_trip_us()? / 1000.0;
        let (name, text) = match table {
            Table::Sqlite => ("volume-sqlite", sqlite::measure(options, &site)),
            Table::Files => ("volume-files", files::measure(options, &site)),
            Table::Takeover => ("volume-takeover", takeover::measure(options, &site)),
        };
        let text = text.map_err(|error| io::Error::other(error.to_string()))?;
        let text =
            format!("On a follower's machine, with round trips of {round_trip:.2} ms. {text}");
        options.output.publish(name, &text)?;
    }
    Ok(())
}

/// The machines with a node on each, and a plain directory that contains the others.
struct Site<'m> {
    machines: &'m Machines,
    cluster: Cluster,
    dir: TempDir,
}

impl<'m> Site<'m> {
    fn start(machines: &'m Machines, parent: &Path) -> io::Result<Site<'m>> {
        let setup = Setup {
            namespaces: machines.namespaces.clone(),
            ..Setup::default()
        };
        let cluster = Cluster::start(DQ, parent, setup)?;
        cluster.wait_for_voters()?;
        let dir = tempfile::tempdir_in(parent.canonicalize()?)?;
        Ok(Site {
            machines,
            cluster,
            dir,
        })
    }

    fn mount(&self) -> io::Result<Exec> {
        let mut exec = self.exec(1, &[], "--mount=", "mount")?;
        exec.wait_for_program()?;
        Ok(exec)
    }

    /// Starts a volume's first instance, which imports the directory of the same name if there is one.
    fn holder(&self, name: &str) -> io::Result<Exec> {
        let import = self.dir.path().join(name).exists().then_some("--import");
        let options = Vec::from_iter(import.into_iter().chain([QUOTA]));
        let mut exec = self.exec(1, &options, &format!("--volume={name}:"), name)?;
        exec.wait_for_program()?;
        Ok(exec)
    }

    fn standby(&self, name: &str) -> io::Result<Exec> {
        let mut exec = self.exec(
            2,
            &[QUOTA],
            &format!("--volume={name}:"),
            &format!("{name}-standby"),
        )?;
        exec.wait_until_standing_by()?;
        Ok(exec)
    }

    /// Starts a volume's first instance again, as a standby.
    fn rejoin(&self, name: &str) -> io::Result<Exec> {
        let mut exec = self.exec(1, &[QUOTA], &format!("--volume={name}:"), name)?;
        exec.wait_until_standing_by()?;
        Ok(exec)
    }

    /// Starts `exec` on the machine at this position after the leader's. The directory's path completes `mode`.
    fn exec(
        &self,
        position: usize,
        options: &[&str],
        mode: &str,
        directory: &str,
    ) -> io::Result<Exec> {
        let own = (self.cluster.current_leader()? + position) % 3;
        let nodes = [0, 1, 2].map(|at| self.cluster.address((own + at) % 3));
        let directory = self.dir.path().join(directory);
        let mut command = dq_server(["exec", "--server", &nodes.join(",")]);
        command
            .args(options)
            .arg(format!("{mode}{}", directory.display()));
        self.machines.namespaces[own].within(|| Exec::start(&mut command, &directory))
    }
}
