//! Values that take work to get, and are shared by requests of the same moment.

use std::sync::Arc;
use std::time::{Duration, Instant};

use tokio::sync::Mutex;
use tokio::task::spawn_blocking;

/// The last value, and its time. However many requests want it, one thread at a time makes it.
#[derive(Debug)]
pub(super) struct Cached<T> {
    fresh: Duration,
    last: Arc<Mutex<Option<(Instant, T)>>>,
}

impl<T: Clone + Send + 'static> Cached<T> {
    /// Returns a cache whose values are good for this long.
    pub(super) fn new(fresh: Duration) -> Cached<T> {
        Cached {
            fresh,
            last: Arc::default(),
        }
    }

    /// Returns the value, which `make` makes unless there is a fresh one. `None` if that has panicked.
    pub(super) async fn get(&self, make: impl FnOnce() -> T + Send + 'static) -> Option<T> {
        let mut last = self.last.clone().lock_owned().await;
        if let Some((since, value)) = &*last
            && since.elapsed() < self.fresh
        {
            return Some(value.clone());
        }
        // The lock goes along: a request whose client leaves does not let the next one begin the same work.
        let made = spawn_blocking(move || {
            let value = make();
            *last = Some((Instant::now(), value.clone()));
            value
        });
        made.await.ok()
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_fresh_value_is_not_made_again() {
        let runtime = tokio::runtime::Builder::new_current_thread().build();
        runtime.expect("a runtime").block_on(async {
            for (seconds, second) in [(3600, 1), (0, 2)] {
                let cached = Cached::new(Duration::from_secs(seconds));
                assert_eq!(cached.get(|| 1).await, Some(1));
                assert_eq!(cached.get(|| 2).await, Some(second));
            }
        });
    }
}
