//! A client for one repository: authenticated requests, manifests and tags.

use std::collections::BTreeMap;
use std::sync::{Arc, Mutex};
use std::time::Duration;

use berth_wire::docker::nullable;
use berth_wire::oci::{DOCKER_LIST, DOCKER_MANIFEST, Descriptor, MAX_DOCUMENT, OCI_INDEX, OCI_MANIFEST, is_digest};
use bytes::Bytes;
use http::header::{ACCEPT, AUTHORIZATION, CONTENT_LENGTH, CONTENT_TYPE, LINK};
use http::{HeaderMap, HeaderValue, Method, Response, StatusCode};
use http_body_util::combinators::UnsyncBoxBody;
use http_body_util::{BodyExt, Full, Limited};
use hyper::body::Incoming;
use hyper_util::client::legacy::Client;
use hyper_util::client::proxy::matcher::Matcher;
use hyper_util::rt::{TokioExecutor, TokioTimer};
use serde::Deserialize;
use sha2::{Digest as _, Sha256};
use tokio::sync::OnceCell;
use tokio::time::timeout;

use crate::auth::select_challenge;
use crate::connect::Connector;
use crate::credentials::Credentials;
use crate::error::{RegistryError, RegistryErrorKind};
use crate::fence::Fence;
use crate::hosts::{Host, RegistryOptions, normalize_registry_name};
use crate::requests::{RegistryRequest, empty_body, resolve_location, response_error};

/// Timeout for response headers. It is long because pull-through registries can be slow.
pub(crate) const RESPONSE_TIMEOUT: Duration = Duration::from_secs(60);

/// Maximum tags listed per repository; further pages are not fetched.
const MAX_TAGS: usize = 10_000;

/// A registry that filters its tags can send empty pages. After more than these, the list counts as endless and fails.
const MAX_EMPTY_TAG_PAGES: usize = 100;

pub(crate) type Body = UnsyncBoxBody<Bytes, std::io::Error>;

/// Registry and proxy configuration shared by all repository clients; created once.
#[derive(Debug, Clone)]
pub struct Registries {
    options: Arc<RegistryOptions>,
    proxies: Arc<Matcher>,
    /// Set for a deployer.
    fence: Option<Arc<Fence>>,
}

/// A repository client that uses one user's credentials.
#[derive(Debug)]
pub struct Repository {
    pub(crate) endpoints: Vec<RegistryEndpoint>,
    pub(crate) client: Client<Connector, Body>,
    pub(crate) proxies: Arc<Matcher>,
    pub(crate) options: Arc<RegistryOptions>,
    pub(crate) name: String,
    pub(crate) credentials: Option<Credentials>,
}

/// A registry or mirror host, with its detected scheme and cached authorization.
#[derive(Debug)]
pub(crate) struct RegistryEndpoint {
    pub(crate) host: Host,
    pub(crate) scheme: OnceCell<&'static str>,
    /// Cached `Authorization` headers, by scope.
    pub(crate) auth_headers: Mutex<BTreeMap<String, HeaderValue>>,
}

/// A fetched manifest or manifest list.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct FetchedManifest {
    /// The manifest's media type, digest and size.
    pub descriptor: Descriptor,
    /// The raw manifest.
    pub bytes: Bytes,
}

#[derive(Debug, Default, Deserialize)]
#[serde(default)]
struct TagListResponse {
    #[serde(deserialize_with = "nullable")]
    tags: Vec<String>,
}

impl Registries {
    /// Creates the client, with proxy settings from the environment.
    #[must_use]
    pub fn new(options: RegistryOptions) -> Self {
        Self {
            options: Arc::new(options),
            proxies: Arc::new(Matcher::from_env()),
            fence: None,
        }
    }

    /// The client for a deployer. It reaches nothing inside `fence`, and presents none of the host's certificates.
    #[must_use]
    pub fn outside(&self, fence: Fence) -> Self {
        Self {
            fence: Some(Arc::new(fence)),
            ..self.clone()
        }
    }

    /// The registry configuration.
    #[must_use]
    pub fn options(&self) -> &RegistryOptions {
        &self.options
    }

    /// Creates a client for the repository `name` in `registry`.
    #[must_use]
    pub fn repository(&self, registry: &str, name: &str, credentials: Option<Credentials>) -> Repository {
        let connector = Connector::new(&self.options, Arc::clone(&self.proxies), self.fence.clone());
        let client = Client::builder(TokioExecutor::new())
            .pool_timer(TokioTimer::new())
            .pool_idle_timeout(Duration::from_secs(30))
            .build(connector);
        let endpoints = self.options.hosts(registry).into_iter().map(|host| RegistryEndpoint {
            scheme: OnceCell::new_with(host.scheme),
            host,
            auth_headers: Mutex::default(),
        });
        Repository {
            endpoints: endpoints.collect(),
            client,
            proxies: Arc::clone(&self.proxies),
            options: Arc::clone(&self.options),
            name: name.to_owned(),
            credentials: credentials.filter(|credentials| !credentials.is_empty()),
        }
    }

    /// Verifies credentials with the registry, which may return an identity token to use instead of the password.
    ///
    /// # Errors
    /// If the registry rejects the credentials or is unreachable.
    pub async fn login(&self, credentials: Credentials) -> Result<Option<String>, RegistryError> {
        let address = credentials.serveraddress.clone();
        let repository = self.repository(normalize_registry_name(&address), "", Some(credentials));
        repository.login().await
    }
}

impl Repository {
    /// The endpoint of the registry itself, as opposed to a mirror.
    pub(crate) fn upstream(&self) -> &RegistryEndpoint {
        self.endpoints.last().expect("the registry itself is always there")
    }

    async fn login(&self) -> Result<Option<String>, RegistryError> {
        let endpoint = self.upstream();
        let root = self.endpoint_url(endpoint, "/v2/").await?;
        let response = self
            .send_with_redirects(endpoint, &Method::GET, root.clone(), HeaderMap::new(), empty_body())
            .await?;

        let auth_challenge = match (response.status(), select_challenge(response.headers())) {
            (StatusCode::UNAUTHORIZED, Some(auth_challenge)) => auth_challenge,
            (status, _) if status.is_success() => return Ok(None),
            _ => return Err(response_error(&endpoint.host.authority, response).await),
        };

        let auth = self.authorize(endpoint, &auth_challenge, None).await?;
        let mut headers = HeaderMap::new();
        headers.insert(AUTHORIZATION, auth.header);
        let response = self
            .send_with_redirects(endpoint, &Method::GET, root, headers, empty_body())
            .await?;

        if response.status().is_success() {
            return Ok(auth.refresh_token);
        }
        Err(response_error(&endpoint.host.authority, response).await)
    }

    /// Resolves a tag or digest to a manifest descriptor with a HEAD request; `None` if the response has no
    /// digest header.
    ///
    /// # Errors
    /// If the manifest does not exist or the registry is unreachable.
    pub async fn head_manifest(&self, version: &str) -> Result<Option<Descriptor>, RegistryError> {
        let request = manifest_request(Method::HEAD, version);
        let response = self.request_with_mirrors(&request).await?;
        let text = |name: &str| {
            response
                .headers()
                .get(name)
                .and_then(|value| value.to_str().ok())
                .unwrap_or_default()
        };
        let digest = text("docker-content-digest");
        Ok(is_digest(digest).then(|| Descriptor {
            media_type: text(CONTENT_TYPE.as_str()).to_owned(),
            digest: digest.to_owned(),
            size: text(CONTENT_LENGTH.as_str()).parse().unwrap_or_default(),
            ..Descriptor::default()
        }))
    }

    /// Fetches a manifest by tag or digest.
    ///
    /// # Errors
    /// If the manifest does not exist, exceeds the size limit, or does not match the requested digest.
    pub async fn manifest(&self, version: &str) -> Result<FetchedManifest, RegistryError> {
        let response = self
            .request_with_mirrors(&manifest_request(Method::GET, version))
            .await?;

        // Drop parameters such as `; charset=utf-8`.
        let content_type = response.headers().get(CONTENT_TYPE);
        let content_type = content_type.and_then(|value| value.to_str().ok()).unwrap_or_default();
        let media_type = content_type.split(';').next().unwrap_or_default().trim().to_owned();

        let bytes = self.read_limited_body(response, MAX_DOCUMENT).await?;
        let digest = sha256_digest(&bytes);
        if version.starts_with("sha256:") && digest != version {
            let reason = format!("manifest {version} came with the digest {digest}");
            return Err(RegistryError::unexpected(&self.upstream().host.authority, reason));
        }

        Ok(FetchedManifest {
            descriptor: Descriptor {
                media_type,
                digest,
                size: bytes.len() as u64,
                ..Descriptor::default()
            },
            bytes,
        })
    }

    /// Lists the repository's tags.
    ///
    /// # Errors
    /// If the registry does not return the tag list.
    pub async fn tags(&self) -> Result<Vec<String>, RegistryError> {
        let endpoint = self.upstream();
        let invalid =
            |reason: String| RegistryError::unexpected(&endpoint.host.authority, format!("list of tags: {reason}"));

        let mut tags = Vec::new();
        let mut empty_pages = 0;
        let mut next = Some(self.repository_url(endpoint, "/tags/list").await?);
        while let Some(url) = next.filter(|_| tags.len() < MAX_TAGS) {
            let request = RegistryRequest::new(Method::GET, url.to_string(), "pull");
            let response = self.request(endpoint, &request, empty_body()).await?;
            next = next_page_link(response.headers())
                .map(|link| resolve_location(&url, link).ok_or_else(|| invalid(format!("invalid link {link:?}"))))
                .transpose()?;

            let bytes = self.read_limited_body(response, MAX_DOCUMENT).await?;
            let page: TagListResponse = serde_json::from_slice(&bytes).map_err(|error| invalid(error.to_string()))?;
            empty_pages += usize::from(page.tags.is_empty());
            if empty_pages > MAX_EMPTY_TAG_PAGES {
                return Err(invalid(format!("more than {MAX_EMPTY_TAG_PAGES} pages are empty")));
            }
            tags.extend(page.tags);
        }
        Ok(tags)
    }

    /// Pushes a manifest under a tag or its digest.
    ///
    /// # Errors
    /// If the registry rejects the manifest.
    pub async fn put_manifest(&self, version: &str, manifest: &[u8], media_type: &str) -> Result<(), RegistryError> {
        let request = RegistryRequest::new(Method::PUT, format!("/manifests/{version}"), "pull,push")
            .header(CONTENT_TYPE, media_type);
        let put = || {
            let body = Full::new(Bytes::copy_from_slice(manifest)).map_err(|never| match never {});
            self.request(self.upstream(), &request, body.boxed_unsync())
        };
        match put().await {
            // The auth token may have expired since the last blob upload. The denied request has fetched a
            // new one, so retry once.
            Err(error) if error.kind() == RegistryErrorKind::Denied => put().await.map(drop),
            done => done.map(drop),
        }
    }

    /// Reads a whole response body of at most `limit` bytes.
    pub(crate) async fn read_limited_body(
        &self,
        response: Response<Incoming>,
        limit: usize,
    ) -> Result<Bytes, RegistryError> {
        let host = &self.upstream().host.authority;
        let body = timeout(RESPONSE_TIMEOUT, Limited::new(response.into_body(), limit).collect()).await;
        let body = body.map_err(|_| RegistryError::unreachable(host, "timed out reading the response body"))?;
        Ok(body
            .map_err(|error| RegistryError::unreachable(host, error))?
            .to_bytes())
    }
}

fn manifest_request(method: Method, version: &str) -> RegistryRequest {
    let request = RegistryRequest::new(method, format!("/manifests/{version}"), "pull");
    let kinds = [DOCKER_MANIFEST, DOCKER_LIST, OCI_MANIFEST, OCI_INDEX];
    kinds
        .into_iter()
        .fold(request, |request, kind| request.header(ACCEPT, kind))
}

/// Finds `<URL>; rel="next"` among the links of the `Link` headers. The URL may be relative.
pub(crate) fn next_page_link(headers: &HeaderMap) -> Option<&str> {
    let texts = headers
        .get_all(LINK)
        .into_iter()
        .filter_map(|value| value.to_str().ok());
    let mut links = texts.flat_map(|text| text.split('<').skip(1));
    links.find_map(|link| {
        let (url, parameters) = link.split_once('>')?;
        parameters.contains("next").then_some(url)
    })
}

pub(crate) fn sha256_digest(bytes: &[u8]) -> String {
    format_sha256_digest(Sha256::digest(bytes).as_slice())
}

pub(crate) fn format_sha256_digest(digest: &[u8]) -> String {
    format!("sha256:{}", hex::encode(digest))
}
