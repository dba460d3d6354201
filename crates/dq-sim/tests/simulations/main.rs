//! Short simulator runs with fixed seeds.

mod clusters;
mod failover;
mod pages;
mod proofs;
mod reads;
mod receipts;
mod seeds;
