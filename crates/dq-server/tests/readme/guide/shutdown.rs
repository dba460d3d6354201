use dq_server::{Node, StopError};

/// `service` runs until it is told to stop, and then finishes the requests that it has accepted.
async fn run(node: Node, service: impl Future<Output = ()>) -> Result<(), StopError> {
    tokio::select! {
        () = service => node.stop_async().await,
        // The node has failed: return its error from `main`.
        ended = node.stopped() => ended,
    }
}
