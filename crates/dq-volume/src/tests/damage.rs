//! A local copy that changes or fails underneath its instance.

use std::os::unix::fs::FileExt;

use super::*;
use crate::files::Writer;

/// Large enough to go straight to the tables.
const SIZE: usize = 200_000;

fn copy(lab: &Lab, machine: &str, ino: u64) -> PathBuf {
    lab.directory(machine).join(format!(".dq-volume/{ino}"))
}

fn lose_sector(path: &Path) {
    let file = fs::File::options().write(true).open(path).unwrap();
    file.write_all_at(&[0; 512], 8192).unwrap();
}

#[test]
fn any_use_of_a_damaged_block_ends_the_holder_and_a_restart_repairs_it() {
    let lab = Lab::new();
    let ino = save(&lab.holder("a"), "file", &noise(SIZE));
    let expected = lab.export().unwrap();
    let uses: [fn(&mut Files, u64) -> io::Result<()>; 3] = [
        |files, ino| files.replica.contents.read(ino, 8200, 1).map(drop),
        |files, ino| files.put(ino, 0, b"elsewhere in the block").map(drop),
        |files, ino| files.resize(ino, 9000, Writer::Thread(1)),
    ];
    for operation in uses {
        let standby = lab.standby("b");
        lose_sector(&copy(&lab, "b", ino));
        let ((holder, ended), (sender, reply)) = (promote(standby), mpsc::channel());
        holder.queue.call(
            |files| operation(files, ino),
            move |result| sender.send(result).unwrap(),
        );
        assert_refused::<()>(Err(ended.try_recv().unwrap()), "is damaged");
        assert!(reply.try_recv().is_err());
        drop(holder);
        assert!(reply.recv().unwrap().is_err());
        assert!(lab.export().unwrap() == expected);
        assert!(list_copy(&lab.holder("b")) == expected);
    }
}

#[test]
fn write_that_the_disk_loses_is_not_replicated() {
    let lab = Lab::new();
    let (holder, ended) = promote(lab.standby("a"));
    holder.queue.with(|files| {
        let ino = write_file(files, "file", &noise(SIZE)).unwrap();
        lose_sector(&copy(&lab, "a", ino));
    });
    assert_refused::<()>(Err(ended.recv_timeout(PATIENCE).unwrap()), "is damaged");
    assert!(lab.export().unwrap().is_empty());
}

#[test]
fn log_is_not_replayed_onto_a_damaged_block() {
    let lab = Lab::new();
    let holder = lab.holder("a");
    let ino = save(&holder, "file", &noise(SIZE));
    holder
        .flush(&timeout(), |files| _ = files.put(ino, 0, b"x"))
        .unwrap();
    let mut standby = lab.standby("b");
    lose_sector(&copy(&lab, "b", ino));
    standby.claim(|| true).unwrap();
    assert_refused(standby.promote(drop), "is damaged");
}

#[test]
fn restart_replaces_a_file_that_cannot_be_read() {
    let lab = Lab::new();
    let path = copy(&lab, "a", save(&lab.holder("a"), "file", &noise(SIZE)));
    fs::remove_file(&path).unwrap();
    std::os::unix::fs::symlink("nowhere", path).unwrap();
    assert!(list_copy(&lab.holder("a")) == lab.export().unwrap());
}
