//! A TCP proxy in front of a node, through which a test can delay, change or lose what is sent.

use std::io::{self, Read, Write};
use std::net::{Shutdown, TcpListener, TcpStream};
use std::sync::Arc;
use std::sync::atomic::{AtomicBool, Ordering::SeqCst};
use std::thread::{self, JoinHandle};

use dq_wire::header::request_type;

use crate::servers::{Options, free_address};
use crate::testutil::{TIMEOUT, retry};
use crate::wire::Frame;

/// Forwards one direction of a connection. When it returns, the receiving side is disconnected.
type Forward = Arc<dyn Fn(&Link) -> io::Result<()> + Send + Sync>;

/// A proxy, which keeps running after it is dropped.
pub struct Proxy {
    /// The address for the node to advertise.
    pub address: String,
    /// The address for the node to listen on.
    pub node: String,
    forward: [Forward; 2],
    /// The thread that accepts connections, and the flag that stops it.
    listener: Option<(JoinHandle<()>, Arc<AtomicBool>)>,
}

impl Proxy {
    /// Starts a proxy that calls `to_node` once for each connection, to forward what the client sends. The connection
    /// ends when the call returns.
    pub fn start(to_node: impl Fn(&Link) -> io::Result<()> + Send + Sync + 'static) -> Proxy {
        Proxy::start_with(to_node, Link::forward_responses)
    }

    /// Like [`Proxy::start`], with `to_client` forwarding what the node sends.
    pub fn start_with(
        to_node: impl Fn(&Link) -> io::Result<()> + Send + Sync + 'static,
        to_client: impl Fn(&Link) -> io::Result<()> + Send + Sync + 'static,
    ) -> Proxy {
        let mut proxy = Proxy {
            address: free_address().expect("a port"),
            node: free_address().expect("a port"),
            forward: [Arc::new(to_node), Arc::new(to_client)],
            listener: None,
        };
        proxy.listen();
        proxy
    }

    /// Changes a server's options so that it is reached through this proxy.
    pub fn in_front_of(&self, mut options: Options) -> Options {
        options.address = Some(self.address.clone());
        options.with(&["--bind", &self.node])
    }

    /// Refuses new connections until [`Proxy::listen`], and keeps the open ones.
    pub fn refuse(&mut self) {
        let (thread, stop) = self.listener.take().expect("it listens");
        stop.store(true, SeqCst);
        // Wakes the thread, unless another connection has.
        let _ = TcpStream::connect(&self.address);
        thread.join().expect("no panic");
    }

    /// Begins to accept connections.
    pub fn listen(&mut self) {
        // A process that another test is spawning may hold an earlier socket on this port until its `exec`.
        let listener = retry(TIMEOUT, || TcpListener::bind(&self.address));
        let (node, forward) = (self.node.clone(), self.forward.clone());
        let stop = Arc::new(AtomicBool::new(false));
        let stopped = Arc::clone(&stop);
        let thread = thread::spawn(move || {
            let clients = listener.incoming().flatten();
            for client in clients.take_while(|_| !stopped.load(SeqCst)) {
                let (node, forward) = (node.clone(), forward.clone());
                thread::spawn(move || serve(client, &node, &forward));
            }
        });
        self.listener = Some((thread, stop));
    }
}

fn serve(client: TcpStream, node: &str, [to_node, to_client]: &[Forward; 2]) -> io::Result<()> {
    let link = Link {
        client,
        node: TcpStream::connect(node)?,
        loses_response: AtomicBool::new(false),
    };
    link.client.set_nodelay(true)?;
    link.node.set_nodelay(true)?;
    // An error means that one side has closed the connection, or that the test breaks it.
    thread::scope(|scope| {
        scope.spawn(|| {
            let _ = to_client(&link);
            link.client.shutdown(Shutdown::Both)
        });
        let _ = to_node(&link);
        link.node.shutdown(Shutdown::Both)
    })
}

/// One connection through a proxy.
#[derive(Debug)]
pub struct Link {
    pub client: TcpStream,
    pub node: TcpStream,
    /// Whatever the node sends next is lost, and the connection breaks.
    pub loses_response: AtomicBool,
}

impl Link {
    /// Sends bytes to the node.
    pub fn send(&self, bytes: &[u8]) -> io::Result<()> {
        (&self.node).write_all(bytes)
    }

    /// Forwards the client's bytes in pieces of up to 8 KiB, and calls `before` with each piece first.
    pub fn forward_bytes(&self, mut before: impl FnMut(&[u8])) -> io::Result<()> {
        let mut buffer = [0; 8192];
        while let count @ 1.. = (&self.client).read(&mut buffer)? {
            before(&buffer[..count]);
            self.send(&buffer[..count])?;
        }
        Ok(())
    }

    /// Forwards the protocol version, and then calls `forward` with each request. Returns `Ok` after a CONNECT, since
    /// what follows is Raft's, for [`Link::forward_bytes`].
    pub fn for_each_request(&self, forward: impl Fn(&Frame) -> io::Result<()>) -> io::Result<()> {
        io::copy(&mut (&self.client).take(8), &mut &self.node)?;
        loop {
            let request = Frame::read(&self.client)?;
            forward(&request)?;
            if request.header.kind == request_type::CONNECT {
                return Ok(());
            }
        }
    }

    fn forward_responses(&self) -> io::Result<()> {
        let mut buffer = vec![0; 1 << 16];
        while let count @ 1.. = (&self.node).read(&mut buffer)?
            && !self.loses_response.load(SeqCst)
        {
            (&self.client).write_all(&buffer[..count])?;
        }
        Ok(())
    }
}
