//! Seeded random operations on a volume and on a plain directory.

use std::sync::atomic::{AtomicBool, Ordering::SeqCst};

use dq_blackbox::rng::Rng;
use dq_blackbox::testutil::setting;

use super::operations::{Operation, Session};
use super::*;

fn seeded() -> Rng {
    let seed = setting("DQ_SEED").unwrap_or(1);
    eprintln!("DQ_SEED={seed}");
    Rng::new(seed)
}

/// Runs the same operations in two directories.
fn compare(top: &Path, plain: &Path, steps: u64, rng: &mut Rng) {
    let mut sessions = [top, plain].map(Session::new);
    for step in 1..=steps {
        let operation = Operation::random_or_mapped(rng);
        let [found, expected] = sessions.each_mut().map(|it| it.apply(&operation));
        assert_eq!(found, expected, "step {step}: {operation:?}");
        if step % 50 == 0 {
            assert_eq!(tree(top), tree(plain), "step {step}");
        }
    }
}

#[test]
#[ignore = "needs root and FUSE"]
fn local_operations_give_the_results_of_a_plain_directory() {
    let (server, plain) = (or_return!(node()), TempDir::new().expect("a directory"));
    let machine = Machine::with_volume("app", [&server]);
    let holder = machine.hold(&[LONG_LEASE, "--local=cache"]);
    let steps = setting("DQ_VOLUME_STEPS").unwrap_or(2000);
    compare(&machine.path("cache"), plain.path(), steps, &mut seeded());
    // Without the mount, this reads what has reached the disk.
    holder.finish();
    assert_eq!(tree(machine.path("cache")), tree(&plain));
}

#[test]
#[ignore = "needs root and FUSE"]
fn operations_give_the_results_of_a_plain_directory() {
    const STEPS_PER_HOLDER: u64 = 500;
    let (server, mut rng) = (or_return!(node()), seeded());
    let plain = TempDir::new().expect("a directory");
    let mut machines = [(); 3].map(|()| Machine::with_volume("app", [&server]));
    let mut holder = machines[0].hold(&[LONG_LEASE]);
    for round in 0..setting("DQ_VOLUME_STEPS")
        .unwrap_or(2000)
        .div_ceil(STEPS_PER_HOLDER)
    {
        // It catches up while the files change.
        let standby = machines[1].start(&[LONG_LEASE]);
        eprintln!("round {round}");
        compare(&machines[0].top(), plain.path(), STEPS_PER_HOLDER, &mut rng);
        let expected = tree_with_times(machines[0].top());
        holder.finish();
        holder = standby.active();
        machines.rotate_left(1);
        assert_eq!(
            tree_with_times(machines[0].top()),
            expected,
            "round {round}"
        );
        // An export drops these bits.
        for top in [&machines[0].top(), plain.path()] {
            shell(top, "find . -type f -exec chmod ug-s {} +; sync .");
        }
        let expected = tree_with_times(machines[0].top());
        assert_eq!(
            tree_with_times(export(&server, "app")),
            expected,
            "round {round}"
        );
    }
}

/// Runs operations, and kills the holder amid them. Returns those that must survive, and those that may.
fn work_until_killed(top: PathBuf, holder: Running, mut rng: Rng) -> [Vec<Operation>; 2] {
    let (mut certain, mut uncertain) = (Vec::new(), Vec::new());
    let (mut session, mut holder) = (Session::new(top), Some(holder));
    let (steps, is_killed) = (rng.between(150, 350) as usize, &AtomicBool::new(false));
    std::thread::scope(|scope| {
        while !is_killed.load(SeqCst) {
            if let Some(holder) =
                holder.take_if(|_| certain.len() > steps || uncertain.len() > steps)
            {
                scope.spawn(move || {
                    is_killed.store(true, SeqCst);
                    holder.crash();
                });
            }
            let operation = Operation::random(&mut rng);
            let is_barrier = session.is_barrier(&operation);
            let result = session.apply(&operation);
            uncertain.push(operation);
            if is_barrier && result.is_ok() {
                certain.append(&mut uncertain);
            }
        }
    });
    assert!(!certain.is_empty(), "every barrier has failed");
    [certain, uncertain]
}

#[test]
#[ignore = "needs root and FUSE"]
fn successor_finds_a_state_since_the_last_barrier() {
    or_return!(needs_fuse());
    let mut servers = testutil::voters(&[Kind::Dq; 3], &Options::default());
    let (plain, mut rng) = (TempDir::new().expect("a directory"), seeded());
    // From the second kill on, the successor is a former holder, with changes that it must discard.
    let mut machines = [(); 2].map(|()| Machine::with_volume("app", &servers));
    let mut holder = machines[0].hold(&[SHORT_LEASE]);
    for kill in 0..setting("DQ_VOLUME_KILLS").unwrap_or(3) {
        let standby = machines[1].stand_by(&[SHORT_LEASE]);
        let leader = testutil::leader_of(&servers);
        let [certain, uncertain] = work_until_killed(machines[0].top(), holder, rng.fork());
        if kill % 2 == 1 {
            servers[leader].kill().expect("killed");
            servers[leader].start_again().expect("started");
        }
        holder = standby.active();
        machines.reverse();

        let (found, mut model) = (tree(machines[0].top()), Session::new(&plain));
        for operation in &certain {
            let _ = model.apply(operation);
        }
        let at_barrier = tree(&plain);
        let mut steps = uncertain.iter().flat_map(Operation::atomic_steps);
        while tree(&plain) != found {
            let Some(step) = steps.next() else {
                panic!("kill {kill}: found {found:#?}, after {at_barrier:#?} and {uncertain:?}");
            };
            let _ = model.apply(&step);
        }
    }
}
