//! Decides which requests to `berth ui` come from its user's page.
//!
//! The token is the first segment of every path, and the UI's URLs are relative. A cookie would also go to every other
//! port of 127.0.0.1, and so to other users' servers.

use std::io;

use berth_wire::web::Initiator;
use hyper::HeaderMap;
use hyper::header::{HOST, HeaderValue};
use ring::digest::{SHA256, digest};

use crate::plumbing::random;

/// Too many to guess.
const TOKEN_BYTES: usize = 16;

/// The only path that another site may link to. It is static, and cannot be framed.
const PAGE: &str = "/ui";

/// The port and the token of one run.
pub(super) struct Gate {
    port: u16,
    /// The UI's `api.js` knows this form, and keeps such a path out of the commands that it shows.
    token: String,
}

impl Gate {
    pub(super) fn new(port: u16) -> io::Result<Self> {
        Ok(Self {
            port,
            token: format!("token-{}", random::hex::<TOKEN_BYTES>()?),
        })
    }

    pub(super) fn url(&self) -> String {
        format!("http://127.0.0.1:{}/{}{PAGE}", self.port, self.token)
    }

    /// Returns the path without the token, or why the request is denied.
    pub(super) fn admit<'a>(&self, path: &'a str, headers: &HeaderMap) -> Result<&'a str, &'static str> {
        // A page that has made its own name resolve to 127.0.0.1 still sends that name.
        let host = headers
            .get(HOST)
            .and_then(|host| host.to_str().ok())
            .unwrap_or_default();
        if !matches!(
            host.strip_suffix(&format!(":{}", self.port)),
            Some("127.0.0.1" | "localhost")
        ) {
            return Err("this server has another name: open the address that `berth ui` has printed");
        }
        let path = path.strip_prefix('/').unwrap_or_default();
        let (token, rest) = path.split_at(path.find('/').unwrap_or(path.len()));
        // The time to compare digests says nothing about the token.
        if digest(&SHA256, token.as_bytes()).as_ref() != digest(&SHA256, self.token.as_bytes()).as_ref() {
            return Err("the token is missing or outdated: open the address that `berth ui` has printed");
        }
        let initiator = Initiator::of(|name| headers.get(name).map(HeaderValue::as_bytes));
        if initiator == Initiator::OtherSite || initiator == Initiator::Link && rest != PAGE {
            return Err("requests from other sites are rejected");
        }
        Ok(if rest.is_empty() { "/" } else { rest })
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn only_the_own_page_with_the_token_is_admitted() {
        let (gate, other) = (Gate::new(81).unwrap(), Gate::new(81).unwrap());
        let own = ("host", "127.0.0.1:81");
        for (path, header, wanted) in [
            ("/TOKEN/v2/keys/a", own, Some("/v2/keys/a")),
            ("/TOKEN/ui", ("host", "localhost:81"), Some("/ui")),
            (
                "/TOKEN/v3/kv/txn",
                ("origin", "http://127.0.0.1:81"),
                Some("/v3/kv/txn"),
            ),
            ("/TOKEN/ui", ("sec-fetch-site", "cross-site"), Some("/ui")),
            ("/ui", own, None),
            ("//ui", own, None),
            ("*", own, None),
            ("/OTHER/ui", own, None),
            ("/TOKENx/ui", own, None),
            ("/TOKEN/ui", ("host", "rebound.example:81"), None),
            ("/TOKEN/ui", ("host", "127.0.0.1:82"), None),
            ("/TOKEN/v2/keys/a", ("origin", "http://127.0.0.1:82"), None),
            ("/TOKEN/v2/keys/a", ("origin", "null"), None),
            ("/TOKEN/v2/keys/a", ("sec-fetch-site", "same-site"), None),
        ] {
            let mut headers = HeaderMap::new();
            for (name, value) in [own, ("sec-fetch-mode", "navigate"), header] {
                headers.insert(name, HeaderValue::from_static(value));
            }
            let path = path.replace("TOKEN", &gate.token).replace("OTHER", &other.token);
            assert_eq!(gate.admit(&path, &headers).ok(), wanted, "{path} {header:?}");
        }
    }
}
