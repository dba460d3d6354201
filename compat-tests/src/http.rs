//! Requests over HTTP, written out by hand: what is tested must not depend on a client's good manners.

use std::io::{Read, Write};
use std::net::TcpStream;

use crate::kit::{self, add_voters, cluster};
use crate::servers::{DEADLINE, Kind, Options, Server, free_address};

/// Starts a server. Returns it with the address of its HTTP.
pub fn start(id: u64) -> (Server, String) {
    let http = free_address().expect("a port");
    let options = Options::quick(id).with(&["--http", &http]);
    (kit::start(Kind::Ours, options), http)
}

/// Starts three voters, the first of which leads. Returns them with the addresses of their HTTP.
pub fn start_three() -> (Vec<Server>, Vec<String>) {
    let (servers, http): (Vec<Server>, Vec<String>) = (1..=3).map(start).unzip();
    add_voters(&cluster(&servers[..1]), &servers[1..]);
    (servers, http)
}

/// An answer.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct Answer {
    /// The status code.
    pub status: u16,
    /// The first line and the headers.
    pub head: String,
    /// The content.
    pub body: String,
}

/// Sends bytes, and returns all data until the other side closes.
///
/// # Panics
/// If nothing listens there, or the answer is no text.
#[track_caller]
pub fn send(address: &str, request: &[u8]) -> String {
    let mut stream = TcpStream::connect(address).expect("it listens");
    stream.set_read_timeout(Some(DEADLINE)).expect("set");
    talk(&mut stream, request)
}

/// As [`send`], on an open connection.
///
/// # Panics
/// If the answer is no text.
#[track_caller]
pub fn talk(stream: &mut (impl Read + Write), request: &[u8]) -> String {
    // A client that is refused in the middle of its request may find the connection closed or reset.
    let _ = stream.write_all(request);
    let mut answer = Vec::new();
    let _ = stream.read_to_end(&mut answer);
    String::from_utf8(answer).expect("text")
}

/// Returns the text of a request whose connection is closed afterwards. `headers` are lines without their ends.
pub fn request(method: &str, path: &str, headers: &[&str], body: &str) -> String {
    let headers: String = headers.iter().map(|line| format!("{line}\r\n")).collect();
    format!(
        "{method} {path} HTTP/1.1\r\nConnection: close\r\nContent-Length: {}\r\n{headers}\r\n{body}",
        body.len()
    )
}

/// Takes an answer apart.
///
/// # Panics
/// If it is none, or its length is wrong.
#[track_caller]
pub fn parse(answer: &str) -> Answer {
    let (head, body) = answer.split_once("\r\n\r\n").expect("a head and a body");
    let length = format!("Content-Length: {}", body.len());
    assert!(head.lines().any(|line| line == length), "{answer}");
    let status = head.split(' ').nth(1).and_then(|code| code.parse().ok());
    Answer {
        status: status.expect("a status code"),
        head: head.to_owned(),
        body: body.to_owned(),
    }
}

/// Gets a path, as a program that names the address as host.
///
/// # Panics
/// As [`send`] and [`parse`].
#[track_caller]
pub fn get(address: &str, path: &str) -> Answer {
    let host = format!("Host: {address}");
    parse(&send(
        address,
        request("GET", path, &[&host], "").as_bytes(),
    ))
}

/// Posts JSON.
///
/// # Panics
/// As [`send`] and [`parse`].
#[track_caller]
pub fn post(address: &str, path: &str, json: &str) -> Answer {
    let host = format!("Host: {address}");
    let headers = [&host, "Content-Type: application/json"];
    parse(&send(
        address,
        request("POST", path, &headers, json).as_bytes(),
    ))
}
