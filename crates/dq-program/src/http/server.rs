//! Accepts HTTP/1.1 connections, with optional TLS, and enforces their limits.
//!
//! One thread serves all connections, and blocking work goes to its runtime's thread pool. There are timeouts for the
//! handshake, the request head, the body, and for a client that does not read its response.

use std::convert::Infallible;
use std::io;
use std::net::SocketAddr;
use std::pin::pin;
use std::sync::Arc;
use std::thread::JoinHandle;
use std::time::Duration;

use dq_server::TlsConfig;
use hyper::body::{Body as _, Incoming};
use hyper::server::conn::http1;
use hyper::service::service_fn;
use hyper::{Request, StatusCode};
use hyper_util::rt::{TokioIo, TokioTimer};
use tokio::io::{AsyncRead, AsyncWrite};
use tokio::net::{TcpListener, TcpStream};
use tokio::runtime::{Builder, Runtime};
use tokio::sync::watch;
use tokio::task::{JoinSet, yield_now};
use tokio::time::{Instant, sleep, timeout, timeout_at};
use tokio_rustls::{LazyConfigAcceptor, rustls};

use super::auth::Gate;
use super::client::Client;
use super::connections::Connections;
use super::dashboard::history;
use super::response::text;
use super::router::{Router, SLOW_ROUTES_MAX, Scope};
use super::transport::Transport;

/// Threads for blocking work, with a few spare for requests without SQL.
const THREADS_MAX: usize = super::sql::THREADS_MAX
    + super::databases::THREADS_MAX
    + super::dashboard::THREADS_MAX
    + SLOW_ROUTES_MAX
    + 8;

/// Connections that may wait to be accepted. With the default of 128, the kernel drops many when browsers reconnect
/// together.
const BACKLOG: i32 = 4096;

/// Timeout for a TLS handshake.
const HANDSHAKE: Duration = Duration::from_secs(10);

/// Timeout for a request head, which also limits idle time between requests.
const HEAD: Duration = Duration::from_secs(30);

/// Maximum bytes of a request head. The request line may contain a query.
const HEAD_MAX: usize = 64 * 1024;

/// A client that reads nothing of its response for this long is disconnected.
#[cfg(target_os = "linux")]
const UNREAD: Duration = Duration::from_secs(30);

/// Back-off after a failed accept, such as when file descriptors have run out.
const ACCEPT_PAUSE: Duration = Duration::from_millis(100);

/// Grace period for requests in flight when the server stops.
const STOP: Duration = Duration::from_secs(2);

/// The time after that for responding to the requests that were cancelled.
const LAST_RESPONSES: Duration = Duration::from_secs(2);

/// A listening socket, and the routes that it serves.
#[derive(Debug)]
pub(super) struct Port {
    pub(super) listener: std::net::TcpListener,
    pub(super) tls: Option<TlsConfig>,
    /// The certificate to present in place of the node's own.
    pub(super) certificate: Option<TlsConfig>,
    /// Whether requests without TLS are served too.
    pub(super) allows_plain: bool,
    pub(super) scope: Scope,
    pub(super) connections_max: usize,
}

/// The HTTP server's threads, which stop when this is dropped.
pub(crate) struct Server {
    gate: Arc<Gate>,
    stop: watch::Sender<Option<Instant>>,
    thread: Option<JoinHandle<()>>,
}

impl Server {
    /// Starts serving on these ports.
    pub(super) fn start(ports: Vec<Port>, site: Router) -> io::Result<Server> {
        let runtime = Builder::new_current_thread()
            .enable_io()
            .enable_time()
            .max_blocking_threads(THREADS_MAX)
            .thread_name("dq-http-work")
            .build()?;
        let (stop, stopping) = watch::channel(None);
        let gate = site.gate.clone();
        let thread = std::thread::Builder::new()
            .name("dq-http".to_owned())
            .spawn(move || run(runtime, ports, site, stopping))?;
        Ok(Server {
            gate,
            stop,
            thread: Some(thread),
        })
    }

    /// Reloads the password file if it has changed or `force` is set, and closes the connections that have lost their
    /// rights through it or through the revocation list.
    pub(crate) fn reload(&self, force: bool) {
        self.gate.reload(force);
    }
}

impl Drop for Server {
    fn drop(&mut self) {
        self.stop.send_replace(Some(Instant::now() + STOP));
        if let Some(thread) = self.thread.take() {
            // A panic in the thread has already been logged.
            let _ = thread.join();
        }
    }
}

fn run(
    runtime: Runtime,
    ports: Vec<Port>,
    site: Router,
    stopping: watch::Receiver<Option<Instant>>,
) {
    runtime.block_on(async {
        let site = Arc::new(site);
        let recorded = site.clone();
        tokio::spawn(async move {
            loop {
                recorded.record().await;
                sleep(history::INTERVAL).await;
            }
        });
        let mut listening = JoinSet::new();
        for port in ports {
            listening.spawn(listen(port, site.clone(), stopping.clone()));
        }
        while let Some(ended) = listening.join_next().await {
            if let Ok(Err(error)) = ended {
                log::error!("HTTP server stopped: {error}");
            }
        }
    });
    runtime.shutdown_background();
}

async fn listen(
    port: Port,
    site: Arc<Router>,
    mut stopping: watch::Receiver<Option<Instant>>,
) -> io::Result<()> {
    port.listener.set_nonblocking(true)?;
    socket2::SockRef::from(&port.listener).listen(BACKLOG)?;
    let listener = TcpListener::from_std(port.listener)?;
    let refusals = site.health.refusals.clone();
    let mut open = Connections::new(port.scope, port.connections_max, refusals);
    loop {
        let accepted = tokio::select! {
            // Connections that have ended must not count against the limit.
            biased;
            _ = stopping.changed() => break,
            Some(()) = open.ended() => continue,
            accepted = listener.accept() => accepted,
        };
        let (stream, peer) = match accepted {
            Ok(accepted) => accepted,
            Err(error) => {
                log::debug!("HTTP: {error}");
                sleep(ACCEPT_PAUSE).await;
                continue;
            }
        };
        let Some(scope) = open.admit() else {
            continue;
        };
        let client = Arc::new(Client::new(peer, stopping.clone()));
        let connection = Connection {
            site: site.clone(),
            scope,
            peer,
            certificate: port.certificate.clone(),
            client: client.clone(),
            stopping: stopping.clone(),
        };
        open.spawn(
            client,
            scope,
            connection.serve(stream, port.tls.clone(), port.allows_plain),
        );
        // Let it read its request. Otherwise a burst of connections would look idle, and evict each other.
        yield_now().await;
    }
    drop(listener);
    let all = async { while open.ended().await.is_some() {} };
    let _ = timeout(STOP + LAST_RESPONSES, all).await;
    Ok(())
}

struct Connection {
    site: Arc<Router>,
    scope: Scope,
    peer: SocketAddr,
    certificate: Option<TlsConfig>,
    client: Arc<Client>,
    stopping: watch::Receiver<Option<Instant>>,
}

impl Connection {
    async fn serve(self, stream: TcpStream, tls: Option<TlsConfig>, allows_plain: bool) {
        let (peer, client) = (self.peer, self.client.clone());
        // A socket without these options is slower, but still correct.
        let _ = stream.set_nodelay(true);
        #[cfg(target_os = "linux")]
        let _ = socket2::SockRef::from(&stream).set_tcp_user_timeout(Some(UNREAD));
        let (mut first, deadline) = ([0], Instant::now() + HANDSHAKE);
        if tls.is_some() {
            // A request begins with the name of its method, and a handshake with a control character.
            // After an error or a timeout, the connection counts as plain, and its next read reports the failure.
            let _ = timeout_at(deadline, stream.peek(&mut first)).await;
        }
        let served = match tls {
            None => self.serve_stream(stream).await,
            Some(tls) if dq_tls::is_tls(&[first[0], 3]) => {
                self.serve_tls(stream, &tls, deadline).await
            }
            Some(_) if allows_plain => {
                let _counted = self.site.meter.count_plain_connection();
                self.serve_stream(stream).await
            }
            Some(_) => demand_tls(stream, deadline).await,
        };
        client.closed();
        if let Err(error) = served {
            log::debug!("HTTP from {peer}: {error}");
        }
    }

    async fn serve_tls(
        self,
        stream: TcpStream,
        tls: &TlsConfig,
        deadline: Instant,
    ) -> Result<(), String> {
        let needs_certificate = !self.site.gate.has_passwords();
        let handshake = async {
            let begun = LazyConfigAcceptor::new(dq_tls::Acceptor::default(), stream).await?;
            let mut config = tls.server_for(&begun.client_hello(), needs_certificate);
            if let Some(certificate) = &self.certificate {
                Arc::make_mut(&mut config).cert_resolver =
                    certificate.server().cert_resolver.clone();
            }
            begun.into_stream(config).await
        };
        let stream = timeout_at(deadline, handshake).await;
        let stream = stream.map_err(|_| "the TLS handshake timed out")?;
        let refuse = |why: String| {
            self.site.gate.refuse_certificate(&self.client, &why);
            why
        };
        let stream = stream.map_err(|error| {
            match error.get_ref().and_then(|cause| cause.downcast_ref()) {
                Some(cause @ rustls::Error::InvalidCertificate(_)) => {
                    refuse(dq_tls::explain(cause))
                }
                _ => error.to_string(),
            }
        })?;
        let peer = tls.peer(stream.get_ref().1);
        if let Some(peer) = peer.map_err(|error| refuse(error.to_string()))? {
            self.client.presented(peer);
        }
        self.serve_stream(stream).await
    }

    async fn serve_stream(
        mut self,
        stream: impl AsyncRead + AsyncWrite + Unpin,
    ) -> Result<(), String> {
        let (site, scope, client) = (&self.site, self.scope, &self.client);
        let service = service_fn(|request: Request<Incoming>| async move {
            let _served = client.serve();
            if request.body().is_end_stream() {
                client.request_received();
            }
            Ok::<_, Infallible>(site.handle(request, scope, client).await)
        });
        let connection = http1::Builder::new()
            .timer(TokioTimer::new())
            .header_read_timeout(HEAD)
            .max_buf_size(HEAD_MAX)
            .max_header_size(HEAD_MAX)
            .title_case_headers(true)
            .serve_connection(TokioIo::new(Transport::new(stream, client)), service);
        let mut connection = pin!(connection);
        let ended = tokio::select! {
            ended = &mut connection => ended,
            // Dropping the connection cancels its request, and ends a download or a watch stream.
            () = site.gate.withdrawn(client), if scope != Scope::Health => {
                log::info!("HTTP: closed the connection from {}: its access was withdrawn", self.peer);
                return Ok(());
            }
            _ = self.stopping.changed() => {
                connection.as_mut().graceful_shutdown();
                connection.await
            }
        };
        ended.map_err(|error| error.to_string())
    }
}

/// Answers a request without TLS on a port that requires it.
async fn demand_tls(stream: TcpStream, deadline: Instant) -> Result<(), String> {
    const ADVICE: &str = "This port needs HTTPS: begin the address with https://. A browser also needs the steps in \
        \"Open the dashboard from another machine\", in docs/SECURITY.md.\n";
    let service =
        service_fn(|_| async { Ok::<_, Infallible>(text(StatusCode::BAD_REQUEST, ADVICE)) });
    let connection = http1::Builder::new()
        .keep_alive(false)
        .max_buf_size(HEAD_MAX)
        .title_case_headers(true)
        .serve_connection(TokioIo::new(stream), service);
    match timeout_at(deadline, connection).await {
        Ok(Ok(())) => Err("a request without TLS".to_owned()),
        Ok(Err(error)) => Err(error.to_string()),
        Err(_) => Err("the TLS handshake timed out".to_owned()),
    }
}
