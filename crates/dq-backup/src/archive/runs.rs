//! Finds runs, ticks and hash lists in a store, by their names alone. Other names are left alone.

use std::collections::BTreeMap;
use std::ops::RangeInclusive;

use bytes::Bytes;

use super::owner::is_tenure;
use crate::files::UNFINISHED;
use crate::format::position::{Position, Run};
use crate::format::tick;
use crate::format::time::Time;
use crate::store::{Store, in_parallel, join};
use crate::unavailable::Response;

const CHANGES: &str = "changes";
const HASHES: &str = "hashes";

/// The highest number that a name can hold.
pub(crate) const LAST: u64 = 999_999_999_999;

/// A tick or a hash list in a listing.
#[derive(Debug, Clone, Copy)]
pub(crate) struct Listed {
    pub(crate) position: Position,
    pub(crate) size: u64,
}

impl Position {
    pub(crate) fn path(&self) -> String {
        format!("{}/{}", self.run.path(), self.name())
    }

    pub(crate) fn path_of_hashes(&self) -> String {
        format!("{HASHES}/{}_{}", String::from(self.run), self.name())
    }

    fn name(&self) -> String {
        let name = format!("{:012}-{}", self.number, self.time.name());
        if self.run.is_format_1() {
            name
        } else {
            format!("{name}-{}", self.index)
        }
    }

    fn parse(run: Run, name: &str) -> Option<Position> {
        let (number, rest) = name.split_once('-')?;
        let (time, index) = rest.split_at(rest.find('Z')? + 1);
        let position = Position {
            run,
            number: number.parse().ok().filter(|number| *number <= LAST)?,
            time: Time::from_name(time)?,
            index: index.strip_prefix('-').unwrap_or("0").parse().ok()?,
        };
        (position.name() == name).then_some(position)
    }
}

impl Run {
    pub(crate) fn path(self) -> String {
        format!("{CHANGES}/{}", String::from(self))
    }

    /// Returns the path of the record that says whose run this is. It is in the same listing as the run.
    pub(crate) fn path_of_record(self, tenure: &str) -> String {
        format!("{}.{tenure}", self.path())
    }

    /// Returns the ticks with these numbers, in order.
    pub(crate) fn ticks(
        self,
        store: &dyn Store,
        numbers: RangeInclusive<u64>,
    ) -> Response<Vec<Listed>> {
        if numbers.is_empty() {
            return Ok(Vec::new());
        }
        let (start, end) = (
            format!("{:012}", numbers.start()),
            format!("{:012}~", numbers.end()),
        );
        let items = store.list(&self.path(), Some(&*start..&*end))?;
        let ticks = items
            .iter()
            .map(|it| Position::parse(self, &it.name).zip(it.size));
        Ok(sorted(ticks.flatten()))
    }

    /// Deletes the ticks before this number.
    pub(crate) fn delete_before(self, store: &dyn Store, number: u64) -> Response<()> {
        if number <= self.first {
            return Ok(());
        }
        let mut ticks = self.ticks(store, 0..=number)?;
        let goes_on = ticks
            .pop_if(|tick| tick.position.number == number)
            .is_some();
        in_parallel(&ticks, |_| 0, |tick| store.delete(&tick.position.path()))
            .collect::<Response<()>>()?;
        if goes_on {
            return Ok(());
        }
        // A crash leaves this in a directory.
        store.delete(&join(&self.path(), UNFINISHED))
    }
}

/// The runs of a store.
#[derive(Default)]
pub(crate) struct Runs {
    /// Those of one lineage, in ascending order.
    pub(crate) own: Vec<Run>,
    /// The others, in the same order.
    pub(crate) foreign: Vec<Run>,
    /// What the records say. A run's record is stored before its ticks, and deleted after them.
    pub(crate) tenures: BTreeMap<Run, String>,
    /// The number at which an inherited run leaves the lineage.
    pub(super) limits: BTreeMap<Run, u64>,
}

impl Runs {
    /// Takes none for foreign.
    pub(super) fn list_all(store: &dyn Store) -> Response<Runs> {
        let mut runs = Runs::default();
        for item in store.list(CHANGES, None)? {
            match item.name.split_once('.') {
                Some((run, tenure)) if is_tenure(tenure) => {
                    runs.tenures
                        .extend(Run::parse(run).zip(Some(tenure.to_owned())));
                }
                _ => runs.own.extend(Run::parse(&item.name)),
            }
        }
        runs.own.sort();
        Ok(runs)
    }

    /// Returns whether some run does not continue the one before it.
    pub(super) fn has_branches(&self) -> bool {
        !self.own.is_sorted_by(Run::is_parent_of)
    }

    /// Returns the highest number that a tick of this run can have within the lineage.
    pub(crate) fn last_of(&self, run: Run) -> u64 {
        self.limits.get(&run).copied().unwrap_or(LAST)
    }

    /// Returns the last tick of a run within the lineage, if its number is at least `from`.
    pub(crate) fn end_of(
        &self,
        store: &dyn Store,
        run: Run,
        from: u64,
    ) -> Response<Option<Position>> {
        let last = run.ticks(store, from..=self.last_of(run))?.pop();
        Ok(last.map(|tick| tick.position))
    }

    /// Returns the generation of a new run. Earlier releases restore the highest run, so it is above the foreign ones too.
    pub(crate) fn next_generation(&self) -> u32 {
        let highest = self.own.last().max(self.foreign.last());
        highest.map_or(0, |it| it.generation).saturating_add(1)
    }

    pub(crate) fn highest(&self) -> Option<Run> {
        self.own.last().copied()
    }

    /// Returns the last tick of the highest run that can be continued, and the newest hash list that leads to it.
    pub(crate) fn end(&self, store: &dyn Store) -> Response<Option<(Position, Option<Listed>)>> {
        let lists = hash_lists(store)?;
        for &run in self.own.iter().rev().filter(|run| !run.is_format_1()) {
            let list = lists
                .iter()
                .rfind(|list| self.leads_to(&list.position, run, self.last_of(run)));
            // A writer may have died between creating its directory and its first tick.
            if let Some(end) =
                self.end_of(store, run, list.map_or(0, |list| list.position.number))?
            {
                return Ok(Some((end, list.copied())));
            }
        }
        Ok(None)
    }

    /// Returns a run and its ancestors, each with the last number that leads to tick `last` of that run.
    pub(crate) fn chain(&self, run: Run, last: u64) -> impl Iterator<Item = (Run, u64)> {
        std::iter::successors(Some((run, last)), |(child, _)| {
            let parent = self.own.iter().rfind(|run| run.is_parent_of(child))?;
            Some((*parent, child.first - 1))
        })
    }

    /// Returns whether tick `last` of a run descends from a position, or is that position.
    pub(crate) fn leads_to(&self, from: &Position, run: Run, last: u64) -> bool {
        self.chain(run, last)
            .any(|(run, last)| run == from.run && from.number <= last)
    }

    /// Returns the ticks that turn one state into another, or `None` if any is missing or empty.
    pub(crate) fn between(
        &self,
        store: &dyn Store,
        from: &Position,
        to: &Position,
    ) -> Response<Option<Vec<Listed>>> {
        if !self.leads_to(from, to.run, to.number) {
            return Ok(None);
        }
        let chain = self.chain(to.run, to.number);
        let mut chain: Vec<_> = chain.take_while(|(_, last)| *last > from.number).collect();
        chain.reverse();
        let list = |(run, last): &(Run, u64)| run.ticks(store, from.number + 1..=*last);
        let ticks = in_parallel(&chain, |_| 0, list)
            .collect::<Response<Vec<_>>>()?
            .concat();
        let numbers = ticks.iter().map(|tick| tick.position.number);
        let is_whole =
            numbers.eq((from.number..=to.number).skip(1)) && ticks.iter().all(|tick| tick.size > 0);
        Ok(is_whole.then_some(ticks))
    }
}

/// A writer holds no larger stored tick in memory.
const WHOLE_TICK_MAX: u64 = 8 << 20;

/// Returns the content of each tick, in order, with only a few of them in memory. One that has vanished is empty.
pub(crate) fn read_ticks(
    store: &dyn Store,
    ticks: &[Listed],
) -> impl Iterator<Item = Response<Bytes>> {
    let get = |tick: &Listed| {
        Ok(store
            .get(&tick.position.path(), tick.size)?
            .unwrap_or_default())
    };
    in_parallel(ticks, |tick| tick.size, get)
}

/// Like [`read_ticks`], but leaves out the pages of large ticks.
pub(crate) fn read_hashes(
    store: &dyn Store,
    ticks: &[Listed],
) -> impl Iterator<Item = Response<Bytes>> {
    let get = |tick: &Listed| {
        if tick.size > WHOLE_TICK_MAX {
            return without_pages(store, tick);
        }
        Ok((store.get(&tick.position.path(), tick.size)?).unwrap_or_default())
    };
    in_parallel(ticks, |tick| tick.size, get)
}

fn without_pages(store: &dyn Store, tick: &Listed) -> Response<Bytes> {
    let mut reader = tick::WithoutPages::new(tick.size);
    store.read(&tick.position.path(), tick.size, &mut |part| {
        reader.feed(part);
        Ok(())
    })?;
    Ok(reader.finish())
}

/// Reads ticks, and describes the damaged ones. One that has expired meanwhile is not among them.
pub(crate) fn damaged_ticks(
    store: &dyn Store,
    ticks: &[Listed],
) -> Response<BTreeMap<Position, String>> {
    let check = |listed: &Listed| {
        let (position, path) = (listed.position, listed.position.path());
        let why = if listed.size > WHOLE_TICK_MAX {
            tick::check_hashes(&position, &without_pages(store, listed)?).err()
        } else {
            let object = store.get(&path, listed.size)?;
            object.and_then(|object| tick::check(&position, &object).err())
        };
        Ok(why.map(|why| (position, format!("{store}/{path}: {why}"))))
    };
    in_parallel(ticks, |tick| tick.size, check)
        .filter_map(Result::transpose)
        .collect()
}

/// Returns the hash lists, in order.
pub(crate) fn hash_lists(store: &dyn Store) -> Response<Vec<Listed>> {
    let items = store.list(HASHES, None)?;
    Ok(sorted(items.iter().filter_map(|item| {
        let (run, name) = item.name.split_once('_')?;
        Position::parse(Run::parse(run)?, name).zip(item.size)
    })))
}

fn sorted(found: impl Iterator<Item = (Position, u64)>) -> Vec<Listed> {
    let mut all: Vec<_> = found
        .map(|(position, size)| Listed { position, size })
        .collect();
    all.sort_unstable_by_key(|listed| listed.position);
    all
}
