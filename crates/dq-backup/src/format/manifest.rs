//! The manifest of a backup: the name, size and checksum of each database, so that a restore notices what is missing.

use std::collections::BTreeSet;
use std::fs::File;
use std::io::{self, Read};
use std::path::{Component, Path};

use data_encoding::HEXLOWER;
use ring::digest::{Context, SHA256};
use serde::{Deserialize, Serialize};

use super::file_names;
use super::packing::Packing;
use super::position::Position;
use crate::Result;

/// The manifest's file name. No database's file starts with a dot, and shell patterns skip it. Stored backups have this
/// name, so it cannot change.
pub(crate) const MANIFEST: &str = ".manifest-journal";

/// The latest version. A plain backup without a position keeps version 1, since it needs nothing newer.
const VERSION: u32 = 2;

/// The contents of a full backup.
#[derive(Debug, Serialize, Deserialize)]
pub struct Manifest {
    version: u32,
    /// Where a continuous backup goes on from.
    #[serde(skip_serializing_if = "Option::is_none")]
    pub(crate) changes: Option<Position>,
    /// The log index of a scheduled backup that has no position.
    #[serde(skip_serializing_if = "Option::is_none")]
    pub(crate) index: Option<u64>,
    /// The tenure of the cluster that has made a scheduled backup.
    #[serde(skip_serializing_if = "Option::is_none")]
    pub(crate) owner: Option<String>,
    #[serde(flatten)]
    pub(crate) packing: Packing,
    /// Its databases.
    pub files: Vec<Record>,
}

/// One database of a backup.
#[derive(Debug, Serialize, Deserialize)]
pub struct Record {
    /// The database's name, with `%` and bytes that are not UTF-8 percent-encoded.
    database: String,
    /// The file's path, relative to the backup.
    pub(crate) path: String,
    /// Of the file as it is stored, so that checking it needs no key.
    pub size: u64,
    pub(crate) sha256: String,
    /// The database had a damaged page, and the file is only a note about that.
    #[serde(default, skip_serializing_if = "std::ops::Not::not")]
    pub(crate) damaged: bool,
    /// C dqlite's SQLite has computed the database's indexes.
    #[serde(default, skip_serializing_if = "std::ops::Not::not")]
    pub(crate) c_dqlite: bool,
}

impl Manifest {
    pub(crate) fn new() -> Manifest {
        Manifest {
            version: 1,
            packing: Packing::default(),
            changes: None,
            index: None,
            owner: None,
            files: Vec::new(),
        }
    }

    /// Records which tick of a continuous backup the databases are from, if any, and how their files are packed.
    pub(crate) fn describe(&mut self, position: Option<Position>, packing: Packing) {
        if position.is_some() || !packing.is_plain() {
            (self.version, self.changes, self.packing) = (VERSION, position, packing);
        }
    }

    pub(crate) fn add(&mut self, database: &[u8], path: String, size: u64, sha256: String) {
        self.files.push(Record {
            database: file_names::encoded(database, |c| c == '%'),
            path,
            size,
            sha256,
            damaged: false,
            c_dqlite: false,
        });
    }

    /// Marks the listed files of these databases as C dqlite's.
    pub(crate) fn mark_as_of_c(&mut self, databases: &[Vec<u8>]) {
        let databases = BTreeSet::from_iter(databases);
        for record in &mut self.files {
            record.c_dqlite = databases.contains(&record.database());
        }
    }

    pub(crate) fn encode(&self) -> Result<String> {
        Ok(serde_json::to_string_pretty(self)? + "\n")
    }

    pub(crate) fn decode(content: &[u8]) -> Result<Manifest> {
        #[derive(Deserialize)]
        struct Header {
            version: u32,
        }
        let Header { version } = serde_json::from_slice(content)?;
        if !(1..=VERSION).contains(&version) {
            bail!("its version, {version}, needs a later release of dq-server");
        }
        let manifest: Manifest = serde_json::from_slice(content)?;
        for Record { path, .. } in &manifest.files {
            let mut parts = Path::new(path).components();
            if path.is_empty() || !parts.all(|part| matches!(part, Component::Normal(_))) {
                bail!("{path:?} is not a path inside the backup");
            }
        }
        Ok(manifest)
    }
}

impl Record {
    pub(crate) fn database(&self) -> Vec<u8> {
        file_names::database(&self.database)
    }
}

/// Returns the SHA-256 of a file, as `sha256sum` prints it.
pub(crate) fn checksum(path: &Path) -> io::Result<String> {
    let (mut file, mut context) = (File::open(path)?, Context::new(&SHA256));
    let mut buffer = vec![0; 1 << 20];
    loop {
        match file.read(&mut buffer)? {
            0 => return Ok(HEXLOWER.encode(context.finish().as_ref())),
            count => context.update(&buffer[..count]),
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    fn encoded(path: &str) -> String {
        let mut manifest = Manifest::new();
        manifest.add(b"%41\xff\n", path.to_owned(), 1, String::new());
        manifest.encode().expect("encoded")
    }

    #[test]
    fn manifest_keeps_any_database_name() {
        let manifest = Manifest::decode(encoded("a%/b").as_bytes()).expect("valid");
        assert_eq!(manifest.files[0].database(), b"%41\xff\n");
    }

    #[test]
    fn invalid_manifests_are_rejected() {
        let valid = encoded("a");
        for end in 0..valid.trim_end().len() {
            assert!(Manifest::decode(&valid.as_bytes()[..end]).is_err(), "{end}");
        }
        for path in ["", "../a", "/a", "a/../../b"] {
            let decoded = Manifest::decode(encoded(path).as_bytes());
            assert!(decoded.is_err(), "{path}");
        }
        let error = Manifest::decode(br#"{"version": 3}"#).expect_err("unknown");
        assert!(error.to_string().contains("later release"), "{error}");
    }
}
