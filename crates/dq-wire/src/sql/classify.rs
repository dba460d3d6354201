//! Classifies statements by their keywords, for what the wire protocol cannot tell a client: whether a statement may be
//! retried, and whether a transaction is open.

use super::{Lexeme, ScanState, lexemes};

/// The state of a connection's transaction.
#[derive(Debug, Clone, PartialEq, Eq)]
pub enum Transaction {
    /// Autocommit mode.
    None,
    /// Open. If a savepoint began it, this lists the savepoints, since releasing the first one commits.
    Open(Vec<String>),
    /// Ended by a failure, but the script has not reached its COMMIT or ROLLBACK yet.
    Lost,
    /// Open after a script that has failed at an unknown point, so any RELEASE may commit it.
    Releasable,
    /// It may be open, and only the server can tell.
    Unknown,
}

/// The effect of a successful statement on the transaction.
#[derive(Debug, PartialEq, Eq)]
#[expect(missing_docs, reason = "named after their statements")]
pub enum Effect {
    None,
    Begins,
    Commits,
    RollsBack,
    Savepoint(String),
    Release(String),
    RollsBackTo(String),
}

/// How a script begins and ends, as far as transactions are concerned.
#[derive(Debug, PartialEq, Eq)]
pub struct Outline {
    /// The effect of its first statement.
    pub first: Effect,
    /// It has exactly one statement.
    pub is_single: bool,
    /// It has a COMMIT or a RELEASE that commits, and no later statement begins or ends a transaction or a savepoint.
    pub ends_with_commit: bool,
    /// It ends each transaction that it begins, with BEGIN or with SAVEPOINT.
    pub is_balanced: bool,
}

impl Outline {
    /// Classifies a script.
    pub fn of(sql: &str) -> Outline {
        Outline::within(sql, &[])
    }

    /// Classifies a script that has failed with these savepoints open, of which the first has begun the transaction.
    pub fn within(sql: &str, savepoints: &[String]) -> Outline {
        let last = statements(sql)
            .map(Effect::of)
            .filter(|it| *it != Effect::None)
            .last();
        let after = statements(sql).fold(Transaction::None, |before, it| Effect::of(it).on(before));
        let mut statements = statements(sql);
        let first = statements.next();
        Outline {
            first: first.map_or(Effect::None, Effect::of),
            is_single: first.is_some() && statements.next().is_none(),
            ends_with_commit: match last {
                // If the script sets that savepoint anew, it releases the inner one.
                Some(Effect::Release(name)) => {
                    savepoints.iter().rposition(|it| *it == name) == Some(0)
                        && !self::statements(sql)
                            .any(|it| Effect::of(it) == Effect::Savepoint(name.clone()))
                }
                last => last == Some(Effect::Commits),
            },
            is_balanced: after == Transaction::None,
        }
    }
}

/// Returns the statements of a script.
pub fn statements(text: &str) -> impl Iterator<Item = &str> {
    let mut tokens = lexemes(text.as_bytes()).filter(|(lexeme, _)| !lexeme.is_blank());
    std::iter::from_fn(move || {
        let (_, mut span) = tokens.find(|(lexeme, _)| *lexeme != Lexeme::Other(b';'))?;
        let mut state = ScanState::Start.after(&text[span.clone()]);
        while state != ScanState::Start
            && let Some((_, token)) = tokens.next()
        {
            span.end = token.end;
            state = state.after(&text[token]);
        }
        Some(&text[span])
    })
}

/// What a statement does, judging by its keywords. SQLite still decides whether it has result columns.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum StatementKind {
    /// It changes nothing, so it can be retried if its response is lost.
    Query,
    /// It may change something, and has result columns.
    WriteWithRows,
    /// It has no result columns. C dqlite 1.11.1 does not accept it as a query.
    NoRows,
}

impl StatementKind {
    /// Classifies a single statement.
    pub fn of(sql: &str) -> StatementKind {
        let has = |list: &[&str]| words(sql).any(|word| is_in(list, word));
        match words(sql)
            .next()
            .unwrap_or("")
            .to_ascii_uppercase()
            .as_str()
        {
            _ if is_select(words(sql)) => StatementKind::Query,
            "EXPLAIN" => StatementKind::Query,
            "PRAGMA" => StatementKind::WriteWithRows,
            "WITH" | "INSERT" | "REPLACE" | "UPDATE" | "DELETE" if has(&["RETURNING"]) => {
                StatementKind::WriteWithRows
            }
            _ => StatementKind::NoRows,
        }
    }
}

/// Returns whether the statement with these unquoted words is a SELECT or VALUES, with or without a WITH clause.
pub fn is_select<'a>(mut words: impl Iterator<Item = &'a str>) -> bool {
    let first = words.next().unwrap_or_default();
    // Every write has one of these keywords, and SQLite accepts none of them as a name.
    let writes = |word| is_in(&["DELETE", "INTO", "UPDATE"], word);
    is_in(&["SELECT", "VALUES"], first) || is_in(&["WITH"], first) && !words.any(writes)
}

/// Returns whether a statement begins or ends a transaction.
pub fn controls_transaction(sql: &str) -> bool {
    Effect::of(sql) != Effect::None
}

/// Returns whether a statement is a BEGIN that takes neither a lock nor a snapshot.
pub fn is_deferred_begin(sql: &str) -> bool {
    let takes_lock = |mode| is_in(&["EXCLUSIVE", "IMMEDIATE"], mode);
    Effect::of(sql) == Effect::Begins && !words(sql).nth(1).is_some_and(takes_lock)
}

/// Returns a PRAGMA's name in lower case, and its argument. SQLite executes some PRAGMAs even under EXPLAIN.
pub fn pragma(sql: &str) -> Option<(String, Option<&str>)> {
    let tokens = lexemes(sql.as_bytes()).filter(|(lexeme, _)| !lexeme.is_blank());
    let mut tokens = tokens.map(|(_, span)| &sql[span]);
    let first = tokens.find(|token| !is_in(&["EXPLAIN", "QUERY", "PLAN"], token))?;
    if !first.eq_ignore_ascii_case("PRAGMA") {
        return None;
    }
    let (mut name, mut next) = (tokens.next()?, tokens.next());
    if next == Some(".") {
        (name, next) = (tokens.next()?, tokens.next());
    }
    let argument = tokens.find(|token| *token != "+");
    let argument = argument.filter(|_| matches!(next, Some("=" | "(")));
    let quotes = ['"', '\'', '`', '[', ']'];
    let argument = argument.map(|argument| argument.trim_matches(quotes));
    Some((name.trim_matches(quotes).to_ascii_lowercase(), argument))
}

impl Effect {
    /// Classifies a single statement.
    pub fn of(sql: &str) -> Effect {
        let mut words = words(sql).map(str::to_ascii_uppercase);
        let first = words.next().unwrap_or_default();
        match first.as_str() {
            "BEGIN" => Effect::Begins,
            "COMMIT" | "END" => Effect::Commits,
            "ROLLBACK" if words.all(|word| word != "TO") => Effect::RollsBack,
            "ROLLBACK" => Effect::RollsBackTo(last_name(sql)),
            "SAVEPOINT" => Effect::Savepoint(last_name(sql)),
            "RELEASE" => Effect::Release(last_name(sql)),
            _ => Effect::None,
        }
    }

    /// Returns the transaction after the statement has succeeded.
    pub fn on(self, before: Transaction) -> Transaction {
        let mut names = match (&self, before) {
            (Effect::Begins, _) => return Transaction::Open(Vec::new()),
            (Effect::Commits | Effect::RollsBack, _) => return Transaction::None,
            (Effect::Release(_), Transaction::Releasable) => return Transaction::Unknown,
            (Effect::Savepoint(_), Transaction::Unknown) => return Transaction::Releasable,
            (Effect::Savepoint(_), Transaction::None) => Vec::new(),
            (_, Transaction::Open(names)) if !names.is_empty() => names,
            (_, before) => return before,
        };
        // Names can be reused, and refer to the newest savepoint.
        let newest = |name: &String| names.iter().rposition(|other| other == name);
        match self {
            Effect::Savepoint(name) => names.push(name),
            Effect::Release(name) => names.truncate(newest(&name).unwrap_or(usize::MAX)),
            Effect::RollsBackTo(name) => {
                names.truncate(newest(&name).map_or(usize::MAX, |at| at + 1))
            }
            Effect::None | Effect::Begins | Effect::Commits | Effect::RollsBack => {}
        }
        if names.is_empty() {
            Transaction::None
        } else {
            Transaction::Open(names)
        }
    }
}

/// Returns the name at the end of a statement as SQLite compares it: without quotes, and in lower case.
fn last_name(sql: &str) -> String {
    let mut name = String::new();
    let mut before = Lexeme::Space;
    for (lexeme, span) in lexemes(sql.as_bytes()) {
        let text = &sql[span];
        match lexeme {
            Lexeme::Word => text.clone_into(&mut name),
            Lexeme::Quote(end) => {
                let inner = text[1..].strip_suffix(end).unwrap_or(&text[1..]);
                let is_doubled = before == lexeme;
                name = if is_doubled {
                    name + end + inner
                } else {
                    inner.to_owned()
                };
            }
            Lexeme::Space | Lexeme::Comment(_) | Lexeme::Other(_) => {}
        }
        before = lexeme;
    }
    name.to_ascii_lowercase()
}

/// Returns the words of SQL that are outside quotes and comments.
pub fn words(text: &str) -> impl Iterator<Item = &str> {
    let words = lexemes(text.as_bytes()).filter(|(lexeme, _)| *lexeme == Lexeme::Word);
    words.map(|(_, span)| &text[span])
}

/// Returns whether a word is in the list, ignoring case.
pub fn is_in(list: &[&str], word: &str) -> bool {
    list.iter().any(|one| one.eq_ignore_ascii_case(word))
}

/// Returns whether the first word of a statement is in the list.
pub fn begins_with(text: &str, list: &[&str]) -> bool {
    words(text).next().is_some_and(|first| is_in(list, first))
}
