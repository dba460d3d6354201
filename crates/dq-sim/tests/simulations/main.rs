//! Short simulator runs with fixed seeds.

mod checkpoints;
mod clusters;
mod departures;
mod failover;
mod guards;
mod pages;
mod proofs;
mod reads;
mod rebuilds;
mod receipts;
mod seeds;
mod transactions;
