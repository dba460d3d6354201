//! Drivers with faults and hostile peers, over many seeds. These tests compute much, so they link the optimised library:
//! unit tests are compiled without optimisation.

mod faults;
mod grow;
mod hostile;
mod limits;
