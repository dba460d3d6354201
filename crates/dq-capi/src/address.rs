//! Parsing of bind addresses.
//!
//! ```text
//!   1.2.3.4   1.2.3.4:9000   ::1   [::1]:9000   @name   @
//! ```
//!
//! Only numeric hosts are accepted, so that an unresponsive DNS server cannot block the application. The default port
//! is 8080. If the port is empty or 0, the kernel chooses one.

use std::net::{IpAddr, Ipv4Addr, Ipv6Addr, SocketAddr};

use dq_server::BindAddr;
use dq_server::internals::listener::ABSTRACT_NAME_MAX;

const PORT: u16 = 8080;

/// Parses an address. Returns `None` if it has none of these forms.
pub(crate) fn parse(text: &str) -> Option<BindAddr> {
    if let Some(name) = text.strip_prefix('@') {
        let fits = name.len() <= ABSTRACT_NAME_MAX;
        return fits.then(|| BindAddr::Abstract(name.as_bytes().to_vec()));
    }
    let (ip, port): (IpAddr, u16) = if let Some(rest) = text.strip_prefix('[') {
        let (host, port) = rest.split_once("]:")?;
        (host.parse::<Ipv6Addr>().ok()?.into(), parse_port(port)?)
    } else if let Some((host, port)) = text.split_once(':').filter(|_| text.contains('.')) {
        (host.parse::<Ipv4Addr>().ok()?.into(), parse_port(port)?)
    } else {
        (text.parse().ok()?, PORT)
    };
    Some(BindAddr::Tcp(SocketAddr::new(ip, port)))
}

fn parse_port(text: &str) -> Option<u16> {
    match text {
        "" => Some(0),
        _ if text.bytes().all(|byte| byte.is_ascii_digit()) => text.parse().ok(),
        _ => None,
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn parse_matches_c_dqlite() {
        let tcp = |text: &str| Some(BindAddr::Tcp(text.parse().unwrap()));
        assert_eq!(parse("1.2.3.4:9000"), tcp("1.2.3.4:9000"));
        assert_eq!(parse("1.2.3.4"), tcp("1.2.3.4:8080"));
        assert_eq!(parse("::1"), tcp("[::1]:8080"));
        assert_eq!(parse("[::1]:9000"), tcp("[::1]:9000"));
        assert_eq!(parse("127.0.0.1:"), tcp("127.0.0.1:0"));
        assert_eq!(parse("127.0.0.1:0"), tcp("127.0.0.1:0"));
        assert_eq!(parse("@a/b"), Some(BindAddr::Abstract(b"a/b".to_vec())));
        assert_eq!(parse("@"), Some(BindAddr::Abstract(Vec::new())));
    }

    #[test]
    fn parse_rejects_other_forms() {
        let long = format!("@{}", "x".repeat(108));
        for text in [
            "",
            "8080",
            "localhost",
            "localhost:9000",
            "/a/path",
            "[::1]",
            "127.0.0.1:99999",
            "127.0.0.1:+1",
            "1.2.3.4:90:00",
            &long,
        ] {
            assert_eq!(parse(text), None, "{text}");
        }
    }
}
