//! The results of a batch, and the typed handles that select them.

use std::fmt;

use crate::error::{Error, ErrorKind, Outcome, Result};
use crate::row::{FromRow, Row};
use crate::rows;
use crate::session::{Done, no_row};

/// The results of a [`Batch`](crate::Batch) that has committed.
#[derive(Debug)]
pub struct BatchResults {
    pub(super) batch: u64,
    /// One for each statement.
    pub(super) outputs: Vec<Output>,
}

impl BatchResults {
    /// Returns the result of a statement.
    ///
    /// # Errors
    /// Fails if a row cannot be converted, or the step belongs to another batch. The batch has committed all the same,
    /// so the outcome is [`Outcome::Done`].
    pub fn get<T>(&self, step: Step<T>) -> Result<T> {
        let result = step.index_in(self.batch).and_then(|index| {
            (step.convert)(&self.outputs[index]).map_err(|error| error.at_statement(index))
        });
        result.map_err(|error| error.with_outcome(Outcome::Done))
    }
}

/// A handle to one statement of a [`Batch`](crate::Batch). Pass it to [`BatchResults::get`] for the statement's result,
/// which is a `T`.
pub struct Step<T> {
    batch: u64,
    index: usize,
    convert: fn(&Output) -> Result<T>,
}

impl<T> Step<T> {
    pub(super) fn new(batch: u64, index: usize, convert: fn(&Output) -> Result<T>) -> Step<T> {
        Step {
            batch,
            index,
            convert,
        }
    }

    /// Returns the statement's zero-based index in its batch, as [`Error::statement`] reports it.
    pub fn index(self) -> usize {
        self.index
    }

    pub(super) fn index_in(self, batch: u64) -> Result<usize> {
        if self.batch != batch {
            return Err(Error::new(
                ErrorKind::Type,
                "the step belongs to another batch",
            ));
        }
        Ok(self.index)
    }
}

impl<T> Clone for Step<T> {
    fn clone(&self) -> Step<T> {
        *self
    }
}

impl<T> Copy for Step<T> {}

impl<T> fmt::Debug for Step<T> {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.debug_tuple("Step").field(&self.index).finish()
    }
}

/// What a statement has produced, before conversion.
#[derive(Debug)]
pub(super) enum Output {
    Done(Done),
    Rows(Vec<rows::Batch>),
}

impl Output {
    pub(super) fn done(&self) -> Result<Done> {
        match self {
            Output::Done(done) => Ok(*done),
            Output::Rows(_) => Err(Error::new(
                ErrorKind::Protocol,
                "expected a result without rows",
            )),
        }
    }

    pub(super) fn all_rows<T: FromRow>(&self) -> Result<Vec<T>> {
        self.rows().map(|row| T::from_row(&row)).collect()
    }

    pub(super) fn one_row<T: FromRow>(&self) -> Result<T> {
        self.optional_row()?.ok_or_else(no_row)
    }

    pub(super) fn optional_row<T: FromRow>(&self) -> Result<Option<T>> {
        self.rows().next().map(|row| T::from_row(&row)).transpose()
    }

    /// Returns the number of rows that the statement has changed or returned.
    pub(super) fn count(&self) -> u64 {
        match self {
            Output::Done(done) => done.rows_affected,
            Output::Rows(_) => self.rows().count() as u64,
        }
    }

    fn rows(&self) -> impl Iterator<Item = Row<'_>> {
        let parts = match self {
            Output::Done(_) => &[][..],
            Output::Rows(parts) => parts,
        };
        parts.iter().flat_map(rows::Batch::iter)
    }
}
