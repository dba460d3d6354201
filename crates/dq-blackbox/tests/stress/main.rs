//! Real nodes with large data, many connections, and greedy or hostile clients.

mod greedy;
mod growth;
mod hostile;
mod idle;
mod joining;
mod large_transactions;
mod larger_than_memory;
mod limits;
mod long_statements;
mod page_deltas;
mod readers;
mod restart;
mod small_machines;
mod sorting;
