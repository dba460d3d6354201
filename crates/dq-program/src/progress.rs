//! Progress bars for long commands. They appear only on a terminal.

use std::time::Duration;

use dq_backup::internals::progress::{Observer, Task};
use indicatif::{ProgressBar, ProgressStyle};

/// Redraw interval, for steps whose progress cannot be measured.
const TICK: Duration = Duration::from_millis(200);

/// Returns a bar that counts a database's bytes.
pub(crate) fn bytes(database: &str) -> ProgressBar {
    let template = "{prefix} {wide_bar} {bytes}/{total_bytes} {binary_bytes_per_sec} {eta} {msg}";
    let bar = bar(database, template);
    bar.set_message("reading");
    bar
}

/// Returns a spinner that counts a database's rows.
pub(crate) fn rows(database: &str) -> ProgressBar {
    bar(
        database,
        "{spinner} {prefix}: {human_pos} rows, {elapsed} {msg}",
    )
}

/// Returns a bar that counts the steps of a task.
fn steps(task: &str, count: usize) -> ProgressBar {
    let bar = bar(task, "{prefix} {wide_bar} {human_pos}/{human_len} {eta}");
    bar.set_length(count as u64);
    bar
}

/// Returns a spinner for a task whose progress cannot be measured.
pub(crate) fn spinner(task: &str) -> ProgressBar {
    bar(task, "{spinner} {prefix}, {elapsed}")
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

/// Shows the tasks of `dq-backup`.
pub(crate) struct Bars;

impl Observer for Bars {
    fn bytes(&self, name: &str) -> Box<dyn Task> {
        Box::new(Bar(bytes(name)))
    }

    fn steps(&self, name: &str, count: usize) -> Box<dyn Task> {
        Box::new(Bar(steps(name, count)))
    }

    fn unmeasured(&self, name: &str) -> Box<dyn Task> {
        Box::new(Bar(spinner(name)))
    }
}

/// Shows one of those tasks, until it is dropped.
pub(crate) struct Bar(pub(crate) ProgressBar);

impl Task for Bar {
    fn set_length(&self, length: u64) {
        self.0.set_length(length);
    }

    fn advance(&self, amount: u64) {
        self.0.inc(amount);
    }

    fn set_phase(&self, phase: &'static str) {
        self.0.set_message(phase);
    }
}
