//! HTTP responses and errors.

use bytes::Bytes;
use http_body_util::{Either, Full};
use hyper::header::{
    ALLOW, CACHE_CONTROL, CONTENT_TYPE, HeaderName, HeaderValue, X_CONTENT_TYPE_OPTIONS,
};
use hyper::{Response, StatusCode};

use super::stream::Stream;

pub(super) type HttpResponse = Response<Either<Full<Bytes>, Stream>>;

/// Prometheus' text exposition format.
pub(super) const METRICS: &str = "text/plain; version=0.0.4; charset=utf-8";

const JSON: &str = "application/json; charset=utf-8";

const TEXT: &str = "text/plain; charset=utf-8";

pub(super) const INTERNAL_ERROR: &str = "internal error in dq-server: see its log";

/// A refused or failed request. The client receives the message as JSON.
#[derive(Debug)]
pub(super) struct Failure {
    status: StatusCode,
    message: String,
    header: Option<Box<(HeaderName, HeaderValue)>>,
}

impl Failure {
    pub(super) fn new(status: StatusCode, message: impl ToString) -> Failure {
        Failure {
            status,
            message: message.to_string(),
            header: None,
        }
    }

    pub(super) fn message(&self) -> &str {
        &self.message
    }

    /// Sets the header that the status calls for.
    pub(super) fn with_header(mut self, name: HeaderName, value: HeaderValue) -> Failure {
        self.header = Some(Box::new((name, value)));
        self
    }

    /// The request is invalid.
    pub(super) fn bad(message: impl ToString) -> Failure {
        Failure::new(StatusCode::BAD_REQUEST, message)
    }

    /// The node cannot serve the request at the moment.
    pub(super) fn unavailable(message: impl ToString) -> Failure {
        Failure::new(StatusCode::SERVICE_UNAVAILABLE, message)
    }

    /// The handler panicked.
    pub(super) fn internal<E>(_: E) -> Failure {
        Failure::unavailable(INTERNAL_ERROR)
    }

    /// The body did not arrive in time.
    pub(super) fn late<E>(_: E) -> Failure {
        Failure::new(
            StatusCode::REQUEST_TIMEOUT,
            "timed out waiting for the request body",
        )
    }

    /// The connection failed in the middle of the body.
    pub(super) fn incomplete(error: hyper::Error) -> Failure {
        Failure::bad(format!("the body is incomplete: {error}"))
    }

    /// The path allows only these methods.
    pub(super) fn method(allow: &str) -> Failure {
        let message = format!("the method has to be {allow}");
        let allow = HeaderValue::from_str(allow).expect("methods are ASCII");
        Failure::new(StatusCode::METHOD_NOT_ALLOWED, message).with_header(ALLOW, allow)
    }
}

impl From<Failure> for HttpResponse {
    fn from(failure: Failure) -> HttpResponse {
        let mut response = json(format!(
            "{}\n",
            serde_json::json!({ "error": failure.message })
        ));
        *response.status_mut() = failure.status;
        let header = failure.header.map(|header| *header);
        response.headers_mut().extend(header);
        response
    }
}

/// Returns an uncacheable response with this content type.
pub(super) fn with_content(content_type: &'static str, content: impl Into<Bytes>) -> HttpResponse {
    let mut response = Response::new(Either::Left(Full::new(content.into())));
    let headers = response.headers_mut();
    headers.insert(CONTENT_TYPE, HeaderValue::from_static(content_type));
    headers.insert(CACHE_CONTROL, HeaderValue::from_static("no-store"));
    headers.insert(X_CONTENT_TYPE_OPTIONS, HeaderValue::from_static("nosniff"));
    response
}

pub(super) fn json(content: impl Into<Bytes>) -> HttpResponse {
    with_content(JSON, content)
}

pub(super) fn text(status: StatusCode, content: impl Into<Bytes>) -> HttpResponse {
    let mut response = with_content(TEXT, content);
    *response.status_mut() = status;
    response
}

/// Returns a response whose parts reach the client at once. By default, nginx holds them back until its buffer is full.
pub(super) fn unbuffered(content_type: &'static str, content: Stream) -> HttpResponse {
    let mut response = with_content(content_type, "").map(|_| Either::Right(content));
    let headers = response.headers_mut();
    headers.insert("x-accel-buffering", HeaderValue::from_static("no"));
    response
}

/// Maximum bytes of an SQL response, and of one that is pretty-printed.
pub(super) const RESPONSE_MAX: usize = 16 << 20;

/// Pretty-prints JSON, or returns it unchanged if the result would be too large.
pub(super) fn indented(json: &[u8]) -> Vec<u8> {
    let mut out = Vec::with_capacity(RESPONSE_MAX.min(json.len() * 2));
    let (mut depth, mut in_text, mut escaped) = (0, false, false);
    let line = |out: &mut Vec<u8>, depth: usize| {
        out.push(b'\n');
        out.resize(out.len() + 4 * depth, b' ');
    };
    for (at, &byte) in json.iter().enumerate() {
        if out.len() > RESPONSE_MAX {
            return json.to_vec();
        }
        if in_text {
            in_text = escaped || byte != b'"';
            escaped = !escaped && byte == b'\\';
            out.push(byte);
            continue;
        }
        let is_empty = |end| json.get(at + 1) == Some(&end);
        match byte {
            b'{' | b'[' => {
                out.push(byte);
                if !is_empty(byte + 2) {
                    depth += 1;
                    line(&mut out, depth);
                }
            }
            b'}' | b']' => {
                if json[at - 1] != byte - 2 {
                    depth -= 1;
                    line(&mut out, depth);
                }
                out.push(byte);
            }
            b',' => {
                out.push(byte);
                line(&mut out, depth);
            }
            b':' => out.extend_from_slice(b": "),
            _ => {
                in_text = byte == b'"';
                out.push(byte);
            }
        }
    }
    out
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn pretty_printing_skips_strings() {
        let json = br#"{"a":["x\"],{",1],"b":{},"c":[]}"#;
        let want = "{\n    \"a\": [\n        \"x\\\"],{\",\n        1\n    ],\n    \"b\": {},\n    \"c\": []\n}";
        assert_eq!(String::from_utf8(indented(json)).expect("text"), want);
    }
}
