//! Unit tests of individual driver rules. CPU-heavy tests are in `tests/clusters_of_drivers`.

mod bench;
mod change;
mod chunks;
mod connections;
mod deltas;
mod disk;
mod failure_detector;
mod follower;
mod following;
mod leader;
mod log_catchup;
mod lost_log;
mod read_leases;
mod reads;
mod single;
