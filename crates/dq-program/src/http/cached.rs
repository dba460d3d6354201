//! A short-lived cache, so that concurrent requests share one expensive computation.

use std::sync::Arc;
use std::time::{Duration, Instant};

use tokio::sync::Mutex;
use tokio::task::spawn_blocking;

/// The last value and when it was computed. Only one thread computes it at a time (single flight).
#[derive(Debug)]
pub(super) struct Cached<T> {
    fresh: Duration,
    last: Arc<Mutex<Option<(Instant, T)>>>,
}

impl<T: Clone + Send + 'static> Cached<T> {
    /// Returns a cache whose values stay fresh for this long.
    pub(super) fn new(fresh: Duration) -> Cached<T> {
        Cached {
            fresh,
            last: Arc::default(),
        }
    }

    /// Returns the cached value if it is fresh, and otherwise calls `make`. `None` if that panics.
    pub(super) async fn get(&self, make: impl FnOnce() -> T + Send + 'static) -> Option<T> {
        let mut last = self.last.clone().lock_owned().await;
        if let Some((since, value)) = &*last
            && since.elapsed() < self.fresh
        {
            return Some(value.clone());
        }
        // The lock moves into the task, so that a client that disconnects does not let the next one start the same
        // work.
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
    fn fresh_value_is_reused() {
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
