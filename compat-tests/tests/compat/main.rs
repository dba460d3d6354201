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

/// Returns the name of the C dqlite that the tests run, such as `c-1.18.8`.
fn c_target() -> String {
    std::env::var("DQ_C_TARGET").unwrap_or("c-1.11.1".to_owned())
}

/// Returns whether it sends NULL in a BOOLEAN or date column as NULL.
fn c_sends_null() -> bool {
    !dq_blackbox::conformance::covers("c<1.18.8", &c_target())
}
