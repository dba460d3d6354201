//! Finds the node or proxy that runs beside this command, as it does beside a container's health check.
//!
//! That check gets the container's environment, but not its arguments. Linux shows them in `/proc`, so nothing has to be
//! written to a file system that may be read-only.

use std::collections::BTreeMap;
use std::ffi::OsStr;
use std::fs;
use std::os::unix::ffi::OsStrExt;
use std::os::unix::fs::MetadataExt;
use std::path::{Path, PathBuf};

use clap::parser::ValueSource;

use super::run::config_file;

/// A process of `dq-server run` or `dq-server proxy`.
#[derive(Debug)]
pub(crate) struct Running {
    /// A node's `--address`, or a proxy's `--listen`.
    pub(crate) address: String,
    pub(crate) bind: Option<String>,
    pub(crate) is_proxy: bool,
    /// A node's certificate, key and CA.
    pub(crate) tls: Option<[PathBuf; 3]>,
    pub(crate) secret_file: Option<PathBuf>,
}

/// Returns the processes that run this same executable in this network namespace.
pub(crate) fn all() -> Vec<Running> {
    let identify = |process: &Path| {
        let file = |name| fs::metadata(process.join(name)).ok();
        ["exe", "ns/net"].map(|name| file(name).map(|it| (it.dev(), it.ino())))
    };
    let own = identify(Path::new("/proc/self"));
    let entries = fs::read_dir("/proc").into_iter().flatten().flatten();
    let processes = entries.map(|entry| entry.path());
    let beside = processes.filter(|it| own[0].is_some() && identify(it) == own);
    beside.filter_map(|it| describe(&it)).collect()
}

fn describe(process: &Path) -> Option<Running> {
    let line = fs::read(process.join("cmdline")).ok()?;
    let arguments = line.strip_suffix(b"\0")?.split(|byte| *byte == 0);
    let definition = crate::command_line().ignore_errors(true);
    let matches = definition.try_get_matches_from(arguments.map(OsStr::from_bytes));
    let (command, given) = matches.ok()?.remove_subcommand()?;
    let argument = |key: &str| {
        let id = key.replace('-', "_");
        let value = given.try_get_raw(&id).ok()??.next()?.to_str()?;
        (given.value_source(&id) == Some(ValueSource::CommandLine)).then(|| value.to_owned())
    };
    if command == "proxy" {
        let address = argument("listen")?;
        return Some(Running {
            bind: Some(address.clone()),
            address,
            is_proxy: true,
            tls: None,
            secret_file: None,
        });
    }
    if command != "run" {
        return None;
    }
    let environment = fs::read(process.join("environ")).ok()?;
    let environment = String::from_utf8_lossy(&environment);
    let variables: BTreeMap<_, _> = environment
        .split('\0')
        .filter_map(|it| it.split_once('='))
        .collect();
    let option = |key: &str| {
        let variable = format!("DQ_{}", key.replace('-', "_").to_uppercase());
        argument(key).or_else(|| Some((*variables.get(&*variable)?).to_owned()))
    };
    let path = |text: String| process.join("cwd").join(text);
    let file = option("config").and_then(|it| config_file::strings(&path(it)).ok());
    let setting = |key: &str| option(key).or_else(|| file.as_ref()?.get(key).cloned());
    let file = |key| setting(key).map(path);
    let tls = || Some([file("tls-cert")?, file("tls-key")?, file("tls-ca")?]);
    Some(Running {
        address: setting("address")?,
        bind: setting("bind"),
        is_proxy: false,
        tls: tls(),
        secret_file: file("secret-file"),
    })
}
