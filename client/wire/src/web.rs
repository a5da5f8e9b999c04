//! Tells from a request's headers whether a page of another site has made a browser send it.
//!
//! A browser sends such a request with its user's rights: from loopback, or with a client certificate.

/// Who has caused a request.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum Initiator {
    /// A program that is no browser, the browser's user, or a page of the server itself.
    Own,
    /// A link on another site. That site can neither read the response nor use another method than GET.
    Link,
    /// A script, form or image on another site.
    OtherSite,
}

impl Initiator {
    /// Classifies a request. `header` returns the value of a header, whose name it gets in lower case.
    pub fn of<'a>(header: impl Fn(&str) -> Option<&'a [u8]>) -> Self {
        let is_navigation = || header("sec-fetch-mode") == Some(b"navigate");

        // A page cannot set the second header without a preflight, which lacks it.
        let mut hosts = ["host", "x-forwarded-host"].into_iter().filter_map(&header);

        // The browser's own verdict also holds behind a proxy that replaces `Host`. But browsers send it only to
        // loopback and over TLS.
        match (header("sec-fetch-site"), header("origin")) {
            (Some(b"same-origin" | b"none"), _) | (None, None) => Self::Own,
            (Some(_), None) if is_navigation() => Self::Link,
            (None, Some(origin)) if hosts.any(|host| is_origin_of(origin, host)) => Self::Own,
            _ => Self::OtherSite,
        }
    }
}

/// Whether `origin` is `SCHEME://HOST`. The scheme says nothing, since a proxy may have ended the TLS.
fn is_origin_of(origin: &[u8], host: &[u8]) -> bool {
    origin.strip_suffix(host).is_some_and(|scheme| scheme.ends_with(b"://"))
}

#[cfg(test)]
mod tests {
    use super::Initiator::{self, Link, OtherSite, Own};

    #[test]
    fn only_another_sites_requests_are_foreign() {
        for (headers, expected) in [
            ("", Own),
            ("origin=http://store:2379", Own),
            ("origin=https://store:2379", Own),
            ("sec-fetch-site=none sec-fetch-mode=navigate", Own),
            ("sec-fetch-site=same-origin origin=https://proxy.example", Own),
            ("sec-fetch-site=cross-site sec-fetch-mode=navigate", Link),
            ("sec-fetch-site=same-site sec-fetch-mode=navigate", Link),
            (
                "sec-fetch-site=cross-site sec-fetch-mode=navigate origin=http://a",
                OtherSite,
            ),
            ("sec-fetch-site=cross-site sec-fetch-mode=no-cors", OtherSite),
            ("sec-fetch-site=cross-site origin=https://store:2379", OtherSite),
            ("sec-fetch-site=same-site", OtherSite),
            ("origin=http://store:2380", OtherSite),
            ("origin=http://my-store:2379", OtherSite),
            ("origin=http://proxy x-forwarded-host=proxy", Own),
            ("origin=http://a x-forwarded-host=proxy", OtherSite),
            ("origin=null", OtherSite),
        ] {
            let pairs = headers.split(' ').chain(["host=store:2379"]);
            let header = |name: &str| {
                let mut values = pairs
                    .clone()
                    .filter_map(|pair| pair.strip_prefix(name)?.strip_prefix('='));
                values.next().map(str::as_bytes)
            };

            assert_eq!(Initiator::of(header), expected, "{headers}");
        }
    }
}
