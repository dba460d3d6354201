//! Protection against cross-site request forgery and DNS rebinding: a user's browser may reach the node where an
//! attacker cannot.
//!
//! Browsers state where a request comes from, in `Sec-Fetch-Site` or `Origin`. Old ones do not, but they send a CORS
//! preflight before posting JSON cross-site, which the node refuses. With DNS rebinding, a site points its own name at
//! the node, so the browser treats the request as same-origin. Its `Host` header then still has the site's name, which
//! is not one of the node's.

use std::net::IpAddr;

use hyper::header::{CONTENT_TYPE, HOST, HeaderName, ORIGIN, USER_AGENT};
use hyper::http::request::Parts;
use hyper::{HeaderMap, Method, StatusCode};

use super::response::Failure;

/// Refuses cross-site requests.
#[derive(Debug)]
pub(super) struct CsrfGuard {
    /// The node's host names besides `localhost`, in lower case. `None` with TLS, since the node has no certificate for
    /// another site's name.
    pub(super) names: Option<Vec<String>>,
}

impl CsrfGuard {
    /// Refuses a request that another site's page may have caused.
    pub(super) fn check(&self, request: &Parts) -> Result<(), Failure> {
        let refuse = |message: String| Err(Failure::new(StatusCode::FORBIDDEN, message));
        let headers = &request.headers;
        let host = text(headers, &HOST);
        if let (Some(names), Some(host)) = (&self.names, host)
            && !is_known(names, host)
        {
            return refuse(format!(
                "{host} is not a name of this node: use an address, or --http-name"
            ));
        }
        // Links from one node's dashboard to another's are harmless, since they only open a page.
        let is_link = request.uri.path() == "/" && text(headers, &FETCH_MODE) == Some("navigate");
        let site = text(headers, &FETCH_SITE).unwrap_or("none");
        if !is_link && !matches!(site, "none" | "same-origin") {
            return refuse("this request comes from another site".to_owned());
        }
        // A reverse proxy may replace `Host`, so the browser's own verdict comes first. Browsers give it only to HTTPS
        // and loopback origins, which DNS rebinding cannot produce.
        if site != "same-origin"
            && let Some(origin) = text(headers, &ORIGIN)
        {
            let from = origin.split_once("://").map(|(_, host)| host);
            if from.is_none() || from != host {
                return refuse(format!(
                    "this request comes from {origin}; if that is a proxy for this node, \
                     give it HTTPS, or have it forward the Host header"
                ));
            }
        }
        // Browsers identify themselves, and a page cannot change that.
        let is_browser =
            text(headers, &USER_AGENT).is_some_and(|name| name.starts_with("Mozilla/"));
        let is_silent = !headers.contains_key(ORIGIN);
        if request.method == Method::POST
            && is_browser
            && is_silent
            && !is_of_type(headers, "application/json")
        {
            return Err(Failure::new(
                StatusCode::UNSUPPORTED_MEDIA_TYPE,
                "a browser has to send the header Content-Type: application/json",
            ));
        }
        Ok(())
    }
}

const FETCH_SITE: HeaderName = HeaderName::from_static("sec-fetch-site");
const FETCH_MODE: HeaderName = HeaderName::from_static("sec-fetch-mode");

/// Returns a header's value. One that is not text matches nothing.
fn text<'h>(headers: &'h HeaderMap, name: &HeaderName) -> Option<&'h str> {
    headers.get(name).map(|value| value.to_str().unwrap_or("?"))
}

/// Returns whether a request's body has this content type.
pub(super) fn is_of_type(headers: &HeaderMap, wanted: &str) -> bool {
    let content_type = text(headers, &CONTENT_TYPE).unwrap_or_default();
    let kind = content_type.split(';').next().unwrap_or_default().trim();
    kind.eq_ignore_ascii_case(wanted)
}

/// Returns whether a `Host` is an address, `localhost`, or one of these names.
fn is_known(names: &[String], host: &str) -> bool {
    let name = host_of(host).to_ascii_lowercase();
    let name = name.trim_end_matches('.');
    name == "localhost"
        || name.trim_matches(['[', ']']).parse::<IpAddr>().is_ok()
        || names.iter().any(|known| known == name)
}

/// Returns the host of HOST:PORT or HOST.
pub(super) fn host_of(address: &str) -> &str {
    match address.rsplit_once(':') {
        Some((host, port)) if port.bytes().all(|byte| byte.is_ascii_digit()) => host,
        _ => address,
    }
}

#[cfg(test)]
mod tests {
    use hyper::Request;

    use super::*;
    use crate::http::response::HttpResponse;

    /// Returns the status with which a request is refused; 200 if it is not.
    fn check(request: &str) -> u16 {
        let guard = CsrfGuard {
            names: Some(vec!["db1.example".to_owned()]),
        };
        let mut lines = request.lines();
        let first = lines.next().and_then(|line| line.split_once(' '));
        let (method, path) = first.expect("a first line");
        let mut parts = Request::builder().method(method).uri(path);
        for line in lines {
            let (name, value) = line.split_once(": ").expect("a header");
            parts = parts.header(name, value);
        }
        let (parts, ()) = parts.body(()).expect("valid").into_parts();
        let refusal = guard.check(&parts).err().map(HttpResponse::from);
        refusal.map_or(200, |response| response.status().as_u16())
    }

    #[test]
    fn same_origin_and_non_browser_requests_pass() {
        for request in [
            "GET /db/query?q=SELECT%201",
            "GET /status\nHost: localhost:4001",
            "GET /status\nHost: [::1]:4001",
            "GET /status\nHost: DB1.example",
            "POST /db/execute\nHost: 10.0.0.1:4001\nContent-Type: application/json",
            "POST /db/execute\nHost: 127.0.0.1:4001\nOrigin: http://127.0.0.1:4001\nSec-Fetch-Site: same-origin\n\
             Content-Type: application/json; charset=utf-8",
            // A proxy that replaces `Host`, and one that forwards it.
            "POST /db/request\nHost: 127.0.0.1:4001\nOrigin: https://notes.example\nSec-Fetch-Site: same-origin",
            "POST /db/request\nHost: db1.example:8080\nOrigin: http://db1.example:8080",
            // The shell of rqlite, and curl.
            "POST /db/request\nHost: 127.0.0.1:4001\nUser-Agent: Go-http-client/1.1",
            "POST /db/execute\nHost: 127.0.0.1:4001\nUser-Agent: curl/8.5.0\n\
             Content-Type: application/x-www-form-urlencoded",
            "GET /\nHost: 127.0.0.1:4001\nSec-Fetch-Site: cross-site\nSec-Fetch-Mode: navigate",
        ] {
            assert_eq!(check(request), 200, "{request}");
        }
    }

    #[test]
    fn cross_site_requests_are_refused() {
        for (request, status) in [
            // DNS rebinding.
            ("GET /db/query?q=x\nHost: evil.example:4001", 403),
            ("GET /status\nHost: evil.example", 403),
            // A form, and a script.
            (
                "POST /db/execute\nHost: 127.0.0.1:4001\nOrigin: http://evil.example\nContent-Type: text/plain",
                403,
            ),
            ("POST /db/execute\nHost: 127.0.0.1:4001\nOrigin: null", 403),
            // Another port of the same host is another site.
            (
                "POST /db/execute\nHost: 127.0.0.1:4001\nOrigin: http://127.0.0.1:8000\nContent-Type: application/json",
                403,
            ),
            (
                "POST /db/execute\nHost: 127.0.0.1:4001\nOrigin: https://other.example\nSec-Fetch-Site: same-site",
                403,
            ),
            // An image.
            (
                "GET /db/query?q=x\nHost: 127.0.0.1:4001\nSec-Fetch-Site: cross-site\nSec-Fetch-Mode: no-cors",
                403,
            ),
            // A link to anything but the dashboard.
            (
                "GET /db/query?q=x\nHost: 127.0.0.1:4001\nSec-Fetch-Site: cross-site\nSec-Fetch-Mode: navigate",
                403,
            ),
            // A browser that does not state the origin sends a preflight for JSON, but not for these types.
            (
                "POST /db/execute\nHost: 127.0.0.1:4001\nUser-Agent: Mozilla/5.0\nContent-Type: text/plain",
                415,
            ),
            (
                "POST /db/execute\nHost: 127.0.0.1:4001\nUser-Agent: Mozilla/5.0",
                415,
            ),
            (
                "POST /db/request\nHost: 127.0.0.1:4001\nOrigin: http://evil.example",
                403,
            ),
            ("DELETE /remove\nHost: 127.0.0.1:4001\nOrigin: null", 403),
        ] {
            assert_eq!(check(request), status, "{request}");
        }
    }
}
