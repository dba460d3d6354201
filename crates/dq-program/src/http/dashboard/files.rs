//! The files of the page, which are compiled into the program.

use hyper::header::{CONTENT_SECURITY_POLICY, HeaderValue, REFERRER_POLICY};

use crate::http::response::{HttpResponse, with_content};

const HTML: &str = "text/html; charset=utf-8";
const CSS: &str = "text/css; charset=utf-8";
const SCRIPT: &str = "text/javascript; charset=utf-8";

/// The page may load from this node and contact it, and nothing else. No script can turn a text into markup.
const POLICY: &str = "default-src 'none'; connect-src 'self'; img-src data:; script-src 'self'; style-src 'self'; \
    base-uri 'none'; form-action 'none'; frame-ancestors 'none'; require-trusted-types-for 'script'";

/// Each path, with its type and content.
#[rustfmt::skip]
const FILES: &[(&str, &str, &str)] = &[
    ("/",                HTML,   include_str!("page/index.html")),
    ("/page/style.css",  CSS,    include_str!("page/style.css")),
    ("/page/main.js",    SCRIPT, include_str!("page/main.js")),
    ("/page/node.js",    SCRIPT, include_str!("page/node.js")),
    ("/page/dom.js",     SCRIPT, include_str!("page/dom.js")),
    ("/page/format.js",  SCRIPT, include_str!("page/format.js")),
    ("/page/chart.js",   SCRIPT, include_str!("page/chart.js")),
    ("/page/poll.js",    SCRIPT, include_str!("page/poll.js")),
    ("/page/health.js",  SCRIPT, include_str!("page/health.js")),
    ("/page/members.js", SCRIPT, include_str!("page/members.js")),
    ("/page/lists.js",   SCRIPT, include_str!("page/lists.js")),
    ("/page/console.js", SCRIPT, include_str!("page/console.js")),
    ("/page/results.js", SCRIPT, include_str!("page/results.js")),
];

/// Returns whether a path is that of a file.
pub(in crate::http) fn has_file(path: &str) -> bool {
    FILES.iter().any(|file| file.0 == path)
}

/// Serves a path for which [`has_file`] holds.
pub(in crate::http) fn file(path: &str) -> HttpResponse {
    let found = FILES.iter().find(|file| file.0 == path);
    let (_, content_type, content) = *found.unwrap_or(&FILES[0]);
    let mut response = with_content(content_type, content);
    let headers = response.headers_mut();
    headers.insert(CONTENT_SECURITY_POLICY, HeaderValue::from_static(POLICY));
    headers.insert(REFERRER_POLICY, HeaderValue::from_static("no-referrer"));
    response
}
