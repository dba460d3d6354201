//! The library's exported symbols, its header, and a C program that calls every function of it.

use std::collections::BTreeSet;
use std::fs;
use std::path::{Path, PathBuf};
use std::process::{Command, Stdio};

use dq_blackbox::program::Run;
use dq_blackbox::servers::{find_in_path_or_skip, skip};
use dq_blackbox::{assert_contains, needs, or_return};
use dq_client::{MemStore, Pool};

use crate::{library, library_on_system_sqlite, repository};

/// The libraries that dq replaces. Each name is also that of the header, and the prefix of the functions.
const NAMES: [&str; 2] = ["dqlite", "cowsql"];

const SONAMES: [&str; 3] = ["libdqlite.so.1", "libdqlite.so.0", "libcowsql.so.0"];

const ARCHIVES: [&str; 2] = ["libdqlite.a", "libcowsql.a"];

/// Checks that these libraries export the interface and nothing else. `option` selects their table of symbols for `nm`.
#[track_caller]
fn check_symbols(option: &str, dir: &Path, files: &[&str]) {
    for file in files {
        let name = NAMES.into_iter().find(|name| file.contains(name));
        let name = name.expect("it replaces one of them");
        let mut nm = Command::new("nm");
        let file = dir.join("lib").join(file);
        let table = nm.args([option, "--defined-only"]).arg(file).succeeds();
        let symbol = |line| str::split_whitespace(line).nth(2);
        let exported: BTreeSet<&str> = table.lines().filter_map(symbol).collect();
        let list = include_str!("../../../crates/dq-capi/api.txt").replace("dqlite", name);
        assert_eq!(exported, list.lines().collect());
    }
}

fn dynamic_section(dir: &Path, soname: &str) -> String {
    let file = dir.join("lib").join(soname);
    Command::new("readelf").arg("-d").arg(file).succeeds()
}

#[test]
fn shared_library_exports_only_the_api() {
    needs!("nm");
    check_symbols("-D", library(), &SONAMES);
}

#[test]
fn static_library_hides_its_sqlite() {
    needs!("nm");
    check_symbols("-g", library(), &ARCHIVES);
}

#[test]
#[ignore = "needs another build, in the part `release`"]
fn system_sqlite_build_exports_the_same_api() {
    needs!("nm", "readelf");
    let dir = library_on_system_sqlite();
    check_symbols("-D", dir, &SONAMES);
    check_symbols("-g", dir, &ARCHIVES);
    for soname in SONAMES {
        assert_contains!(dynamic_section(dir, soname), "[libsqlite3.so.0]");
    }
}

#[test]
fn library_has_the_expected_name() {
    needs!("readelf");
    for soname in SONAMES {
        let text = dynamic_section(library(), soname);
        assert_contains!(text, &format!("soname: [{soname}]"));
        assert_contains!(text, "NODELETE");
        assert!(!text.contains("libsqlite3"), "{text}");
    }
}

/// Returns the C compiler, if it can compile programs with `sqlite3.h`, which the header includes.
pub(crate) fn compiler(name: &str, scratch: &Path) -> Option<PathBuf> {
    let compiler = find_in_path_or_skip(name)?;
    let probe = scratch.join("probe.c");
    fs::write(&probe, "#include <sqlite3.h>\n").expect("written");
    let mut probing = Command::new(&compiler);
    if !probing.arg("-fsyntax-only").arg(&probe).outcome().0 {
        skip("no sqlite3.h");
        return None;
    }
    Some(compiler)
}

#[test]
fn header_compiles_cleanly_as_c_and_cxx() {
    let scratch = tempfile::tempdir().expect("a directory");
    let sources = NAMES.map(|name| {
        let source = scratch.path().join(name).with_extension("c");
        let text =
            format!("#include <{name}.h>\nint main(void) {{ return !{name}_version_number(); }}\n");
        fs::write(&source, text).expect("written");
        source
    });
    for (name, arguments) in [
        ("gcc", ["-std=c99", "-pedantic"]),
        ("gcc", ["-std=gnu23", "-O2"]),
        ("g++", ["-xc++", "-std=c++11"]),
        ("g++", ["-xc++", "-std=c++23"]),
    ] {
        let Some(compiler) = compiler(name, scratch.path()) else {
            continue;
        };
        Command::new(compiler)
            .args(["-Wall", "-Wextra", "-Werror", "-fsyntax-only"])
            .args(arguments)
            .arg("-I")
            .arg(library().join("include"))
            .args(&sources)
            .succeeds();
    }
}

/// Compiles one of the C programs with a library's header; `linking` are the options that find the
/// library.
pub(crate) fn compile(
    scratch: &Path,
    sources: &[&str],
    library: &Path,
    linking: &[&str],
) -> Option<PathBuf> {
    let compiler = compiler("gcc", scratch)?;
    let program = scratch.join(sources[0]).with_extension("");
    let dir = repository().join("compat-tests/c");
    Command::new(compiler)
        .args(["-std=gnu23", "-g", "-Wall", "-Wextra", "-Werror", "-I"])
        .arg(library.join("include"))
        .args(sources.iter().map(|source| dir.join(source)))
        .args(linking)
        .arg("-lpthread")
        .arg("-o")
        .arg(&program)
        .succeeds();
    Some(program)
}

/// Compiles it against the shared library.
pub(crate) fn compile_shared(
    scratch: &Path,
    sources: &[&str],
    library: &Path,
    options: &[&str],
) -> Option<PathBuf> {
    let lib = library.join("lib").display().to_string();
    let (search, run_path) = (format!("-L{lib}"), format!("-Wl,-rpath,{lib}"));
    let linking = [&[&*search, "-ldqlite", &*run_path], options].concat();
    compile(scratch, sources, library, &linking)
}

/// Runs a program with a directory of its own, and more arguments.
fn run_in_directory(program: &Path, arguments: &[&str]) {
    let data = tempfile::tempdir().expect("a directory");
    Command::new(program)
        .arg(data.path())
        .args(arguments)
        // Counting allocations takes an allocator that keeps no freed memory.
        .env("GLIBC_TUNABLES", "glibc.malloc.tcache_count=0")
        .succeeds();
}

/// Compiles a program for the shared library and runs it.
fn check(source: &str, arguments: &[&str]) {
    let scratch = tempfile::tempdir().expect("a directory");
    if let Some(program) = compile_shared(scratch.path(), &[source], library(), &[]) {
        run_in_directory(&program, arguments);
    }
}

#[test]
fn a_c_program_uses_and_misuses_every_function() {
    check("capi.c", &[]);
}

#[test]
fn a_program_can_rely_on_what_a_node_does_in_its_process() {
    let cycles = dq_blackbox::testutil::setting("DQ_NODE_CYCLES").unwrap_or(50);
    check("hosts.c", &[&cycles.to_string()]);
}

#[test]
fn node_tolerates_signals_forks_and_deep_stacks() {
    check("process.c", &[]);
}

#[test]
fn node_serves_clients_throughout_its_lifecycle() {
    check("clients.c", &["20"]);
}

#[test]
fn servers_persist_their_identity_and_form_clusters() {
    check("servers.c", &[]);
}

#[test]
fn trace_callback_follows_raft_and_tolerates_misuse() {
    check("trace.c", &[]);
}

/// Writes a copy of a C program for cowsql, and returns its path.
fn for_cowsql(scratch: &Path, source: &str) -> String {
    for file in [source, "life.h", "wire.h"] {
        let text = fs::read_to_string(repository().join("compat-tests/c").join(file));
        let text = text.expect("it is there").replace("dqlite", "cowsql");
        fs::write(scratch.join(file), text.replace("DQLITE", "COWSQL")).expect("written");
    }
    scratch.join(source).display().to_string()
}

#[test]
fn linked_library_decides_the_version_and_the_nulls() {
    // The types are 5 for NULL, 11 for BOOLEAN and 10 for a date.
    const NEW: &str = "11808 1.18.8@dq- 5 5";
    const OLD: &str = "11807 1.18.7@dq- 11 10";
    let scratch = tempfile::tempdir().expect("a directory");
    let cowsql = for_cowsql(scratch.path(), "release.c");
    let lib = library().join("lib");
    for (source, option, expected) in [
        ("release.c", "-ldqlite", NEW),
        ("release.c", "-l:libdqlite.a", NEW),
        ("release.c", "-l:libdqlite.so.0", OLD),
        (&*cowsql, "-lcowsql", OLD),
        (&*cowsql, "-l:libcowsql.a", OLD),
    ] {
        let linking = ["-L", lib.to_str().expect("text"), option, "-ldl", "-lm"];
        let program = or_return!(compile(scratch.path(), &[source], library(), &linking));
        let data = tempfile::tempdir().expect("a directory");
        let mut command = Command::new(program);
        command.arg(data.path()).env("LD_LIBRARY_PATH", &lib);
        assert_eq!(command.succeeds(), expected, "{option}");
    }
}

#[test]
fn static_library_links_into_a_c_program() {
    let scratch = tempfile::tempdir().expect("a directory");
    let archive = library().join("lib/libdqlite.a").display().to_string();
    for position in ["-pie", "-no-pie"] {
        let linking = [position, &*archive, "-ldl", "-lm"];
        let program = or_return!(compile(scratch.path(), &["capi.c"], library(), &linking));
        run_in_directory(&program, &[]);
    }
}

#[test]
fn non_pie_program_finds_library_data() {
    // The linker copies them into such a program.
    let scratch = tempfile::tempdir().expect("a directory");
    let options = ["-no-pie", "-fno-pic"];
    if let Some(program) = compile_shared(scratch.path(), &["capi.c"], library(), &options) {
        run_in_directory(&program, &[]);
    }
}

#[test]
fn environment_enables_logging() {
    let scratch = tempfile::tempdir().expect("a directory");
    let program = compile_shared(scratch.path(), &["clients.c"], library(), &[]);
    let program = or_return!(program);
    // Info and above, nothing, everything.
    for (value, prints, debugs) in [("2", true, false), ("0", false, false), ("1", true, true)] {
        let data = tempfile::tempdir().expect("a directory");
        let mut command = Command::new(&program);
        command.arg(data.path()).arg("1");
        let (code, _, text) = command.env("LIBDQLITE_TRACE", value).streams();
        assert_eq!(code, Some(0), "{text}");
        assert!(
            text.lines().all(|line| line.starts_with("LIBDQLITE[")),
            "{text}"
        );
        assert_eq!(text.contains(" INFO "), prints, "{value}: {text}");
        assert_eq!(text.contains(" DEBUG "), debugs, "{value}: {text}");
    }
}

#[test]
fn cowsql_program_serves_clients_and_logs() {
    let scratch = tempfile::tempdir().expect("a directory");
    let source = for_cowsql(scratch.path(), "clients.c");
    let lib = library().join("lib");
    let linking = ["-L", lib.to_str().expect("text"), "-lcowsql"];
    let program = or_return!(compile(scratch.path(), &[&source], library(), &linking));
    let data = tempfile::tempdir().expect("a directory");
    let (code, _, text) = Command::new(program)
        .arg(data.path())
        .arg("1")
        .env("LD_LIBRARY_PATH", &lib)
        .env("LIBCOWSQL_TRACE", "2")
        .streams();
    assert_eq!(code, Some(0), "{text}");
    assert_contains!(text, " INFO ");
}

#[test]
fn documented_example_serves_clients() {
    let manual = include_str!("../../../crates/dq-capi/README.md");
    let (_, rest) = manual.split_once("```c\n").expect("it is there");
    let (text, _) = rest.split_once("```\n").expect("it ends");
    let scratch = tempfile::tempdir().expect("a directory");
    let location = scratch.path().to_str().expect("text");
    let address = dq_blackbox::free_network().expect("a network") + ".1:9001";
    let text = text
        .replace("127.0.0.1:9001", &address)
        .replace("/tmp/dq-c", location);
    let source = scratch.path().join("program.c");
    fs::write(&source, text).expect("written");
    let source = source.to_str().expect("text");
    let program = or_return!(compile_shared(scratch.path(), &[source], library(), &[]));
    let node = Command::new(program)
        .stdin(Stdio::piped())
        .stdout(Stdio::null())
        .spawn();
    let mut node = node.expect("it starts");
    let pool = Pool::connect(MemStore::new([address]), "demo").expect("it leads");
    pool.execute("CREATE TABLE note (text)", ()).expect("done");
    drop(node.stdin.take());
    assert!(node.wait().expect("it ends").success());
}
