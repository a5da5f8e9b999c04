//! `POST /build`: builds an image from a Dockerfile, with the progress output that Docker clients expect.

use std::collections::BTreeMap;
use std::sync::Arc;

use axum::body::Body;
use berth_engine::{BuildDeployer, BuildEvent, BuildRequest, Credentials, decode_map_header};
use berth_wire::docker::{HostConfig, ProgressMessage, Ulimit};
use berth_wire::maps::CollectMap as _;
use http::{HeaderMap, Request};
use serde::de::DeserializeOwned;
use serde_json::json;
use tokio::sync::mpsc;

use super::create::check_platform;
use super::params::Params;
use super::progress::{EVENT_QUEUE_CAPACITY, short_digest, stream_message, stream_progress};
use super::registry::pull_progress_messages;
use super::{Api, ApiResult, buildkit, transfer};
use crate::error::Failure;

/// Header with per-registry credentials.
pub(crate) const REGISTRY_CONFIG_HEADER: &str = "x-registry-config";

/// Header with the secrets for `RUN --mount=type=secret`: base64 JSON that maps IDs to contents. Only Berth's
/// client sends it.
pub(crate) const SECRETS_HEADER: &str = "x-berth-secrets";

pub(super) async fn build(api: &Arc<Api>, params: &Params, request: Request<Body>) -> ApiResult {
    check_platform(params.get_or_empty("platform"))?;
    if params.flag("squash") {
        return Err(Failure::Unsupported("squashing the layers of a build"));
    }

    let build = BuildRequest {
        image_source: super::hosts::image_source(api, params),
        ..parse_build_request(params, request.headers())?
    };
    if params.get_or_empty("version") == buildkit::BUILDKIT_BUILDER_VERSION {
        return buildkit::build(api, params, build).await;
    }
    if !params.get_or_empty("remote").is_empty() {
        return Err(Failure::Unsupported("a remote build context"));
    }

    let is_quiet = params.flag("q");
    let context = transfer::begin_archive_upload(api, request).await?;
    let (sender, events) = mpsc::channel(EVENT_QUEUE_CAPACITY);
    let engine = api.engine.clone();
    let work = async move { engine.images().build(build, context, sender).await };
    stream_progress(work, events, move |event| progress_messages(event, is_quiet)).await
}

/// Reads a build's options from the query, and its registry credentials and secrets from the headers.
fn parse_build_request(params: &Params, headers: &HeaderMap) -> Result<BuildRequest, Failure> {
    let header = |name| {
        headers
            .get(name)
            .and_then(|value| value.to_str().ok())
            .unwrap_or_default()
    };
    let secrets = header(SECRETS_HEADER);
    let dockerfile = match params.get_or_empty("dockerfile") {
        "" => "Dockerfile",
        name => name,
    };

    Ok(BuildRequest {
        image_source: None,
        deployer: params.projects().map(|projects| BuildDeployer {
            project: params.get_or_empty("berth-project").to_owned(),
            projects,
        }),
        dockerfile: dockerfile.to_owned(),
        text: None,
        names: params.all("t").into_iter().filter(|name| !name.is_empty()).collect(),
        arguments: json_param(params, "buildargs")?,
        labels: json_param(params, "labels")?,
        target: params.get_or_empty("target").to_owned(),
        no_cache: params.flag("nocache"),
        pull: params.flag("pull"),
        host_config: parse_host_config(params)?,
        // Treat an unparsable header as no credentials.
        credentials: decode_map_header::<Credentials>(header(REGISTRY_CONFIG_HEADER)).unwrap_or_default(),
        secrets: decode_map_header::<String>(secrets)?
            .into_iter()
            .map(|(id, secret)| (id, secret.into_bytes()))
            .collect_map(),
        // Named build contexts are not query parameters: Berth's CLI sends them inside the build context archive.
        contexts: BTreeMap::new(),
    })
}

/// Parses a JSON query parameter. A missing one yields the default.
fn json_param<T: DeserializeOwned + Default>(params: &Params, name: &'static str) -> Result<T, Failure> {
    match params.get_or_empty(name) {
        "" | "null" => Ok(T::default()),
        text => berth_wire::json::from_str(text).map_err(|_| Failure::BadParameter {
            name,
            value: text.to_owned(),
        }),
    }
}

fn int_param(params: &Params, name: &'static str) -> Result<i64, Failure> {
    match params.get_or_empty(name) {
        "" => Ok(0),
        text => text.parse().map_err(|_| Failure::BadParameter {
            name,
            value: text.to_owned(),
        }),
    }
}

/// The `HostConfig` for build step containers.
fn parse_host_config(params: &Params) -> Result<HostConfig, Failure> {
    let hosts: Vec<String> = params
        .all("extrahosts")
        .iter()
        .flat_map(|text| text.split(','))
        .filter(|host| !host.is_empty())
        .map(ToOwned::to_owned)
        .collect();
    let mode = params.get_or_empty("networkmode");
    Ok(HostConfig {
        network_mode: if mode == "default" { "" } else { mode }.to_owned(),
        memory: int_param(params, "memory")?,
        memory_swap: int_param(params, "memswap")?,
        cpu_shares: int_param(params, "cpushares")?,
        cpu_period: int_param(params, "cpuperiod")?,
        cpu_quota: int_param(params, "cpuquota")?,
        cpuset_cpus: params.get_or_empty("cpusetcpus").to_owned(),
        cpuset_mems: params.get_or_empty("cpusetmems").to_owned(),
        cgroup_parent: params.get_or_empty("cgroupparent").to_owned(),
        shm_size: int_param(params, "shmsize")?,
        ulimits: json_param::<Option<Vec<Ulimit>>>(params, "ulimits")?,
        extra_hosts: Some(hosts).filter(|hosts| !hosts.is_empty()),
        ..HostConfig::default()
    })
}

/// Renders a build event in Docker's exact wording, from which clients parse the image ID.
fn progress_messages(event: BuildEvent, is_quiet: bool) -> Vec<ProgressMessage> {
    if is_quiet {
        let BuildEvent::Built(id) = event else {
            return Vec::new();
        };
        return vec![stream_message(format!("{id}\n"))];
    }

    match event {
        BuildEvent::Step { number, total, text } => {
            vec![
                stream_message(format!("Step {number}/{total} : {text}")),
                stream_message("\n"),
            ]
        }
        BuildEvent::Cached => vec![stream_message(" ---> Using cache\n")],
        BuildEvent::Running(id) => vec![stream_message(format!(" ---> Running in {}\n", short_digest(&id)))],
        BuildEvent::Output(bytes) => vec![stream_message(String::from_utf8_lossy(&bytes))],
        BuildEvent::Removed(id) => vec![stream_message(format!(
            "Removing intermediate container {}\n",
            short_digest(&id)
        ))],
        BuildEvent::StepImage(id) => vec![stream_message(format!(" ---> {}\n", short_digest(&id)))],
        BuildEvent::Pull(event) => pull_progress_messages(event),
        BuildEvent::Note(text) => vec![stream_message(format!("{text}\n"))],
        BuildEvent::Built(id) => vec![
            ProgressMessage {
                aux: Some(json!({ "ID": id })),
                ..ProgressMessage::default()
            },
            stream_message(format!("Successfully built {}\n", short_digest(&id))),
        ],
        BuildEvent::Tagged(name) => vec![stream_message(format!(
            "Successfully tagged {}\n",
            berth_wire::reference::normalize_with_tag(&name)
        ))],
    }
}
