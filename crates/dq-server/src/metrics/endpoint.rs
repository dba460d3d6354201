//! The Prometheus endpoint of a process that has no other HTTP server, such as an application on the C library.
//!
//! One thread serves one request at a time. That is enough for a scraper, and keeps an asynchronous runtime out of the
//! application's process.

use std::io::{self, Read, Write};
use std::net::{Shutdown, SocketAddr, TcpListener, TcpStream};
use std::time::{Duration, Instant};

use socket2::SockRef;

use crate::io::sys::threads::named_thread;

/// How long a client may take to send its request, and how long a write may block.
const TIMEOUT: Duration = Duration::from_secs(2);

/// The maximum size of a request's line and headers.
const HEAD_BYTES_MAX: usize = 8192;

/// Delay after a failed accept, which most likely means that file descriptors have run out.
const RETRY_DELAY: Duration = Duration::from_millis(100);

/// A running endpoint. Dropping it frees the port.
#[derive(Debug)]
pub struct MetricsEndpoint(TcpListener);

impl MetricsEndpoint {
    /// Serves the text that `render` returns. `None` stands for a node that does not respond.
    ///
    /// # Errors
    /// The address cannot be bound, or the thread cannot be started.
    pub fn start(
        address: SocketAddr,
        render: impl Fn() -> Option<String> + Send + 'static,
    ) -> io::Result<MetricsEndpoint> {
        let listener = TcpListener::bind(address)?;
        let accepting = listener.try_clone()?;
        named_thread("dq-metrics").spawn(move || {
            for stream in accepting.incoming() {
                match stream.map(|stream| serve(stream, &render)) {
                    Err(error) if error.kind() == io::ErrorKind::InvalidInput => return,
                    Err(_) => std::thread::sleep(RETRY_DELAY),
                    Ok(Err(error)) => log::debug!("a request for metrics failed: {error}"),
                    Ok(Ok(())) => {}
                }
            }
        })?;
        Ok(MetricsEndpoint(listener))
    }
}

impl Drop for MetricsEndpoint {
    fn drop(&mut self) {
        // This makes `accept` fail with EINVAL, which stops the thread.
        let _ = SockRef::from(&self.0).shutdown(Shutdown::Both);
    }
}

fn serve(mut stream: TcpStream, render: &dyn Fn() -> Option<String>) -> io::Result<()> {
    let head = read_head(&mut stream)?;
    let is_scrape = head.starts_with(b"GET /metrics ") || head.starts_with(b"GET /metrics?");
    let (status, body) = match is_scrape.then(render) {
        Some(Some(metrics)) => ("200 OK", metrics),
        Some(None) => (
            "503 Service Unavailable",
            "the node has stopped or does not respond\n".into(),
        ),
        None => ("404 Not Found", "only GET /metrics is served\n".into()),
    };
    let response = format!(
        "HTTP/1.1 {status}\r\nContent-Type: text/plain; version=0.0.4; charset=utf-8\r\n\
         Content-Length: {}\r\nConnection: close\r\n\r\n{body}",
        body.len()
    );
    stream.set_write_timeout(Some(TIMEOUT))?;
    stream.write_all(response.as_bytes())
}

fn read_head(stream: &mut TcpStream) -> io::Result<Vec<u8>> {
    let deadline = Instant::now() + TIMEOUT;
    let (mut head, mut size) = (vec![0; HEAD_BYTES_MAX], 0);
    while !head[..size].windows(4).any(|bytes| bytes == b"\r\n\r\n") {
        // A timeout of zero is an error.
        stream.set_read_timeout(Some(deadline.saturating_duration_since(Instant::now())))?;
        match stream.read(&mut head[size..]) {
            Ok(0) => return Err(io::Error::other("it is incomplete or too large")),
            Err(error) if error.kind() == io::ErrorKind::Interrupted => {}
            count => size += count?,
        }
    }
    head.truncate(size);
    Ok(head)
}
