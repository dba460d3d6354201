//! The configuration file of `dq-server run`.
//!
//! ```text
//!   command line ─┬─▶ --config FILE ─▶ TOML ─▶ keys that neither the command line nor the environment sets
//!   environment ──┘                                                │
//!          └──────────── all of them as one command line ◀─────────┘
//! ```
//!
//! The keys, their types and their allowed values come from the definitions of the options, so the two cannot diverge.

use std::any::TypeId;
use std::collections::BTreeMap;
use std::ffi::OsString;
use std::path::{Path, PathBuf};

use clap::error::{ContextKind, ContextValue, ErrorKind};
use clap::parser::ValueSource::{CommandLine, EnvVariable};
use clap::{Arg, ArgAction, ArgMatches, Command};
use toml::de::{DeTable, DeValue};

use crate::cmd::running;
use crate::sql::decode::{self, NOT_UTF8};

/// The command that has a configuration file, and the option that names the file.
const COMMAND: &str = "run";
const OPTION: &str = "config";

/// The packaged service's configuration, from which other commands learn the local node's address.
pub(crate) const SERVICE_FILE: &str = "/etc/dq/dq-server.toml";

/// The options that a file sets.
#[derive(Debug, Default)]
struct Settings {
    /// In command-line form.
    arguments: Vec<OsString>,
    /// The file and line of each key.
    locations: Vec<(String, String)>,
}

/// Parses the process's arguments together with the configuration file. Exits on an error or after printing help.
pub(crate) fn parse(command: Command) -> ArgMatches {
    let arguments: Vec<OsString> = std::env::args_os().collect();
    parse_from(&command, arguments).unwrap_or_else(|error| error.exit())
}

fn parse_from(command: &Command, mut arguments: Vec<OsString>) -> Result<ArgMatches, clap::Error> {
    // This pass only finds the file. Errors are reported below, once its options have been added.
    let lenient = command.clone().ignore_errors(true);
    let all = lenient.try_get_matches_from(arguments.clone()).ok();
    let given = all.as_ref().and_then(|all| all.subcommand_matches(COMMAND));
    let settings = match given.and_then(|given| Some((given, given.get_one::<PathBuf>(OPTION)?))) {
        Some((given, path)) => {
            let run = command.find_subcommand(COMMAND).expect("it was found");
            let settings = read(run, given, path);
            settings.map_err(|error| {
                let mut run = run.clone().bin_name(format!("{} {COMMAND}", crate::NAME));
                run.error(ErrorKind::InvalidValue, error)
            })?
        }
        None => Settings::default(),
    };
    arguments.extend(settings.arguments);
    let health = all
        .as_ref()
        .and_then(|all| all.subcommand_matches("health"));
    let node_file = health.and_then(|given| given.get_one::<PathBuf>(OPTION));
    if let Some((given, file)) = health.zip(node_file) {
        // If the file is needed and cannot be read, that is reported below.
        for (key, value) in strings(file).unwrap_or_default() {
            let is_option =
                ["address", "secret-file", "tls-cert", "tls-key", "tls-ca"].contains(&key.as_str());
            if is_option && given.value_source(&key.replace('-', "_")).is_none() {
                arguments.push(format!("--{key}={value}").into());
            }
        }
    }
    let mut parsed = command.clone().try_get_matches_from(arguments.clone());
    if let Err(error) = &parsed
        && let Some(option) = missing_address_option(error, &arguments)
    {
        let variable = std::env::var("DQ_SERVER").ok();
        let variable = variable.filter(|members| option == "server" && !members.is_empty());
        let file = node_file.map_or(Path::new(SERVICE_FILE), PathBuf::as_path);
        let found = server(file, variable, option, &arguments);
        let found = match found {
            Err(why) if option == "address" && node_file.is_none() => running_address(&why),
            found => found,
        };
        let found = found.map_err(|why| with_note(error, &why))?;
        // Nothing after `--` is an option.
        let end = arguments.iter().position(|argument| argument == "--");
        let end = end.unwrap_or(arguments.len());
        arguments.splice(end..end, found);
        parsed = command.clone().try_get_matches_from(arguments);
    }
    parsed.map_err(|error| with_locations(error, &settings.locations))
}

/// Returns the argument with which `health` checks the only node or proxy that runs beside it.
fn running_address(why_not_configured: &str) -> Result<Vec<OsString>, String> {
    match &running::all()[..] {
        [] => Err(why_not_configured.to_owned()),
        [only] => Ok(vec![format!("--address={}", only.address).into()]),
        _ => Err("several nodes or proxies run on this machine".to_owned()),
    }
}

/// Returns `server` or `address` if the error says that this option is missing.
fn missing_address_option(error: &clap::Error, arguments: &[OsString]) -> Option<&'static str> {
    let is_health = arguments.get(1).is_some_and(|command| command == "health");
    let option = if is_health { "address" } else { "server" };
    let missing = match error.get(ContextKind::InvalidArg) {
        Some(ContextValue::Strings(missing)) => missing.as_slice(),
        _ => &[],
    };
    let is_it = |found: &String| found.trim_start_matches('-').starts_with(option);
    (error.kind() == ErrorKind::MissingRequiredArgument && missing.iter().any(is_it))
        .then_some(option)
}

/// Returns arguments that supply the missing option: from the environment variable, or else from the node that `file`
/// configures, together with those of its credentials that are not in `given`.
///
/// # Errors
/// Why the file does not name a node.
fn server(
    file: &Path,
    variable: Option<String>,
    option: &str,
    given: &[OsString],
) -> Result<Vec<OsString>, String> {
    if let Some(server) = variable {
        return Ok(vec![format!("--{option}={server}").into()]);
    }
    let why = |why: String| format!("cannot find a node on this machine: {why}");
    let strings = strings(file).map_err(why)?;
    let value = |key: &str| strings.get(key);
    let address =
        value("address").ok_or_else(|| why(format!("{} sets no address", file.display())))?;
    let mut arguments = vec![format!("--{option}={address}").into()];
    let is_set = |key: &str| {
        let is_it =
            |argument: &OsString| argument.to_string_lossy().starts_with(&format!("--{key}"));
        let variable = format!("DQ_{}", key.replace('-', "_").to_uppercase());
        given.iter().any(is_it) || std::env::var_os(variable).is_some()
    };
    let has_secret = is_set("secret") || is_set("secret-file");
    for key in ["secret-file", "tls-cert", "tls-key", "tls-ca"] {
        let is_given = has_secret
            || is_set(if key == "secret-file" {
                "tls-cert"
            } else {
                key
            });
        if let Some(path) = value(key).filter(|_| !is_given) {
            arguments.push(format!("--{key}={path}").into());
        }
    }
    Ok(arguments)
}

/// Returns those settings of a file whose values are strings.
pub(crate) fn strings(file: &Path) -> Result<BTreeMap<String, String>, String> {
    let text = text(file)?;
    let mut strings = BTreeMap::new();
    for (key, value) in &table(file, &text)? {
        if let DeValue::String(value) = value.get_ref() {
            strings.insert(key.get_ref().to_string(), value.to_string());
        }
    }
    Ok(strings)
}

fn text(path: &Path) -> Result<String, String> {
    let file = path.display();
    let bytes = std::fs::read(path)
        .map_err(|error| format!("cannot read the configuration file {file}: {error}"))?;
    let text = decode::utf8(&bytes).map_err(|line| format!("{file}:{line}: {NOT_UTF8}"))?;
    Ok(text.to_owned())
}

fn table<'t>(path: &Path, text: &'t str) -> Result<DeTable<'t>, String> {
    let table = DeTable::parse(text).map_err(|error| {
        let at = error.span().map_or(0, |span| span.start);
        format!("{}:{}: {}", path.display(), line(text, at), error.message())
    })?;
    Ok(table.into_inner())
}

/// Returns the 1-based line number of an offset.
fn line(text: &str, at: usize) -> usize {
    text.bytes().take(at).filter(|byte| *byte == b'\n').count() + 1
}

/// Reads a file. Only options that `given` does not set become arguments.
fn read(run: &Command, given: &ArgMatches, path: &Path) -> Result<Settings, String> {
    let file = path.display();
    let text = text(path)?;
    let mut settings = Settings::default();
    for (key, value) in &table(path, &text)? {
        let location = format!("{file}:{}", line(&text, key.span().start));
        let name = key.get_ref().as_ref();
        let option = option(run, name).map_err(|error| format!("{location}: {error}"))?;
        let argument = argument(option, name, value.get_ref())
            .map_err(|error| format!("{location}: {name}: {error}"))?;
        settings.locations.push((name.to_owned(), location));
        let is_given = |id| matches!(given.value_source(id), Some(CommandLine | EnvVariable));
        // The packaged file names a secret, which certificates replace.
        let is_replaced = name == "secret-file" && is_given("tls_cert");
        if !is_given(option.get_id().as_str()) && !is_replaced {
            settings.arguments.extend(argument.map(OsString::from));
        }
    }
    Ok(settings)
}

/// Returns the option that a key sets.
fn option<'c>(run: &'c Command, name: &str) -> Result<&'c Arg, String> {
    let find = |name: &str| {
        let mut options = run.get_arguments();
        options.find(|option| option.get_long() == Some(name) && name != OPTION)
    };
    find(name).ok_or_else(|| {
        let similar = name.replace('_', "-").to_lowercase();
        match find(&similar) {
            Some(_) => format!("unknown key {name:?}; did you mean {similar:?}?"),
            None => format!(
                "unknown key {name:?}: the keys are the long options of `{} {COMMAND}`, without the dashes",
                crate::NAME
            ),
        }
    })
}

/// Turns a value from the file into a command-line argument. `None` for a flag that is false.
fn argument(option: &Arg, name: &str, value: &DeValue<'_>) -> Result<Option<String>, String> {
    let is_switch = matches!(option.get_action(), ArgAction::SetTrue);
    let parser = option.get_value_parser().type_id();
    let is_number = parser == TypeId::of::<u64>() || parser == TypeId::of::<u32>();
    let text = match value {
        DeValue::Boolean(on) if is_switch => return Ok(on.then(|| format!("--{name}"))),
        _ if is_switch => return Err(wrong_type("true or false", value)),
        DeValue::Boolean(on) if parser == TypeId::of::<bool>() => on.to_string(),
        DeValue::Integer(number) if is_number => number.to_string(),
        DeValue::String(text) if is_number && text.parse::<u64>().is_ok() => {
            bail!("write the number without quotes: {name} = {text}");
        }
        DeValue::String(text) => text.to_string(),
        DeValue::Array(items) => {
            let delimiter = option
                .get_value_delimiter()
                .ok_or_else(|| wrong_type("one value", value))?;
            let texts = items.iter().map(|item| match item.get_ref() {
                DeValue::String(text) => Ok(text.to_string()),
                other => Err(wrong_type("a list of strings in quotes", other)),
            });
            let texts: Result<Vec<String>, String> = texts.collect();
            texts?.join(&delimiter.to_string())
        }
        _ if is_number => return Err(wrong_type("a number", value)),
        _ => return Err(wrong_type("a string in quotes", value)),
    };
    Ok(Some(format!("--{name}={text}")))
}

fn wrong_type(expected: &str, found: &DeValue<'_>) -> String {
    format!("expected {expected}, found: {}", found.type_str())
}

/// Adds the file and line of each option that an error mentions.
fn with_locations(error: clap::Error, locations: &[(String, String)]) -> clap::Error {
    let about: Vec<&str> = [ContextKind::InvalidArg, ContextKind::PriorArg]
        .into_iter()
        .filter_map(|kind| error.get(kind))
        .flat_map(|value| match value {
            ContextValue::String(text) => std::slice::from_ref(text),
            ContextValue::Strings(texts) => texts,
            _ => &[],
        })
        .filter_map(|text| text.strip_prefix("--")?.split([' ', '=', '[']).next())
        .collect();
    let notes: Vec<String> = locations
        .iter()
        .filter(|(name, _)| about.contains(&name.as_str()))
        .map(|(name, location)| format!("{name} is set at {location}"))
        .collect();
    if notes.is_empty() {
        return error;
    }
    with_note(&error, &notes.join("\n"))
}

fn with_note(error: &clap::Error, note: &str) -> clap::Error {
    let text = error.render().to_string();
    let text = text.strip_prefix("error: ").unwrap_or(&text);
    clap::Error::raw(error.kind(), format!("{text}\n{note}\n"))
}

#[cfg(test)]
mod tests {
    use std::io::Write;

    use clap::FromArgMatches;

    use super::*;
    use crate::{Cli, Command as Parsed, Run};

    fn run(file: &str, arguments: &[&str]) -> Result<Run, String> {
        let mut config = tempfile::NamedTempFile::new().expect("a file");
        config.write_all(file.as_bytes()).expect("written");
        let path = config.path().to_str().expect("text");
        let mut all = vec!["dq-server", "run", "--config", path];
        all.extend(arguments);
        let arguments = all.into_iter().map(OsString::from).collect();
        let short = |error: clap::Error| error.to_string().replace(path, "FILE");
        let matches = parse_from(&crate::command_line(), arguments).map_err(short)?;
        match Cli::from_arg_matches(&matches).map_err(short)?.command {
            Parsed::Run(run) => Ok(*run),
            other => panic!("{other:?}"),
        }
    }

    #[test]
    fn commands_default_to_the_local_node() {
        let command = crate::command_line();
        for (words, lacks) in [
            (&["status"][..], true),
            (&["member", "remove", "3"], true),
            (&["backup", "/to"], true),
            (&["statements", "end", "1-2"], true),
            (&["health"], true),
            (&["run", "--dir", "d"], false),
            (&["status", "--bad"], false),
            (&["recover"], false),
        ] {
            let arguments = std::iter::once(&"dq-server").chain(words);
            let arguments: Vec<OsString> = arguments.map(OsString::from).collect();
            let error = command.clone().try_get_matches_from(&arguments);
            let lacked = missing_address_option(&error.expect_err("incomplete"), &arguments);
            assert_eq!(lacked.is_some(), lacks, "{words:?}");
        }
        let mut file = tempfile::NamedTempFile::new().expect("a file");
        let why = server(file.path(), None, "server", &[]).expect_err("it is empty");
        assert!(why.ends_with("sets no address"), "{why}");
        let text = "address = \"10.0.0.1:9000\"\nbackup-keep = 3\ntls-ca = \"/ca\"\n";
        file.write_all(text.as_bytes()).expect("written");
        let expected = ["--server=10.0.0.1:9000", "--tls-ca=/ca"].map(OsString::from);
        let found = server(file.path(), None, "server", &[]);
        assert_eq!(found, Ok(expected.to_vec()));
        let own_ca = server(file.path(), None, "server", &["--tls-ca".into()]);
        assert_eq!(own_ca, Ok(expected[..1].to_vec()));
        let other = server(file.path(), Some("a:1,b:1".to_owned()), "server", &[]);
        assert_eq!(other, Ok(vec!["--server=a:1,b:1".into()]));
    }

    #[test]
    fn command_line_overrides_the_file() {
        let file = "# A node.\naddress = \"10.0.0.1:9000\"\ndir = '/data'\npeers = [\"a:1\", \"b:2\"]\n\
                    busy-timeout-ms = 500\nrejoin = true\nauto-recovery = false\nmemory = \"4G\"\n";
        let run = run(file, &["--busy-timeout-ms", "7", "--dir", "/other"]).expect("good");
        assert_eq!(run.address, "10.0.0.1:9000");
        assert_eq!(run.dir, Path::new("/other"));
        assert_eq!(run.peers, ["a:1", "b:2"]);
        assert_eq!((run.busy_timeout_ms, run.memory), (7, Some(4 << 30)));
        assert_eq!((run.rejoin, run.auto_recovery), (true, false));
    }

    #[test]
    fn certificates_override_the_secret_of_the_file() {
        let file = "address = \"10.0.0.1:9000\"\ndir = '/data'\nsecret-file = '/secret'\n";
        let run = run(file, &["--tls-cert=/c", "--tls-key=/k", "--tls-ca=/a"]).expect("good");
        let run = format!("{run:?}");
        assert!(run.contains("\"/c\"") && !run.contains("/secret"), "{run}");
    }

    #[test]
    fn durations_and_sizes_take_units_or_bare_numbers() {
        let node = "address = 'a:1'\ndir = 'd'\n";
        let check = |key: &str, with_unit: &str, bare: u64, field: fn(Run) -> Option<u64>| {
            for parsed in [
                run(node, &[&format!("--{key}={with_unit}")]),
                run(node, &[&format!("--{key}={bare}")]),
                run(&format!("{node}{key} = '{with_unit}'"), &[]),
                run(&format!("{node}{key} = {bare}"), &[]),
            ] {
                assert_eq!(parsed.map(field), Ok(Some(bare)), "{key}");
            }
        };
        check("network-latency-ms", "1h", 3_600_000, |run| {
            run.network_latency_ms
        });
        check("busy-timeout-ms", "1.5s", 1500, |run| {
            Some(run.busy_timeout_ms)
        });
        check("idle-transaction-timeout-ms", "0s", 0, |run| {
            Some(run.idle_transaction_timeout_ms)
        });
        check("statement-timeout", "30s", 30_000, |run| {
            Some(run.statement_timeout)
        });
        check("slow-statement-ms", "20ms", 20, |run| run.slow_statement_ms);
        check("log-memory-kib", "4M", 4096, |run| Some(run.log_memory_kib));
        check("client-memory-mib", "1GiB", 1024, |run| {
            Some(run.client_memory_mib)
        });
        check("old-pages-mib", "2048k", 2, |run| Some(run.old_pages_mib));
    }

    #[test]
    fn invalid_durations_and_sizes_are_explained() {
        for (file, why) in [
            ("statement-timeout = '500us'", "a whole number of ms"),
            ("statement-timeout = '4G'", "expected a duration"),
            ("statement-timeout = -1", "expected a duration"),
            ("statement-timeout = '9999999999y'", "the maximum is"),
            ("network-latency-ms = '2h'", "the maximum is 3600000 ms"),
            ("slow-statement-ms = '0s'", "the minimum is 1 ms"),
            ("old-pages-mib = '512K'", "a whole number of MiB"),
            ("old-pages-mib = 0", "the minimum is 1 MiB"),
            ("client-memory-mib = '4096T'", "the maximum is"),
            ("log-memory-kib = '5s'", "expected a size"),
        ] {
            let error = run(file, &["--address", "a:1", "--dir", "d"]).expect_err(file);
            assert!(error.contains(why) && error.contains("FILE:1"), "{error}");
        }
    }

    #[test]
    fn file_accepts_bom_crlf_and_spacing() {
        let plain = "address = \"a:1\"\n# grüß\ndir = '/data'\n";
        for file in [
            format!("\u{feff}{plain}"),
            plain.replace('\n', "\r\n"),
            plain.replace('\n', " \n\n\t"),
            plain.replace(" = ", "="),
            plain.trim_end().to_owned(),
        ] {
            let run = run(&file, &[]).expect(&file);
            assert_eq!((&*run.address, &*run.dir), ("a:1", Path::new("/data")));
        }
    }

    #[test]
    fn file_in_another_encoding_is_refused() {
        let file = tempfile::NamedTempFile::new().expect("a file");
        std::fs::write(&file, b"\xFF\xFE#\0\xFC\0").expect("written");
        let why = text(file.path()).expect_err("UTF-16");
        assert!(why.contains(":1: this is not UTF-8"), "{why}");
        std::fs::write(&file, b"\n#\xFC").expect("written");
        let why = text(file.path()).expect_err("not UTF-8");
        assert!(why.contains(":2: this is not UTF-8"), "{why}");
    }

    #[test]
    fn errors_name_the_key_and_the_line() {
        for (file, parts) in [
            (
                "\naddres = 'a:1'",
                &["FILE:2", "unknown key \"addres\""][..],
            ),
            ("busy_timeout_ms = 1", &["FILE:1", "busy-timeout-ms"]),
            ("config = 'other'", &["FILE:1", "unknown key"]),
            (
                "\n\nbusy-timeout-ms = 'x'",
                &["FILE:3", "busy-timeout-ms", "'x'"],
            ),
            ("busy-timeout-ms = '5'", &["FILE:1", "without quotes"]),
            ("busy-timeout-ms = 1.5", &["FILE:1", "expected a number"]),
            ("rejoin = 'yes'", &["FILE:1", "expected true or false"]),
            ("address = 5", &["FILE:1", "expected a string"]),
            ("address = ['a:1']", &["FILE:1", "expected one value"]),
            ("peers = [5]", &["FILE:1", "expected a list of strings"]),
            ("roles = 'maybe'", &["FILE:1", "roles", "maybe"]),
            ("address = 'a:1'\naddress = 'b:1'", &["FILE:2", "duplicate"]),
            ("address = ", &["FILE:1"]),
            (
                "peers = ['a:1']\njoin = ['b:1']",
                &["FILE:1", "FILE:2", "cannot be used with"],
            ),
            ("[tls]\ncert = 'x'", &["FILE:1", "unknown key \"tls\""]),
        ] {
            let error = run(file, &["--address", "a:1", "--dir", "d"]);
            let error = error.expect_err(file);
            for part in parts {
                assert!(error.contains(part), "{file}: no {part:?} in: {error}");
            }
        }
        let missing = run("", &["--dir", "d"]).expect_err("no address");
        assert!(missing.contains("--address"), "{missing}");
    }
}
