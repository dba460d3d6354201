//! Bounds the rows that writes hold back until their commit, for all running jobs together.

use std::sync::atomic::{AtomicUsize, Ordering::Relaxed};

use bytes::Bytes;

/// In bytes, for the whole process, like the budget for large values.
static TOTAL: AtomicUsize = AtomicUsize::new(0);

/// One write's part of the total. Dropping it gives that back.
#[derive(Debug, Default)]
pub struct HeldRows(usize);

impl HeldRows {
    /// Raises this part to `bytes`. Returns whether the total is still within `max`.
    pub(super) fn grow_to(&mut self, bytes: usize, max: usize) -> bool {
        let more = bytes.saturating_sub(self.0);
        self.0 += more;
        TOTAL.fetch_add(more, Relaxed) + more <= max
    }

    /// Returns the rows as a response, which counts until it has been sent.
    pub(crate) fn attach_to(self, rows: Vec<u8>) -> Bytes {
        struct Counted {
            rows: Vec<u8>,
            _part: HeldRows,
        }
        impl AsRef<[u8]> for Counted {
            fn as_ref(&self) -> &[u8] {
                &self.rows
            }
        }
        match self.0 {
            0 => rows.into(),
            _ => Bytes::from_owner(Counted { rows, _part: self }),
        }
    }
}

impl Drop for HeldRows {
    fn drop(&mut self) {
        if self.0 > 0 {
            TOTAL.fetch_sub(self.0, Relaxed);
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn rows_count_until_their_response_is_dropped() {
        // Far more than other tests in this process hold.
        const HALF: usize = usize::MAX / 8;
        let mut first = HeldRows::default();
        assert!(first.grow_to(HALF / 2, 2 * HALF) && first.grow_to(HALF + 1, 2 * HALF));
        let response = first.attach_to(vec![0]);
        assert!(!HeldRows::default().grow_to(HALF, 2 * HALF));
        drop(response);
        assert!(HeldRows::default().grow_to(HALF, 2 * HALF));
    }
}
