//! Resolves a registry name to its hosts and their connection settings.

use std::net::IpAddr;
use std::path::PathBuf;

use ipnet::IpNet;

/// The default registry, as written in image references.
pub(crate) const DOCKER_HUB: &str = "docker.io";

/// The key under which clients store Docker Hub credentials.
const DOCKER_HUB_CREDENTIALS_KEY: &str = "https://index.docker.io/v1/";

/// The host of Docker Hub's registry API.
const DOCKER_HUB_API_HOST: &str = "registry-1.docker.io";

/// The host of Docker Hub's search API.
pub(crate) const DOCKER_HUB_SEARCH_HOST: &str = "index.docker.io";

/// Normalizes a login address, which may be a URL, to a registry name.
pub(crate) fn normalize_registry_name(address: &str) -> &str {
    let plain = address.trim_start_matches("https://").trim_start_matches("http://");
    match plain.split('/').next().unwrap_or(plain) {
        "" | DOCKER_HUB | DOCKER_HUB_SEARCH_HOST | DOCKER_HUB_API_HOST => DOCKER_HUB,
        host => host,
    }
}

/// The key under which Docker clients store a registry's credentials in their config file.
#[must_use]
pub fn login_key(address: &str) -> &str {
    match normalize_registry_name(address) {
        DOCKER_HUB => DOCKER_HUB_CREDENTIALS_KEY,
        host => host,
    }
}

/// The engine's registry configuration.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct RegistryOptions {
    /// Mirror URLs to try first for Docker Hub images.
    pub mirrors: Vec<String>,
    /// Insecure registries: hosts (with optional port) and CIDR networks that do not require verified TLS.
    pub insecure: Vec<String>,
    /// Directories of per-host certificates: `HOST:PORT/*.crt` are trusted CAs; `*.cert` and `*.key` are the
    /// client certificate and key.
    pub certificates: Vec<PathBuf>,
}

impl Default for RegistryOptions {
    fn default() -> Self {
        Self {
            mirrors: Vec::new(),
            insecure: Vec::new(),
            certificates: vec!["/etc/berth/certs.d".into(), "/etc/docker/certs.d".into()],
        }
    }
}

/// An invalid entry in the registry configuration.
#[derive(Debug, Clone, PartialEq, Eq, thiserror::Error)]
pub enum RegistryOptionsError {
    /// An invalid insecure registry.
    #[error("insecure registry {0:?} is neither HOST, HOST:PORT nor a network such as 10.0.0.0/8")]
    Host(String),
    /// An invalid mirror URL.
    #[error("registry mirror {0:?} is not a URL such as https://mirror.example.org")]
    Mirror(String),
}

/// The address and connection settings of a registry or mirror.
#[derive(Debug, Clone, PartialEq, Eq)]
pub(crate) struct Host {
    /// Host name and port, as in a URL.
    pub(crate) authority: String,
    /// The registry's URL scheme (`https` or `http`), if known.
    pub(crate) scheme: Option<&'static str>,
    /// The path prefix before `/v2`.
    pub(crate) prefix: String,
    /// Whether to skip certificate verification.
    pub(crate) insecure: bool,
    /// Whether this is a mirror. Mirrors never receive credentials.
    pub(crate) is_mirror: bool,
}

impl RegistryOptions {
    /// Validates the insecure registries and mirror URLs.
    ///
    /// # Errors
    /// Returns the first invalid entry.
    pub fn validate(&self) -> Result<(), RegistryOptionsError> {
        for entry in &self.insecure {
            let is_network = entry.parse::<IpNet>().is_ok();
            let is_host = !entry.contains('/')
                && entry
                    .parse::<http::uri::Authority>()
                    .is_ok_and(|host| !host.as_str().contains('@'));
            if !is_network && !is_host {
                return Err(RegistryOptionsError::Host(entry.clone()));
            }
        }
        let invalid = self.mirrors.iter().find(|url| parse_mirror(url).is_none());
        invalid.map_or(Ok(()), |url| Err(RegistryOptionsError::Mirror(url.clone())))
    }

    /// The hosts to pull a registry's images from, in order: mirrors first, the registry itself last.
    pub(crate) fn hosts(&self, registry: &str) -> Vec<Host> {
        let is_hub = registry == DOCKER_HUB;
        let mirrors = self.mirrors.iter().filter(|_| is_hub).filter_map(|url| {
            let host = parse_mirror(url)?;
            let insecure = self.is_insecure(&host.authority);
            Some(Host { insecure, ..host })
        });
        let authority = if is_hub { DOCKER_HUB_API_HOST } else { registry };
        let insecure = self.is_insecure(authority);
        let upstream = Host {
            authority: authority.to_owned(),
            scheme: (!insecure).then_some("https"),
            prefix: String::new(),
            insecure,
            is_mirror: false,
        };
        mirrors.chain(std::iter::once(upstream)).collect()
    }

    /// Whether these options name a registry or mirror. A network does not count, since it has other servers too, and
    /// neither does a host without its port.
    pub(crate) fn names(&self, authority: &str) -> bool {
        let mut mirrors = self.mirrors.iter().filter_map(|url| parse_mirror(url));
        self.insecure.iter().any(|entry| entry == authority) || mirrors.any(|mirror| mirror.authority == authority)
    }

    pub(crate) fn is_insecure(&self, authority: &str) -> bool {
        let host = host_without_port(authority);
        let address: Option<IpAddr> = host.parse().ok();
        if host == "localhost" || address.is_some_and(|address| address.is_loopback()) {
            return true;
        }
        self.insecure.iter().any(|entry| {
            entry == authority
                || entry == host
                || address.is_some_and(|address| entry.parse::<IpNet>().is_ok_and(|network| network.contains(&address)))
        })
    }
}

/// The host part of a URL authority, without port and brackets.
pub(crate) fn host_without_port(authority: &str) -> &str {
    let host = match authority.rsplit_once(':') {
        Some((host, port)) if port.bytes().all(|byte| byte.is_ascii_digit()) => host,
        _ => authority,
    };
    host.trim_start_matches('[').trim_end_matches(']')
}

fn parse_mirror(url: &str) -> Option<Host> {
    let uri: http::Uri = url.parse().ok()?;
    let scheme = match uri.scheme_str()? {
        "https" => "https",
        "http" => "http",
        _ => return None,
    };
    Some(Host {
        // Strip the user name and password: they are not sent, and would appear in logs.
        authority: uri.authority()?.as_str().rsplit('@').next()?.to_owned(),
        scheme: Some(scheme),
        prefix: uri.path().trim_end_matches('/').to_owned(),
        insecure: false,
        is_mirror: true,
    })
}

#[cfg(test)]
mod tests {
    use super::*;

    fn registry_options(insecure: &[&str], mirrors: &[&str]) -> RegistryOptions {
        let all = |texts: &[&str]| texts.iter().map(|text| (*text).to_owned()).collect();
        RegistryOptions {
            insecure: all(insecure),
            mirrors: all(mirrors),
            ..RegistryOptions::default()
        }
    }

    #[test]
    fn login_key_normalizes_registry_addresses() {
        for (address, key) in [
            ("", DOCKER_HUB_CREDENTIALS_KEY),
            ("docker.io", DOCKER_HUB_CREDENTIALS_KEY),
            ("https://index.docker.io/v1/", DOCKER_HUB_CREDENTIALS_KEY),
            ("localhost:5000", "localhost:5000"),
            ("https://registry.example.org/v2/", "registry.example.org"),
        ] {
            assert_eq!(login_key(address), key, "{address}");
        }
    }

    #[test]
    fn resolves_registry_names_to_hosts() {
        let options = registry_options(&[], &["https://mirror.example.org/hub/"]);
        let hosts = options.hosts(DOCKER_HUB);
        let actual: Vec<_> = hosts
            .iter()
            .map(|host| (host.authority.as_str(), host.prefix.as_str(), host.is_mirror))
            .collect();
        assert_eq!(
            actual,
            [
                ("mirror.example.org", "/hub", true),
                ("registry-1.docker.io", "", false)
            ]
        );
        let private = options.hosts("registry.example.org:5000");
        assert_eq!((private.len(), private[0].scheme), (1, Some("https")));
        assert_eq!(options.hosts("localhost:5000")[0].scheme, None);
    }

    #[test]
    fn matches_insecure_registries() {
        let options = registry_options(&["10.1.0.0/16", "registry.lan", "other.lan:5000", "fd00::/8"], &[]);
        options.validate().unwrap();
        for host in [
            "10.1.2.3:5000",
            "10.1.2.3",
            "registry.lan:443",
            "other.lan:5000",
            "127.0.0.9:5000",
            "[::1]:5000",
            "[fd12::1]:5000",
        ] {
            assert!(options.is_insecure(host), "{host}");
        }
        for host in [
            "10.2.0.1",
            "other.lan",
            "registry.lan.example.org",
            "[2001:db8::1]:5000",
            "localhost.example.org",
        ] {
            assert!(!options.is_insecure(host), "{host}");
        }
    }

    #[test]
    fn invalid_entries_are_rejected() {
        for invalid in ["10.0.0.0/33", "http://x", "a b", ""] {
            assert!(registry_options(&[invalid], &[]).validate().is_err(), "{invalid:?}");
        }
        for invalid in ["mirror", "ftp://mirror", ""] {
            assert!(registry_options(&[], &[invalid]).validate().is_err(), "{invalid:?}");
        }
    }
}
