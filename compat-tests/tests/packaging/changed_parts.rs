//! `scripts/changed-parts`, in a repository of its own.

use std::path::Path;
use std::process::Command;

use dq_blackbox::servers::find_in_path_or_skip;

const SET_UP: &str = r#"
    mkdir -p origin/scripts origin/docs
    cp "$SCRIPTS/changed-parts" "$SCRIPTS/require" origin/scripts
    echo text >origin/docs/HTTP.md
    git() { command git -c user.name=test -c user.email=test@example.com "$@"; }
    git init -q -b main origin
    git -C origin add .
    git -C origin commit -qm first
    git clone -q origin clone
    cd clone
"#;

/// Returns the parts that are chosen after a change to a fresh clone.
fn parts_after(change: &str) -> String {
    let dir = tempfile::tempdir().expect("a directory");
    let scripts = Path::new(env!("CARGO_MANIFEST_DIR")).join("../scripts");
    let output = Command::new("sh")
        .args(["-ec", &format!("{SET_UP}\n{change}\nscripts/changed-parts")])
        .env("SCRIPTS", scripts)
        .env("GIT_CONFIG_GLOBAL", "/dev/null")
        .current_dir(&dir)
        .output()
        .expect("sh starts");
    assert!(output.status.success(), "{change}: {output:?}");
    let parts = String::from_utf8_lossy(&output.stdout);
    Vec::from_iter(parts.lines()).join(" ")
}

#[test]
fn changed_parts_cover_edited_new_moved_and_committed_files() {
    if find_in_path_or_skip("git").is_none() {
        return;
    }
    let everything = "capi clients compat dashboard embedding faults lint packaging simulator stress system unit";
    for (change, parts) in [
        ("", ""),
        ("echo more >>docs/HTTP.md", "lint packaging"),
        ("git rm -q docs/HTTP.md; git commit -qm x", "lint packaging"),
        ("touch 'docs/ä b.png'", "lint packaging"),
        (
            "mkdir -p compat-tests/dashboard; git mv docs/HTTP.md compat-tests/dashboard/a.js",
            "dashboard lint packaging",
        ),
        (
            "git remote remove origin; git switch -qc work; git rm -q docs/HTTP.md; git commit -qm x",
            "lint packaging",
        ),
        ("touch unknown", everything),
    ] {
        assert_eq!(parts_after(change), parts, "{change}");
    }
}
