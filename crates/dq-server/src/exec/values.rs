//! Values between the protocol and SQLite.

use dq_vfs::{BindRef, ColumnRef, Stmt};
use dq_wire::{ParamsBuf, RowsEncoder, ValueRef};

use super::TypedNull;
use crate::sql;

pub(super) struct BindFailed;

/// Binds as many values as the statement has parameters; missing ones stay NULL.
pub(super) fn bind(stmt: &mut Stmt, params: &mut ParamsBuf) -> Result<(), BindFailed> {
    for index in 1..=stmt.param_count() {
        let Some(value) = params.next_value() else {
            break;
        };
        let value = bindable(value.map_err(|_| BindFailed)?).ok_or(BindFailed)?;
        stmt.bind(index, value).map_err(|_| BindFailed)?;
    }
    Ok(())
}

/// Returns the value that SQLite gets for a parameter. Dates are refused: clients send integers.
pub(crate) fn bindable(value: ValueRef<'_>) -> Option<BindRef<'_>> {
    Some(match value {
        ValueRef::Integer(i) => BindRef::Integer(i),
        ValueRef::Float(f) => BindRef::Float(f),
        ValueRef::Text(t) | ValueRef::Iso8601(t) => BindRef::Text(t),
        ValueRef::Blob(b) => BindRef::Blob(b),
        ValueRef::Null => BindRef::Null,
        ValueRef::Boolean(b) => BindRef::Integer(i64::from(b != 0)),
        ValueRef::UnixTime(_) => return None,
    })
}

/// As [`bind`], but excess values are an error.
pub(super) fn bind_query(stmt: &mut Stmt, params: &mut ParamsBuf) -> Result<(), BindFailed> {
    bind(stmt, params)?;
    match params.next_value() {
        None => Ok(()),
        Some(_) => Err(BindFailed),
    }
}

/// The wire type of a column's values, by its declared type.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(crate) enum ColumnClass {
    Plain,
    Date,
    Boolean,
}

pub(crate) fn column_classes(stmt: &Stmt) -> Vec<ColumnClass> {
    (0..stmt.column_count())
        .map(|i| match stmt.column_decltype(i) {
            Some(t) if is_any(t, &["DATETIME", "DATE", "TIMESTAMP"]) => ColumnClass::Date,
            Some(t) if is_any(t, &["BOOLEAN"]) => ColumnClass::Boolean,
            _ => ColumnClass::Plain,
        })
        .collect()
}

pub(super) fn is_any(decltype: &[u8], names: &[&str]) -> bool {
    names
        .iter()
        .any(|name| decltype.eq_ignore_ascii_case(name.as_bytes()))
}

/// Returns the size of the current row's values, in bytes.
pub(super) fn row_size(stmt: &Stmt) -> usize {
    (0..stmt.column_count())
        .map(|i| stmt.column_size(i))
        .fold(0, usize::saturating_add)
}

/// Encodes the statement's current row.
pub(super) fn push_row(
    batch: &mut RowsEncoder,
    stmt: &Stmt,
    classes: &[ColumnClass],
    typed_null: TypedNull,
) {
    let columns = classes.iter().enumerate();
    batch.push_values(columns.map(|(i, class)| value(stmt, i, *class, typed_null)));
}

/// Returns the value of a column as clients get it.
pub(crate) fn value(
    stmt: &Stmt,
    column: usize,
    class: ColumnClass,
    typed_null: TypedNull,
) -> ValueRef<'_> {
    match (stmt.column(column), class) {
        (ColumnRef::Integer(v), ColumnClass::Date) => ValueRef::UnixTime(v),
        (ColumnRef::Integer(v), ColumnClass::Boolean) => ValueRef::Boolean(v.cast_unsigned()),
        (ColumnRef::Integer(v), ColumnClass::Plain) => ValueRef::Integer(v),
        (ColumnRef::Text(t), _) if typed_null == TypedNull::Exact && t.contains(&0) => {
            ValueRef::Blob(t)
        }
        (ColumnRef::Text(t), ColumnClass::Date) => ValueRef::Iso8601(sql::until_nul(t)),
        (ColumnRef::Text(t), _) => ValueRef::Text(sql::until_nul(t)),
        (ColumnRef::Null, _) if typed_null != TypedNull::Default => ValueRef::Null,
        (ColumnRef::Null, ColumnClass::Date) => ValueRef::Iso8601(b""),
        (ColumnRef::Null, ColumnClass::Boolean) => ValueRef::Boolean(0),
        (ColumnRef::Null, ColumnClass::Plain) => ValueRef::Null,
        (ColumnRef::Float(f), _) => ValueRef::Float(f),
        (ColumnRef::Blob(b), _) => ValueRef::Blob(b),
    }
}
