//! `scripts/fetch-upstream` when the current C dqlite cannot be had.

use std::fs;
use std::path::Path;
use std::process::Command;

use dq_blackbox::needs;

/// Runs `scripts/fetch-upstream` with `sources` as the machine's, after an earlier download. Returns why it failed.
fn refusal(dir: &Path, sources: &str) -> String {
    let (list, config) = (dir.join("sources.list"), dir.join("apt.conf"));
    fs::write(&list, sources).unwrap();
    let settings = format!("Dir::Etc::SourceList {list:?};\nDir::Etc::SourceParts \"-\";\n");
    fs::write(&config, settings).unwrap();
    let earlier = dir.join("upstream");
    fs::create_dir_all(&earlier).unwrap();

    let script = Path::new(env!("CARGO_MANIFEST_DIR")).join("../scripts/fetch-upstream");
    let mut fetch = Command::new(script);
    fetch.env("APT_CONFIG", config).env("CARGO_TARGET_DIR", dir);
    let ran = fetch.output().unwrap();
    let errors = String::from_utf8_lossy(&ran.stderr);
    assert!(!ran.status.success() && ran.stdout.is_empty(), "{errors}");
    assert!(!earlier.exists(), "there is nothing to fall back to");
    errors.lines().last().unwrap_or_default().to_owned()
}

#[test]
fn upstream_is_only_fetched_from_a_mirror_that_apt_verifies() {
    needs!("apt-get");
    let dir = tempfile::tempdir().unwrap();
    let why = refusal(dir.path(), "");
    assert!(why.ends_with("no mirror"), "{why}");

    let [vendor, mirror] = ["vendor", "mirror"].map(|name| dir.path().join(name));
    let line = |path: &Path| format!("deb file:{} stable main\n", path.display());
    let source = line(&vendor) + &line(&mirror);
    let why = refusal(dir.path(), &source);
    assert!(why.ends_with("that apt can verify"), "no suite: {why}");
    assert!(why.contains(mirror.to_str().unwrap()), "{why}");

    let suite = mirror.join("dists/testing");
    fs::create_dir_all(&suite).unwrap();
    fs::write(suite.join("Release"), "Suite: testing\nComponents: main\n").unwrap();
    let why = refusal(dir.path(), &source);
    assert!(why.ends_with("that apt can verify"), "no signature: {why}");
}
