//! Validates node addresses supplied by users.

use std::net::IpAddr;

/// Checks that a user-supplied address has the form `HOST:PORT`, or `@NAME` for an abstract unix socket.
///
/// # Errors
/// A message that explains the expected form.
pub fn check_form(address: &str) -> Result<(), String> {
    if address.starts_with('@') {
        return Ok(());
    }
    let parts = address.rsplit_once(':');
    let parts =
        parts.filter(|(host, _)| !host.is_empty() && (!host.contains(':') || host.ends_with(']')));
    let Some((_, port)) = parts else {
        return Err(format!(
            "{address}: an address is HOST:PORT, as in 10.0.0.1:9000 or [fd00::1]:9000"
        ));
    };
    match port.parse::<u16>() {
        Ok(_) => Ok(()),
        Err(_) => Err(format!("{address}: {port} is not a port number")),
    }
}

/// Checks that other nodes could connect to an address.
///
/// # Errors
/// A message that gives the reason and the fix.
pub fn check_reachable(address: &str) -> Result<(), String> {
    check_form(address)?;
    let host = address.rsplit_once(':').map_or("", |(host, _)| host);
    let ip = host.trim_matches(['[', ']']).parse::<IpAddr>();
    if ip.is_ok_and(|ip| ip.is_unspecified()) {
        return Err(format!(
            "{address}: no node can be reached at {host}: give --address (NodeBuilder::address) the address of this \
             machine, and listen on all of its addresses with --bind {address} (NodeBuilder::bind)"
        ));
    }
    Ok(())
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn unreachable_addresses_are_rejected() {
        for address in ["10.0.0.1:9000", "[::1]:9000", "db1.example:1", "@name"] {
            assert_eq!(check_reachable(address), Ok(()));
        }
        for (address, part) in [
            ("10.0.0.1", "HOST:PORT"),
            ("db1.example", "HOST:PORT"),
            ("::1", "HOST:PORT"),
            (":9000", "HOST:PORT"),
            ("10.0.0.1:http", "not a port"),
            ("10.0.0.1:70000", "not a port"),
            ("0.0.0.0:9000", "--bind 0.0.0.0:9000"),
            ("[::]:9000", "--bind"),
        ] {
            let why = check_reachable(address).expect_err(address);
            assert!(why.contains(part), "{why}");
        }
    }
}
