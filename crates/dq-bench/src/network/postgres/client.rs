//! A client of PostgreSQL that does little itself: no authentication, and statements with at most one number in and out.

use std::io::{self, BufReader, Read, Write};
use std::net::{SocketAddr, TcpStream};

use crate::peers::client::TIMEOUT;

/// Protocol 3.0, and the user.
const STARTUP: &[u8] = b"\0\x03\0\0user\0postgres\0\0";

pub(crate) struct Client {
    stream: BufReader<TcpStream>,
    /// The prepared statements, which are named after their positions.
    prepared: Vec<&'static str>,
}

impl Client {
    pub(super) fn connect(address: SocketAddr) -> io::Result<Client> {
        let stream = TcpStream::connect(address)?;
        stream.set_nodelay(true)?;
        stream.set_read_timeout(Some(TIMEOUT))?;
        let mut client = Client {
            stream: BufReader::new(stream),
            prepared: Vec::new(),
        };
        // The first message has no type.
        client.exchange(&message(0, &[STARTUP])[1..])?;
        Ok(client)
    }

    /// Runs statements that have no parameters.
    pub(crate) fn run_script(&mut self, sql: &str) -> io::Result<()> {
        self.exchange(&message(b'Q', &[sql.as_bytes(), b"\0"]))
            .map(drop)
    }

    /// Runs a statement in one round trip, and prepares it the first time. Returns the first column of its last row.
    pub(crate) fn run(
        &mut self,
        sql: &'static str,
        parameter: Option<i64>,
    ) -> io::Result<Option<i64>> {
        let position = self.prepared.iter().position(|it| *it == sql);
        let name = format!("{}\0", position.unwrap_or(self.prepared.len()));
        let mut request = Vec::new();
        if position.is_none() {
            // Parse, and leave the parameter's type to the server.
            request = message(b'P', &[name.as_bytes(), sql.as_bytes(), b"\0", &[0; 2]]);
            self.prepared.push(sql);
        }
        let mut values = u16::from(parameter.is_some()).to_be_bytes().to_vec();
        if let Some(text) = parameter.map(|it| it.to_string()) {
            values.extend((text.len() as u32).to_be_bytes());
            values.extend(text.bytes());
        }
        // Bind to the unnamed portal with all values as text, execute it without a limit of rows, and sync.
        request.extend(message(
            b'B',
            &[b"\0", name.as_bytes(), &[0; 2], &values, &[0; 2]],
        ));
        request.extend(message(b'E', &[b"\0", &[0; 4]]));
        request.extend(message(b'S', &[]));
        self.exchange(&request)
    }

    /// Sends a request, and reads until the server is ready for the next one.
    fn exchange(&mut self, request: &[u8]) -> io::Result<Option<i64>> {
        self.stream.get_mut().write_all(request)?;
        let mut number = None;
        loop {
            let mut head = [0; 5];
            self.stream.read_exact(&mut head)?;
            let [kind, length @ ..] = head;
            let mut body = vec![0; u32::from_be_bytes(length).saturating_sub(4) as usize];
            self.stream.read_exact(&mut body)?;
            match kind {
                b'D' => number = first_column(&body),
                b'E' => {
                    let fields = String::from_utf8_lossy(&body).replace('\0', " ");
                    return Err(io::Error::other(format!("PostgreSQL: {fields}")));
                }
                b'Z' => return Ok(number),
                _ => {}
            }
        }
    }
}

fn message(kind: u8, parts: &[&[u8]]) -> Vec<u8> {
    let body = parts.concat();
    [&[kind][..], &(body.len() as u32 + 4).to_be_bytes(), &body].concat()
}

/// A row has the number of its columns, and then the length and the text of each.
fn first_column(row: &[u8]) -> Option<i64> {
    let (length, rest) = row.get(2..)?.split_first_chunk()?;
    let text = rest.get(..u32::from_be_bytes(*length) as usize)?;
    str::from_utf8(text).ok()?.parse().ok()
}
