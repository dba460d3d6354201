//! The HTTP routes. The handlers are ordinary sqlx code.

use std::io;
use std::net::SocketAddr;
use std::time::Duration;

use axum::extract::{Request, State};
use axum::http::StatusCode;
use axum::middleware::map_request_with_state;
use axum::response::{IntoResponse, Response};
use axum::routing::get;
use axum::{Json, Router};
use dq_server::Node;
use sqlx::SqlitePool;
use tokio::net::TcpListener;
use tokio::sync::oneshot;

/// Long enough for an election. After that, a load balancer should try another instance.
const CATCH_UP_TIMEOUT: Duration = Duration::from_secs(5);

/// How long a shutdown waits for the requests in progress, in case a client has stalled.
const DRAIN_TIMEOUT: Duration = Duration::from_secs(20);

#[derive(Clone)]
pub struct App {
    pub node: Node,
    pub writers: SqlitePool,
    pub readers: SqlitePool,
}

/// Serves HTTP until `shutdown` completes, and then finishes the requests in progress.
pub async fn serve(
    address: SocketAddr,
    app: App,
    shutdown: impl Future<Output = ()>,
) -> io::Result<()> {
    let routes = Router::new()
        .route("/notes", get(list_notes).post(add_note))
        .route("/readyz", get(async || "ready\n"))
        .route_layer(map_request_with_state(app.clone(), catch_up))
        // These also work without a leader, since a restart would not bring a majority back.
        .route("/livez", get(async || "alive\n"))
        .route("/metrics", get(metrics))
        .with_state(app);

    let listener = TcpListener::bind(address).await?;
    log::info!("serving http://{}/notes", listener.local_addr()?);
    let (stop, stopped) = oneshot::channel::<()>();
    let server = axum::serve(listener, routes).with_graceful_shutdown(async { _ = stopped.await });
    let server = tokio::spawn(server.into_future());
    shutdown.await;
    drop(stop);
    if tokio::time::timeout(DRAIN_TIMEOUT, server).await.is_err() {
        log::warn!("giving up on the requests that are still open");
    }
    Ok(())
}

/// After this one round trip, all queries of the request see every write that any instance has acknowledged before it.
async fn catch_up(State(app): State<App>, request: Request) -> Result<Request, StatusCode> {
    if let Err(error) = app.node.catch_up_async(CATCH_UP_TIMEOUT).await {
        log::warn!("{error}");
        return Err(StatusCode::SERVICE_UNAVAILABLE);
    }
    Ok(request)
}

async fn list_notes(State(app): State<App>) -> Result<Json<Vec<(i64, String)>>, Failure> {
    let select = sqlx::query_as("SELECT id, text FROM note ORDER BY id");
    Ok(Json(select.fetch_all(&app.readers).await?))
}

async fn add_note(State(app): State<App>, text: String) -> Result<Json<i64>, Failure> {
    // Outside a transaction, `fetch_one` would return the id even if the commit then failed.
    let mut transaction = app.writers.begin().await?;
    let insert = sqlx::query_scalar("INSERT INTO note (text) VALUES (?) RETURNING id");
    let id = insert.bind(text).fetch_one(&mut *transaction).await?;
    transaction.commit().await?;
    Ok(Json(id))
}

/// The node's metrics, in Prometheus's text format.
async fn metrics(State(app): State<App>) -> Result<String, StatusCode> {
    let metrics = app.node.metrics().ok_or(StatusCode::SERVICE_UNAVAILABLE)?;
    Ok(metrics.to_string())
}

struct Failure(sqlx::Error);

impl From<sqlx::Error> for Failure {
    fn from(error: sqlx::Error) -> Failure {
        Failure(error)
    }
}

impl IntoResponse for Failure {
    fn into_response(self) -> Response {
        log::error!("{}", self.0);
        StatusCode::INTERNAL_SERVER_ERROR.into_response()
    }
}

#[cfg(test)]
mod tests {
    use std::error::Error;

    use dq_server::TemporaryCluster;

    use super::*;

    async fn open(node: Node) -> Result<App, Box<dyn Error>> {
        crate::open(&node, node.address(), "no-old-file.db".as_ref()).await
    }

    #[tokio::test]
    async fn acknowledged_notes_survive_the_leader() -> Result<(), Box<dyn Error>> {
        let (cluster, mut instances) = (TemporaryCluster::start()?, Vec::new());
        for index in 0..3 {
            instances.push(open(cluster.node(index)?).await?);
        }
        let (leader, mut acknowledged) = (cluster.leader()?, Vec::new());
        for (n, app) in instances.iter().cycle().take(9).enumerate() {
            if n == 3 {
                cluster.kill(leader)?;
            }
            let response = add_note(State(app.clone()), format!("note {n}")).await;
            acknowledged.extend(response.map(|Json(id)| (id, format!("note {n}"))));
        }
        let app = open(cluster.restart(leader)?).await?;
        let Json(notes) = list_notes(State(app)).await.map_err(|failure| failure.0)?;
        assert_eq!(notes, acknowledged);
        assert_eq!(acknowledged.len(), 7, "only the killed instance fails");
        Ok(())
    }
}
