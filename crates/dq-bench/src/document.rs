//! Formats tables, and records them in the manual: the main ones in PERFORMANCE.md, and the others as CSV files.

use std::fmt::Display;
use std::fs;
use std::io;
use std::path::{Path, PathBuf};

use clap::Args;

/// Where results go besides the standard output.
#[derive(Args)]
pub(crate) struct Output {
    /// Record the results in this copy of the manual.
    #[arg(long, value_name = "DIR", num_args = 0..=1, default_missing_value = "docs")]
    update: Option<PathBuf>,
}

impl Output {
    /// See [`publish`].
    pub(crate) fn publish(&self, name: &str, text: &str) -> io::Result<()> {
        self.publish_for_build(name, text, cfg!(debug_assertions))
    }

    /// Like [`Output::publish`], for a build of dq that may differ from this program's.
    pub(crate) fn publish_for_build(
        &self,
        name: &str,
        text: &str,
        is_debug: bool,
    ) -> io::Result<()> {
        publish(self.update.as_deref(), name, text, is_debug)
    }

    /// Records the individual rounds behind a table.
    pub(crate) fn record_rounds(&self, name: &str, csv: &str) -> io::Result<()> {
        let Some(docs) = &self.update else {
            return Ok(());
        };
        write_csv(docs, &format!("{name}-rounds"), csv)
    }
}

/// Prints a table. With a directory `docs`, it also replaces the text between `<!-- bench NAME -->` and
/// `<!-- end NAME -->` in PERFORMANCE.md. A table without such markers goes to `figures/NAME.csv`.
///
/// # Errors
/// A file cannot be read or written.
fn publish(docs: Option<&Path>, name: &str, text: &str, is_debug: bool) -> io::Result<()> {
    println!("{text}");
    let Some(docs) = docs else { return Ok(()) };
    let text = with_version(text.trim(), is_debug);
    let page = docs.join("PERFORMANCE.md");
    match replaced(&fs::read_to_string(&page)?, name, &text) {
        Some(new) => fs::write(page, new),
        None => write_csv(docs, name, &csv(&text)),
    }
}

/// Adds dq's version below a table, unless a column or a row is named after it. A debug build is always pointed out.
fn with_version(text: &str, is_debug: bool) -> String {
    let mut ours = text.split("| dq ").skip(1);
    if !is_debug && ours.any(|rest| rest.starts_with(|c: char| c.is_ascii_digit())) {
        return text.to_owned();
    }
    let build = if is_debug { "a debug build of " } else { "" };
    let version = env!("CARGO_PKG_VERSION");
    format!("{text}\n\nMeasured with {build}dq {version}.")
}

/// Writes `figures/NAME.csv` in the directory `docs`.
fn write_csv(docs: &Path, name: &str, csv: &str) -> io::Result<()> {
    let figures = docs.join("figures");
    fs::create_dir_all(&figures)?;
    fs::write(figures.join(format!("{name}.csv")), csv)
}

/// Converts Markdown tables to CSV. The text around them becomes comments.
fn csv(markdown: &str) -> String {
    let field = |cell: &str| match cell.trim() {
        text if text.contains([',', '"']) => format!("\"{}\"", text.replace('"', "\"\"")),
        text => text.to_owned(),
    };
    let convert = |line: &str| match line.strip_prefix('|') {
        Some(cells) => {
            cells
                .split_terminator('|')
                .map(field)
                .collect::<Vec<_>>()
                .join(",")
                + "\n"
        }
        None => format!("# {line}\n"),
    };
    let has_content = |line: &&str| !line.is_empty() && !line.starts_with("|--");
    markdown.lines().filter(has_content).map(convert).collect()
}

/// Returns the head of a table with a column of labels, and columns of numbers.
pub(crate) fn head(label: &str, columns: impl IntoIterator<Item = impl Display>) -> String {
    head_with_labels(&[label], columns)
}

/// Like [`head`], with several columns of labels.
pub(crate) fn head_with_labels(
    labels: &[&str],
    columns: impl IntoIterator<Item = impl Display>,
) -> String {
    let columns: Vec<_> = columns.into_iter().collect();
    let rule = "---|".repeat(labels.len()) + &"---:|".repeat(columns.len());
    format!("{}|{rule}\n", row(&labels.join(" | "), columns))
}

pub(crate) fn row(label: &str, cells: impl IntoIterator<Item = impl Display>) -> String {
    let cells: String = cells.into_iter().map(|it| format!(" {it} |")).collect();
    format!("| {label} |{cells}\n")
}

fn replaced(document: &str, name: &str, text: &str) -> Option<String> {
    let (begin, end) = (
        format!("<!-- bench {name} -->\n"),
        format!("<!-- end {name} -->\n"),
    );
    let (before, rest) = document.split_once(&begin)?;
    let (_, after) = rest.split_once(&end)?;
    Some(format!("{before}{begin}\n{}\n\n{end}{after}", text.trim()))
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn only_the_text_between_the_markers_changes() {
        let document =
            "a\n<!-- bench x -->\nold\n<!-- end x -->\nb\n<!-- bench y -->\n<!-- end y -->\n";
        let expected =
            "a\n<!-- bench x -->\n\nnew\n\n<!-- end x -->\nb\n<!-- bench y -->\n<!-- end y -->\n";
        assert_eq!(
            replaced(document, "x", "new\n\n").as_deref(),
            Some(expected)
        );
        assert_eq!(replaced(expected, "x", "new").as_deref(), Some(expected));
    }

    #[test]
    fn a_table_without_markers_becomes_csv() -> io::Result<()> {
        let docs = tempfile::tempdir()?;
        fs::write(docs.path().join("PERFORMANCE.md"), "text\n")?;
        let table = format!("Caption.\n\n{}{}", head("", ["dq"]), row("a, \"b\"", [1]));
        publish(Some(docs.path()), "x", &table, false)?;
        let written = fs::read_to_string(docs.path().join("figures/x.csv"))?;
        let expected = "# Caption.\n,dq\n\"a, \"\"b\"\"\",1\n# Measured with ";
        assert!(written.starts_with(expected), "{written}");
        Ok(())
    }

    #[test]
    fn a_version_in_the_heading_is_not_repeated() {
        let is_added = |column, is_debug| {
            let table = format!("Caption.\n\n{}", head("", ["C dqlite 1.11.1", column]));
            with_version(&table, is_debug) != table
        };
        assert!(!is_added("dq 0.3.0, HTTP", false));
        assert!(is_added("dq 0.3.0, HTTP", true));
        assert!(is_added("dq (ops/s)", false));
    }

    #[test]
    fn a_document_without_the_markers_is_left_alone() {
        assert_eq!(replaced("text\n", "x", "new"), None);
        let swapped = "<!-- end x -->\n<!-- bench x -->\n";
        assert_eq!(replaced(swapped, "x", "new"), None);
    }
}
