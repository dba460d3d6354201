//! dq compared and mixed with C dqlite, and on the data of earlier releases.

mod c_crashes;
mod client;
mod client_outcomes;
mod conformance;
mod differential;
mod durability;
mod going_back;
mod indexes;
mod load;
mod mixed;
mod page_deltas;
mod proxy;
mod releases;
mod servers;
mod shell;
mod terms;
mod upstream;
