//! The public API of the Rust crates is the one that is recorded, as `api.txt` beside each crate's sources.
//!
//! The listing is made from the sources, so it needs no particular compiler, and has the items of all cargo features. What
//! a macro makes is not in it.

mod listing;
mod source;

use std::fs;
use std::path::Path;
use std::process::Command;

use source::Source;

/// Records wanted changes.
const UPDATE: &str = "DQ_API_UPDATE";

fn check(name: &str) {
    let folder = Path::new(env!("CARGO_MANIFEST_DIR"))
        .join("../crates")
        .join(name);
    let listing = listing::of(&Source::read(&folder.join("src/lib.rs")));
    let record = folder.join("api.txt");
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
        "the public API of {name} has changed. Programs that were written for a release have to compile still: what goes \
         stays as a deprecated item. If the change is wanted, record it, and tell users in CHANGELOG.md:\n    \
         {UPDATE}=1 cargo test --workspace --locked --test interface"
    );
}

#[test]
fn the_clients_api_is_the_recorded_one() {
    check("dq-client");
}

#[test]
fn the_servers_api_is_the_recorded_one() {
    check("dq-server");
}
