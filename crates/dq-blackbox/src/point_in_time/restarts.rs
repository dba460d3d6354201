//! The seeded test of one stream through restarts and failovers.

use std::thread::sleep;
use std::time::{Duration, SystemTime};

use super::{Location, TIMEOUT, Writer, catch_up, text};
use crate::program::Run;
use crate::rng::Rng;
use crate::servers::Server;
use crate::testutil::{self, Sql, leader_of, retry, wait_until};

impl Location {
    /// Returns the names of the complete full backups.
    pub fn full_backups(&self) -> Vec<String> {
        let (_, listed, _) = self.command(&["list-backups"]).streams();
        let complete = listed.lines().filter(|line| line.contains(" complete "));
        let names = complete.filter_map(|line| line.split_whitespace().next());
        names.map(str::to_owned).collect()
    }

    /// Waits until a time after this one can be restored, and returns the newest.
    #[track_caller]
    pub fn wait_beyond(&self, time: SystemTime) -> SystemTime {
        let newest = || {
            sleep(Duration::from_millis(300));
            self.periods("restorable").last().map(|(_, end)| *end)
        };
        wait_until(TIMEOUT, newest, |end| *end > Some(time)).expect("it is later")
    }
}

impl Writer {
    /// Returns the last step that is known to have been acknowledged by this time, because the next one had begun.
    fn acknowledged_by(&self, time: SystemTime) -> usize {
        let states = self.states.lock().expect("not poisoned");
        let begun = states.partition_point(|(_, began)| *began < time);
        begun.saturating_sub(2)
    }
}

/// Writes to three nodes, which are being backed up to `location`, through this many restarts and kills of the leader.
/// Then every time has to restore exactly, from the one full backup.
pub fn check_restarts(location: &Location, servers: &mut [Server], restarts: u32, kills: u32) {
    let seed = testutil::setting("DQ_SEED").unwrap_or(1);
    println!("DQ_SEED={seed}");
    let mut rng = Rng::new(seed);
    let writers = [["a", "b"], ["c", "d"]].map(|names| Writer::new(servers, names));
    testutil::pool(&*servers, "idle").run_until_done("CREATE TABLE IF NOT EXISTS t (id, v)");
    let start = location.wait_beyond(SystemTime::UNIX_EPOCH);
    let (full, mut listed) = (location.full_backups(), vec![start]);
    let steps = writers.each_ref().map(|writer| {
        let mut rng = rng.fork();
        move || {
            writer.step(&mut rng);
            sleep(Duration::from_millis(100));
        }
    });
    testutil::repeat_during(steps, || {
        let mut kills = kills;
        for left in (1..=restarts + kills).rev() {
            let leader = leader_of(servers);
            if rng.below(left) < kills {
                kills -= 1;
                servers[leader].kill().expect("killed");
            } else {
                servers[leader].stop().expect("it stops");
            }
            // Once, no node keeps anything in memory.
            if left == 2 {
                testutil::kill_all(servers);
                testutil::start_all(servers);
            } else {
                retry(TIMEOUT, || testutil::cluster(&*servers).leader());
                servers[leader].start_again().expect("it starts");
            }
            testutil::wait_until_current(&servers[leader]);
            // Other leaders may end before they have stored anything.
            if rng.below(3_u32) == 0 {
                listed.push(location.wait_beyond(SystemTime::now()));
            }
        }
    });
    // Polling with restores would cost far more than this wait for the last tick.
    sleep(Duration::from_secs(1));
    catch_up(location, &writers);
    testutil::kill_all(servers);

    assert_eq!((full.len(), &full), (1, &location.full_backups()));
    let periods = location.periods("restorable");
    assert!(periods.len() == 1 && periods[0].0 <= start, "{periods:?}");
    let length = periods[0].1.duration_since(start).expect("in order");
    let restore = |at| {
        let (state, reached) = location.restore(Some(at)).expect("it is covered");
        let skipped = listed.iter().find(|time| reached < **time && **time <= at);
        assert!(reached <= at && skipped.is_none(), "{}", text(at));
        let steps = writers.each_ref().map(|it| it.step_of(&state, reached));
        (steps, reached)
    };
    for _ in 0..testutil::setting("DQ_BACKUP_MOMENTS").unwrap_or(3) {
        let at = start + Duration::from_millis(rng.between(0, length.as_millis() as u64));
        let (steps, reached) = restore(at);
        // A tick is dated after its state is read, so the time of the tick before it is the exact lower bound.
        let (_, before) = restore(start.max(reached - Duration::from_millis(1)));
        for (step, writer) in steps.into_iter().zip(&writers) {
            assert!(step >= writer.acknowledged_by(before), "{}", text(at));
        }
    }
}
