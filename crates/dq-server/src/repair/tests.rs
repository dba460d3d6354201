use std::collections::BTreeSet;
use std::time::Instant;

use dq_vfs::{Page, PageNo};

use super::*;

/// One database whose page N is in slot N, and members that have some of its pages.
struct Bench {
    repair: Repair,
    now: Duration,
    databases: Vec<(Bytes, Version)>,
    /// The damage that has been found.
    known: BTreeMap<u32, DamagedSlot>,
    /// The damage that only reading will find.
    hidden: BTreeSet<u32>,
    /// The pages that each member can supply.
    supplies: BTreeMap<u64, RangeInclusive<u32>>,
    mark: Option<u64>,
}

/// What a round has done.
#[derive(Debug, Default)]
struct Done {
    asked: Vec<u64>,
    tried: Vec<u32>,
    scrubbed: Vec<u32>,
    unsupplied: Vec<u32>,
    pause: Duration,
}

impl Bench {
    fn new(members: &[u64], mark: Option<u64>) -> Bench {
        let mut repair = Repair::new(mark);
        repair.set_members(members.to_vec());
        let version = Version::from_pages(1, vec![Page::copy_from(&[1]); 1000]);
        Bench {
            repair,
            now: Duration::ZERO,
            databases: vec![("db".into(), version)],
            known: BTreeMap::new(),
            hidden: BTreeSet::new(),
            supplies: BTreeMap::new(),
            mark,
        }
    }

    fn find(&mut self, slot: u32, is_needed: bool) {
        let damaged = DamagedSlot {
            slot,
            database: b"db"[..].into(),
            page_no: PageNo(slot),
            hash: 1,
            is_needed,
            awaited_since: Some(Instant::now()),
        };
        self.known.insert(slot, damaged);
    }

    fn is_awaited(&self, slot: u32) -> bool {
        self.known[&slot].awaited_since.is_some()
    }

    fn set_awaited(&mut self, slots: &[DamagedSlot], is_awaited: bool) {
        for it in slots {
            let known = self.known.get_mut(&it.slot).unwrap();
            known.awaited_since = is_awaited.then(Instant::now);
        }
    }

    /// Runs a round and its pause. Reading a batch of pages takes 30 ms.
    fn round(&mut self) -> Done {
        self.repair.begin(Observation {
            now: self.now,
            wall: self.now,
            databases: &self.databases,
            damaged: vec![self.known.values().cloned().collect()],
        });
        let numbers = |slots: &[DamagedSlot]| Vec::from_iter(slots.iter().map(|it| it.slot));
        let mut done = Done::default();
        loop {
            match self.repair.poll(self.now) {
                Action::Scrub(_, pages) => {
                    self.now += Duration::from_millis(30);
                    for page in pages {
                        done.scrubbed.push(page);
                        if self.hidden.remove(&page) {
                            self.find(page, false);
                        }
                    }
                }
                Action::Fetch(_, Source::Cache, slots) => {
                    done.tried = numbers(&slots);
                    self.repair.fetched(&[]);
                }
                Action::Fetch(_, Source::Member(id), mut slots) => {
                    done.asked.push(id);
                    let supplies = self.supplies.get(&id);
                    slots.retain(|it| supplies.is_some_and(|pages| pages.contains(&it.slot)));
                    slots.iter().for_each(|it| _ = self.known.remove(&it.slot));
                    self.repair.fetched(&slots);
                }
                Action::AskForCheckpoint(_, slots) => done.unsupplied = numbers(&slots),
                Action::GiveUp(_, slots) => self.set_awaited(&slots, false),
                Action::Await(_, slots) => self.set_awaited(&slots, true),
                Action::Report(mark) => self.mark = mark,
                Action::CheckSeal | Action::PassBegan | Action::PassEnded => {}
                Action::Pause(pause) => {
                    self.now += pause;
                    return Done { pause, ..done };
                }
            }
        }
    }

    fn rounds_until(&mut self, is_over: impl Fn(&Bench) -> bool) -> Vec<Done> {
        let mut rounds = Vec::new();
        while !is_over(self) {
            rounds.push(self.round());
            assert!(rounds.len() < 100, "it does not end");
        }
        rounds
    }
}

#[test]
fn members_are_asked_in_turn_and_a_useless_one_goes_last() {
    let mut bench = Bench::new(&[2, 3, 4, 5], None);
    bench.supplies.extend([(3, 1..=10), (4, 1..=20)]);
    bench.find(5, true);
    bench.find(15, true);
    let done = bench.round();
    assert_eq!((done.asked, done.unsupplied), (vec![2, 3, 4], vec![]));
    assert!(bench.known.is_empty());

    bench.find(500, true);
    let done = bench.round();
    assert_eq!((done.asked, done.unsupplied), (vec![3, 4, 5, 2], vec![500]));
}

#[test]
fn readers_wait_two_seconds_but_the_attempts_go_on() {
    let mut bench = Bench::new(&[2], None);
    bench.find(5, true);
    let rounds = bench.rounds_until(|it| !it.is_awaited(5));
    assert_eq!(bench.now, PATIENCE + SOON);
    assert!(rounds.iter().all(|it| it.asked == [2]));

    bench.rounds_until(|it| it.repair.pass == Pass::Done);
    assert_eq!((bench.round().pause, bench.mark), (LATER, Some(1)));
    bench.supplies.insert(2, 5..=5);
    bench.round();
    assert_eq!((bench.known.len(), bench.mark), (0, None));
}

#[test]
fn single_node_gives_up_at_once_and_waits_again_for_a_new_member() {
    let mut bench = Bench::new(&[], None);
    bench.find(5, true);
    bench.round();
    assert!(!bench.is_awaited(5));

    bench.repair.set_members(vec![2]);
    assert_eq!(bench.round().asked, [2]);
    assert!(bench.is_awaited(5));
}

#[test]
fn needed_page_comes_before_other_damage_and_before_the_pass() {
    let mut bench = Bench::new(&[2], Some(0));
    (1..=600).for_each(|slot| bench.find(slot, slot == 600));
    let done = bench.round();
    assert_eq!((done.tried[0], done.tried.len()), (600, BATCH_SLOTS));
    assert!(done.scrubbed.is_empty());
}

#[test]
fn slots_that_nobody_has_do_not_starve_the_others() {
    let mut bench = Bench::new(&[2], None);
    (1..=600).for_each(|slot| bench.find(slot, false));
    bench.rounds_until(|it| (1..=600).all(|slot| !it.is_awaited(slot)));
    bench.supplies.insert(2, 590..=600);
    bench.rounds_until(|it| it.known.len() == 589);
}

#[test]
fn any_damage_leads_to_a_pass_that_leaves_the_disk_half_of_its_time() {
    let mut bench = Bench::new(&[2], None);
    bench.supplies.insert(2, 1..=1000);
    bench.hidden.extend([1, 1000]);
    bench.find(5, true);
    bench.round();
    assert_eq!(bench.mark, Some(0));
    let rounds = bench.rounds_until(|it| it.mark.is_none());
    assert!(bench.known.is_empty() && bench.hidden.is_empty());
    assert_eq!(rounds[0].pause, Duration::from_millis(30));
    assert!(rounds.into_iter().flat_map(|it| it.scrubbed).eq(1..=1000));
}

#[test]
fn mark_stands_after_a_start_until_the_pass_has_ended() {
    let mut bench = Bench::new(&[], Some(7));
    bench.hidden.insert(999);
    let rounds = bench.rounds_until(|it| it.mark != Some(7));
    assert!(rounds.into_iter().flat_map(|it| it.scrubbed).eq(1..=1000));
    assert_eq!(bench.mark, Some(1));
}

#[test]
fn intact_node_only_reads_what_is_due() {
    let mut bench = Bench::new(&[2], None);
    let rounds = bench.rounds_until(|it| it.now > Duration::from_secs(4 * 3600));
    assert!(rounds.iter().all(|it| it.asked.is_empty()) && bench.mark.is_none());
    // Four of 160 hours.
    let read: usize = rounds.iter().map(|it| it.scrubbed.len()).sum();
    assert!((23..=25).contains(&read), "{read} pages");
}
