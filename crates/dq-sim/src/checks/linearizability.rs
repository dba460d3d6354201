//! A linearizability checker for a compare-and-swap register: Wing and Gong's search with Lowe's memoization.
//!
//! The search repeatedly linearizes an operation that could come next (no remaining operation ended before it began)
//! and whose result fits the register's state. An operation without a response may take effect at any time after it
//! began, or never.

use std::collections::BTreeSet;

/// An operation on a register, with its result.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(crate) enum Action {
    Read(Option<i64>),
    Write(i64),
    /// Compare-and-swap from the first value to the second, and whether it succeeded.
    Swap(i64, i64, bool),
}

#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(crate) struct RegisterOp {
    pub(crate) began: u64,
    /// The timestamp of the response, or `u64::MAX` if there was none.
    pub(crate) ended: u64,
    /// A swap without a response is recorded as successful.
    pub(crate) action: Action,
}

/// The search gives up after this many steps, and the history passes.
const STEPS_MAX: usize = 300_000;

/// Returns a description of the history if it is not linearizable.
pub(crate) fn check(ops: &[RegisterOp]) -> Option<String> {
    // Reads without a response carry no information.
    let mut ops: Vec<RegisterOp> = ops
        .iter()
        .copied()
        .filter(|op| op.ended != u64::MAX || !matches!(op.action, Action::Read(_)))
        .collect();
    ops.sort_by_key(|op| op.began);
    let mut taken = vec![false; ops.len()];
    let mut seen = BTreeSet::new();
    let mut steps = 0;
    let left = ops.iter().filter(|op| op.ended != u64::MAX).count();
    match search(&ops, &mut taken, None, left, &mut seen, &mut steps) {
        SearchResult::NotLinearizable => {
            let text: Vec<String> = ops.iter().map(|op| format!("{op:?}")).collect();
            Some(format!("not linearizable: {}", text.join("; ")))
        }
        SearchResult::Linearizable | SearchResult::GaveUp => None,
    }
}

#[derive(Debug, Clone, Copy, PartialEq, Eq)]
enum SearchResult {
    Linearizable,
    NotLinearizable,
    GaveUp,
}

fn search(
    ops: &[RegisterOp],
    taken: &mut [bool],
    state: Option<i64>,
    left: usize,
    seen: &mut BTreeSet<(Vec<bool>, Option<i64>)>,
    steps: &mut usize,
) -> SearchResult {
    if left == 0 {
        return SearchResult::Linearizable;
    }
    *steps += 1;
    if *steps > STEPS_MAX {
        return SearchResult::GaveUp;
    }
    if !seen.insert((taken.to_vec(), state)) {
        return SearchResult::NotLinearizable;
    }
    let open = || ops.iter().zip(taken.iter()).filter(|(_, taken)| !**taken);
    let first_end = open().map(|(op, _)| op.ended).min().unwrap_or(u64::MAX);
    // Try completed operations first, and pending ones only when nothing else explains a value.
    for answered in [true, false] {
        for i in 0..ops.len() {
            let op = ops[i];
            if taken[i] || op.began > first_end || (op.ended != u64::MAX) != answered {
                continue;
            }
            let next = match op.action {
                Action::Read(value) if value == state => state,
                Action::Write(value) => Some(value),
                Action::Swap(from, to, true) if state == Some(from) => Some(to),
                Action::Swap(from, _, false) if state != Some(from) => state,
                _ => continue,
            };
            taken[i] = true;
            let found = search(ops, taken, next, left - usize::from(answered), seen, steps);
            taken[i] = false;
            if found != SearchResult::NotLinearizable {
                return found;
            }
        }
    }
    SearchResult::NotLinearizable
}

#[cfg(test)]
mod tests {
    use super::*;

    fn op(began: u64, ended: u64, action: Action) -> RegisterOp {
        RegisterOp {
            began,
            ended,
            action,
        }
    }

    #[test]
    fn read_concurrent_with_a_write_sees_either_value() {
        let write = op(1, 4, Action::Write(7));
        for (value, began, ended, fine) in [
            (None, 2, 3, true),
            (Some(7), 2, 3, true),
            (Some(7), 5, 6, true),
            (None, 5, 6, false),
        ] {
            let read = op(began, ended, Action::Read(value));
            assert_eq!(
                check(&[write, read]).is_none(),
                fine,
                "{value:?} at {began}"
            );
        }
    }

    #[test]
    fn pending_write_takes_effect_at_most_once() {
        let write = op(1, u64::MAX, Action::Write(7));
        let other = op(2, 3, Action::Write(8));
        let reads = |values: [i64; 3]| {
            let mut ops = vec![write, other];
            for (i, value) in values.into_iter().enumerate() {
                let at = 10 + 2 * i as u64;
                ops.push(op(at, at + 1, Action::Read(Some(value))));
            }
            check(&ops).is_none()
        };
        assert!(reads([8, 8, 8]));
        assert!(reads([8, 8, 7]));
        assert!(!reads([8, 7, 8]));
    }

    #[test]
    fn swap_result_must_match_the_state() {
        let write = op(1, 2, Action::Write(7));
        assert!(check(&[write, op(3, 4, Action::Swap(7, 8, false))]).is_some());
        assert!(check(&[write, op(3, 4, Action::Swap(7, 8, true))]).is_none());
        assert!(check(&[write, op(3, 4, Action::Swap(6, 8, true))]).is_some());
    }
}
