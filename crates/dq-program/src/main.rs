//! The `dq-server` binary: runs a node, and provides the SQL shell and the operator's commands.

#[macro_use(bail)]
extern crate dq_os;

mod backup;
mod cmd;
mod connect;
mod gzip;
mod help;
mod http;
mod json;
mod load;
mod lock_holder;
mod membership;
mod progress;
mod proxy;
mod settings;
mod shell;
mod sql;
mod status;
mod temporary;

use std::io::Write;
use std::process::ExitCode;

use clap::{Arg, ArgAction, CommandFactory, FromArgMatches, Parser, Subcommand};
use dq_backup::internals::{files, sqlite_file};

use crate::backup::restore;
use crate::cmd::run::{self, Run, config_file, logs};
use crate::cmd::{cert, check, hash_password, health, manual, member, recover, secret, statements};

type Result<T, E = Box<dyn std::error::Error>> = std::result::Result<T, E>;

/// The binary's name.
const NAME: &str = "dq-server";

/// Replicated SQLite, compatible with dqlite.
#[derive(Debug, Parser)]
#[command(name = NAME, version)]
struct Cli {
    #[command(subcommand)]
    command: Command,
}

#[derive(Debug, Subcommand)]
enum Command {
    /// Run a node.
    ///
    /// SIGTERM and SIGINT stop it, and SIGHUP reloads its secret, certificates and passwords. Every option can also be set in the environment
    /// (--busy-timeout-ms as DQ_BUSY_TIMEOUT_MS) or in a file (--config). The exit status is 0 after a clean stop, 1
    /// after a failure or if the backup may lack the last changes, and 2 if an option is invalid or missing.
    ///
    /// Durations and sizes take a unit, as in 500ms, 30s, 64M or 4G. A bare number is in the unit that ends the option's
    /// name.
    Run(Box<Run>),
    /// Give go-dqlite, Python and other dqlite clients one address that survives a failover.
    ///
    /// The proxy holds no data. It claims to be the leader, forwards requests to the real one, and carries each session
    /// over to the next. A write in flight runs once. Run it on the application's machine, because a client may repeat a
    /// write if the proxy itself dies.
    ///
    /// SIGTERM and SIGINT stop it, and give open transactions 5 s. The exit status is 0 after that, 1 if it cannot start,
    /// and 2 if an option is invalid.
    Proxy(proxy::Options),
    /// Run an unmodified program with a replicated directory, or with the cluster's databases as its SQLite files.
    ///
    /// Signals are passed on. The exit status is the program's, or 128 plus the signal that ended it. It is 125 if exec
    /// itself fails or loses its lease, 126 if the program cannot be run, 127 if it is not found, and 2 if an option is
    /// invalid.
    #[cfg(target_os = "linux")]
    Exec(Box<cmd::exec::Exec>),
    /// List, export or delete the volumes of `exec --volume`.
    #[cfg(target_os = "linux")]
    #[command(subcommand)]
    Volume(cmd::volume::Volume),
    /// Inspect a data directory: its contents, any corruption, and whether a node would start from it.
    ///
    /// The directory is not modified. The exit status is 0 if it is intact, 1 if something is corrupt, and 2 if it
    /// cannot be read.
    Check(check::Check),
    /// Show the members of a cluster, their state, and what to do about any problem.
    ///
    /// The exit status is 0 if the cluster is healthy, 1 if a member is down or cannot acknowledge writes, and 2 if
    /// there is no leader. Without --wait, it is also 1 while the backup is overdue.
    Status(cmd::status::Status),
    /// List clients' running statements and open transactions, oldest first, or cancel one.
    ///
    /// The exit status is 0 if all members respond, 1 if not, and 2 if an option is invalid.
    Statements(statements::Statements),
    /// Check that a node or a proxy responds, and say whether it has a leader.
    ///
    /// The exit status is 0 if it does, with or without a leader, and 1 if not. It is also 1 for a proxy whose cluster has
    /// been replaced by a new one. Options can be set with the same environment variables as for `run`: --address as DQ_ADDRESS.
    Health(health::Health),
    /// Run SQL on a cluster, interactively or from a script.
    ///
    /// The exit status is 0 if all statements succeed, 1 if one fails, and 2 if there is no leader.
    Sql(shell::Sql),
    /// Add, remove or change members, or transfer leadership.
    #[command(subcommand)]
    Member(member::Member),
    /// Replace the membership of a cluster that has lost its majority. Run it on the stopped node with the newest data.
    Recover(recover::Recover),
    /// Write databases to SQLite files, from a running cluster or a stopped node.
    ///
    /// SQLite checks each file's integrity. The exit status is 0 if all databases were written and are intact, 1 if
    /// not, and 2 if an option is invalid. For scheduled backups, use `run --backup-to` or --follow.
    Backup(backup::Backup),
    /// Load a backup or SQLite files into a running cluster, or restore the data of a given time.
    ///
    /// The exit status is 0 if all files were loaded, 1 if not, and 2 if an option is invalid.
    Restore(restore::Restore),
    /// List the scheduled backups in a directory or in S3, oldest first, and the periods that can be restored.
    ///
    /// The exit status is 0 if there are backups, 1 if there are none, they cannot be listed or --verify finds damage,
    /// and 2 if an option is invalid.
    ListBackups(backup::list::ListBackups),
    /// Write one database to an SQLite file, even if it is corrupt. Damaged pages need --dir, which also copies the intact
    /// rows to OUT.salvaged.
    Export(backup::Export),
    /// Load one SQLite file or SQL dump into a new database, in one transaction.
    Import(restore::Import),
    /// Create the secret that the nodes and clients of a cluster share.
    ///
    /// A file that already holds a secret is left alone. The exit status is 0 if the file holds one afterwards, 1 if not, and 2 if
    /// an option is invalid.
    Secret(secret::NewSecret),
    /// Create a CA, or a certificate for a node or client.
    ///
    /// Existing files are never overwritten. The exit status is 0 if the files were written, 1 if not, and 2 if an
    /// option is invalid.
    #[command(subcommand)]
    Cert(cert::Cert),
    /// Read a password from standard input, and print its bcrypt hash for the file of `run --http-auth`.
    HashPassword(hash_password::HashPassword),
    /// Generate the manual pages.
    Manual(manual::Manual),
    /// Print a completion script for a shell.
    Completions(manual::Completions),
}

fn main() -> ExitCode {
    #[cfg(target_os = "linux")]
    if std::env::args_os()
        .next()
        .is_some_and(|name| name == cmd::exec::guard::NAME)
    {
        logs::start_plain();
        return cmd::exec::guard::main();
    }
    dq_vfs::map_large_buffers();
    dq_vfs::use_sqlite_exclusively();
    let mut options = std::env::args_os().take_while(|argument| argument != "--");
    let mut definition = command_line();
    // Clap can hide an option's environment variable only from both forms of help.
    if options.any(|option| option == "-h") {
        definition = help::summarize(definition);
    }
    let cli = Cli::from_arg_matches(&config_file::parse(definition));
    let command = cli.unwrap_or_else(|error| error.exit()).command;
    match &command {
        Command::Run(run) => logs::start(run.log_format),
        _ => logs::start_plain(),
    }
    dq_backup::internals::progress::set_observer(&progress::Bars);
    let is_node = matches!(command, Command::Run(_));
    let result = match command {
        #[cfg(target_os = "linux")]
        Command::Exec(exec) => return exec.run(),
        #[cfg(target_os = "linux")]
        Command::Volume(volume) => volume.run(),
        Command::Check(check) => return check.run(),
        Command::Status(status) => return status.run(),
        Command::Sql(sql) => return sql.run(),
        Command::Statements(statements) => statements.run(),
        Command::Member(member) => member.run(),
        Command::Run(run) => run::serve(&run),
        Command::Proxy(proxy) => proxy.run(),
        Command::Health(health) => health.run(),
        Command::Recover(recover) => recover.run(),
        Command::Backup(backup) => backup.run(),
        Command::Restore(restore) => restore.run(),
        Command::ListBackups(list) => list.run(),
        Command::Export(export) => export.run(),
        Command::Import(import) => import.run(),
        Command::Secret(secret) => secret.run(),
        Command::Cert(cert) => cert.run(),
        Command::HashPassword(hash) => hash.run(),
        Command::Manual(manual) => manual.run(command_line()),
        Command::Completions(completions) => completions.run(command_line()),
    };
    match result {
        Ok(()) => ExitCode::SUCCESS,
        Err(error) => {
            let error = connect::with_connection_advice(error);
            if is_node {
                log::error!("{error}");
            } else {
                // A failure to print cannot be reported.
                let _ = writeln!(std::io::stderr(), "error: {error}");
            }
            ExitCode::from(if error.is::<connect::Unprotected>() {
                2
            } else {
                1
            })
        }
    }
}

/// Formats a count with its noun, as in "1 row" and "2 rows".
#[cfg(target_os = "linux")]
fn counted(count: u64, noun: &str) -> String {
    format!("{count} {noun}{}", if count == 1 { "" } else { "s" })
}

/// Returns the command-line definition, with environment variables for the options of `run` and `health`.
fn command_line() -> clap::Command {
    let with_variable = |option: Arg| {
        let Some(name) = option.get_long() else {
            return option;
        };
        let variable = format!("DQ_{}", name.to_uppercase().replace('-', "_"));
        match option.get_action() {
            ArgAction::SetTrue => option.value_parser(dq_os::parse_switch),
            _ => option,
        }
        .env(variable)
    };
    Cli::command().mut_subcommands(|command| match command.get_name() {
        "run" | "health" => command.mut_args(with_variable),
        _ => command,
    })
}
