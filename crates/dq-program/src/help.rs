//! The summary that `-h` prints. `--help` and the manual pages have the whole text.

use clap::{Arg, Command};

/// The options of `run` that a first cluster needs.
const MAIN_OPTIONS_OF_RUN: [&str; 8] = [
    "address",
    "dir",
    "config",
    "peers",
    "join",
    "secret-file",
    "http",
    "backup-to",
];

/// Cuts the help of each option to its first sentence, and hides the less common options of `run`.
pub(crate) fn summarize(command: Command) -> Command {
    let command = command.mut_args(first_sentence).mut_subcommands(summarize);
    if command.get_name() != "run" {
        return command;
    }
    let hide_unless_main = |option: Arg| {
        let is_main = MAIN_OPTIONS_OF_RUN.contains(&option.get_long().unwrap_or_default());
        option.hide_short_help(!is_main)
    };
    command
        .mut_args(hide_unless_main)
        .after_help("`dq-server run --help` lists all options.")
}

fn first_sentence(option: Arg) -> Arg {
    let text = option.get_help().map(ToString::to_string);
    let text = text.unwrap_or_default();
    let whole = option.get_long_help().cloned();
    let sentence = text.split(". ").next().unwrap_or_default().to_owned();
    let whole = whole.unwrap_or_else(|| text.into());
    option.help(sentence).long_help(whole).hide_env(true)
}
