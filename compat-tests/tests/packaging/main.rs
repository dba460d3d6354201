//! The files in `scripts/package`, checked against Prometheus, Helm, Kubernetes and systemd. Also the choice of parts for
//! `scripts/test changed`.

mod alerts;
mod changed_parts;
mod chart;
mod kubernetes;
mod service;
