//! The valid directories that mutation starts from, written by C dqlite and by dq.

use std::collections::BTreeMap;
use std::path::Path;
use std::sync::OnceLock;

use dq_raft::log::plan::FileOp;
use dq_server::internals::BOOTSTRAP_ID;

use crate::harness::{Harness, Setup, exec};

/// Contents by file name.
pub(super) type Files = BTreeMap<String, Vec<u8>>;

pub(super) fn all() -> &'static [Files] {
    static ALL: OnceLock<Vec<Files>> = OnceLock::new();
    ALL.get_or_init(|| {
        let golden = ["stopped", "killed", "snapshots-stopped", "snapshots-killed"];
        let mut all: Vec<Files> = golden.map(read_golden).into();
        all.extend(
            [(2, 0), (40, 0), (40, 2), (60, 8)].map(|(writes, setup)| written_by_dq(writes, setup)),
        );
        all
    })
}

fn read_golden(name: &str) -> Files {
    let root = Path::new(env!("CARGO_MANIFEST_DIR")).join("../dq-raft/tests/golden");
    let mut files = Files::new();
    for entry in std::fs::read_dir(root.join(name)).expect("it exists") {
        let entry = entry.expect("it can be listed");
        let name = entry.file_name().to_string_lossy().into_owned();
        let mut content = std::fs::read(entry.path()).expect("the file is readable");
        if name.starts_with("open-") {
            // They are checked in without their trailing zeros.
            content.resize(content.len().next_multiple_of(1 << 16), 0);
        }
        files.insert(name, content);
    }
    files
}

/// Returns the directory of a dq node that was killed after this many writes.
fn written_by_dq(writes: usize, setup: u8) -> Files {
    let mut harness = Harness::start(Setup {
        id: BOOTSTRAP_ID,
        ..Setup::of(setup, true)
    });
    for (name, odd) in [(&b"d"[..], 0), (b"e", 1)] {
        let id = harness.connect_to(name, &[]);
        for write in 0..writes {
            let sql = match write {
                0 => "CREATE TABLE t (a INTEGER PRIMARY KEY, b)",
                _ if write % 7 == odd => "INSERT INTO t (b) VALUES (zeroblob(9000))",
                _ => "INSERT INTO t (b) VALUES ('x')",
            };
            harness.send(id, &exec(sql));
            harness.settle();
        }
    }
    harness.files()
}

/// Returns the event name of a repair, for [`Coverage`](crate::coverage::Coverage).
pub(super) fn name_of(repair: &FileOp) -> &'static str {
    match repair {
        FileOp::Remove { .. } => "repaired: removed",
        FileOp::Rename { .. } => "repaired: renamed",
        FileOp::Cut { .. } => "repaired: cut",
        FileOp::CopyPrefix { .. } => "repaired: copied",
        FileOp::SyncDirectory => "repaired",
    }
}
