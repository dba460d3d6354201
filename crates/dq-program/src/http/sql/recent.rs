//! Values that are kept for the databases that were used last.

use std::sync::{Mutex, MutexGuard, PoisonError};

/// Databases whose values are kept.
pub(super) const RECENT_MAX: usize = 6;

/// Values by key, the most recently used one last.
#[derive(Debug)]
pub(super) struct Recent<K, V>(Mutex<Vec<(K, V)>>);

impl<K, V> Default for Recent<K, V> {
    fn default() -> Recent<K, V> {
        Recent(Mutex::default())
    }
}

impl<K: PartialEq, V: Clone> Recent<K, V> {
    pub(super) fn get(&self, is_it: impl Fn(&K) -> bool) -> Option<V> {
        let mut recent = self.lock();
        let at = recent.iter().rposition(|(key, _)| is_it(key))?;
        recent[at..].rotate_left(1);
        recent.last().map(|(_, value)| value.clone())
    }

    /// Keeps a value, unless there is one already. Returns the one that is kept.
    pub(super) fn keep(&self, key: K, value: V) -> V {
        if let Some(other) = self.get(|known| *known == key) {
            return other;
        }
        let mut recent = self.lock();
        if recent.len() == RECENT_MAX {
            recent.remove(0);
        }
        recent.push((key, value.clone()));
        value
    }

    /// Removes a value.
    pub(super) fn forget(&self, is_it: impl Fn(&K) -> bool) {
        self.lock().retain(|(key, _)| !is_it(key));
    }

    fn lock(&self) -> MutexGuard<'_, Vec<(K, V)>> {
        // Each change leaves all values in place.
        self.0.lock().unwrap_or_else(PoisonError::into_inner)
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn the_values_that_were_used_last_are_kept() {
        let recent = Recent::default();
        for key in 0..RECENT_MAX {
            recent.keep(key, key * 10);
        }
        assert_eq!(recent.get(|key| *key == 0), Some(0));
        assert_eq!(recent.keep(0, 7), 0, "the first one stays");
        assert_eq!(recent.keep(RECENT_MAX, 80), 80);
        assert_eq!(recent.get(|key| *key == 1), None);
        assert_eq!(recent.get(|key| *key == 0), Some(0));
        recent.forget(|key| *key == 0);
        assert_eq!(recent.get(|key| *key == 0), None);
    }
}
