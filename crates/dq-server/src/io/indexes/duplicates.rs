//! A unique index that cannot be rebuilt, because this SQLite finds duplicates.
//!
//! It becomes an ordinary index, so that queries and `DELETE` work. Meanwhile, triggers fail each insert and update after
//! which the table has duplicates. A [constraint](super::constraints) first becomes an index. dq 0.11 has left it as it was, with wrong entries.
//! The triggers use only SQL that old versions of SQLite can parse, since C dqlite may lead again.

use dq_vfs::DUPLICATES_TRIGGER;
use dq_wire::sql::{Token, Tokens};

use super::session::{Failure, Session, literal, quoted};
use super::{DEFINITION, Index, constraints};

/// How SQLite stores the beginning of each kind of definition.
const UNIQUE: &str = "CREATE UNIQUE INDEX";
const ORDINARY: &str = "CREATE INDEX";

/// The trigger for deletes does nothing, but shows a later leader that there is an index to restore.
const EVENTS: [&str; 3] = ["insert", "update", "delete"];

/// How many duplicates an error names.
const NAMED_MAX: usize = 10;

fn trigger(event: &str, index: &str) -> String {
    quoted(&format!("{DUPLICATES_TRIGGER}{event}_{index}"))
}

/// Replaces a unique index with an ordinary one and the triggers. `name` describes the database.
pub(super) fn allow(session: &mut Session, name: &str, index: &Index) -> Result<(), Failure> {
    let (table, (terms, _)) = (quoted(&index.table), parse(&index.sql));
    let ordinary = index.sql.replacen(UNIQUE, ORDINARY, 1);
    session.execute(&format!(
        "DROP INDEX main.{}; {ordinary}",
        quoted(&index.name)
    ))?;
    let query = query_for_duplicates(index);
    let values = session.query::<1>(&format!("{query} LIMIT {NAMED_MAX}"))?;
    let problem = format!(
        "with this version of SQLite, the unique index {} on {table} has duplicates. Inserts and updates of that table fail \
         until you delete them",
        quoted(&index.name)
    );
    log::error!("{name}: {problem}. This query lists them: {query}");
    let message = format!(
        "UNIQUE constraint failed: {problem}: ({}) = ({}). This query lists them: {query}",
        terms.join(", "),
        values.concat().join("), (")
    );
    let refusal = format!(
        "SELECT RAISE(ABORT, {}) WHERE EXISTS ({query})",
        literal(&message)
    );
    for (event, action) in EVENTS.into_iter().zip([&refusal, &refusal, "SELECT 1"]) {
        let trigger = trigger(event, &index.name);
        session.execute(&format!(
            "CREATE TRIGGER IF NOT EXISTS {trigger} AFTER {event} ON {table} BEGIN {action}; END"
        ))?;
    }
    Ok(())
}

/// Makes each such index unique again if its duplicates are gone. Returns whether none is left.
pub(super) fn restore_uniqueness(session: &mut Session, name: &str) -> Result<bool, Failure> {
    let prefix = format!("{DUPLICATES_TRIGGER}{}_", EVENTS[0]);
    let guarded = session.query(&format!(
        "SELECT substr(t.name, {0}), t.tbl_name, {DEFINITION} FROM sqlite_schema t \
         LEFT JOIN sqlite_schema d ON d.type = 'index' AND d.name = substr(t.name, {0}) \
         WHERE t.type = 'trigger' AND t.name GLOB '{prefix}*'",
        prefix.len() + 1
    ))?;
    let mut is_done = true;
    for index in guarded
        .into_iter()
        .map(|[name, table, sql]| Index { name, table, sql })
    {
        let mut script = EVENTS
            .map(|it| format!("DROP TRIGGER IF EXISTS {};", trigger(it, &index.name)))
            .concat();
        let quoted = quoted(&index.name);
        let restoration = match index.sql.strip_prefix(ORDINARY) {
            Some(rest) => Some(format!("DROP INDEX main.{quoted}; {UNIQUE}{rest}")),
            // Otherwise the user has dropped or replaced the index.
            None => index
                .is_of_constraint()
                .then(|| format!("REINDEX main.{quoted}")),
        };
        if let Some(restoration) = restoration {
            let query = format!("{} LIMIT 1", query_for_duplicates(&index));
            if !session.query::<1>(&query)?.is_empty() {
                is_done = false;
                if index.is_of_constraint() {
                    session.transaction(|session| {
                        session.execute(&script)?;
                        super::rebuild_table(session, name, std::slice::from_ref(&index), false)
                    })?;
                }
                continue;
            }
            script += &restoration;
        }
        session.transaction(|session| session.execute(&script))?;
        if let Err(error) = constraints::from_indexes(session, &index.table) {
            log::warn!(
                "{name}: {:?} keeps unique indexes in place of its constraints: {error}",
                index.table
            );
        }
        log::info!("{name}: the index {:?} has no more duplicates", index.name);
    }
    Ok(is_done)
}

fn query_for_duplicates(index: &Index) -> String {
    let (terms, condition) = parse(&index.sql);
    let each = |write: fn(&str) -> String| Vec::from_iter(terms.iter().map(|it| write(it)));
    format!(
        "SELECT {} FROM {}{} WHERE ({}) AND {} GROUP BY {} HAVING count(*) > 1",
        each(|it| format!("substr(quote({it}), 1, 100)")).join(" || ', ' || "),
        quoted(&index.table),
        if index.is_of_constraint() {
            " NOT INDEXED"
        } else {
            ""
        },
        condition.unwrap_or("1"),
        each(|it| format!("({it}) IS NOT NULL")).join(" AND "),
        terms.join(", ")
    )
}

/// Returns the terms of an index without their order, and the condition of a partial one.
fn parse(sql: &str) -> (Vec<&str>, Option<&str>) {
    let (mut tokens, mut terms, mut depth) = (Tokens::new(sql), Vec::new(), 0);
    // It ends with a token, so that no comment swallows what is written after it.
    let mut part = None;
    let text = |part: Option<(usize, usize)>| part.map(|(start, end)| &sql[start..end]);
    tokens.find(|token| *token == Token::Open);
    while let Some(token) = tokens.next() {
        let start = sql.len() - tokens.since_last().len();
        let is = |word: &str| tokens.text().eq_ignore_ascii_case(word);
        if depth == 0 && (token == Token::Close || is(",")) {
            terms.extend(text(part.take()));
        } else if depth > 0 || !is("WHERE") && (part.is_none() || !is("ASC") && !is("DESC")) {
            depth += usize::from(token == Token::Open);
            depth -= usize::from(token == Token::Close);
            part = Some((
                part.map_or(start, |(start, _)| start),
                start + tokens.text().len(),
            ));
        }
    }
    (terms, text(part))
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn definition_is_split_into_terms_and_condition() {
        let sql = "CREATE INDEX \"a(\" ON t (round(x, 2) DESC, desc, y||')' COLLATE nocase asc -- ,\n) WHERE z IN (1, 2) -- end";
        let terms = vec!["round(x, 2)", "desc", "y||')' COLLATE nocase"];
        assert_eq!(parse(sql), (terms, Some("z IN (1, 2)")));
        assert_eq!(parse("CREATE INDEX i ON t(-x)"), (vec!["-x"], None));
    }
}
