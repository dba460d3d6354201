//! Tests of the driver.

mod bench;
mod change;
mod cluster;
mod connections;
mod disk;
mod follower;
mod grow;
mod hostile;
mod leader;
mod limits;
mod log_catchup;
mod lost_log;
mod pieces;
mod reads;
mod single;
