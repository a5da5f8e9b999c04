//! This host's name and the external URL of its engine.

use std::net::{IpAddr, SocketAddr};

use super::service_settings::key_segment_error;

/// This host's name, or `localhost` if it is not a valid key segment.
pub fn hostname() -> String {
    let name = nix::unistd::gethostname().ok().and_then(|name| name.into_string().ok());
    name.filter(|name| key_segment_error(name).is_none())
        .unwrap_or_else(|| "localhost".to_owned())
}

/// The external URL of the engine's API, if it listens on a non-loopback address. Prefers the advertised host name.
pub fn engine_url(addresses: &[SocketAddr], advertised: Option<&str>) -> Option<String> {
    let address = addresses.iter().find(|address| !address.ip().is_loopback())?;
    let port = address.port();
    let name = advertised.map(|name| match name.parse() {
        Ok(IpAddr::V6(address)) => format!("[{address}]"),
        _ => name.to_owned(),
    });
    let wildcard_host = || address.ip().is_unspecified().then(hostname);
    let host_port = name
        .or_else(wildcard_host)
        .map_or_else(|| address.to_string(), |name| format!("{name}:{port}"));
    Some(format!("https://{host_port}"))
}

#[cfg(test)]
mod tests {
    use super::{engine_url, hostname};

    #[test]
    fn engine_url_uses_externally_reachable_address() {
        let url = |addresses: &[&str], advertised| {
            let addresses: Vec<_> = addresses.iter().map(|text| text.parse().unwrap()).collect();
            engine_url(&addresses, advertised)
        };
        let some = |text: &str| Some(text.to_owned());
        assert_eq!(url(&[], Some("a.example")), None);
        assert_eq!(url(&["127.0.0.1:2376"], Some("a.example")), None);
        assert_eq!(url(&["10.0.0.1:2376"], None), some("https://10.0.0.1:2376"));
        assert_eq!(url(&["[fd00::1]:2376"], None), some("https://[fd00::1]:2376"));
        assert_eq!(
            url(&["127.0.0.1:2376", "0.0.0.0:2377"], Some("a.example")),
            some("https://a.example:2377")
        );
        assert_eq!(url(&["[::]:2376"], Some("fd00::2")), some("https://[fd00::2]:2376"));
        let own = url(&["0.0.0.0:2376"], None).unwrap();
        assert_eq!(own, format!("https://{}:2376", hostname()));
    }
}
