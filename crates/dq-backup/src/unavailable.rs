//! The error that every layer tells from damage.

use std::path::Path;
use std::{fmt, io};

use crate::files::at;

/// A failure that says nothing about the backups, such as an outage or a missing key. It must never be taken for damage.
#[derive(Debug, Clone)]
pub struct Unavailable(pub(crate) String);

pub(crate) type Response<T> = Result<T, Unavailable>;

impl fmt::Display for Unavailable {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.write_str(&self.0)
    }
}

impl std::error::Error for Unavailable {}

pub(crate) fn failed_at(path: &Path) -> impl Fn(io::Error) -> Unavailable {
    move |error| Unavailable(at(path, &error))
}
