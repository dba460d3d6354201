//! Black-box tests of `dq-server`, with a module per subject. The slow ones are in `dq-blackbox`.
//!
//! `scripts/test system` runs them all. For `cargo test`, those that need root or a system package are ignored.

mod access;
mod backup;
mod backup_duty;
mod backup_location;
#[cfg(all(target_os = "linux", target_arch = "x86_64"))]
mod bad_sectors;
mod certificates;
mod check;
mod checkpoints;
mod client_async;
mod cluster;
#[cfg(target_os = "linux")]
mod cold_pages;
#[cfg(target_os = "linux")]
mod containers;
mod corrupt_database;
#[cfg(target_os = "linux")]
mod damaged_files;
mod damaged_pages;
mod directories;
mod disk_full;
mod dropped_tables;
mod embedded_backup;
mod erasure;
#[cfg(target_os = "linux")]
mod exactly_once;
#[cfg(target_os = "linux")]
mod exec;
mod failure_detector;
mod follow;
mod http;
mod http_auth;
mod http_sessions;
mod http_watch;
mod indexes;
mod kernel_pages;
mod membership;
mod metrics;
#[cfg(target_os = "linux")]
mod name_server;
mod operating;
mod own_cluster;
mod point_in_time;
mod promises;
#[cfg(target_os = "linux")]
mod proxy;
mod rebuild;
mod recovery;
mod restored;
mod slow_links;
mod sql;
mod standby_only;
mod statements;
mod stops;
mod synced;
mod tls;
mod tls_algorithms;
mod transactions;
mod transfer;
mod value_memory;
mod waiting;
mod walk;
