//! The Prometheus endpoint of a process that has no other HTTP server, such as an application on the C library.
//!
//! One thread serves one request at a time. That is enough for a scraper, and keeps an asynchronous runtime out of the
//! application's process.

use std::io::{self, Read, Write};
use std::net::{Shutdown, SocketAddr, TcpStream};
use std::sync::{Arc, Mutex};
use std::time::{Duration, Instant};

use dq_os::lock;
use mio::net::TcpListener;
use mio::{Events, Interest, Poll, Token, Waker};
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
pub struct MetricsEndpoint(Arc<Shared>);

/// The thread waits in a poll, since macOS cannot end a blocked `accept` by shutting the listener down.
#[derive(Debug)]
struct Shared {
    /// `None` once the endpoint is dropped.
    listener: Mutex<Option<TcpListener>>,
    waker: Waker,
}

impl MetricsEndpoint {
    /// Serves the text that `render` returns. `None` stands for a node that does not respond.
    ///
    /// # Errors
    /// The address cannot be bound, or the thread cannot be started.
    pub fn start(
        address: SocketAddr,
        render: impl Fn() -> Option<String> + Send + 'static,
    ) -> io::Result<MetricsEndpoint> {
        let (mut listener, mut poll) = (TcpListener::bind(address)?, Poll::new()?);
        poll.registry()
            .register(&mut listener, Token(0), Interest::READABLE)?;
        let shared = Arc::new(Shared {
            listener: Mutex::new(Some(listener)),
            waker: Waker::new(poll.registry(), Token(1))?,
        });
        let endpoint = MetricsEndpoint(Arc::clone(&shared));
        named_thread("dq-metrics").spawn(move || {
            let accept = || lock(&shared.listener).as_ref().map(TcpListener::accept);
            while let Some(accepted) = accept() {
                match accepted.map(|(stream, _)| serve(stream.into(), &render)) {
                    Err(error) if error.kind() == io::ErrorKind::WouldBlock => {
                        // Only a signal makes it fail.
                        let _ = poll.poll(&mut Events::with_capacity(2), None);
                    }
                    Err(_) => std::thread::sleep(RETRY_DELAY),
                    Ok(Err(error)) => log::debug!("a request for metrics failed: {error}"),
                    Ok(Ok(())) => {}
                }
            }
        })?;
        Ok(endpoint)
    }
}

impl Drop for MetricsEndpoint {
    fn drop(&mut self) {
        if let Some(listener) = lock(&self.0.listener).take() {
            // On Linux, this also stops any copy in a forked process.
            let _ = SockRef::from(&listener).shutdown(Shutdown::Both);
        }
        let _ = self.0.waker.wake();
    }
}

fn serve(mut stream: TcpStream, render: &dyn Fn() -> Option<String>) -> io::Result<()> {
    stream.set_nonblocking(false)?;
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

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn dropping_frees_the_port_and_ends_the_thread() {
        let address = dq_blackbox::servers::free_address().unwrap();
        let (sender, renders) = std::sync::mpsc::channel();
        let render = move || sender.send(()).ok().map(|()| "up 1".to_owned());
        let endpoint = MetricsEndpoint::start(address.parse().unwrap(), render).unwrap();
        for _ in 0..2 {
            let mut stream = TcpStream::connect(&address).unwrap();
            stream.write_all(b"GET /metrics HTTP/1.1\r\n\r\n").unwrap();
            assert!(io::read_to_string(stream).unwrap().ends_with("up 1"));
        }
        drop(endpoint);
        std::net::TcpListener::bind(&address).unwrap();
        assert_eq!(renders.iter().count(), 2);
    }
}
