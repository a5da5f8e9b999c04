//! The fuzz target `challenge`. The input is a registry's response: header lines, a blank line and a body.
//!
//! The properties are:
//! - A challenge or a link, written out again, parses as itself, whatever stands beside it.
//! - A password or identity token goes only to a token server that has TLS or is configured as insecure. A mirror's
//!   challenge gets no credentials at all.
//! - The token server reads the challenge's service and scopes, and no parameter that they smuggle in.
//! - Credentials follow a `Location` or `Link` only to the same host and port, and never from HTTPS to HTTP. A
//!   relative one stays on its host.
//! - The `Authorization` header has exactly the token of the body, and is marked as sensitive.

use std::net::IpAddr;
use std::sync::LazyLock;

use http::header::{AUTHORIZATION, LINK, LOCATION, WWW_AUTHENTICATE};
use http::{HeaderMap, HeaderName, HeaderValue, Method, Uri};
use percent_encoding::percent_decode_str;
use serde_json::Value;

use crate::auth::{Challenge, select_challenge};
use crate::credentials::Credentials;
use crate::hosts::{DOCKER_HUB, RegistryOptions};
use crate::repository::{Registries, Repository, next_page_link};
use crate::requests::{may_forward_credentials, resolve_location};
use crate::tokens::{AuthorizationSource, TokenRequest, parse_token};

/// Docker Hub with a mirror, and an insecure registry, for each kind of credentials. None of them ever connects.
static REPOSITORIES: LazyLock<Vec<Repository>> = LazyLock::new(|| {
    let registries = Registries::new(RegistryOptions {
        mirrors: vec!["https://mirror.test".to_owned()],
        insecure: ["lan.test", "10.1.0.0/16"].map(str::to_owned).into(),
        certificates: Vec::new(),
    });
    let logins = [
        r#"{"username":"ann","password":"secret"}"#,
        r#"{"identitytoken":"secret"}"#,
        r#"{"registrytoken":"secret"}"#,
    ];

    let mut repositories = Vec::new();
    for login in logins {
        for registry in [DOCKER_HUB, "lan.test:5000"] {
            repositories.push(registries.repository(registry, "app", Credentials::from_json(login.as_bytes())));
        }
    }
    repositories
});

/// Checks the module's properties.
///
/// # Panics
/// If one does not hold.
pub fn check(input: &[u8]) {
    let (headers, body) = split_response(input);

    if let Some(challenge) = select_challenge(&headers) {
        check_round_trip(&challenge);
        for repository in REPOSITORIES.iter() {
            check_authorization(repository, &challenge);
        }
    }

    if let Some(link) = next_page_link(&headers) {
        let links = header(LINK, &format!("<first>; rel=\"prev\", <{link}>; rel=\"next\""));
        assert_eq!(next_page_link(&links), Some(link));
        check_location(link);
    }
    if let Some(location) = headers.get(LOCATION).and_then(|value| value.to_str().ok()) {
        check_location(location);
    }

    check_token(body);
}

/// The valid header lines, and the body.
fn split_response(mut input: &[u8]) -> (HeaderMap, &[u8]) {
    let mut headers = HeaderMap::new();
    while let Some(line) = input.split_inclusive(|byte| *byte == b'\n').next() {
        input = &input[line.len()..];
        if line.trim_ascii().is_empty() {
            break;
        }

        let mut parts = line.splitn(2, |byte| *byte == b':').map(<[u8]>::trim_ascii);
        if let Some(Ok(name)) = parts.next().map(HeaderName::from_bytes)
            && let Some(Ok(value)) = parts.next().map(HeaderValue::from_bytes)
        {
            headers.append(name, value);
        }
    }
    (headers, input)
}

fn header(name: HeaderName, text: &str) -> HeaderMap {
    HeaderMap::from_iter([(name, HeaderValue::from_str(text).expect("the text came from a header"))])
}

fn check_round_trip(challenge: &Challenge) {
    let Challenge::Bearer { realm, service, scope } = challenge else {
        return;
    };
    let quote = |text: &str| format!("\"{}\"", text.replace('\\', "\\\\").replace('"', "\\\""));
    let service = quote(service.as_deref().unwrap_or_default());
    let scope = quote(scope.as_deref().unwrap_or_default());
    let realm = quote(realm);

    let text = format!("Basic realm={scope}, Bearer scope={scope},service={service}, realm={realm}, Other scope=x");
    let parsed = select_challenge(&header(WWW_AUTHENTICATE, &text));
    assert_eq!(parsed.as_ref(), Some(challenge));
}

/// Responds to the challenge as a login does, which takes the scopes from it.
fn check_authorization(repository: &Repository, challenge: &Challenge) {
    for endpoint in &repository.endpoints {
        let has_credentials = match repository.authorization_source(endpoint, challenge, None) {
            Err(_) => false,
            Ok(AuthorizationSource::Header(value)) => {
                assert!(value.is_sensitive());
                true
            }
            Ok(AuthorizationSource::TokenServer(request)) => {
                check_parameters(&request, challenge);
                let has_credentials = request.headers.contains_key(AUTHORIZATION) || !request.body.is_empty();
                assert!(
                    !has_credentials || is_trusted(&request.url),
                    "leaked to {}",
                    request.url
                );
                has_credentials
            }
        };
        assert!(!(has_credentials && endpoint.host.is_mirror), "leaked to a mirror");
    }
}

/// Whether the connection has TLS, or goes to a host that [`REPOSITORIES`] may reach without it.
fn is_trusted(url: &Uri) -> bool {
    let host = url.host().unwrap_or_default().trim_matches(['[', ']']);
    let is_insecure = match host.parse::<IpAddr>() {
        Ok(IpAddr::V4(address)) => matches!(address.octets(), [127, ..] | [10, 1, ..]),
        Ok(IpAddr::V6(address)) => address.is_loopback(),
        Err(_) => ["localhost", "lan.test"].contains(&host),
    };
    is_insecure || url.scheme_str() == Some("https")
}

fn check_parameters(request: &TokenRequest, challenge: &Challenge) {
    let Challenge::Bearer { realm, service, scope } = challenge else {
        panic!("only a bearer challenge names a token server");
    };
    let (form, from_realm) = match realm.split_once('?') {
        _ if request.method == Method::POST => (request.body.as_str(), 0),
        // The parameters become a part of the fragment, which is not sent.
        _ if realm.contains('#') => return,
        Some((_, query)) => (request.url.query().unwrap_or_default(), query.split('&').count()),
        None => (request.url.query().unwrap_or_default(), 0),
    };

    let (mut services, mut scopes) = (Vec::new(), Vec::new());
    for pair in form.split('&').skip(from_realm) {
        let (name, value) = pair.split_once('=').expect("each parameter has a value");
        let value = percent_decode_str(value).decode_utf8_lossy().into_owned();
        match name {
            "service" => services.push(value),
            "scope" => scopes.push(value),
            "account" | "client_id" | "grant_type" | "offline_token" | "refresh_token" => {}
            _ => panic!("unknown parameter {name:?}"),
        }
    }

    assert_eq!(services, service.as_slice());
    let expected = scope.as_deref().unwrap_or_default().split(' ');
    assert_eq!(scopes, Vec::from_iter(expected.filter(|scope| !scope.is_empty())));
}

fn check_location(location: &str) {
    for (from, host, port) in [
        ("https://registry.test/v2/app/tags/list", "registry.test", 443),
        ("http://lan.test:5000/v2/app/tags/list?n=1", "lan.test", 5000),
    ] {
        let from = Uri::from_static(from);
        let Some(to) = resolve_location(&from, location) else {
            continue;
        };

        let authority = to.authority().expect("a resolved URL is absolute").as_str();
        let without_user = authority.rsplit('@').next().unwrap_or_default();
        let new_host = without_user.split(':').next().unwrap_or_default();
        let has_tls = to.scheme_str() == Some("https");
        let new_port = to.port_u16().unwrap_or(if has_tls { 443 } else { 80 });
        let is_same_server = new_host.eq_ignore_ascii_case(host) && new_port == port;
        let is_downgrade = from.scheme_str() == Some("https") && !has_tls;

        let is_forwarded = may_forward_credentials(&from, &to);
        assert_eq!(is_forwarded, is_same_server && !is_downgrade, "{from} to {to}");
        assert!(is_forwarded || location.contains("://"), "{from} to {to}");
    }
}

fn check_token(body: &[u8]) {
    let Ok(authorization) = parse_token("registry.test", body) else {
        return;
    };
    assert!(authorization.header.is_sensitive());

    let Ok(Value::Object(fields)) = serde_json::from_slice::<Value>(body) else {
        return;
    };
    let field = |name: &str| fields.get(name)?.as_str().filter(|text| !text.is_empty());
    let token = field("token").or(field("access_token")).unwrap_or_default();
    assert_eq!(authorization.header.as_bytes(), format!("Bearer {token}").as_bytes());
    assert_eq!(authorization.refresh_token.as_deref(), field("refresh_token"));
}

#[cfg(test)]
mod tests {
    #[test]
    fn saved_inputs_and_their_mutations_pass() {
        crate::mutate::replay("challenge", 5_000, super::check);
    }
}
