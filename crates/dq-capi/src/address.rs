//! Parsing of bind addresses.
//!
//! ```text
//!   1.2.3.4   1.2.3.4:9000   ::1   [::1]:9000   [fe80::1%eth0]:9000   @name   @
//! ```
//!
//! Only numeric hosts are accepted, so that an unresponsive DNS server cannot block the application. The default port
//! is 8080. If the port is empty or 0, the kernel chooses one.

use std::net::{Ipv4Addr, SocketAddr, SocketAddrV6};

use dq_server::BindAddr;
use dq_server::internals::listener::ABSTRACT_NAME_MAX;
use nix::net::if_::if_nametoindex;

const PORT: u16 = 8080;

/// Parses an address. Returns `None` if it has none of these forms.
pub(crate) fn parse(text: &str) -> Option<BindAddr> {
    if let Some(name) = text.strip_prefix('@') {
        let fits = name.len() <= ABSTRACT_NAME_MAX;
        return fits.then(|| BindAddr::Abstract(name.as_bytes().to_vec()));
    }
    let address = if let Some(rest) = text.strip_prefix('[') {
        let (host, port) = rest.split_once("]:")?;
        parse_ipv6(host, parse_port(port)?)?
    } else if let Some(address) = parse_ipv6(text, PORT) {
        address
    } else if let Some((host, port)) = text.split_once(':') {
        (host.parse::<Ipv4Addr>().ok()?, parse_port(port)?).into()
    } else {
        SocketAddr::new(text.parse().ok()?, PORT)
    };
    Some(BindAddr::Tcp(address))
}

/// Parses an IPv6 host. Its zone, if any, is the number or the name of an interface.
fn parse_ipv6(host: &str, port: u16) -> Option<SocketAddr> {
    let (ip, zone) = host.split_once('%').unwrap_or((host, "0"));
    let zone = zone.parse().or_else(|_| if_nametoindex(zone)).ok()?;
    Some(SocketAddrV6::new(ip.parse().ok()?, port, 0, zone).into())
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
        assert_eq!(parse("[fe80::1%lo]:9000"), tcp("[fe80::1%1]:9000"));
        assert_eq!(parse("fe80::1%7"), tcp("[fe80::1%7]:8080"));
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
            "[fe80::1%]:9000",
            "[fe80::1%missing0]:9000",
            "127.0.0.1:99999",
            "127.0.0.1:+1",
            "1.2.3.4:90:00",
            &long,
        ] {
            assert_eq!(parse(text), None, "{text}");
        }
    }
}
