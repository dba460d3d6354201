//! Which operations wait, and which are refused.

use super::*;
use crate::files::{Wait, Writer};

const THREAD: Writer = Writer::Thread(1);

fn is_barrier<T>(files: &mut Files, operation: impl FnOnce(&mut Files) -> T) -> bool {
    files.wait = Wait::Nothing;
    operation(files);
    files.wait == Wait::Barrier
}

/// Returns a WAL with pages of 512 bytes, and a transaction of two frames.
fn wal() -> Vec<u8> {
    let words = |words: &[u32]| Vec::from_iter(words.iter().flat_map(|word| word.to_be_bytes()));
    let checksum = |bytes: &[u8]| words(&dq_wire::wal::index::checksum(bytes));
    let magic = 0x377f_0682 + u32::from(cfg!(target_endian = "big"));
    let mut summed = words(&[magic, 3_007_000, 512, 0, 11, 22]);
    let mut wal = [summed.clone(), checksum(&summed)].concat();
    for (page, size) in [(1, 0), (2, 2)] {
        summed.extend([words(&[page, size]), noise(512)].concat());
        wal.extend([words(&[page, size, 11, 22]), checksum(&summed), noise(512)].concat());
    }
    wal
}

#[test]
fn write_that_completes_a_commit_frame_waits_in_any_order() {
    let (lab, wal) = (Lab::new(), wal());
    let orders = [
        [0..568, 568..592, 592..1000, 1000..1104],
        [0..32, 32..568, 592..1104, 568..592],
        [0..568, 568..584, 592..1104, 584..592],
    ];
    lab.holder("a").queue.with(|files| {
        for (n, order) in orders.into_iter().enumerate() {
            let ino = create(files, &format!("{n}-wal"));
            let waits = order.map(|part| {
                is_barrier(files, |it| {
                    it.write(ino, part.start as u64, &wal[part], THREAD)
                        .unwrap()
                })
            });
            assert_eq!(waits, [false, false, false, true], "order {n}");
        }
    });
}

#[test]
fn rollback_transaction_waits_only_at_its_end() {
    let lab = Lab::new();
    let ends: [fn(&mut Files, u64) -> io::Result<()>; 3] = [
        |files, journal| files.write(journal, 0, &[0; 28], THREAD).map(drop),
        |files, journal| files.resize(journal, 0, THREAD),
        |files, _| files.remove((ROOT, b"db-journal")),
    ];
    let mut header = [0; 512];
    (header[22], header[26]) = (2, 16);
    lab.holder("a").queue.with(|files| {
        let [database, journal, other] =
            ["db", "db-journal", "other"].map(|name| create(files, name));
        for end in ends {
            assert!(!is_barrier(files, |it| it
                .write(journal, 0, &header, THREAD)
                .unwrap()));
            assert!(is_barrier(files, |it| it.sync(ROOT, Writer::Thread(2))));
            let waits = [journal, ROOT, database, ROOT, other]
                .map(|ino| is_barrier(files, |it| it.sync(ino, THREAD)));
            assert_eq!(waits, [false, false, false, true, true]);
            assert!(!is_barrier(files, |it| it.close(journal, 0).unwrap()));
            assert!(is_barrier(files, |it| end(it, journal).unwrap()));
            assert!(is_barrier(files, |it| it.sync(database, THREAD)));
        }
    });
}

#[test]
fn connection_that_only_reads_never_waits() {
    let lab = Lab::new();
    lab.holder("a").queue.with(|files| {
        let [database, wal, index, foreign] =
            ["db", "db-wal", "db-shm", "other-shm"].map(|name| create(files, name));
        assert!(!is_barrier(files, |files| {
            files.write(index, 4095, &[0], THREAD).unwrap();
            files.write(index, 0, &[1; 4096], Writer::Mapping).unwrap();
            for (ino, version) in [(index, 0), (wal, 0), (database, 1)] {
                files.close(ino, version).unwrap();
            }
            files.remove((ROOT, b"db-shm")).unwrap();
            files.remove((ROOT, b"db-wal")).unwrap();
        }));
        assert!(is_barrier(files, |it| it.close(foreign, 0).unwrap()));
    });
}

#[test]
fn quota_refuses_growth_until_a_file_is_deleted() {
    let lab = Lab::new();
    lab.holder("a").queue.with(|files| {
        files.quota = 5000;
        let ino = write_file(files, "file", &[1; 3000]).unwrap();
        let refused = [
            files.put(ino, 3000, &[1; 1000]).map(drop),
            files.resize(ino, u64::MAX, THREAD),
            files.allocate(ino, 0, 4000),
            files.link(ino, (ROOT, b"link")),
            files.create((ROOT, b"new"), FILE, (0, 0), b"").map(drop),
        ];
        assert_eq!(
            refused.map(|it| it.unwrap_err().kind()),
            [io::ErrorKind::StorageFull; 5]
        );
        files.quota = 4000;
        files.put(ino, 0, b"overwritten").unwrap();
        files.remove((ROOT, b"file")).unwrap();
        write_file(files, "next", &[1; 2976]).unwrap();
    });
}

#[test]
fn close_waits_only_while_its_file_has_unreplicated_changes() {
    let lab = Lab::new();
    let holder = lab.holder("a");
    let [idle, sent, marked] = ["idle", "sent", "marked"].map(|name| save(&holder, name, b"x"));
    lab.sql("CREATE TRIGGER stall BEFORE INSERT ON log BEGIN SELECT RAISE(ABORT, 'full'); END");
    holder.queue.with(|files| files.put(sent, 0, b"y")).unwrap();
    wait_until(|| lab.metrics.retries.get() > 0);
    holder.queue.with(|files| {
        files.put(marked, 0, b"y").unwrap();
        let waits =
            [idle, sent, marked].map(|ino| is_barrier(files, |it| it.close(ino, 0).unwrap()));
        assert_eq!(waits, [false, true, true]);
    });
}
