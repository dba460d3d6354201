//! Derives column names from a file's header row.

use std::collections::{HashMap, HashSet};

/// The name of an unnamed column.
const UNNAMED: &str = "?";

/// Makes names unique as `sqlite3` does: each duplicate gets its column number, with as many leading zeros as it takes
/// to avoid a clash.
pub(crate) fn unique(names: &[String]) -> Vec<String> {
    let names = names.iter().map(|name| match name.as_str() {
        "" => UNNAMED,
        name => name,
    });
    let names: Vec<&str> = names.collect();
    let mut counts: HashMap<String, usize> = HashMap::new();
    for name in &names {
        *counts.entry(name.to_ascii_lowercase()).or_default() += 1;
    }
    let is_repeated = |name: &&str| counts[&name.to_ascii_lowercase()] > 1;
    let repeated: Vec<bool> = names.iter().map(is_repeated).collect();
    let numbered = |digits: usize| -> Vec<String> {
        let named = names.iter().zip(&repeated).zip(1..);
        let named = named.map(|((name, repeated), number)| match repeated {
            true => format!("{name}_{number:0digits$}"),
            false => (*name).to_owned(),
        });
        named.collect()
    };
    // Each name can rule out at most one padding width.
    (1..=names.len() + 1)
        .map(numbered)
        .find(|names| are_unique(names))
        .unwrap_or_default()
}

fn are_unique(names: &[String]) -> bool {
    let mut seen = HashSet::new();
    names
        .iter()
        .all(|name| seen.insert(name.to_ascii_lowercase()))
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn repeated_and_missing_names_get_numbers() {
        for (names, want) in [
            ("id,name", "id,name"),
            ("id,name,name,,", "id,name_2,name_3,?_4,?_5"),
            ("a,A,a", "a_1,A_2,a_3"),
            ("a,", "a,?"),
            ("x,x_1,x", "x_01,x_1,x_03"),
            ("x,x,x_01,x_2", "x_001,x_002,x_01,x_2"),
        ] {
            let names: Vec<String> = names.split(',').map(str::to_owned).collect();
            assert_eq!(unique(&names).join(","), want);
        }
    }
}
