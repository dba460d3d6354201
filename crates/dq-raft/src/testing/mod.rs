//! Tools for the tests of this crate and of those above it. They change with any release.

pub mod c_node;
pub mod cluster;
pub mod coverage;
pub mod rng;
pub mod sim_disk;
pub mod testutil;
