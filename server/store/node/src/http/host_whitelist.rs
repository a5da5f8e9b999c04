//! `Host` header whitelist for plaintext requests, which prevents DNS rebinding attacks.

use http::{HeaderMap, header};

/// The response body for a request whose `Host` is not whitelisted.
pub const HOST_NOT_ALLOWED_MESSAGE: &str =
    "the requested host is not allowed; add it to --host-whitelist, or use https\n";

/// The allowed `Host` values. An empty list allows all.
#[derive(Debug, Default)]
pub struct HostWhitelist {
    listed: Vec<String>,
}

impl HostWhitelist {
    /// Builds the whitelist from the values of `--host-whitelist`; `*` allows all hosts.
    pub fn new(list: &[String]) -> HostWhitelist {
        let any = list.iter().any(|host| host.trim() == "*");
        let hosts = list.iter().map(|host| host.trim().to_owned());
        HostWhitelist {
            listed: hosts.filter(|host| !any && !host.is_empty()).collect(),
        }
    }

    /// Whether the whitelist restricts any hosts.
    pub fn is_enabled(&self) -> bool {
        !self.listed.is_empty()
    }

    /// Whether a request's `Host` header is allowed.
    pub(crate) fn allows_request(&self, request: &HeaderMap) -> bool {
        let host_header = request.get(header::HOST).map_or(&b""[..], |host| host.as_bytes());
        self.allows(host_header)
    }

    /// Whether a `Host` header value is allowed.
    pub fn allows(&self, host_header: &[u8]) -> bool {
        !self.is_enabled()
            || self
                .listed
                .iter()
                .any(|host| host.as_bytes() == strip_port(host_header))
    }
}

/// The host part of `HOST[:PORT]`. As in Go, IPv6 brackets are stripped only if a port is present.
fn strip_port(host_header: &[u8]) -> &[u8] {
    let Some(colon) = host_header.iter().rposition(|byte| *byte == b':') else {
        return host_header;
    };
    let host = &host_header[..colon];
    match host {
        [b'[', inside @ .., b']'] => inside,
        _ if host.contains(&b':') => host_header,
        _ => host,
    }
}

#[cfg(test)]
mod tests {
    use super::HostWhitelist;
    use http::{HeaderMap, HeaderValue, header};

    #[test]
    fn hosts_are_compared_without_their_port() {
        for (list, host_header, allowed) in [
            ("", "evil.example", true),
            ("*", "evil.example", true),
            ("a.example,*", "evil.example", true),
            ("a.example", "evil.example", false),
            ("a.example, b.example", "b.example:2379", true),
            ("a.example", "a.example", true),
            ("a.example", "A.example", false),
            ("a.example", "", false),
            ("::1", "[::1]:2379", true),
            ("::1", "[::1]", false),
            ("127.0.0.1", "127.0.0.1:1", true),
        ] {
            let list: Vec<String> = list.split(',').map(str::to_owned).collect();
            let mut headers = HeaderMap::new();
            headers.insert(header::HOST, HeaderValue::from_str(host_header).expect("a header"));
            assert_eq!(
                HostWhitelist::new(&list).allows_request(&headers),
                allowed,
                "{list:?} {host_header}"
            );
        }
        let hosts = HostWhitelist::new(&["a".to_owned()]);
        assert!(!hosts.allows_request(&HeaderMap::new()));
    }
}
