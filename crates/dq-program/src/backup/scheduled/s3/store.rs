//! An in-memory S3 server for tests, with only what backups need. It can refuse one chosen request.

use std::collections::BTreeMap;
use std::fmt::Write as _;
use std::io::{self, BufRead, BufReader, Write};
use std::net::{TcpListener, TcpStream};
use std::sync::{Arc, Mutex, MutexGuard};
use std::thread;

use object_store::aws::AmazonS3Builder;

/// A listening store. Its threads end with the process.
pub(super) struct Store {
    address: String,
    content: Arc<Mutex<Content>>,
}

#[derive(Default)]
pub(super) struct Content {
    objects: BTreeMap<String, Vec<u8>>,
    /// Parts of objects that are not complete.
    pub(super) uploads: BTreeMap<String, BTreeMap<String, Vec<u8>>>,
    pub(super) requests: usize,
    /// The number of the request that is refused.
    pub(super) refused: Option<usize>,
}

struct Request {
    method: String,
    key: String,
    query: BTreeMap<String, String>,
    range: Option<(usize, usize)>,
    body: Vec<u8>,
}

impl Store {
    pub(super) fn start() -> Store {
        let listener = TcpListener::bind("127.0.0.1:0").expect("a free port");
        let address = listener.local_addr().expect("bound").to_string();
        let content = Arc::new(Mutex::new(Content::default()));
        let shared = content.clone();
        thread::spawn(move || {
            for stream in listener.incoming().map_while(Result::ok) {
                let content = shared.clone();
                thread::spawn(move || serve(stream, &content));
            }
        });
        Store { address, content }
    }

    /// Returns settings for this store.
    pub(super) fn settings(&self) -> AmazonS3Builder {
        AmazonS3Builder::new()
            .with_endpoint(format!("http://{}", self.address))
            .with_region("test")
            .with_access_key_id("test")
            .with_secret_access_key("test")
    }

    pub(super) fn content(&self) -> MutexGuard<'_, Content> {
        self.content.lock().expect("not poisoned")
    }
}

/// Serves one request. The client opens a new connection for each.
fn serve(stream: TcpStream, content: &Mutex<Content>) -> io::Result<()> {
    let request = read(&mut BufReader::new(&stream))?;
    let (status, headers, body) = content.lock().expect("not poisoned").respond(&request);
    let mut head = format!(
        "HTTP/1.1 {status} x\r\nContent-Length: {}\r\nConnection: close\r\nETag: \"x\"\r\n\
         Last-Modified: Tue, 22 Dec 2026 10:00:00 GMT\r\n{headers}\r\n",
        body.len()
    )
    .into_bytes();
    if request.method != "HEAD" {
        head.extend(body);
    }
    (&stream).write_all(&head)
}

fn read(stream: &mut impl BufRead) -> io::Result<Request> {
    let mut line = String::new();
    stream.read_line(&mut line)?;
    let mut words = line.split(' ').map(str::to_owned);
    let method = words.next().unwrap_or_default();
    let target = words.next().unwrap_or_default();
    let (path, query) = target.split_once('?').unwrap_or((&target, ""));
    let (mut size, mut range) = (0, None);
    loop {
        line.clear();
        stream.read_line(&mut line)?;
        let lower = line.trim().to_ascii_lowercase();
        match lower.split_once(": ") {
            Some(("content-length", value)) => size = value.parse().map_err(io::Error::other)?,
            Some(("range", value)) => {
                let ends = value.trim_start_matches("bytes=").split_once('-');
                range = ends.and_then(|(from, to)| Some((from.parse().ok()?, to.parse().ok()?)));
            }
            Some(_) => {}
            None => break,
        }
    }
    let mut body = vec![0; size];
    stream.read_exact(&mut body)?;
    let decoded = |text: &str| {
        // Keys have no other special characters that a form would change.
        let pairs = form_urlencoded::parse(text.as_bytes());
        pairs.map(|(name, _)| name.into_owned()).collect::<String>()
    };
    let (_, key) = path[1..].split_once('/').unwrap_or_default();
    Ok(Request {
        method,
        key: decoded(key),
        query: form_urlencoded::parse(query.as_bytes())
            .into_owned()
            .collect(),
        range,
        body,
    })
}

impl Content {
    /// Returns status, headers and body.
    fn respond(&mut self, request: &Request) -> (u16, String, Vec<u8>) {
        let number = self.requests;
        self.requests += 1;
        if self.refused == Some(number) {
            return (403, String::new(), b"refused by the test".to_vec());
        }
        let Request {
            key, query, body, ..
        } = request;
        let xml = |text: &str| (200, String::new(), text.as_bytes().to_vec());
        match (&*request.method, query.get("uploadId")) {
            ("POST", None) => {
                let id = format!("upload{number}");
                self.uploads.insert(id.clone(), BTreeMap::new());
                xml(&format!(
                    "<InitiateMultipartUploadResult><UploadId>{id}</UploadId></InitiateMultipartUploadResult>"
                ))
            }
            ("PUT", Some(id)) => {
                // Single-digit part numbers sort correctly as strings.
                let part = query["partNumber"].clone();
                let upload = self.uploads.get_mut(id).expect("begun");
                upload.insert(part, body.clone());
                xml("")
            }
            ("POST", Some(id)) => {
                let parts = self.uploads.remove(id).expect("begun");
                let whole = parts.into_values().flatten().collect();
                self.objects.insert(key.clone(), whole);
                xml("<CompleteMultipartUploadResult><ETag>x</ETag></CompleteMultipartUploadResult>")
            }
            ("DELETE", Some(id)) => {
                self.uploads.remove(id);
                (204, String::new(), Vec::new())
            }
            ("PUT", None) => {
                self.objects.insert(key.clone(), body.clone());
                xml("")
            }
            ("DELETE", None) => {
                self.objects.remove(key);
                (204, String::new(), Vec::new())
            }
            _ if key.is_empty() => xml(&self.list(&query["prefix"])),
            _ => self.read(key, request.range),
        }
    }

    fn read(&self, key: &str, range: Option<(usize, usize)>) -> (u16, String, Vec<u8>) {
        match (self.objects.get(key), range) {
            (None, _) => (404, String::new(), Vec::new()),
            (Some(object), None) => (200, String::new(), object.clone()),
            (Some(object), Some((from, to))) => {
                let header = format!("Content-Range: bytes {from}-{to}/{}\r\n", object.len());
                (206, header, object[from..=to].to_vec())
            }
        }
    }

    fn list(&self, prefix: &str) -> String {
        let mut out = "<ListBucketResult>".to_owned();
        let mut directories: Vec<&str> = Vec::new();
        for (key, object) in &self.objects {
            let Some(rest) = key.strip_prefix(prefix) else {
                continue;
            };
            let _ = match rest.split_once('/') {
                Some((directory, _)) if directories.last() == Some(&directory) => Ok(()),
                Some((directory, _)) => {
                    directories.push(directory);
                    write!(
                        out,
                        "<CommonPrefixes><Prefix>{prefix}{directory}/</Prefix></CommonPrefixes>"
                    )
                }
                None => write!(
                    out,
                    "<Contents><Key>{key}</Key><Size>{}</Size><LastModified>2026-12-22T10:00:00Z</LastModified></Contents>",
                    object.len()
                ),
            };
        }
        out + "</ListBucketResult>"
    }
}
