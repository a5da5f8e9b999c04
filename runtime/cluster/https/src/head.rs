//! Checks the heads of messages and rewrites them for the next hop.

use std::borrow::Cow;
use std::net::IpAddr;

use http::header::{CONNECTION, CONTENT_LENGTH, COOKIE, EXPECT, HOST, TE, TRANSFER_ENCODING, UPGRADE};
use http::request::Parts;
use http::uri::{self, PathAndQuery};
use http::{Extensions, HeaderMap, HeaderName, HeaderValue, Method, Request, StatusCode, Uri, Version};

use crate::reason::Reason;
use crate::table::Protocol;

const X_FORWARDED_FOR: HeaderName = HeaderName::from_static("x-forwarded-for");
const X_FORWARDED_HOST: HeaderName = HeaderName::from_static("x-forwarded-host");
const X_FORWARDED_PROTO: HeaderName = HeaderName::from_static("x-forwarded-proto");

/// What a listener speaks.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum Scheme {
    /// HTTP/1.1 without TLS, as on port 80.
    Http,
    /// HTTP/1.1 or HTTP/2 over TLS, as on port 443.
    Https,
}

/// Where a connection's requests come from.
pub(crate) struct Origin {
    pub(crate) scheme: Scheme,
    /// The address that decides about trust. A PROXY header can leave it unknown.
    pub(crate) address: Option<IpAddr>,
    /// The last entry of `X-Forwarded-For`.
    pub(crate) forwarded_for: HeaderValue,
}

/// A request's head that every server reads in the same way.
pub(crate) struct Head {
    pub(crate) method: Method,
    pub(crate) target: PathAndQuery,
    /// The protocols that the client offers to switch to.
    pub(crate) upgrade: Option<HeaderValue>,
    host: HeaderValue,
    headers: HeaderMap,
    /// How the client spelled the names, if it offers an upgrade. Some servers need exactly `Sec-WebSocket-Key`.
    spelling: Option<Extensions>,
}

impl Head {
    /// Removes the hop-by-hop headers. Fails if the request is malformed or ambiguous, or is not meant for a task.
    ///
    /// hyper has already removed a `Content-Length` beside `Transfer-Encoding`, and will close that connection.
    pub(crate) fn check(parts: Parts, has_body: bool) -> Result<Self, Reason> {
        let host = host(&parts).ok_or(Reason::InvalidHost)?;
        let target = parts.uri.path_and_query().ok_or(Reason::InvalidTarget)?.clone();
        check_form(&parts, &target)?;

        // The offer of an upgrade and `TE` are hop-by-hop headers, so they must be read before those are removed.
        let mut headers = parts.headers;
        let can_upgrade = parts.version == Version::HTTP_11 && !has_body;
        let upgrade = if can_upgrade { offered_upgrade(&headers) } else { None };
        let takes_trailers = has_token(&headers, &TE, b"trailers");
        remove_hop_by_hop(&mut headers);
        // The proxy itself lets the client continue. Node.js can put its own 100 into the body of a response.
        if has_token(&headers, &EXPECT, b"100-continue") {
            headers.remove(EXPECT);
        }
        if takes_trailers {
            headers.insert(TE, HeaderValue::from_static("trailers"));
        }

        if parts.version == Version::HTTP_2 {
            headers.values_mut().for_each(trim);
            // h2 has checked that all lengths agree.
            if let Some(length) = headers.get(CONTENT_LENGTH).cloned() {
                headers.insert(CONTENT_LENGTH, length);
            }
            // HTTP/2 may split the cookies, but HTTP/1.1 allows only one such header (RFC 9113, section 8.2.3).
            if headers.get_all(COOKIE).iter().nth(1).is_some() {
                let cookies = join(headers.get_all(COOKIE).iter(), b"; ");
                headers.insert(COOKIE, cookies.ok_or(Reason::InvalidHeader)?);
            }
        }

        Ok(Self {
            method: parts.method,
            target,
            spelling: upgrade.is_some().then_some(parts.extensions),
            upgrade,
            host,
            headers,
        })
    }

    /// The host in lower case, without port and final dot. Fails unless it is a name or an address.
    pub(crate) fn name(&self) -> Option<Cow<'_, str>> {
        let host = self.host.to_str().ok()?;
        let name = match host.rsplit_once(':') {
            Some((name, port)) if port.bytes().all(|byte| byte.is_ascii_digit()) => name,
            _ => host,
        };
        let is_valid = match name.strip_prefix('[').and_then(|rest| rest.strip_suffix(']')) {
            Some(address) => address.parse::<std::net::Ipv6Addr>().is_ok(),
            None => (name.bytes()).all(|byte| byte.is_ascii_alphanumeric() || matches!(byte, b'-' | b'.' | b'_')),
        };
        if !is_valid {
            return None;
        }

        let name = name.strip_suffix('.').unwrap_or(name);
        let has_upper_case = name.bytes().any(|byte| byte.is_ascii_uppercase());
        Some(if has_upper_case {
            name.to_ascii_lowercase().into()
        } else {
            name.into()
        })
    }

    pub(crate) fn authorization(&self) -> Option<&HeaderValue> {
        self.headers.get(http::header::AUTHORIZATION)
    }

    /// The senders in `X-Forwarded-For`, nearest first, up to the first that is not an address.
    pub(crate) fn senders(&self) -> impl Iterator<Item = IpAddr> {
        let chain = self.headers.get(X_FORWARDED_FOR).map_or(&[][..], HeaderValue::as_bytes);
        chain.rsplit(|&byte| byte == b',').map_while(|sender| {
            let sender = std::str::from_utf8(sender).ok()?.trim();
            let with_port = || sender.parse().ok().map(|address: std::net::SocketAddr| address.ip());
            sender.parse().ok().or_else(with_port)
        })
    }

    /// Whether the sender says that its own client used TLS.
    pub(crate) fn claims_https(&self) -> bool {
        let first = tokens(&self.headers, &X_FORWARDED_PROTO).next();
        first.is_some_and(|scheme| scheme.eq_ignore_ascii_case(b"https"))
    }

    /// Sets `X-Forwarded-*`. Only a trusted sender's own values stay.
    pub(crate) fn add_origin(&mut self, origin: &Origin, is_trusted: bool) {
        let headers = &mut self.headers;
        let mut chain = None;
        if is_trusted {
            let earlier = headers.get_all(X_FORWARDED_FOR);
            chain = join(earlier.iter().chain([&origin.forwarded_for]), b", ");
        } else {
            remove_where(headers, claims_origin);
        }
        headers.insert(X_FORWARDED_FOR, chain.unwrap_or_else(|| origin.forwarded_for.clone()));
        // Without TLS, only a request that already says so is forwarded.
        let https = const { HeaderValue::from_static("https") };
        headers.entry(X_FORWARDED_PROTO).or_insert(https);
        headers.entry(X_FORWARDED_HOST).or_insert_with(|| self.host.clone());
    }

    /// Builds the request for one attempt.
    pub(crate) fn to_request<B: http_body::Body>(&self, protocol: Protocol, body: B) -> Option<Request<B>> {
        let mut headers = self.headers.clone();
        let mut uri = uri::Parts::default();
        uri.path_and_query = Some(self.target.clone());
        match protocol {
            Protocol::Http1 => {
                headers.insert(HOST, self.host.clone());
                // hyper would drop the body of a GET instead.
                if body.size_hint().exact().is_none() {
                    headers.insert(TRANSFER_ENCODING, HeaderValue::from_static("chunked"));
                }
                if let Some(protocols) = &self.upgrade {
                    add_upgrade(&mut headers, protocols.clone());
                }
            }
            Protocol::H2c => {
                headers.remove(HOST);
                uri.scheme = Some(uri::Scheme::HTTP);
                uri.authority = Some(self.host.as_bytes().try_into().ok()?);
            }
        }

        let mut request = Request::new(body);
        *request.method_mut() = self.method.clone();
        *request.uri_mut() = Uri::from_parts(uri).ok()?;
        *request.headers_mut() = headers;
        *request.extensions_mut() = self.spelling.clone().unwrap_or_default();
        Some(request)
    }

    /// Rewrites the headers of a task's response. Fails if the client could not read it, or did not ask for its 101.
    pub(crate) fn check_response(&self, status: StatusCode, headers: &mut HeaderMap) -> Option<()> {
        if !has_plain_framing(headers) {
            return None;
        }
        if headers.contains_key(TRANSFER_ENCODING) {
            headers.remove(CONTENT_LENGTH);
        }

        if status != StatusCode::SWITCHING_PROTOCOLS {
            remove_hop_by_hop(headers);
            return Some(());
        }

        let chosen = headers.get(UPGRADE)?.clone();
        split(self.upgrade.as_ref()?).find(|offered| offered.eq_ignore_ascii_case(chosen.as_bytes()))?;
        remove_hop_by_hop(headers);
        add_upgrade(headers, chosen);
        Some(())
    }
}

/// Removes what would be dangerous if a task merged the trailers into the headers.
pub(crate) fn clean_trailers(trailers: &mut HeaderMap) {
    remove_where(trailers, |name| {
        is_hop_by_hop(name) || claims_origin(name) || matches!(name, "host" | "content-length") || name.contains('"')
    });
}

/// Checks that the request asks for a path over HTTP, with headers that every server reads in the same way.
fn check_form(parts: &Parts, target: &PathAndQuery) -> Result<(), Reason> {
    if parts.method == Method::OPTIONS && *target == "*" {
        return Err(Reason::ServerOptions);
    }

    let asks_for_path = parts.method != Method::CONNECT
        && matches!(parts.uri.scheme_str(), None | Some("http" | "https"))
        && target.as_str().starts_with('/');
    if !asks_for_path {
        return Err(Reason::InvalidTarget);
    }
    if !has_plain_framing(&parts.headers) {
        return Err(Reason::AmbiguousFraming);
    }
    if parts.version == Version::HTTP_2 && !parts.headers.iter().all(is_valid_in_http2) {
        return Err(Reason::InvalidHeader);
    }
    Ok(())
}

/// The one host that the request names.
fn host(parts: &Parts) -> Option<HeaderValue> {
    let mut hosts = parts.headers.get_all(HOST).iter();
    match (hosts.next(), hosts.next(), parts.uri.authority()) {
        (Some(host), None, None) => Some(host.clone()),
        (Some(host), None, Some(authority)) if *authority == *host.to_str().ok()? => Some(host.clone()),
        (None, _, Some(authority)) if parts.version != Version::HTTP_11 => authority.as_str().try_into().ok(),
        // The health checks of some load balancers.
        (None, _, None) if parts.version == Version::HTTP_10 => Some(HeaderValue::from_static("")),
        _ => None,
    }
}

fn has_plain_framing(headers: &HeaderMap) -> bool {
    let mut codings = headers.get_all(TRANSFER_ENCODING).iter();
    let first = codings.next();
    first.is_none_or(|coding| coding.as_bytes().eq_ignore_ascii_case(b"chunked")) && codings.next().is_none()
}

/// The rules of RFC 9113, section 8.2.1, that h2 leaves out. It also takes an empty length for zero.
fn is_valid_in_http2((name, value): (&HeaderName, &HeaderValue)) -> bool {
    let is_empty_length = value.is_empty() && name == CONTENT_LENGTH;
    !name.as_str().contains('"') && !is_empty_length
}

/// HTTP/2 forbids spaces around a value, but clients send them, and HTTP/1.1 ignores them.
fn trim(value: &mut HeaderValue) {
    let trimmed = value.as_bytes().trim_ascii();
    if trimmed.len() < value.len()
        && let Ok(trimmed) = HeaderValue::from_bytes(trimmed)
    {
        *value = trimmed;
    }
}

/// Never HTTP or TLS, whose further requests would pass without routing and checks.
fn offered_upgrade(headers: &HeaderMap) -> Option<HeaderValue> {
    let offer = headers.get(UPGRADE)?;
    let carries_requests = split(offer).any(|protocol| {
        let name = protocol.split(|&byte| byte == b'/').next().unwrap_or_default();
        ["h2c", "h2", "http", "tls"]
            .iter()
            .any(|bad| name.eq_ignore_ascii_case(bad.as_bytes()))
    });
    (!carries_requests && has_token(headers, &CONNECTION, b"upgrade")).then(|| offer.clone())
}

fn add_upgrade(headers: &mut HeaderMap, protocols: HeaderValue) {
    headers.insert(CONNECTION, HeaderValue::from_static("Upgrade"));
    headers.insert(UPGRADE, protocols);
}

fn remove_hop_by_hop(headers: &mut HeaderMap) {
    let listed = tokens(headers, &CONNECTION).filter(|token| !token.eq_ignore_ascii_case(b"keep-alive"));
    let listed: Vec<_> = listed.filter_map(|token| HeaderName::from_bytes(token).ok()).collect();
    for name in listed {
        headers.remove(name);
    }
    remove_where(headers, is_hop_by_hop);
}

fn is_hop_by_hop(name: &str) -> bool {
    matches!(
        name,
        "connection"
            | "http2-settings"
            | "keep-alive"
            | "proxy-authenticate"
            | "proxy-authorization"
            | "proxy-connection"
            | "te"
            | "transfer-encoding"
            | "upgrade"
    )
}

/// Includes the spellings with underscores, dots or other signs, which CGI and PHP cannot distinguish.
fn claims_origin(name: &str) -> bool {
    let stands_for_hyphen = |letter: char| letter != '-' && !letter.is_ascii_alphanumeric();
    if name.contains(stands_for_hyphen) {
        return claims_origin(&name.replace(stands_for_hyphen, "-"));
    }
    name.starts_with("x-forwarded-") || matches!(name, "forwarded" | "x-real-ip")
}

fn remove_where(headers: &mut HeaderMap, is_unwanted: impl Fn(&str) -> bool) {
    let unwanted: Vec<_> = headers
        .keys()
        .filter(|name| is_unwanted(name.as_str()))
        .cloned()
        .collect();
    for name in unwanted {
        headers.remove(name);
    }
}

fn split(list: &HeaderValue) -> impl Iterator<Item = &[u8]> {
    list.as_bytes().split(|&byte| byte == b',').map(<[u8]>::trim_ascii)
}

fn tokens<'a>(headers: &'a HeaderMap, name: &HeaderName) -> impl Iterator<Item = &'a [u8]> + use<'a> {
    headers.get_all(name).into_iter().flat_map(split)
}

fn has_token(headers: &HeaderMap, name: &HeaderName, token: &[u8]) -> bool {
    tokens(headers, name).any(|listed| listed.eq_ignore_ascii_case(token))
}

fn join<'a>(values: impl Iterator<Item = &'a HeaderValue>, separator: &[u8]) -> Option<HeaderValue> {
    let values: Vec<_> = values.map(HeaderValue::as_bytes).collect();
    HeaderValue::from_bytes(&values.join(separator)).ok()
}
