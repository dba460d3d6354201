//! What `scripts/release` builds: the tarball, and the Debian packages, installed in place of Debian's own.

use std::fs;
use std::path::PathBuf;
use std::process::Command;

use dq_blackbox::needs;
use dq_blackbox::program::Run;
use dq_blackbox::servers::skip;

use crate::{build, repository};

#[test]
fn tarball_and_packages_work() {
    needs!("dpkg-deb", "apt-get", "dqlite-demo", "sqlite3", "unshare");
    let namespaces = ["-m", "-n", "--pid", "--fork", "--kill-child"];
    let mut unshare = Command::new("unshare");
    if !unshare.args(namespaces).arg("true").outcome().0 {
        return skip("a file system of its own takes root");
    }
    dq_blackbox::servers::sqlite_extension();
    let out = build("release", &[], "dist");
    let unpacked = tempfile::tempdir().expect("a directory");
    Command::new("unshare")
        .args(namespaces)
        .args(["--mount-proc", "sh"])
        .arg(repository().join("compat-tests/tests/capi/tarball.sh"))
        .args([&out, &repository().join("scripts/demo")])
        .current_dir(&unpacked)
        .succeeds_with("the tarball works");

    let packages: Vec<PathBuf> = fs::read_dir(out)
        .expect("the packages")
        .map(|entry| entry.expect("an entry").path())
        .filter(|path| path.extension().is_some_and(|extension| extension == "deb"))
        .collect();
    assert_eq!(packages.len(), 6, "{packages:?}");
    let scratch = tempfile::tempdir().expect("a directory");
    let text = Command::new("unshare")
        .args(namespaces)
        .arg("sh")
        .arg(repository().join("compat-tests/tests/capi/package.sh"))
        .arg(scratch.path())
        .args(&packages)
        .succeeds();
    assert!(text.ends_with("installed\n"), "{text}");
}
