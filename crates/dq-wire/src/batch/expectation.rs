//! The row counts that the scripts of a checked batch must have.

use crate::codec::{DecodeError, Reader, WORD, put_u64};

/// Which rows of a statement are counted.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum Counted {
    /// Those that it changes. It must not return any.
    Changed = 0,
    /// Those that it returns.
    Returned = 1,
}

/// How many rows the last statement of a script must change or return.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub struct Expectation {
    /// Which rows count.
    pub counted: Counted,
    /// The lowest acceptable count.
    pub min: u64,
    /// The highest acceptable count.
    pub max: u64,
}

impl Expectation {
    /// The encoded size in bytes.
    pub const SIZE: usize = 3 * WORD;

    /// Checks a statement's row count.
    ///
    /// # Errors
    /// Returns the error message if the count is not acceptable.
    pub fn check(&self, count: u64) -> Result<(), String> {
        let expected = match (self.min, self.max) {
            (min, max) if (min..=max).contains(&count) => return Ok(()),
            (min, max) if min == max => min.to_string(),
            (min, u64::MAX) => format!("at least {min}"),
            (0, max) => format!("at most {max}"),
            (min, max) => format!("{min} to {max}"),
        };
        let verb = match self.counted {
            Counted::Changed => "changed",
            Counted::Returned => "returned",
        };
        let plural = if count == 1 { "" } else { "s" };
        Err(format!("{verb} {count} row{plural}, expected {expected}"))
    }

    #[inline]
    pub(super) fn decode(reader: &mut Reader<'_>) -> Result<Expectation, DecodeError> {
        Ok(Expectation {
            counted: match reader.u64()? {
                0 => Counted::Changed,
                1 => Counted::Returned,
                _ => return Err(reader.malformed("kind of expectation", WORD)),
            },
            min: reader.u64()?,
            max: reader.u64()?,
        })
    }
}

/// Appends the expectations of a checked batch, one for each of the scripts that follow them.
pub fn put_expectations(out: &mut Vec<u8>, all: impl ExactSizeIterator<Item = Expectation>) {
    put_u64(out, (all.len() * Expectation::SIZE) as u64);
    for Expectation { counted, min, max } in all {
        for word in [counted as u64, min, max] {
            put_u64(out, word);
        }
    }
}

/// An iterator over the expectations of a decoded batch.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub struct Expectations<'a>(pub &'a [u8]);

impl Iterator for Expectations<'_> {
    type Item = Expectation;

    #[inline]
    fn next(&mut self) -> Option<Expectation> {
        super::take(&mut self.0, Expectation::decode)
    }
}
