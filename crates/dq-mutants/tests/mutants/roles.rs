//! Mutants of the cap at standby.

use dq_sim::{Departure, Plan, seeded};

use crate::{cases, is_found};

cases! {
    capped_member_gets_a_vote: PromoteCapped => |mutant| is_found(mutant, 20, |seed| {
        let mut rng = seeded(seed);
        let plan = Plan::with_departure(&mut rng, Departure::BesideCapped(1));
        dq_sim::run_plan(seed, plan, rng, false).failures.into_iter().next()
    });
}
