//! The HTTP handlers.

use std::time::Duration;

use axum::body::Body;
use axum::extract::{Path, Query, State};
use axum::http::StatusCode;
use axum::http::header::CONTENT_TYPE;
use axum::response::sse::{Event, KeepAlive, Sse};
use axum::response::{Html, IntoResponse, Response};
use axum::routing::{get, put};
use axum::{Extension, Json, Router};
use dq_server::dq_client::{self, Batch, ErrorKind, FromRow, Outcome, Value, named};
use dq_server::{Database, Node};
use futures_util::future::{BoxFuture, Shared};
use futures_util::{Stream, StreamExt, TryStreamExt};
use serde::{Deserialize, Serialize};

/// Long enough for an election. After that, a load balancer should prefer the other instances.
const READY_TIMEOUT: Duration = Duration::from_secs(3);

/// Completes when the service begins to shut down.
pub type Shutdown = Shared<BoxFuture<'static, ()>>;

/// Returns the service's routes.
pub fn routes(db: Database, shutdown: Shutdown) -> Router {
    Router::new()
        .route("/", get(|| async { Html(include_str!("index.html")) }))
        .route("/notes", get(list).post(add))
        .route("/notes/{id}", put(change))
        .route("/export", get(export))
        .route("/events", get(events).layer(Extension(shutdown)))
        .with_state(db)
}

/// Returns the routes for a supervisor, a load balancer and Prometheus.
pub fn monitoring(node: Node) -> Router {
    Router::new()
        // This passes without a leader, since a restart would not bring a majority back.
        .route("/livez", get(|| async { "alive\n" }))
        .route("/readyz", get(ready))
        .route("/metrics", get(metrics))
        .with_state(node)
}

/// Succeeds if the node reaches a leader and has caught up with it.
async fn ready(State(node): State<Node>) -> Result<&'static str, StatusCode> {
    match tokio::time::timeout(READY_TIMEOUT, node.ready()).await {
        Ok(Ok(())) => Ok("ready\n"),
        _ => Err(StatusCode::SERVICE_UNAVAILABLE),
    }
}

async fn metrics(State(node): State<Node>) -> Result<String, StatusCode> {
    let metrics = node.metrics().ok_or(StatusCode::SERVICE_UNAVAILABLE)?;
    Ok(metrics.to_string())
}

#[derive(Debug, Serialize, FromRow)]
struct Note {
    id: i64,
    text: String,
    tag: Option<String>,
    version: i64,
}

#[derive(Debug, Deserialize)]
struct Filter {
    tag: Option<String>,
    /// Words to search for.
    find: Option<String>,
    /// How many notes come before the page.
    #[serde(default)]
    skip: u32,
}

impl Filter {
    /// Returns the SQL and parameters that select the matching notes.
    fn query(&self) -> (&'static str, Vec<Value>) {
        match (&self.find, &self.tag) {
            (Some(words), _) => {
                let sql = "SELECT note.* FROM note_search JOIN note ON note.id = note_search.rowid \
                           WHERE note_search MATCH ? ORDER BY rank";
                // Quote the input, so that FTS5 treats it as a phrase instead of query syntax.
                (sql, vec![format!("\"{}\"", words.replace('"', "")).into()])
            }
            (None, Some(tag)) => {
                let sql = "SELECT * FROM note WHERE tag = ? ORDER BY id DESC";
                (sql, vec![tag.into()])
            }
            (None, None) => ("SELECT * FROM note ORDER BY id DESC", vec![]),
        }
    }

    /// Like [`Filter::query`], for one page of them.
    fn page(&self) -> (String, Vec<Value>) {
        let (sql, mut values) = self.query();
        values.push(self.skip.into());
        (format!("{sql} LIMIT 100 OFFSET ?"), values)
    }
}

/// Lists a page of notes, with their total in a header. The reads run in this process, yet see every write that any node has acknowledged.
async fn list(
    State(db): State<Database>,
    Query(filter): Query<Filter>,
) -> Result<impl IntoResponse, ApiError> {
    // Both queries see the same version, whatever is written in between.
    let snapshot = db.read().snapshot().await?;
    let ((all, values), (page, page_values)) = (filter.query(), filter.page());
    let total: i64 = snapshot
        .query_one(&format!("SELECT count(*) FROM ({all})"), values)
        .await?;
    let notes: Vec<Note> = snapshot.query(&page, page_values).await?;
    Ok(([("X-Total-Count", total)], Json(notes)))
}

/// Exports all notes, one JSON object on each line. The query runs only as fast as the client reads.
async fn export(State(db): State<Database>) -> impl IntoResponse {
    let sql = "SELECT json_object('id', id, 'text', text, 'tag', tag) || char(10) FROM note";
    // An error closes the connection, so the client can tell that the export is incomplete.
    let lines = Body::from_stream(db.read().stream::<String>(sql, ()));
    ([(CONTENT_TYPE, "application/jsonl")], lines)
}

/// A live query: streams the notes as server-sent events whenever they change on any node.
async fn events(
    State(db): State<Database>,
    Extension(shutdown): Extension<Shutdown>,
    Query(filter): Query<Filter>,
) -> Result<Sse<impl Stream<Item = dq_client::Result<Event>>>, ApiError> {
    let (sql, values) = filter.page();
    // An error closes the connection. The browser then reconnects.
    let results = db.watch(&sql, values)?.into_stream::<Note>();
    let event = |notes| Event::default().json_data(notes).expect("notes are JSON");
    // A shutdown waits for every response, so this one has to end.
    let events = results.map_ok(event).take_until(shutdown);
    Ok(Sse::new(events).keep_alive(KeepAlive::default()))
}

#[derive(Debug, Deserialize)]
struct NewNote {
    text: String,
    tag: Option<String>,
}

/// Adds a note. By the time this responds, the note is durable on a majority of the nodes.
async fn add(State(db): State<Database>, Json(note): Json<NewNote>) -> ApiResult<Note> {
    let NewNote { text, tag } = note;
    let sql = "INSERT INTO note (text, tag, version) \
               VALUES (:text, :tag, (SELECT coalesce(max(version), 0) + 1 FROM note)) RETURNING *";
    let note = db.leader().query_one(sql, named! { text, tag }).await?;
    Ok(Json(note))
}

#[derive(Debug, Deserialize)]
struct Change {
    text: String,
    /// The version that the user has seen.
    version: i64,
}

/// Updates a note with optimistic locking: fails if another user has changed it in the meantime.
async fn change(
    State(db): State<Database>,
    Path(id): Path<i64>,
    Json(change): Json<Change>,
) -> ApiResult<Note> {
    // A batch is one transaction in one request, so other writers never wait for the network.
    let mut batch = Batch::new();
    let sql = "UPDATE note SET text = ?, version = (SELECT max(version) + 1 FROM note) \
               WHERE id = ? AND version = ? RETURNING *";
    let changed = batch.query_optional(sql, (change.text, id, change.version));
    let exists = batch.query_one("SELECT EXISTS (SELECT 1 FROM note WHERE id = ?)", (id,));
    let results = db.batch(batch).await?;
    match results.get(changed)? {
        Some(note) => Ok(Json(note)),
        None if results.get(exists)? => Err(ApiError::Changed),
        None => Err(ApiError::NotFound),
    }
}

type ApiResult<T> = Result<Json<T>, ApiError>;

/// A failed request.
#[derive(Debug)]
enum ApiError {
    NotFound,
    Changed,
    Database(dq_client::Error),
}

impl From<dq_client::Error> for ApiError {
    fn from(error: dq_client::Error) -> ApiError {
        ApiError::Database(error)
    }
}

impl IntoResponse for ApiError {
    fn into_response(self) -> Response {
        let error = match self {
            ApiError::NotFound => return (StatusCode::NOT_FOUND, "no such note").into_response(),
            ApiError::Changed => {
                let text = "the note has changed in the meantime";
                return (StatusCode::CONFLICT, text).into_response();
            }
            ApiError::Database(error) => error,
        };
        log::warn!("{error}");
        let status = match error.kind() {
            ErrorKind::Sql | ErrorKind::Type | ErrorKind::RowCount | ErrorKind::Constraint => {
                StatusCode::INTERNAL_SERVER_ERROR
            }
            // Probably transient, for example during a leader election.
            _ => StatusCode::SERVICE_UNAVAILABLE,
        };
        let text = match error.outcome() {
            Outcome::NotDone => "the request had no effect: try again",
            Outcome::Unknown | Outcome::Done => {
                "the request may have taken effect: check before you try again"
            }
        };
        (status, text).into_response()
    }
}

#[cfg(test)]
mod tests {
    use dq_server::TemporaryCluster;

    use super::*;

    #[tokio::test]
    async fn acknowledged_notes_survive_the_leader() -> Result<(), Box<dyn std::error::Error>> {
        let (cluster, mut instances) = (TemporaryCluster::start()?, Vec::new());
        for index in 0..3 {
            instances.push(crate::open(&cluster.node(index)?).await?);
        }
        let (leader, mut acknowledged) = (cluster.leader()?, Vec::new());
        for (n, db) in instances.iter().cycle().take(9).enumerate() {
            if n == 3 {
                cluster.kill(leader)?;
            }
            let (text, tag) = (format!("note {n}"), None);
            let response = add(State(db.clone()), Json(NewNote { text, tag })).await;
            acknowledged.extend(response.map(|Json(note)| note.text));
        }
        let db = crate::open(&cluster.restart(leader)?).await?;
        let sql = "SELECT text FROM note ORDER BY id";
        assert_eq!(db.read().query::<String>(sql, ()).await?, acknowledged);
        assert_eq!(acknowledged.len(), 7, "only the killed instance fails");
        Ok(())
    }
}
