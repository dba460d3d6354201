//! The files in `scripts/package`, checked against Prometheus, Kubernetes and systemd.

mod alerts;
mod compose;
mod containers;
mod kubernetes;
mod service;
