//! `dq-server check`: reports the contents of a data directory, as text and as JSON.
//!
//! It only reads, and takes no lock, so it can run on the directory of a running node; the report on files that are
//! being written may then be wrong.

use std::fmt::{self, Write as _};
use std::io::{self, Write as _};
use std::path::{Path, PathBuf};
use std::process::ExitCode;

use clap::Args;
use dq_raft::log::check::{self, Report, StartReport, Starter};
use dq_raft::{FsDisk, RecoverOptions};
use dq_server::internals::snapshot;
use dq_wire::disk::names::{FileName, LOCK_FILE};

/// Exit status if something is damaged.
const DAMAGED: u8 = 1;

/// Exit status if the directory cannot be read.
const UNREADABLE: u8 = 2;

#[derive(Debug, Args)]
pub(crate) struct Check {
    /// Data directory.
    dir: PathBuf,
    /// Print one JSON object instead of text.
    #[arg(long)]
    json: bool,
    /// Report the result of a start as the node with this id.
    #[arg(long, requires = "address")]
    id: Option<u64>,
    /// Address of that node.
    #[arg(long, requires = "id")]
    address: Option<String>,
}

impl Check {
    /// Prints the report; the exit code tells whether the directory is sound.
    pub(crate) fn run(&self) -> ExitCode {
        let disk = match FsDisk::new(&self.dir) {
            Ok(disk) => disk,
            Err(error) => return self.unreadable(&error),
        };
        let starter = self.id.zip(self.address.clone());
        let starter = starter.map(|(id, address)| Starter { id, address });
        let mut report = match check::check_for(&disk, &RecoverOptions::default(), starter.as_ref())
        {
            Ok(report) => report,
            Err(error) => return self.unreadable(&error),
        };
        report.examine_snapshots(|name| snapshot::examine_snapshot(&disk, name));
        let holder = holder(&self.dir);
        let text = match (self.json, holder) {
            (true, holder) => format!("{}\n", Json(&report, holder)),
            (false, None) => report.to_string(),
            (false, Some(process)) => format!(
                "{LOCK_FILE}: locked by process {process}: a node uses the directory, so this \
                 report may be out of date\n{report}"
            ),
        };
        match io::stdout().write_all(text.as_bytes()) {
            Err(error) => self.unreadable(&error),
            Ok(()) if report.is_sound() => ExitCode::SUCCESS,
            Ok(()) => ExitCode::from(DAMAGED),
        }
    }

    fn unreadable(&self, error: &dyn fmt::Display) -> ExitCode {
        log::error!("{}: {error}", self.dir.display());
        ExitCode::from(UNREADABLE)
    }
}

/// Returns the process that has locked a directory, if the system tells.
#[cfg(not(target_os = "linux"))]
pub(crate) fn holder(_: &Path) -> Option<u32> {
    None
}

/// Returns the process that has locked a directory, if the system tells.
#[cfg(target_os = "linux")]
pub(crate) fn holder(dir: &Path) -> Option<u32> {
    use nix::sys::stat::{major, minor, stat};

    let lock = stat(&dir.join(LOCK_FILE)).ok()?;
    let file = format!(
        "{:02x}:{:02x}:{}",
        major(lock.st_dev),
        minor(lock.st_dev),
        lock.st_ino
    );
    let locks = std::fs::read_to_string("/proc/locks").ok()?;
    locks.lines().find_map(|line| {
        let fields: Vec<&str> = line.split_whitespace().collect();
        match fields[..] {
            [_, "FLOCK", _, _, process, of, ..] if of == file => process.parse().ok(),
            _ => None,
        }
    })
}

/// A report as JSON, with the process that has locked the directory. Indexes and terms are numbers, which may exceed
/// JavaScript's exact range.
struct Json<'a>(&'a Report, Option<u32>);

impl fmt::Display for Json<'_> {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        let report = self.0;
        write!(
            f,
            "{{\"sound\":{},\"in_use_by\":{},\"node\":{},\"members\":",
            report.is_sound(),
            Maybe(self.1),
            Maybe(report.node)
        )?;
        list(f, &report.members, |f, server| {
            let (id, address, role) = (server.id, Text(&server.address), server.role);
            write!(
                f,
                "{{\"id\":{id},\"address\":{address},\"role\":\"{role}\"}}"
            )
        })?;
        write!(
            f,
            ",\"last_index\":{},\"last_term\":{}",
            Maybe(report.last.map(|(index, _)| index)),
            Maybe(report.last.map(|(_, term)| term))
        )?;
        f.write_str(",\"metadata\":")?;
        list(f, &report.metadata, |f, metadata| {
            let (content, problem) = parts(&metadata.content);
            write!(
                f,
                "{{\"file\":{},\"content\":{},\"problem\":{}}}",
                Text(&metadata.file),
                Maybe(content.map(|content| Text(content))),
                Maybe(problem.map(Text))
            )
        })?;
        f.write_str(",\"snapshots\":")?;
        list(f, &report.snapshots, |f, snapshot| {
            let (members, bad_meta) = parts(&snapshot.members);
            let (bytes, bad_data) = parts(&snapshot.data);
            write!(
                f,
                "{{\"file\":{},\"term\":{},\"index\":{},\"members\":{},\"bytes\":{},\"problem\":{}}}",
                Text(&FileName::Snapshot(snapshot.name).to_string()),
                snapshot.name.term,
                snapshot.name.index,
                Maybe(members),
                Maybe(bytes),
                Maybe(bad_meta.or(bad_data).map(Text))
            )
        })?;
        f.write_str(",\"segments\":")?;
        list(f, &report.segments, |f, segment| {
            write!(
                f,
                "{{\"file\":{},\"bytes\":{},\"entries\":{},\"first_term\":{},\"last_term\":{},\"problem\":{}}}",
                Text(&segment.file),
                segment.size,
                segment.entries,
                Maybe(segment.terms.map(|(first, _)| first)),
                Maybe(segment.terms.map(|(_, last)| last)),
                Maybe(segment.problem.as_deref().map(Text))
            )
        })?;
        names(f, report)?;
        f.write_str(",\"start\":")?;
        start(f, &report.start)?;
        f.write_str("}")
    }
}

/// Writes the lists of files that the node does not read.
fn names(f: &mut fmt::Formatter<'_>, report: &Report) -> fmt::Result {
    for (name, files) in [
        ("leftovers", &report.leftovers),
        ("set_aside", &report.set_aside),
        ("others", &report.others),
    ] {
        write!(f, ",\"{name}\":")?;
        list(f, files, |f, file| write!(f, "{}", Text(file)))?;
    }
    Ok(())
}

fn start(f: &mut fmt::Formatter<'_>, start: &StartReport) -> fmt::Result {
    match start {
        StartReport::Starts {
            term,
            vote,
            snapshot,
            entries,
            repairs,
            notes,
        } => {
            write!(
                f,
                "{{\"starts\":true,\"term\":{term},\"vote\":{vote},\"snapshot_index\":{},\
                 \"first_entry\":{},\"last_entry\":{},\"repairs\":",
                Maybe(snapshot.map(|snapshot| snapshot.index)),
                Maybe(entries.map(|(first, _)| first)),
                Maybe(entries.map(|(_, last)| last))
            )?;
            list(f, repairs, |f, repair| {
                write!(f, "{}", Text(&repair.to_string()))
            })?;
            f.write_str(",\"notes\":")?;
            list(f, notes, |f, note| write!(f, "{}", Text(note)))?;
            f.write_str("}")
        }
        StartReport::Refuses {
            file,
            detail,
            can_recover_automatically,
        } => write!(
            f,
            "{{\"starts\":false,\"file\":{},\"detail\":{},\
             \"can_recover_automatically\":{can_recover_automatically}}}",
            Text(file),
            Text(detail)
        ),
    }
}

/// Splits a part of the report into its value and its error.
fn parts<T>(result: &Result<T, String>) -> (Option<&T>, Option<&str>) {
    match result {
        Ok(value) => (Some(value), None),
        Err(problem) => (None, Some(problem)),
    }
}

fn list<T>(
    f: &mut fmt::Formatter<'_>,
    items: &[T],
    mut write: impl FnMut(&mut fmt::Formatter<'_>, &T) -> fmt::Result,
) -> fmt::Result {
    f.write_char('[')?;
    for (index, item) in items.iter().enumerate() {
        if index > 0 {
            f.write_char(',')?;
        }
        write(f, item)?;
    }
    f.write_char(']')
}

/// A value, or `null`.
pub(crate) struct Maybe<T>(pub(crate) Option<T>);

impl<T: fmt::Display> fmt::Display for Maybe<T> {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        match &self.0 {
            Some(value) => value.fmt(f),
            None => f.write_str("null"),
        }
    }
}

/// A JSON string.
pub(crate) struct Text<'a>(pub(crate) &'a str);

impl fmt::Display for Text<'_> {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.write_char('"')?;
        for c in self.0.chars() {
            match c {
                '"' | '\\' => write!(f, "\\{c}")?,
                '\n' => f.write_str("\\n")?,
                '\r' => f.write_str("\\r")?,
                '\t' => f.write_str("\\t")?,
                c if c.is_control() => write!(f, "\\u{:04x}", u32::from(c))?,
                c => f.write_char(c)?,
            }
        }
        f.write_char('"')
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn strings_are_escaped_as_json_wants_them() {
        assert_eq!(
            Text("a\"b\\c\n\u{7f}ü").to_string(),
            r#""a\"b\\c\n\u007fü""#
        );
    }
}
