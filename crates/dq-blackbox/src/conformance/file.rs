//! Case files: paragraphs that consist of commands, `----`, and the recorded responses.

use std::fmt;

use super::Result;

/// Returns whether a server name in a case matches `server`. The name `c` matches every version of C dqlite, and
/// `c<1.18.8` those before that one.
pub fn covers(name: &str, server: &str) -> bool {
    let Some(version) = server.strip_prefix("c-") else {
        return name == server;
    };
    // Debian may append something, as in 1.18.8+ds.
    let numbers = |version: &str| {
        let parts = version.split(|c: char| !c.is_ascii_digit());
        Vec::from_iter(parts.map_while(|part| part.parse::<u32>().ok()))
    };
    match name.strip_prefix("c<") {
        Some(limit) => numbers(version) < numbers(limit),
        None => name == server || name == "c",
    }
}

/// A case file. Displaying it reproduces the source, with any newly recorded responses.
#[derive(Debug)]
pub struct File {
    /// The first paragraph.
    comment: String,
    pub cases: Vec<Case>,
}

/// The paragraphs from one `case` line to the next.
#[derive(Debug)]
pub struct Case {
    /// A number, with a letter where a number has several cases: `44`, `91b`.
    pub id: String,
    pub(super) blocks: Vec<Block>,
}

/// A paragraph.
#[derive(Debug)]
pub(super) struct Block {
    /// Its first line, as `file:line`.
    pub(super) location: String,
    pub(super) commands: String,
    /// Server names and their responses. The first has no name and is the default for all other servers.
    responses: Vec<(String, String)>,
}

impl File {
    /// # Errors
    /// A paragraph belongs to no case or has no response.
    pub fn parse(name: &str, source: &str) -> Result<File> {
        let mut paragraphs = source.trim_end().split("\n\n");
        let comment = paragraphs.next().unwrap_or_default().to_owned();
        if !comment.lines().all(|line| line.starts_with('#')) {
            return Err(format!("{name}:1: a file begins with a comment").into());
        }
        let (mut cases, mut line) = (Vec::new(), comment.lines().count() + 2);
        for paragraph in paragraphs {
            let location = format!("{name}:{line}");
            line += paragraph.lines().count() + 1;
            if let Some(title) = paragraph.trim_start().strip_prefix("case ") {
                let id = title.split(' ').next().unwrap_or_default().to_owned();
                let blocks = Vec::new();
                cases.push(Case { id, blocks });
            }
            let mut sections = paragraph.split("\n----");
            let commands = sections.next().unwrap_or_default().to_owned();
            let responses =
                sections.map(|section| section.split_once('\n').unwrap_or((section, "")));
            let own =
                |(server, response): (&str, &str)| (server.trim().to_owned(), response.to_owned());
            let responses: Vec<_> = responses.map(own).collect();
            let has_response = responses.first().is_some_and(|first| first.0.is_empty());
            let Some(case) = cases.last_mut().filter(|_| has_response) else {
                return Err(format!("{location}: `case` or `----` is missing").into());
            };
            case.blocks.push(Block {
                location,
                commands,
                responses,
            });
        }
        Ok(File { comment, cases })
    }
}

impl fmt::Display for File {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        writeln!(f, "{}", self.comment)?;
        for block in self.cases.iter().flat_map(|case| &case.blocks) {
            writeln!(f, "\n{}", block.commands)?;
            for (server, response) in &block.responses {
                writeln!(f, "{}", format!("---- {server}").trim_end())?;
                response
                    .lines()
                    .try_for_each(|line| writeln!(f, "{line}"))?;
            }
        }
        Ok(())
    }
}

impl Block {
    /// Returns the recorded response of a server.
    pub(super) fn response(&self, server: &str) -> &str {
        let own = self
            .responses
            .iter()
            .rfind(|(name, _)| covers(name, server));
        &own.unwrap_or(&self.responses[0]).1
    }

    /// Records a server's response. dq's becomes the default; others are stored only if they differ.
    pub(super) fn record(&mut self, server: &str, response: String) {
        self.responses.retain(|(name, _)| name != server);
        if server == "dq" {
            self.responses[0].1 = response;
        } else if self.response(server) != response {
            self.responses.push((server.to_owned(), response));
        }
    }
}

#[test]
fn versions_are_compared_as_numbers() {
    for (server, is_older) in [
        ("c-1.9.0", true),
        ("c-1.18.7", true),
        ("c-1.18.8+ds", false),
        ("c-1.18.10", false),
        ("dq", false),
    ] {
        assert_eq!(covers("c<1.18.8", server), is_older, "{server}");
    }
}

#[test]
fn record_keeps_only_responses_that_differ() {
    let source = "# c\n\ncase 1 t\nLEADER\n----\n";
    let mut file = File::parse("f", source).expect("it is a case");
    let mut record = |server, response: &str| {
        file.cases[0].blocks[0].record(server, response.to_owned());
        file.to_string().replace(source, "")
    };
    assert_eq!(record("dq", "a\nb"), "a\nb\n");
    assert_eq!(record("c-1", "c"), "a\nb\n---- c-1\nc\n");
    assert_eq!(record("c-1", "a\nb"), "a\nb\n");
    assert!(File::parse("f", "# c\n\ncase 1 t\nLEADER\n").is_err());
}
