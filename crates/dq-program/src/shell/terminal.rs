//! The interactive shell: line editing, history and completion.

use std::io::{self, IsTerminal, Write};
use std::path::PathBuf;

use dq_os::lock;
use rustyline::completion::{Completer, FilenameCompleter, Pair};
use rustyline::error::ReadlineError;
use rustyline::highlight::Highlighter;
use rustyline::hint::Hinter;
use rustyline::history::FileHistory;
use rustyline::validate::Validator;
use rustyline::{CompletionType, Config, Context, Editor, Helper};
use unicode_width::UnicodeWidthStr;

use super::commands::COMMANDS;
use super::interrupt::Activity;
use super::{Next, Shell};
use crate::sql::literal::quoted;
use crate::sql::splitter::{Splitter, begins_with};

/// The history file, in the home directory.
const HISTORY: &str = ".dq_history";

/// Keywords that are completed.
const KEYWORDS: [&str; 36] = [
    "ALTER",
    "AND",
    "BEGIN",
    "BY",
    "COMMIT",
    "COUNT",
    "CREATE",
    "DELETE",
    "DESC",
    "DISTINCT",
    "DROP",
    "EXPLAIN",
    "FROM",
    "GROUP",
    "HAVING",
    "INDEX",
    "INSERT",
    "INTO",
    "JOIN",
    "LIKE",
    "LIMIT",
    "NULL",
    "ORDER",
    "PRAGMA",
    "RETURNING",
    "ROLLBACK",
    "SELECT",
    "SET",
    "TABLE",
    "TRIGGER",
    "UNION",
    "UPDATE",
    "VALUES",
    "VIEW",
    "WHERE",
    "WITH",
];

/// Reads from the terminal until the user leaves.
pub(super) fn run(shell: &mut Shell<'_, impl Write>) -> io::Result<()> {
    let config = Config::builder()
        .history_ignore_space(true)
        .completion_type(CompletionType::List)
        .build();
    let mut editor = Editor::with_config(config).map_err(io::Error::other)?;
    let names = shell.names();
    let empty = if names.as_ref().is_some_and(Vec::is_empty) {
        format!(
            ", which has no tables{}",
            shell.similar_database().unwrap_or_default()
        )
    } else {
        String::new()
    };
    writeln!(
        shell.output.out,
        "Database {}{empty}. Statements end with a semicolon; .help lists commands, .quit exits.",
        shell.database
    )?;
    shell.output.out.flush()?;
    editor.set_helper(Some(Completions {
        names: names.unwrap_or_default(),
        files: FilenameCompleter::new(),
    }));
    let history = std::env::var_os("HOME").map(|home| PathBuf::from(home).join(HISTORY));
    if let Some(history) = &history {
        // The file does not exist before the first use.
        let _ = editor.load_history(history);
    }
    loop {
        let mark = if shell.link.is_in_transaction() {
            "*"
        } else {
            ""
        };
        lock(&shell.link.interrupt).state = Activity::Idle;
        let first = format!("{}{mark}> ", shell.database);
        let text = match statement(&mut editor, &first) {
            Ok(text) => text,
            // Discard what was typed.
            Err(ReadlineError::Interrupted) => continue,
            Err(ReadlineError::Eof) => return Ok(()),
            Err(error) => return Err(io::Error::other(error)),
        };
        let _ = editor.add_history_entry(&text);
        let size = editor.dimensions().filter(|_| io::stdout().is_terminal());
        shell.output.line_width = size.map(|(columns, _)| columns.into());
        lock(&shell.link.interrupt).state = Activity::Running;
        if let Some(Err(error)) = history.as_ref().map(|path| editor.append_history(path)) {
            log::debug!("history: {error}");
        }
        if shell.run_typed(&text)? == Next::End && !std::mem::take(&mut shell.skips_input) {
            return Ok(());
        }
        if begins_with(&text, &["ALTER", "CREATE", "DROP", "OPEN"])
            && let Some(assistant) = editor.helper_mut()
        {
            assistant.names = shell.names().unwrap_or_default();
        }
    }
}

/// Reads lines until no statement is incomplete, with a continuation prompt after the first.
fn statement(
    editor: &mut Editor<Completions, FileHistory>,
    prompt: &str,
) -> rustyline::Result<String> {
    let mut text = editor.readline(prompt)?;
    // Align the lines of a statement.
    let more = format!("{:>1$}", "...> ", prompt.width());
    while !is_complete(&text) {
        text.push('\n');
        text.push_str(&editor.readline(&more)?);
    }
    Ok(text)
}

impl<W: Write> Shell<'_, W> {
    /// Runs the text that was typed up to Enter.
    fn run_typed(&mut self, text: &str) -> io::Result<Next> {
        match text.trim() {
            "exit" | "quit" => return Ok(Next::End),
            "help" => return self.run_typed(".help"),
            _ => {}
        }
        let mut splitter = Splitter::default();
        let mut lines = text.trim_end().lines();
        while let Some(line) = lines.next() {
            if self.run_line(&mut splitter, line, "", 1)? == Next::End {
                self.explain_stop(splitter.next().is_some() || lines.next().is_some());
                return Ok(Next::End);
            }
        }
        self.run_queue("")
    }

    /// Returns the names of tables, views and their columns; `None` if they cannot be read.
    fn names(&mut self) -> Option<Vec<String>> {
        let sql = "WITH t AS (SELECT name FROM sqlite_schema WHERE type IN ('table', 'view')) \
                   SELECT name FROM t UNION SELECT c.name FROM t, pragma_table_info(t.name) c";
        self.list(sql).ok()
    }
}

/// Tab completion for the editor.
struct Completions {
    /// Tables, views and columns.
    names: Vec<String>,
    files: FilenameCompleter,
}

impl Completions {
    /// Returns the start of the word before `at`, and its completions.
    fn candidates(&self, line: &str, at: usize) -> (usize, Vec<String>) {
        let typed = &line[..at];
        let is_command = line.starts_with('.') && !typed.contains(char::is_whitespace);
        let in_word = |c: char| c.is_alphanumeric() || c == '_' || (is_command && c == '.');
        let start = typed.trim_end_matches(in_word).len();
        let word = &typed[start..];
        let begins = |name: &str| {
            let head = name.get(..word.len());
            head.is_some_and(|head| head.eq_ignore_ascii_case(word))
        };
        if is_command {
            let names = COMMANDS.iter().map(|(name, ..)| *name);
            let names = names.filter(|name| begins(name));
            return (start, names.map(str::to_owned).collect());
        }
        let is_plain =
            |name: &str| name.chars().all(in_word) && !name.starts_with(char::is_numeric);
        let names = self.names.iter().filter(|name| begins(name)).map(|name| {
            if is_plain(name) {
                name.clone()
            } else {
                quoted(name)
            }
        });
        let lower = word.chars().any(char::is_lowercase);
        let keywords = KEYWORDS.iter().filter(|word| begins(word)).map(|word| {
            if lower {
                word.to_lowercase()
            } else {
                (*word).to_owned()
            }
        });
        // An empty word is completed with names only.
        if word.is_empty() {
            (start, names.collect())
        } else {
            (start, names.chain(keywords).collect())
        }
    }
}

impl Completer for Completions {
    type Candidate = Pair;

    fn complete(
        &self,
        line: &str,
        at: usize,
        context: &Context<'_>,
    ) -> rustyline::Result<(usize, Vec<Pair>)> {
        let with_file = [".read ", ".import ", ".once ", ".output "];
        if with_file.iter().any(|command| line.starts_with(command)) {
            return self.files.complete(line, at, context);
        }
        let (start, found) = self.candidates(line, at);
        let pair = |name: String| Pair {
            display: name.clone(),
            replacement: name,
        };
        Ok((start, found.into_iter().map(pair).collect()))
    }
}

impl Validator for Completions {}

/// Returns whether Enter should submit this input, because no statement is incomplete.
fn is_complete(text: &str) -> bool {
    if ["exit", "quit", "help"].contains(&text.trim()) {
        return true;
    }
    let mut splitter = Splitter::default();
    for line in text.lines() {
        if !(splitter.is_empty() && line.starts_with(['.', '#'])) {
            splitter.push(1, line);
            while splitter.next().is_some() {}
        }
    }
    splitter.is_empty()
}

impl Hinter for Completions {
    type Hint = String;
}

impl Highlighter for Completions {}

impl Helper for Completions {}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn tables_columns_and_commands_are_completed() {
        let assistant = Completions {
            names: ["orders", "order id", "Name"].map(str::to_owned).to_vec(),
            files: FilenameCompleter::new(),
        };
        for (line, start, want) in [
            ("SELECT o.na", 9, "Name"),
            ("select ord", 7, "orders \"order id\" order"),
            (".ta", 0, ".tables"),
            (".schema ord", 8, "orders \"order id\" order"),
            ("SELECT 'ü", 8, ""),
        ] {
            let (at, found) = assistant.candidates(line, line.len());
            assert_eq!((at, &*found.join(" ")), (start, want), "{line}");
        }
    }

    #[test]
    fn enter_submits_only_complete_input() {
        for text in [
            "SELECT 1;",
            ".tables",
            "",
            "quit",
            "-- a",
            "SELECT\n1; SELECT 2;",
        ] {
            assert!(is_complete(text), "{text}");
        }
        for text in ["SELECT 1", "SELECT 1; SELECT", "SELECT ';", "/*"] {
            assert!(!is_complete(text), "{text}");
        }
    }
}
