//! Requests to a registry: what they lead to, who is asked next, and refusals in words.

use std::sync::PoisonError;
use std::time::Duration;

use berth_wire::docker::nullable;
use http::header::{AUTHORIZATION, LOCATION, PROXY_AUTHORIZATION, USER_AGENT};
use http::{HeaderMap, HeaderName, HeaderValue, Method, Request, Response, StatusCode, Uri};
use http_body_util::{BodyExt, Empty, Limited};
use hyper::body::Incoming;
use serde::Deserialize;
use tokio::time::timeout;

use crate::auth::{Challenge, challenge};
use crate::connect::proxy_for;
use crate::error::RegistryError;
use crate::repository::{ANSWER_LIMIT, Body, Place, Repository};

/// Redirections in a row.
const REDIRECTIONS: usize = 10;

/// What a refusal may say.
const REFUSAL_LIMIT: usize = 64 * 1024;

/// Where a place with TLS may send its clients on to.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
enum Way {
    /// To places with TLS.
    Guarded,
    /// Anywhere: what comes is checked by its digest.
    Any,
}

/// A request that can be sent again, except for its body.
#[derive(Debug, Clone)]
pub(crate) struct Ask {
    pub(crate) method: Method,
    /// Behind the name of the repository, or a whole URL.
    pub(crate) path: String,
    pub(crate) headers: HeaderMap,
    /// `pull` or `pull,push`.
    pub(crate) actions: &'static str,
    /// Further repositories that are read.
    pub(crate) from: Option<String>,
}

impl Ask {
    pub(crate) fn new(method: Method, path: impl Into<String>, actions: &'static str) -> Self {
        Self {
            method,
            path: path.into(),
            headers: HeaderMap::new(),
            actions,
            from: None,
        }
    }

    /// Many registries keep their blobs on hosts without TLS.
    fn way(&self) -> Way {
        let is_read = matches!(self.method, Method::GET | Method::HEAD);
        if is_read && self.path.starts_with("/blobs/sha256:") {
            Way::Any
        } else {
            Way::Guarded
        }
    }

    pub(crate) fn header(mut self, name: HeaderName, value: &str) -> Self {
        if let Ok(value) = HeaderValue::from_str(value) {
            self.headers.append(name, value);
        }
        self
    }
}

#[derive(Debug, Default, Deserialize)]
#[serde(default)]
struct Refusals {
    #[serde(deserialize_with = "nullable")]
    errors: Vec<Refusal>,
    /// What token servers say.
    #[serde(deserialize_with = "nullable")]
    details: String,
}

#[derive(Debug, Default, Deserialize)]
#[serde(default)]
struct Refusal {
    #[serde(deserialize_with = "nullable")]
    code: String,
    #[serde(deserialize_with = "nullable")]
    message: String,
}

impl Repository {
    /// Asks every place in turn until one answers with success; the registry's own answer is the one that counts.
    pub(crate) async fn ask_any(&self, ask: &Ask) -> Result<Response<Incoming>, RegistryError> {
        let (own, mirrors) = self
            .places
            .split_last()
            .expect("the registry itself is always there");
        for mirror in mirrors {
            match self.ask(mirror, ask, empty()).await {
                Ok(answer) => return Ok(answer),
                Err(error) => {
                    tracing::debug!(mirror = mirror.host.authority, %error, "a mirror does not have it")
                }
            }
        }
        self.ask(own, ask, empty()).await
    }

    /// Sends a request with what opens the place, follows where it leads, and turns refusals into errors. Where the place does
    /// not yet know who asks, a request with a body may have to be sent again. What opens the place is for its host alone: where
    /// the place sends its clients on to another one, that one gets the request without it, also when it asks for a password.
    pub(crate) async fn ask(
        &self,
        place: &Place,
        ask: &Ask,
        body: Body,
    ) -> Result<Response<Incoming>, RegistryError> {
        let host = &place.host.authority;
        let url = self.url_of(place, &ask.path).await?;
        let root = self.url(place, "/v2/").await?;
        check_guarded(place, &root, &url)?;
        if !may_see_key(&root, &url) {
            let answer = self
                .exchange(place, &ask.method, url, ask.headers.clone(), body)
                .await?;
            return if answer.status().is_success() {
                Ok(answer)
            } else {
                Err(refusal(host, answer).await)
            };
        }
        let keys = || place.keys.lock().unwrap_or_else(PoisonError::into_inner);
        let scope = self.scope(ask);
        let mut headers = ask.headers.clone();
        let known = keys().get(&scope).cloned();
        headers.extend(known.map(|key| (AUTHORIZATION, key)));
        let answer = self
            .follow(place, (&ask.method, url.clone()), headers, body, ask.way())
            .await?;
        let challenge = match answer.status() {
            StatusCode::UNAUTHORIZED => challenge(answer.headers()),
            status if status.is_success() => return Ok(answer),
            _ => None,
        };
        let Some(challenge) = challenge else {
            return Err(refusal(host, answer).await);
        };
        if place.host.is_mirror && challenge == Challenge::Basic {
            return Err(refusal(host, answer).await);
        }
        let key = self.key(place, &challenge, Some(&scope)).await?.header;
        let mut headers = ask.headers.clone();
        headers.insert(AUTHORIZATION, key.clone());
        keys().insert(scope, key);
        if !matches!(ask.method, Method::GET | Method::HEAD | Method::POST) {
            return Err(refusal(host, answer).await);
        }
        let answer = self
            .follow(place, (&ask.method, url), headers, empty(), ask.way())
            .await?;
        if answer.status().is_success() {
            return Ok(answer);
        }
        Err(refusal(host, answer).await)
    }

    /// What is to be done, in the words of token servers.
    fn scope(&self, ask: &Ask) -> String {
        let own = format!("repository:{}:{}", self.name, ask.actions);
        match &ask.from {
            None => own,
            Some(other) => format!("{own} repository:{other}:pull"),
        }
    }

    /// The URL of a path within the repository, or of a whole one.
    pub(crate) async fn url_of(&self, place: &Place, path: &str) -> Result<Uri, RegistryError> {
        if path.starts_with('/') && !path.starts_with("/v2/") {
            self.url(place, &format!("/v2/{}{path}", self.name)).await
        } else {
            self.url(place, path).await
        }
    }

    /// The URL of a path at a place. Whether a host without verified TLS speaks TLS at all is found out once.
    pub(crate) async fn url(&self, place: &Place, path: &str) -> Result<Uri, RegistryError> {
        let host = &place.host.authority;
        let parse = |text: String| {
            text.parse::<Uri>()
                .map_err(|error| RegistryError::unexpected(host, error.to_string()))
        };
        if path.starts_with("http://") || path.starts_with("https://") {
            return parse(path.to_owned());
        }
        let scheme = place.scheme.get_or_try_init(async || {
            let root = parse(format!("https://{host}/v2/"))?;
            match self
                .exchange(place, &Method::GET, root, HeaderMap::new(), empty())
                .await
            {
                Ok(_) => Ok("https"),
                Err(error) => {
                    tracing::debug!(host, %error, "a registry without TLS, or none");
                    let root = parse(format!("http://{host}/v2/"))?;
                    let plain = self.exchange(place, &Method::GET, root, HeaderMap::new(), empty());
                    plain.await.map(|_| "http")
                }
            }
        });
        parse(format!("{}://{host}{}{path}", scheme.await?, place.host.prefix))
    }

    /// One request and all that it leads to. What opens one host is not shown to another one.
    pub(crate) async fn exchange(
        &self,
        place: &Place,
        method: &Method,
        url: Uri,
        headers: HeaderMap,
        body: Body,
    ) -> Result<Response<Incoming>, RegistryError> {
        self.follow(place, (method, url), headers, body, Way::Guarded)
            .await
    }

    async fn follow(
        &self,
        place: &Place,
        (method, mut url): (&Method, Uri),
        mut headers: HeaderMap,
        body: Body,
        way: Way,
    ) -> Result<Response<Incoming>, RegistryError> {
        let host = &place.host.authority;
        let mut body = Some(body);
        for _ in 0..REDIRECTIONS {
            let mut request = Request::new(body.take().unwrap_or_else(empty));
            *request.method_mut() = method.clone();
            *request.uri_mut() = url.clone();
            *request.headers_mut() = headers.clone();
            let agent = HeaderValue::from_static(concat!("berth/", env!("CARGO_PKG_VERSION")));
            request.headers_mut().insert(USER_AGENT, agent);
            if url.scheme_str() == Some("http")
                && let Some(proxy) = proxy_for(&self.proxies, &url)
                && let Some(user) = proxy.basic_auth()
            {
                request.headers_mut().insert(PROXY_AUTHORIZATION, user.clone());
            }
            let limit = if matches!(*method, Method::PUT | Method::PATCH) {
                Duration::MAX
            } else {
                ANSWER_LIMIT
            };
            let answer = timeout(limit, self.client.request(request)).await;
            let asked = || format!("Get \"{url}\"");
            let answer = answer.map_err(|_| RegistryError::unreachable(&asked(), "no answer in time"))?;
            let answer = answer.map_err(|error| RegistryError::unreachable(&asked(), error))?;
            if !answer.status().is_redirection() || !matches!(*method, Method::GET | Method::HEAD) {
                return Ok(answer);
            }
            let next = answer
                .headers()
                .get(LOCATION)
                .and_then(|value| value.to_str().ok());
            let next = next.and_then(|next| joined(&url, next));
            let next = next.ok_or_else(|| RegistryError::unexpected(host, "it redirects to nowhere"))?;
            if way == Way::Guarded {
                check_guarded(place, &url, &next)?;
            }
            if !may_see_key(&url, &next) {
                headers.remove(AUTHORIZATION);
            }
            url = next;
        }
        Err(RegistryError::unexpected(host, "it redirects without end"))
    }
}

/// Fails where a place with TLS sends its clients to one without.
fn check_guarded(place: &Place, from: &Uri, to: &Uri) -> Result<(), RegistryError> {
    if from.scheme_str() != Some("https") || to.scheme_str() == Some("https") || place.host.insecure {
        return Ok(());
    }
    let reason = format!("it redirects to {to}, which has no TLS");
    Err(RegistryError::unexpected(&place.host.authority, reason))
}

/// Whether what opens one URL may be sent to another: to the same host, and never without TLS where there was some.
fn may_see_key(from: &Uri, to: &Uri) -> bool {
    let is_secure = |uri: &Uri| uri.scheme_str() == Some("https");
    let port = |uri: &Uri| {
        let usual = if is_secure(uri) { 443 } else { 80 };
        uri.port_u16().filter(|port| *port != usual)
    };
    let host = |uri: &Uri| uri.host().map(str::to_ascii_lowercase);
    host(from) == host(to) && port(from) == port(to) && (is_secure(to) || !is_secure(from))
}

pub(crate) fn empty() -> Body {
    Empty::new().map_err(|never| match never {}).boxed_unsync()
}

/// Where a redirection leads.
pub(crate) fn joined(from: &Uri, to: &str) -> Option<Uri> {
    if to.starts_with("http://") || to.starts_with("https://") {
        return to.parse().ok();
    }
    let place = format!("{}://{}", from.scheme_str()?, from.authority()?);
    if to.starts_with('/') {
        return format!("{place}{to}").parse().ok();
    }
    let folder = from.path().rsplit_once('/').map_or("", |(folder, _)| folder);
    format!("{place}{folder}/{to}").parse().ok()
}

/// The registry's words, as docker shows them.
pub(crate) async fn refusal(host: &str, answer: Response<Incoming>) -> RegistryError {
    let status = answer.status();
    let body = timeout(
        ANSWER_LIMIT,
        Limited::new(answer.into_body(), REFUSAL_LIMIT).collect(),
    )
    .await;
    let bytes = body
        .ok()
        .and_then(Result::ok)
        .map(http_body_util::Collected::to_bytes)
        .unwrap_or_default();
    let refusals: Refusals = serde_json::from_slice(&bytes).unwrap_or_default();
    let words = |refusal: &Refusal| {
        let code = refusal.code.to_ascii_lowercase().replace('_', " ");
        match (code.as_str(), refusal.message.as_str()) {
            ("", message) => message.to_owned(),
            (code, "") => code.to_owned(),
            (code, message) => format!("{code}: {message}"),
        }
    };
    let mut said: Vec<String> = refusals
        .errors
        .iter()
        .map(words)
        .filter(|words| !words.is_empty())
        .collect();
    said.extend(Some(refusals.details).filter(|details| !details.is_empty()));
    let message = if said.is_empty() {
        let text = String::from_utf8_lossy(&bytes);
        let text = text.trim();
        let is_page = text.starts_with('<') || text.starts_with('{');
        let text = if is_page {
            ""
        } else {
            text.lines().next().unwrap_or_default()
        };
        format!(
            "{host} answers {status}{}{text}",
            if text.is_empty() { "" } else { ": " }
        )
    } else {
        said.join("; ")
    };
    RegistryError::Refused {
        host: host.to_owned(),
        status: status.as_u16(),
        message,
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn what_opens_a_host_is_for_that_host_alone() {
        for (from, to, may) in [
            (
                "https://r.example.org/v2/",
                "https://r.example.org/v2/a/blobs/uploads/1?x=y",
                true,
            ),
            (
                "https://r.example.org/v2/",
                "https://R.example.org:443/upload",
                true,
            ),
            ("http://r.example.org/v2/", "https://r.example.org/v2/", true),
            (
                "http://r.example.org:5000/v2/",
                "http://r.example.org:5000/upload",
                true,
            ),
            ("https://r.example.org/v2/", "http://r.example.org/upload", false),
            (
                "https://r.example.org/v2/",
                "https://r.example.org:8443/upload",
                false,
            ),
            (
                "https://r.example.org/v2/",
                "https://storage.example.org/upload",
                false,
            ),
            (
                "https://r.example.org/v2/",
                "https://r.example.org@other.test/upload",
                false,
            ),
            ("http://127.0.0.1:5000/v2/", "http://127.0.0.2:5000/upload", false),
        ] {
            let uri = |text: &str| text.parse::<Uri>().unwrap();
            assert_eq!(may_see_key(&uri(from), &uri(to)), may, "{from} to {to}");
        }
    }
}
