//! A relay in front of a node, which can make it lag or seem older, delay a commit, or lose a message.

use std::io::{self, Read, Write};
use std::net::{Shutdown, TcpListener, TcpStream};
use std::sync::Arc;
use std::sync::atomic::{AtomicBool, Ordering::SeqCst};
use std::thread;
use std::time::Duration;

use dq_wire::Header;
use dq_wire::header::request_type;
use dq_wire::pages::{PageRequest, message_type};

pub(crate) struct Relay {
    pub(crate) address: String,
    /// The node's own address.
    pub(crate) node: String,
    /// Raft's messages are held back. Clients still get through.
    pub(super) lags: AtomicBool,
    /// A PIN loses the field that nodes before 0.2 ignore.
    pub(super) is_old: AtomicBool,
    /// A COMMIT is held back.
    pub(super) delays_commit: AtomicBool,
    /// A COMMIT has arrived, and has not been passed on yet.
    pub(super) has_commit: AtomicBool,
    /// The next write that asks for a receipt is lost, with its connection.
    pub(crate) loses_write: AtomicBool,
    /// The response to the next such write is lost, with its connection.
    pub(crate) loses_response: AtomicBool,
}

impl Relay {
    pub(crate) fn start(node: String) -> Arc<Relay> {
        let listener = TcpListener::bind("127.0.0.1:0").expect("a port");
        let relay = Arc::new(Relay {
            address: listener.local_addr().expect("bound").to_string(),
            node,
            lags: AtomicBool::new(false),
            is_old: AtomicBool::new(false),
            delays_commit: AtomicBool::new(false),
            has_commit: AtomicBool::new(false),
            loses_write: AtomicBool::new(false),
            loses_response: AtomicBool::new(false),
        });
        let shared = relay.clone();
        thread::spawn(move || {
            for client in listener.incoming().flatten() {
                let relay = shared.clone();
                thread::spawn(move || relay.serve(&client));
            }
        });
        relay
    }

    fn serve(&self, client: &TcpStream) -> io::Result<()> {
        let node = &TcpStream::connect(&self.node)?;
        client.set_nodelay(true).and(node.set_nodelay(true))?;
        let is_muted = AtomicBool::new(false);
        // Any error means that one side has closed its connection.
        thread::scope(|scope| {
            scope.spawn(|| {
                let mut buffer = vec![0; 1 << 16];
                while let Ok(count @ 1..) = (&*node).read(&mut buffer) {
                    if is_muted.load(SeqCst) || (&*client).write_all(&buffer[..count]).is_err() {
                        break;
                    }
                }
                client.shutdown(Shutdown::Both)
            });
            let _ = self.forward(client, node, &is_muted);
            node.shutdown(Shutdown::Both)
        })
    }

    fn forward(
        &self,
        mut client: &TcpStream,
        mut node: &TcpStream,
        is_muted: &AtomicBool,
    ) -> io::Result<()> {
        io::copy(&mut client.take(8), &mut node)?;
        loop {
            let mut message = vec![0; Header::SIZE];
            client.read_exact(&mut message)?;
            let header = Header::decode(&message).expect("a header");
            client.take(header.body_size()).read_to_end(&mut message)?;
            let request = PageRequest::from_message(&header, &message[Header::SIZE..]);
            if let Some(Ok(PageRequest::Pin { cached, .. })) = request
                && self.is_old.load(SeqCst)
            {
                message.clear();
                PageRequest::Pin { cached, seen: None }.encode(&mut message);
            }
            if header.extra != 0 {
                if self.loses_write.swap(false, SeqCst) {
                    return Ok(());
                }
                is_muted.store(self.loses_response.swap(false, SeqCst), SeqCst);
            }
            let is_commit = header.kind == message_type::COMMIT;
            self.has_commit.fetch_or(is_commit, SeqCst);
            while is_commit && self.delays_commit.load(SeqCst) {
                thread::sleep(Duration::from_millis(10));
            }
            node.write_all(&message)?;
            self.has_commit.fetch_and(!is_commit, SeqCst);
            if header.kind == request_type::CONNECT {
                break;
            }
        }
        let mut buffer = vec![0; 1 << 16];
        while let count @ 1.. = client.read(&mut buffer)? {
            while self.lags.load(SeqCst) {
                thread::sleep(Duration::from_millis(10));
            }
            node.write_all(&buffer[..count])?;
        }
        Ok(())
    }
}
