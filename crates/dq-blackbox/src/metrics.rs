//! Reads dq's metrics. The parser is strict, so every test that reads one also checks Prometheus's text format.

use std::collections::BTreeMap;
use std::thread;
use std::time::Duration;

use crate::assert_contains;
use crate::http::{Response, get};

/// Values by their name and labels, such as `dq_waiting{for="thread"}`.
pub type Samples = BTreeMap<String, f64>;

/// Fetches one sample that is a whole number. Panics if there is none of this name.
#[track_caller]
pub fn metric(address: &str, name: &str) -> u64 {
    *scrape(address).get(name).expect(name) as u64
}

/// Fetches all samples over HTTP.
#[track_caller]
pub fn scrape(address: &str) -> Samples {
    parse(&text(address))
}

/// Fetches metrics that were collected after this call began, so that they count all that the test has done.
#[track_caller]
pub fn text(address: &str) -> String {
    // The node may be collecting older values at this moment, and responds with them for 10 ms after that has ended.
    get(address, "/metrics");
    thread::sleep(Duration::from_millis(10));
    let Response { status, head, body } = get(address, "/metrics");
    assert_eq!(status, 200, "{head}");
    assert_contains!(head, "text/plain; version=0.0.4");
    body
}

/// Returns the samples in a text. Panics if it is malformed.
pub fn parse(text: &str) -> Samples {
    let (mut families, mut samples) = (BTreeMap::new(), BTreeMap::new());
    let mut family = String::new();
    for line in text.lines() {
        let words: Vec<&str> = line.splitn(4, ' ').collect();
        match words[..] {
            ["#", "HELP", name, help] => {
                assert!(!help.is_empty() && !families.contains_key(name), "{line}");
                family = name.to_owned();
            }
            ["#", "TYPE", name, kind] => {
                assert_eq!(name, family, "right behind its help");
                assert!(["gauge", "counter", "histogram"].contains(&kind), "{line}");
                families.insert(family.clone(), kind.to_owned());
            }
            _ => {
                let (key, value) = line.rsplit_once(' ').expect("a name and a value");
                let value: f64 = value.parse().expect("a number");
                let name = key.split('{').next().expect("a name");
                let labels = &key[name.len()..];
                assert!(labels.is_empty() || labels.starts_with('{') && labels.ends_with('}'));
                let of = match families[&family].as_str() {
                    "histogram" => ["_bucket", "_sum", "_count"]
                        .iter()
                        .find_map(|part| name.strip_suffix(part))
                        .expect("part of a histogram"),
                    _ => name,
                };
                assert_eq!(of, family, "below its own head");
                assert!(
                    samples.insert(key.to_owned(), value).is_none(),
                    "twice: {line}"
                );
            }
        }
    }
    for (name, kind) in &families {
        assert_eq!(kind == "counter", name.ends_with("_total"), "{name}");
    }
    samples
}
