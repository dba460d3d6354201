//! Values that are kept for the databases that were used last.

use std::sync::Mutex;

use crate::lock;

/// Databases whose values are kept.
pub(super) const RECENT_MAX: usize = 6;

/// Values by database, the most recently used one last.
#[derive(Debug)]
pub(super) struct Recent<V>(Mutex<Vec<(String, V)>>);

impl<V> Default for Recent<V> {
    fn default() -> Recent<V> {
        Recent(Mutex::default())
    }
}

impl<V: Clone> Recent<V> {
    pub(super) fn get(&self, database: &str) -> Option<V> {
        let mut recent = lock(&self.0);
        let at = recent.iter().rposition(|(known, _)| known == database)?;
        recent[at..].rotate_left(1);
        recent.last().map(|(_, value)| value.clone())
    }

    /// Keeps a value, unless there is one already. Returns the one that is kept.
    pub(super) fn keep(&self, database: String, value: V) -> V {
        if let Some(other) = self.get(&database) {
            return other;
        }
        let mut recent = lock(&self.0);
        if recent.len() == RECENT_MAX {
            recent.remove(0);
        }
        recent.push((database, value.clone()));
        value
    }

    pub(super) fn forget(&self, database: &str) {
        lock(&self.0).retain(|(known, _)| known != database);
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn the_values_that_were_used_last_are_kept() {
        let recent = Recent::default();
        for key in 0..RECENT_MAX {
            recent.keep(key.to_string(), key * 10);
        }
        assert_eq!(recent.get("0"), Some(0));
        assert_eq!(recent.keep("0".to_owned(), 7), 0, "the first one stays");
        assert_eq!(recent.keep("new".to_owned(), 80), 80);
        assert_eq!(recent.get("1"), None);
        assert_eq!(recent.get("0"), Some(0));
        recent.forget("0");
        assert_eq!(recent.get("0"), None);
    }
}
