//! Progress of long commands, on a terminal; elsewhere nothing is shown.

use std::time::Duration;

use indicatif::{ProgressBar, ProgressStyle};

/// Time between two drawings while a step makes no progress that can be counted.
const TICK: Duration = Duration::from_millis(200);

/// Returns a bar for a database whose bytes are counted.
pub(crate) fn bytes(database: &str) -> ProgressBar {
    let template = "{prefix} {wide_bar} {bytes}/{total_bytes} {binary_bytes_per_sec} {eta} {msg}";
    let bar = bar(database, template);
    bar.set_message("reading");
    bar
}

/// Returns a line for a database whose rows are counted.
pub(crate) fn rows(database: &str) -> ProgressBar {
    bar(
        database,
        "{spinner} {prefix}: {human_pos} rows, {elapsed} {msg}",
    )
}

fn bar(database: &str, template: &str) -> ProgressBar {
    let style = ProgressStyle::with_template(template).expect("the template is valid");
    let bar = ProgressBar::no_length().with_style(style);
    bar.set_prefix(database.to_owned());
    if !bar.is_hidden() {
        bar.enable_steady_tick(TICK);
    }
    bar
}
