//! Random statements, generated from an approximate model of the schema.

mod definition;

use dq_wire::Value;

use super::expression::Builder;
use super::schema::{Column, Kind, Schema, Table};
use crate::rng::Rng;

/// A statement and the values of its parameters.
#[derive(Debug, Clone)]
pub(super) struct Statement {
    pub(super) sql: String,
    pub(super) params: Vec<Value>,
}

impl Statement {
    fn plain(sql: impl Into<String>) -> Statement {
        Statement {
            sql: sql.into(),
            params: Vec::new(),
        }
    }
}

/// Generates statements for one database.
#[derive(Debug)]
pub(super) struct Statements<'r> {
    pub(super) rng: &'r mut Rng,
    pub(super) schema: Schema,
    /// The percentage of values that are bound as parameters.
    pub(super) params_percent: usize,
    /// Whether to use `INSERT OR FAIL`, which keeps the rows that it stored before its error.
    pub(super) uses_or_fail: bool,
}

impl Statements<'_> {
    fn build(&mut self, build: impl FnOnce(&mut Builder<'_>) -> String) -> Statement {
        let mut builder = Builder {
            rng: self.rng,
            params: Vec::new(),
            params_percent: self.params_percent,
        };
        let sql = build(&mut builder);
        Statement {
            sql,
            params: builder.params,
        }
    }

    fn table(&mut self) -> Option<Table> {
        pick(self.rng, &self.schema.tables)
    }

    /// Returns the name of a table, which does not exist if there is none.
    fn table_name(&mut self) -> String {
        let name = self.table().map(|table| table.name);
        name.unwrap_or("nothing".to_owned())
    }

    /// Returns a statement that changes rows.
    pub(super) fn change(&mut self) -> Statement {
        let Some(table) = self.table() else {
            return self.definition();
        };
        match self.rng.below(20) {
            0..=9 => self.insert(&table),
            10 => self.insert_select(&table),
            11..=15 => self.update(&table),
            _ => self.delete(&table),
        }
    }

    fn insert(&mut self, table: &Table) -> Statement {
        let rows = match self.rng.below(12) {
            0 => 20,
            1..=3 => 3,
            _ => 1,
        };
        let rows = if table.columns.len() > 20 { 1 } else { rows };
        let with_id = self.rng.percent(30);
        let mut columns: Vec<Column> = table.payload().to_vec();
        if columns.len() > 1 && self.rng.percent(20) {
            columns.truncate(1 + self.rng.below(columns.len()));
        }
        let verb = match self.rng.below(14) {
            0 => "insert or replace",
            1 => "insert or ignore",
            2 if self.uses_or_fail => "insert or fail",
            2 => "insert or abort",
            3 => "insert or rollback",
            4 => "replace",
            _ => "insert",
        };
        let upsert = match self.rng.below(14) {
            0 => " on conflict do nothing".to_owned(),
            1 | 2 => {
                let target = match table.unique.first() {
                    Some(unique) if self.rng.percent(50) => unique.clone(),
                    _ => "id".to_owned(),
                };
                let set = self.rng.pick(&columns).name.clone();
                format!(" on conflict({target}) do update set {set} = excluded.{set}")
            }
            _ => String::new(),
        };
        let table_name = table.name.clone();
        self.build(|b| {
            let row = |b: &mut Builder<'_>| {
                let mut values = Vec::new();
                if with_id {
                    let id = b.rng.below(60) as i64;
                    values.push(b.value(Value::Integer(id)));
                }
                for column in &columns {
                    values.push(b.value_for(column.kind));
                }
                format!("({})", values.join(", "))
            };
            let values: Vec<_> = (0..rows).map(|_| row(b)).collect();
            let mut names = names(&columns);
            if with_id {
                names = format!("id, {names}");
            }
            format!(
                "{verb} into {table_name}({names}) values {}{upsert}",
                values.join(", ")
            )
        })
    }

    fn insert_select(&mut self, table: &Table) -> Statement {
        // Kinds must agree, see `Kind`.
        let columns = names(table.payload());
        let name = &table.name;
        let limit = self.rng.below(30);
        Statement::plain(format!(
            "insert into {name}({columns}) select {columns} from {name} order by id limit {limit}"
        ))
    }

    fn update(&mut self, table: &Table) -> Statement {
        let column = self.rng.pick(table.payload()).clone();
        let verb = match self.rng.below(8) {
            0 => "update or ignore",
            1 => "update or replace",
            _ => "update",
        };
        let computed = self.rng.percent(40);
        self.build(|b| {
            let value = match column.kind {
                // A sum could become a real of many digits.
                Kind::Integer if computed => {
                    format!("{} | {}", column.name, b.value_for(Kind::Integer))
                }
                Kind::Text if computed => b.text(&table.columns, 1),
                kind => b.value_for(kind),
            };
            let condition = row_condition(b, table);
            format!(
                "{verb} {} set {} = {value} where {condition}",
                table.name, column.name
            )
        })
    }

    fn delete(&mut self, table: &Table) -> Statement {
        let all = self.rng.percent(5);
        self.build(|b| {
            if all {
                format!("delete from {}", table.name)
            } else {
                let condition = row_condition(b, table);
                format!("delete from {} where {condition}", table.name)
            }
        })
    }

    /// Returns a statement that reads.
    pub(super) fn read(&mut self) -> Statement {
        let Some(table) = self.table() else {
            return Statement::plain("select 1 as x, null, 'a', x'00', 0.5");
        };
        let other = self.table().unwrap_or_else(|| table.clone());
        let view = pick(self.rng, &self.schema.views);
        let choice = self.rng.below(16);
        let width = 1 + self.rng.below(4);
        let limit = self.rng.below(25);
        let order = *self.rng.pick(&["", " desc"]);
        self.build(|b| {
            let columns = &table.columns;
            match choice {
                0..=2 => {
                    let condition = row_condition(b, &table);
                    let columns = names(columns);
                    format!("select {columns} from {} where {condition} order by id", table.name)
                }
                3..=6 => {
                    let list: Vec<_> = (0..width).map(|_| b.expression(columns, 2)).collect();
                    let condition = b.condition(columns, 2);
                    format!(
                        "select {} from {} where {condition} order by id{order} limit {limit}",
                        aliased(&list),
                        table.name
                    )
                }
                7 => format!(
                    "select count(*), sum(id), min({c}), max({c}), count({c}) from {}",
                    table.name,
                    c = b.rng.pick(columns).name
                ),
                8 => {
                    let having = b.rng.below(3);
                    format!(
                        "select id % 4 as k, count(*), sum(id) from {} group by 1 having count(*) > {having} order by 1",
                        table.name
                    )
                }
                9 => {
                    let left = b.rng.pick(columns).name.clone();
                    let right = b.rng.pick(&other.columns).name.clone();
                    let join = *b.rng.pick(&["join", "left join"]);
                    format!(
                        "select x.id, y.id, x.{left}, y.{right} from {} x {join} {} y on x.id = y.id + 1 order by 1, 2",
                        table.name, other.name
                    )
                }
                10 => format!(
                    "select id from {} union select id + 3 from {} order by 1{order} limit {limit}",
                    table.name, other.name
                ),
                11 => {
                    let condition = b.condition(columns, 1);
                    format!(
                        "select count(*) from {} where exists (select 1 from {} where id < 5) and {condition}",
                        table.name, other.name
                    )
                }
                12 => format!(
                    "with recursive n(i) as (select 1 union all select i + 1 from n where i < {}) select i, i * i from n",
                    limit * 20 + 1
                ),
                13 => format!(
                    "select id, row_number() over (order by id{order}), sum(id) over (order by id rows 2 preceding) from {} order by id",
                    table.name
                ),
                14 => match view {
                    Some(view) => format!("select * from {view} order by id"),
                    None => "select type, name, tbl_name, sql from sqlite_master order by rowid".to_owned(),
                },
                _ => {
                    let kind = *b.rng.pick(&super::expression::KINDS);
                    let value = b.value_for(kind);
                    format!("select {value} as x, typeof(x) from (select {} as x)", b.value_for(kind))
                }
            }
        })
    }

    /// Returns a pragma that changes a setting, without rows.
    pub(super) fn set_pragma(&mut self) -> Statement {
        let n = self.rng.below(1000);
        let on = self.rng.below(2);
        Statement::plain(match self.rng.below(6) {
            0 | 1 => format!("pragma user_version = {n}"),
            2 => format!("pragma application_id = {n}"),
            3 => format!("pragma foreign_keys = {on}"),
            4 => format!("pragma defer_foreign_keys = {on}"),
            _ => format!("pragma cell_size_check = {on}"),
        })
    }

    /// Returns a pragma with rows.
    pub(super) fn get_pragma(&mut self) -> Statement {
        let table = self.table_name();
        Statement::plain(match self.rng.below(8) {
            0 => "pragma user_version".to_owned(),
            1 => "pragma application_id".to_owned(),
            2 => "pragma foreign_keys".to_owned(),
            3 => "pragma integrity_check".to_owned(),
            // Versions of SQLite visit the tables in different orders.
            4 => "select * from pragma_foreign_key_check order by 1, 2, 3, 4".to_owned(),
            // In C dqlite, as in SQLite, the bare pragma misses a table that another connection has just created.
            5 => format!("select * from pragma_index_list('{table}')"),
            // Not page_count: it depends on SQLite's version.
            6 => "pragma page_size".to_owned(),
            _ => format!("pragma table_info({table})"),
        })
    }

    /// Returns a statement that fails: a query, or a change.
    pub(super) fn mistake(&mut self, query: bool) -> Statement {
        let table = self.table_name();
        Statement::plain(match self.rng.below(if query { 5 } else { 10 }) {
            0 => "selct 1".to_owned(),
            1 => "select * from nope".to_owned(),
            2 => format!("select nope from {table}"),
            3 => "select nope(1)".to_owned(),
            4 => "select 'a".to_owned(),
            5 => format!("insert into {table}(id, nope) values (1, 2)"),
            6 => format!("insert into {table} values (1)"),
            7 => format!("create table {table}(id)"),
            8 => format!("insert into {table}(id) values ('x')"),
            _ => "drop table nope".to_owned(),
        })
    }
}

fn pick<T: Clone>(rng: &mut Rng, items: &[T]) -> Option<T> {
    (!items.is_empty()).then(|| rng.pick(items).clone())
}

/// Returns a condition that usually holds for a few rows.
fn row_condition(b: &mut Builder<'_>, table: &Table) -> String {
    let id = b.rng.below(60) as i64;
    match b.rng.below(5) {
        0 | 1 => format!("id = {}", b.value(Value::Integer(id))),
        2 => {
            let first = b.value(Value::Integer(id));
            format!("id between {first} and {}", b.value(Value::Integer(id + 5)))
        }
        _ => b.condition(&table.columns, 1),
    }
}

fn names(columns: &[Column]) -> String {
    let names: Vec<_> = columns.iter().map(|column| column.name.as_str()).collect();
    names.join(", ")
}

/// Gives each expression an alias, because SQLite does not guarantee column names without one.
fn aliased(list: &[String]) -> String {
    let alias = |(at, expression)| format!("{expression} as e{at}");
    let aliased: Vec<_> = list.iter().enumerate().map(alias).collect();
    aliased.join(", ")
}
