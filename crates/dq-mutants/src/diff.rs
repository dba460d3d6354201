//! A parser for unified diffs, as printed by `git diff`.

use std::str::Lines;

/// A change to consecutive lines of one file.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct Hunk {
    /// The path relative to the workspace root.
    pub file: String,
    /// The lines before the change, with their context.
    pub old: Vec<String>,
    /// The lines after the change, with their context.
    pub new: Vec<String>,
}

/// Parses the hunks of a diff. Text outside the hunks is a description. Line numbers are ignored; only the counts
/// matter.
pub(crate) fn parse(text: &str) -> Result<Vec<Hunk>, String> {
    let mut hunks = Vec::new();
    let mut file = None;
    let mut lines = text.lines();
    while let Some(line) = lines.next() {
        if let Some(path) = line.strip_prefix("+++ b/") {
            file = Some(path);
        } else if line.starts_with("@@ ") {
            let file = file.ok_or("a hunk comes before any file header")?;
            let hunk = hunk(file, line, &mut lines);
            hunks.push(hunk.ok_or_else(|| format!("malformed hunk: {line}"))?);
        }
    }
    if hunks.is_empty() {
        Err("the diff has no hunks".to_owned())
    } else {
        Ok(hunks)
    }
}

fn hunk(file: &str, head: &str, lines: &mut Lines<'_>) -> Option<Hunk> {
    let mut ranges = head.split(' ').skip(1);
    let old_count = count(ranges.next()?, '-')?;
    let new_count = count(ranges.next()?, '+')?;
    let (mut old, mut new) = (Vec::new(), Vec::new());
    while old.len() < old_count || new.len() < new_count {
        let line = lines.next()?;
        // Editors strip the leading space from an empty context line.
        let (kind, text) = line.split_at_checked(1).unwrap_or((" ", ""));
        if kind == " " || kind == "-" {
            old.push(text.to_owned());
        }
        if kind == " " || kind == "+" {
            new.push(text.to_owned());
        }
    }
    Some(Hunk {
        file: file.to_owned(),
        old,
        new,
    })
}

/// Returns the line count of a range such as `-12,3`.
fn count(range: &str, sign: char) -> Option<usize> {
    match range.strip_prefix(sign)?.split_once(',') {
        Some((_, count)) => count.parse().ok(),
        None => Some(1),
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn parse_reads_two_hunks() {
        let text = "About it.\n\ndiff --git a/x.rs b/x.rs\n--- a/x.rs\n+++ b/x.rs\n\
                    @@ -7,3 +7,2 @@ fn f() {\n a\n--- b\n\n@@ -20 +19,2 @@\n-c\n+d\n+e\n";
        let hunk = |old: &[&str], new: &[&str]| Hunk {
            file: "x.rs".to_owned(),
            old: old.iter().map(|&line| line.to_owned()).collect(),
            new: new.iter().map(|&line| line.to_owned()).collect(),
        };
        let hunks = [
            hunk(&["a", "-- b", ""], &["a", ""]),
            hunk(&["c"], &["d", "e"]),
        ];
        assert_eq!(parse(text).as_deref(), Ok(&hunks[..]));
    }

    #[test]
    fn parse_rejects_malformed_diffs() {
        for text in [
            "",
            "only words",
            "@@ -1 +1 @@\n-a\n+b\n",
            "+++ b/x.rs\n@@ -1,2 +1 @@\n-a\n+b\n",
            "+++ b/x.rs\n@@ what @@\n-a\n+b\n",
        ] {
            assert!(parse(text).is_err(), "{text:?}");
        }
    }
}
