//! The names of full backups.
//!
//! ```text
//!   DIR/2026-12-19T18-00-05Z/NAME            a good backup, with one file per database
//!   DIR/2026-12-19T18-00-05Z.damaged/NAME    all databases, but SQLite found corruption in one
//!   DIR/2026-12-19T18-00-05Z.unfinished/     being written, or interrupted
//! ```

use std::time::SystemTime;

use crate::files::UNFINISHED;

/// Suffix of a backup that contains a corrupt database.
const CORRUPT: &str = ".damaged";

/// Length of the timestamp in a name.
const TIME: usize = "2026-12-19T18-00-05Z".len();

/// A backup in a store.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub struct Entry {
    /// The time in its name.
    pub time: SystemTime,
    /// What the suffix of its name says.
    pub state: State,
}

/// How the writing of a backup has ended.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum State {
    /// It is complete, and all databases were intact.
    Good,
    /// It is complete, but has a corrupt database.
    Corrupt,
    /// It is being written, or was interrupted.
    Unfinished,
}

impl Entry {
    /// Returns the name of a backup.
    pub fn name(&self) -> String {
        let time = humantime::format_rfc3339_seconds(self.time).to_string();
        let end = match self.state {
            State::Good => "",
            State::Corrupt => CORRUPT,
            State::Unfinished => UNFINISHED,
        };
        // Colons are special in some file systems and commands.
        format!("{}{end}", time.replace(':', "-"))
    }

    /// Parses a backup's name, or returns `None` for any other name.
    pub fn parse(name: &str) -> Option<Entry> {
        let (time, end) = name.split_at_checked(TIME)?;
        let state = match end {
            "" => State::Good,
            CORRUPT => State::Corrupt,
            UNFINISHED => State::Unfinished,
            _ => return None,
        };
        let (date, clock) = time.split_once('T')?;
        let time = format!("{date}T{}", clock.replace('-', ":"));
        let time = humantime::parse_rfc3339(&time).ok()?;
        let entry = Entry { time, state };
        (entry.name() == name).then_some(entry)
    }
}

#[cfg(test)]
mod tests {
    use std::time::Duration;

    use super::*;

    #[test]
    fn foreign_names_are_ignored() {
        let time = SystemTime::UNIX_EPOCH + Duration::from_secs(1_797_703_205);
        for (state, name) in [
            (State::Good, "2026-12-19T18-00-05Z"),
            (State::Corrupt, "2026-12-19T18-00-05Z.damaged"),
            (State::Unfinished, "2026-12-19T18-00-05Z.unfinished"),
        ] {
            let entry = Entry { time, state };
            assert_eq!(entry.name(), name);
            assert_eq!(Entry::parse(name), Some(entry));
        }
        for name in [
            "2026-12-19",
            "2026-12-19T18-00-05Z.old",
            "2026-13-19T18-00-05Z",
            "2026-12-19T18:00:05Z",
            "2026-12-19 18-00-05Z",
            "lost+found",
            "ééééééééééééééé",
            "",
        ] {
            assert_eq!(Entry::parse(name), None, "{name}");
        }
    }
}
