//! The load generator reports plausible numbers for C dqlite and dq.

use std::time::Duration;

use dq_blackbox::load::{self, Plan, Workload};
use dq_blackbox::servers::{Kind, Server};
use dq_blackbox::{needs, on_both};

fn every_workload_runs(kind: Kind) {
    const BUSY: i32 = 5;
    const GIVE_UP: Duration = Duration::from_secs(64);
    needs!(kind);
    let server = Server::start_single(kind).expect("starts");
    for (workload, prepared) in Workload::ALL
        .into_iter()
        .zip([true, false].into_iter().cycle())
    {
        let addresses = vec![server.address().to_owned()];
        let mut plan = Plan {
            warm_up: Duration::ZERO,
            prepared,
            pids: vec![server.pid().expect("it runs")],
            ..Plan::new(addresses, workload, 2, Duration::from_millis(500))
        };
        // Only operations that finish within the run are counted, and a busy machine may need a longer one for that.
        let report = loop {
            let report = load::run(&plan).expect("no failure of the load itself");
            if report.operations() > 0 {
                break report;
            }
            plan.duration *= 2;
            assert!(plan.duration <= GIVE_UP, "{workload}: {report}");
        };
        assert!(
            report.errors.keys().all(|&code| code == BUSY),
            "{workload}: {report}"
        );
        assert!(report.latency_ms(0.5) <= report.latency_ms(0.99));
        assert!(report.usage.rss > 0, "the server's memory is seen");
    }
}

on_both! {
    every_workload_runs: every_workload_runs_on_c, every_workload_runs_on_dq;
}
