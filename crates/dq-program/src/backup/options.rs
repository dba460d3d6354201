//! The `--backup-…` options of `dq-server run`, and the parsers that `backup --follow` shares with them.

use std::ffi::OsStr;
use std::time::Duration;

use clap::builder::TypedValueParser;
use clap::error::{ContextKind, ContextValue};
use clap::{Arg, Args, Command};
use dq_backup::internals::{Recipient, check_interval, check_settings, check_tick_interval, store};
use dq_backup::{Backup, BackupBuilder};

use crate::Result;

#[derive(Debug, Args)]
pub(crate) struct Schedule {
    /// Back up all databases continuously, to this directory or to s3://BUCKET/PREFIX. The leader takes the backups, so
    /// give every node the same option and access to the same directory. `dq-server restore` loads one.
    #[arg(long, value_name = "DIR|URL", value_parser = Unshown(location), hide_env_values = true)]
    backup_to: Option<String>,
    /// Time between two full backups, such as 30m or 6h. Default: 1d.
    #[arg(long, value_name = "DURATION", requires = "backup_to", value_parser = interval)]
    backup_every: Option<Duration>,
    /// Number of good full backups to keep, with the changes since the oldest. Default: 7, or more if an earlier writer
    /// of the location has kept more.
    #[arg(long, value_name = "NUMBER", requires = "backup_to", value_parser = clap::value_parser!(u32).range(1..))]
    backup_keep: Option<u32>,
    /// How often to back up what has changed. With `off`, only full backups are made, and `dq-server restore --at`
    /// cannot go back to the times between them.
    #[arg(long, value_name = "DURATION|off", default_value = "1s", requires = "backup_to", value_parser = changes)]
    backup_changes_every: Changes,
    /// Compress full backups with zstd.
    #[arg(long, requires = "backup_to")]
    backup_compress: bool,
    /// Encrypt backups to these comma-separated public keys from `age-keygen`. Any one of the private keys restores them.
    #[arg(long, value_name = "KEY", value_delimiter = ',', requires = "backup_to", value_parser = Unshown(Recipient::parse),
          hide_env_values = true)]
    backup_encrypt_to: Vec<Recipient>,
}

/// The time between two backups of the changes, unless they are turned off.
#[derive(Debug, Clone, Copy)]
struct Changes(Option<Duration>);

/// A parser whose errors leave out the value, which may be a private key or a URL with credentials.
#[derive(Clone)]
pub(super) struct Unshown<P>(pub(super) P);

impl<P: TypedValueParser> TypedValueParser for Unshown<P> {
    type Value = P::Value;

    fn parse_ref(
        &self,
        command: &Command,
        option: Option<&Arg>,
        value: &OsStr,
    ) -> Result<P::Value, clap::Error> {
        let parsed = self.0.parse_ref(command, option, value);
        parsed.map_err(|mut error| {
            error.insert(
                ContextKind::InvalidValue,
                ContextValue::String("(not shown)".to_owned()),
            );
            error
        })
    }
}

fn location(text: &str) -> Result<String, String> {
    store::parse(text).map(|_| text.to_owned())
}

fn changes(text: &str) -> Result<Changes, &'static str> {
    let interval = (text != "off").then(|| tick_interval(text));
    interval.transpose().map(Changes)
}

pub(super) fn tick_interval(text: &str) -> Result<Duration, &'static str> {
    let parsed = humantime::parse_duration(text);
    check_tick_interval(
        parsed.map_err(|_| "a duration is a number with a unit, such as 1s or 10s")?,
    )
}

pub(super) fn interval(text: &str) -> Result<Duration, &'static str> {
    let parsed = humantime::parse_duration(text);
    check_interval(parsed.map_err(|_| "a duration is a number with a unit, such as 30m, 6h or 1d")?)
}

impl Schedule {
    /// Returns the settings if `--backup-to` is set.
    ///
    /// # Errors
    /// The S3 settings are invalid or incomplete.
    pub(crate) fn builder(&self) -> Result<Option<BackupBuilder>> {
        let Some(location) = &self.backup_to else {
            return Ok(None);
        };
        let mut builder = Backup::builder(location)
            .changes_every(self.backup_changes_every.0)
            .compress(self.backup_compress);
        if let Some(interval) = self.backup_every {
            builder = builder.every(interval);
        }
        if let Some(count) = self.backup_keep {
            builder = builder.keep(count);
        }
        for key in &self.backup_encrypt_to {
            builder = builder.encrypt_to(key.to_string());
        }
        check_settings(builder.clone())?;
        Ok(Some(builder))
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn intervals_have_a_unit() {
        assert_eq!(interval("6h"), Ok(Duration::from_secs(6 * 3600)));
        for text in ["6", "0s", "10ms", "2000years", "often"] {
            assert!(interval(text).is_err(), "{text}");
        }
    }
}
