//! The fence, the queue and the standby.

use super::*;
use crate::batch::Batch;
use crate::change::{Change, Codec};
use crate::snapshot;
use crate::store::Store;

const TABLES: [&str; 5] = ["inode", "entry", "block", "history", "log"];

fn merge(holder: &Holder) {
    holder
        .flush(&timeout(), |files| files.wants_merge = true)
        .unwrap();
}

#[test]
fn deposed_holder_neither_writes_nor_acknowledges() {
    let lab = Lab::new();
    let (old, ended) = promote(lab.standby("a"));
    assert!(lab.standby("b").claim(|| false).is_err());
    save(&old, "kept", b"1");
    let _new = lab.holder("b");
    let (sender, reply) = mpsc::channel();
    old.queue.call(
        |files| write_file(files, "lost", b"2"),
        move |result| sender.send(result).unwrap(),
    );
    assert_refused::<()>(Err(ended.recv_timeout(PATIENCE).unwrap()), "taken over");
    assert!(reply.try_recv().is_err());
    drop(old);
    assert!(reply.recv().unwrap().is_err());
    assert_eq!(names(&lab.export().unwrap()), ["kept"]);
}

#[test]
fn batches_take_effect_once_and_in_order() {
    let lab = Lab::new();
    lab.standby("a");
    let head = || {
        snapshot::head(&mut *lab.pool.get().unwrap())
            .unwrap()
            .unwrap()
    };
    let mut store = Store::claim(lab.pool.clone(), head(), Codec::default()).unwrap();
    let batch = || Batch {
        changes: Vec::new(),
        is_merge: true,
        is_importing: false,
        usage: head().usage,
        weight: 0,
    };
    let [first, second] = [(); 2].map(|()| store.prepare(batch()));
    let early = second.send();
    assert_eq!(head().seq, 1);
    first.send().unwrap();
    assert!(matches!(second.settle(early), Err(Error::Transient(_))));
    for prepared in [&first, &second, &first, &second] {
        assert!(prepared.settle(prepared.send()).unwrap());
    }
    assert_eq!(head().seq, 3);
}

#[test]
fn upload_is_stored_whole_although_batches_are_refused() {
    let lab = Lab::new();
    let (holder, data) = (lab.holder("a"), noise(6 << 20));
    let ino = save(&holder, "upload", &data[..1 << 20]);
    lab.sql("CREATE TRIGGER stall BEFORE INSERT ON log BEGIN SELECT RAISE(ABORT, 'full'); END");
    std::thread::scope(|scope| {
        scope.spawn(|| {
            wait_until(|| lab.metrics.retries.get() > 1);
            lab.sql("DROP TRIGGER stall");
        });
        for (part, n) in data.chunks(1 << 17).zip(0..) {
            holder
                .call(&timeout(), |files| files.put(ino, n << 17, part))
                .unwrap();
        }
    });
    holder
        .call(&timeout(), |files| files.close(ino, 0))
        .unwrap();
    assert!(lab.export().unwrap()[Path::new("upload")].2 == data);
}

#[test]
fn restore_ends_an_idle_holder_and_rewinds_the_standby() {
    let lab = Lab::new();
    let (holder, ended) = promote(lab.standby("a"));
    let ino = save(&holder, "file", b"old");
    merge(&holder);
    let before = list_copy(&holder);
    lab.sql(
        &TABLES
            .map(|it| format!("CREATE TABLE old_{it} AS SELECT * FROM {it};"))
            .concat(),
    );
    holder
        .queue
        .with(|files| files.put(ino, 0, b"newer"))
        .unwrap();
    merge(&holder);
    let standby = lab.standby("b");
    let restore =
        TABLES.map(|it| format!("DELETE FROM {it}; INSERT INTO {it} SELECT * FROM old_{it};"));
    lab.sql(&format!("BEGIN; {} COMMIT", restore.concat()));
    assert_refused::<()>(Err(ended.recv_timeout(PATIENCE).unwrap()), "restored");
    assert_eq!(list_copy(&promote(standby).0), before);
}

#[test]
fn only_blocks_that_differ_are_fetched() {
    let lab = Lab::new();
    let (holder, mut standby) = (lab.holder("a"), lab.standby("b"));
    let ino = save(&holder, "large", &noise(500_000));
    standby.catch_up().unwrap();
    let (expected, fetched) = (list_copy(&holder), lab.metrics.fetched_bytes.get());
    drop(holder);
    assert!(list_copy(&promote(standby).0) == expected);
    assert_eq!(lab.metrics.fetched_bytes.get(), fetched);

    let mut damaged = noise(500_000);
    damaged[100_000] ^= 1;
    fs::write(lab.directory("a/.dq-volume").join(ino.to_string()), damaged).unwrap();
    assert!(list_copy(&lab.holder("a")) == expected);
    assert_eq!(
        (lab.metrics.fetched_bytes.get() - fetched) / crate::BLOCK,
        1
    );
}

#[test]
fn large_writer_waits_for_a_stalled_cluster_and_small_one_does_not() {
    let lab = Lab::new();
    let holder = lab.holder("a");
    let [large, small] = ["large", "small"].map(|name| save(&holder, name, b"x"));
    lab.sql("CREATE TRIGGER stall BEFORE INSERT ON log BEGIN SELECT RAISE(ABORT, 'full'); END");
    let write =
        |ino, offset, data: &[u8]| holder.call(&|| true, |files| files.put(ino, offset, data));
    write(small, 0, b"y").unwrap();
    wait_until(|| lab.metrics.retries.get() > 0);
    assert!((0..20).any(|n| write(large, n << 17, &[1; 1 << 17]).is_err()));
    write(small, 0, b"z").unwrap();
    assert!(
        lab.metrics
            .to_string()
            .contains("\ndq_volume_waiting_calls 1\n")
    );
    lab.sql("DROP TRIGGER stall");
    let expected = list_copy(&holder);
    assert!(holder.finish(&timeout()));
    assert!(lab.export().unwrap() == expected);
}

#[test]
fn similar_pages_make_small_rows_and_damaged_rows_do_not_panic() {
    let (mut writer, mut reader, mut data) = (Codec::default(), Codec::default(), noise(4096));
    for n in 0..20 {
        data[n * 100..][..50].fill(7);
        let changes = [Change::Write {
            ino: 2,
            offset: n as u64 * 4120,
            data: data.clone(),
        }];
        let mut row = writer.encode(&changes);
        assert!(n == 0 || row.len() < 500, "{}", row.len());
        assert_eq!(reader.decode(&row).unwrap(), changes);
        row.truncate(row.len() - n - 1);
        assert_ne!(Codec::default().decode(&row).unwrap_or_default(), changes);
    }
}

#[test]
fn permanent_refusal_ends_the_holder_with_its_reason() {
    let lab = Lab::new();
    let (holder, ended) = promote(lab.standby("a"));
    lab.sql("CREATE TRIGGER refuse BEFORE INSERT ON log BEGIN SELECT zeroblob(1 << 40); END");
    assert!(
        holder
            .call(&|| true, |files| write_file(files, "file", b"x"))
            .is_err()
    );
    assert_refused::<()>(Err(ended.recv_timeout(PATIENCE).unwrap()), "too big");
}

#[test]
fn missing_right_and_full_local_disk_are_not_transient() {
    let refusal = dq_client::Error::failure(dq_wire::codes::wire::AUTH, b"not authorized");
    assert_refused::<()>(Err(refusal.into()), "not authorized");
    let full = io::Error::from(io::ErrorKind::StorageFull);
    assert!(matches!(full.into(), Error::DiskFull(_)));
}
