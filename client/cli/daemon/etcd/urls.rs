//! The addresses of a member: etcd's URLs, and the HOST:PORT of its first releases.

use std::net::{SocketAddr, ToSocketAddrs};

use crate::args::StoreFlags;
use crate::args::etcd::{CLIENTS, Line, PEERS, Refused, refuse};
use crate::daemon::etcd::USUAL_PEERS;

/// Where a member listens, and what it tells others.
#[derive(Debug, PartialEq, Eq)]
pub(crate) struct Urls {
    pub(crate) listen: Vec<String>,
    pub(crate) advertise: Vec<String>,
}

/// The flags for one kind of callers.
struct UrlFlags {
    listen: &'static str,
    advertise: &'static str,
    /// Of 0.4.
    bind: &'static str,
    addr: &'static str,
}

const CLIENT_NAMES: UrlFlags = UrlFlags {
    listen: "listen-client-urls",
    advertise: "advertise-client-urls",
    bind: "bind-addr",
    addr: "addr",
};

impl Urls {
    /// Those for clients.
    pub(crate) fn clients(line: &Line, flags: &StoreFlags) -> Result<Urls, Refused> {
        let names = CLIENT_NAMES;
        let given = |name| line.get(name).is_some_and(|text| !text.is_empty());
        // Who may become a gateway tells nobody where it is.
        let may_be_gateway = given("discovery") && flags.discovery_fallback == "proxy";
        if given(names.listen) && !given(names.advertise) && !given(names.addr) && !may_be_gateway {
            return Err(refuse(
                "--advertise-client-urls is required when --listen-client-urls is set explicitly",
            ));
        }
        Urls::of_gateway(line, flags)
    }

    /// Those for clients of a gateway, of which nobody is told.
    pub(crate) fn of_gateway(line: &Line, flags: &StoreFlags) -> Result<Urls, Refused> {
        let is_secure = flags.tls.cert_file.is_some() || flags.tls.auto_tls;
        Urls::read(line, &CLIENT_NAMES, CLIENTS, is_secure)
    }

    /// Those for other members.
    pub(crate) fn peers(line: &Line, flags: &StoreFlags) -> Result<Urls, Refused> {
        let names = UrlFlags {
            listen: "listen-peer-urls",
            advertise: "initial-advertise-peer-urls",
            bind: "peer-bind-addr",
            addr: "peer-addr",
        };
        let is_secure = flags.tls.peer_cert_file.is_some() || flags.tls.peer_auto_tls;
        Urls::read(line, &names, PEERS, is_secure)
    }

    /// Without a scheme, a certificate says whether it is https: `secure`.
    fn read(line: &Line, names: &UrlFlags, usual: &str, secure: bool) -> Result<Urls, Refused> {
        let get = |name| line.get(name).filter(|text| !text.is_empty());
        for (url, old) in [(names.listen, names.bind), (names.advertise, names.addr)] {
            if get(url).is_some() && get(old).is_some() {
                return Err(refuse(format!("--{url} and --{old} cannot both be given")));
            }
        }
        let port = match get(names.addr) {
            Some(text) => Some(host_and_port(names.addr, text, None)?.1),
            None => None,
        };
        let listen = match (get(names.listen), get(names.bind), get(names.addr)) {
            (Some(urls), _, _) => list(names.listen, urls)?,
            (None, Some(bind), _) => vec![url(host_and_port(names.bind, bind, port)?, secure)],
            (None, None, Some(addr)) => vec![url(host_and_port(names.addr, addr, None)?, secure)],
            (None, None, None) => list(names.listen, usual)?,
        };
        let advertise = match (get(names.advertise), get(names.addr), get(names.bind)) {
            (Some(urls), _, _) => list(names.advertise, urls)?,
            (None, Some(addr), _) => vec![url(host_and_port(names.addr, addr, None)?, secure)],
            (None, None, Some(_)) => listen.clone(),
            (None, None, None) => list(names.advertise, usual)?,
        };
        Ok(Urls { listen, advertise })
    }

    /// Whether these are what others are told. If that was not said, each of the usual addresses of a lone member will do.
    pub(crate) fn are(&self, urls: &[String], said: bool) -> bool {
        let plain = |urls: &[String]| {
            let mut plain: Vec<String> = urls
                .iter()
                .map(|url| url.replace("//localhost:", "//127.0.0.1:"))
                .collect();
            plain.sort();
            plain
        };
        if said {
            return plain(&self.advertise) == plain(urls) || lead_to_the_same(&self.advertise, urls);
        }
        let usual = plain(&USUAL_PEERS.map(str::to_owned));
        !urls.is_empty() && plain(urls).iter().all(|url| usual.contains(url))
    }
}

/// Whether each URL of one list leads where one of the other does: names stand for addresses.
fn lead_to_the_same(one: &[String], other: &[String]) -> bool {
    let places = |urls: &[String]| -> Vec<(String, Vec<SocketAddr>)> {
        let split = urls.iter().filter_map(|url| url.split_once("://"));
        let found = |place: &str| place.to_socket_addrs().map(Iterator::collect).unwrap_or_default();
        split
            .map(|(scheme, place)| (scheme.to_owned(), found(place)))
            .collect()
    };
    let (one, other) = (places(one), places(other));
    let meets = |(scheme, addresses): &(String, Vec<SocketAddr>), others: &[(String, Vec<SocketAddr>)]| {
        let mut same = others.iter().filter(|(other, _)| other == scheme);
        same.any(|(_, others)| addresses.iter().any(|address| others.contains(address)))
    };
    one.iter().all(|place| meets(place, &other)) && other.iter().all(|place| meets(place, &one))
}

/// URLs separated by commas.
pub(crate) fn list(flag: &str, text: &str) -> Result<Vec<String>, Refused> {
    let flag = format!("--{flag}");
    let urls: Vec<String> = text.split(',').map(|url| url.trim().to_owned()).collect();
    for url in &urls {
        check(&flag, url)?;
    }
    Ok(urls)
}

/// `http://HOST:PORT` or `https://HOST:PORT`, and nothing behind it.
pub(crate) fn check(flag: &str, url: &str) -> Result<(), Refused> {
    let Some((scheme, rest)) = url.split_once("://") else {
        return Err(refuse(format!(
            "{flag} {url:?}: it must be http://HOST:PORT or https://HOST:PORT"
        )));
    };
    match scheme {
        "http" | "https" => {}
        "unix" | "unixs" => {
            return Err(refuse(format!("{flag} {url:?}: {scheme} is not supported yet")));
        }
        _ => {
            let text = format!("{flag}: URL scheme must be http, https, unix, or unixs: {url}");
            return Err(refuse(text));
        }
    }
    let (place, path) = rest.split_at(rest.find('/').unwrap_or(rest.len()));
    if !path.is_empty() {
        return Err(refuse(format!("{flag}: URL must not contain a path: {url}")));
    }
    let port = place.rsplit_once(':').map(|(_, port)| port.parse::<u16>());
    if !matches!(port, Some(Ok(_))) {
        let text = format!("{flag}: URL address does not have the form \"host:port\": {url}");
        return Err(refuse(text));
    }
    Ok(())
}

/// `HOST:PORT`; where the port is missing another one may take its place.
fn host_and_port(flag: &str, text: &str, port: Option<u16>) -> Result<(String, u16), Refused> {
    let wrong = || refuse(format!("--{flag} {text:?}: it must be HOST:PORT"));
    let is_bracketed = text.starts_with('[') && text.ends_with(']');
    match text.rsplit_once(':') {
        Some((host, own)) if !is_bracketed => {
            let own = match own {
                "" => port.ok_or_else(wrong)?,
                own => own.parse().map_err(|_| wrong())?,
            };
            let host = if host.is_empty() { "0.0.0.0" } else { host };
            Ok((host.to_owned(), own))
        }
        Some(_) | None => Ok((text.to_owned(), port.ok_or_else(wrong)?)),
    }
}

fn url((host, port): (String, u16), secure: bool) -> String {
    let scheme = if secure { "https" } else { "http" };
    format!("{scheme}://{host}:{port}")
}
