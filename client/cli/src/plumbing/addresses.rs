//! Resolves the addresses that flags name.

use std::net::{Ipv6Addr, SocketAddr, ToSocketAddrs as _, UdpSocket};

use anyhow::{Context as _, bail};

/// Whether the kernel has IPv6 sockets, even if no interface has an address.
#[must_use]
pub fn has_ipv6() -> bool {
    UdpSocket::bind((Ipv6Addr::UNSPECIFIED, 0)).is_ok()
}

/// Resolves `HOST:PORT`, or a URL as in etcd's flags.
///
/// # Errors
/// If it is malformed, or the host has no address.
pub fn resolve_addresses(flag: &str, text: &str) -> anyhow::Result<Vec<SocketAddr>> {
    let text = text.trim();
    let rest = text.strip_prefix("http://").or_else(|| text.strip_prefix("https://"));
    let plain = rest.unwrap_or(text).trim_end_matches('/');
    // A bare port means all addresses, using one dual-stack socket if IPv6 is available.
    let host_port = if plain.starts_with(':') {
        let wildcard = if has_ipv6() { "[::]" } else { "0.0.0.0" };
        format!("{wildcard}{plain}")
    } else {
        plain.to_owned()
    };
    let resolved: Vec<SocketAddr> = host_port
        .to_socket_addrs()
        .with_context(|| format!("{flag} {text:?}: it must be HOST:PORT"))?
        .collect();
    if resolved.is_empty() {
        bail!("{flag} {text:?}: the host has no address");
    }
    Ok(resolved)
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn parses_listen_addresses() {
        let check = |text: &str| match resolve_addresses("--listen-client", text) {
            Ok(resolved) => format!("{resolved:?}"),
            Err(error) => error.to_string(),
        };
        assert_eq!(check("127.0.0.1:0"), "[127.0.0.1:0]");
        assert_eq!(check("http://127.0.0.1:4001/"), "[127.0.0.1:4001]");
        assert_eq!(check("[::1]:1"), "[[::1]:1]");
        assert!(check(":2379").ends_with(":2379]"), "{}", check(":2379"));
        assert_eq!(check("nonsense"), r#"--listen-client "nonsense": it must be HOST:PORT"#);
    }
}
