//! A watch as a [`Stream`].

use std::fmt;
use std::pin::Pin;
use std::task::{Context, Poll, ready};

use dq_client::{ErrorKind, FromRow, Result};
use futures_core::{FusedStream, Stream};

use super::Watch;

/// A call of [`Watch::next`] that owns its watch, and returns it.
type Next<T> = Pin<Box<dyn Future<Output = (Watch, Result<Vec<T>>)> + Send>>;

/// The results of a [`Watch`] as a [`Stream`]; created by [`Watch::into_stream`].
///
/// Requires the `tokio` feature.
#[must_use = "streams do nothing unless polled"]
pub struct WatchStream<T>(Option<Next<T>>);

impl Watch {
    /// Returns a [`Stream`] of the results of [`Watch::next`], for combinators and server-sent events. Errors are items too.
    /// The stream ends after [`ErrorKind::Closed`], when the node has stopped.
    ///
    /// Requires the `tokio` feature.
    pub fn into_stream<T: FromRow + Send + 'static>(self) -> WatchStream<T> {
        WatchStream(Some(next(self)))
    }
}

fn next<T: FromRow + Send + 'static>(mut watch: Watch) -> Next<T> {
    Box::pin(async move {
        let result = watch.next().await;
        (watch, result)
    })
}

impl<T: FromRow + Send + 'static> Stream for WatchStream<T> {
    type Item = Result<Vec<T>>;

    fn poll_next(mut self: Pin<&mut Self>, context: &mut Context<'_>) -> Poll<Option<Self::Item>> {
        let Some(call) = &mut self.0 else {
            return Poll::Ready(None);
        };
        let (watch, result) = ready!(call.as_mut().poll(context));
        let is_last = matches!(&result, Err(error) if error.kind() == ErrorKind::Closed);
        self.0 = (!is_last).then(|| next(watch));
        Poll::Ready(Some(result))
    }
}

impl<T: FromRow + Send + 'static> FusedStream for WatchStream<T> {
    fn is_terminated(&self) -> bool {
        self.0.is_none()
    }
}

impl<T> fmt::Debug for WatchStream<T> {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.debug_struct("WatchStream").finish_non_exhaustive()
    }
}
