//! The files in `scripts/package`, checked against Prometheus, Helm, Kubernetes and systemd.

mod alerts;
mod chart;
mod kubernetes;
mod service;
