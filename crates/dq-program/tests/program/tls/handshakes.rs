//! Connections that do not finish their handshake, or send noise.

use std::io::{self, ErrorKind, Read, Write};
use std::net::{Ipv4Addr, Shutdown, TcpStream};

use dq_blackbox::assert_contains;
use dq_blackbox::servers::{Kind, Options, Server};
use dq_blackbox::testutil::{TIMEOUT, start};
use dq_blackbox::tls::{Files, Secured};
use dq_blackbox::wire::{Frame, Wire};
use dq_wire::Request;
use dq_wire::header::PROTOCOL_V1;

use super::{certificate, count_voters, is_alive, single, voters, wait_for};

fn raw(server: &Server) -> TcpStream {
    let stream = TcpStream::connect(server.address()).expect("connects");
    stream.set_read_timeout(Some(TIMEOUT)).expect("set");
    stream
}

/// Reads until the server ends the connection, in any way.
pub(crate) fn ends(mut stream: TcpStream) {
    match stream.read_to_end(&mut Vec::new()) {
        Ok(_) => {}
        Err(error) => assert_eq!(error.kind(), ErrorKind::ConnectionReset),
    }
}

#[test]
fn unfinished_handshakes_time_out_and_free_their_slots() {
    let (_dir, files) = certificate();
    let server = small(&files);
    let half: Vec<TcpStream> = (0..100)
        .map(|_| {
            let mut stream = raw(&server);
            stream.write_all(&[22, 3, 1, 2, 0, 1]).expect("sent");
            stream
        })
        .collect();
    is_alive(&files, &server);
    half.into_iter().for_each(ends);
    assert_contains!(server.log(), "too many handshakes");
}

/// Starts a server limited to 64 connections, of which 32 may be in the TLS handshake.
fn small(files: &Files) -> Server {
    let options = Options::default().tls(files).open_files_max(128);
    start(Kind::Dq, options)
}

/// Source of silent connections; other clients are at 127.0.0.1.
const OTHER: Ipv4Addr = Ipv4Addr::new(127, 0, 0, 2);

/// Opens many silent connections, of which the server keeps `kept` at most.
fn flood(server: &Server, source: Ipv4Addr, kept: usize) -> Vec<Wire> {
    let silent: Vec<Wire> = (0..100)
        .map(|_| Wire::connect_from(server, source).expect("connects"))
        .collect();
    wait_for("the server closes silent connections", || {
        let is_open = |wire: &&Wire| !wire.is_closed().expect("asked");
        silent.iter().filter(is_open).count() <= kept
    });
    silent
}

/// Calls `then` once the server has taken part in the handshake.
struct Interrupted<'s, F> {
    stream: &'s TcpStream,
    then: Option<F>,
}

impl<F: FnOnce()> Read for Interrupted<'_, F> {
    fn read(&mut self, into: &mut [u8]) -> io::Result<usize> {
        let count = self.stream.read(into)?;
        if let Some(then) = self.then.take() {
            then();
        }
        Ok(count)
    }
}

impl<F> Write for Interrupted<'_, F> {
    fn write(&mut self, bytes: &[u8]) -> io::Result<usize> {
        self.stream.write(bytes)
    }

    fn flush(&mut self) -> io::Result<()> {
        self.stream.flush()
    }
}

#[test]
fn silent_handshakes_from_one_address_evict_no_others() {
    let (_dir, files) = certificate();
    let server = small(&files);
    let stream = raw(&server);
    let mut silent = flood(&server, OTHER, 32);
    let interrupted = Interrupted {
        stream: &stream,
        // From the same address now; but this handshake has begun.
        then: Some(|| silent.extend(flood(&server, Ipv4Addr::LOCALHOST, 32))),
    };
    let limit = |left| stream.set_read_timeout(Some(left));
    let session = files
        .config()
        .connect(server.address(), interrupted, limit, TIMEOUT)
        .expect("the oldest connection is still there");
    let oldest = Secured { stream, session };
    assert_eq!(count_voters(oldest).expect("served"), 1);
}

#[test]
fn silent_handshakes_are_evicted_at_the_connection_limit() {
    let (_dir, files) = certificate();
    let server = small(&files);
    let mut clients: Vec<Secured> = (0..48)
        .map(|_| files.connect(server.address()).expect("connects"))
        .collect();
    for client in &mut clients {
        client.write_all(&PROTOCOL_V1.to_le_bytes()).expect("sent");
    }
    let _silent = flood(&server, OTHER, 16);
    // The event loop learns of the evictions after the sockets are closed. These round trips let it catch up.
    let mut request = Vec::new();
    Request::Cluster { format: 1 }.encode(&mut request);
    for client in &mut clients {
        client.write_all(&request).expect("sent");
        Frame::read(client).expect("no client has been evicted");
    }
    assert_eq!(voters(&files, &server).expect("served at once"), 1);
}

#[test]
fn hostile_tls_connections_harm_no_other_client() {
    let (_dir, files) = certificate();
    let server = single(&files);
    // Garbage: from the first byte, behind a record's header, and a record of zeros.
    for garbage in [
        &[0x55; 4096][..],
        &[22, 3, 1, 0x40, 0, 0xff, 0xff, 0xff, 0xff],
        &[22, 3, 3, 0, 0, 22, 3, 3, 0, 0, 22, 3, 3, 0, 0],
        &[21, 3, 3, 0, 2, 2, 40],
    ] {
        let mut stream = raw(&server);
        stream.write_all(garbage).expect("sent");
        stream.shutdown(Shutdown::Write).expect("shut down");
        ends(stream);
    }
    is_alive(&files, &server);

    // An accepted client that then sends unencrypted records.
    let secured = files.connect(server.address()).expect("connects");
    let record = [&[23, 3, 3, 0, 32][..], &[7; 32]].concat();
    (&secured.stream).write_all(&record).expect("sent");
    ends(secured.stream);

    // A truncated record, and the end.
    let secured = files.connect(server.address()).expect("connects");
    (&secured.stream)
        .write_all(&[23, 3, 3, 0x40, 0, 1, 2, 3])
        .expect("sent");
    secured.stream.shutdown(Shutdown::Write).expect("shut down");
    ends(secured.stream);

    // Endless key updates.
    let secured = files.connect(server.address()).expect("connects");
    let (mut stream, mut connection) = (secured.stream, secured.session.into_inner());
    let flood = (0..100_000).try_for_each(|_| {
        connection
            .refresh_traffic_keys()
            .map_err(io::Error::other)?;
        while connection.wants_write() {
            connection.write_tls(&mut stream)?;
        }
        Ok::<(), io::Error>(())
    });
    assert!(flood.is_err(), "a server that has enough of it hangs up");
    is_alive(&files, &server);
}
