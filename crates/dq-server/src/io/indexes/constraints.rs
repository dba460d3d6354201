//! Turns a table's UNIQUE constraints into indexes, and back.
//!
//! The index of a constraint cannot be dropped, and SQLite stops at its first match. So while it has [duplicates](super::duplicates),
//! it has to be an index of its own. That takes an edit of `sqlite_schema`. Each constraint's text is kept
//! as the name of an empty constraint, which is valid both for a column and for a table.

use std::ops::Range;

use dq_wire::sql::{Token, Tokens};

use super::session::{Failure, Session, literal, quoted};

/// Begins the name that holds a constraint's text.
const KEPT: &str = "dq:";

/// Precedes the name that SQLite has given to the constraint's index.
const PREFIX: &str = "dq_";

/// Makes each UNIQUE constraint of a table a unique index.
pub(super) fn to_indexes(session: &mut Session, table: &str) -> Result<(), Failure> {
    let (name, definition) = (literal(table), definition(session, table)?);
    let has_collations = definition.to_ascii_uppercase().contains("COLLATE");
    let indexes = session.query(&format!(
        r#"SELECT i.name, (SELECT group_concat(printf('"%w"', name) || iif({has_collations}, printf(' COLLATE "%w"', coll), '')
            || iif(desc, ' DESC', ''), ', ') FROM pragma_index_xinfo(i.name) WHERE key)
        FROM pragma_index_list({name}) i WHERE origin = 'u'"#
    ))?;
    let mut script = String::new();
    for [index, columns] in &indexes {
        let new = format!("{PREFIX}{index}");
        let sql = format!(
            "CREATE UNIQUE INDEX {} ON {} ({columns})",
            quoted(&new),
            quoted(table)
        );
        script += &rename(&literal(index), &new, &literal(&sql));
    }
    // SQLite numbers the indexes of constraints, and only that of the primary key is left.
    script += &rename(
        &primary_key(table),
        &format!("sqlite_autoindex_{table}_1"),
        "NULL",
    );
    edit(session, table, &hide(&definition), &script)?;
    // In a table without rowid, a constraint's index ignores the DESC of the primary key, and an ordinary one does not.
    for [index, _] in indexes {
        match session.execute(&format!(
            "REINDEX main.{}",
            quoted(&format!("{PREFIX}{index}"))
        )) {
            // The caller deals with these.
            Err(error) if error.is_duplicate() || error.is_about_the_statement() => {}
            rebuilt => rebuilt?,
        }
    }
    Ok(())
}

/// Undoes [`to_indexes`], once all of those indexes are unique.
pub(super) fn from_indexes(session: &mut Session, table: &str) -> Result<(), Failure> {
    let (name, definition) = (literal(table), definition(session, table)?);
    let indexes = session.query(&format!(
        "SELECT name, \"unique\" FROM pragma_index_list({name}) WHERE name GLOB '{PREFIX}sqlite_autoindex_*'"
    ))?;
    if indexes.is_empty() || indexes.iter().any(|[_, is_unique]| is_unique == "0") {
        return Ok(());
    }
    let numbered = |number: &str| format!("sqlite_autoindex_{table}_{number}");
    let numbers = Vec::from_iter(indexes.iter().filter_map(|[it, _]| it.rsplit('_').next()));
    let free = (1_u32..)
        .map(|it| it.to_string())
        .find(|it| !numbers.contains(&&**it));
    let mut script = rename(
        &primary_key(table),
        &numbered(&free.unwrap_or_default()),
        "NULL",
    );
    for ([index, _], number) in indexes.iter().zip(&numbers) {
        script += &rename(&literal(index), &numbered(number), "NULL");
    }
    session.transaction(|session| {
        // This tells other connections to read the schema again.
        session.execute("CREATE VIEW dq_constraints AS SELECT 1; DROP VIEW dq_constraints")?;
        edit(session, table, &reveal(&definition), &script)?;
        let missing = format!(
            "SELECT name FROM pragma_index_list({name}) WHERE origin = 'u' AND name NOT IN (SELECT name FROM sqlite_schema)"
        );
        if let Some([index]) = session.query(&missing)?.pop() {
            return Err(std::io::Error::other(format!("{index} has been dropped")).into());
        }
        let constraints = numbers.iter().map(|it| format!("REINDEX main.{};", quoted(&numbered(it))));
        session.execute(&String::from_iter(constraints))
    })
}

fn definition(session: &mut Session, table: &str) -> Result<String, Failure> {
    let query = format!(
        "SELECT sql FROM sqlite_schema WHERE type = 'table' AND name = {}",
        literal(table)
    );
    Ok(session.query::<1>(&query)?.concat().concat())
}

/// Returns an expression for the name of the only index of this table that has no definition.
fn primary_key(table: &str) -> String {
    format!(
        "(SELECT name FROM sqlite_schema WHERE tbl_name = {} AND sql IS NULL)",
        literal(table)
    )
}

/// `old` and `sql` are expressions.
fn rename(old: &str, new: &str, sql: &str) -> String {
    format!(
        "UPDATE sqlite_schema SET name = {}, sql = {sql} WHERE type = 'index' AND name = {old};",
        literal(new)
    )
}

fn edit(session: &mut Session, table: &str, definition: &str, script: &str) -> Result<(), Failure> {
    let (table, definition) = (literal(table), literal(definition));
    session.execute("PRAGMA writable_schema = ON")?;
    let edited = session.execute(&format!(
        "{script} UPDATE sqlite_schema SET sql = {definition} WHERE type = 'table' AND name = {table}"
    ));
    edited.and(session.execute("PRAGMA writable_schema = RESET"))
}

/// Returns each token of a definition, with its place.
fn tokens(sql: &str) -> Vec<(Token<'_>, Range<usize>)> {
    let (mut tokens, mut found) = (Tokens::new(sql), Vec::new());
    while let Some(token) = tokens.next() {
        let start = sql.len() - tokens.since_last().len();
        let end = start + tokens.text().len();
        match found.last_mut() {
            // A doubled quote ends one token, and begins another.
            Some((_, Range { end: last, .. }))
                if sql[..start].ends_with('"') && tokens.text().starts_with('"') =>
            {
                *last = end
            }
            _ => found.push((token, start..end)),
        }
    }
    found
}

/// Replaces each `UNIQUE [(COLUMNS)] [ON CONFLICT ACTION]`. The word is reserved, and has no other use in a table.
fn hide(sql: &str) -> String {
    let (tokens, mut result) = (tokens(sql), sql.to_owned());
    let is = |at: usize, word| {
        tokens
            .get(at)
            .is_some_and(|(_, it)| sql[it.clone()].eq_ignore_ascii_case(word))
    };
    for first in (0..tokens.len()).rev().filter(|at| is(*at, "UNIQUE")) {
        let (mut last, mut depth) = (first, 0);
        while last + 1 < tokens.len() && (depth > 0 || last == first && is(last + 1, "(")) {
            last += 1;
            depth += i32::from(tokens[last].0 == Token::Open)
                - i32::from(tokens[last].0 == Token::Close);
        }
        if is(last + 1, "ON") && is(last + 2, "CONFLICT") && last + 3 < tokens.len() {
            last += 3;
        }
        let range = tokens[first].1.start..tokens[last].1.end;
        let name = quoted(&format!("{KEPT}{}", &sql[range.clone()]));
        result.replace_range(range, &format!("CONSTRAINT {name}"));
    }
    result
}

fn reveal(sql: &str) -> String {
    let mut result = sql.to_owned();
    for pair in tokens(sql).windows(2).rev() {
        let (keyword, name) = (pair[0].1.clone(), pair[1].1.clone());
        let kept = sql[name.clone()]
            .strip_prefix('"')
            .and_then(|it| it.strip_prefix(KEPT)?.strip_suffix('"'));
        if let Some(text) = kept.filter(|_| &sql[keyword.clone()] == "CONSTRAINT") {
            result.replace_range(keyword.start..name.end, &text.replace("\"\"", "\""));
        }
    }
    result
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn constraints_are_hidden_and_come_back_as_they_were() {
        let sql = r#"CREATE TABLE t ("unique" unique ON CONFLICT IGNORE, b DEFAULT 'UNIQUE', CONSTRAINT c UNIQUE ("b", (b)) /**/)"#;
        let hidden = r#"CREATE TABLE t ("unique" CONSTRAINT "dq:unique ON CONFLICT IGNORE", b DEFAULT 'UNIQUE', CONSTRAINT c CONSTRAINT "dq:UNIQUE (""b"", (b))" /**/)"#;
        assert_eq!(hide(sql), hidden);
        assert_eq!(reveal(hidden), sql);
    }
}
