//! A client over HTTP that does little itself: fixed requests, and responses of which it reads the status and the length.

use std::io::{self, BufRead, BufReader, Read, Write};
use std::net::TcpStream;
use std::sync::atomic::{AtomicBool, AtomicU64, Ordering};
use std::thread;
use std::time::{Duration, Instant};

use super::product::Cluster;

/// Time before the measurement.
const WARM_UP: Duration = Duration::from_millis(500);

/// Longest wait for a response.
pub(crate) const TIMEOUT: Duration = Duration::from_secs(30);

/// An open connection.
pub(crate) struct Connection {
    stream: BufReader<TcpStream>,
    host: String,
}

impl Connection {
    pub(super) fn open(address: &str, timeout: Duration) -> io::Result<Connection> {
        let stream = TcpStream::connect(address)?;
        stream.set_nodelay(true)?;
        stream.set_read_timeout(Some(timeout))?;
        Ok(Connection {
            stream: BufReader::new(stream),
            host: address.to_owned(),
        })
    }

    /// Gets a path, and returns the whole response, after which the server closes the connection.
    pub(super) fn get(mut self, path: &str) -> io::Result<String> {
        let request = format!("GET {path} HTTP/1.0\r\nHost: {}\r\n\r\n", self.host);
        self.stream.get_mut().write_all(request.as_bytes())?;
        io::read_to_string(self.stream)
    }

    /// Posts JSON, and returns the content of the response.
    ///
    /// # Errors
    /// The response has another status than 200, or names an error.
    pub(crate) fn post(&mut self, path: &str, body: &str) -> io::Result<Vec<u8>> {
        let request = format!(
            "POST {path} HTTP/1.1\r\nHost: {}\r\nContent-Type: application/json\r\nContent-Length: {}\r\n\r\n{body}",
            self.host,
            body.len()
        );
        self.stream.get_mut().write_all(request.as_bytes())?;
        let mut line = String::new();
        self.stream.read_line(&mut line)?;
        let is_good = line.contains(" 200 ");
        let mut length = 0;
        while !line.trim_end().is_empty() {
            line.clear();
            self.stream.read_line(&mut line)?;
            if let Some((name, value)) = line.split_once(':')
                && name.eq_ignore_ascii_case("content-length")
            {
                length = value.trim().parse().map_err(io::Error::other)?;
            }
        }
        let mut content = vec![0; length];
        self.stream.read_exact(&mut content)?;
        let has_error = content.windows(8).any(|part| part == b"\"error\":");
        if !is_good || has_error {
            let text = String::from_utf8_lossy(&content).into_owned();
            return Err(io::Error::other(format!("{path}: {text}")));
        }
        Ok(content)
    }
}

/// Returns the requests per second of so many connections, each of which waits for its responses. `request` returns
/// the path and the body for a unique number.
pub(super) fn measure(
    cluster: &Cluster,
    request: impl Fn(u64) -> (&'static str, String) + Sync,
    connections: usize,
    duration: Duration,
) -> io::Result<f64> {
    let (count, ended) = (AtomicU64::new(0), AtomicBool::new(false));
    let client = |first: u64| -> io::Result<()> {
        let mut connection = cluster.connect(cluster.first_leader, TIMEOUT)?;
        let mut number = first << 32;
        while !ended.load(Ordering::Relaxed) {
            number += 1;
            let (path, body) = request(number);
            connection.post(path, &body)?;
            count.fetch_add(1, Ordering::Relaxed);
        }
        Ok(())
    };
    thread::scope(|scope| {
        let clients: Vec<_> = (1..=connections as u64)
            .map(|first| scope.spawn(move || client(first)))
            .collect();
        thread::sleep(WARM_UP);
        let (before, began) = (count.load(Ordering::Relaxed), Instant::now());
        thread::sleep(duration);
        let done = count.load(Ordering::Relaxed) - before;
        let rate = done as f64 / began.elapsed().as_secs_f64();
        ended.store(true, Ordering::Relaxed);
        for client in clients {
            client.join().expect("a client does not panic")?;
        }
        Ok(rate)
    })
}
