//! Access control: who sends a request, and whether they may.
//!
//! ```text
//!   password (passwords.rs, users.rs), or else certificate ─▶ Caller ─▶ the route's permission ─▶ Access ─▶ handler
//! ```
//!
//! Invariants:
//! - Only [`Gate::admit`] makes an [`Access`], and handlers learn their database from it, so they use the one that was
//!   checked.
//! - A client's SQL runs in a session that is restricted to its [`Level`] on that database, so the node decides what
//!   a statement may do.
//! - After a reload, a connection is closed unless its last request would still be admitted.

mod passwords;
mod rate;
mod users;

use std::fmt::Display;
use std::net::IpAddr;
use std::sync::{Arc, Mutex};
use std::time::{Duration, Instant};

use dq_client::{Config, Right, Rights};
use dq_os::lock;
use dq_server::TlsConfig;
use dq_server::internals::Meter;
use dq_tls::Peer;
use hyper::header::{AUTHORIZATION, HeaderValue, RETRY_AFTER, WWW_AUTHENTICATE};
use hyper::{HeaderMap, StatusCode};
use tokio::sync::watch;
use tokio_rustls::rustls::ServerConfig;

use self::passwords::LoginError;
pub(super) use self::passwords::Passwords;
use self::rate::RateLimit;
pub(super) use self::users::Permission;
pub(crate) use self::users::{COSTS, PASSWORD_MAX, fits_bcrypt};
use self::users::{User, Users};
use super::client::Client;
use super::response::Failure;

const CHALLENGE: HeaderValue = HeaderValue::from_static("Basic realm=\"dq\", charset=\"UTF-8\"");

/// Maximum characters of a database name in a refusal, which is logged.
const NAME_MAX: usize = 256;

/// The minimum interval between log messages about statements that a node has refused.
const LOG_INTERVAL: Duration = Duration::from_secs(1);

/// What a session may do in its database. Clients of one level share sessions, since they have the same rights there.
#[derive(Debug, Clone, Copy, PartialEq, Eq, PartialOrd, Ord, Hash)]
pub(super) enum Level {
    Read,
    Write,
    Admin,
}

impl Level {
    /// Returns a configuration whose connections have this level on this database and, below `Admin`, nothing else.
    pub(super) fn restrict(self, config: &Config, database: &str) -> Config {
        let right = match self {
            Level::Read => Right::Read(database.as_bytes()),
            Level::Write => Right::Write(database.as_bytes()),
            Level::Admin => return config.clone(),
        };
        config
            .clone()
            .restrict("HTTP client", Rights::none().with(right))
    }
}

#[derive(Clone)]
enum Identity {
    /// Neither TLS nor passwords are in use.
    Unchecked,
    Anonymous,
    Certificate(Peer),
    User(Arc<User>),
}

/// The sender of a request, and the password file that it is checked against.
#[derive(Clone)]
struct Caller {
    identity: Identity,
    users: Option<Arc<Users>>,
    /// The file has become invalid since, perhaps in an edit that was meant to withdraw the permissions of `*`.
    is_outdated: bool,
}

impl Caller {
    fn allows(&self, permission: Permission, database: &str) -> bool {
        let own = match &self.identity {
            Identity::Unchecked => true,
            Identity::Anonymous => false,
            Identity::Certificate(peer) => {
                right(permission, database).is_none_or(|right| peer.rights().allows(right))
            }
            Identity::User(user) => user.grant.allows(permission, database),
        };
        // Probes go on, or a typing error would take every node out of its load balancer.
        let counts = !self.is_outdated || permission == Permission::Ready;
        let users = self.users.as_ref().filter(|_| counts);
        own || users.is_some_and(|users| users.everyone.allows(permission, database))
    }

    fn level(&self, database: &str) -> Level {
        let is_admin = match &self.identity {
            Identity::Unchecked => true,
            Identity::Anonymous => false,
            Identity::Certificate(peer) => peer.rights().is_all(),
            Identity::User(user) => user.grant.is_admin,
        };
        let users = self.users.as_ref().filter(|_| !self.is_outdated);
        if is_admin || users.is_some_and(|users| users.everyone.is_admin) {
            Level::Admin
        } else if self.allows(Permission::Execute, database) {
            Level::Write
        } else {
            Level::Read
        }
    }
}

/// Returns the right that a certificate needs in place of a permission. As on the wire, any may see the status.
fn right(permission: Permission, database: &str) -> Option<Right<'_>> {
    match permission {
        Permission::Query | Permission::Backup => Some(Right::Read(database.as_bytes())),
        Permission::Execute => Some(Right::Write(database.as_bytes())),
        Permission::Load | Permission::Remove | Permission::LeaderOps => Some(Right::Admin),
        Permission::Status | Permission::Ready | Permission::Ui => None,
    }
}

/// A request that has been admitted.
pub(super) struct Access {
    caller: Caller,
    permission: Permission,
    database: String,
    address: IpAddr,
    meter: Meter,
    log_limit: Arc<Mutex<RateLimit<()>>>,
}

impl Access {
    pub(super) fn database(&self) -> &str {
        &self.database
    }

    pub(super) fn level(&self) -> Level {
        self.caller.level(&self.database)
    }

    /// Returns whether the client may know of a database, and of the statements in it.
    pub(super) fn sees(&self, database: &str) -> bool {
        self.caller.allows(Permission::Query, database)
    }

    /// Counts and logs that the client lacks a permission, and returns the response.
    pub(super) fn refuse(&self, permission: Permission) -> Failure {
        record(
            &self.meter,
            &self.who(),
            self.address,
            &self.missing(permission),
        );
        self.refusal(permission)
    }

    /// Returns the response to a client that lacks a permission, without counting or logging it.
    pub(super) fn refusal(&self, permission: Permission) -> Failure {
        let why = self.missing(permission);
        match self.caller.identity {
            Identity::Unchecked | Identity::Anonymous => unauthorized(why),
            Identity::Certificate(_) | Identity::User(_) => {
                Failure::new(StatusCode::FORBIDDEN, why)
            }
        }
    }

    /// Logs who sent a statement that a node has refused. That node has counted it, but cannot name the client, since
    /// sessions are shared.
    pub(super) fn log_refused_statement(&self, why: &str) {
        let (mut limit, now) = (lock(&self.log_limit), Instant::now());
        if limit.allows(&(), now) {
            limit.record((), now);
            let (who, why) = (self.who(), why.replace(char::is_control, "\u{fffd}"));
            log::warn!(
                "refused a statement of HTTP {who} at {}: {why}",
                self.address
            );
        }
    }

    /// Describes the client for the log.
    fn who(&self) -> String {
        match &self.caller.identity {
            Identity::Unchecked | Identity::Anonymous => "client".to_owned(),
            Identity::Certificate(peer) => format!("client {:?}", peer.name()),
            Identity::User(user) => format!("user {:?}", user.name),
        }
    }

    /// Says what a client without this permission lacks.
    fn missing(&self, permission: Permission) -> String {
        let database: String = self.database.chars().take(NAME_MAX).collect();
        let name = permission.name();
        let missing = if permission.is_per_database() {
            format!("not authorized: missing permission {name:?} for database {database:?}")
        } else {
            format!("not authorized: missing permission {name:?}")
        };
        match self.caller.identity {
            Identity::Unchecked | Identity::Anonymous => {
                format!("{missing}; send a user name and password")
            }
            Identity::Certificate(_) => {
                right(permission, &database).map_or(missing, Right::refusal)
            }
            Identity::User(_) => missing,
        }
    }
}

fn record(meter: &Meter, who: &dyn Display, address: IpAddr, why: &str) {
    meter.record_refusal(&format!("HTTP {who} at {address}"), why);
}

/// Returns a response that makes a browser ask for a password.
fn unauthorized(why: impl ToString) -> Failure {
    Failure::new(StatusCode::UNAUTHORIZED, why).with_header(WWW_AUTHENTICATE, CHALLENGE)
}

/// Admits requests to the HTTP port.
pub(super) struct Gate {
    tls: Option<TlsConfig>,
    passwords: Option<Passwords>,
    meter: Meter,
    /// For [`Access::log_refused_statement`].
    log_limit: Arc<Mutex<RateLimit<()>>>,
    /// The TLS configuration at the last check. Every reload of its files makes a new one.
    last_tls: Mutex<Option<Arc<ServerConfig>>>,
    reloaded: watch::Sender<()>,
}

impl Gate {
    pub(super) fn new(tls: Option<TlsConfig>, passwords: Option<Passwords>, meter: Meter) -> Gate {
        Gate {
            last_tls: Mutex::new(tls.as_ref().map(TlsConfig::server)),
            tls,
            passwords,
            meter,
            log_limit: Arc::new(Mutex::new(RateLimit::new(1, LOG_INTERVAL))),
            reloaded: watch::Sender::new(()),
        }
    }

    pub(super) fn has_passwords(&self) -> bool {
        self.passwords.is_some()
    }

    /// Admits a request that needs this permission. `database` matters only if that is granted per database.
    ///
    /// # Errors
    /// The refusal, which has been counted and logged.
    pub(super) async fn admit(
        &self,
        headers: &HeaderMap,
        client: &Client,
        permission: Permission,
        database: &str,
    ) -> Result<Arc<Access>, Failure> {
        let access = Access {
            caller: self.identify(headers, client).await?,
            permission,
            database: database.to_owned(),
            address: client.address(),
            meter: self.meter.clone(),
            log_limit: self.log_limit.clone(),
        };
        if !access.caller.allows(permission, database) {
            return Err(access.refuse(permission));
        }
        let access = Arc::new(access);
        client.admitted(access.clone());
        Ok(access)
    }

    /// A password takes precedence over a certificate, which may be that of a proxy.
    async fn identify(&self, headers: &HeaderMap, client: &Client) -> Result<Caller, Failure> {
        if let Some(peer) = self.revoked(client) {
            let (who, why) = (
                format!("client {:?}", peer.name()),
                "the certificate is revoked",
            );
            record(&self.meter, &who, client.address(), why);
            return Err(Failure::new(StatusCode::FORBIDDEN, why));
        }
        let identity = match (&self.passwords, headers.get(AUTHORIZATION), client.peer()) {
            (Some(passwords), Some(header), _) => {
                // Anyone can queue for bcrypt, so doing so must not keep a connection from others.
                let login = passwords.log_in(header, client.address());
                let user = client.idle_during(login).await;
                Identity::User(user.map_err(|error| self.refuse_login(error, client))?)
            }
            (_, _, Some(peer)) => Identity::Certificate(peer.clone()),
            (None, _, None) if self.tls.as_ref().is_none_or(TlsConfig::allows_plain) => {
                Identity::Unchecked
            }
            (_, _, None) => Identity::Anonymous,
        };
        // The file may have changed while the password was being hashed.
        let caller = self.current(identity);
        caller.ok_or_else(|| self.refuse_login(LoginError::Wrong(None), client))
    }

    /// Counts and logs that the TLS handshake has refused a client's certificate.
    pub(super) fn refuse_certificate(&self, client: &Client, why: &str) {
        record(&self.meter, &"client", client.address(), why);
    }

    fn refuse_login(&self, error: LoginError, client: &Client) -> Failure {
        let (name, why) = match &error {
            LoginError::Malformed => (
                None,
                "the Authorization header is not valid Basic authentication",
            ),
            LoginError::Wrong(name) => (name.as_ref(), "wrong user name or password"),
            LoginError::TooManyFailures => (None, "too many failed logins: try again in a second"),
            LoginError::InvalidFile => {
                let why = "the node's password file is invalid, so no password is accepted: its log says what to correct";
                return Failure::new(StatusCode::SERVICE_UNAVAILABLE, why);
            }
        };
        let who = name.map_or("client".to_owned(), |name| format!("user {name:?}"));
        record(&self.meter, &who, client.address(), why);
        if error != LoginError::TooManyFailures {
            return unauthorized(why);
        }
        let failure = Failure::new(StatusCode::TOO_MANY_REQUESTS, why);
        failure.with_header(RETRY_AFTER, HeaderValue::from_static("1"))
    }

    /// Returns the caller according to the current password file, or `None` if its password is no longer valid.
    fn current(&self, identity: Identity) -> Option<Caller> {
        // In this order, since a reload that corrects the file replaces the users first.
        let is_outdated = self.passwords.as_ref().is_some_and(|it| !it.is_valid());
        let users = self.passwords.as_ref().map(Passwords::users);
        let identity = match identity {
            Identity::User(_) if is_outdated => return None,
            Identity::User(user) => Identity::User(users.as_ref()?.successor(&user)?),
            other => other,
        };
        Some(Caller {
            identity,
            users,
            is_outdated,
        })
    }

    /// Returns the connection's certificate if it has been revoked.
    fn revoked<'c>(&self, client: &'c Client) -> Option<&'c Peer> {
        let tls = self.tls.as_ref()?;
        client.peer().filter(|peer| tls.is_revoked(peer))
    }

    /// Reloads the password file if it has changed or `force` is set. After any reload, including one of the TLS files,
    /// has the connections check their rights.
    pub(super) fn reload(&self, force: bool) {
        let reloaded = self.passwords.as_ref().filter(|file| file.reload(force));
        if let Some(file) = reloaded {
            self.meter.set_invalid_passwords(!file.is_valid());
        }
        let tls = self.tls.as_ref().map(TlsConfig::server);
        let last = std::mem::replace(&mut *lock(&self.last_tls), tls.clone());
        if reloaded.is_some()
            || last
                .zip(tls)
                .is_some_and(|(old, new)| !Arc::ptr_eq(&old, &new))
        {
            self.reloaded.send_replace(());
        }
    }

    /// Resolves when a connection has lost the rights that it last used.
    pub(super) async fn withdrawn(&self, client: &Client) {
        let mut reloaded = self.reloaded.subscribe();
        while self.still_admits(client) {
            // It cannot fail, since `self` has the sender.
            let _ = reloaded.changed().await;
        }
    }

    fn still_admits(&self, client: &Client) -> bool {
        let is_unchanged = |access: Arc<Access>| {
            let now = self.current(access.caller.identity.clone());
            now.is_some_and(|now| {
                now.allows(access.permission, &access.database)
                    && (!access.permission.is_per_database()
                        || now.level(&access.database) >= access.level())
            })
        };
        self.revoked(client).is_none() && client.last_access().is_none_or(is_unchanged)
    }
}
