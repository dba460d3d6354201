//! Peers that send arbitrary messages. No decodable message may make a driver panic or change a committed entry.

use std::collections::BTreeMap;

use dq_raft::testing::rng::Rng;
use dq_raft::testing::testutil::*;
use dq_raft::*;
use dq_wire::Role;

/// Returns a number that is mostly small, sometimes zero, sometimes huge.
fn number(random: &mut Rng) -> u64 {
    match random.below(40) {
        0 => 0,
        1 => u64::MAX - random.below(3),
        2 => (1 << 62) - random.below(3),
        _ => 1 + random.below(12),
    }
}

/// Returns `usual` with the given probability, and otherwise an arbitrary number.
fn mostly(random: &mut Rng, percent: usize, usual: impl FnOnce(&mut Rng) -> u64) -> u64 {
    if random.percent(percent) {
        usual(random)
    } else {
        number(random)
    }
}

fn message(random: &mut Rng, driver: &Driver) -> Message {
    let (present, last) = (driver.term(), driver.last_index());
    let term = mostly(random, 60, |random| present + random.below(2));
    let index = mostly(random, 60, |random| last.saturating_sub(random.below(4)));
    let prev_term = mostly(random, 70, |_| driver.term_at(index).unwrap_or(0));
    match random.below(8) {
        0..=2 => {
            let entries = (0..random.below(4)).map(|i| {
                let index = index.wrapping_add(i + 1);
                match *random.pick(&[EntryKind::Command, EntryKind::Barrier, EntryKind::Change]) {
                    EntryKind::Change => change(index, term, &voters(2 + random.below(3))),
                    kind => entry(index, term, kind, command(random.below(3))),
                }
            });
            Message::AppendEntries(AppendEntries {
                term,
                prev_index: index,
                prev_term,
                entries: entries.collect(),
                leader_commit: mostly(random, 50, |_| 0),
                stamp: HeartbeatSeq {
                    seq: random.below(3) as u32,
                    release: random.percent(20),
                },
            })
        }
        3 | 4 => {
            let (rejected, last_index) = (mostly(random, 50, |_| 0), number(random));
            let echo = plain_echo(1, u32::MAX).filter(|_| random.percent(50));
            result(term, rejected, last_index, echo)
        }
        5 => {
            let (disrupt, pre_vote) = (random.percent(30), random.percent(50));
            ask(2, term, (index, prev_term), pre_vote, disrupt)
        }
        6 => Message::RequestVoteResult(RequestVoteResult {
            term,
            granted: random.percent(70),
            pre_vote: [None, Some(true), Some(false)][random.below(3) as usize],
            own_term: random.percent(50),
        }),
        _ if random.percent(50) => timeout_now(term, index, prev_term),
        _ => {
            let roles = [(2, Role::Voter), (3, Role::Standby), (1, Role::Spare)];
            let index = number(random);
            Message::InstallSnapshot {
                term,
                meta: SnapshotMeta {
                    index,
                    term: number(random),
                    timestamp: 0,
                    configuration: configuration(&roles[..random.below(4) as usize]),
                    configuration_index: number(random).min(index),
                },
            }
        }
    }
}

#[test]
fn random_messages_never_panic_or_revoke_entries() {
    let mut refused = 0;
    let mut led = 0;
    for seed in 0..400 {
        let mut random = Rng::new(seed);
        let mode = [ReadMode::Quorum, ReadMode::Lease][random.below(2) as usize];
        let reads = ReadOptions {
            mode,
            lease_found_ms: 0,
            lease_bound_ms: 100,
        };
        let driver = Driver::new(options(1), log(&voters(1 + random.below(3)), &[1, 1]));
        let mut driver = driver.expect("valid").with_reads(reads);
        let (mut now, mut asked, mut durable) = (1000, 0, 0);
        let mut applied: BTreeMap<u64, LogEntry> = BTreeMap::new();
        driver.start(now);
        for _ in 0..200 {
            match random.below(10) {
                0 | 1 => {
                    now += random.below(200);
                    driver.tick(now);
                }
                2 | 3 if durable < asked => {
                    durable += 1 + random.below(asked - durable);
                    driver.durable(durable);
                }
                4 => {
                    let entries = vec![(EntryKind::Command, command(random.below(9)))];
                    let _ = driver.propose(now, entries);
                    driver.confirm(now);
                }
                5 => match random.below(4) {
                    0 => drop(driver.add(now, random.below(5), "x")),
                    1 => drop(driver.assign(now, random.below(5), Role::Voter)),
                    2 => drop(driver.remove(now, random.below(5))),
                    _ => drop(driver.transfer(now, random.below(5))),
                },
                _ => {
                    let message = message(&mut random, &driver);
                    let from = 2 + random.below(2);
                    refused += u64::from(driver.receive(now, &peer(from), message).is_err());
                }
            }
            let mut effects = Vec::new();
            driver.ready(&mut effects);
            for effect in effects {
                match effect {
                    Effect::Persist(persist) => asked = persist.id,
                    Effect::Apply(entry) => {
                        let before = applied.insert(entry.index, entry);
                        assert_eq!(before, None, "nothing is applied twice");
                    }
                    Effect::Restore(meta) => {
                        let last = applied.keys().last().copied().unwrap_or(0);
                        assert!(meta.index > last, "a snapshot goes forward");
                    }
                    Effect::Send {
                        to,
                        message: Message::InstallSnapshot { .. },
                        ..
                    } => {
                        driver.snapshot_sent(to, random.percent(50));
                    }
                    Effect::LeadershipBegan(_) => led += 1,
                    _ => {}
                }
            }
            let index = driver.applied_index();
            // A node that is installing a snapshot cannot take one.
            let term = driver
                .term_at(index)
                .filter(|_| index > 0 && random.percent(3));
            if let Some(term) = term {
                let (configuration, configuration_index) = driver.committed_configuration();
                let meta = SnapshotMeta {
                    index,
                    term,
                    timestamp: 1,
                    configuration: configuration.clone(),
                    configuration_index,
                };
                let (entries, bytes) = (2, 100);
                driver.snapshot_taken(meta, Trailing::new(entries, bytes));
            }
        }
    }
    assert!(
        refused > 1000 && led > 100,
        "{refused} refused, {led} times leader"
    );
}
