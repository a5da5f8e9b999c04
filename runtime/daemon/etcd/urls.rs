//! A member's addresses: etcd's URL flags, and the legacy HOST:PORT flags of its early releases.

use std::net::{SocketAddr, ToSocketAddrs};

use berth_cli::args::StoreFlags;
use berth_cli::args::etcd::{DEFAULT_CLIENT_URLS, DEFAULT_PEER_URLS, FlagError, ParsedFlags, config_error};

use crate::etcd::ETCD_DEFAULT_PEER_URLS;

/// A member's listen and advertised URLs.
#[derive(Debug, PartialEq, Eq)]
pub(crate) struct MemberUrls {
    pub(crate) listen: Vec<String>,
    pub(crate) advertise: Vec<String>,
}

/// Names of the address flags for either client or peer traffic.
struct UrlFlags {
    listen: &'static str,
    advertise: &'static str,
    /// Legacy flags from etcd 0.4.
    bind: &'static str,
    addr: &'static str,
}

const CLIENT_URL_FLAG_NAMES: UrlFlags = UrlFlags {
    listen: "listen-client-urls",
    advertise: "advertise-client-urls",
    bind: "bind-addr",
    addr: "addr",
};

impl MemberUrls {
    /// Reads the listen and advertised client URLs from etcd's flags.
    pub(crate) fn for_clients(parsed: &ParsedFlags, flags: &StoreFlags) -> Result<MemberUrls, FlagError> {
        let names = CLIENT_URL_FLAG_NAMES;
        let given = |name| parsed.get(name).is_some_and(|text| !text.is_empty());
        // A member that may fall back to proxy mode does not need advertised client URLs.
        let may_be_gateway = given("discovery") && flags.discovery_fallback == "proxy";
        if given(names.listen) && !given(names.advertise) && !given(names.addr) && !may_be_gateway {
            return Err(config_error(
                "--advertise-client-urls is required when --listen-client-urls is set explicitly",
            ));
        }
        MemberUrls::for_proxy_clients(parsed, flags)
    }

    /// The client URLs in proxy mode, where `--advertise-client-urls` is not required.
    pub(crate) fn for_proxy_clients(parsed: &ParsedFlags, flags: &StoreFlags) -> Result<MemberUrls, FlagError> {
        let is_secure = flags.tls.cert_file.is_some() || flags.tls.auto_tls;
        MemberUrls::read(parsed, &CLIENT_URL_FLAG_NAMES, DEFAULT_CLIENT_URLS, is_secure)
    }

    /// Reads the listen and advertised peer URLs from etcd's flags.
    pub(crate) fn for_peers(parsed: &ParsedFlags, flags: &StoreFlags) -> Result<MemberUrls, FlagError> {
        let names = UrlFlags {
            listen: "listen-peer-urls",
            advertise: "initial-advertise-peer-urls",
            bind: "peer-bind-addr",
            addr: "peer-addr",
        };
        let is_secure = flags.tls.peer_cert_file.is_some() || flags.tls.peer_auto_tls;
        MemberUrls::read(parsed, &names, DEFAULT_PEER_URLS, is_secure)
    }

    /// Reads the URLs from the flags. Addresses without a scheme use https if `secure` is set.
    fn read(parsed: &ParsedFlags, names: &UrlFlags, default: &str, secure: bool) -> Result<MemberUrls, FlagError> {
        let get = |name| parsed.get(name).filter(|text| !text.is_empty());
        for (url, old) in [(names.listen, names.bind), (names.advertise, names.addr)] {
            if get(url).is_some() && get(old).is_some() {
                return Err(config_error(format!("--{url} and --{old} cannot both be given")));
            }
        }
        let port = match get(names.addr) {
            Some(text) => Some(parse_host_and_port(names.addr, text, None)?.1),
            None => None,
        };
        let listen = match (get(names.listen), get(names.bind), get(names.addr)) {
            (Some(urls), _, _) => parse_url_list(names.listen, urls)?,
            (None, Some(bind), _) => vec![format_url(parse_host_and_port(names.bind, bind, port)?, secure)],
            (None, None, Some(addr)) => vec![format_url(parse_host_and_port(names.addr, addr, None)?, secure)],
            (None, None, None) => parse_url_list(names.listen, default)?,
        };
        let advertise = match (get(names.advertise), get(names.addr), get(names.bind)) {
            (Some(urls), _, _) => parse_url_list(names.advertise, urls)?,
            (None, Some(addr), _) => vec![format_url(parse_host_and_port(names.addr, addr, None)?, secure)],
            (None, None, Some(_)) => listen.clone(),
            (None, None, None) => parse_url_list(names.advertise, default)?,
        };
        Ok(MemberUrls { listen, advertise })
    }

    /// Whether `urls` equal this member's advertised URLs. If no flag set the advertised URLs, any of etcd's
    /// default peer URLs is accepted.
    pub(crate) fn matches_advertised(&self, urls: &[String], is_explicit: bool) -> bool {
        let plain = |urls: &[String]| {
            let mut plain: Vec<String> = urls
                .iter()
                .map(|url| url.replace("//localhost:", "//127.0.0.1:"))
                .collect();
            plain.sort();
            plain
        };
        if is_explicit {
            return plain(&self.advertise) == plain(urls) || resolve_to_same_addresses(&self.advertise, urls);
        }
        let default = plain(&ETCD_DEFAULT_PEER_URLS.map(str::to_owned));
        !urls.is_empty() && plain(urls).iter().all(|url| default.contains(url))
    }
}

/// Whether both URL lists point to the same addresses after name resolution.
fn resolve_to_same_addresses(one: &[String], other: &[String]) -> bool {
    let resolve_all = |urls: &[String]| -> Vec<(String, Vec<SocketAddr>)> {
        let split = urls.iter().filter_map(|url| url.split_once("://"));
        let resolve = |place: &str| place.to_socket_addrs().map(Iterator::collect).unwrap_or_default();
        split
            .map(|(scheme, place)| (scheme.to_owned(), resolve(place)))
            .collect()
    };
    let (one, other) = (resolve_all(one), resolve_all(other));
    let overlaps = |(scheme, addresses): &(String, Vec<SocketAddr>), others: &[(String, Vec<SocketAddr>)]| {
        let mut same = others.iter().filter(|(other, _)| other == scheme);
        same.any(|(_, others)| addresses.iter().any(|address| others.contains(address)))
    };
    one.iter().all(|place| overlaps(place, &other)) && other.iter().all(|place| overlaps(place, &one))
}

/// Parses and validates a comma-separated list of URLs.
pub(crate) fn parse_url_list(flag: &str, text: &str) -> Result<Vec<String>, FlagError> {
    let flag = format!("--{flag}");
    let urls: Vec<String> = text.split(',').map(|url| url.trim().to_owned()).collect();
    for url in &urls {
        validate_url(&flag, url)?;
    }
    Ok(urls)
}

/// Requires `http://HOST:PORT` or `https://HOST:PORT`, without a path.
pub(crate) fn validate_url(flag: &str, url: &str) -> Result<(), FlagError> {
    let Some((scheme, rest)) = url.split_once("://") else {
        return Err(config_error(format!(
            "{flag} {url:?}: it must be http://HOST:PORT or https://HOST:PORT"
        )));
    };
    match scheme {
        "http" | "https" => {}
        "unix" | "unixs" => {
            return Err(config_error(format!("{flag} {url:?}: {scheme} is not supported yet")));
        }
        _ => {
            let text = format!("{flag}: URL scheme must be http, https, unix, or unixs: {url}");
            return Err(config_error(text));
        }
    }
    let (address, path) = rest.split_at(rest.find('/').unwrap_or(rest.len()));
    if !path.is_empty() {
        return Err(config_error(format!("{flag}: URL must not contain a path: {url}")));
    }
    let port = address.rsplit_once(':').map(|(_, port)| port.parse::<u16>());
    if !matches!(port, Some(Ok(_))) {
        let text = format!("{flag}: URL address does not have the form \"host:port\": {url}");
        return Err(config_error(text));
    }
    Ok(())
}

/// Parses `HOST:PORT`, falling back to `port` if the port is missing.
fn parse_host_and_port(flag: &str, text: &str, port: Option<u16>) -> Result<(String, u16), FlagError> {
    let invalid = || config_error(format!("--{flag} {text:?}: it must be HOST:PORT"));
    let is_bracketed = text.starts_with('[') && text.ends_with(']');
    match text.rsplit_once(':') {
        Some((host, own)) if !is_bracketed => {
            let own = match own {
                "" => port.ok_or_else(invalid)?,
                own => own.parse().map_err(|_| invalid())?,
            };
            let host = if host.is_empty() { "0.0.0.0" } else { host };
            Ok((host.to_owned(), own))
        }
        Some(_) | None => Ok((text.to_owned(), port.ok_or_else(invalid)?)),
    }
}

fn format_url((host, port): (String, u16), secure: bool) -> String {
    let scheme = if secure { "https" } else { "http" };
    format!("{scheme}://{host}:{port}")
}
