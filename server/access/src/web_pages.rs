//! Keeps the pages of other sites away from a port that trusts its machine, on which a browser may run.

use std::net::IpAddr;

use berth_wire::web::Initiator;

use crate::machine_names::MachineNames;

/// The top-level domains in which no name can be registered.
const RESERVED_DOMAINS: [&str; 3] = ["localhost", "internal", "berth"];

/// How a connection has reached the port. That decides whether DNS rebinding could have led a browser there.
#[derive(Debug, Clone, Copy, Default, PartialEq, Eq)]
pub enum Arrival {
    /// Without TLS, from this machine's loopback.
    Loopback,
    /// Without TLS, from elsewhere. Other machines may know this one by any name.
    #[default]
    Network,
    /// The browser has checked the server's name.
    Tls,
}

impl Arrival {
    /// The arrival of a connection from `peer`.
    #[must_use]
    pub fn new(peer: IpAddr, has_tls: bool) -> Self {
        match (has_tls, peer.to_canonical().is_loopback()) {
            (true, _) => Self::Tls,
            (false, true) => Self::Loopback,
            (false, false) => Self::Network,
        }
    }
}

/// Why a request may be that of another site's page.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum WebPageError {
    /// The browser says so.
    OtherSite,
    /// The site may have pointed its own name at this machine.
    UnknownHost,
}

impl WebPageError {
    /// The response's HTTP status.
    #[must_use]
    pub fn status(self) -> u16 {
        match self {
            Self::OtherSite => 403,
            Self::UnknownHost => 421,
        }
    }

    /// The response's body.
    #[must_use]
    pub fn text(self) -> &'static str {
        match self {
            Self::OtherSite => "the request origin is not allowed; add it to the members' --cors\n",
            Self::UnknownHost => {
                "the requested host is not allowed; use https, or list every name and address that clients use in \
                 --host-whitelist, also localhost and 127.0.0.1\n"
            }
        }
    }
}

/// The sites and host names that a port accepts.
#[derive(Debug, Default)]
pub struct WebPages {
    /// The values of `--cors`.
    origins: Vec<String>,
    /// The values of `--host-whitelist`, which replace the default rule.
    hosts: Vec<String>,
    /// The hosts of the URLs at which the operator says that the port is, in lower case.
    advertised: Vec<String>,
    machine: MachineNames,
}

impl WebPages {
    /// Takes the values of `--cors` and `--host-whitelist`, in which `*` allows all, and the port's advertised URLs.
    #[must_use]
    pub fn new(origins: &[String], hosts: &[String], advertised_urls: &[String]) -> Self {
        let trimmed = |list: &[String]| {
            let entries = list.iter().map(|entry| entry.trim().to_owned());
            entries.filter(|entry| !entry.is_empty()).collect()
        };
        let authorities = advertised_urls.iter().filter_map(|url| url.split('/').nth(2));
        Self {
            origins: trimmed(origins),
            hosts: trimmed(hosts),
            advertised: authorities.map(|host| strip_port(host).to_ascii_lowercase()).collect(),
            machine: MachineNames::default(),
        }
    }

    /// Checks a request. `header` returns the value of a header, whose name it gets in lower case.
    ///
    /// # Errors
    /// Fails if the request may be that of a site that is not listed.
    pub fn check<'a>(&self, arrival: Arrival, header: impl Fn(&str) -> Option<&'a [u8]>) -> Result<(), WebPageError> {
        if !self.allows_host(arrival, header("host").unwrap_or_default()) {
            return Err(WebPageError::UnknownHost);
        }

        let is_listed =
            || self.allows_all_origins() || header("origin").is_some_and(|origin| self.lists_origin(origin));
        if Initiator::of(&header) == Initiator::OtherSite && !is_listed() {
            return Err(WebPageError::OtherSite);
        }
        Ok(())
    }

    /// Whether `--cors` has `*`.
    #[must_use]
    pub fn allows_all_origins(&self) -> bool {
        self.lists_origin(b"*")
    }

    /// Whether `--cors` has exactly this value.
    #[must_use]
    pub fn lists_origin(&self, origin: &[u8]) -> bool {
        self.origins.iter().any(|listed| listed.as_bytes() == origin)
    }

    /// Whether a request may have this `Host` header.
    #[must_use]
    pub fn allows_host(&self, arrival: Arrival, header: &[u8]) -> bool {
        let host = str::from_utf8(header).map(strip_port);
        match arrival {
            Arrival::Tls => true,
            _ if !self.hosts.is_empty() => self.hosts.iter().any(|listed| listed == "*" || host == Ok(listed)),
            Arrival::Network => true,
            Arrival::Loopback => host.is_ok_and(|host| self.is_beyond_other_sites(host)),
        }
    }

    /// Whether no other site can have this name, and so point it first at its own server and then at loopback.
    fn is_beyond_other_sites(&self, host: &str) -> bool {
        // Only an IPv6 address has a colon here.
        if !host.contains('.') || host.contains(':') || host.parse::<IpAddr>().is_ok() {
            return true;
        }

        let name = host.trim_end_matches('.').to_ascii_lowercase();
        let domain = name.rsplit('.').next().unwrap_or_default();
        RESERVED_DOMAINS.contains(&domain) || self.advertised.contains(&name) || self.machine.contains(&name)
    }
}

/// The host part of `HOST[:PORT]`. As in Go, IPv6 brackets are stripped only if a port is present.
fn strip_port(authority: &str) -> &str {
    let Some((host, _port)) = authority.rsplit_once(':') else {
        return authority;
    };
    match host.strip_prefix('[').and_then(|host| host.strip_suffix(']')) {
        Some(inside) => inside,
        None if host.contains(':') => authority,
        None => host,
    }
}

#[cfg(test)]
mod tests {
    use super::Arrival::{Loopback, Network, Tls};
    use super::*;

    fn list(text: &str) -> Vec<String> {
        text.split(',').map(str::to_owned).collect()
    }

    #[test]
    fn by_default_loopback_takes_only_names_that_no_other_site_can_have() {
        let pages = WebPages::new(&[], &list(""), &list("http://Store.example:2379/"));
        for (host, is_allowed) in [
            ("127.0.0.1:2379", true),
            ("192.0.2.1", true),
            ("[::1]:2379", true),
            ("[::ffff:127.0.0.1]", true),
            ("localhost:2379", true),
            ("LOCALHOST.", true),
            ("app.localhost", true),
            ("etcd", true),
            ("", true),
            ("keys.berth.internal:2379", true),
            ("store.berth", true),
            ("store.example:4001", true),
            ("other.example:2379", false),
            ("other.example.", false),
            ("localhost.other.example", false),
            ("127.0.0.1.other.example", false),
            ("keys.berth.internal.other.example", false),
        ] {
            let allowed = [Loopback, Network, Tls].map(|arrival| pages.allows_host(arrival, host.as_bytes()));
            assert_eq!(allowed, [is_allowed, true, true], "{host}");
        }
    }

    #[test]
    fn whitelist_replaces_the_default_and_ignores_the_port() {
        for (hosts, host, is_allowed) in [
            ("*", "other.example", true),
            ("a.example,*", "other.example", true),
            ("a.example", "other.example", false),
            ("a.example, b.example", "b.example:2379", true),
            ("a.example", "a.example", true),
            ("a.example", "A.example", false),
            ("a.example", "localhost", false),
            ("a.example", "", false),
            ("::1", "[::1]:2379", true),
            ("::1", "[::1]", false),
            ("127.0.0.1", "127.0.0.1:1", true),
        ] {
            let pages = WebPages::new(&[], &list(hosts), &[]);
            let allowed = [Loopback, Network, Tls].map(|arrival| pages.allows_host(arrival, host.as_bytes()));
            assert_eq!(allowed, [is_allowed, is_allowed, true], "{hosts} {host}");
        }
    }

    #[test]
    fn another_site_must_be_listed_exactly() {
        for (origins, origin, is_allowed) in [
            ("", "http://localhost", true),
            ("", "http://a", false),
            ("http://b, *", "http://a", true),
            ("http://b, http://a ", "http://a", true),
            ("http://a", "http://a:80", false),
            ("http://a", "https://a", false),
        ] {
            let header = |name: &str| match name {
                "host" => Some(&b"localhost"[..]),
                "origin" => Some(origin.as_bytes()),
                _ => None,
            };

            let checked = WebPages::new(&list(origins), &[], &[]).check(Loopback, header);

            assert_eq!(checked.is_ok(), is_allowed, "{origins} {origin}");
        }
    }
}
