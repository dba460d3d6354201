//! Checks the public API of each Rust crate against its `api.txt` snapshot.
//!
//! The listing is generated from the sources, so it needs no particular compiler and includes the items of all Cargo
//! features. An item that is re-exported from another crate of the workspace is listed in full, below its `pub use`.
//!
//! Whatever has `#[doc(hidden)]` is internal, and is left out. That is each crate's module `internals`, and some methods and fields of
//! stable types.
//!
//! The usual tools do not fit: cargo-public-api needs a nightly compiler, and cargo-semver-checks does not notice when
//! the type of a field or a parameter changes.

mod listing;
mod macros;
mod source;

use std::collections::BTreeSet;
use std::fs;
use std::path::Path;
use std::process::Command;

/// Set this environment variable to update the snapshots.
const UPDATE: &str = "DQ_API_UPDATE";

fn check(name: &str) {
    let crates = Path::new(env!("CARGO_MANIFEST_DIR")).join("..");
    let listing = listing::of(&crates, name);
    let record = crates.join(name).join(listing::RECORD);
    if std::env::var_os(UPDATE).is_some() {
        fs::write(&record, listing).expect("written");
        return;
    }
    if fs::read_to_string(&record).unwrap_or_default() == listing {
        return;
    }
    let now = tempfile::NamedTempFile::new().expect("created");
    fs::write(now.path(), listing).expect("written");
    let _ = Command::new("diff")
        .arg("-u")
        .arg(&record)
        .arg(now.path())
        .status();
    panic!(
        "the public API of {name} has changed. A program that follows the last release's manual has to keep working, unless \
         users gain from the break. If the change is wanted, record it, and give any upgrade step in CHANGELOG.md:\n    \
         {UPDATE}=1 cargo test --workspace --locked --test interface"
    );
}

#[test]
fn client_api_matches_snapshot() {
    check("dq-client");
}

#[test]
fn server_api_matches_snapshot() {
    check("dq-server");
}

#[test]
fn sqlite_api_matches_snapshot() {
    check("dq-sqlite");
}

#[test]
fn backup_api_matches_snapshot() {
    check("dq-backup");
}

/// Returns the types, traits and crates that a listing uses but does not declare.
fn undeclared(listing: &str) -> BTreeSet<&str> {
    let (mut declared, mut used) = (BTreeSet::new(), BTreeSet::new());
    for line in listing.lines().map(str::trim) {
        let words = line.split(|c: char| !c.is_alphanumeric() && c != '_');
        let mut names =
            words.filter(|it| it.starts_with(char::is_uppercase) || it.starts_with("dq_"));
        let declares = [
            "pub struct ",
            "pub enum ",
            "pub trait ",
            "pub type ",
            "pub const ",
            "type ",
        ];
        // Only a variant begins with a capital.
        if line.starts_with(char::is_uppercase) || declares.iter().any(|it| line.starts_with(it)) {
            declared.extend(names.next());
        }
        if !line.starts_with("pub use ") && !line.starts_with("#[") {
            // The shortest names are type parameters.
            used.extend(names.filter(|it| it.len() > 2));
        }
    }
    &used - &declared
}

#[test]
fn signatures_name_only_stable_types() {
    // From the standard library, and from chrono, time, uuid, serde and futures, which a program asks for with a feature.
    const OUTSIDE: &str = "
        Arc AsRef Box Clone Copy Cow Debug Default Deref DerefMut Display Drop Duration FnMut FnOnce From FromStr Future Into
        IntoIterator Option Output Path PathBuf RangeBounds Self Send Sized SocketAddr String Sync SystemTime ToOwned TryFrom Vec
        DateTime NaiveDate NaiveDateTime NaiveTime TimeZone Utc  Date OffsetDateTime PrimitiveDateTime Time  Uuid
        Deserialize DeserializeOwned Deserializer Serialize  FusedStream Stream  dq_client";
    let crates = Path::new(env!("CARGO_MANIFEST_DIR")).join("..");
    let read =
        |name| fs::read_to_string(crates.join(name).join(listing::RECORD)).expect("recorded");
    let all = ["dq-client", "dq-server", "dq-sqlite", "dq-backup"]
        .map(read)
        .concat();
    assert_eq!(undeclared(&all), OUTSIDE.split_whitespace().collect());
}

#[test]
fn listing_has_what_macros_write_but_no_hidden_field() {
    let inner = "
pub mod keys {
    pub struct Key { #[doc(hidden)] pub bits: u32 }
    macro_rules! from { ($($t:ty)*) => {$(impl From<$t> for Key {})*}; }
    from!(u8 u16);
}
";
    let expected = "\
pub use in_between::Key;
pub struct Key {
    _private: _,
}
impl From<u16> for Key {}
impl From<u8> for Key {}
";
    assert_eq!(listing_with(inner), expected);
}

/// Lists a crate that re-exports a type of the crate `inner` through a third one.
fn listing_with(inner: &str) -> String {
    let crates = tempfile::tempdir().expect("a directory");
    for (name, text) in [
        ("outer", "pub use in_between::Key;"),
        ("in-between", "pub use inner::keys::Key;"),
        ("inner", inner),
    ] {
        let src = crates.path().join(name).join("src");
        fs::create_dir_all(&src).expect("created");
        fs::write(src.join("lib.rs"), text).expect("written");
    }
    listing::of(crates.path(), "outer")
}

#[test]
fn removing_a_method_of_a_re_exported_type_changes_the_listing() {
    const METHOD: &str = "    pub fn load() -> Key {}\n";
    let inner = "
pub mod keys {
    pub struct Key { pub bits: u32, secret: u64 }
    impl Drop for Key {}
}
impl keys::Key {
    pub fn load() -> Key {}
    pub fn save(&self) {}
    #[doc(hidden)]
    pub fn internal(&self) {}
}
pub struct NotReExported;
impl Drop for NotReExported {}
";
    let expected = "\
pub use in_between::Key;
pub struct Key {
    pub bits: u32,
    _private: _,
}
impl keys::Key {
    pub fn load() -> Key {}
    pub fn save(&self) {}
}
impl Drop for Key {}
";
    assert_eq!(listing_with(inner), expected);
    let without = listing_with(&inner.replace(METHOD, ""));
    assert_ne!(without, expected);
    assert_eq!(without, expected.replace(METHOD, ""));
}
