//! Image endpoints.

use berth_wire::docker::{
    ImageDeleteItem, ImageHistoryItem, ImageInspect, ImageSummary, LoginResponse, ProgressMessage, SearchResult,
};
use http::{HeaderName, HeaderValue, Method};
use tokio::io::AsyncRead;

use super::{API_PREFIX, EngineClient, check_status, encode_filters, engine_error, percent_encode_name, to_json};
use crate::error::SdkError;
use crate::etcd::Query;
use crate::streams::{ArchiveStream, LineStream};
use crate::transport::{Answer, Call, Transport};

/// Options for pulling an image.
#[derive(Debug, Clone, Default, PartialEq, Eq)]
pub struct PullOptions {
    /// The image name, optionally with a tag or digest.
    pub reference: String,
    /// Pull all tags of the repository.
    pub all_tags: bool,
    /// The platform, such as `linux/amd64`; defaults to the host's.
    pub platform: Option<String>,
    /// The `X-Registry-Auth` header: registry credentials.
    pub credentials: Option<String>,
}

/// Options for importing a root filesystem.
#[derive(Debug, Clone, Default, PartialEq, Eq)]
pub struct ImportOptions {
    /// The name of the image, with or without a tag.
    pub reference: Option<String>,
    /// Dockerfile instructions to apply to the image config.
    pub changes: Vec<String>,
    /// The commit message.
    pub message: Option<String>,
}

impl EngineClient {
    /// Lists images.
    ///
    /// # Errors
    /// If the connection fails or the engine returns an error.
    pub async fn images(&self, wanted: &[(String, String)]) -> Result<Vec<ImageSummary>, SdkError> {
        let mut query = Query::new();
        query.add_optional("filters", encode_filters(wanted)?);
        self.get("/images/json", &query).await
    }

    /// Inspects an image.
    ///
    /// # Errors
    /// Connection or API errors; 404 if the image does not exist.
    pub async fn inspect_image(&self, image: &str) -> Result<ImageInspect, SdkError> {
        self.get(&format!("/images/{}/json", percent_encode_name(image)), &Query::new())
            .await
    }

    /// Adds a tag to an image.
    ///
    /// # Errors
    /// If the connection fails or the engine returns an error.
    pub async fn tag(&self, image: &str, repository: &str, tag: &str) -> Result<(), SdkError> {
        let mut query = Query::new();
        query.add_param("repo", repository);
        query.add_param("tag", tag);
        let path = query.append_to(&format!("{API_PREFIX}/images/{}/tag", percent_encode_name(image)));
        let reply = self.transport.send(Call::new(Method::POST, path)).await?;
        check_status(&self.transport, &reply)
    }

    /// Untags an image, and deletes it if that was its last tag.
    ///
    /// # Errors
    /// Connection or API errors; 409 if a container uses the image.
    pub async fn remove_image(&self, image: &str, force: bool) -> Result<Vec<ImageDeleteItem>, SdkError> {
        let mut query = Query::new();
        query.add_flag("force", force);
        let path = query.append_to(&format!("{API_PREFIX}/images/{}", percent_encode_name(image)));
        self.request_json(Call::new(Method::DELETE, path)).await
    }

    /// Pulls an image. Returns progress lines, the last of which may be an error.
    ///
    /// # Errors
    /// Connection or API errors; 404 if the image is not in the registry or access is denied.
    pub async fn pull(&self, options: &PullOptions) -> Result<LineStream, SdkError> {
        let (name, version) = split_image_reference(&options.reference);
        let mut query = Query::new();
        query.add_param("fromImage", name);
        if !options.all_tags {
            query.add_param("tag", version.unwrap_or("latest"));
        }
        query.add_optional("platform", options.platform.as_deref());
        let call = Call::new(Method::POST, query.append_to(&format!("{API_PREFIX}/images/create")));
        self.open_response_stream(with_credentials(call, options.credentials.as_deref()))
            .await
            .map(LineStream::new)
    }

    /// Pushes an image, or all tags of a repository with `all_tags`. Returns progress lines like [`Self::pull`].
    ///
    /// # Errors
    /// If the connection fails or the engine returns an error.
    pub async fn push(
        &self,
        reference: &str,
        all_tags: bool,
        credentials: Option<&str>,
    ) -> Result<LineStream, SdkError> {
        let (name, version) = split_image_reference(reference);
        let mut query = Query::new();
        if !all_tags {
            query.add_param("tag", version.unwrap_or("latest"));
        }
        let path = query.append_to(&format!("{API_PREFIX}/images/{}/push", percent_encode_name(name)));
        let call = Call::new(Method::POST, path);
        self.open_response_stream(with_credentials(call, credentials))
            .await
            .map(LineStream::new)
    }

    /// Verifies registry credentials, given as Docker's JSON with `username`, `password` and `serveraddress`.
    ///
    /// # Errors
    /// Connection or API errors; 401 if the credentials are invalid.
    pub async fn login(&self, credentials: &serde_json::Value) -> Result<LoginResponse, SdkError> {
        let call = Call::new(Method::POST, format!("{API_PREFIX}/auth"));
        self.request_json(call.body("application/json", to_json(credentials)?))
            .await
    }

    /// Searches a registry for repositories. Prefix the term with the registry unless it is Docker Hub.
    /// Supports Docker's `stars` and `is-official` filters.
    ///
    /// # Errors
    /// Connection or API errors; 500 if the registry does not support search.
    pub async fn search(
        &self,
        term: &str,
        limit: u8,
        wanted: &[(String, String)],
        credentials: Option<&str>,
    ) -> Result<Vec<SearchResult>, SdkError> {
        let mut query = Query::new();
        query.add_param("term", term);
        query.add_param("limit", &limit.to_string());
        query.add_optional("filters", encode_filters(wanted)?);
        let call = Call::new(Method::GET, query.append_to(&format!("{API_PREFIX}/images/search")));
        self.request_json(with_credentials(call, credentials)).await
    }

    /// An image's build history, newest first.
    ///
    /// # Errors
    /// Connection or API errors; 404 if the image does not exist.
    pub async fn history(&self, image: &str) -> Result<Vec<ImageHistoryItem>, SdkError> {
        self.get(
            &format!("/images/{}/history", percent_encode_name(image)),
            &Query::new(),
        )
        .await
    }

    /// Saves images to a single tar archive.
    ///
    /// # Errors
    /// Connection or API errors; 404 if any image does not exist.
    pub async fn save(&self, images: &[String]) -> Result<ArchiveStream, SdkError> {
        let mut query = Query::new();
        for image in images {
            query.add_param("names", image);
        }
        self.open_response_stream(Call::new(
            Method::GET,
            query.append_to(&format!("{API_PREFIX}/images/get")),
        ))
        .await
        .map(ArchiveStream::new)
    }

    /// Loads images from an archive. The returned lines name the loaded images.
    ///
    /// # Errors
    /// Connection or API errors; [`SdkError::Input`] if the archive cannot be read.
    pub async fn load<R>(&self, archive: R, quiet: bool) -> Result<LineStream, SdkError>
    where
        R: AsyncRead + Send + Unpin + 'static,
    {
        let mut query = Query::new();
        query.add_flag("quiet", quiet);
        let call = Call::new(Method::POST, query.append_to(&format!("{API_PREFIX}/images/load")));
        self.stream_archive(call, archive).await.map(LineStream::new)
    }

    /// Creates an image from a root filesystem tarball and returns its ID.
    ///
    /// # Errors
    /// Connection or API errors; [`SdkError::Input`] if the archive cannot be read.
    pub async fn import<R>(&self, archive: R, options: &ImportOptions) -> Result<String, SdkError>
    where
        R: AsyncRead + Send + Unpin + 'static,
    {
        let reply = self.send_archive(import_request("-", options), archive).await?;
        check_status(&self.transport, &reply)?;
        parse_import_result(&self.transport, &reply)
    }

    /// Like `import`, but the engine downloads the archive from a URL.
    ///
    /// # Errors
    /// If the connection fails or the engine returns an error.
    pub async fn import_url(&self, url: &str, options: &ImportOptions) -> Result<String, SdkError> {
        let response = self.open_response_stream(import_request(url, options)).await?;
        let reply = self.transport.collect(response).await?;
        parse_import_result(&self.transport, &reply)
    }
}

fn import_request(source: &str, options: &ImportOptions) -> Call {
    let mut query = Query::new();
    query.add_param("fromSrc", source);
    query.add_optional("repo", options.reference.as_deref());
    query.add_optional("message", options.message.as_deref());
    for change in &options.changes {
        query.add_param("changes", change);
    }
    Call::new(Method::POST, query.append_to(&format!("{API_PREFIX}/images/create")))
}

/// Splits an image reference into repository and tag or digest.
fn split_image_reference(reference: &str) -> (&str, Option<&str>) {
    if let Some((name, digest)) = reference.split_once('@') {
        let (name, _) = split_image_reference(name);
        return (name, Some(digest));
    }
    match reference.rsplit_once(':') {
        Some((name, tag)) if !tag.contains('/') => (name, Some(tag)),
        _ => (reference, None),
    }
}

pub(super) fn with_credentials(call: Call, credentials: Option<&str>) -> Call {
    match credentials.and_then(|credentials| HeaderValue::from_str(credentials).ok()) {
        Some(value) => call.header(HeaderName::from_static("x-registry-auth"), value),
        None => call,
    }
}

/// Extracts the image ID or the error from an import's progress lines. Errors also arrive with status 200.
fn parse_import_result(transport: &Transport, reply: &Answer) -> Result<String, SdkError> {
    let text = reply.text();
    let mut id = None;
    for line in text.lines().map(str::trim).filter(|line| !line.is_empty()) {
        let message: ProgressMessage =
            berth_wire::json::from_str(line).map_err(|_| transport.unexpected_response_error(reply))?;
        if let Some(message) = message.failure() {
            return Err(engine_error(reply.status, message));
        }
        id = message.status.or(id);
    }
    id.ok_or_else(|| transport.unexpected_response_error(reply))
}
