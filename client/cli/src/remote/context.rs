//! Reads a context that `docker context create` has stored.

use std::path::Path;

use anyhow::{Context as _, bail};
use berth_sdk::TlsFiles;
use berth_wire::message;
use berth_wire::message::{MessageError, Remedy};
use ring::digest::{SHA256, digest};
use serde::Deserialize;

use crate::config_file::{docker_directory, read_text_file};

/// The Docker endpoint of a context.
pub(super) struct Context {
    pub(super) host: String,
    /// Empty if the endpoint has no TLS.
    pub(super) tls: TlsFiles,
}

#[derive(Deserialize)]
struct Metadata {
    #[serde(rename = "Endpoints")]
    endpoints: Endpoints,
}

#[derive(Deserialize)]
struct Endpoints {
    docker: DockerEndpoint,
}

#[derive(Deserialize)]
struct DockerEndpoint {
    #[serde(rename = "Host")]
    host: String,
    #[serde(rename = "SkipTLSVerify", default)]
    skips_verification: bool,
}

pub(super) fn read(name: &str) -> anyhow::Result<Context> {
    let config = docker_directory().context("--context: neither DOCKER_CONFIG nor HOME is set")?;
    let store = config.join("contexts");
    let id = hex::encode(digest(&SHA256, name.as_bytes()));
    let path = store.join("meta").join(&id).join("meta.json");
    if !path.try_exists().unwrap_or(true) {
        let store = store.display();
        let list = Remedy::new("docker context ls");
        bail!(MessageError(message!(
            "context {name:?} is not in {store}. List the contexts: {}",
            list
        )));
    }
    let metadata = read_metadata(&path).with_context(|| format!("context {name:?}: cannot read {}", path.display()))?;
    let directory = store.join("tls").join(&id).join("docker");
    // A file that cannot be checked must cause an error, not a connection without TLS.
    let file = |name: &str| Some(directory.join(name)).filter(|path| path.try_exists().unwrap_or(true));
    Ok(Context {
        host: metadata.endpoints.docker.host,
        tls: TlsFiles {
            ca: file("ca.pem"),
            cert: file("cert.pem"),
            key: file("key.pem"),
            insecure: metadata.endpoints.docker.skips_verification,
        },
    })
}

fn read_metadata(path: &Path) -> anyhow::Result<Metadata> {
    Ok(berth_wire::json::from_str(&read_text_file(path)?)?)
}
