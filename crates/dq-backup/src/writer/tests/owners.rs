//! Stores that change hands, and into which the backups of other sites are copied.

use std::collections::BTreeSet;

use super::*;
use crate::format::time::Time;
use crate::writer::take_over::claim_for;

/// A cluster, with the store that it writes to.
struct Site {
    world: Arc<World>,
    writer: Process,
}

impl Site {
    fn new(world: Arc<World>) -> Site {
        let writer = world.writer();
        Site { world, writer }
    }

    /// Returns a site with a copy of this one's store, and the first states of its log.
    fn copy(&self, seed: u64, states: usize) -> Site {
        let world = World::new(seed);
        *lock(&world.states) = lock(&self.world.states)[..states].to_vec();
        *lock(&world.objects) = lock(&self.world.objects).clone();
        Site::new(world)
    }

    fn log_length(&self) -> usize {
        lock(&self.world.states).len()
    }

    fn store(&self) -> Arc<dyn Store> {
        self.world.link(healthy())
    }

    /// Writes and backs up, at times after a restart, or with a full backup that makes the older ones expire.
    fn work(&mut self, rng: &mut Rng) {
        match rng.below(4_u32) {
            0 => self.writer = self.world.writer(),
            1 => self.writer = self.world.writer_with(ALWAYS, healthy()),
            _ => {}
        }
        (0..rng.below(8_u32)).for_each(|_| self.world.write());
        self.writer.work(&self.world).expect("backed up");
    }

    /// Copies another site's objects here, without replacing any.
    fn mirror(&self, from: &Site) {
        let mut objects = lock(&self.world.objects);
        for (path, content) in lock(&from.world.objects).clone() {
            objects.entry(path).or_insert(content);
        }
    }

    fn history(&self) -> History {
        let store = self.store();
        History::read(&store, &store.backups().expect("listed")).expect("read")
    }

    /// Returns the ticks of all runs, whoever has stored them.
    fn ticks(&self) -> BTreeSet<Position> {
        let store = &*self.store();
        let runs = lineage::runs(store).expect("listed");
        let all = runs.own.iter().chain(&runs.foreign);
        all.flat_map(|run| run.ticks(store, 0..=LAST).expect("listed"))
            .map(|tick| tick.position)
            .collect()
    }

    /// Restores the latest state as the command does, and compares it with this cluster's.
    fn restore_latest(&self) -> Result<()> {
        let history = self.history();
        history.check_is_latest(history.latest()?.ok_or("there is no stream")?.time)?;
        self.world.restore_latest(healthy())
    }
}

fn mix_owners(seed: u64) {
    println!("DQ_SEED={seed}");
    let rng = &mut Rng::new(seed);
    let (mut owner, mut others) = (Site::new(World::new(seed << 8)), Vec::<Site>::new());
    // The ticks that the owners have stored here.
    let mut line = BTreeSet::<Position>::new();
    let mut has_stranger = false;
    for step in 1..=14 {
        let (cluster, action) = (seed << 8 | step, rng.below(8_u32));
        println!("step {step}: action {action}");
        match action {
            _ if step == 1 => {}
            // A recovery, which may lose the last commits. The old cluster goes on elsewhere.
            0 => {
                let lost = rng.below(3_usize).min(owner.log_length() - 1);
                let recovered = owner.copy(cluster, owner.log_length() - lost);
                lock(&recovered.world.objects).remove("dq-cluster");
                others.push(std::mem::replace(&mut owner, recovered));
            }
            1 => {
                let restored = owner.copy(cluster, 1);
                let link = restored.world.link(healthy());
                claim_for(&*link, link.owner().expect("known")).expect("taken over");
                others.push(std::mem::replace(&mut owner, restored));
            }
            2 => {
                others.push(Site::new(World::new(cluster)));
                has_stranger = true;
            }
            // An old image of the owner boots.
            3 => {
                let image = owner.copy(owner.world.cluster.0[1], 1);
                let error = image.writer.work(&image.world).expect_err("refused");
                dq_blackbox::assert_contains!(error.to_string(), "has gone back");
                assert!(*lock(&image.world.objects) == *lock(&owner.world.objects));
            }
            _ => {}
        }
        let before = owner.ticks();
        owner.work(rng);
        line.extend(owner.ticks().difference(&before));
        for other in &mut others {
            (0..rng.below(3_u32)).for_each(|_| other.work(rng));
            if rng.below(2_u32) == 0 {
                owner.mirror(other);
            }
        }

        match owner.restore_latest() {
            Ok(()) => {
                let marker = lock(&owner.world.objects).remove("dq-cluster");
                owner.restore_latest().expect("restored after a handover");
                lock(&owner.world.objects)
                    .insert("dq-cluster".to_owned(), marker.expect("it is there"));
            }
            // An unrelated cluster that has only just begun may be this one's successor on a new disk.
            Err(error) => assert!(
                has_stranger && error.to_string().contains("are not its own"),
                "{error}"
            ),
        }
        let history = owner.history();
        for tick in owner.ticks() {
            let state = history.at(tick.time).ok();
            assert!(state.is_none_or(|it| line.contains(&it)), "{state:?}");
        }
    }
}

#[test]
fn each_restore_is_of_the_owners_lineage() {
    match dq_blackbox::testutil::setting("DQ_SEED") {
        Some(seed) => mix_owners(seed),
        None => (1..=8).for_each(mix_owners),
    }
}

/// Returns a site that has backed up, and one that has taken a copy of its store over.
fn first_and_second() -> (Site, Site) {
    let first = Site::new(World::new(1));
    first.writer.work(&first.world).expect("backed up");
    let second = first.copy(2, first.log_length());
    lock(&second.world.objects).remove("dq-cluster");
    second.writer.work(&second.world).expect("backed up");
    (first, second)
}

#[test]
fn copy_that_keeps_the_first_owners_files_is_refused_until_it_is_handed_over() {
    let (first, second) = first_and_second();
    // The first site goes on, so that the times do not show which is the owner.
    first.writer.work(&first.world).expect("backed up");
    first.mirror(&second);
    let error = first.restore_latest().expect_err("outdated");
    dq_blackbox::assert_contains!(
        error.to_string(),
        "dq-cluster is outdated",
        "stored changes"
    );
    lock(&first.world.objects).remove("dq-cluster");
    *lock(&second.world.objects) = lock(&first.world.objects).clone();
    second.restore_latest().expect("restored");
}

#[test]
fn copy_of_a_store_whose_disk_was_replaced_is_refused_until_it_is_handed_over() {
    let site = Site::new(World::new(1));
    site.writer.work(&site.world).expect("backed up");
    let copy = site.copy(1, 1);
    lock(&site.world.objects).clear();
    // The names of backups have whole seconds.
    std::thread::sleep(Duration::from_secs(1));
    site.world.writer().work(&site.world).expect("backed up");
    copy.mirror(&site);
    *lock(&site.world.objects) = lock(&copy.world.objects).clone();
    let error = site.restore_latest().expect_err("outdated");
    dq_blackbox::assert_contains!(error.to_string(), "dq-cluster is outdated");
    lock(&site.world.objects).remove("dq-cluster");
    site.restore_latest().expect("restored");
}

#[test]
fn archive_reaches_what_had_expired_before_a_handover() {
    let first = Site::new(World::new(1));
    first.writer.work(&first.world).expect("backed up");
    let (archive, early) = (first.copy(1, 1), *first.ticks().last().expect("a tick"));
    for _ in 0..4 {
        let writer = first.world.writer_with(ALWAYS, healthy());
        writer.work(&first.world).expect("backed up");
    }
    assert!(!first.ticks().contains(&early));
    let second = first.copy(2, first.log_length());
    lock(&second.world.objects).remove("dq-cluster");
    second.writer.work(&second.world).expect("backed up");
    second.mirror(&archive);
    assert_eq!(second.history().at(early.time).expect("covered"), early);
}

#[test]
fn predecessors_backups_are_restored_and_expire_but_foreign_ones_stay() {
    let (first, second) = first_and_second();
    let inherited = *first.ticks().last().expect("a tick");
    let stranger = Site::new(World::new(3));
    stranger.writer.work(&stranger.world).expect("backed up");
    let name = stranger.world.paths(".complete")[0].replace(".complete", "");
    let objects = lock(&stranger.world.objects).clone().into_iter();
    *lock(&stranger.world.objects) = objects
        .map(|(path, content)| (path.replace(&name, "2020-01-01T00-00-00Z"), content))
        .collect();
    second.mirror(&stranger);
    assert_eq!(
        second.history().at(inherited.time).expect("covered"),
        inherited
    );

    let (store, foreign) = (second.store(), stranger.ticks());
    let named = History::read_from_first(&store, &store.backups().expect("listed")).expect("read");
    let last = *foreign.last().expect("a tick");
    assert_eq!(named.at(last.time).expect("covered"), last);

    for _ in 0..4 {
        let writer = second.world.writer_with(ALWAYS, healthy());
        writer.work(&second.world).expect("backed up");
    }
    let left = second.ticks();
    assert!(!left.contains(&inherited) && left.is_superset(&foreign));
    assert_eq!(second.world.paths(&inherited.run.path()), [""; 0]);
    assert_eq!(second.world.paths("2020-01-01T00-00-00Z.complete").len(), 1);
}

#[test]
fn run_ends_when_its_own_cluster_claims_the_store_again() {
    for is_claimed_by_another_writer in [false, true] {
        let site = Site::new(World::new(1));
        site.writer.work(&site.world).expect("backed up");
        lock(&site.world.objects).remove("dq-cluster");
        if is_claimed_by_another_writer {
            let other = site.world.writer();
            lock(&other.scheduler)
                .context
                .ownership
                .claim()
                .expect("claimed");
            lock(&site.writer.scheduler).upkeep().expect("checked");
            assert_eq!(site.writer.ticker().position(), None);
        }
        (0..2)
            .try_for_each(|_| site.writer.work(&site.world))
            .expect("backed up");
        site.restore_latest().expect("restored");
        site.world.check(true);
    }
}

#[test]
fn backups_go_on_in_a_bucket_that_replaces_no_object() {
    let (_, second) = first_and_second();
    lock(&second.world.objects).remove("dq-cluster");
    for _ in 0..2 {
        let is_new = |link: &Link, _, request: &str| {
            let path = request.strip_prefix("PUT ");
            !path.is_some_and(|it| lock(&link.world.objects).contains_key(it))
        };
        let writer = second.world.writer_with(ALWAYS, Box::new(is_new));
        writer.work(&second.world).expect("backed up");
        second.restore_latest().expect("restored");
    }
    assert!(second.history().at(Time::now()).is_ok());
}
