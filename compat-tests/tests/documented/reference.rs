//! The options and messages of the manual are those of `dq-server`, and the README quotes the measured figures.

use std::collections::BTreeSet;
use std::fs;

use dq_blackbox::program::{Run, dq_server};
use dq_blackbox::restored;

use crate::commands::names;
use crate::pages::{README, REFERENCE, manual, pages, repository, section};

#[test]
fn the_options_of_the_reference_are_those_of_the_program() {
    let printed = dq_server(["manual", "--options"]).succeeds();
    assert!(
        printed == pages()[&repository().join("docs/OPTIONS.md")],
        "run `dq-server manual --options > docs/OPTIONS.md`"
    );

    // Other pages name no option that `dq-server` does not have.
    let words = |text: &str| -> BTreeSet<String> {
        text.split(|c: char| !(c.is_ascii_alphanumeric() || c == '-'))
            .filter(|word| word.len() > 3 && word.starts_with("--") && !word.ends_with('-'))
            .map(str::to_owned)
            .collect()
    };
    let mut known = words(&printed);
    known.extend(words(section(REFERENCE, "Shell")));
    let others = "--api --cacert --cert --cflags --data-urlencode --db --decompress --decrypt --delete --eh-frame-hdr --features --git --help --key --libs --nodes --now \
                  --cgroups --name --network --open --quiet --release --rm --rqlite --strip-components --system-sqlite --target --update --work-path \
                  --connections --nodelay --only --quick --test-threads --workloads";
    known.extend(words(others));
    let of_containers = words(
        "--cap-add --delete-emptydir-data --detach --device --for --format --from --from-file --ignore-daemonsets --reuse-values \
         --set --stop-timeout --timeout --volumes --wait-for-jobs",
    );
    for (path, page) in pages() {
        if path.starts_with(repository().join("docs")) && !path.ends_with("TESTING.md") {
            let mut unknown = &words(&page) - &known;
            if path.ends_with("CONTAINERS.md") {
                unknown = &unknown - &of_containers;
            }
            assert!(unknown.is_empty(), "{}: {unknown:?}", path.display());
        }
    }
}

#[test]
fn the_figures_of_the_readme_are_the_measured_ones() {
    // Not every table separates thousands.
    let measured = include_str!("../../../docs/PERFORMANCE.md").replace(',', "");
    let cells = section(README, "Performance").split("| ").skip(1);
    let figures = cells.filter(|cell| cell.starts_with(|c: char| c.is_ascii_digit()));
    let figures: Vec<&str> = figures.filter_map(|cell| cell.split(' ').next()).collect();
    assert!(figures.len() >= 8, "{figures:?}");
    for figure in figures {
        let is_measured = measured.contains(&format!("| {} ", figure.replace(',', "")));
        assert!(
            is_measured,
            "README.md: {figure} is in no table of docs/PERFORMANCE.md"
        );
    }
}

/// Returns the sources of the crates in one text, with each literal on one line.
fn sources() -> String {
    let files = restored::files(&repository().join("crates")).into_values();
    let files = files.filter(|path| path.extension() == Some("rs".as_ref()));
    let read = |path| fs::read_to_string(path).expect("it can be read");
    let text: String = files.map(read).collect();
    let mut lines = text.split("\\\n");
    let first = lines.next().unwrap_or_default().to_owned();
    lines.fold(first, |text, line| text + line.trim_start())
}

#[test]
fn the_explained_messages_are_in_the_source() {
    let sources = sources();
    let messages = section(
        include_str!("../../../proto-spec/operations.md"),
        "Messages",
    );
    let rows = messages.lines().filter(|line| line.starts_with("| `"));
    let mut count = 0;
    for row in rows {
        let message = row.split(" | ").next().unwrap_or_default();
        for part in message.split('`').skip(1).step_by(2) {
            for words in part.split('…').map(str::trim) {
                // A short word proves nothing; and this text is the operating system's.
                if words.len() < 4 || words == "No space left on device" {
                    continue;
                }
                assert!(sources.contains(words), "{words:?} of {part:?}");
                count += 1;
            }
        }
    }
    assert!(count > 15, "{count}");
}

#[test]
fn commands_that_the_manual_names_have_the_named_options() {
    let names: BTreeSet<String> = manual().iter().flat_map(|text| names(text)).collect();
    assert!(names.len() > 20, "{names:?}");
    for name in &names {
        let words = name.split(' ').skip(1);
        let (options, command): (Vec<&str>, Vec<&str>) =
            words.partition(|word| word.starts_with('-'));
        let help = dq_server(["help"]).args(command).succeeds();
        let is_listed = |option: &&str| help.split_whitespace().any(|word| word == *option);
        assert!(options.iter().all(is_listed), "{name}");
    }
}
