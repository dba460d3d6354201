//! Crash consistency. A long script of writes, truncations, snapshots and installations is run with a power cut or an
//! error at each disk operation in turn. The directory must then recover with everything that was reported durable.

use std::error::Error;
use std::io::Read;
use std::ops::RangeInclusive;

use dq_raft::disk::Disk;
use dq_raft::fs::FsDisk;
use dq_raft::log::snapshot::SnapshotReader;
use dq_raft::log::writer::LogWriter;
use dq_raft::testing::rng::Rng;
use dq_raft::testing::sim_disk::{Fault, Loss, SimDisk};
use dq_raft::{DiskOp, LogEntry, Persist, Recovered};

use crate::fixtures::*;

type Checked = Result<(), Box<dyn Error>>;

/// The expected log.
#[derive(Debug, Clone, Default, PartialEq)]
struct Model {
    term: u64,
    vote: u64,
    /// Index and term.
    snapshot: (u64, u64),
    /// The newest entries, contiguous up to the last one. They include at least everything after the snapshot.
    entries: Vec<LogEntry>,
}

impl Model {
    fn last_index(&self) -> u64 {
        self.entries.last().map_or(self.snapshot.0, |e| e.index)
    }

    fn apply(&mut self, op: &DiskOp) {
        match op {
            DiskOp::HardState { term, vote } => (self.term, self.vote) = (*term, *vote),
            DiskOp::Append { entries } => self.entries.extend_from_slice(entries),
            DiskOp::Truncate { from } => self.entries.retain(|entry| entry.index < *from),
            DiskOp::InstallSnapshot { meta } => {
                self.snapshot = (meta.index, meta.term);
                self.entries.clear();
            }
            // Pruned entries may linger, so only the newest ones are compared.
            DiskOp::Prune { .. } | DiskOp::RemoveOlderSnapshots | DiskOp::LostLog { .. } => {}
        }
    }
}

/// One step of the script. [`check_against`] defines which partial results are allowed.
#[derive(Debug, Clone)]
enum Step {
    Write(Vec<Persist>),
    Publish {
        index: u64,
        term: u64,
    },
    /// Receive a snapshot into temporary files.
    Receive {
        index: u64,
        term: u64,
    },
    Prepare,
    /// Close cleanly and open again.
    Restart,
}

impl Step {
    fn write(id: u64, ops: impl Into<Vec<DiskOp>>) -> Step {
        Step::Write(vec![persist(id, ops)])
    }
}

/// Returns a deterministic script with about `commits` writes.
fn script(commits: u64, seed: u64) -> Vec<Step> {
    let mut random = Rng::new(seed);
    let mut steps = vec![
        Step::write(1, [hard_state(1, 0), append([entry(1, 1, 0)])]),
        Step::Prepare,
    ];
    let mut model = Model::default();
    let note = |steps: &[Step], model: &mut Model| {
        if let Some(Step::Write(batches)) = steps.last() {
            let ops = batches.iter().flat_map(|batch| &batch.ops);
            ops.for_each(|op| model.apply(op));
        }
    };
    note(&steps[..1], &mut model);
    let mut applied = 1;
    for id in 2..commits {
        let last = model.last_index();
        let append_some = |random: &mut Rng, from: u64, term: u64| {
            let count = random.below(4);
            let entries: Vec<_> = (from..=from + count)
                .map(|index| entry(index, term, random.below(60) as usize))
                .collect();
            append(entries)
        };
        match random.below(20) {
            0 | 1 if last > applied + 1 => {
                let from = random.between(applied + 1, last);
                let term = model.term + 1;
                let batch = [
                    hard_state(term, random.below(3)),
                    DiskOp::Truncate { from },
                    append_some(&mut random, from, term),
                ];
                steps.push(Step::write(id, batch));
            }
            2 if last > model.snapshot.0 + 3 => {
                let index = random.between(model.snapshot.0 + 1, last);
                applied = applied.max(index);
                let found = model.entries.iter().find(|entry| entry.index == index);
                let term = found.unwrap().term;
                steps.push(Step::Publish { index, term });
                model.snapshot = (index, term);
                steps.push(Step::write(id, [prune(index, random.below(20))]));
            }
            3 if random.below(2) == 0 => {
                let index = last + random.below(10) + 1 - random.below(2);
                let index = index.max(applied + 1);
                let term = model.term + 1;
                applied = index;
                steps.push(Step::Receive { index, term });
                let meta = snapshot_meta(index, term);
                let batch = [
                    hard_state(term, 0),
                    DiskOp::InstallSnapshot { meta },
                    append_some(&mut random, index + 1, term),
                ];
                steps.push(Step::write(id, batch));
            }
            4 => steps.push(Step::Restart),
            5 => {
                let two = append_some(&mut random, last + 1, model.term);
                let mut next = model.clone();
                next.apply(&two);
                let three = append_some(&mut random, next.last_index() + 1, model.term + 1);
                let batches = vec![
                    persist(id * 1000, [two]),
                    persist(id * 1000 + 1, [hard_state(model.term + 1, 2), three]),
                ];
                steps.push(Step::Write(batches));
            }
            _ => {
                let some = append_some(&mut random, last + 1, model.term);
                steps.push(Step::write(id, [some]));
            }
        }
        note(&steps, &mut model);
        if random.below(3) == 0 {
            steps.push(Step::Prepare);
        }
    }
    steps
}

/// Runs the script until a step fails. Returns the model as it was before that step, and the step.
fn run<D: Disk>(disk: &D, steps: &[Step]) -> (Model, Option<Step>) {
    let mut model = Model::default();
    let mut writer: Option<LogWriter<D>> = None;
    for step in steps {
        // A step that fails leaves the model alone.
        if do_step(disk, &mut writer, &mut model, step).is_err() {
            return (model, Some(step.clone()));
        }
    }
    (model, None)
}

/// Returns the number of disk operations that a script performs.
fn operations(steps: &[Step]) -> u64 {
    let disk = SimDisk::new();
    run(&disk, steps);
    disk.operations()
}

/// Like [`run`], on a new disk with a fault at the given operation.
fn run_until_fault(steps: &[Step], at: u64, fault: Fault) -> (SimDisk, Model, Option<Step>) {
    let disk = SimDisk::new();
    disk.fail(at, fault);
    let (before, step) = run(&disk, steps);
    (disk, before, step)
}

fn do_step<D: Disk>(
    disk: &D,
    slot: &mut Option<LogWriter<D>>,
    model: &mut Model,
    step: &Step,
) -> Checked {
    let mut writer = match slot.take() {
        Some(writer) => writer,
        None => open(disk)?.1,
    };
    match step {
        Step::Write(batches) => {
            writer.write(batches)?;
            let ops = batches.iter().flat_map(|batch| &batch.ops);
            ops.for_each(|op| model.apply(op));
        }
        Step::Publish { index, term } => {
            let meta = write_snapshot(disk, (*index, *term), &index.to_le_bytes())?;
            writer.publish_snapshot(&meta)?;
            model.snapshot = (*index, *term);
        }
        Step::Receive { index, term } => {
            write_snapshot(disk, (*index, *term), &index.to_le_bytes())?;
        }
        Step::Prepare => {
            writer.prepare()?;
        }
        Step::Restart => return Ok(writer.close()?),
    }
    *slot = Some(writer);
    Ok(())
}

fn at(entries: &[LogEntry], index: u64) -> Option<&LogEntry> {
    let position = index.checked_sub(entries.first()?.index)?;
    entries.get(position as usize)
}

/// Checks that `found` is a legal outcome of `step` failing on a log in state `before`.
fn check_against(found: &Recovered, before: &Model, step: Option<&Step>) -> Result<(), String> {
    let found_snapshot = found.snapshot.as_ref();
    let found_snapshot = found_snapshot.map_or((0, 0), |s| (s.index, s.term));
    let mut candidates = vec![before.clone()];
    match step {
        Some(Step::Write(batches)) => {
            let mut model = before.clone();
            for op in batches.iter().flat_map(|batch| &batch.ops) {
                // The term and vote are written before everything else, even entries of earlier batches.
                if let DiskOp::Append { entries } = op {
                    for entry in entries {
                        model.entries.push(entry.clone());
                        candidates.push(model.clone());
                    }
                } else if let DiskOp::Truncate { from } = op {
                    while model.last_index() >= *from {
                        model.entries.pop();
                        candidates.push(model.clone());
                    }
                } else {
                    model.apply(op);
                    candidates.push(model.clone());
                }
            }
            let hard_states = candidates.iter().map(|m| (m.term, m.vote));
            let hard_states: Vec<_> = hard_states.collect();
            if !hard_states.contains(&(found.term, found.vote)) {
                return Err(format!("term {} and vote {}", found.term, found.vote));
            }
        }
        Some(Step::Publish { index, term }) => {
            let mut model = before.clone();
            model.snapshot = (*index, *term);
            candidates.push(model);
        }
        _ => {}
    }
    if step.is_none() && (found.term, found.vote) != (before.term, before.vote) {
        return Err(format!("term {} and vote {}", found.term, found.vote));
    }
    let fits = candidates.iter().any(|model| {
        // Entries covered by a snapshot may be gone. All others must be there, with no extra ones.
        let needed = model.entries.iter().filter(|e| e.index > model.snapshot.0);
        let needed: Vec<&LogEntry> = needed.collect();
        let last = model.last_index().max(model.snapshot.0);
        let found_last = found.entries.last().map_or(found_snapshot.0, |e| e.index);
        found_snapshot == model.snapshot
            && found_last == last
            && needed
                .iter()
                .all(|entry| at(&found.entries, entry.index) == Some(entry))
            && found.entries.iter().all(|e| {
                let known = at(&model.entries, e.index);
                known.is_none_or(|known| known == e)
            })
    });
    if fits {
        Ok(())
    } else {
        let span = |entries: &[LogEntry]| -> Option<RangeInclusive<u64>> {
            Some(entries.first()?.index..=entries.last()?.index)
        };
        let shown: Vec<_> = candidates
            .iter()
            .map(|m| (m.snapshot, span(&m.entries)))
            .collect();
        Err(format!(
            "snapshot {found_snapshot:?} and entries {:?}, not one of {shown:?}",
            span(&found.entries)
        ))
    }
}

/// Recovers the directory, checks it, and writes to it again.
fn recover_and_write(disk: &SimDisk, before: &Model, step: Option<&Step>) -> Checked {
    let (found, mut writer) = open(disk).map_err(|e| format!("does not open: {e}"))?;
    check_against(&found, before, step)?;
    if let Some(meta) = &found.snapshot {
        let mut reader = SnapshotReader::open(disk, meta)?;
        let mut data = Vec::new();
        reader.read_to_end(&mut data)?;
        assert_eq!(data, meta.index.to_le_bytes());
    }
    // Opening has made all of it durable.
    let fork = disk.fork();
    fork.power_cut(Loss::Everything);
    let (again, _) = open(&fork).map_err(|e| format!("does not open again: {e}"))?;
    if again != found {
        return Err("the recovered state did not survive a power cut".into());
    }
    let next = writer.last_index() + 1;
    let more = entry(next, found.term.max(1) + 1, 3);
    let ops = [hard_state(found.term + 2, 0), append([more.clone()])];
    writer.write(&[persist(1, ops)])?;
    disk.power_cut(Loss::Everything);
    let (after, _) = open(disk).map_err(|e| format!("does not open after the last write: {e}"))?;
    if after.entries.last() == Some(&more) {
        Ok(())
    } else {
        Err("the entry written after the restart is lost".into())
    }
}

fn sweep(commits: u64, seed: u64, stride: u64) {
    let steps = script(commits, seed);
    let whole = SimDisk::new();
    let (model, failed) = run(&whole, &steps);
    assert!(failed.is_none(), "{failed:?}");
    let operations = whole.operations();
    assert!(operations > 2 * commits);
    recover_and_write(&whole, &model, None).unwrap();
    for at in (0..operations).step_by(stride as usize) {
        let (disk, before, step) = run_until_fault(&steps, at, Fault::PowerCut);
        assert!(step.is_some(), "operation {at} of {operations} was reached");
        // A process crash: all data is visible, but not yet durable.
        if let Err(why) = recover_and_write(&disk.fork(), &before, step.as_ref()) {
            panic!("seed {seed}, killed at {at}, in {step:?}: {why}");
        }
        let pending = disk.pending();
        let mut losses = vec![Loss::Nothing, Loss::Everything];
        losses.extend((1..pending.min(3)).map(Loss::AllAfter));
        losses.extend((0..2).map(|n| Loss::Random(seed ^ (at * 64 + n))));
        for loss in losses {
            let disk = disk.fork();
            disk.power_cut(loss);
            if let Err(why) = recover_and_write(&disk, &before, step.as_ref()) {
                panic!("seed {seed}, power cut at {at}, {loss:?}, in {step:?}: {why}");
            }
        }
    }
}

#[test]
fn log_survives_a_power_cut_at_every_operation() {
    sweep(200, 1, 1);
}

#[test]
fn log_survives_power_cuts_with_other_seeds() {
    for seed in 2..20 {
        sweep(60, seed, 7);
    }
}

#[test]
fn log_survives_an_error_at_every_operation() {
    let steps = script(50, 5);
    for at in 0..operations(&steps) {
        for errno in [5, 28] {
            let (disk, before, step) = run_until_fault(&steps, at, Fault::Error(errno));
            // A full disk during preallocation is harmless.
            if step.is_none() && errno == 28 {
                continue;
            }
            assert!(step.is_some(), "the error at {at} was noticed");
            if let Err(why) = recover_and_write(&disk, &before, step.as_ref()) {
                panic!("error {errno} at {at}, in {step:?}: {why}");
            }
        }
    }
}

/// Cuts the power at each operation of recovering a disk that had a fault at operation `at`. Returns the number of
/// operations.
fn cut_power_while_opening(disk: &SimDisk, at: u64, before: &Model, step: Option<&Step>) -> u64 {
    let mut during = 0;
    loop {
        let disk = disk.fork();
        disk.fail(disk.operations() + during, Fault::PowerCut);
        if open(&disk).is_ok() {
            return during;
        }
        disk.power_cut(Loss::Random(at + during));
        if let Err(why) = recover_and_write(&disk, before, step) {
            panic!("fault at {at}, and power cut {during} operations into opening: {why}");
        }
        during += 1;
    }
}

#[test]
fn recovery_from_error_survives_a_power_cut() {
    let steps = script(40, 6);
    let mut opened = 0;
    for at in (0..operations(&steps)).step_by(3) {
        let (disk, before, step) = run_until_fault(&steps, at, Fault::Error(5));
        disk.set_opaque(at % 2 == 0);
        opened += cut_power_while_opening(&disk, at, &before, step.as_ref());
    }
    assert!(opened > 100);
}

#[test]
fn recovery_survives_a_power_cut() {
    let steps = script(120, 9);
    let mut opened = 0;
    for at in (0..operations(&steps)).step_by(11) {
        let (disk, before, step) = run_until_fault(&steps, at, Fault::PowerCut);
        disk.power_cut(Loss::Random(at));
        opened += cut_power_while_opening(&disk, at, &before, step.as_ref());
    }
    assert!(opened > 100);
}

#[test]
fn simulated_disk_matches_real_disk() {
    let steps = script(60, 3);
    let simulated = SimDisk::new();
    let directory = tempfile::tempdir().unwrap();
    let real = FsDisk::new(directory.path()).unwrap();
    let (model, failed) = run(&real, &steps);
    assert!(failed.is_none());
    assert_eq!(run(&simulated, &steps).0, model);
    let files = |disk: &FsDisk| -> Files {
        let read = |name: String| (name.clone(), disk.read(&name, 1 << 20).unwrap());
        let listed = disk.list().unwrap().into_iter();
        listed.map(|file| read(file.name)).collect()
    };
    assert_eq!(files(&real), simulated.files());
    let found = content(&real);
    check_against(&found, &model, None).unwrap();
    open(&simulated).unwrap();
    assert_eq!(files(&real), simulated.files(), "after opening, too");
}
