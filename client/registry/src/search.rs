//! Repository search through the registry v1 API, which only Docker Hub and a few others support.

use berth_wire::docker::{SearchResult, nullable};
use berth_wire::oci::MAX_DOCUMENT;
use http::header::AUTHORIZATION;
use http::{HeaderMap, Method, StatusCode};
use percent_encoding::{NON_ALPHANUMERIC, utf8_percent_encode};
use serde::Deserialize;

use crate::auth::select_challenge;
use crate::credentials::Credentials;
use crate::error::RegistryError;
use crate::hosts::{DOCKER_HUB, DOCKER_HUB_SEARCH_HOST};
use crate::repository::{Registries, Repository};
use crate::requests::empty_body;

#[derive(Debug, Default, Deserialize)]
#[serde(default)]
struct SearchResponse {
    #[serde(deserialize_with = "nullable")]
    results: Vec<SearchResult>,
}

impl Registries {
    /// Returns at most `limit` repositories matching `term`, in the registry's order. Like an image name, the
    /// term may start with a registry.
    ///
    /// # Errors
    /// If the registry is unreachable or does not support search.
    pub async fn search(
        &self,
        term: &str,
        limit: u8,
        credentials: Option<Credentials>,
    ) -> Result<Vec<SearchResult>, RegistryError> {
        let (registry, query) = split_term(term);
        self.repository(registry, "", credentials).search(query, limit).await
    }
}

/// The registry that a search term refers to.
#[must_use]
pub fn searched_registry(term: &str) -> &str {
    split_term(term).0
}

/// Splits a search term into registry and query.
fn split_term(term: &str) -> (&str, &str) {
    let named = term.split_once('/');
    match named.filter(|(first, _)| first.contains(['.', ':']) || *first == "localhost") {
        Some((DOCKER_HUB | DOCKER_HUB_SEARCH_HOST, query)) => (DOCKER_HUB_SEARCH_HOST, strip_library_prefix(query)),
        Some(named) => named,
        None => (DOCKER_HUB_SEARCH_HOST, strip_library_prefix(term)),
    }
}

/// Docker Hub indexes official images without the `library/` prefix.
fn strip_library_prefix(query: &str) -> &str {
    query.strip_prefix("library/").unwrap_or(query)
}

impl Repository {
    async fn search(&self, query: &str, limit: u8) -> Result<Vec<SearchResult>, RegistryError> {
        let endpoint = self.upstream();
        let query = utf8_percent_encode(query, NON_ALPHANUMERIC);
        let url = self
            .endpoint_url(endpoint, &format!("/v1/search?q={query}&n={limit}"))
            .await?;
        let request = self.send_with_redirects(endpoint, &Method::GET, url.clone(), HeaderMap::new(), empty_body());
        let mut response = request.await?;
        if response.status() == StatusCode::UNAUTHORIZED
            && let Some(challenge) = select_challenge(response.headers())
        {
            let auth = self.authorize(endpoint, &challenge, Some("")).await?;
            let headers = HeaderMap::from_iter([(AUTHORIZATION, auth.header)]);
            response = self
                .send_with_redirects(endpoint, &Method::GET, url, headers, empty_body())
                .await?;
        }
        let host = &endpoint.host.authority;
        if !response.status().is_success() {
            return Err(RegistryError::Search {
                host: host.clone(),
                status: response.status().as_u16(),
            });
        }
        let bytes = self.read_limited_body(response, MAX_DOCUMENT).await?;
        let response: SearchResponse = serde_json::from_slice(&bytes)
            .map_err(|error| RegistryError::unexpected(host, format!("invalid search response: {error}")))?;
        Ok(response.results)
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn search_term_selects_the_registry() {
        for (term, expected) in [
            ("redis", (DOCKER_HUB_SEARCH_HOST, "redis")),
            ("team/app", (DOCKER_HUB_SEARCH_HOST, "team/app")),
            ("library/redis", (DOCKER_HUB_SEARCH_HOST, "redis")),
            ("docker.io/library/redis", (DOCKER_HUB_SEARCH_HOST, "redis")),
            ("localhost/app", ("localhost", "app")),
            ("localhost:5000/team/app", ("localhost:5000", "team/app")),
            ("registry.example.org/", ("registry.example.org", "")),
        ] {
            assert_eq!(split_term(term), expected, "{term}");
        }
    }
}
