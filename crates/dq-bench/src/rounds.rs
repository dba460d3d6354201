//! Runs the subjects of a comparison in rounds.
//!
//! The speed of disks and shared machines changes from minute to minute, so the subjects take turns, and only
//! neighbouring runs are compared. A run also inherits the caches and pending writes of the one before it, so each round
//! begins with a different subject.

use std::fmt;
use std::num::ParseIntError;
use std::str::FromStr;

/// The value of `--rounds`. Zero counts as one.
#[derive(Clone, Copy)]
pub(crate) struct Rounds(usize);

impl Rounds {
    /// Measures each subject once in each round. Returns the results as `[subject][round]`.
    pub(crate) fn run<S, T, E>(
        self,
        subjects: impl IntoIterator<Item = S> + Clone,
        mut measure: impl FnMut(S) -> Result<T, E>,
    ) -> Result<Vec<Vec<T>>, E> {
        let mut results = self.run_loads(&[()], |()| subjects.clone(), |(), it| measure(it))?;
        Ok(results.remove(0))
    }

    /// Measures each load on each of its subjects once in each round. Returns the results as `[load][subject][round]`.
    pub(crate) fn run_loads<L: Copy, S: IntoIterator, T, E>(
        self,
        loads: &[L],
        subjects: impl Fn(L) -> S,
        mut measure: impl FnMut(L, S::Item) -> Result<T, E>,
    ) -> Result<Vec<Vec<Vec<T>>>, E> {
        let mut results: Vec<_> = loads.iter().map(|_| Vec::new()).collect();
        for round in 0..self.0 {
            for (&load, results) in loads.iter().zip(&mut results) {
                let mut turns: Vec<_> = subjects(load).into_iter().enumerate().collect();
                results.resize_with(turns.len(), Vec::new);
                turns.rotate_left(round % results.len().max(1));
                for (at, subject) in turns {
                    results[at].push(measure(load, subject)?);
                }
            }
        }
        Ok(results)
    }
}

impl FromStr for Rounds {
    type Err = ParseIntError;

    fn from_str(text: &str) -> Result<Rounds, ParseIntError> {
        Ok(Rounds(text.parse::<usize>()?.max(1)))
    }
}

/// For captions: "1 round", "3 rounds".
impl fmt::Display for Rounds {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        write!(f, "{} round{}", self.0, if self.0 == 1 { "" } else { "s" })
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn the_order_rotates_and_results_stay_with_their_subject() {
        let mut order = String::new();
        let results = Rounds(3).run_loads(&["abc", "", "XY"], str::chars, |_, subject| {
            order.push(subject);
            Ok::<_, ()>(order.len())
        });
        assert_eq!(order, "abcXYbcaYXcabXY");
        let results = results.expect("no run fails");
        assert_eq!(results[0], [[1, 8, 12], [2, 6, 13], [3, 7, 11]]);
        assert_eq!(results[2], [[4, 10, 14], [5, 9, 15]]);
    }
}
