//! Carries out the effects of a driver in the simulated network: messages, disk work, applied entries, snapshots.

use super::*;

impl Network {
    pub(super) fn carry_out(&mut self, id: u64) {
        let mut effects = Vec::new();
        let node = self.nodes.get_mut(&id).expect("inserted");
        match (&mut node.driver, &mut node.c) {
            (Some(driver), _) => driver.ready(&mut effects),
            (None, Some(c)) => {
                c.ready(&mut effects);
                assert_eq!(c.unavailable(), None, "no C node is made to shut down");
                // C dqlite writes term and vote while it waits.
                (node.disk.durable.term, node.disk.durable.vote) = (c.term, c.vote);
            }
            (None, None) => {}
        }
        for effect in effects {
            match effect {
                Effect::Send {
                    to,
                    address: at,
                    message,
                } => {
                    assert_eq!(at, address(to));
                    self.send(id, to, message);
                }
                Effect::Persist(persist) => {
                    let truncates = |op: &DiskOp| matches!(op, DiskOp::Truncate { .. });
                    let truncations = u64::from(persist.ops.iter().any(truncates));
                    self.counts.add("truncations", truncations);
                    let node = self.nodes.get_mut(&id).expect("inserted");
                    node.disk.queue.push(persist);
                }
                Effect::ReadLog(range) => {
                    let life = self.lives.get(&id).copied().unwrap_or(0);
                    let at = self.now + self.random.below(2 * self.world.disk_ms) + 1;
                    self.schedule(at, Event::Read { id, life, range });
                }
                Effect::Apply(entry) => self.apply(id, entry),
                Effect::Restore(meta) => {
                    let node = self.nodes.get_mut(&id).expect("inserted");
                    assert!(meta.index > node.applied, "a snapshot goes forward");
                    let durable = node.disk.durable.snapshot.as_ref();
                    assert_eq!(durable, Some(&meta), "is durable");
                    node.applied = meta.index;
                    self.counts.add("restores", 1);
                }
                Effect::SnapshotWanted => self.snapshot(id),
                Effect::LeadershipBegan(leadership) => {
                    self.counts.add("elections", 1);
                    let leader = *self.leaders.entry(leadership.term).or_insert(id);
                    assert_eq!(leader, id, "one leader per term");
                }
                Effect::Discard(_) => {}
                Effect::LeadershipEnded(_) => self.counts.add("leaderships lost", 1),
                Effect::ChangeDone { result, .. } => {
                    let events = ["failed changes", "changes"];
                    self.counts.add(events[usize::from(result.is_ok())], 1);
                    self.done.push(effect);
                }
                Effect::TransferDone { result } => {
                    let events = ["failed transfers", "transfers"];
                    self.counts.add(events[usize::from(result.is_ok())], 1);
                    self.done.push(effect);
                }
            }
        }
        self.snapshot_of_c(id);
        self.schedule_disk(id);
        self.finish_reads(id);
        if let Some(leader) = self.driver_mut(id).and_then(Driver::inquiry) {
            let life = self.lives.get(&id).copied().unwrap_or(0);
            let at = self.now + self.random.below(2 * self.world.delay_ms + 1);
            let leader = leader.id;
            self.schedule(at, Event::Inquiry { id, life, leader });
        }
    }

    /// Takes the snapshot that is due at a C dqlite node, at once.
    pub(super) fn snapshot_of_c(&mut self, id: u64) {
        let node = self.nodes.get_mut(&id).expect("inserted");
        let Some(c) = node.c.as_mut() else { return };
        if let Some(meta) = c.begin_snapshot() {
            node.disk.durable.snapshot = Some(meta.clone());
            c.snapshot_ended(meta, true);
            self.carry_out(id);
        }
    }

    /// Sends a read to every node that believes to lead.
    pub(crate) fn read(&mut self) {
        let at_least = self.known;
        for id in self.ids() {
            let node = self.nodes.get_mut(&id).expect("listed");
            let now = node.local(self.now);
            let Some(driver) = node.driver.as_mut() else {
                continue;
            };
            let Some(ticket) = driver.read_request(now) else {
                continue;
            };
            node.reads.push(Read { ticket, at_least });
            driver.confirm(now);
            self.carry_out(id);
        }
    }

    pub(super) fn finish_reads(&mut self, id: u64) {
        let node = self.nodes.get_mut(&id).expect("listed");
        let now = node.local(self.now);
        let Some(driver) = node.driver.as_mut() else {
            return;
        };
        let mut fresh = false;
        let applied = node.applied;
        let (known, counts) = (&mut self.known, &mut self.counts);
        node.reads
            .retain(|read| match driver.read_state(&read.ticket) {
                ReadState::Confirmed => {
                    assert!(applied >= read.at_least, "a stale read");
                    *known = (*known).max(applied);
                    counts.add("reads", 1);
                    false
                }
                ReadState::Waiting | ReadState::Unasked => true,
                ReadState::NeedsEntry => {
                    fresh = true;
                    true
                }
                ReadState::Lost => false,
            });
        if fresh {
            counts.add("entries for reads", 1);
            let barrier = vec![(EntryKind::Barrier, command(0))];
            if driver.propose(now, barrier).is_ok() {
                self.carry_out(id);
            }
        }
    }

    pub(super) fn schedule_disk(&mut self, id: u64) {
        let delay = self.random.below(self.world.disk_ms + 1);
        let node = self.nodes.get_mut(&id).expect("inserted");
        if !node.disk_busy && !node.disk.queue.is_empty() {
            node.disk_busy = true;
            let life = self.lives.get(&id).copied().unwrap_or(0);
            self.schedule(self.now + delay, Event::Disk { id, life });
        }
    }

    pub(super) fn schedule(&mut self, at: u64, event: Event) {
        self.sequence += 1;
        self.events.insert((at, self.sequence), event);
    }

    pub(super) fn send(&mut self, from: u64, to: u64, message: Message) {
        self.messages += 1;
        if !self.nodes.contains_key(&to) {
            return;
        }
        if matches!(message, Message::InstallSnapshot { .. })
            && let Some(driver) = self.driver_mut(from)
        {
            driver.snapshot_sent(to, true);
        }
        if let Message::AppendEntries(append) = &message {
            let mut before = append.prev_term;
            for entry in &append.entries {
                self.check_entry(before, entry);
                before = entry.term;
            }
        }
        let message = through_bytes(message);
        if self.random.percent(self.world.loss_percent) {
            // A lost message means a broken connection: nothing on it arrives any more.
            *self.connections.entry((from, to)).or_default() += 1;
            if let Some(driver) = self.driver_mut(from) {
                driver.unreachable(to);
            }
            return;
        }
        let connection = self.connections.get(&(from, to)).copied().unwrap_or(0);
        let earliest = self.last_arrival.get(&(from, to)).copied().unwrap_or(0);
        let at = (self.now + self.random.below(self.world.delay_ms + 1)).max(earliest);
        self.last_arrival.insert((from, to), at);
        let delivery = Event::Deliver {
            from,
            to,
            connection,
            message,
        };
        self.schedule(at, delivery);
    }

    pub(super) fn apply(&mut self, id: u64, entry: LogEntry) {
        let node = self.nodes.get_mut(&id).expect("inserted");
        assert_eq!(entry.index, node.applied + 1, "applied in order");
        node.applied = entry.index;
        let mut durable = node.disk.durable.entries.iter();
        let durable = durable.find(|have| have.index == entry.index);
        assert_eq!(durable, Some(&entry), "what is applied is durable here");
        let known = self.committed.entry(entry.index);
        let known = known.or_insert_with(|| entry.clone());
        assert_eq!(*known, entry, "committed entries never change");
        let leadership = node.driver.as_ref().and_then(Driver::leadership);
        let c = node.c.as_ref().filter(|c| c.role == RaftRole::Leader);
        let c = c.map(|c| c.term);
        if leadership.map(|leadership| leadership.term).or(c) == Some(entry.term) {
            self.known = self.known.max(entry.index);
        }
        let index = node.applied;
        if index.is_multiple_of(self.world.snapshot_every) {
            self.snapshot(id);
        }
    }

    /// Takes a snapshot of everything that node `id` has applied, at once.
    pub(crate) fn snapshot(&mut self, id: u64) {
        let node = self.nodes.get_mut(&id).expect("inserted");
        let Some(driver) = node.driver.as_mut() else {
            return;
        };
        // Effects are carried out one by one, so the driver may be ahead of this node.
        let index = node.applied;
        if index != driver.applied_index() {
            return;
        }
        let (configuration, configuration_index) = driver.committed_configuration();
        let meta = SnapshotMeta {
            index,
            term: driver.term_at(index).expect("applied"),
            timestamp: 1,
            configuration: configuration.clone(),
            configuration_index,
        };
        node.disk.durable.snapshot = Some(meta.clone());
        let trailing = Trailing {
            entries: 3,
            bytes: 1 << 16,
        };
        driver.snapshot_taken(meta, trailing);
    }

    /// Checks log matching: the same index and term mean the same entry and the same predecessor, in all messages and
    /// in all durable logs. Entries that are only in memory do not count: a sole voter that crashes before its term is
    /// durable takes the same term again.
    pub(super) fn check_entry(&mut self, before: u64, entry: &LogEntry) {
        let this = (before, entry.payload.clone());
        let key = (entry.index, entry.term);
        let known = self.everything.entry(key).or_insert_with(|| this.clone());
        assert_eq!(*known, this, "logs match");
    }

    pub(super) fn check_durable(&mut self, id: u64) {
        let entries = &self.nodes[&id].disk.durable.entries;
        let recent = entries[entries.len().saturating_sub(20)..].to_vec();
        for pair in recent.windows(2) {
            self.check_entry(pair[0].term, &pair[1]);
        }
    }
}

/// Returns the message after it was encoded and decoded.
fn through_bytes(message: Message) -> Message {
    let (header, seq) = message.to_wire(0);
    let mut bytes = Vec::new();
    header.encode(seq, &mut bytes).expect("is small");
    let preamble = Preamble::decode(&bytes).expect("was encoded");
    let header = raft_rpc::Message::decode(preamble.kind, &bytes[Preamble::SIZE..]);
    let mut payload = Vec::new();
    if let Message::AppendEntries(append) = &message {
        for entry in &append.entries {
            payload.extend(entry.payload.to_bytes());
        }
    }
    let mut decoded = Message::from_wire(
        header.expect("was encoded"),
        preamble.seq,
        &Bytes::from(payload),
    )
    .expect("was encoded");
    if let (
        Message::InstallSnapshot { meta: decoded, .. },
        Message::InstallSnapshot { meta: sent, .. },
    ) = (&mut decoded, &message)
    {
        decoded.timestamp = sent.timestamp;
    }
    assert_eq!(decoded, message);
    decoded
}
