//! Parses the arguments of dot-commands.

use super::ShellError;
use super::commands::wrong;

/// Splits a command into words. Quoted words may contain spaces. A backslash begins an escape such as `\t`, except in
/// single quotes.
pub(super) fn split(line: &str) -> Result<Vec<String>, ShellError> {
    let mut words = Vec::new();
    let mut rest = line.trim();
    while let Some(first) = rest.chars().next() {
        let (word, behind) = match first {
            '\'' => rest[1..].split_once(first).ok_or_else(|| open(rest))?,
            '"' => {
                let end = closing_quote(rest).ok_or_else(|| open(rest))?;
                (&rest[1..end], &rest[end + 1..])
            }
            _ => rest.split_once(char::is_whitespace).unwrap_or((rest, "")),
        };
        words.push(match first {
            '\'' => word.to_owned(),
            _ => resolve(word),
        });
        rest = behind.trim_start();
    }
    Ok(words)
}

fn open(rest: &str) -> ShellError {
    wrong(format!("{rest}: the quote is not closed"))
}

/// Returns the offset of the quote that closes the first one.
fn closing_quote(text: &str) -> Option<usize> {
    let mut escaped = false;
    let found = text.char_indices().skip(1).find(|(_, c)| {
        let is_end = *c == '"' && !escaped;
        escaped = *c == '\\' && !escaped;
        is_end
    });
    found.map(|(at, _)| at)
}

/// Resolves C-style escapes.
fn resolve(word: &str) -> String {
    let mut text = String::with_capacity(word.len());
    let mut chars = word.chars();
    while let Some(c) = chars.next() {
        if c != '\\' {
            text.push(c);
            continue;
        }
        let rest = chars.as_str();
        let is_octal = |byte: &u8| (b'0'..b'8').contains(byte);
        let digits = rest.bytes().take(3).take_while(is_octal).count();
        if let Ok(code) = u8::from_str_radix(&rest[..digits], 8) {
            text.push(char::from(code));
            chars = rest[digits..].chars();
            continue;
        }
        text.push(match chars.next() {
            Some('n') => '\n',
            Some('r') => '\r',
            Some('t') => '\t',
            Some(other) => other,
            None => '\\',
        });
    }
    text
}

pub(super) fn is_on(switch: &str) -> Result<bool, ShellError> {
    match switch.to_ascii_lowercase().as_str() {
        "on" | "yes" | "true" | "1" => Ok(true),
        "off" | "no" | "false" | "0" => Ok(false),
        _ => Err(wrong(format!("{switch} is neither on nor off"))),
    }
}

/// A command's options and its remaining arguments.
pub(super) struct Options<'a> {
    found: Vec<(&'a str, &'a str)>,
    pub(super) rest: Vec<&'a str>,
}

impl<'a> Options<'a> {
    /// Parses options, which may have one dash or two. Those marked `true` take a value.
    pub(super) fn parse(
        arguments: &[&'a str],
        known: &[(&str, bool)],
    ) -> Result<Options<'a>, ShellError> {
        let mut options = Options {
            found: Vec::new(),
            rest: Vec::new(),
        };
        let mut arguments = arguments.iter().copied();
        while let Some(argument) = arguments.next() {
            let Some(name) = argument.strip_prefix('-').filter(|name| !name.is_empty()) else {
                options.rest.push(argument);
                continue;
            };
            let name = name.strip_prefix('-').unwrap_or(name);
            let (_, has_value) = known
                .iter()
                .find(|(known, _)| *known == name)
                .ok_or_else(|| wrong(format!("no option {argument}: {}", list(known))))?;
            let value = match has_value {
                true => arguments.next(),
                false => Some(""),
            };
            let value = value.ok_or_else(|| wrong(format!("{argument} needs a value")))?;
            options.found.push((name, value));
        }
        Ok(options)
    }

    pub(super) fn has(&self, name: &str) -> bool {
        self.value(name).is_some()
    }

    pub(super) fn value(&self, name: &str) -> Option<&'a str> {
        let found = self.found.iter().rfind(|(found, _)| *found == name);
        found.map(|(_, value)| *value)
    }
}

fn list(known: &[(&str, bool)]) -> String {
    let names = known.iter().map(|(name, _)| format!("--{name}"));
    format!("the options are {}", names.collect::<Vec<_>>().join(", "))
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn arguments_support_quotes_and_escapes() {
        let words = split(" .import  'a \\t file'\t\"b\\t\\\"\" \\t \\073 c\\ ")
            .expect("quotes are closed");
        assert_eq!(words, [".import", "a \\t file", "b\t\"", "\t", ";", "c\\"]);
        assert!(split(".read 'a").is_err() && split(".read \"a\\\"").is_err());
    }

    #[test]
    fn options_mix_with_arguments() {
        let known = [("csv", false), ("skip", true)];
        let options = Options::parse(&["a", "--skip", "2", "-csv", "b"], &known).expect("known");
        assert_eq!(options.rest, ["a", "b"]);
        assert_eq!(options.value("skip"), Some("2"));
        assert!(options.has("csv") && !options.has("x"));
        assert!(Options::parse(&["--nope"], &known).is_err());
        assert!(Options::parse(&["--skip"], &known).is_err());
    }
}
