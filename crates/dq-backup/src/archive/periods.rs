//! Works out from listings which states can be reached from a full backup.

use super::history::{Base, History};
use super::runs::{LAST, Listed};
use crate::Result;
use crate::format::position::{Position, Run};
use crate::format::time::Time;
use crate::format::timing::IDLE_MAX;
use crate::store::in_parallel;
use crate::unavailable::Response;

/// A span of time in which every tick can be restored.
#[derive(Debug, Clone, Copy)]
pub struct Period {
    /// Its earliest state.
    pub first: Position,
    /// Its latest state.
    pub last: Position,
    /// The last state that is not after the time in question.
    pub(crate) found: Option<Position>,
    /// The time of a bridge that follows within [`IDLE_MAX`].
    pub(crate) bridge: Option<Time>,
    /// The run goes on, but its next tick is missing or damaged.
    is_broken: bool,
}

impl Period {
    /// Names the missing tick that ends this period, if one does.
    pub fn defect(&self) -> Option<String> {
        let (run, number) = (self.last.run.path(), self.last.number.saturating_add(1));
        (self.is_broken)
            .then(|| format!("{run}/{number:012}-* is missing, damaged or out of order"))
    }

    pub(crate) fn has(&self, number: u64) -> bool {
        (self.first.number..=self.last.number).contains(&number)
    }

    fn extend(&mut self, next: &Period) {
        (self.found, self.bridge) = (next.found.or(self.found), next.bridge.max(self.bridge));
        if next.last.time >= self.last.time {
            (self.last, self.is_broken) = (next.last, next.is_broken);
        }
    }
}

pub(crate) struct Survey {
    /// Each lies within one run. Oldest first.
    pub(crate) periods: Vec<Period>,
    /// Includes the last stored state of every run, whether it can be reached or not.
    pub(crate) ends: Vec<Position>,
}

/// The part of a run between two full backups, before the first or after the last.
struct Span {
    run: Run,
    from: Option<Base>,
    to: Option<Position>,
}

impl Span {
    /// Returns the states that follow its beginning without a hole, and its last stored state.
    fn scan(
        &self,
        history: &History,
        time: Option<Time>,
    ) -> Response<(Option<Period>, Option<Position>)> {
        let store = &*history.store;
        let is_intact = |tick: &Listed| tick.size > 0 && !history.damaged.contains(&tick.position);
        let from = self.from.map(|base| base.position);
        let period = |states: &[Position], end| {
            let (first, last) = (*states.first()?, *states.last()?);
            let found = states.iter().rfind(|it| Some(it.time) <= time).copied();
            Some(Period {
                first,
                last,
                found,
                bridge: None,
                is_broken: end != Some(last),
            })
        };
        // A day has up to 87 pages of ticks, so only the days in question are listed.
        if let (Some(from), Some(to), Some(time)) = (from, self.to, time)
            && !(from.time..to.time).contains(&time)
        {
            return Ok((period(&[from, to], self.to), self.to));
        }
        let start = from.map_or(self.run.first, |it| it.number.saturating_add(1));
        let consecutive = |ticks: &[Listed]| {
            let numbered = ticks.iter().zip(start..=LAST);
            numbered
                .take_while(|(tick, number)| tick.position.number == *number && is_intact(tick))
                .count()
        };
        let last = (self.to).map_or(history.runs.last_of(self.run), |it| it.number);
        let mut ticks = self.run.ticks(store, start..=last)?;
        // A listing may miss a file that was added meanwhile, yet have a later one.
        if let ([.., newest], None) = (&ticks[consecutive(&ticks)..], self.to) {
            ticks = self.run.ticks(store, start..=newest.position.number)?;
        }
        let end = self.to.or(ticks.last().map(|it| it.position)).or(from);
        let reached = ticks[..consecutive(&ticks)].iter().map(|it| it.position);
        let states: Vec<_> = from.into_iter().chain(reached).collect();
        Ok((period(&states, end), end))
    }
}

impl History {
    /// Returns the periods that can be restored, oldest first, and joined across short bridges.
    pub fn periods(&self) -> Result<Vec<Period>> {
        let mut periods = self.survey(None)?.periods;
        periods.dedup_by(|next, period| {
            let end = period
                .last
                .time
                .max(period.bridge.unwrap_or(period.last.time));
            let joins = next.first.run.stream == period.last.run.stream
                && (period.first.time..=end).contains(&next.first.time);
            if joins {
                period.extend(next);
            }
            joins
        });
        periods.sort_by_key(|it| it.first.time);
        Ok(periods)
    }

    /// Lists the ticks. Given a time, it trusts the full backups and the ticks of other days: a replay checks what it uses.
    pub(crate) fn survey(&self, time: Option<Time>) -> Result<Survey> {
        let spans = self.spans();
        let (mut periods, mut ends) = (Vec::<Period>::new(), Vec::new());
        for (span, scanned) in
            spans
                .iter()
                .zip(in_parallel(&spans, |_| 0, |it| it.scan(self, time)))
        {
            let (period, end) = scanned?;
            ends.extend(end);
            let Some(period) = period else { continue };
            let is_parent = |it: &&mut Period| {
                it.last.run.is_parent_of(&span.run) && it.has(span.run.first - 1)
            };
            if let Some(previous) = periods.last_mut().filter(|it| it.last == period.first) {
                previous.extend(&period);
            } else if let Some(base) = span.from {
                if time.is_some() || self.backup(&base.entry).has_its_files()? {
                    periods.push(period);
                }
            } else if let Some(parent) = periods.iter_mut().rfind(is_parent) {
                let pause = parent.last.time..period.first.time;
                // After a downgrade, another stream has the states in between.
                let intervenes = |it: &Base| {
                    it.position.run.stream != span.run.stream && pause.contains(&it.position.time)
                };
                if pause.end.since(pause.start) <= IDLE_MAX && !self.bases.iter().any(intervenes) {
                    parent.bridge = parent.bridge.max(Some(period.first.time));
                }
                periods.push(period);
            }
        }
        Ok(Survey { periods, ends })
    }

    fn spans(&self) -> Vec<Span> {
        let mut runs = self.runs.own.clone();
        // The names of their first backups give the order of the streams.
        let rank = |run: &Run| {
            self.bases
                .iter()
                .position(|it| it.position.run.stream == run.stream)
        };
        runs.sort_by_cached_key(rank);
        let mut spans = Vec::new();
        for run in runs {
            let mut from = None;
            for base in self.bases.iter().filter(|base| base.position.run == run) {
                let to = Some(base.position);
                spans.push(Span { run, from, to });
                from = Some(*base);
            }
            spans.push(Span {
                run,
                from,
                to: None,
            });
        }
        spans
    }
}
