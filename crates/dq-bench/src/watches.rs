//! The cost of writes while a program watches queries, as dq's example `watches` measures it.
//!
//! One writer updates random rows in a table of 100,000, while another of the three nodes watches queries of 10 rows
//! each. CPU time covers all nodes and the application, and is the median of five rounds of 2 s.

use std::io;

use clap::Args;

use crate::document;
use crate::reads::example;

/// The output.
#[derive(Args)]
pub(crate) struct Options {
    #[command(flatten)]
    output: document::Output,
}

pub(crate) fn run(options: &Options) -> io::Result<()> {
    options.output.publish("watches", &example("watches")?)
}
