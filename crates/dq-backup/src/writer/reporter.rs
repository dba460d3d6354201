//! Combines what a writer's threads know, for metrics and status.

use std::sync::{Arc, Mutex};
use std::time::SystemTime;

use dq_os::lock;
use dq_server::internals::metrics::BackupMetrics;

use super::Source;
use crate::format::position::{Position, Run};

/// How the backups are doing.
#[derive(Debug, Clone, Default, PartialEq, Eq)]
pub(crate) struct Progress {
    pub(crate) metrics: BackupMetrics,
    pub(crate) failure: Option<String>,
    /// The id of the store.
    pub(crate) store: Option<String>,
}

pub(crate) struct Reporter {
    source: Arc<dyn Source>,
    state: Mutex<State>,
}

#[derive(Default)]
struct State {
    progress: Progress,
    reported: Option<Progress>,
    backup_failure: Option<String>,
    changes_failure: Option<String>,
    /// The run that is known to follow a full backup without a hole. Only its ticks count.
    restorable: Option<Run>,
    stored: Option<Position>,
    has_asked_for_id: bool,
}

impl Reporter {
    pub(super) fn new(source: Arc<dyn Source>) -> Reporter {
        let state = Mutex::default();
        Reporter { source, state }
    }

    pub(super) fn set_store(&self, id: Option<String>) {
        self.update(|state| (state.progress.store, state.has_asked_for_id) = (id, true));
    }

    pub(super) fn set_last_good(&self, time: Option<SystemTime>) {
        self.update(|state| state.progress.metrics.last_good = time);
    }

    /// Sets or clears the warning about the last full backup.
    pub(super) fn set_failure(&self, why: Option<String>) {
        self.update(|state| state.backup_failure = why);
    }

    pub(super) fn backup_failed(&self, why: String) {
        self.update(|state| {
            state.progress.metrics.failures += 1;
            state.backup_failure = Some(why);
        });
    }

    pub(super) fn set_restorable(&self, run: Option<Run>) {
        self.update(|state| {
            // The time that has been reported depends on something that is now missing.
            if run.is_none() && state.restorable == state.stored.map(|it| it.run) {
                state.progress.metrics.restorable_until = None;
            }
            state.restorable = run;
        });
    }

    pub(super) fn found_damage(&self, why: String) {
        self.update(|state| {
            (state.restorable, state.progress.metrics.restorable_until) = (None, None)
        });
        self.backup_failed(why);
    }

    pub(crate) fn stored(&self, position: Position) {
        self.update(|state| {
            state.stored = Some(position);
            if state.changes_failure.take().is_some() {
                log::info!("changes are being backed up again");
            }
        });
    }

    /// Records that the times between two ticks cannot be restored.
    pub(crate) fn gap(&self, from: SystemTime, to: SystemTime) {
        self.update(|state| state.progress.metrics.add_gap(from, to));
    }

    pub(crate) fn changes_failed(&self, error: &dyn std::error::Error) {
        self.update(|state| {
            if state.changes_failure.is_none() {
                // Until the first tick, there is no restorable time whose age could raise an alert.
                state.progress.metrics.failures += u64::from(state.stored.is_none());
                log::error!("cannot back up changes: {error}");
            }
            state.changes_failure = Some(format!("cannot store changes: {error}"));
        });
    }

    /// Returns the last tick that this writer has stored, or has seen while it stands by.
    pub(super) fn last_stored(&self) -> Option<Position> {
        lock(&self.state).stored
    }

    /// Returns whether no request to the store has ended yet.
    pub(super) fn has_no_news(&self) -> bool {
        let state = lock(&self.state);
        !state.has_asked_for_id && state.progress.failure.is_none() && state.stored.is_none()
    }

    pub(super) fn is_restorable(&self) -> bool {
        let state = lock(&self.state);
        state.stored.map(|it| it.run) == state.restorable
    }

    /// Returns whether this run is known to follow a full backup.
    pub(super) fn has_base(&self, run: Run) -> bool {
        lock(&self.state).restorable == Some(run)
    }

    pub(crate) fn are_changes_failing(&self) -> bool {
        lock(&self.state).changes_failure.is_some()
    }

    pub(super) fn is_failing(&self) -> bool {
        lock(&self.state).progress.failure.is_some()
    }

    fn update(&self, change: impl FnOnce(&mut State)) {
        let state = &mut *lock(&self.state);
        change(state);
        if let Some(tick) = state.stored.filter(|it| Some(it.run) == state.restorable) {
            state.progress.metrics.restorable_until = Some(tick.time.into());
        }
        state.progress.failure = state
            .changes_failure
            .as_ref()
            .or(state.backup_failure.as_ref())
            .cloned();
        if state.reported.as_ref() != Some(&state.progress) {
            self.source
                .report(state.reported.insert(state.progress.clone()));
        }
    }
}
