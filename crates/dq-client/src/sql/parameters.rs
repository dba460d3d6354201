//! Numbering a script's parameters as SQLite does, and binding values to them.
//!
//! `?` and the first use of a name in a statement get the next number, whereas `?NNN` has an explicit one. A
//! statement's parameter count is its highest number. The next statement's parameters follow.

use std::ops::Deref;

use dq_wire::ValueRef;

use crate::error::{Error, ErrorKind, Result};
use crate::params::{Bindings, bind_error, to_wire};

/// The highest supported `NNN` in `?NNN`: Debian's limit, which is above SQLite's default. The server
/// enforces its own limit.
const NUMBER_MAX: usize = 250_000;

/// The parameters of all statements in a script.
#[derive(Debug, Clone, Default)]
pub(super) struct Parameters<'a> {
    /// The first spelling of each parameter; empty for unused numbers.
    texts: Vec<&'a str>,
    /// Index of the current statement's first parameter.
    start: usize,
    /// The first `$N` that does not get the Nth positional value.
    pub(super) misnumbered: Option<&'a str>,
}

impl<'a> Parameters<'a> {
    pub(super) fn begin_statement(&mut self) {
        self.start = self.texts.len();
    }

    pub(super) fn add(&mut self, text: &'a str) {
        let current = &self.texts[self.start..];
        let index = match text.strip_prefix('?') {
            Some("") => current.len(),
            Some(number) => match number.parse::<usize>() {
                Ok(number @ 1..=NUMBER_MAX) => number - 1,
                _ => return,
            },
            None => match current.iter().position(|other| *other == text) {
                Some(_) => return,
                None => current.len(),
            },
        };
        // A script may number its parameters throughout, or anew in each statement.
        if let Some(Ok(number)) = text.strip_prefix('$').map(str::parse::<usize>)
            && ![index + 1, self.start + index + 1].contains(&number)
        {
            self.misnumbered.get_or_insert(text);
        }
        if index >= current.len() {
            self.texts.resize(self.start + index + 1, "");
        }
        let slot = &mut self.texts[self.start + index];
        if slot.is_empty() {
            *slot = text;
        }
    }

    /// See [`super::Script::bind`].
    pub(super) fn bind<'v>(&self, given: &'v Bindings<'_>) -> Result<Vec<ValueRef<'v>>> {
        bind(&self.texts, self.misnumbered, given)
    }

    pub(super) fn to_names(&self) -> ParameterNames {
        ParameterNames {
            texts: self.texts.iter().map(|&text| text.into()).collect(),
            misnumbered: self.misnumbered.map(Box::from),
        }
    }
}

/// The parameters of a script, kept for further runs of it.
pub(crate) struct ParameterNames {
    texts: Vec<Box<str>>,
    misnumbered: Option<Box<str>>,
}

impl ParameterNames {
    /// See [`super::Script::bind`].
    pub(crate) fn bind<'v>(&self, given: &'v Bindings<'_>) -> Result<Vec<ValueRef<'v>>> {
        bind(&self.texts, self.misnumbered.as_deref(), given)
    }
}

fn bind<'v>(
    texts: &[impl Deref<Target = str>],
    misnumbered: Option<&str>,
    given: &'v Bindings<'_>,
) -> Result<Vec<ValueRef<'v>>> {
    match given {
        Bindings::Ordered(values) => {
            if let Some(name) = misnumbered {
                let number = &name[1..];
                return Err(type_error(format!(
                    "{name} would not get value {number}, because SQLite numbers such parameters in the order in which \
                     they appear: write ?{number} instead, and ?N for every other $N"
                )));
            }
            let (count, given) = (texts.len(), values.len());
            if count != given {
                let s = if count == 1 { "" } else { "s" };
                return Err(type_error(format!(
                    "{count} parameter{s} in the SQL, {given} given"
                )));
            }
            to_wire(values)
        }
        Bindings::Named(values) => {
            let unknown = |name: &&str| !texts.iter().any(|text| is_named(text, name));
            if let Some(name) = values.iter().map(|(name, _)| *name).find(unknown) {
                return Err(type_error(format!("no parameter {name} in the SQL")));
            }
            let value = |text: &str| {
                if text.is_empty() {
                    // The number is not used in the statement.
                    return Ok(ValueRef::Null);
                }
                let (name, value) = values
                    .iter()
                    .find(|(name, _)| is_named(text, name))
                    .ok_or_else(|| type_error(format!("no value for parameter {text}")))?;
                value.to_wire().map_err(|error| bind_error(name, &error))
            };
            texts.iter().map(|text| value(text)).collect()
        }
    }
}

/// Returns whether `name` is the parameter's name, with or without its first character.
fn is_named(text: &str, name: &str) -> bool {
    text == name || (!text.starts_with('?') && text.get(1..) == Some(name))
}

fn type_error(message: String) -> Error {
    Error::new(ErrorKind::Type, message)
}

#[cfg(test)]
mod tests {
    use crate::error::{ErrorKind, Outcome};
    use crate::sql::Script;
    use crate::{Params, ToValue, Value, named};

    #[track_caller]
    fn bound(sql: &str, params: impl Params) -> Result<Vec<i64>, String> {
        let bindings = params.bindings().expect("they can be sent");
        let script = Script::new(sql);
        let values = script.bind(&bindings).map_err(|error| {
            assert_eq!(
                (error.kind(), error.outcome()),
                (ErrorKind::Type, Outcome::NotDone)
            );
            error.message().to_owned()
        })?;
        let number = |value: &dq_wire::ValueRef<'_>| match value {
            dq_wire::ValueRef::Integer(n) => *n,
            _ => 0,
        };
        Ok(values.iter().map(number).collect())
    }

    #[test]
    fn value_count_must_match_parameters() {
        for (sql, count) in [
            ("SELECT '?', \":a\" -- ?", 0),
            ("SELECT ?, ?", 2),
            ("SELECT ?3, ?", 4),
            ("SELECT :a, :a, @a, $a", 3),
            ("SELECT :a, ?1, ?", 2),
            ("SELECT ?, ?; SELECT ?1; SELECT :a, :a", 4),
        ] {
            let values: Vec<i64> = (1..=count).collect();
            assert_eq!(bound(sql, &values), Ok(values.clone()), "{sql}");
            let more = [&values[..], &[0]].concat();
            let want = format!("{count} parameters in the SQL, {} given", count + 1);
            assert_eq!(bound(sql, more), Err(want), "{sql}");
        }
        let one = bound("SELECT ?", ());
        assert_eq!(one, Err("1 parameter in the SQL, 0 given".to_owned()));
        assert_eq!(bound("SELECT ?99999999999999999999, ?0", ()), Ok(vec![]));
    }

    #[test]
    fn dollar_numbers_out_of_order_are_refused() {
        for (sql, want) in [
            ("SELECT $2, $1", Some("$2")),
            ("SELECT $1, $3", Some("$3")),
            ("SELECT ?, $1", Some("$1")),
            ("SELECT $1, $2, $1", None),
            ("SELECT $1; SELECT $1", None),
            ("SELECT $1; SELECT $2", None),
            ("SELECT ?2, ?1, '$9'", None),
        ] {
            let found = bound(sql, (1, 2)).map_err(|message| message[..2].to_owned());
            let want = want.map_or(Ok(vec![1, 2]), |name| Err(name.to_owned()));
            assert_eq!(found, want, "{sql}");
        }
    }

    #[test]
    fn named_takes_raw_identifiers() {
        let r#type = 1;
        assert_eq!(
            bound("SELECT :type, :in", named! { r#type, r#in: 2 }),
            Ok(vec![1, 2])
        );
    }

    #[test]
    fn named_value_binds_every_occurrence() {
        let (a, b) = (1, 2);
        let sql = "SELECT :b, @a, :b; SELECT ?3, $a";
        let want = Err("no value for parameter ?3".to_owned());
        assert_eq!(bound(sql, named! { a, b }), want);
        assert_eq!(
            bound("SELECT :b, @a, :b; SELECT $a", named! { a, b }),
            Ok(vec![2, 1, 1])
        );
        let with_prefix: [(&str, &(dyn ToValue + Sync)); 1] = [(":a", &Value::Integer(7))];
        assert_eq!(bound("SELECT :a", crate::Named(&with_prefix)), Ok(vec![7]));
        let other = bound("SELECT @a", crate::Named(&with_prefix));
        assert_eq!(other, Err("no parameter :a in the SQL".to_owned()));
        let missing = bound("SELECT :a, :c", named! { a });
        assert_eq!(missing, Err("no value for parameter :c".to_owned()));
        assert_eq!(bound("SELECT 1", named! {}), Ok(vec![]));
    }
}
