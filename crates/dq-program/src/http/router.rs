//! Routes requests to their handlers, once they have the permission that the route requires.

use std::pin::pin;
use std::sync::Arc;

use dq_server::internals::Meter;
use hyper::body::Incoming;
use hyper::header::{CONNECTION, HeaderName, HeaderValue, WWW_AUTHENTICATE};
use hyper::http::request::Parts;
use hyper::{Method, Request, StatusCode};

use super::auth::{Access, Gate, Permission};
use super::client::Client;
use super::csrf::{CsrfGuard, is_of_type};
use super::dashboard::{self, Console, Dashboard};
use super::databases::Databases;
use super::health::Health;
use super::members::Membership;
use super::parameters::Parameters;
use super::quota::FairSemaphore;
use super::response::{Failure, HttpResponse};
use super::sql::{Endpoint, Sql};

/// The header in which rqlite's clients look for its version, and the version whose API this is.
const VERSION: HeaderName = HeaderName::from_static("x-rqlite-version");
const RQLITE: &str = concat!("v10.0.0+dq.", env!("CARGO_PKG_VERSION"));

/// The header of the dashboard's own requests. They get no challenge for a password, since the browser would open a dialog
/// at every poll, and keep the request waiting.
const BACKGROUND: HeaderName = HeaderName::from_static("x-dq-dashboard");

/// How many requests without SQL may wait for another node at once, each on a thread. Others queue.
pub(super) const SLOW_ROUTES_MAX: usize = 64;

/// The routes that a connection may use.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(super) enum Scope {
    /// Metrics and probes.
    Health,
    /// Like `Health`, on the main port, because all other connections have requests in flight.
    Probes,
    All,
}

#[derive(Debug, Clone, Copy, PartialEq, Eq)]
enum Handler {
    Page,
    PageFacts,
    Run,
    CancelRun,
    Metrics,
    Live,
    Ready,
    Status,
    Nodes,
    Leader,
    StepDown,
    Remove,
    QueryInUrl,
    Sql(Endpoint),
    Watch,
    Backup,
    Load,
}

impl Handler {
    fn uses_database(self) -> bool {
        use Handler::{Backup, Load, QueryInUrl, Run, Sql, Watch};
        matches!(self, QueryInUrl | Sql(_) | Watch | Backup | Load | Run)
    }

    fn may_write(self) -> bool {
        use Handler::{Load, Remove, Sql, StepDown};
        matches!(
            self,
            Sql(Endpoint::Execute | Endpoint::Request) | Load | Remove | StepDown
        )
    }
}

/// Every route, with the permission that it requires. No handler can be reached in any other way.
#[rustfmt::skip]
const ROUTES: &[(&str, &str, Permission, Handler)] = &[
    ("GET",    "/",           Permission::Ui,        Handler::Page),
    ("GET",    "/page.json",  Permission::Ui,        Handler::PageFacts),
    ("GET",    "/page/alive", Permission::Ui,        Handler::Live),
    ("POST",   "/page/run",   Permission::Query,     Handler::Run),
    ("DELETE", "/page/run",   Permission::Query,     Handler::CancelRun),
    ("GET",    "/metrics",    Permission::Status,    Handler::Metrics),
    ("GET",    "/livez",      Permission::Ready,     Handler::Live),
    ("GET",    "/readyz",     Permission::Ready,     Handler::Ready),
    ("GET",    "/status",     Permission::Status,    Handler::Status),
    ("GET",    "/nodes",      Permission::Status,    Handler::Nodes),
    ("GET",    "/leader",     Permission::Status,    Handler::Leader),
    ("POST",   "/leader",     Permission::LeaderOps, Handler::StepDown),
    ("DELETE", "/remove",     Permission::Remove,    Handler::Remove),
    ("GET",    "/db/query",   Permission::Query,     Handler::QueryInUrl),
    ("POST",   "/db/query",   Permission::Query,     Handler::Sql(Endpoint::Query)),
    ("POST",   "/db/request", Permission::Query,     Handler::Sql(Endpoint::Request)),
    ("POST",   "/db/execute", Permission::Execute,   Handler::Sql(Endpoint::Execute)),
    ("GET",    "/db/watch",   Permission::Query,     Handler::Watch),
    ("GET",    "/db/backup",  Permission::Backup,    Handler::Backup),
    ("POST",   "/db/load",    Permission::Load,      Handler::Load),
];

/// The handlers of all routes.
pub(super) struct Router {
    pub(super) guard: CsrfGuard,
    pub(super) gate: Arc<Gate>,
    /// The database of requests that name none.
    pub(super) database: String,
    pub(super) page: Dashboard,
    pub(super) health: Health,
    pub(super) changes: Membership,
    pub(super) slow_routes: FairSemaphore,
    /// `None` if SQL is not allowed.
    pub(super) sql: Option<Sql>,
    /// As `sql`.
    pub(super) databases: Option<Databases>,
    /// As `sql`.
    pub(super) console: Option<Console>,
    /// SQL is allowed only for clients with a certificate, although the port admits others too.
    pub(super) sql_needs_certificate: bool,
    pub(super) meter: Meter,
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
        let is_background = request.headers().contains_key(BACKGROUND);
        let served = self.serve(request, scope, client).await;
        let mut response = served.unwrap_or_else(HttpResponse::from);
        let headers = response.headers_mut();
        headers.insert(VERSION, HeaderValue::from_static(RQLITE));
        if is_background {
            headers.remove(WWW_AUTHENTICATE);
        }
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
        let (permission, handler) = route(&parts.method, path)?;
        if scope == Scope::Health {
            // The metrics port has no authentication.
            return self.probe(handler, &parameters).await;
        }
        let database = parameters.get("db").unwrap_or(&self.database);
        let access = self
            .gate
            .admit(&parts.headers, client, permission, database);
        let access = &access.await?;
        // Commands call it `--database`. If it were ignored, the request would use the wrong database.
        let mut named = parameters.all("database");
        if handler.uses_database() && named.any(|it| !it.is_empty() && it != database) {
            return Err(Failure::bad(
                "unknown parameter `database`: select the database with `db=NAME`; nothing was done",
            ));
        }
        // A misspelt `transaction` or `db` would change what is written or backed up. Queries ignore other unknown names, as in
        // rqlite, because browsers add some to get around caches.
        let is_strict = handler.may_write() || matches!(handler, Handler::Backup);
        let may_mean_db = |name: &str| {
            let name = name.to_lowercase();
            handler.uses_database() && (name.starts_with("db") || name.starts_with("database"))
        };
        parameters.check_names(|name| is_strict || may_mean_db(name))?;
        let handled = pin!(self.dispatch(handler, (&parts, body), &parameters, access, client));
        match handler {
            // These have to say whether they may have written.
            Handler::Sql(_) | Handler::Load => handled.await,
            _ => client.until_stopped(handled).await?,
        }
    }

    async fn dispatch(
        &self,
        handler: Handler,
        (parts, body): (&Parts, Incoming),
        parameters: &Parameters,
        access: &Arc<Access>,
        client: &Client,
    ) -> Result<HttpResponse, Failure> {
        let _turn = match handler {
            Handler::StepDown | Handler::Remove => {
                Some(self.slow_routes.acquire(client.address()).await)
            }
            Handler::Ready if parameters.has("sync") => {
                Some(self.slow_routes.acquire(client.address()).await)
            }
            _ => None,
        };
        let is_stranger = self.sql_needs_certificate && client.peer().is_none();
        match handler {
            Handler::StepDown | Handler::Remove if is_stranger => Err(refused()),
            _ if is_stranger && handler.uses_database() => Err(refused()),
            Handler::Page => Ok(dashboard::file(parts.uri.path())),
            // A browser sends a password unasked only below the directory that has asked for it, so logins happen here.
            Handler::PageFacts if parameters.has("login") && !access.sees(access.database()) => {
                Err(access.refuse(Permission::Query))
            }
            Handler::PageFacts => {
                let metrics = self.health.read().await?;
                self.page.facts(&metrics, access, is_stranger).await
            }
            Handler::Run => {
                let script = self.sql()?.read_body(body, client).await?;
                self.console()?.run(script, parameters, access, client)
            }
            Handler::CancelRun => self.console()?.cancel(parameters),
            Handler::Metrics | Handler::Live | Handler::Ready => {
                self.probe(handler, parameters).await
            }
            Handler::Status => self.health.status(parameters).await,
            Handler::Nodes => self.health.nodes(parameters).await,
            Handler::Leader => self.health.leader(parameters).await,
            Handler::StepDown => self.changes()?.step_down(body).await,
            Handler::Remove => self.changes()?.remove(body).await,
            Handler::QueryInUrl => self.sql()?.query(parameters, access, client).await,
            Handler::Sql(endpoint) => {
                let is_text =
                    is_of_type(&parts.headers, "text/plain") && endpoint != Endpoint::Request;
                let sql = self.sql()?;
                sql.post(endpoint, parameters, (body, is_text), access, client)
                    .await
            }
            Handler::Watch => {
                let last = parts.headers.get("last-event-id");
                let last = last.and_then(|id| id.to_str().ok());
                self.sql()?.watch(parameters, last, access, client).await
            }
            Handler::Backup => {
                let databases = self.databases()?;
                databases
                    .send(parameters, parts.version, access, client)
                    .await
            }
            Handler::Load => self.databases()?.load(body, access, client).await,
        }
    }

    async fn probe(
        &self,
        handler: Handler,
        parameters: &Parameters,
    ) -> Result<HttpResponse, Failure> {
        match handler {
            Handler::Metrics => self.health.metrics().await,
            Handler::Ready => self.health.readyz(parameters).await,
            _ => self.health.livez().await,
        }
    }

    /// The membership can be changed wherever SQL is allowed.
    fn changes(&self) -> Result<&Membership, Failure> {
        self.sql().map(|_| &self.changes)
    }

    fn console(&self) -> Result<&Console, Failure> {
        self.console.as_ref().ok_or_else(refused)
    }

    fn databases(&self) -> Result<&Databases, Failure> {
        self.databases.as_ref().ok_or_else(refused)
    }

    fn sql(&self) -> Result<&Sql, Failure> {
        self.sql.as_ref().ok_or_else(refused)
    }
}

fn route(method: &Method, path: &str) -> Result<(Permission, Handler), Failure> {
    let path = if dashboard::has_file(path) { "/" } else { path };
    let routes = || ROUTES.iter().filter(|route| route.1 == path);
    // A backup is too expensive to make for its headers alone.
    let method = match method.as_str() {
        "HEAD" if path != "/db/backup" => "GET",
        method => method,
    };
    if let Some(&(.., permission, handler)) = routes().find(|route| route.0 == method) {
        return Ok((permission, handler));
    }
    let allowed: Vec<&str> = routes().map(|route| route.0).collect();
    if allowed.is_empty() {
        return Err(not_found(path));
    }
    Err(Failure::method(&allowed.join(", ")))
}

fn refused() -> Failure {
    let message = "SQL is off on this port: see --http-sql";
    Failure::new(StatusCode::FORBIDDEN, message)
}

fn not_found(path: &str) -> Failure {
    let message = format!("there is nothing at {path}");
    Failure::new(StatusCode::NOT_FOUND, message)
}
