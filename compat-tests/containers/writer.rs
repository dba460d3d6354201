//! The load of the container tests: `writer NAME sql ADDRESS[,ADDRESS]` or `writer NAME http ADDRESS`.
//!
//! It stores the notes `NAME-0`, `NAME-1` and so on, and tries each of them once. For each, it prints the note, the
//! milliseconds since its start, and `ok` or the error.

use std::error::Error;
use std::io::{Read, Write};
use std::net::TcpStream;
use std::time::{Duration, Instant};
use std::{env, thread};

use dq_client::{Config, MemStore, Pool, TlsConfig};

type Result<T> = std::result::Result<T, Box<dyn Error>>;

const INTERVAL: Duration = Duration::from_millis(100);

/// The writer ends by itself, in case its test does not get to stop it.
const LIFETIME: Duration = Duration::from_secs(15 * 60);

fn main() -> Result<()> {
    let arguments: Vec<String> = env::args().skip(1).collect();
    match &arguments[..] {
        [name, protocol, addresses] if protocol == "sql" => {
            let pool = connect(addresses)?;
            let sql = "INSERT INTO note (text) VALUES (?)";
            write(name, |note| Ok(pool.execute(sql, (note,)).map(drop)?));
        }
        [name, protocol, address] if protocol == "http" => write(name, |note| post(address, note)),
        _ => return Err("usage: writer NAME sql|http ADDRESSES".into()),
    }
    Ok(())
}

fn write(name: &str, store: impl Fn(&str) -> Result<()>) {
    let began = Instant::now();
    for number in (0..).take_while(|_| began.elapsed() < LIFETIME) {
        let note = format!("{name}-{number}");
        let outcome = store(&note).map_or_else(|error| format!("{error:?}"), |()| "ok".to_owned());
        println!("{note} {} {outcome}", began.elapsed().as_millis());
        thread::sleep(INTERVAL);
    }
}

fn connect(addresses: &str) -> Result<Pool> {
    let mut config = Config::new();
    if let Some(tls) = TlsConfig::from_env()? {
        config = config.tls(tls);
    }
    Ok(config.connect_lazy(MemStore::new(addresses.split(',')), "notes"))
}

/// Adds a note to the example `notes`, on a new connection, so that a Service chooses an instance each time.
fn post(address: &str, note: &str) -> Result<()> {
    let body = format!(r#"{{"text": "{note}"}}"#);
    let head = "POST /notes HTTP/1.0\r\nContent-Type: application/json\r\nContent-Length";
    let mut stream = TcpStream::connect(address)?;
    stream.set_read_timeout(Some(Duration::from_secs(60)))?;
    stream.write_all(format!("{head}: {}\r\n\r\n{body}", body.len()).as_bytes())?;
    let mut response = String::new();
    stream.read_to_string(&mut response)?;
    match response.split(' ').nth(1) {
        Some("200") => Ok(()),
        _ => Err(response.into()),
    }
}
