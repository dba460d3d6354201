//! The mapping between database names and file names.
//!
//! A file is named after its database. Characters that a file name cannot contain, or that would hide the file, are
//! percent-encoded. A name that is too long for one file is split into nested directories whose names end in `%`.

use std::path::PathBuf;

use data_encoding::HEXLOWER;
use percent_encoding::{percent_decode_str, percent_encode_byte};
use ring::digest::{SHA256, digest};

/// Maximum length of a file name in bytes.
const FILE_NAME_MAX: usize = 255;

/// Maximum length in bytes of a file's path in an object store. S3 allows 1024 for the whole key, prefix included.
const OBJECT_PATH_MAX: usize = 600;

/// Returns the relative path of a database's file in a backup.
pub(crate) fn file(database: &[u8]) -> PathBuf {
    visible(encoded(database, is_special))
}

/// Like [`file()`], for an object store. Some stores turn a backslash into a slash, and their listings are XML, which
/// loses white space at the end and cannot hold all characters. A name that is too long is replaced by its hash, so
/// only the manifest has it.
pub(crate) fn object(database: &[u8]) -> PathBuf {
    let is_special = |c| is_special(c) || matches!(c, '\\' | '\u{fffe}' | '\u{ffff}');
    let mut name = encoded(database, is_special);
    if let Some(rest) = name.strip_suffix(' ') {
        name = format!("{rest}%20");
    }
    let path = visible(name);
    if path.as_os_str().len() <= OBJECT_PATH_MAX {
        return path;
    }
    // No encoded name has a `%` without hex digits.
    let hash = HEXLOWER.encode(digest(&SHA256, database).as_ref());
    PathBuf::from(format!("%sha256-{hash}"))
}

fn is_special(c: char) -> bool {
    c == '/' || c == '%' || c.is_ascii_control()
}

fn visible(name: String) -> PathBuf {
    match name.strip_prefix('.') {
        Some(rest) => parts(format!("%2E{rest}")),
        None => parts(name),
    }
}

/// Returns an alternative path for the same database, for case-insensitive file systems.
pub(crate) fn other_file(database: &[u8]) -> PathBuf {
    parts(encoded(database, |c| c.is_ascii()))
}

/// Percent-encodes the selected characters, and bytes that are not UTF-8. The library's `percent_encode` would also encode
/// every character that is not ASCII, which stored names keep.
pub fn encoded(database: &[u8], is_special: impl Fn(char) -> bool) -> String {
    let mut name = String::with_capacity(database.len());
    for chunk in database.utf8_chunks() {
        for c in chunk.valid().chars() {
            if is_special(c) {
                name.extend(c.encode_utf8(&mut [0; 4]).bytes().map(percent_encode_byte));
            } else {
                name.push(c)
            }
        }
        name.extend(chunk.invalid().iter().copied().map(percent_encode_byte));
    }
    name
}

/// Splits a name into path components that are short enough for a file system.
fn parts(name: String) -> PathBuf {
    if name.len() <= FILE_NAME_MAX {
        return PathBuf::from(name);
    }
    // No component may be hidden or escape from the directory.
    let name = name.replace('.', "%2E");
    let mut rest = name.as_str();
    let mut path = PathBuf::new();
    while rest.len() > FILE_NAME_MAX {
        let mut end = FILE_NAME_MAX - 1;
        while !rest.is_char_boundary(end) {
            end -= 1;
        }
        let (part, after) = rest.split_at(end);
        path.push(format!("{part}%"));
        rest = after;
    }
    path.join(rest)
}

/// Decodes a file name. A `%` without two hex digits is literal.
pub fn database(file: &str) -> Vec<u8> {
    percent_decode_str(file).collect()
}

#[cfg(test)]
mod tests {
    use super::*;

    /// Returns the database that a restore finds at a path.
    fn read(path: &std::path::Path) -> Vec<u8> {
        let mut parts = path.iter().map(|part| part.to_str().expect("text"));
        let last = parts.next_back().expect("a name");
        let before = parts.map(|part| part.strip_suffix('%').expect("marked"));
        database(&(before.collect::<String>() + last))
    }

    #[test]
    fn file_names_round_trip() {
        for (name, want) in [
            ("app.db", "app.db"),
            ("../a/b", "%2E.%2Fa%2Fb"),
            ("100%41\n", "100%2541%0A"),
            ("ü x", "ü x"),
        ] {
            assert_eq!(file(name.as_bytes()), PathBuf::from(want));
            assert_eq!(database(want), name.as_bytes());
            assert_eq!(read(&other_file(name.as_bytes())), name.as_bytes());
        }
        let own = "5%, %é, %+1 and %zz";
        assert_eq!(database(own), own.as_bytes());
        let latin = b"a/\xfc\xff";
        assert_eq!(file(latin), PathBuf::from("a%2F%FC%FF"));
        assert_eq!(database("a%2F%FC%FF"), latin);
        assert_eq!(read(&other_file(latin)), latin);
        assert_eq!(other_file("Aü.".as_bytes()), PathBuf::from("%41ü%2E"));
        assert_eq!(database("%2f%%41%4"), b"/%A%4");
        assert_ne!(other_file(b"App"), other_file(b"app"));
    }

    #[test]
    fn object_names_are_portable() {
        for (name, want) in [
            ("ü x.db", "ü x.db"),
            ("a\\b ", "a%5Cb%20"),
            (".\u{ffff}", "%2E%EF%BF%BF"),
        ] {
            assert_eq!(object(name.as_bytes()), PathBuf::from(want));
            assert_eq!(database(want), name.as_bytes());
        }
        let (one, other) = (object(&[0xff; 504]), object(&[0xff; 503]));
        let hashed = "%sha256-c00173cde437c86c96c67f70c1a2514bbe571e4c9649e8f4b36277f9a555380f";
        assert!(one != other && one.as_os_str() == hashed);
    }

    #[test]
    fn long_names_become_paths() {
        for name in [
            "n".repeat(255),
            "n".repeat(256),
            ".".repeat(504),
            "%".repeat(504),
            "ü".repeat(252),
            "a/.".repeat(168),
            format!("{}..", "n".repeat(254)),
        ] {
            let path = file(name.as_bytes());
            assert_eq!(read(&path), name.as_bytes());
            for part in path.iter().map(|part| part.to_str().expect("text")) {
                assert!(part.len() <= FILE_NAME_MAX, "{part}");
                assert!(!part.starts_with('.'), "{part}");
            }
        }
    }
}
