//! The node lifecycle: startup, event loop iterations, outputs and crashes.

use super::operator_errors::FOREVER;
use super::reads::Readers;
use super::*;
use crate::checks::directory;
use crate::page_file::SimPageFile;

impl Slot {
    fn next_incarnation(&mut self) {
        self.incarnation += 1;
        self.crashes_in = None;
        self.turn_at = None;
    }
}

impl World {
    pub(super) fn boot(&mut self, node: usize) {
        self.nodes[node].booting = false;
        if self.nodes[node].runs() || self.is_outside(node) {
            return;
        }
        let away_until = self.nodes[node].away_until;
        if away_until > self.now {
            self.nodes[node].booting = away_until < FOREVER;
            return self.at(away_until, Event::Boot(node));
        }
        if self.nodes[node].is_c {
            self.nodes[node].next_incarnation();
            return self.c_boot(node);
        }
        self.classify_misdirected_write(node);
        self.check_mark(node);
        if self.plan.retuned {
            self.nodes[node].command.divisor = *self.rng.pick(&[1, 1, 4, 10]);
        }
        let slot = &mut self.nodes[node];
        let before = slot.has_disk_problem().then(|| slot.disk.files());
        slot.next_incarnation();
        let is_first = slot.local_node.id == 1;
        let asked = if is_first && !self.plan.peers {
            0
        } else {
            self.plan.nodes
        };
        let (asks, may_begin) = match &slot.manual {
            Some(Manual { join, .. }) => (Vec::from_iter(join.clone()), join.is_none()),
            None => {
                let addresses = &self.shared.borrow().addresses;
                (addresses[..asked].to_vec(), self.plan.peers || is_first)
            }
        };
        let bootstraps_at_once =
            std::mem::take(&mut slot.bootstraps_at_once) || self.plan.c_library && is_first;
        let is_c_library = self.plan.c_library || self.c_library_machines.contains(&node);
        let fresh = ClusterId([self.seed, slot.local_node.id << 32 | slot.incarnation]);
        let (mut options, without) = (slot.command, self.plan.without_read_leases);
        let draw = self.rng.aside(!fresh.0[1]).below(1000);
        if draw < without {
            options.mode = dq_raft::ReadMode::Quorum;
        } else if draw < 2 * without {
            options.read_leases = false;
        }
        let command = StartArgs {
            local_node: &slot.local_node,
            plan: &self.plan,
            options,
            page_deltas: self.rng.aside(fresh.0[1]).chance(self.plan.page_deltas),
            is_capped: (self.plan.nodes - self.plan.capped..self.plan.nodes).contains(&node),
            weight: self.plan.weights.get(node).copied().unwrap_or(0),
            fresh: (!is_c_library).then_some(fresh),
            asks: (slot.searches && !is_c_library).then_some(asks),
            may_begin,
            bootstraps_at_once,
            seed: self.seed,
            now: self.now,
        };
        let booted = Process::boot(command, &slot.disk, &self.vfs);
        let mut process = match booted {
            Ok(process) => Box::new(process),
            Err(BootError::Disk(why)) => {
                self.trace(|| format!("n{} cannot start: {why}", node + 1));
                if !self.nodes[node].disk.has_power() {
                    self.nodes[node].disk.power_cut(Loss::Nothing);
                }
                return self.boot_in(node, SECOND);
            }
            Err(BootError::Foreign(why)) if before.is_none() => {
                return self.refused_as_foreign(node, &why);
            }
            Err(BootError::Damaged(damage, _)) if self.tries_to_heal(node, &damage) => return,
            Err(BootError::Corrupt(why) | BootError::Foreign(why) | BootError::Damaged(_, why)) => {
                if let Some(before) = before {
                    return self.refused(node, &before, &why);
                }
                return self.fail(format!("node {} does not start: {why}", node + 1));
            }
        };
        self.trace(|| {
            format!(
                "n{} starts, incarnation {}",
                node + 1,
                self.nodes[node].incarnation
            )
        });
        let last = process.machine.driver().last_index();
        if before.is_some() && !self.started_despite_disk_problem(node, last) {
            return;
        }
        if let Some(DiskProblem::Exchanged(other)) = self.nodes[node].disk_problem {
            let (node, other) = (node + 1, other + 1);
            return self.fail(format!(
                "node {node} starts on the directory of node {other}"
            ));
        }
        if !self.passes_start_checks(node, &process) {
            return;
        }
        let driver = process.machine.driver();
        let cluster = self.nodes[node].cluster;
        self.checks[cluster].started(node, driver.term());
        let kept = directory::check(&self.nodes[node].disk, driver, &BTreeSet::new())
            .and_then(|()| self.nodes[node].claims.started(driver, process.on_disk()))
            .and_then(|()| {
                let applied = self.nodes[node].claims.applied();
                self.checks[cluster].check_disk(&process.machine, applied)
            });
        if let Err(why) = kept {
            return self.fail_at(node, &why);
        }
        for (name, version) in process.machine.databases() {
            self.record_applied(name, version);
        }
        if process.machine.driver().last_index() == 0 {
            self.read_memory.forget(node);
        }
        process.readers = Readers::new(process.machine.databases());
        let local = self.nodes[node].clock.millis(self.now);
        process.machine.start(local);
        self.read_backup_location(node);
        if process.search.is_some() {
            let later = 2 * self.delay();
            self.defer(later, node, Deferred::Discovery);
        }
        let flow = self.execute_outputs(node, &mut process);
        self.put_back(node, process, flow);
    }

    pub(crate) fn boot_in(&mut self, node: usize, micros: u64) {
        if !self.nodes[node].booting {
            self.nodes[node].booting = true;
            self.after(micros, Event::Boot(node));
        }
    }

    /// Crashes a node and schedules its restart.
    pub(crate) fn crash(&mut self, node: usize, crash_kind: Crash) {
        self.trace(|| format!("n{} dies: {crash_kind:?}", node + 1));
        let slot = &mut self.nodes[node];
        // Drop the process, so that its pending work never reaches the disk.
        slot.process = None;
        if slot.c.take().is_some() {
            slot.c_disk.crash(&mut self.rng);
        }
        slot.is_host_up = crash_kind == Crash::Kill;
        let ended = (node, slot.incarnation);
        slot.next_incarnation();
        if crash_kind != Crash::Kill {
            let loss = match self.rng.below(4) {
                _ if crash_kind == Crash::Blackout => Loss::Everything,
                0 => Loss::Everything,
                1 => Loss::AllAfter(self.rng.below(8) as usize),
                _ => Loss::Random(self.rng.word()),
            };
            self.nodes[node].disk.power_cut(loss);
        }
        for id in self.net.links.ids() {
            let Some(link) = self.net.links.get_mut(id) else {
                continue;
            };
            for (side, end) in link.ends.iter_mut().enumerate() {
                if let End::Accepted {
                    node, incarnation, ..
                }
                | End::Outbound {
                    node, incarnation, ..
                } = *end
                    && (node, incarnation) == ended
                {
                    *end = End::Gone;
                    // The kernel closes the connections of a dead process; a machine without power
                    // does not.
                    if crash_kind == Crash::Kill {
                        let at = self.now + self.plan.delay.1;
                        self.events.push(at, Event::Broken(id, 1 - side));
                    }
                }
            }
        }
        let down = if std::mem::take(&mut self.nodes[node].restarts_quickly) {
            let later = self.rng.between(10, self.plan.election_ms) * MS;
            self.after(later, Event::FollowUp(FollowUp::Power(node)));
            self.rng.between(1, 5) * MS
        } else {
            self.rng.between(1, 2 * self.plan.election_ms) * MS
        };
        self.boot_in(node, down);
    }

    /// Returns a process to its slot, where it dies or waits for its next turn.
    pub(super) fn put_back(
        &mut self,
        node: usize,
        process: Box<Process>,
        flow: ControlFlow<Crash>,
    ) {
        self.nodes[node].process = Some(process);
        if let ControlFlow::Break(crash_kind) = flow {
            self.crash(node, crash_kind);
        }
        self.schedule_turn(node);
    }

    /// Adds an input for a node.
    pub(crate) fn post(&mut self, node: usize, mail: Mail) {
        if let Some(process) = &mut self.nodes[node].process {
            process.mail.push_back(mail);
            self.schedule_turn(node);
        }
    }

    pub(super) fn mail_after(&mut self, micros: u64, node: usize, mail: Mail) {
        let incarnation = self.nodes[node].incarnation;
        self.after(micros, Event::Mail(node, incarnation, Box::new(mail)));
    }

    pub(crate) fn schedule_turn(&mut self, node: usize) {
        let slot = &mut self.nodes[node];
        let deadline = match (&slot.process, &slot.c) {
            (Some(process), _) if process.mail.is_empty() => Some(process.machine.deadline()),
            (None, Some(c)) if c.mail.is_empty() => Some(c.node.deadline()),
            (None, None) => return,
            _ => None,
        };
        let due = deadline.map_or(self.now + TURN, |deadline| slot.clock.time_of(deadline));
        let due = due.max(self.now).max(slot.paused_until);
        if slot.turn_at.is_none_or(|at| at > due) {
            slot.turn_at = Some(due);
            self.events.ask(&mut slot.alarm, due, Event::Turn(node));
        }
    }

    pub(super) fn turn(&mut self, node: usize) {
        let slot = &mut self.nodes[node];
        self.events.fired(&mut slot.alarm);
        match slot.turn_at {
            Some(at) if at == self.now => slot.turn_at = None,
            Some(at) => return self.events.set(&mut slot.alarm, at, Event::Turn(node)),
            None => return,
        }
        if slot.paused_until > self.now {
            return self.schedule_turn(node);
        }
        if slot.is_c {
            return self.c_turn(node);
        }
        let Some(mut process) = slot.process.take() else {
            return;
        };
        let flow = self.whole_turn(node, &mut process);
        self.put_back(node, process, flow);
    }

    pub(super) fn whole_turn(&mut self, node: usize, process: &mut Process) -> ControlFlow<Crash> {
        for _ in 0..process.mail.len() {
            if let Some(mail) = process.mail.pop_front() {
                self.take_mail(node, process, mail)?;
            }
        }
        let local = self.nodes[node].clock.millis(self.now);
        if process.machine.deadline() <= local {
            self.step(node, process, Input::Deadline)?;
        }
        self.step(node, process, Input::TurnEnd)?;
        self.check_files(node, process);
        ControlFlow::Continue(())
    }

    /// Checks a node's data directory if its disk is idle.
    fn check_files(&mut self, node: usize, process: &mut Process) {
        if process.disk_running.is_some() || !process.files_changed {
            return;
        }
        process.files_changed = false;
        let arrived = process.machine.arrived().map(directory::name_of);
        let temporary = arrived.chain(process.in_transit.iter().copied()).collect();
        let driver = process.machine.driver();
        let checked = directory::check(&self.nodes[node].disk, driver, &temporary);
        self.require(node, checked);
        let has_deltas = driver.deltas_term().is_some();
        if std::mem::replace(&mut process.had_deltas, has_deltas) && !has_deltas {
            *self.sites.entry("deltas-gone".to_owned()).or_default() += 1;
            self.require(node, directory::has_no_deltas(&self.nodes[node].disk));
        }
    }

    pub(super) fn take_mail(
        &mut self,
        node: usize,
        process: &mut Process,
        mail: Mail,
    ) -> ControlFlow<Crash> {
        let input = match mail {
            Mail::Accepted(conn) => Input::Accepted(conn, Origin::default()),
            Mail::Bytes(conn, bytes) => {
                return self.step(node, process, Input::Bytes(conn, &bytes));
            }
            Mail::Closed(conn) => {
                process.accepted.remove(&conn);
                process.host.closed(conn);
                Input::Closed(conn)
            }
            Mail::DiskFailed(why) => {
                self.trace(|| format!("n{} ends: {why}", node + 1));
                return ControlFlow::Break(Crash::Kill);
            }
            Mail::Input(Input::SnapshotReceived(conn, received)) => {
                if let Ok((meta, _)) = &*received {
                    process.in_transit.remove(&directory::name_of(meta));
                }
                process.files_changed = true;
                Input::SnapshotReceived(conn, received)
            }
            Mail::Input(input @ Input::IndexesChecked(..)) => {
                process.checked_in = process.machine.driver().term();
                input
            }
            Mail::Input(input) => input,
            Mail::ReadIndexAsked(request) => return self.read_index_asked(node, process, request),
            Mail::ReadIndex(question, response) => {
                return self.read_index_received(node, process, question, response);
            }
        };
        self.step(node, process, input)
    }

    pub(super) fn step(
        &mut self,
        node: usize,
        process: &mut Process,
        input: Input<'_>,
    ) -> ControlFlow<Crash> {
        let local = self.nodes[node].clock.millis(self.now);
        // A node cannot apply a delta to a damaged page.
        match (process.page_file.as_mut()).filter(|_| self.plan.page_deltas == 0) {
            Some(file) if matches!(input, Input::Bytes(_, bytes) if is_page_read(bytes)) => {
                let met = file.around_step(|| process.machine.step(local, input));
                *self
                    .sites
                    .entry("damaged-pages-of-requests".to_owned())
                    .or_default() += met;
            }
            _ => process.machine.step(local, input),
        }
        self.execute_outputs(node, process)
    }

    pub(super) fn run_job(
        &mut self,
        file: Option<&mut SimPageFile>,
        job: Job,
    ) -> Box<exec::Finished> {
        let Some(file) = file else {
            return Box::new(exec::run(job));
        };
        let (finished, met) = file.around_job(|| exec::run(job));
        *self
            .sites
            .entry("damaged-pages-of-jobs".to_owned())
            .or_default() += met;
        Box::new(finished)
    }

    /// Executes outputs in order, as the real event loop does.
    pub(super) fn execute_outputs(
        &mut self,
        node: usize,
        process: &mut Process,
    ) -> ControlFlow<Crash> {
        // Update the claims first, since the process may crash partway through the outputs after truncating its log.
        self.nodes[node].claims.stepped(process.machine.driver());
        self.check_read_leases(node, process);
        process.readers.tracker.settle(&process.machine);
        if let Some(leadership) = process.machine.driver().leadership() {
            self.single_follower_on_leader(node, leadership.term);
        }
        if let Some(why) = process.page_file.as_mut().and_then(|it| it.failure.take()) {
            self.fail_at(node, &why);
        }
        while let Some(output) = process.machine.poll_output() {
            if let Some(left) = &mut self.nodes[node].crashes_in {
                if *left == 0 {
                    return ControlFlow::Break(Crash::Kill);
                }
                *left -= 1;
            }
            process.files_changed |= matches!(output, Output::Discard(_));
            if let Output::Persist(persist) = &output {
                let checks = &mut self.checks[self.nodes[node].cluster];
                checks.commit_ids.written(persist);
                checks.note_pipelining(process.machine.driver(), persist);
            }
            match process.host.execute(output) {
                Left::Write(work) => {
                    process.disk_queue.push_back(work);
                    self.start_disk(node, process)?;
                    continue;
                }
                Left::Report(inputs) => self.report(node, process, inputs),
                Left::Output(output) => self.output(node, process, output)?,
            }
            // Any operation may have triggered a power cut, and one during snapshot reception is not reported
            // elsewhere.
            if !process.host.disk().has_power() {
                return ControlFlow::Break(Crash::Power);
            }
        }
        self.nodes[node].claims.stepped(process.machine.driver());
        let applied = process.machine.driver().applied_index();
        let certain = process.on_disk().certain;
        if applied > certain {
            let why = format!("has applied {applied}, its disk is certain of {certain}");
            self.fail_at(node, &why);
        }
        self.cut_if_half_filled(node, process.machine.driver().last_index());
        let cluster = self.nodes[node].cluster;
        if cluster != 0 {
            // Other clusters may hear this one's terms.
            self.checks[cluster].is_in_term(process.machine.driver().term());
        }
        let checked = self.checks[cluster].check_node(node, &process.machine);
        self.note(1, &[node as u64, process.machine.driver().applied_index()]);
        self.require(node, checked);
        ControlFlow::Continue(())
    }

    /// Runs a job inline, or simulates running it on a worker.
    fn execute(&mut self, node: usize, process: &mut Process, conn: u64, mut job: Box<Job>) {
        self.check_job(node, process, &job);
        let local = self.nodes[node].clock.millis(self.now);
        let late = self.nodes[node].jobs_late_until.saturating_sub(self.now);
        if late == 0 && job.rights.inline && !self.rng.chance(self.plan.deferred) {
            let finished = self.run_job(process.page_file.as_mut(), *job);
            return process.machine.step(local, Input::Finished(conn, finished));
        }
        if std::mem::take(&mut job.rights.inline) {
            process.machine.step(local, Input::Moved(conn));
        }
        let later = late + self.rng.below(self.plan.deferred_for.max(MS));
        if self.rng.chance(500) {
            self.defer(later, node, Deferred::Job(conn, job));
        } else {
            let finished = self.run_job(process.page_file.as_mut(), *job);
            self.mail_after(later, node, Mail::Input(Input::Finished(conn, finished)));
        }
    }

    fn output(&mut self, node: usize, process: &mut Process, output: Output) -> ControlFlow<Crash> {
        match output {
            Output::Send {
                conn,
                chunks,
                notify,
            } => {
                if self.serves_read_index(node, process, conn, &chunks) {
                    return ControlFlow::Continue(());
                }
                if let Some(link) = process.accepted.get(&conn) {
                    self.send(*link, 1, Item::Bytes(joined(&chunks)));
                    if notify {
                        let mut later = self.delay();
                        let slow = self.plan.slow_reading;
                        if slow > 0 && self.rng.chance(slow) {
                            later += self.rng.below(2 * self.plan.election_ms * MS);
                        }
                        self.mail_after(later, node, Mail::Input(Input::Drained(conn)));
                    }
                }
            }
            Output::Close(conn) | Output::Cut(conn) => {
                if let Some(link) = process.accepted.remove(&conn) {
                    self.hang_up(link, 1);
                }
            }
            Output::Pause(conn) => self.pause(process.accepted.get(&conn).copied(), true),
            Output::Resume(conn) => self.pause(process.accepted.get(&conn).copied(), false),
            Output::Execute(conn, job) => self.execute(node, process, conn, job),
            Output::Snapshot(meta, databases) => {
                let later = self.disk_time(node);
                self.defer(later, node, Deferred::Snapshot(meta, databases));
            }
            Output::StoreLease(bound_ms) => {
                let later = self.disk_time(node);
                self.defer(later, node, Deferred::Lease(bound_ms));
            }
            Output::Claimed(address) => {
                let later = 2 * self.delay();
                self.defer(later, node, Deferred::RecheckCluster(address));
            }
            Output::SendPeer {
                to,
                address,
                message,
            } => self.send_peer(node, process, to, &address, message),
            Output::Redial(id) => {
                let local = self.nodes[node].clock.millis(self.now);
                process.outbound.redial(local, id);
                self.dial(node, process);
            }
            Output::CheckIndexes(check) => self.check_indexes(node, check),
            Output::Poll(members) => self.ask_members(node, &members),
            Output::AskHandover(address, term) => self.ask_handover(node, address, term),
            Output::Applied(name, version) => {
                self.record_applied(&name, &version);
                process.readers.applied(name, version);
            }
            Output::ReadReady(id, response) => self.read_ready(node, process, id, response),
            Output::AskReadIndex(slot, address, state) => {
                self.ask_read_index(node, process, slot, &address, state)
            }
            Output::Transferred(_) => process.mail.push_back(Mail::Input(Input::Stop)),
            Output::Stopped => return ControlFlow::Break(Crash::Kill),
            // Freeing memory takes no time here.
            Output::EndRead(_) => {}
            Output::Fatal(why) => {
                self.fail(format!("node {} gave up: {why}", node + 1));
                return ControlFlow::Break(Crash::Kill);
            }
            _ => unreachable!("the host has carried it out"),
        }
        ControlFlow::Continue(())
    }
}

/// Returns whether these bytes begin with a request that the node answers with pages.
fn is_page_read(bytes: &[u8]) -> bool {
    use dq_wire::pages::message_type::{PIN, READ};

    dq_wire::Header::decode(bytes).is_ok_and(|header| [PIN, READ].contains(&header.kind))
}
