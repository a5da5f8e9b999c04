//! What opens a registry: a password, or a token that another server gives for it.

use berth_wire::docker::nullable;
use berth_wire::oci::MAX_DOCUMENT;
use bytes::Bytes;
use http::header::{AUTHORIZATION, CONTENT_TYPE};
use http::{HeaderMap, HeaderValue, Method, StatusCode, Uri};
use http_body_util::{BodyExt, Full};
use percent_encoding::{NON_ALPHANUMERIC, utf8_percent_encode};
use serde::Deserialize;

use crate::auth::Challenge;
use crate::credentials::Credentials;
use crate::error::RegistryError;
use crate::hosts::host_of;
use crate::repository::{Place, Repository};
use crate::requests::refusal;

#[derive(Debug, Default, Deserialize)]
#[serde(default)]
struct Token {
    #[serde(deserialize_with = "nullable")]
    token: String,
    #[serde(deserialize_with = "nullable")]
    access_token: String,
    #[serde(deserialize_with = "nullable")]
    refresh_token: String,
}

/// What opens a place, and what may be used instead of the password from now on.
#[derive(Debug)]
pub(crate) struct Key {
    pub(crate) header: HeaderValue,
    pub(crate) refresh: Option<String>,
}

/// How a token is asked for.
struct TokenRequest {
    method: Method,
    url: String,
    headers: HeaderMap,
    body: String,
}

impl Repository {
    /// Answers a challenge; `scope` is what is to be done, and nothing at a login.
    pub(crate) async fn key(
        &self,
        place: &Place,
        challenge: &Challenge,
        scope: Option<&str>,
    ) -> Result<Key, RegistryError> {
        let host = &place.host.authority;
        let credentials = self.credentials.as_ref().filter(|_| !place.host.is_mirror);
        let plain = |text: &str| {
            let header = secret(host, text)?;
            Ok(Key {
                header,
                refresh: None,
            })
        };
        let Challenge::Bearer {
            realm,
            service,
            scope: told,
        } = challenge
        else {
            let known = credentials.filter(|known| !known.username.is_empty());
            let known = known.ok_or_else(|| RegistryError::Refused {
                host: host.clone(),
                status: StatusCode::UNAUTHORIZED.as_u16(),
                message: "no basic auth credentials".to_owned(),
            })?;
            return plain(&format!("Basic {}", known.joined()));
        };
        if let Some(known) = credentials.filter(|known| !known.registrytoken.is_empty()) {
            return plain(&format!("Bearer {}", known.registrytoken));
        }
        if credentials.is_some() && !self.may_have_password(place, realm) {
            let reason = format!("it wants the password to be sent to {realm}, which has no TLS");
            return Err(RegistryError::unexpected(host, reason));
        }
        let mut query: Vec<(&str, &str)> = service
            .iter()
            .map(|service| ("service", service.as_str()))
            .collect();
        let scopes = scope.or(told.as_deref()).unwrap_or_default().split(' ');
        query.extend(
            scopes
                .filter(|scope| !scope.is_empty())
                .map(|scope| ("scope", scope)),
        );
        if scope.is_none() {
            query.extend([("offline_token", "true"), ("client_id", "berth")]);
        }
        let request = token_request(host, realm, query, credentials)?;
        self.token(place, realm, request).await
    }

    /// Whether a server that gives tokens has TLS, or is one of those that are spoken to without.
    fn may_have_password(&self, place: &Place, realm: &str) -> bool {
        let Ok(uri) = realm.parse::<Uri>() else {
            return false;
        };
        let authority = uri.authority().map_or("", |authority| authority.as_str());
        let authority = authority.rsplit('@').next().unwrap_or_default();
        let is_beside = place.host.insecure && host_of(authority) == host_of(&place.host.authority);
        uri.scheme_str() == Some("https") || is_beside || self.options.is_insecure(authority)
    }

    /// Asks the server that gives tokens.
    async fn token(&self, place: &Place, realm: &str, request: TokenRequest) -> Result<Key, RegistryError> {
        let host = &place.host.authority;
        let url: Uri = request
            .url
            .parse()
            .map_err(|_| RegistryError::unexpected(host, format!("its tokens are at {realm:?}")))?;
        let body = Full::new(Bytes::from(request.body))
            .map_err(|never| match never {})
            .boxed_unsync();
        let answer = self
            .exchange(place, &request.method, url, request.headers, body)
            .await?;
        if !answer.status().is_success() {
            return Err(refusal(host, answer).await);
        }
        let bytes = self.short_body(answer, MAX_DOCUMENT).await?;
        let token: Token = serde_json::from_slice(&bytes)
            .map_err(|error| RegistryError::unexpected(host, format!("the token cannot be read: {error}")))?;
        let own = if token.token.is_empty() {
            &token.access_token
        } else {
            &token.token
        };
        Ok(Key {
            header: secret(host, &format!("Bearer {own}"))?,
            refresh: Some(token.refresh_token).filter(|token| !token.is_empty()),
        })
    }
}

/// With a password in a header, or with what an earlier login gave in its place.
fn token_request<'a>(
    host: &str,
    realm: &str,
    mut query: Vec<(&'a str, &'a str)>,
    credentials: Option<&'a Credentials>,
) -> Result<TokenRequest, RegistryError> {
    let mut headers = HeaderMap::new();
    if let Some(known) = credentials.filter(|known| !known.identitytoken.is_empty()) {
        query.extend([
            ("grant_type", "refresh_token"),
            ("refresh_token", known.identitytoken.as_str()),
            ("client_id", "berth"),
        ]);
        let kind = HeaderValue::from_static("application/x-www-form-urlencoded");
        headers.insert(CONTENT_TYPE, kind);
        return Ok(TokenRequest {
            method: Method::POST,
            url: realm.to_owned(),
            headers,
            body: form(&query),
        });
    }
    if let Some(known) = credentials {
        query.push(("account", known.username.as_str()));
        headers.insert(AUTHORIZATION, secret(host, &format!("Basic {}", known.joined()))?);
    }
    let sign = if realm.contains('?') { '&' } else { '?' };
    Ok(TokenRequest {
        method: Method::GET,
        url: format!("{realm}{sign}{}", form(&query)),
        headers,
        body: String::new(),
    })
}

fn secret(host: &str, text: &str) -> Result<HeaderValue, RegistryError> {
    let mut value = HeaderValue::from_str(text).map_err(|_| {
        RegistryError::unexpected(host, "its token, or the password, does not fit into a header")
    })?;
    value.set_sensitive(true);
    Ok(value)
}

fn form(pairs: &[(&str, &str)]) -> String {
    let encoded = |text: &str| utf8_percent_encode(text, NON_ALPHANUMERIC).to_string();
    let pairs: Vec<String> = pairs
        .iter()
        .map(|(key, value)| format!("{key}={}", encoded(value)))
        .collect();
    pairs.join("&")
}

#[cfg(test)]
mod tests {
    use crate::hosts::RegistryOptions;
    use crate::repository::Registries;

    #[test]
    fn passwords_go_to_servers_with_tls_or_to_those_that_need_none() {
        let options = RegistryOptions {
            insecure: vec!["registry.lan:5000".to_owned(), "10.1.0.0/16".to_owned()],
            ..RegistryOptions::default()
        };
        let registries = Registries::new(options);
        for (registry, realm, may) in [
            ("r.example.org", "https://auth.example.org/token", true),
            ("r.example.org", "http://auth.example.org/token", false),
            ("r.example.org", "http://r.example.org/token", false),
            ("registry.lan:5000", "http://registry.lan:5001/token", true),
            ("registry.lan:5000", "http://10.1.2.3/token", true),
            ("registry.lan:5000", "http://auth.example.org/token", false),
            ("localhost:5000", "http://127.0.0.1:5001/token", true),
            ("localhost:5000", "http://localhost@auth.example.org/token", false),
            ("localhost:5000", "token", false),
        ] {
            let repository = registries.repository(registry, "app", None);
            let found = repository.may_have_password(repository.own(), realm);
            assert_eq!(found, may, "{registry}: {realm}");
        }
    }
}
