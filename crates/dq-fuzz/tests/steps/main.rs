//! One node driven step by step, with a simulated clock and disk.

mod batches;
mod bulk_budget;
mod confirmations;
mod deltas;
mod disconnects;
mod early_results;
mod gate;
mod leaderless;
mod limits;
mod named_locks;
mod page_transactions;
mod pipelining;
mod read_transactions;
mod refresh;
mod regressions;
mod replay;
mod schemas;
mod serial_order;
mod shutdown;
