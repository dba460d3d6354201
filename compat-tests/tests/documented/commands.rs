//! Finds the commands of a page.
//!
//! Each line of an indented block is one, unless the block is TOML, JSON or SQL, or shows a prompt and its output. Code in
//! a sentence or table is one if it begins with a program.

use std::collections::BTreeSet;

/// Programs by which code in a sentence is known as a command, besides those of the repository.
const PROGRAMS: &str = "apt apt-get cargo cat cd chown cp curl docker dq-server dqlite dqlite-demo gcc git go grep gunzip \
                        journalctl ldd mkdir mv npm openssl pip pkg-config podman python3 rm rustup sqlite3 systemctl";

/// Returns the commands of a text in their order, without prompts and comments.
pub(crate) fn in_order(text: &str) -> Vec<String> {
    let outside_of_fences: String = text.split("```").step_by(2).collect();
    let mut found = Vec::new();
    for paragraph in outside_of_fences.split("\n\n") {
        if paragraph.trim_start_matches('\n').starts_with("    ") {
            found.extend(of_block(paragraph));
        } else {
            let is_command = |code: &String| is_call(code) && !is_name(code);
            found.extend(code_in(paragraph).filter(is_command));
        }
    }
    found
}

pub(crate) fn commands(text: &str) -> BTreeSet<String> {
    in_order(text).into_iter().collect()
}

/// Returns the names of commands and options of `dq-server` in the sentences of a text.
pub(crate) fn names(text: &str) -> impl Iterator<Item = String> {
    text.split("\n\n")
        .flat_map(code_in)
        .filter(|code| is_name(code))
}

/// Returns the languages of the fenced blocks of a text.
pub(crate) fn languages(text: &str) -> impl Iterator<Item = &str> {
    let blocks = text.split("```").skip(1).step_by(2);
    blocks.filter_map(|block| block.lines().next())
}

fn of_block(block: &str) -> Vec<String> {
    let block = block.trim_start().replace("\\\n", "");
    let is_toml = block.starts_with('[') || block.split(' ').nth(1) == Some("=");
    if is_toml || block.starts_with('{') || block.starts_with("SELECT ") {
        return Vec::new();
    }
    let prompt = if block.starts_with("$ ") { "$ " } else { "" };
    let lines = block.lines().map(str::trim);
    let lines = lines.filter_map(|line| line.strip_prefix(prompt)?.split("  #").next());
    lines
        .map(one_line)
        .filter(|line| !line.is_empty())
        .collect()
}

fn code_in(paragraph: &str) -> impl Iterator<Item = String> {
    paragraph.split('`').skip(1).step_by(2).map(one_line)
}

fn one_line(text: &str) -> String {
    text.split_whitespace().collect::<Vec<_>>().join(" ")
}

/// Returns whether code begins with a script, or with a program and an argument. Variables may come first.
fn is_call(code: &str) -> bool {
    let mut words = code.split(' ').skip_while(|word| word.contains('='));
    let first = words.next().unwrap_or_default();
    let is_script = first.starts_with("scripts/") && !first.starts_with("scripts/package");
    let is_program = first.starts_with("target/") || PROGRAMS.split(' ').any(|name| name == first);
    is_script || is_program && words.next().is_some()
}

/// Returns whether code only names a command of `dq-server`, and perhaps options, without values.
fn is_name(code: &str) -> bool {
    let is_plain = |c: char| c.is_ascii_lowercase() || " -".contains(c);
    code.starts_with("dq-server ") && code.chars().all(is_plain)
}

#[test]
fn commands_are_told_from_output_settings_and_names() {
    let text = "Run `A=1 cargo\n  test`, not `cargo`, `dq-server run --id` or `SELECT 1`.\n\n    \
                any program \\\n        --option  # why\n    another\n\n    $ asked\n    answered\n\n    key = 1\n\n    [table]\n    key = 1\n\n\
                ```text\n\n    a picture\n```\n\n1. A step.\n\n       indented\n\n| `scripts/demo` |\n";
    let all = [
        "A=1 cargo test",
        "any program --option",
        "another",
        "asked",
        "indented",
        "scripts/demo",
    ];
    assert_eq!(in_order(text), all);
    assert!(names(text).eq(["dq-server run --id"]));
    assert!(languages(text).eq(["text"]));
}
