//! Lightweight analysis of SQL before it is sent: its statements, their effect on transactions, and their parameters.
//!
//! This is not a SQL parser. Statements are classified by their first keyword, and split at the semicolons that
//! SQLite's tokenizer would see. The result for invalid SQL is unspecified.

mod parameters;
mod settings;

use dq_wire::ValueRef;
use dq_wire::sql::{self, Numbering, ScanState, Token, Tokens, Transaction};

use crate::error::Result;
use crate::params::Bindings;
pub(crate) use parameters::ParameterNames;
pub(crate) use settings::Settings;

/// The PRAGMAs whose argument says what to read. For all others, `name(value)` is the same as `name = value`.
const READING_PRAGMAS: [&str; 10] = [
    "foreign_key_check",
    "foreign_key_list",
    "index_info",
    "index_list",
    "index_xinfo",
    "integrity_check",
    "quick_check",
    "table_info",
    "table_list",
    "table_xinfo",
];

/// A SQL string with any number of statements.
#[derive(Debug, Clone, Default)]
pub(crate) struct Script<'a> {
    sql: &'a str,
    statements: Vec<Statement<'a>>,
    parameters: Numbering<'a>,
}

/// One statement of a script.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(crate) struct Statement<'a> {
    /// From its first token to its end, without the semicolon.
    pub(crate) text: &'a str,
    pub(crate) kind: Kind,
}

/// The effect of a statement, by its first keyword.
#[derive(Debug, Clone, Copy, Default, PartialEq, Eq)]
pub(crate) enum Kind {
    /// A query that does not write.
    Select,
    Begin,
    /// SAVEPOINT, which begins a transaction if none is open.
    Savepoint,
    /// RELEASE, which commits the transaction that its savepoint has begun.
    Release,
    /// COMMIT or END.
    Commit,
    /// ROLLBACK, but not ROLLBACK TO, which leaves the transaction open.
    Rollback,
    /// Any other statement.
    #[default]
    Other,
}

/// The effect of a whole script on the database and on the session's transaction.
#[derive(Debug, Clone, Copy, Default, PartialEq, Eq)]
pub(crate) struct Effect {
    /// It may change the database.
    pub(crate) writes: bool,
    /// It has more than one statement.
    pub(crate) is_several: bool,
    /// The kind of its first statement.
    pub(crate) first: Kind,
    /// A statement begins a transaction.
    pub(crate) begins: bool,
    /// A statement commits or rolls back the surrounding transaction.
    pub(crate) ends: bool,
    /// A statement commits the surrounding transaction.
    pub(crate) commits: bool,
    /// Statements follow a ROLLBACK, and so run outside of the surrounding transaction.
    pub(crate) escapes: bool,
    /// A statement releases a savepoint.
    pub(crate) releases: bool,
    /// Whether a transaction is open after the script succeeds, or `None` if the script does not change that.
    pub(crate) leaves_open: Option<bool>,
}

impl Effect {
    /// Returns whether the script may leave changes that rolling back the surrounding transaction does not undo.
    pub(crate) fn may_persist(self) -> bool {
        self.commits || self.escapes
    }
}

impl<'a> Script<'a> {
    pub(crate) fn new(sql: &'a str) -> Script<'a> {
        let mut script = Script {
            sql,
            ..Script::default()
        };
        let mut tokens = Tokens::new(sql);
        while let Some(statement) = statement(&mut tokens, &mut script.parameters) {
            script.statements.push(statement);
        }
        script
    }

    /// Returns the statements in order.
    pub(crate) fn statements(&self) -> &[Statement<'a>] {
        &self.statements
    }

    /// Returns the settings of the connection that it changes.
    pub(crate) fn settings(&self) -> Settings {
        let mut settings = Settings::default();
        (self.statements.iter()).for_each(|statement| settings.add(statement.text));
        settings
    }

    pub(crate) fn parameter_names(&self) -> ParameterNames {
        ParameterNames::new(&self.parameters)
    }

    /// Returns the 1-based line number on which a statement of this script begins.
    pub(crate) fn line_of(&self, statement: &Statement<'_>) -> usize {
        let before = statement.text.as_ptr().addr() - self.sql.as_ptr().addr();
        1 + self.sql[..before].matches('\n').count()
    }

    /// Returns the values to send, one for each parameter of each statement.
    ///
    /// # Errors
    /// The number of values is wrong, a name is missing, or a `$N` would not get the Nth positional value.
    pub(crate) fn bind<'v>(&self, given: &'v Bindings<'_>) -> Result<Vec<ValueRef<'v>>> {
        parameters::bind(
            self.parameters.texts(),
            self.parameters.misnumbered().as_deref(),
            given,
        )
    }

    /// Returns whether its values can only be given by name, because a `$N` would not get the Nth one.
    pub(crate) fn needs_names(&self) -> bool {
        self.parameters.misnumbered().is_some()
    }

    /// Returns whether this is a single query that does not write. No function of dqlite changes the database.
    pub(crate) fn is_read_only(&self) -> bool {
        matches!(self.statements[..], [statement] if statement.kind == Kind::Select)
    }

    /// Returns whether the script begins a transaction that it does not end.
    pub(crate) fn leaves_transaction_open(&self) -> bool {
        let effects = self.statements.iter().map(|it| sql::Effect::of(it.text));
        effects.fold(Transaction::None, |before, effect| effect.on(before)) != Transaction::None
    }

    /// Returns whether a statement is expected to take the write lock. EXPLAIN does not, and only SQLite knows whether a
    /// PRAGMA without a value does.
    pub(crate) fn takes_write_lock(&self) -> bool {
        self.statements.iter().any(|statement| {
            let mut words = words(statement.text);
            match words.next().as_deref() {
                Some("explain") => false,
                Some("pragma") => {
                    let name = words.next().unwrap_or_default();
                    words.next().is_some() && !READING_PRAGMAS.contains(&name.as_str())
                }
                _ => statement.kind != Kind::Select,
            }
        })
    }

    /// Returns the effect of the whole script.
    pub(crate) fn effect(&self) -> Effect {
        let kinds = || self.statements.iter().map(|statement| statement.kind);
        let begins = |kind| matches!(kind, Kind::Begin | Kind::Savepoint);
        let ends = |kind| matches!(kind, Kind::Commit | Kind::Rollback);
        Effect {
            writes: kinds().any(|kind| kind != Kind::Select),
            is_several: self.statements.len() > 1,
            first: kinds().next().unwrap_or_default(),
            begins: kinds().any(begins),
            ends: kinds().any(ends),
            commits: kinds().any(|kind| kind == Kind::Commit),
            escapes: kinds().rev().skip(1).any(|kind| kind == Kind::Rollback),
            releases: kinds().any(|kind| kind == Kind::Release),
            leaves_open: kinds()
                .rfind(|kind| begins(*kind) || ends(*kind))
                .map(begins),
        }
    }
}

/// Returns a PRAGMA's name in lower case and without its schema prefix, or `None` for other statements.
pub(crate) fn pragma(statement: &str) -> Option<String> {
    let mut words = words(statement);
    (words.next()? == "pragma").then(|| words.next().unwrap_or_default())
}

/// Returns whether a statement turns foreign keys on or off, which SQLite ignores in a transaction.
pub(crate) fn sets_foreign_keys(statement: &str) -> bool {
    pragma(statement).as_deref() == Some("foreign_keys") && words(statement).nth(2).is_some()
}

/// Returns a statement's tokens in lower case, with names unquoted and unqualified.
pub(crate) fn words(statement: &str) -> impl Iterator<Item = String> {
    let mut tokens = Tokens::new(statement);
    std::iter::from_fn(move || {
        tokens.next()?;
        let mut ahead = tokens.clone();
        if ahead.next().is_some() && ahead.text() == "." && ahead.next().is_some() {
            tokens = ahead;
        }
        let word = match tokens.text().split_at_checked(1) {
            Some(("[", name)) => name.strip_suffix(']').unwrap_or(name).to_owned(),
            Some((quote @ ("\"" | "'" | "`"), name)) => {
                let mut name = name.to_owned();
                // A name with a doubled quote is several tokens.
                while tokens.since_last()[tokens.text().len()..].starts_with(quote) {
                    tokens.next()?;
                    name.push_str(&tokens.text()[1..]);
                }
                name.strip_suffix(quote).unwrap_or(&name).to_owned()
            }
            _ => tokens.text().to_owned(),
        };
        Some(word.to_ascii_lowercase())
    })
}

/// Reads the next statement.
fn statement<'a>(tokens: &mut Tokens<'a>, parameters: &mut Numbering<'a>) -> Option<Statement<'a>> {
    let first = tokens.find(|token| *token != Token::Semicolon)?;
    let begin = tokens.since_last();
    let mut state = ScanState::Start;
    let mut next = Some(first);
    parameters.begin_statement();
    while let Some(token) = next {
        state = state.after(tokens.text());
        if state == ScanState::Start {
            break;
        }
        if let Token::Parameter(text) = token {
            parameters.add(text);
        }
        next = tokens.next();
    }
    let text = &begin[..begin.len() - tokens.since_last().len()];
    let kind = match first {
        Token::Word(_) => Kind::of(text),
        _ => Kind::Other,
    };
    Some(Statement { text, kind })
}

impl Kind {
    fn of(statement: &str) -> Kind {
        let words = Tokens::new(statement).filter_map(|token| match token {
            Token::Word(word) => Some(word),
            _ => None,
        });
        match sql::Effect::of(statement) {
            sql::Effect::Begins => Kind::Begin,
            sql::Effect::Savepoint(_) => Kind::Savepoint,
            sql::Effect::Release(_) => Kind::Release,
            sql::Effect::Commits => Kind::Commit,
            sql::Effect::RollsBack => Kind::Rollback,
            sql::Effect::None if sql::is_select(words) => Kind::Select,
            sql::Effect::None | sql::Effect::RollsBackTo(_) => Kind::Other,
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn statement_count_matches_sqlite() {
        for (sql, count) in [
            ("", 0),
            (" ; -- nothing\n;", 0),
            ("SELECT 1", 1),
            ("SELECT ';x' ; ; /* x */\n", 1),
            ("SELECT 1; SELECT 2", 2),
            (
                "CREATE TEMP TRIGGER t AFTER INSERT ON u BEGIN SELECT 1; SELECT CASE 1 WHEN 1 THEN 2 END; END; SELECT 1",
                2,
            ),
            ("CREATE TABLE trigger_log (a); SELECT 1", 2),
        ] {
            assert_eq!(Script::new(sql).statements().len(), count, "{sql}");
        }
    }

    #[test]
    fn read_only_requires_a_single_query() {
        for sql in [
            "-- all\n select * from t;",
            "VALUES (1)",
            "WITH a AS (SELECT :update) SELECT * FROM a",
            "WITH a (x) AS MATERIALIZED (VALUES (1)), \"b\" AS (SELECT ')') SELECT x FROM a",
            "WITH RECURSIVE n(i) AS (SELECT (1) UNION ALL SELECT i + 1 FROM n) SELECT i FROM n",
        ] {
            assert!(Script::new(sql).is_read_only(), "{sql}");
        }
        for sql in [
            "SELECT 1; DELETE FROM t",
            "WITH x AS (SELECT 1) INSERT INTO t SELECT * FROM x",
            "WITH x AS (SELECT 1), y (select) AS (SELECT 2) DELETE FROM t RETURNING a",
            "INSERT INTO t SELECT 1 RETURNING a",
            "PRAGMA optimize",
            "",
        ] {
            assert!(!Script::new(sql).is_read_only(), "{sql}");
        }
    }

    #[test]
    fn transaction_effect_follows_first_keywords() {
        let quoted = "INSERT INTO \"begin\" (begin_at) VALUES ('begin')";
        let whole = "BEGIN; INSERT INTO t VALUES (1); COMMIT";
        let trigger = "CREATE TRIGGER t AFTER INSERT ON u BEGIN SELECT 1; END";
        for (sql, begins, ends, leaves_open) in [
            (quoted, false, false, None),
            ("/* x */ Begin immediate", true, false, Some(true)),
            ("SAVEPOINT a", true, false, Some(true)),
            (" rollback;", false, true, Some(false)),
            ("ROLLBACK TRANSACTION TO a", false, false, None),
            (whole, true, true, Some(false)),
            ("END; BEGIN", true, true, Some(true)),
            (trigger, false, false, None),
        ] {
            let effect = Script::new(sql).effect();
            let got = (effect.begins, effect.ends, effect.leaves_open);
            assert_eq!(got, (begins, ends, leaves_open), "{sql}");
        }
    }

    #[test]
    fn open_transactions_are_detected() {
        for (sql, want) in [
            ("DELETE FROM t; DELETE FROM u", false),
            ("DELETE FROM t; BEGIN; SELECT 1", true),
            ("BEGIN", true),
            ("SAVEPOINT a", true),
            ("BEGIN; DELETE FROM t; END", false),
            ("SAVEPOINT a; DELETE FROM t; RELEASE SAVEPOINT \"A\"", false),
            ("SAVEPOINT a; SAVEPOINT b; DELETE FROM t; RELEASE a", false),
            ("BEGIN; DELETE FROM t", true),
            ("BEGIN; DELETE FROM t; COMMIT; BEGIN; DELETE FROM u;", true),
            ("BEGIN; SAVEPOINT a; DELETE FROM t; RELEASE a", true),
            ("SAVEPOINT a; SAVEPOINT b; DELETE FROM t; RELEASE b", true),
        ] {
            assert_eq!(Script::new(sql).leaves_transaction_open(), want, "{sql}");
        }
    }

    #[test]
    fn statements_have_their_text_and_line() {
        let sql = "\n-- a;\nSELECT ';' ;;\nCREATE TRIGGER t AFTER INSERT ON u BEGIN\n SELECT 1; END;\n\n COMMIT -- b";
        let script = Script::new(sql);
        let found: Vec<(usize, &str)> = (script.statements().iter())
            .map(|statement| (script.line_of(statement), statement.text))
            .collect();
        let want = [
            (3, "SELECT ';' "),
            (
                4,
                "CREATE TRIGGER t AFTER INSERT ON u BEGIN\n SELECT 1; END",
            ),
            (7, "COMMIT -- b"),
        ];
        assert_eq!(found, want);
    }

    #[test]
    fn words_are_unquoted() {
        let words: Vec<String> = words(r#"DROP main."A""b" [c"] 'd' größe"#).collect();
        assert_eq!(words, ["drop", "a\"b", "c\"", "d", "größe"]);
    }

    #[test]
    fn pragma_name_is_extracted() {
        for (sql, name) in [
            ("PRAGMA foreign_keys=OFF", Some("foreign_keys")),
            ("pragma main . \"Foreign_Keys\" (0)", Some("foreign_keys")),
            ("PRAGMA", Some("")),
            ("SELECT 1", None),
            ("", None),
        ] {
            assert_eq!(pragma(sql).as_deref(), name, "{sql}");
        }
    }
}
