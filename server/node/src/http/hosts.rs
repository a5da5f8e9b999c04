//! Which hosts requests without TLS may name: a page of another site, whose name its owner lets lead here, names that.

use http::{HeaderMap, header};

/// The body of the response to a request for another host.
pub const MISDIRECTED: &str =
    "the host that the request names is not let in; --host-whitelist does that, and https needs none\n";

/// The hosts that are let in; none: all.
#[derive(Debug, Default)]
pub struct HostWhitelist {
    listed: Vec<String>,
}

impl HostWhitelist {
    /// From the values of `--host-whitelist`.
    pub fn new(list: &[String]) -> HostWhitelist {
        let any = list.iter().any(|host| host.trim() == "*");
        let named = list.iter().map(|host| host.trim().to_owned());
        HostWhitelist {
            listed: named.filter(|host| !any && !host.is_empty()).collect(),
        }
    }

    /// Whether some are kept out.
    pub fn are_few(&self) -> bool {
        !self.listed.is_empty()
    }

    /// Whether a request with these headers is let in.
    pub(crate) fn let_in(&self, request: &HeaderMap) -> bool {
        let named = request.get(header::HOST).map_or(&b""[..], |host| host.as_bytes());
        self.allows(named)
    }

    /// The same for the value of the header `Host`.
    pub fn allows(&self, named: &[u8]) -> bool {
        !self.are_few() || self.listed.iter().any(|host| host.as_bytes() == host_of(named))
    }
}

/// The host of `HOST[:PORT]`, as Go tells it from the port: an address of IPv6 loses its brackets with the port only.
fn host_of(named: &[u8]) -> &[u8] {
    let Some(colon) = named.iter().rposition(|byte| *byte == b':') else {
        return named;
    };
    let host = &named[..colon];
    match host {
        [b'[', inside @ .., b']'] => inside,
        _ if host.contains(&b':') => named,
        _ => host,
    }
}

#[cfg(test)]
mod tests {
    use super::HostWhitelist;
    use http::{HeaderMap, HeaderValue, header};

    #[test]
    fn hosts_are_compared_without_their_port() {
        for (list, named, let_in) in [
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
            headers.insert(header::HOST, HeaderValue::from_str(named).expect("a header"));
            assert_eq!(
                HostWhitelist::new(&list).let_in(&headers),
                let_in,
                "{list:?} {named}"
            );
        }
        let hosts = HostWhitelist::new(&["a".to_owned()]);
        assert!(!hosts.let_in(&HeaderMap::new()));
    }
}
