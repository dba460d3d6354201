//! Binds values to a script's parameters.

use std::ops::Deref;

use dq_wire::ValueRef;
use dq_wire::sql::Numbering;

use crate::error::{Error, ErrorKind, Result};
use crate::params::{Bindings, bind_error, to_wire};

/// The parameters of a script, kept for further runs of it.
pub(crate) struct ParameterNames {
    texts: Vec<Box<str>>,
    misnumbered: Option<String>,
}

impl ParameterNames {
    pub(super) fn new(numbering: &Numbering<'_>) -> ParameterNames {
        ParameterNames {
            texts: numbering.texts().iter().map(|&text| text.into()).collect(),
            misnumbered: numbering.misnumbered(),
        }
    }

    /// See [`super::Script::bind`].
    pub(crate) fn bind<'v>(&self, given: &'v Bindings<'_>) -> Result<Vec<ValueRef<'v>>> {
        bind(&self.texts, self.misnumbered.as_deref(), given)
    }
}

/// See [`super::Script::bind`].
pub(super) fn bind<'v>(
    texts: &[impl Deref<Target = str>],
    misnumbered: Option<&str>,
    given: &'v Bindings<'_>,
) -> Result<Vec<ValueRef<'v>>> {
    match given {
        Bindings::Ordered(values) => {
            if let Some(why) = misnumbered {
                return Err(type_error(why.to_owned()));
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
