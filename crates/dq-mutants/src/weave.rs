//! Gives each mutated function several bodies, one of which is selected at run time.
//!
//! The source is formatted by rustfmt, so indentation shows where a function ends and no parser is needed.

use std::collections::BTreeMap;
use std::ops::Range;

use crate::diff::Hunk;

/// The first line of a mutated function, which selects a body.
const CHOICE: &str = "static MUTANT: ::std::sync::LazyLock<Option<String>> = \
                      ::std::sync::LazyLock::new(|| ::std::env::var(\"DQ_MUTANT\").ok()); \
                      match MUTANT.as_deref() {";

/// A replacement for a range of source lines.
struct Edit<'a> {
    lines: Range<usize>,
    new: &'a [String],
}

/// A function that mutants change.
#[derive(Debug, Clone, Copy, PartialEq, Eq, PartialOrd, Ord)]
struct Function {
    /// The line with `fn`.
    head: usize,
    /// The line that opens the body.
    open: usize,
    /// The line that closes it.
    close: usize,
}

/// Returns the source with an extra body in each mutated function for every mutant that changes it.
pub(crate) fn weave(source: &str, changes: &[(&str, &Hunk)]) -> Result<String, Vec<String>> {
    let lines: Vec<&str> = source.lines().collect();
    let mut functions: BTreeMap<Function, BTreeMap<&str, Vec<Edit<'_>>>> = BTreeMap::new();
    let mut errors = Vec::new();
    for (name, hunk) in changes {
        match locate(&lines, hunk) {
            Ok((function, edit)) => {
                let mutants = functions.entry(function).or_default();
                mutants.entry(name).or_default().push(edit);
            }
            Err(why) => errors.push(format!("{name}: {why}")),
        }
    }
    if !errors.is_empty() {
        return Err(errors);
    }
    let mut text = String::new();
    let mut put = |lines: &[&str]| {
        for line in lines {
            text.push_str(line);
            text.push('\n');
        }
    };
    let mut done = 0;
    for (function, mutants) in &functions {
        put(&lines[done..function.head]);
        put(&["#[allow(warnings)]"]);
        put(&lines[function.head..=function.open]);
        put(&[CHOICE]);
        for (name, edits) in mutants {
            put(&[&format!("Some({name:?}) => {{")]);
            put(&body(&lines, *function, edits));
            put(&["}"]);
        }
        put(&["_ => {"]);
        put(&lines[function.open + 1..function.close]);
        put(&["}}"]);
        done = function.close;
    }
    put(&lines[done..]);
    Ok(text)
}

/// Returns the lines of a function's body after these changes.
fn body<'a>(lines: &[&'a str], function: Function, edits: &[Edit<'a>]) -> Vec<&'a str> {
    let mut body = lines[..function.close].to_vec();
    let mut edits: Vec<_> = edits.iter().collect();
    // Apply the edits from the end, so that earlier line numbers stay valid.
    edits.sort_by_key(|edit| std::cmp::Reverse(edit.lines.start));
    for edit in edits {
        body.splice(edit.lines.clone(), edit.new.iter().map(String::as_str));
    }
    body.split_off(function.open + 1)
}

/// Returns the function that a hunk changes, and the change without its context.
fn locate<'a>(lines: &[&str], hunk: &'a Hunk) -> Result<(Function, Edit<'a>), String> {
    let mut found = lines.windows(hunk.old.len()).enumerate();
    let mut matches = found.by_ref().filter(|(_, window)| *window == hunk.old);
    let error = |why| Err(format!("{why}:\n{}\n", hunk.old.join("\n")));
    let Some((start, _)) = matches.next() else {
        return error("these lines were not found");
    };
    if matches.next().is_some() {
        return error("these lines occur more than once");
    }
    let same = |(old, new): &(&String, &String)| old == new;
    let before = hunk.old.iter().zip(&hunk.new).take_while(same).count();
    let (old, new) = (&hunk.old[before..], &hunk.new[before..]);
    let after = old.iter().rev().zip(new.iter().rev());
    let after = after.take_while(same).count();
    let start = start + before;
    let edit = Edit {
        lines: start..start + old.len() - after,
        new: &new[..new.len() - after],
    };
    match enclosing(lines, &edit.lines) {
        Some(function) => Ok((function, edit)),
        None => error("these lines are not inside one function body"),
    }
}

/// Returns the function whose body has these lines.
fn enclosing(lines: &[&str], changed: &Range<usize>) -> Option<Function> {
    let indent = |line: &str| line.len() - line.trim_start().len();
    (0..changed.start)
        .filter(|&head| is_function(lines[head]))
        .find_map(|head| {
            let depth = indent(lines[head]);
            let next = |start: usize, ends: &[char]| {
                let mut rest = lines[start..].iter();
                let length = rest.position(|line| indent(line) == depth && line.ends_with(ends))?;
                Some(start + length)
            };
            // Skip declarations without a body and one-line functions, which end in a different character.
            let open = next(head, &['{', '}', ';']).filter(|&open| lines[open].ends_with('{'))?;
            let close = next(open + 1, &['}'])?;
            let encloses = open < changed.start && changed.end <= close;
            encloses.then_some(Function { head, open, close })
        })
}

/// Returns whether a function starts on this line.
fn is_function(line: &str) -> bool {
    let Some((before, _)) = line.split_once("fn ") else {
        return false;
    };
    const MODIFIERS: [&str; 5] = ["async", "const", "extern", "\"C\"", "unsafe"];
    // A visibility such as `pub(in crate::exec)` has two words.
    let before = match before.trim_start().strip_prefix("pub(") {
        Some(rest) => rest.split_once(')').map_or(rest, |(_, after)| after),
        None => before,
    };
    let mut words = before.split_whitespace();
    words.all(|word| word == "pub" || MODIFIERS.contains(&word))
}

#[cfg(test)]
mod tests {
    use super::*;

    const SOURCE: &str = "\
struct S {
    a: u8,
}

impl S {
    /// About fn f.
    pub(crate) fn f(&self) -> u8 {
        let a = self.a;
        a + 1
    }

    fn g(
        &self,
    ) -> u8 {
        self.a
    }
}
";

    fn hunk(old: &[&str], new: &[&str]) -> Hunk {
        Hunk {
            file: String::new(),
            old: old.iter().map(|&line| line.to_owned()).collect(),
            new: new.iter().map(|&line| line.to_owned()).collect(),
        }
    }

    #[test]
    fn weave_adds_one_body_per_mutant() {
        let context = "        let a = self.a;";
        let one = hunk(&[context, "        a + 1"], &[context, "        a"]);
        let two = hunk(&[context], &["        let a = 2;", "        let a = a;"]);
        let three = hunk(&["        self.a", "    }"], &["        3", "    }"]);
        let woven = weave(SOURCE, &[("One", &one), ("Two", &two), ("Three", &three)]);
        let woven = woven.expect("all texts are there");
        let words = |text: &str| text.split_whitespace().collect::<Vec<_>>().join(" ");
        let expected = SOURCE
            .replace("    pub(crate) fn", "#[allow(warnings)] pub(crate) fn")
            .replace("    fn g", "#[allow(warnings)] fn g")
            .replace(
                "        let a = self.a;\n        a + 1\n",
                &format!(
                    "{CHOICE} Some(\"One\") => {{ let a = self.a; a }} Some(\"Two\") => {{ let a = 2; let a = a; \
                     a + 1 }} _ => {{ let a = self.a; a + 1 }}}}"
                ),
            )
            .replace(
                "        self.a\n",
                &format!("{CHOICE} Some(\"Three\") => {{ 3 }} _ => {{ self.a }}}}"),
            );
        assert_eq!(words(&woven), words(&expected));
    }

    #[test]
    fn weave_rejects_unplaceable_hunks() {
        let changes = [
            ("Missing", hunk(&["        a + 2"], &["        a"])),
            ("Twice", hunk(&["    }"], &["    a }"])),
            ("Field", hunk(&["    a: u8,"], &["    a: u16,"])),
            ("Signature", hunk(&["    ) -> u8 {"], &["    ) -> u16 {"])),
        ];
        let changes: Vec<_> = changes.iter().map(|(name, hunk)| (*name, hunk)).collect();
        let errors = weave(SOURCE, &changes).expect_err("none of them can be made");
        let starts = [
            "Missing: these lines were not found",
            "Twice: these lines occur more than once",
            "Field: these lines are not inside one function body",
            "Signature: these lines are not inside one function body",
        ];
        assert_eq!(errors.len(), starts.len());
        for (error, start) in errors.iter().zip(starts) {
            assert!(error.starts_with(start), "{error}");
        }
    }
}
