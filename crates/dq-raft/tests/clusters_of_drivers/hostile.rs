//! Peers that send anything: no message that can be decoded may make a driver panic or change a
//! committed entry.

use std::collections::BTreeMap;

use dq_raft::kit::*;
use dq_raft::rng::Rng;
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

fn message(random: &mut Rng, driver: &Driver) -> Message {
    let term = if random.percent(60) {
        driver.term() + random.below(2)
    } else {
        number(random)
    };
    let index = if random.percent(60) {
        driver.last_index().saturating_sub(random.below(4))
    } else {
        number(random)
    };
    let at = driver.term_at(index);
    let prev_term = if random.percent(70) {
        at.unwrap_or(0)
    } else {
        number(random)
    };
    match random.below(8) {
        0..=2 => {
            let entries = (0..random.below(4)).map(|i| {
                let kind = [EntryKind::Command, EntryKind::Barrier, EntryKind::Change]
                    [random.below(3) as usize];
                let payload = match kind {
                    EntryKind::Change => change(&voters(2 + random.below(3))),
                    _ => command(random.below(3)),
                };
                LogEntry {
                    index: index.wrapping_add(i + 1),
                    term,
                    kind,
                    payload,
                }
            });
            Message::AppendEntries(AppendEntries {
                term,
                prev_index: index,
                prev_term,
                entries: entries.collect(),
                leader_commit: if random.percent(50) {
                    0
                } else {
                    number(random)
                },
                stamp: Stamp {
                    seq: random.below(3) as u32,
                    release: random.percent(20),
                },
            })
        }
        3 | 4 => Message::AppendEntriesResult(AppendEntriesResult {
            term,
            rejected: if random.percent(50) {
                0
            } else {
                number(random)
            },
            last_index: number(random),
            echo: random.percent(50).then_some(Echo {
                seq: 1,
                lease_ms: u32::MAX,
                ..Echo::default()
            }),
        }),
        5 => Message::RequestVote(RequestVote {
            term,
            candidate: 2,
            last_index: index,
            last_term: prev_term,
            disrupt_leader: random.percent(30),
            pre_vote: random.percent(50),
        }),
        6 => Message::RequestVoteResult(RequestVoteResult {
            term,
            granted: random.percent(70),
            pre_vote: [None, Some(true), Some(false)][random.below(3) as usize],
            own_term: random.percent(50),
        }),
        _ if random.percent(50) => Message::TimeoutNow {
            term,
            last_index: index,
            last_term: prev_term,
        },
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
fn no_messages_make_a_driver_panic_or_revoke_applied_entries() {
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
                driver.snapshot_taken(
                    meta,
                    Trailing {
                        entries: 2,
                        bytes: 100,
                    },
                );
            }
        }
    }
    assert!(
        refused > 1000 && led > 100,
        "{refused} refused, {led} times leader"
    );
}
