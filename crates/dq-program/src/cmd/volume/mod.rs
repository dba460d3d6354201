//! `dq-server volume`: lists, exports and deletes the volumes of `exec --volume`.

mod export;
pub(super) mod instances;

use std::io::{self, Write};

use clap::Subcommand;
use dq_client::Connection;
use dq_volume::{Error, Usage};
use serde::Serialize;

use self::instances::Instances;
use crate::connect::{LEADER_TIMEOUT, Target};
use crate::status::size;
use crate::{Result, json};

/// What follows a volume's name in that of its database.
const SUFFIX: &str = ".volume";

#[derive(Debug, Subcommand)]
pub(crate) enum Volume {
    /// Show each volume's size, holder and standbys.
    List {
        #[command(flatten)]
        target: Target,
        /// Print JSON instead of a table.
        #[arg(long)]
        json: bool,
    },
    /// Write a volume as ordinary files, from a running cluster or from a backup.
    Export(export::Export),
    /// Delete a volume from the cluster. Its instances must have stopped.
    Delete {
        #[command(flatten)]
        target: Target,
        /// Name of the volume.
        #[arg(value_name = "NAME", value_parser = database_name)]
        database: String,
    },
}

#[derive(Serialize)]
struct Listed {
    name: String,
    bytes: u64,
    files: u64,
    #[serde(flatten)]
    instances: Instances,
}

impl Volume {
    pub(crate) fn run(&self) -> Result<()> {
        match self {
            Volume::List { target, json: true } => Ok(writeln!(
                io::stdout(),
                "{}",
                json::to_string(&list(target)?)
            )?),
            Volume::List { target, .. } => print(&list(target)?),
            Volume::Export(export) => export.run(),
            Volume::Delete { target, database } => delete(target, database),
        }
    }
}

pub(super) fn database_name(volume: &str) -> Result<String, &'static str> {
    let is_valid = volume.len() <= 200
        && volume.starts_with(char::is_alphanumeric)
        && volume
            .chars()
            .all(|it| it.is_alphanumeric() || "-_.".contains(it));
    is_valid.then(|| format!("{volume}{SUFFIX}")).ok_or(
        "a volume's name begins with a letter or a digit, and may also contain '-', '_' and '.'",
    )
}

fn connect(target: &Target, database: &str) -> Result<Connection> {
    let config = target
        .leader_config()?
        .request_timeout(Some(LEADER_TIMEOUT));
    Ok(config.connect(target.store(), database)?.get()?)
}

fn list(target: &Target) -> Result<Vec<Listed>> {
    let mut volumes = Vec::new();
    for database in target.cluster()?.databases()? {
        let database = database.name;
        let Some(name) = database
            .strip_suffix(SUFFIX)
            .filter(|name| database_name(name).is_ok())
        else {
            continue;
        };
        match dq_volume::usage(&mut *connect(target, &database)?) {
            Ok(Some(Usage { bytes, files })) => {
                volumes.push(Listed {
                    name: name.to_owned(),
                    bytes,
                    files,
                    instances: Instances::of(target, &database)?,
                });
            }
            Ok(None) => {}
            Err(Error::Permanent(why)) => log::warn!("skipping {database}: {why}"),
            Err(error) => return Err(error.into()),
        }
    }
    volumes.sort_by(|a, b| a.name.cmp(&b.name));
    Ok(volumes)
}

fn print(volumes: &[Listed]) -> Result<()> {
    let mut rows = vec![["NAME", "SIZE", "FILES", "HOLDER", "STANDBYS"].map(str::to_owned)];
    for volume in volumes {
        let Instances { holder, standbys } = &volume.instances;
        let row = [
            volume.name.clone(),
            size(volume.bytes),
            volume.files.to_string(),
            holder.clone().unwrap_or_default(),
            standbys.join(","),
        ];
        rows.push(row.map(|cell| {
            if cell.is_empty() {
                "-".to_owned()
            } else {
                cell
            }
        }));
    }
    let [names, holders] =
        [0, 3].map(|column| rows.iter().map(|row| row[column].len()).max().unwrap_or(0));
    for [name, size, files, holder, standbys] in rows {
        writeln!(
            io::stdout(),
            "{name:names$}  {size:>8}  {files:>7}  {holder:holders$}  {standbys}"
        )?;
    }
    Ok(())
}

/// An instance that starts after the check is ended by the fence.
fn delete(target: &Target, database: &str) -> Result<()> {
    let mut session = connect(target, database)?;
    if dq_volume::usage(&mut *session)?.is_none() {
        bail!("there is no volume of this name: see `dq-server volume list`");
    }
    let Instances { holder, standbys } = Instances::of(target, database)?;
    let running = Vec::from_iter(holder.into_iter().chain(standbys));
    if !running.is_empty() {
        bail!(
            "the volume is in use by {}: stop its instances, the standbys first",
            running.join(", ")
        );
    }
    session.execute_batch("BEGIN IMMEDIATE; PRAGMA delete_database; COMMIT")?;
    Ok(writeln!(
        io::stdout(),
        "deleted; each instance's directory still has a copy in .dq-volume"
    )?)
}
