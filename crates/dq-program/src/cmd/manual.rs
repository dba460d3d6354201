//! Generates manual pages, docs/OPTIONS.md and shell completions from the option definitions.

use std::collections::BTreeMap;
use std::fmt::Write as _;
use std::fs;
use std::io::{self, Write};
use std::mem;
use std::path::PathBuf;

use clap::{Arg, Args, Command};
use clap_complete::Shell;

use crate::{NAME, Result};

/// Options of `dq-server manual`.
#[derive(Debug, Args)]
pub(crate) struct Manual {
    /// Directory to write the pages to, one per command, such as `dq-server-run.1`.
    #[arg(required_unless_present = "options")]
    dir: Option<PathBuf>,
    /// Print the options of all commands as Markdown.
    #[arg(long, conflicts_with = "dir")]
    options: bool,
}

impl Manual {
    /// Writes the pages, or the options.
    pub(crate) fn run(&self, command: Command) -> Result<()> {
        let Some(dir) = &self.dir else {
            return Ok(io::stdout().write_all(options(&command).as_bytes())?);
        };
        let written = fs::create_dir_all(dir).and_then(|()| clap_mangen::generate_to(command, dir));
        Ok(written.map_err(|error| format!("{}: {error}", dir.display()))?)
    }
}

const INTRODUCTION: &str = "\
# Commands and options

This page is the output of `dq-server manual --options`. `dq-server help COMMAND` prints the same information,
`dq-server manual DIR` writes it as man pages, and `dq-server completions SHELL` prints shell completions.

A `DURATION` takes a unit, as in `500ms`, `30s`, `5m`, `6h` or `1d`. So does a `SIZE`: `K`, `M`, `G` or `T`, in powers of 1,024.
If an option's name ends in a unit, the value may be a bare number: `--busy-timeout-ms 5000` is `--busy-timeout-ms 5s`.
";

/// An option that at least this many commands share is described only once.
const SHARED_MIN: usize = 4;

/// Returns a table of the shared options, followed by one for each command.
fn options(program: &Command) -> String {
    let mut commands = Vec::new();
    collect(program, "", &mut commands);
    let mut uses = BTreeMap::new();
    let all = commands.iter().map(|(_, command)| command);
    for option in all.flat_map(|command| command.get_arguments()) {
        *uses.entry(row(option)).or_insert(0) += 1;
    }
    let is_shared = |option: &&Arg| uses[&row(option)] >= SHARED_MIN;
    let shared = uses.iter().filter(|(_, uses)| **uses >= SHARED_MIN);
    let shared = shared.map(|(row, _)| (None, row.clone())).collect();
    let mut text = section("Options of several commands", None, shared);
    let mut above = Vec::new();
    for (name, command) in commands {
        let (shared, own): (Vec<&Arg>, Vec<&Arg>) = command.get_arguments().partition(is_shared);
        let shared = shared.into_iter().filter_map(Arg::get_long);
        let mut shared: Vec<String> = shared.map(family).collect();
        shared.dedup();
        let mut about = command.get_about().unwrap_or_default().to_string();
        if !shared.is_empty() {
            let _ = write!(about, ". Also takes {}", shared.join(", "));
        }
        let own = own.into_iter().filter(|arg| !arg.is_hide_set());
        let mut rows: Vec<_> = own.map(|arg| (arg.get_help_heading(), row(arg))).collect();
        if mem::replace(&mut above, rows.clone()) == rows && rows.len() > 1 {
            about += ", with the options above";
            rows.clear();
        }
        text += &section(&format!("`{name}`"), Some(&about), rows);
    }
    INTRODUCTION.to_owned() + &text
}

/// Returns the name of a shared option. The TLS options are grouped under one.
fn family(option: &str) -> String {
    if option.starts_with("tls-") {
        "`--tls-*`".to_owned()
    } else {
        format!("`--{option}`")
    }
}

/// Collects the runnable commands with their full names.
fn collect<'a>(command: &'a Command, before: &str, found: &mut Vec<(String, &'a Command)>) {
    let name = format!("{before}{}", command.get_name());
    if !command.has_subcommands() || command.get_arguments().next().is_some() {
        found.push((name.clone(), command));
    }
    for inner in command.get_subcommands() {
        collect(inner, &format!("{name} "), found);
    }
}

/// Returns a section with one table for each heading of `--help`.
fn section(title: &str, about: Option<&str>, rows: Vec<(Option<&str>, String)>) -> String {
    let mut text = format!("\n## {title}\n");
    if let Some(about) = about {
        let _ = write!(text, "\n{about}.\n");
    }
    for group in rows.chunk_by(|a, b| a.0 == b.0) {
        if let Some(heading) = group[0].0 {
            let _ = write!(text, "\n**{heading}**\n");
        }
        text += "\n| Option | Meaning |\n|---|---|\n";
        text.extend(group.iter().map(|(_, row)| row.as_str()));
    }
    text
}

/// Returns the line of an option in its table.
fn row(option: &Arg) -> String {
    let help = option.get_long_help().or(option.get_help());
    let mut text = help.map(ToString::to_string).unwrap_or_default();
    if option.get_action().takes_values() {
        for value in option.get_possible_values() {
            let help = value.get_help().map(|help| format!(": {help}"));
            let _ = write!(text, ". `{}`{}", value.get_name(), help.unwrap_or_default());
        }
        if let [default] = option.get_default_values()
            && !default.is_empty()
        {
            let _ = write!(text, ". Default: `{}`", default.display());
        }
    }
    let cells = [label(option), text].map(|cell| cell.replace('|', "\\|"));
    format!("| {} | {}. |\n", cells[0], cells[1])
}

/// Returns the names of an option, with its value.
fn label(option: &Arg) -> String {
    let short = option.get_short().map(|short| format!("`-{short}`, "));
    let long = option.get_long().map(|long| format!("--{long}"));
    let value = match option.get_value_names() {
        Some([value]) if option.get_action().takes_values() => Some(value.to_string()),
        _ => None,
    };
    let words = [long, value].into_iter().flatten().collect::<Vec<_>>();
    format!("{}`{}`", short.unwrap_or_default(), words.join(" "))
}

/// Options of `dq-server completions`.
#[derive(Debug, Args)]
pub(crate) struct Completions {
    /// Shell to generate completions for.
    shell: Shell,
}

impl Completions {
    /// Writes them to standard output.
    pub(crate) fn run(&self, mut command: Command) -> Result<()> {
        let mut script = Vec::new();
        clap_complete::generate(self.shell, &mut command, NAME, &mut script);
        Ok(io::stdout().write_all(&script)?)
    }
}
