//! One row of a result, and its conversion to Rust types.

use dq_wire::ValueRef;

use crate::error::{Error, ErrorKind, Outcome, Result};
use crate::rows::{Batch, Column};
use crate::value::FromValue;

/// One row of a result, valid until the next one is read.
#[derive(Debug, Clone, Copy)]
pub struct Row<'r> {
    batch: &'r Batch,
    index: usize,
}

impl<'r> Row<'r> {
    pub(crate) fn new(batch: &'r Batch, index: usize) -> Row<'r> {
        Row { batch, index }
    }

    #[inline]
    pub(crate) fn source(&self) -> (&'r Batch, usize) {
        (self.batch, self.index)
    }

    /// Returns the columns of the result.
    pub fn columns(&self) -> &'r [Column] {
        &self.batch.columns
    }

    /// Returns a column's value, by zero-based index or by name. If several columns have that name, the first is used.
    ///
    /// # Errors
    /// Returns [`ErrorKind::Type`] if there is no such column, or the value cannot be converted to `T`.
    pub fn get<T: FromValue>(&self, column: impl ColumnIndex) -> Result<T> {
        let index = column.index(self.columns())?;
        T::from_value(self.batch.value(self.index, index)).map_err(|error| {
            let name = self.columns()[index].name();
            type_error(format!("column {index} ({name}): {error}"))
        })
    }

    /// Borrows a column's value as the server sent it, without conversion.
    ///
    /// # Errors
    /// Returns [`ErrorKind::Type`] if there is no such column.
    #[inline]
    pub fn get_ref(&self, column: impl ColumnIndex) -> Result<ValueRef<'r>> {
        let index = column.index(self.columns())?;
        Ok(self.batch.value(self.index, index))
    }
}

/// A type that identifies a column: a zero-based index or a name.
pub trait ColumnIndex {
    /// Returns the column's index.
    ///
    /// # Errors
    /// Returns [`ErrorKind::Type`] if there is no such column.
    fn index(&self, columns: &[Column]) -> Result<usize>;
}

impl ColumnIndex for usize {
    #[inline]
    fn index(&self, columns: &[Column]) -> Result<usize> {
        if *self < columns.len() {
            return Ok(*self);
        }
        let message = format!("no column {self}: the result has {}", columns.len());
        Err(type_error(message))
    }
}

impl ColumnIndex for &str {
    fn index(&self, columns: &[Column]) -> Result<usize> {
        columns
            .iter()
            .position(|column| column.name() == *self)
            .ok_or_else(|| type_error(format!("no column {self:?}")))
    }
}

/// A type that can be built from a row.
///
/// Every [`FromValue`] type implements this for single-column rows, and tuples of up to twelve such types implement it
/// for rows with that many columns. For a struct, derive it:
///
/// ```
/// use dq_client::FromRow;
///
/// #[derive(FromRow)]
/// struct Note {
///     id: i64,
///     #[dq(rename = "body")]
///     text: Option<String>,
///     #[dq(default)]
///     rank: f64,
/// }
///
/// # fn example(pool: &dq_client::Pool) -> dq_client::Result<()> {
/// let note: Note = pool.query_one("SELECT id, body FROM note WHERE id = ?", (7,))?;
/// # Ok(())
/// # }
/// ```
///
/// Each field is read with [`Row::get`]: by its name, or in a tuple struct by its position. A missing column is an
/// error, even for an `Option`. Columns without a field are ignored.
///
/// | Attribute | Effect |
/// |---|---|
/// | `#[dq(rename = "column")]` on a field | Reads that column. |
/// | `#[dq(default)]` on a field | Uses the type's [`Default`] if the column is missing. NULL still needs an `Option`. |
/// | `#[dq(default)]` on the struct | Takes each field whose column is missing from the struct's [`Default`]. |
///
/// The generated code refers to `dq_client`. If you depend only on `dq-server`, write
/// `use dq_server::dq_client::{self, FromRow};`.
pub trait FromRow: Sized {
    /// Converts the row to this type.
    ///
    /// # Errors
    /// Fails if a column is missing or its value cannot be converted.
    fn from_row(row: &Row<'_>) -> Result<Self>;
}

impl<T: FromValue> FromRow for T {
    fn from_row(row: &Row<'_>) -> Result<T> {
        has_columns(row, 1)?;
        row.get(0)
    }
}

macro_rules! tuples {
    ($($t:ident)*; $($i:tt)*) => {
        impl<$($t: FromValue),*> FromRow for ($($t,)*) {
            fn from_row(row: &Row<'_>) -> Result<Self> {
                has_columns(row, [$($i),*].len())?;
                Ok(($(row.get::<$t>($i)?,)*))
            }
        }
    };
}

tuples!(A; 0);
tuples!(A B; 0 1);
tuples!(A B C; 0 1 2);
tuples!(A B C D; 0 1 2 3);
tuples!(A B C D E; 0 1 2 3 4);
tuples!(A B C D E F; 0 1 2 3 4 5);
tuples!(A B C D E F G; 0 1 2 3 4 5 6);
tuples!(A B C D E F G H; 0 1 2 3 4 5 6 7);
tuples!(A B C D E F G H I; 0 1 2 3 4 5 6 7 8);
tuples!(A B C D E F G H I J; 0 1 2 3 4 5 6 7 8 9);
tuples!(A B C D E F G H I J K; 0 1 2 3 4 5 6 7 8 9 10);
tuples!(A B C D E F G H I J K L; 0 1 2 3 4 5 6 7 8 9 10 11);

fn has_columns(row: &Row<'_>, wanted: usize) -> Result<()> {
    let count = row.columns().len();
    if count == wanted {
        return Ok(());
    }
    Err(type_error(format!(
        "expected {wanted} columns, but the result has {count}"
    )))
}

/// Creates a conversion error. The statement itself has already been executed.
pub(crate) fn type_error(message: String) -> Error {
    Error::new(ErrorKind::Type, message).with_outcome(Outcome::Done)
}
