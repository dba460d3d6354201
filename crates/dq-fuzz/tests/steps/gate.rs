//! The gate's rules, as a table.

use dq_server::internals::node::gate::{Facts, Reason, Step, Verdict, Wait, admit};
use dq_server::internals::node::{Lease, Location};

const STEPS: [Step; 5] = [
    Step::Open,
    Step::Run,
    Step::Lock,
    Step::Commit,
    Step::Publish,
];

/// Returns the first row of the table that the gate does not follow.
pub(crate) fn check() -> Result<(), String> {
    use Step::{Commit, Lock, Open, Publish, Run};
    let (wait, refuse) = (Verdict::Wait, Verdict::Refuse);
    type Row = (fn(&mut Facts), &'static [Step], &'static [Step], Verdict);
    // A fact, the steps that it stops for a SQL client and for a page client, and how.
    let table: [Row; 13] = [
        (
            |it| it.is_checking_indexes = true,
            &[Open],
            &[],
            wait(Wait::IndexCheck),
        ),
        (
            |it| it.location = Location::Unread,
            &[Open, Run],
            &[Open, Run],
            wait(Wait::BackupLocation),
        ),
        (
            |it| it.location = Location::Foreign,
            &[Lock],
            &[Lock],
            refuse(Reason::RestoreOnly),
        ),
        (
            |it| it.is_draining = true,
            &[Lock],
            &[Lock],
            refuse(Reason::Handover),
        ),
        (
            |it| it.is_transferring = true,
            &[Commit],
            &[Lock, Commit],
            refuse(Reason::Handover),
        ),
        (
            |it| it.is_out_of_space = true,
            &[Lock, Commit],
            &[Lock, Commit],
            refuse(Reason::NoSpace),
        ),
        (
            |it| (it.is_out_of_space, it.is_named_lock) = (true, true),
            &[Commit],
            &[Commit],
            refuse(Reason::NoSpace),
        ),
        (
            |it| it.has_too_many_results = true,
            &[Lock],
            &[],
            refuse(Reason::UnreadResults),
        ),
        (
            |it| it.shrinks_beside_c = true,
            &[Commit],
            &[Commit],
            refuse(Reason::Shrinks),
        ),
        (
            |it| it.awaits_measurement = true,
            &[Commit],
            &[Commit],
            wait(Wait::FreeSpace),
        ),
        (
            |it| it.exceeds_free_space = true,
            &[Commit, Publish],
            &[Commit, Publish],
            refuse(Reason::NoSpace),
        ),
        (
            |it| it.lease = Lease::Lost,
            &[Publish],
            &[Publish],
            refuse(Reason::Deposed),
        ),
        (
            |it| it.lease = Lease::Unreadable,
            &[Publish],
            &[Publish],
            refuse(Reason::UnreadableLease),
        ),
    ];
    for (set, for_sql, for_pages, verdict) in table {
        for (is_page_client, stopped) in [(false, for_sql), (true, for_pages)] {
            let mut facts = Facts {
                is_page_client,
                ..Facts::default()
            };
            set(&mut facts);
            for step in STEPS {
                let expected = if stopped.contains(&step) {
                    verdict
                } else {
                    Verdict::Go
                };
                let found = admit(step, &facts);
                if found != expected {
                    return Err(format!(
                        "{step:?} with {facts:?} gets {found:?}, not {expected:?}"
                    ));
                }
            }
        }
    }
    Ok(())
}

#[test]
fn each_fact_stops_only_its_steps() {
    assert_eq!(check(), Ok(()));
}
