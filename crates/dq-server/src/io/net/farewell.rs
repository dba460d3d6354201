//! Lingering close.

use std::io;
use std::time::Duration;

use mio::{Events, Poll};

use super::socket::{Socket, Sockets};
use crate::io::sys::clock::now_ms;
use crate::node::sessions::connection::ConnId;

/// How long clients get to read their queued responses when the node stops.
const LINGER_MS: u64 = 500;

/// The maximum number of reads when discarding input, since a client may keep sending.
const READS_MAX: usize = 64;

/// Closes connections with a lingering close, so that their last responses arrive.
///
/// Closing a socket with unread input makes the kernel send a reset, which can overtake responses in transit. So queued
/// responses are flushed first, and pending input is read and discarded. Clients that do not read in time lose their
/// remaining responses.
pub(crate) fn close_lingering(mut poll: Poll, mut sockets: Sockets) {
    let until = now_ms() + LINGER_MS;
    let mut scratch = vec![0; 64 * 1024];
    sockets.retain(|_, socket| !flush_and_drain(socket, &poll, &mut scratch));
    let mut events = Events::with_capacity(1024);
    while !sockets.is_empty() && now_ms() < until {
        let left = Duration::from_millis(until.saturating_sub(now_ms()));
        if let Err(error) = poll.poll(&mut events, Some(left))
            && error.kind() != io::ErrorKind::Interrupted
        {
            break;
        }
        for event in &events {
            let id = event.token().0 as ConnId;
            let socket = sockets.get_mut(&id);
            if socket.is_some_and(|socket| flush_and_drain(socket, &poll, &mut scratch)) {
                sockets.remove(&id);
            }
        }
    }
    if !sockets.is_empty() {
        log::info!(
            "closed {} connections whose clients had not read all responses",
            sockets.len()
        );
    }
}

/// Flushes queued responses and discards input. Returns true once everything is sent or the socket has failed.
fn flush_and_drain(socket: &mut Socket, poll: &Poll, scratch: &mut [u8]) -> bool {
    socket.closing = true;
    if socket.flush_watched(poll.registry()).is_err() {
        return true;
    }
    if !socket.is_flushed() {
        return false;
    }
    for _ in 0..READS_MAX {
        match socket.read(scratch) {
            Ok(0) => break,
            Ok(_) => {}
            Err(error) if error.kind() == io::ErrorKind::Interrupted => {}
            Err(_) => break,
        }
    }
    true
}

#[cfg(test)]
mod tests {
    use std::io::{Read, Write};
    use std::net::{TcpListener, TcpStream};

    use bytes::Bytes;
    use mio::Token;

    use super::*;
    use crate::io::net::listener::Stream;

    /// Returns a connection with a queued response of this size, and its client.
    fn connection(poll: &Poll, response: usize) -> (Sockets, TcpStream) {
        let listener = TcpListener::bind("127.0.0.1:0").expect("a free port");
        let address = listener.local_addr().expect("bound");
        let client = TcpStream::connect(address).expect("it listens");
        let (stream, _) = listener.accept().expect("connected");
        stream.set_nonblocking(true).expect("set");
        let stream = mio::net::TcpStream::from_std(stream);
        let mut socket = Socket::new(Stream::Tcp(stream), None);
        socket
            .register(poll.registry(), Token(2))
            .expect("registered");
        socket.push(Bytes::from(vec![7; response]));
        (Sockets::from_iter([(2, socket)]), client)
    }

    #[test]
    fn lingering_close_delivers_despite_unread_input() {
        let poll = Poll::new().expect("a poll");
        let size = 16 << 20;
        let (sockets, mut client) = connection(&poll, size);
        client.write_all(&[1; 1000]).expect("sent");
        let mut reader = client.try_clone().expect("cloned");
        let reader = std::thread::spawn(move || {
            let mut response = Vec::new();
            reader.read_to_end(&mut response).map(|_| response.len())
        });
        close_lingering(poll, sockets);
        let read = reader.join().expect("no panic");
        assert_eq!(read.expect("the end, not a reset"), size);
    }

    #[test]
    fn lingering_close_gives_up_on_stalled_client() {
        let poll = Poll::new().expect("a poll");
        let (sockets, client) = connection(&poll, 64 << 20);
        close_lingering(poll, sockets);
        drop(client);
    }
}
