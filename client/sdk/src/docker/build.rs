//! Images made by Dockerfiles.

use std::collections::BTreeMap;

use http::{HeaderName, HeaderValue, Method};
use tokio::io::AsyncRead;

use super::{API, EngineClient, to_json};
use crate::error::SdkError;
use crate::etcd::Query;
use crate::streams::LineStream;
use crate::transport::Call;

/// How to build; what is left out is as with docker.
#[derive(Debug, Clone, Default, PartialEq, Eq)]
pub struct BuildOptions {
    /// Where the Dockerfile is in the archive.
    pub dockerfile: String,
    /// Name of the image.
    pub names: Vec<String>,
    /// Values of `ARG`; without one it is as if it was not named.
    pub arguments: BTreeMap<String, Option<String>>,
    /// Labels of the image.
    pub labels: BTreeMap<String, String>,
    /// The stage that is wanted.
    pub target: Option<String>,
    /// The network of the commands.
    pub network: Option<String>,
    /// Further hosts that they know, `NAME:IP`.
    pub hosts: Vec<String>,
    /// Every step is done anew.
    pub no_cache: bool,
    /// Registries are asked for images that are here.
    pub pull: bool,
    /// For which platform.
    pub platform: Option<String>,
    /// The header `X-Registry-Config`: who asks which registry.
    pub registries: Option<String>,
    /// The header `X-Berth-Secrets`: what `RUN --mount=type=secret` finds, a document of texts by id in base64.
    pub secrets: Option<String>,
}

impl EngineClient {
    /// Builds an image of the files in an archive; the lines say how far it is, and the last one may be a failure.
    ///
    /// # Errors
    /// As every request; 400 when the Dockerfile cannot be read.
    pub async fn build<R>(&self, archive: R, options: &BuildOptions) -> Result<LineStream, SdkError>
    where
        R: AsyncRead + Send + Unpin + 'static,
    {
        let mut query = Query::new();
        query.pair("dockerfile", &options.dockerfile);
        for name in &options.names {
            query.pair("t", name);
        }
        query.pair("buildargs", &to_json(&options.arguments)?);
        query.pair("labels", &to_json(&options.labels)?);
        query.optional("target", options.target.as_deref());
        query.optional("networkmode", options.network.as_deref());
        for host in &options.hosts {
            query.pair("extrahosts", host);
        }
        query.flag("nocache", options.no_cache);
        query.flag("pull", options.pull);
        query.optional("platform", options.platform.as_deref());
        let mut call = Call::new(Method::POST, query.append_to(&format!("{API}/build")));
        let headers = [
            ("x-registry-config", &options.registries),
            ("x-berth-secrets", &options.secrets),
        ];
        for (name, value) in headers {
            if let Some(value) = value.as_ref().and_then(|value| HeaderValue::from_str(value).ok()) {
                call = call.header(HeaderName::from_static(name), value);
            }
        }
        self.stream_archive(call, archive).await.map(LineStream::new)
    }
}
