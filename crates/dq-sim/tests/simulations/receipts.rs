//! Clients that have lost a response are never told a false outcome.

use dq_sim::{Fault, Plan};

use crate::pages::check;

const RESOLVED: [&str; 6] = [
    "receipt-absent",
    "receipt-absent-in-new-term",
    "receipt-found",
    "receipt-found-in-new-term",
    "receipt-unknown",
    "receipt-without-response",
];

#[test]
fn receipts_are_true_across_failovers_and_snapshots() {
    check(&RESOLVED, Plan::stress_receipts);
}

#[test]
fn receipts_are_true_when_most_are_evicted() {
    check(&["receipt-found", "receipt-unknown"], |plan| {
        plan.stress_receipts();
        plan.limits.receipts = 1 << 10;
    });
}

#[test]
fn receipts_are_true_when_the_leader_is_reelected() {
    check(&RESOLVED, |plan| {
        plan.stress_receipts();
        // No other node serves clients. Shattering the network deposes it without a restart.
        (plan.c_nodes, plan.faults) = (
            vec![2, 3],
            vec![Fault::Shatter, Fault::LateJobs, Fault::Kill],
        );
    });
}

#[test]
fn receipts_pass_through_c_nodes() {
    check(&RESOLVED, |plan| {
        plan.stress_receipts();
        plan.c_nodes = vec![3];
    });
}

#[test]
fn receipts_follow_deltas_and_chunks() {
    check(
        &["receipt-found-in-new-term", "entry-with-deltas"],
        |plan| {
            plan.stress_receipts();
            plan.page_deltas = 1000;
        },
    );
    check(
        &["receipt-found-in-new-term", "transaction-in-pieces"],
        |plan| {
            plan.stress_receipts();
            plan.limits.chunks = 4 << 10;
        },
    );
}
