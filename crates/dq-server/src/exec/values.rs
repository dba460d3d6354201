//! Converts values between the wire protocol and SQLite.

use dq_vfs::{BindRef, ColumnRef, Stmt};
use dq_wire::ValueRef;

use super::TypedNull;
use crate::sql;

/// Converts a parameter to the value that SQLite binds. Unix times are rejected, because clients send them as integers.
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

/// The wire type of a column's values, derived from its declared type.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
enum ColumnClass {
    Plain,
    Date,
    Boolean,
}

/// The classes of a statement's columns.
#[derive(Debug, Default)]
pub(crate) struct Classes {
    /// The statement's re-prepare count when the classes were read.
    read_at: Option<i32>,
    /// Trailing plain columns are omitted.
    classes: Vec<ColumnClass>,
}

impl Classes {
    /// Rereads the classes if the columns may have changed, and returns whether it did. Call this after the first step
    /// of a run, which re-prepares the statement if the schema has changed.
    pub(crate) fn refresh(&mut self, stmt: &Stmt) -> bool {
        let now = Some(stmt.reprepared());
        if std::mem::replace(&mut self.read_at, now) == now {
            return false;
        }
        let class = |column| match stmt.column_decltype(column) {
            Some(t) if is_any(t, &["DATETIME", "DATE", "TIMESTAMP"]) => ColumnClass::Date,
            Some(t) if is_any(t, &["BOOLEAN"]) => ColumnClass::Boolean,
            _ => ColumnClass::Plain,
        };
        self.classes = (0..stmt.column_count()).map(class).collect();
        while self.classes.last() == Some(&ColumnClass::Plain) {
            self.classes.pop();
        }
        true
    }

    /// Returns the values of the current row in their wire representation. See [`Stmt::row`] for the lock that this holds.
    ///
    /// The protocol ends a text at a NUL, so such a text is sent as a blob, unless `cuts_text` is set.
    pub(crate) fn values<'s>(
        &self,
        stmt: &'s Stmt,
        typed_null: TypedNull,
        cuts_text: bool,
    ) -> impl ExactSizeIterator<Item = ValueRef<'s>> {
        stmt.row().enumerate().map(move |(at, column)| {
            let class = self.classes.get(at).copied();
            value(
                column,
                class.unwrap_or(ColumnClass::Plain),
                typed_null,
                cuts_text,
            )
        })
    }
}

pub(super) fn is_any(decltype: &[u8], names: &[&str]) -> bool {
    names
        .iter()
        .any(|name| decltype.eq_ignore_ascii_case(name.as_bytes()))
}

fn value(
    column: ColumnRef<'_>,
    class: ColumnClass,
    typed_null: TypedNull,
    cuts_text: bool,
) -> ValueRef<'_> {
    match (column, class) {
        (ColumnRef::Integer(v), ColumnClass::Date) => ValueRef::UnixTime(v),
        (ColumnRef::Integer(v), ColumnClass::Boolean) => ValueRef::Boolean(v.cast_unsigned()),
        (ColumnRef::Integer(v), ColumnClass::Plain) => ValueRef::Integer(v),
        (ColumnRef::Text(all), _) => match sql::until_nul(all) {
            text if !cuts_text && text.len() < all.len() => ValueRef::Blob(all),
            text if class == ColumnClass::Date => ValueRef::Iso8601(text),
            text => ValueRef::Text(text),
        },
        (ColumnRef::Null, _) if typed_null != TypedNull::Default => ValueRef::Null,
        (ColumnRef::Null, ColumnClass::Date) => ValueRef::Iso8601(b""),
        (ColumnRef::Null, ColumnClass::Boolean) => ValueRef::Boolean(0),
        (ColumnRef::Null, ColumnClass::Plain) => ValueRef::Null,
        (ColumnRef::Float(f), _) => ValueRef::Float(f),
        (ColumnRef::Blob(b), _) => ValueRef::Blob(b),
    }
}
