//! A minimal hand-written HTTP client, so that tests control every byte of a request.
//!
//! These functions panic if nothing is listening at the address, or the response is malformed or does not come.

use std::io::{ErrorKind, Read, Write};
use std::net::TcpStream;

use crate::servers::{Kind, Options, Server, free_address};
use crate::testutil::{self, TIMEOUT, add_voters, cluster};

/// The header for a JSON request body.
pub const JSON: &str = "Content-Type: application/json";

/// Starts a server with short timeouts, and returns it with its HTTP address.
pub fn start(id: u64) -> (Server, String) {
    start_with(Options::quick(id))
}

/// As [`start`], with these settings.
pub fn start_with(options: Options) -> (Server, String) {
    let http = free_address().expect("a port");
    let options = options.with(&["--http", &http]);
    (testutil::start(Kind::Dq, options), http)
}

/// Starts three voters, with the first as leader, and returns them with their HTTP addresses.
pub fn start_three() -> (Vec<Server>, Vec<String>) {
    let (servers, http): (Vec<Server>, Vec<String>) = (1..=3).map(start).unzip();
    add_voters(&cluster(&servers[..1]), &servers[1..]);
    (servers, http)
}

/// An HTTP response.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct Response {
    /// The status code.
    pub status: u16,
    /// The first line and the headers.
    pub head: String,
    /// The content.
    pub body: String,
}

/// Sends bytes, and returns all data until the other side closes.
#[track_caller]
pub fn send(address: &str, request: &[u8]) -> String {
    let mut stream = TcpStream::connect(address).expect("it listens");
    stream.set_read_timeout(Some(TIMEOUT)).expect("set");
    talk(&mut stream, request)
}

/// As [`send`], on an open connection.
#[track_caller]
pub fn talk(stream: &mut (impl Read + Write), request: &[u8]) -> String {
    // A client that is refused in the middle of its request may find the connection closed or reset.
    let _ = stream.write_all(request);
    let mut response = Vec::new();
    if let Err(error) = stream.read_to_end(&mut response) {
        assert!(
            !matches!(error.kind(), ErrorKind::WouldBlock | ErrorKind::TimedOut),
            "the deadline for the response expired after {} bytes",
            response.len()
        );
    }
    String::from_utf8(response).expect("text")
}

/// Formats a request with `Connection: close`. `headers` are lines without line endings.
pub fn request(method: &str, path: &str, headers: &[&str], body: &str) -> String {
    let headers: String = headers.iter().map(|line| format!("{line}\r\n")).collect();
    format!(
        "{method} {path} HTTP/1.1\r\nConnection: close\r\nContent-Length: {}\r\n{headers}\r\n{body}",
        body.len()
    )
}

/// Parses a response.
#[track_caller]
pub fn parse(response: &str) -> Response {
    let Some((head, body)) = response.split_once("\r\n\r\n") else {
        panic!("the connection was closed without a complete response: {response:?}");
    };
    let length = format!("Content-Length: {}", body.len());
    assert!(head.lines().any(|line| line == length), "{response}");
    let status = head.split(' ').nth(1).and_then(|code| code.parse().ok());
    Response {
        status: status.expect("a status code"),
        head: head.to_owned(),
        body: body.to_owned(),
    }
}

/// Makes a request with these headers, and no others but those of [`request`].
#[track_caller]
pub fn ask(address: &str, method: &str, path: &str, headers: &[&str], body: &str) -> Response {
    let request = request(method, path, headers, body);
    parse(&send(address, request.as_bytes()))
}

/// Sends a GET request with the address as its `Host` header.
#[track_caller]
pub fn get(address: &str, path: &str) -> Response {
    ask(address, "GET", path, &[&format!("Host: {address}")], "")
}

/// Posts JSON.
#[track_caller]
pub fn post(address: &str, path: &str, json: &str) -> Response {
    let host = format!("Host: {address}");
    ask(address, "POST", path, &[&host, JSON], json)
}

/// Sends a request and returns the connection without reading the response.
#[track_caller]
pub fn begin(address: &str, request: &str) -> TcpStream {
    let mut stream = TcpStream::connect(address).expect("it listens");
    stream.set_read_timeout(Some(TIMEOUT)).expect("set");
    stream.write_all(request.as_bytes()).expect("sent");
    stream
}

/// Opens `count` connections and sends `text` on each. Write errors are ignored, since the server may evict them.
pub fn crowd(address: &str, count: usize, text: &str) -> Vec<TcpStream> {
    let connect = |_| {
        let mut stream = TcpStream::connect(address).expect("it listens");
        let _ = stream.write_all(text.as_bytes());
        stream
    };
    (0..count).map(connect).collect()
}
