//! Routes requests to their handlers.

use hyper::body::Incoming;
use hyper::header::{CONNECTION, HeaderName, HeaderValue};
use hyper::http::request::Parts;
use hyper::{Method, Request, StatusCode};

use super::client::Client;
use super::csrf::{CsrfGuard, is_of_type};
use super::dashboard::Dashboard;
use super::databases::Databases;
use super::health::Health;
use super::members::Membership;
use super::parameters::Parameters;
use super::response::{Failure, HttpResponse};
use super::sql::{Endpoint, Sql};

/// The header in which rqlite's clients look for its version, and the version whose API this is.
const VERSION: HeaderName = HeaderName::from_static("x-rqlite-version");
const RQLITE: &str = concat!("v10.0.0+dq.", env!("CARGO_PKG_VERSION"));

/// The routes that a connection may use.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(super) enum Scope {
    /// Metrics and probes.
    Health,
    /// Like `Health`, on the main port, because all other connections have requests in flight.
    Probes,
    All,
}

/// The handlers of all routes.
pub(super) struct Router {
    pub(super) guard: CsrfGuard,
    pub(super) page: Dashboard,
    pub(super) health: Health,
    pub(super) changes: Membership,
    /// `None` if SQL is not allowed.
    pub(super) sql: Option<Sql>,
    /// As `sql`.
    pub(super) databases: Option<Databases>,
}

impl Router {
    /// Samples the counters for the dashboard's history.
    pub(super) async fn record(&self) {
        self.page.record(self.health.counters().await);
    }

    pub(super) async fn handle(
        &self,
        request: Request<Incoming>,
        scope: Scope,
        client: &Client,
    ) -> HttpResponse {
        let served = self.serve(request, scope, client).await;
        let mut response = served.unwrap_or_else(HttpResponse::from);
        let headers = response.headers_mut();
        headers.insert(VERSION, HeaderValue::from_static(RQLITE));
        if scope == Scope::Probes || client.is_stream() {
            headers.insert(CONNECTION, HeaderValue::from_static("close"));
        }
        response
    }

    async fn serve(
        &self,
        request: Request<Incoming>,
        scope: Scope,
        client: &Client,
    ) -> Result<HttpResponse, Failure> {
        let (parts, body) = request.into_parts();
        let parameters = Parameters::parse(parts.uri.query());
        let path = parts.uri.path();
        let reads = matches!(parts.method, Method::GET | Method::HEAD);
        let is_health = matches!(path, "/metrics" | "/livez" | "/readyz");
        if scope == Scope::Health && !is_health {
            return Err(not_found(path));
        }
        if !is_health {
            self.guard.check(&parts)?;
            if scope == Scope::Probes {
                return Err(Failure::unavailable("too many requests at the same time"));
            }
        }
        let endpoint = match path {
            "/db/execute" => Endpoint::Execute,
            "/db/query" => Endpoint::Query,
            "/db/request" => Endpoint::Request,
            "/" | "/page.json" | "/metrics" | "/livez" | "/readyz" | "/status" | "/nodes"
                if !reads =>
            {
                return Err(Failure::method("GET"));
            }
            "/" => return Ok(self.page.html()),
            "/page.json" => return Ok(self.page.facts(&*self.health.read().await?).await),
            "/metrics" => return self.health.metrics().await,
            "/livez" => return self.health.livez().await,
            "/readyz" => return self.health.readyz(&parameters).await,
            "/status" => return self.health.status(&parameters).await,
            "/nodes" => return self.health.nodes(&parameters).await,
            "/leader" if reads => return self.health.leader(&parameters).await,
            "/leader" | "/remove" => return self.change(&parts, body).await,
            "/db/watch" if reads => {
                let last = parts.headers.get("last-event-id");
                let last = last.and_then(|id| id.to_str().ok());
                return self.sql()?.watch(&parameters, last, client).await;
            }
            "/db/watch" => return Err(Failure::method("GET")),
            "/db/backup" | "/db/load" => {
                return self.transfer(&parts, &parameters, body, client).await;
            }
            _ => return Err(not_found(path)),
        };
        let sql = self.sql()?;
        let is_text = is_of_type(&parts.headers, "text/plain") && endpoint != Endpoint::Request;
        match endpoint {
            Endpoint::Query if reads => sql.query(&parameters, client).await,
            _ if parts.method == Method::POST => {
                sql.post(endpoint, &parameters, (body, is_text), client)
                    .await
            }
            Endpoint::Query => Err(Failure::method("GET, POST")),
            _ => Err(Failure::method("POST")),
        }
    }

    /// Downloads or uploads a whole database.
    async fn transfer(
        &self,
        parts: &Parts,
        parameters: &Parameters,
        body: Incoming,
        client: &Client,
    ) -> Result<HttpResponse, Failure> {
        let databases = self.databases.as_ref().ok_or_else(refused)?;
        match (parts.uri.path(), &parts.method) {
            ("/db/backup", &Method::GET) => databases.send(parameters, parts.version, client).await,
            ("/db/backup", _) => Err(Failure::method("GET")),
            (_, &Method::POST) => databases.load(parameters, body, client).await,
            _ => Err(Failure::method("POST")),
        }
    }

    /// Changes the membership, which is allowed wherever SQL is.
    async fn change(&self, parts: &Parts, body: Incoming) -> Result<HttpResponse, Failure> {
        self.sql()?;
        match (parts.uri.path(), &parts.method) {
            ("/leader", &Method::POST) => self.changes.step_down(body).await,
            ("/leader", _) => Err(Failure::method("GET, POST")),
            (_, &Method::DELETE) => self.changes.remove(body).await,
            _ => Err(Failure::method("DELETE")),
        }
    }

    fn sql(&self) -> Result<&Sql, Failure> {
        self.sql.as_ref().ok_or_else(refused)
    }
}

fn refused() -> Failure {
    let message = "SQL is off on this port: see --http-sql";
    Failure::new(StatusCode::FORBIDDEN, message)
}

fn not_found(path: &str) -> Failure {
    let message = format!("there is nothing at {path}");
    Failure::new(StatusCode::NOT_FOUND, message)
}
