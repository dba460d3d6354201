//! The names of ticks and of their runs.
//!
//! A *tick* holds what has changed in all databases since the tick before it. A *run* is a sequence of ticks from one
//! writer. Its name is unique, so two writers need no lock. Its first tick, the *bridge*, continues from a tick of an
//! earlier run, and the runs that are connected in this way form a *stream*.

use serde::{Deserialize, Serialize};

use super::time::Time;

/// Identifies a tick, and the state of all databases after it.
#[derive(Debug, Clone, Copy, PartialEq, Eq, PartialOrd, Ord, Serialize, Deserialize)]
pub struct Position {
    #[serde(alias = "stream")]
    pub(crate) run: Run,
    /// Counts from the beginning of the stream.
    pub(crate) number: u64,
    /// No commit of this state is later, by the writer's clock. Within a run, it increases with the number.
    pub time: Time,
    /// The log index, which orders the states of a stream whatever the clocks say. 0 in format 1.
    #[serde(default)]
    pub(crate) index: u64,
}

/// The name of a run. It includes the parent, so that one listing shows how all runs are connected. Of two writers, the
/// one with the higher run is in charge.
#[derive(Debug, Clone, Copy, Default, PartialEq, Eq, PartialOrd, Ord, Serialize, Deserialize)]
#[serde(into = "String", try_from = "String")]
pub(crate) struct Run {
    /// The writer chooses a generation above those of all runs that it finds. It is 0 for a stream of format 1, which has only the field `stream`.
    pub(crate) generation: u32,
    /// The log index at its start. It decides against a deposed leader whose bridge arrives late.
    pub(crate) index: u64,
    /// Random.
    pub(crate) id: u32,
    /// Random, and inherited from the parent.
    pub(crate) stream: u64,
    /// The id of the run that it continues.
    pub(crate) parent: u32,
    /// The number of its first tick, which is 0 if it has no parent.
    pub(crate) first: u64,
}

impl Run {
    pub(crate) fn is_format_1(&self) -> bool {
        self.generation == 0
    }

    pub(crate) fn is_parent_of(&self, child: &Run) -> bool {
        (self.stream, self.id) == (child.stream, child.parent) && self.first < child.first
    }

    pub(crate) fn parse(name: &str) -> Option<Run> {
        let mut fields = name.split('-');
        let mut next = |radix| u64::from_str_radix(fields.next().unwrap_or("0"), radix).ok();
        let run = Run {
            stream: next(16)?,
            generation: next(10)? as u32,
            index: next(10)?,
            id: next(16)? as u32,
            parent: next(16)? as u32,
            first: next(10)?,
        };
        (String::from(run) == name).then_some(run)
    }
}

impl From<Run> for String {
    fn from(run: Run) -> String {
        let (stream, generation, index) = (run.stream, run.generation, run.index);
        if run.is_format_1() {
            return format!("{stream:016x}");
        }
        let (id, parent, first) = (run.id, run.parent, run.first);
        format!("{stream:016x}-{generation:06}-{index}-{id:08x}-{parent:08x}-{first}")
    }
}

impl TryFrom<String> for Run {
    type Error = &'static str;

    fn try_from(name: String) -> Result<Run, &'static str> {
        Run::parse(&name).ok_or("not the name of a run")
    }
}
