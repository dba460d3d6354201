//! The cases of `conformance/*.txt`, against C dqlite and dq: see `conformance/README.md`.

use std::collections::BTreeSet;
use std::path::{Path, PathBuf};
use std::sync::Mutex;
use std::time::Instant;
use std::{env, fs, thread};

use dq_blackbox::conformance::{Case, File, PROXY, Runner};
use dq_blackbox::directory::names;
use dq_blackbox::needs;
use dq_blackbox::servers::Kind;

/// Cases that run at the same time on each kind of server: most of them wait for timers.
const AT_ONCE: usize = 4;

/// The cases that a proxy answers differently, or that do not apply to it, with the reason.
const NOT_THROUGH_PROXY: [(&str, &str); 6] = [
    ("20b,29b,48,126b,217", "they ask a follower"),
    ("55,222-233", "a proxy refuses changes to the members"),
    (
        "220-221,234-240",
        "they ask other nodes, or expect the errors of a failover, which a proxy hides",
    ),
    ("188b", "it is only about C dqlite"),
    (
        "194",
        "each client has its own thread in a proxy, so a response to one does not show that another's write has arrived",
    ),
    ("241", "a proxy does not take Raft's connections"),
];

fn files() -> Vec<(PathBuf, File)> {
    let dir = Path::new(env!("CARGO_MANIFEST_DIR")).join("conformance");
    let paths = names(&dir).into_iter().map(|name| dir.join(name));
    let paths = paths.filter(|path| path.extension() == Some("txt".as_ref()));
    let read = |path: PathBuf| {
        let source = fs::read_to_string(&path).expect("it is text");
        let file = File::parse(&path.to_string_lossy(), &source);
        (path, file.unwrap_or_else(|error| panic!("{error}")))
    };
    paths.map(read).collect()
}

fn number(id: &str) -> u32 {
    let digits = id.trim_end_matches(char::is_alphabetic);
    digits.parse().expect("a case has a number")
}

/// Returns whether a case is in a list such as `7,20b,30-39`.
fn is_in(list: &str, case: &Case) -> bool {
    let selects = |part: &str| match part.split_once('-') {
        Some((first, last)) => (number(first)..=number(last)).contains(&number(&case.id)),
        None => part == case.id || part == number(&case.id).to_string(),
    };
    list.split(',').any(selects)
}

fn is_selected(case: &Case, server: &str) -> bool {
    let differs = |(list, _): &(&str, &str)| is_in(list, case);
    env::var("DQ_CASES").map_or(true, |list| is_in(&list, case))
        && !(server == PROXY && NOT_THROUGH_PROXY.iter().any(differs))
}

fn run_all(kind: Kind, server: &str) {
    needs!(kind);
    let rewrite = env::var("DQ_REWRITE").is_ok_and(|name| name == server);
    let mut files = files();
    let cases = files.iter_mut().flat_map(|(_, file)| &mut file.cases);
    let cases = Mutex::new(cases.filter(|case| is_selected(case, server)));
    let next = || cases.lock().expect("no thread panics with it").next();
    let work = || {
        let (mut runner, mut failures) = (Runner::new(kind, server, rewrite), String::new());
        while let Some(case) = next() {
            let began = Instant::now();
            match runner.run(case) {
                Ok(None) => println!("{server} {}: ok in {:.2?}", case.id, began.elapsed()),
                Ok(Some(why)) => println!("{server} {}: skipped, {why}", case.id),
                Err(error) => failures += &format!("\ncase {} at {error}\n", case.id),
            }
        }
        failures
    };
    let failures = thread::scope(|scope| {
        let threads = [(); AT_ONCE].map(|()| scope.spawn(work));
        threads
            .map(|thread| thread.join().expect("no case panics"))
            .concat()
    });
    for (path, file) in files.iter().filter(|_| rewrite) {
        fs::write(path, file.to_string()).expect("the file can be written");
    }
    assert!(failures.is_empty(), "{server} differs:\n{failures}");
}

#[test]
fn case_numbers_are_unique_and_contiguous() {
    let cases: Vec<_> = files().into_iter().flat_map(|file| file.1.cases).collect();
    let ids: BTreeSet<_> = cases.iter().map(|case| &case.id).collect();
    assert_eq!(ids.len(), cases.len(), "two cases have the same id");
    let numbers: BTreeSet<_> = ids.into_iter().map(|id| number(id)).collect();
    assert_eq!(numbers, (1..=241).collect());
}

#[test]
fn c_dqlite_matches_recorded_responses() {
    run_all(Kind::C, &crate::c_target());
}

#[test]
fn dq_matches_recorded_responses() {
    run_all(Kind::Dq, "dq");
}

#[test]
fn proxy_matches_recorded_responses() {
    run_all(Kind::Dq, PROXY);
}
