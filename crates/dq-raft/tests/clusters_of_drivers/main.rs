//! Clusters of drivers with faults and hostile peers, over many seeds. These tests are CPU-heavy, so they are
//! integration tests, which link the optimized library; unit tests are compiled without optimization.

mod faults;
mod forced;
mod grow;
mod hostile;
mod limits;
