//! Finds out whose backups a store has, and which states they can restore, and rebuilds those.

pub(crate) mod history;
pub(crate) mod lineage;
pub(crate) mod owner;
pub(crate) mod periods;
pub(crate) mod replay;
pub(crate) mod runs;
pub(crate) mod stored;
mod unrecorded;
