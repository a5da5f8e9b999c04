//! Reads the host's name servers from `resolv.conf`.

use std::fs;
use std::net::IpAddr;
use std::sync::{Arc, Mutex, PoisonError};
use std::time::{Duration, Instant};

use crate::forward;
use crate::message::truncate_forwarded;

/// The host's `resolv.conf`, and systemd-resolved's list of upstream servers.
const RESOLV_CONF: &str = "/etc/resolv.conf";
const SYSTEMD_RESOLV_CONF: &str = "/run/systemd/resolve/resolv.conf";

/// Address of the systemd-resolved stub, reachable only from the host's network namespace.
const STUB_RESOLVER_IP: &str = "127.0.0.53";

/// The `resolv.conf` for a container. A container in its own network namespace cannot reach the
/// systemd-resolved stub, so if that is the only server, the upstream list is used instead.
#[must_use]
pub fn resolv_conf(uses_host_network: bool) -> String {
    let text = fs::read_to_string(RESOLV_CONF).unwrap_or_default();
    if uses_host_network || !lists_only_stub_resolver(&text) {
        return text;
    }
    fs::read_to_string(SYSTEMD_RESOLV_CONF).unwrap_or(text)
}

/// The `resolv.conf` for a container with `server` as its only name server.
#[must_use]
pub fn resolv_conf_with_server(server: IpAddr) -> String {
    format!(
        "nameserver {server}\n{}",
        select_resolv_conf_lines(&resolv_conf(false), false)
    )
}

/// Replaces the `nameserver` lines of a container's `resolv.conf` with those of `after`, keeping other lines.
/// Returns `None` unless they currently match `before`.
#[must_use]
pub fn replace_name_servers(text: &str, before: &str, after: &str) -> Option<String> {
    let is_match = select_resolv_conf_lines(text, true) == select_resolv_conf_lines(before, true);
    is_match.then(|| select_resolv_conf_lines(after, true) + &select_resolv_conf_lines(text, false))
}

/// The `nameserver` lines if `servers` is true, otherwise all other lines.
fn select_resolv_conf_lines(text: &str, servers: bool) -> String {
    let lines = text.lines().filter(|line| is_nameserver_line(line) == servers);
    lines.map(|line| format!("{line}\n")).collect()
}

fn is_nameserver_line(line: &str) -> bool {
    line.split_whitespace().next() == Some("nameserver")
}

/// How long the server list is cached before `resolv.conf` is reread.
const CACHE_TTL: Duration = Duration::from_secs(5);

/// The name servers currently listed in the host's `resolv.conf`.
#[derive(Debug)]
pub struct HostNameServers {
    /// Use systemd-resolved's upstream servers instead of its stub.
    bypass_stub: bool,
    cached: Mutex<Option<(Instant, Arc<[IpAddr]>)>>,
}

impl HostNameServers {
    /// Uses the same name servers as other programs on this host, including a systemd-resolved stub.
    #[must_use]
    pub fn system() -> Self {
        Self {
            bypass_stub: false,
            cached: Mutex::default(),
        }
    }

    /// Bypasses the systemd-resolved stub, to avoid a loop when systemd-resolved forwards queries to this server.
    #[must_use]
    pub fn bypass_stub() -> Self {
        Self {
            bypass_stub: true,
            cached: Mutex::default(),
        }
    }

    /// The server list, cached for a few seconds.
    pub fn list(&self) -> Arc<[IpAddr]> {
        let mut cached = self.cached.lock().unwrap_or_else(PoisonError::into_inner);
        if let Some((read, servers)) = &*cached
            && read.elapsed() < CACHE_TTL
        {
            return Arc::clone(servers);
        }
        let text = resolv_conf(!self.bypass_stub);
        let servers = text.lines().filter(|line| is_nameserver_line(line));
        let servers: Arc<[IpAddr]> = servers
            .filter_map(|line| line.split_whitespace().nth(1)?.parse().ok())
            .collect();
        *cached = Some((Instant::now(), Arc::clone(&servers)));
        servers
    }

    /// Forwards a query to each server not in `excluded`, in order. The response is truncated to the client's
    /// size limit; `None` if no server responds in time.
    pub async fn forward(&self, question: &[u8], is_tcp: bool, excluded: &[IpAddr]) -> Option<Vec<u8>> {
        let servers = self.list();
        let servers = servers.iter().filter(|server| !excluded.contains(server));
        let servers: Vec<IpAddr> = servers.copied().collect();
        truncate_forwarded(
            forward::forward_query(&servers, question, is_tcp).await?,
            question,
            is_tcp,
        )
    }
}

fn lists_only_stub_resolver(text: &str) -> bool {
    let mut servers = text.lines().filter_map(|line| {
        let mut fields = line.split_whitespace();
        (fields.next() == Some("nameserver")).then(|| fields.next())?
    });
    servers.next() == Some(STUB_RESOLVER_IP) && servers.next().is_none()
}

#[cfg(test)]
mod tests {
    use super::{lists_only_stub_resolver, replace_name_servers};

    #[test]
    fn stub_is_bypassed_only_if_sole_server() {
        assert!(lists_only_stub_resolver(
            "# made by systemd-resolved\nnameserver 127.0.0.53\noptions edns0 trust-ad\nsearch lan\n"
        ));
        assert!(!lists_only_stub_resolver(
            "nameserver 127.0.0.53\nnameserver 10.0.0.1\n"
        ));
        assert!(!lists_only_stub_resolver("nameserver 10.0.0.1\n"));
        assert!(!lists_only_stub_resolver("#nameserver 127.0.0.53\n"));
    }

    #[test]
    fn servers_are_replaced_only_if_they_match() {
        let (engine, host) = (
            "nameserver 10.0.0.254\nsearch lan\n",
            "nameserver 10.0.0.1\nsearch lan\n",
        );
        let change = |text: &str| replace_name_servers(text, engine, host);
        assert_eq!(change(engine).as_deref(), Some(host));
        // The name server is replaced even if the container's search domain differs from the host's current one.
        assert_eq!(
            change("nameserver 10.0.0.254\nsearch home\n").as_deref(),
            Some("nameserver 10.0.0.1\nsearch home\n")
        );
        assert_eq!(change("nameserver 10.0.0.9\nsearch lan\n"), None);
    }
}
