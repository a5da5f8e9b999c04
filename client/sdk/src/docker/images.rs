//! Images.

use berth_wire::docker::{
    ImageDeleteItem, ImageHistoryItem, ImageInspect, ImageSummary, LoginResponse, ProgressMessage,
    SearchResult,
};
use http::{HeaderName, HeaderValue, Method};
use tokio::io::AsyncRead;

use super::{API, EngineClient, check_status, escape, filters, to_json};
use crate::error::SdkError;
use crate::etcd::Query;
use crate::streams::{ArchiveStream, LineStream};
use crate::transport::{Answer, Call, Transport};

/// What to pull.
#[derive(Debug, Clone, Default, PartialEq, Eq)]
pub struct PullOptions {
    /// The name, with a tag, a digest or neither.
    pub reference: String,
    /// All tags of the repository.
    pub all_tags: bool,
    /// For which platform, such as `linux/amd64`; this machine's unless said.
    pub platform: Option<String>,
    /// The header `X-Registry-Auth`: who asks.
    pub credentials: Option<String>,
}

/// How to import a root file system.
#[derive(Debug, Clone, Default, PartialEq, Eq)]
pub struct ImportOptions {
    /// The name of the image, with or without a tag.
    pub reference: Option<String>,
    /// Settings in the words of a Dockerfile.
    pub changes: Vec<String>,
    /// A remark.
    pub message: Option<String>,
}

impl EngineClient {
    /// Lists images.
    ///
    /// # Errors
    /// As every request.
    pub async fn images(&self, wanted: &[(String, String)]) -> Result<Vec<ImageSummary>, SdkError> {
        let mut query = Query::new();
        query.optional("filters", filters(wanted)?);
        self.get("/images/json", &query).await
    }

    /// Everything about an image.
    ///
    /// # Errors
    /// As every request; 404 when there is none.
    pub async fn inspect_image(&self, image: &str) -> Result<ImageInspect, SdkError> {
        self.get(&format!("/images/{}/json", escape(image)), &Query::new())
            .await
    }

    /// Gives an image one more name.
    ///
    /// # Errors
    /// As every request.
    pub async fn tag(&self, image: &str, repository: &str, tag: &str) -> Result<(), SdkError> {
        let mut query = Query::new();
        query.pair("repo", repository);
        query.pair("tag", tag);
        let path = query.append_to(&format!("{API}/images/{}/tag", escape(image)));
        let reply = self.transport.send(Call::new(Method::POST, path)).await?;
        check_status(&self.transport, &reply)
    }

    /// Takes a name from an image, and removes the image with its last name.
    ///
    /// # Errors
    /// As every request; 409 when a container uses it.
    pub async fn remove_image(&self, image: &str, force: bool) -> Result<Vec<ImageDeleteItem>, SdkError> {
        let mut query = Query::new();
        query.flag("force", force);
        let path = query.append_to(&format!("{API}/images/{}", escape(image)));
        self.request_json(Call::new(Method::DELETE, path)).await
    }

    /// Gets an image from its registry; the lines say how far it is, and the last one may be a failure.
    ///
    /// # Errors
    /// As every request; 404 when the registry has it not, or not for this user.
    pub async fn pull(&self, options: &PullOptions) -> Result<LineStream, SdkError> {
        let (name, version) = split(&options.reference);
        let mut query = Query::new();
        query.pair("fromImage", name);
        if !options.all_tags {
            query.pair("tag", version.unwrap_or("latest"));
        }
        query.optional("platform", options.platform.as_deref());
        let call = Call::new(Method::POST, query.append_to(&format!("{API}/images/create")));
        self.stream(with_credentials(call, options.credentials.as_deref()))
            .await
            .map(LineStream::new)
    }

    /// Sends an image to its registry, or with `all_tags` all of a repository; the lines are as those of [`Self::pull`].
    ///
    /// # Errors
    /// As every request.
    pub async fn push(
        &self,
        reference: &str,
        all_tags: bool,
        credentials: Option<&str>,
    ) -> Result<LineStream, SdkError> {
        let (name, version) = split(reference);
        let mut query = Query::new();
        if !all_tags {
            query.pair("tag", version.unwrap_or("latest"));
        }
        let path = query.append_to(&format!("{API}/images/{}/push", escape(name)));
        let call = Call::new(Method::POST, path);
        self.stream(with_credentials(call, credentials))
            .await
            .map(LineStream::new)
    }

    /// Asks a registry whether it knows a user. The document is that of docker, with `username`, `password` and
    /// `serveraddress`.
    ///
    /// # Errors
    /// As every request; 401 when it does not.
    pub async fn login(&self, credentials: &serde_json::Value) -> Result<LoginResponse, SdkError> {
        let call = Call::new(Method::POST, format!("{API}/auth"));
        self.request_json(call.body("application/json", to_json(credentials)?))
            .await
    }

    /// Repositories that a registry finds for a term, which begins with the registry unless it is Docker Hub. Filters are
    /// docker's: `stars`, `is-official`.
    ///
    /// # Errors
    /// As every request; 500 when the registry has no search.
    pub async fn search(
        &self,
        term: &str,
        limit: u8,
        wanted: &[(String, String)],
        credentials: Option<&str>,
    ) -> Result<Vec<SearchResult>, SdkError> {
        let mut query = Query::new();
        query.pair("term", term);
        query.pair("limit", &limit.to_string());
        query.optional("filters", filters(wanted)?);
        let call = Call::new(Method::GET, query.append_to(&format!("{API}/images/search")));
        self.request_json(with_credentials(call, credentials)).await
    }

    /// How an image came about, the newest step first.
    ///
    /// # Errors
    /// As every request; 404 when there is none.
    pub async fn history(&self, image: &str) -> Result<Vec<ImageHistoryItem>, SdkError> {
        self.get(&format!("/images/{}/history", escape(image)), &Query::new())
            .await
    }

    /// Images as one archive.
    ///
    /// # Errors
    /// As every request; 404 when one of them is not there.
    pub async fn save(&self, images: &[String]) -> Result<ArchiveStream, SdkError> {
        let mut query = Query::new();
        for image in images {
            query.pair("names", image);
        }
        self.stream(Call::new(
            Method::GET,
            query.append_to(&format!("{API}/images/get")),
        ))
        .await
        .map(ArchiveStream::new)
    }

    /// Makes images of an archive of images; the lines name them.
    ///
    /// # Errors
    /// As every request; [`SdkError::Input`] when the archive cannot be read.
    pub async fn load<R>(&self, archive: R, quiet: bool) -> Result<LineStream, SdkError>
    where
        R: AsyncRead + Send + Unpin + 'static,
    {
        let mut query = Query::new();
        query.flag("quiet", quiet);
        let call = Call::new(Method::POST, query.append_to(&format!("{API}/images/load")));
        self.stream_archive(call, archive).await.map(LineStream::new)
    }

    /// Makes an image of a root file system in a tar archive, and gives its id.
    ///
    /// # Errors
    /// As every request; [`SdkError::Input`] when the archive cannot be read.
    pub async fn import<R>(&self, archive: R, options: &ImportOptions) -> Result<String, SdkError>
    where
        R: AsyncRead + Send + Unpin + 'static,
    {
        let reply = self.send_archive(import_from("-", options), archive).await?;
        check_status(&self.transport, &reply)?;
        parse_import_result(&self.transport, &reply)
    }

    /// The same of an archive on a web server, which the engine fetches itself.
    ///
    /// # Errors
    /// As every request.
    pub async fn import_url(&self, url: &str, options: &ImportOptions) -> Result<String, SdkError> {
        let response = self.stream(import_from(url, options)).await?;
        let reply = self.transport.collect(response).await?;
        parse_import_result(&self.transport, &reply)
    }
}

fn import_from(source: &str, options: &ImportOptions) -> Call {
    let mut query = Query::new();
    query.pair("fromSrc", source);
    query.optional("repo", options.reference.as_deref());
    query.optional("message", options.message.as_deref());
    for change in &options.changes {
        query.pair("changes", change);
    }
    Call::new(Method::POST, query.append_to(&format!("{API}/images/create")))
}

/// The name of a repository, and the tag or digest behind it.
fn split(reference: &str) -> (&str, Option<&str>) {
    if let Some((name, digest)) = reference.split_once('@') {
        let (name, _) = split(name);
        return (name, Some(digest));
    }
    match reference.rsplit_once(':') {
        Some((name, tag)) if !tag.contains('/') => (name, Some(tag)),
        _ => (reference, None),
    }
}

fn with_credentials(call: Call, credentials: Option<&str>) -> Call {
    match credentials.and_then(|credentials| HeaderValue::from_str(credentials).ok()) {
        Some(value) => call.header(HeaderName::from_static("x-registry-auth"), value),
        None => call,
    }
}

/// The id in the lines of an import, or its failure: those come with status 200.
fn parse_import_result(transport: &Transport, reply: &Answer) -> Result<String, SdkError> {
    let text = reply.text();
    let mut id = None;
    for line in text.lines().map(str::trim).filter(|line| !line.is_empty()) {
        let message: ProgressMessage = serde_json::from_str(line).map_err(|_| transport.unexpected(reply))?;
        if let Some(message) = message.error {
            return Err(SdkError::Engine {
                status: reply.status.as_u16(),
                message,
            });
        }
        id = message.status.or(id);
    }
    id.ok_or_else(|| transport.unexpected(reply))
}
