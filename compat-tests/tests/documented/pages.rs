//! The pages of the manual, and their parts.

use std::collections::BTreeMap;
use std::fs;
use std::path::{Path, PathBuf};

pub(crate) const REFERENCE: &str = include_str!("../../../docs/REFERENCE.md");
pub(crate) const CLIENTS: &str = include_str!("../../../docs/CLIENTS.md");
pub(crate) const CONTAINERS: &str = include_str!("../../../docs/CONTAINERS.md");
pub(crate) const EMBEDDING: &str = include_str!("../../../docs/EMBEDDING.md");
pub(crate) const SQLITE_API: &str = include_str!("../../../docs/SQLITE-API.md");
pub(crate) const HTTP: &str = include_str!("../../../docs/HTTP.md");
pub(crate) const SECURITY: &str = include_str!("../../../docs/SECURITY.md");
pub(crate) const BACKUPS: &str = include_str!("../../../docs/BACKUPS.md");
pub(crate) const RECOVERY: &str = include_str!("../../../docs/RECOVERY.md");
pub(crate) const VOLUMES: &str = include_str!("../../../docs/VOLUMES.md");
pub(crate) const OPERATING: &str = include_str!("../../../docs/OPERATING.md");
pub(crate) const WEB: &str = include_str!("../../../docs/WEB.md");
pub(crate) const README: &str = include_str!("../../../README.md");

pub(crate) fn repository() -> PathBuf {
    let tests = Path::new(env!("CARGO_MANIFEST_DIR"));
    tests.parent().expect("it has a parent").to_owned()
}

/// Returns all pages of the repository, by their paths.
pub(crate) fn pages() -> BTreeMap<PathBuf, String> {
    let mut directories = vec![repository()];
    let mut pages = BTreeMap::new();
    while let Some(directory) = directories.pop() {
        for entry in fs::read_dir(directory).expect("it can be listed") {
            let path = entry.expect("it can be read").path();
            let name = path.file_name().unwrap_or_default().to_string_lossy();
            let is_source = !name.starts_with('.') && name != "target" && name != "node_modules";
            if path.is_dir() && is_source {
                directories.push(path);
            } else if name.ends_with(".md") {
                let text = fs::read_to_string(&path).expect("it can be read");
                pages.insert(path, text);
            }
        }
    }
    pages
}

/// Returns the texts of the manual: the pages at the root of the repository, and in docs/.
pub(crate) fn manual() -> Vec<String> {
    let directories = [repository(), repository().join("docs")];
    let is_part = |path: &Path| {
        directories
            .iter()
            .any(|directory| path.parent() == Some(directory))
    };
    let pages = pages().into_iter().filter(|(path, _)| is_part(path));
    pages.map(|(_, text)| text).collect()
}

/// Returns the section of a page that has this title.
pub(crate) fn section<'a>(page: &'a str, title: &str) -> &'a str {
    let (_, rest) = page
        .split_once(&format!("\n## {title}\n"))
        .expect("the section is there");
    rest.split("\n## ").next().unwrap_or_default()
}

/// Returns the first program in a language that a page has.
pub(crate) fn program<'a>(page: &'a str, language: &str) -> &'a str {
    let (_, rest) = page
        .split_once(&format!("```{language}\n"))
        .expect("it is there");
    rest.split_once("```\n").expect("it ends").0
}
