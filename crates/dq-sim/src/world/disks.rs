//! Simulated disk latency. A batch of queued work takes effect either at the start or at the end of its duration, and
//! is reported at the end.

use super::*;
use crate::checks::directory;

impl Process {
    /// Reports that disk work has failed, unless a power cut was the cause.
    fn failed(&mut self, report: Mail) -> ControlFlow<Crash> {
        if !self.host.disk().has_power() {
            return ControlFlow::Break(Crash::Power);
        }
        self.mail.push_back(report);
        ControlFlow::Continue(())
    }
}

impl World {
    pub(super) fn disk_time(&mut self, node: usize) -> u64 {
        let (shortest, longest) = self.plan.disk;
        let time = self.rng.between(shortest, longest);
        if let Some(stall) = self.scenarios.stall(node, self.now) {
            time + stall
        } else if self.nodes[node].slow_until > self.now {
            time * 100
        } else {
            time
        }
    }

    /// Starts all queued work as one batch, unless a batch is already in flight.
    pub(super) fn start_disk(&mut self, node: usize, process: &mut Process) -> ControlFlow<Crash> {
        if process.disk_running.is_some() || process.disk_queue.is_empty() {
            return ControlFlow::Continue(());
        }
        let work: Vec<DiskWork> = process.disk_queue.drain(..).collect();
        let running = if self.rng.chance(500) {
            let done = process.write(work);
            if done.is_err() && !process.host.disk().has_power() {
                return ControlFlow::Break(Crash::Power);
            }
            Running::Done(done)
        } else {
            Running::Ahead(work)
        };
        process.disk_running = Some(running);
        let later = self.disk_time(node);
        self.after(later, Event::Disk(node, self.nodes[node].incarnation));
        ControlFlow::Continue(())
    }

    pub(super) fn disk_done(&mut self, node: usize) {
        if self.is_frozen(node) {
            return self.after(MS, Event::Disk(node, self.nodes[node].incarnation));
        }
        if self.nodes[node].is_c {
            return self.c_disk_done(node);
        }
        let Some(mut process) = self.nodes[node].process.take() else {
            return;
        };
        process.files_changed = true;
        let done = match process.disk_running.take() {
            Some(Running::Ahead(work)) => process.write(work),
            Some(Running::Done(done)) => done,
            None => Ok(Vec::new()),
        };
        let done = done.and_then(|mail| {
            if process.disk_queue.is_empty() || process.host.log.must_prepare() {
                process.prepare()?;
            }
            // The real log writer does this once a second.
            if self.rng.aside(2).chance(50) {
                process.host.log.writer.sync_mark()?;
            }
            Ok(mail)
        });
        let flow = match done {
            Ok(mail) => {
                process.mail.extend(mail);
                self.copy_if_sole_voter(node, &process);
                self.watch_space(node, &mut process);
                self.start_disk(node, &mut process)
            }
            Err(error) => process.failed(Mail::DiskFailed(error.to_string())),
        };
        self.put_back(node, process, flow);
    }

    /// Schedules a check for free space on a full disk, as the real log writer does.
    pub(super) fn watch_space(&mut self, node: usize, process: &mut Process) {
        if process.host.log.is_full() && !std::mem::replace(&mut process.watches_space, true) {
            self.defer(storage::SPACE_RETRY_MS * MS, node, Deferred::Space);
        }
    }

    pub(super) fn check_free_space(&mut self, node: usize) {
        let Some(mut process) = self.nodes[node].process.take() else {
            return;
        };
        process.watches_space = false;
        let is_idle = process.disk_running.is_none() && !self.is_frozen(node);
        let flow = match is_idle.then(|| process.prepare()) {
            None | Some(Ok(())) => ControlFlow::Continue(()),
            Some(Err(error)) => process.failed(Mail::DiskFailed(error.to_string())),
        };
        self.watch_space(node, &mut process);
        self.put_back(node, process, flow);
    }

    /// Persists a lease bound, or reports the failure.
    pub(super) fn lease_due(&mut self, node: usize, bound_ms: u64) {
        match storage::store_lease(&self.nodes[node].disk, bound_ms) {
            Input::LeaseStored(None) if !self.nodes[node].disk.has_power() => {
                self.crash(node, Crash::Power);
            }
            report => self.post(node, Mail::Input(report)),
        }
    }

    pub(super) fn snapshot_due(
        &mut self,
        node: usize,
        meta: Box<SnapshotMeta>,
        databases: Vec<(Bytes, Version)>,
    ) {
        let Some(mut process) = self.nodes[node].process.take() else {
            return;
        };
        self.trace(|| format!("n{} writes a snapshot at {}", node + 1, meta.index));
        let checks = &self.checks[self.nodes[node].cluster];
        self.require(node, checks.check_snapshot(&meta, &databases));
        let flow = match process.host.write_snapshot(meta, databases.clone()) {
            Ok(work) => {
                if let Some(file) = &mut process.page_file {
                    *self.sites.entry("checkpoints".to_owned()).or_default() += 1;
                    process.mail.push_back(Mail::Input(file.store(databases)));
                }
                process.disk_queue.push_back(work);
                self.start_disk(node, &mut process)
            }
            Err(report) => process.failed(Mail::Input(report)),
        };
        self.put_back(node, process, flow);
    }

    /// Delivers the results of completed work after a disk delay.
    pub(super) fn report(
        &mut self,
        node: usize,
        process: &mut Process,
        inputs: Vec<Input<'static>>,
    ) {
        if inputs.is_empty() {
            return;
        }
        for (later, input) in (self.disk_time(node)..).zip(inputs) {
            if let Input::SnapshotReceived(_, received) = &input {
                let stored = (**received)
                    .as_ref()
                    .map(|(meta, _)| directory::name_of(meta));
                self.trace(|| format!("n{} has received a snapshot: {stored:?}", node + 1));
                process.in_transit.extend(stored);
            }
            self.mail_after(later, node, Mail::Input(input));
        }
    }
}
