use super::*;

const NOW: u64 = 1000;

const CURRENT: Standing = Standing {
    applied: Some(7),
    supply: Supply::Replicating,
    awaits_replay: false,
    ..Standing::UNKNOWN
};

/// Returns a letter for each need: `Latest`, `Within(100)`, `Seen(7)`, `Seen(8)` and `Any`.
fn verdicts(standing: Standing, asker: Asker) -> String {
    let needs = [
        Need::Latest,
        Need::Within(100),
        Need::Seen(7),
        Need::Seen(8),
        Need::Any,
    ];
    let letter = |need| match standing.admit(need, asker, || NOW) {
        Verdict::Now => '.',
        Verdict::After(Wait::Confirmation) => 'c',
        Verdict::After(Wait::Index(index)) => {
            assert_eq!(index, 8);
            'i'
        }
        Verdict::After(Wait::Replay) => 'r',
        Verdict::Elsewhere => 'E',
    };
    needs.map(letter).into_iter().collect()
}

#[track_caller]
fn check(standing: Standing, of_client: &str, of_program: &str) {
    let found = [Asker::Client, Asker::Program].map(|asker| verdicts(standing, asker));
    assert_eq!(found, [of_client, of_program]);
}

#[test]
fn lease_serves_every_age_until_its_end() {
    let until = |confirmed_until| Standing {
        confirmed_until,
        ..CURRENT
    };
    check(until(NOW + 1), "...i.", "...i.");
    check(until(NOW), "cc.i.", "cc.i.");
}

#[test]
fn followers_lease_waits_for_the_entries_in_flight() {
    let with = |until, received| Standing {
        lease: Some(Lease { until, received }),
        ..CURRENT
    };
    check(with(NOW + 1, 7), "...i.", "...i.");
    check(with(NOW + 1, 8), "ic.i.", "ic.i.");
    check(with(NOW, 7), "cc.i.", "cc.i.");
    let incomplete = Standing {
        applied: None,
        ..with(NOW + 1, 7)
    };
    check(incomplete, "cccc.", "cccc.");
}

#[test]
fn confirmation_serves_only_reads_that_accept_its_age() {
    let at = |time| Standing {
        confirmed_at: Some(time),
        ..CURRENT
    };
    check(at(NOW), "c..i.", "c..i.");
    check(at(NOW - 99), "c..i.", "c..i.");
    check(at(NOW - 100), "cc.i.", "cc.i.");
}

#[test]
fn restarted_node_holds_local_reads_back() {
    let replaying = Standing {
        applied: None,
        awaits_replay: true,
        ..CURRENT
    };
    check(replaying, "ccccr", "ccccr");
    check(
        Standing {
            awaits_snapshot: true,
            ..replaying
        },
        "cEccE",
        "ccccr",
    );
}

#[test]
fn node_that_is_not_kept_current_sends_local_reads_away() {
    let with = |supply| Standing {
        applied: None,
        supply,
        ..CURRENT
    };
    check(with(Supply::LeftBehind), "cEEEE", "ccEEE");
    check(with(Supply::Empty), "cEEEE", "cccc.");
    let rebuilding = Standing {
        awaits_replay: true,
        ..with(Supply::LeftBehind)
    };
    check(rebuilding, "cEEEE", "ccEEr");
}

#[test]
fn local_read_waits_for_what_the_leader_has_answered_in_its_place() {
    let with = |forwarded, has_leader| Standing {
        forwarded,
        has_leader,
        ..CURRENT
    };
    check(with(8, true), "cc.ii", "cc.ii");
    check(with(7, true), "cc.i.", "cc.i.");
    check(with(8, false), "cc.i.", "cc.i.");
}

#[test]
fn watch_waits_for_the_writes_of_its_process() {
    let waits = |written, is_local| CURRENT.watch_waits_for(written, is_local, NOW);
    assert_eq!(waits(Need::Seen(7), false), None);
    assert_eq!(waits(Need::Seen(8), false), Some(Wait::Index(8)));
    assert_eq!(waits(Need::Latest, false), Some(Wait::Confirmation));
    assert_eq!(waits(Need::Seen(8), true), None, "there is no leader");
}
