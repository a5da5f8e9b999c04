//! build: an image of a Dockerfile, told in the words that clients look for.

use std::collections::BTreeMap;
use std::sync::Arc;

use axum::body::Body;
use berth_engine::{BuildEvent, BuildRequest, Credentials, named_from_header};
use berth_wire::docker::{HostConfig, ProgressMessage, Ulimit};
use http::{HeaderMap, Request};
use serde::de::DeserializeOwned;
use serde_json::json;
use tokio::sync::mpsc;

use super::create::check_platform;
use super::params::Params;
use super::progress::{EVENTS, said, short, told};
use super::registry::pull_lines;
use super::{Api, ApiResult, buildkit, transfer};
use crate::error::Failure;

/// Who asks which registry, as clients send it.
pub(crate) const REGISTRIES: &str = "x-registry-config";

/// Secrets of `RUN --mount=type=secret`: a document of their contents by id, in base64. Only our own client sends it.
pub(crate) const SECRETS: &str = "x-berth-secrets";

pub(super) async fn build(api: &Arc<Api>, params: &Params, request: Request<Body>) -> ApiResult {
    check_platform(params.text("platform"))?;
    if params.flag("squash") {
        return Err(Failure::Unsupported("squashing the layers of a build"));
    }
    let build = BuildRequest {
        image_source: super::hosts::image_source(api, params),
        ..request_of(params, request.headers())?
    };
    if params.text("version") == buildkit::VERSION {
        return buildkit::build(api, params, build).await;
    }
    if !params.text("remote").is_empty() {
        return Err(Failure::Unsupported("a build from the files of another host"));
    }
    let is_quiet = params.flag("q");
    let context = transfer::placed(api, request).await?;
    let (sender, events) = mpsc::channel(EVENTS);
    let engine = api.engine.clone();
    let work = async move { engine.images().build(build, context, sender).await };
    told(work, events, move |event| lines(event, is_quiet)).await
}

fn request_of(params: &Params, headers: &HeaderMap) -> Result<BuildRequest, Failure> {
    let header = |name| {
        headers
            .get(name)
            .and_then(|value| value.to_str().ok())
            .unwrap_or_default()
    };
    let secrets = header(SECRETS);
    let dockerfile = params.text("dockerfile");
    Ok(BuildRequest {
        image_source: None,
        dockerfile: if dockerfile.is_empty() {
            "Dockerfile"
        } else {
            dockerfile
        }
        .to_owned(),
        text: None,
        names: params
            .all("t")
            .into_iter()
            .filter(|name| !name.is_empty())
            .collect(),
        arguments: document(params, "buildargs")?,
        labels: document(params, "labels")?,
        target: params.text("target").to_owned(),
        no_cache: params.flag("nocache"),
        pull: params.flag("pull"),
        host_config: host_config(params)?,
        // What cannot be read says that nobody has logged in.
        credentials: named_from_header::<Credentials>(header(REGISTRIES)).unwrap_or_default(),
        secrets: named_from_header::<String>(secrets)?
            .into_iter()
            .map(|(id, secret)| (id, secret.into_bytes()))
            .collect(),
        // Our own client says them in the archive.
        contexts: BTreeMap::new(),
    })
}

/// A parameter that is a document; nothing is as good as an empty one.
fn document<T: DeserializeOwned + Default>(params: &Params, name: &'static str) -> Result<T, Failure> {
    match params.text(name) {
        "" | "null" => Ok(T::default()),
        text => serde_json::from_str(text).map_err(|_| Failure::BadParameter {
            name,
            value: text.to_owned(),
        }),
    }
}

fn number(params: &Params, name: &'static str) -> Result<i64, Failure> {
    match params.text(name) {
        "" => Ok(0),
        text => text.parse().map_err(|_| Failure::BadParameter {
            name,
            value: text.to_owned(),
        }),
    }
}

/// What the containers of the steps have.
fn host_config(params: &Params) -> Result<HostConfig, Failure> {
    let hosts: Vec<String> = params
        .all("extrahosts")
        .iter()
        .flat_map(|text| text.split(','))
        .filter(|host| !host.is_empty())
        .map(ToOwned::to_owned)
        .collect();
    let mode = params.text("networkmode");
    Ok(HostConfig {
        network_mode: if mode == "default" { "" } else { mode }.to_owned(),
        memory: number(params, "memory")?,
        memory_swap: number(params, "memswap")?,
        cpu_shares: number(params, "cpushares")?,
        cpu_period: number(params, "cpuperiod")?,
        cpu_quota: number(params, "cpuquota")?,
        cpuset_cpus: params.text("cpusetcpus").to_owned(),
        cpuset_mems: params.text("cpusetmems").to_owned(),
        cgroup_parent: params.text("cgroupparent").to_owned(),
        shm_size: number(params, "shmsize")?,
        ulimits: document::<Option<Vec<Ulimit>>>(params, "ulimits")?,
        extra_hosts: Some(hosts).filter(|hosts| !hosts.is_empty()),
        ..HostConfig::default()
    })
}

/// Clients find the id of the image in just these words.
fn lines(event: BuildEvent, is_quiet: bool) -> Vec<ProgressMessage> {
    if is_quiet {
        let id = if let BuildEvent::Built(id) = event {
            Some(id)
        } else {
            None
        };
        return id.map(|id| said(format!("{id}\n"))).into_iter().collect();
    }
    match event {
        BuildEvent::Step { number, total, text } => {
            vec![said(format!("Step {number}/{total} : {text}")), said("\n")]
        }
        BuildEvent::Cached => vec![said(" ---> Using cache\n")],
        BuildEvent::Running(id) => vec![said(format!(" ---> Running in {}\n", short(&id)))],
        BuildEvent::Output(bytes) => vec![said(String::from_utf8_lossy(&bytes))],
        BuildEvent::Removed(id) => vec![said(format!("Removing intermediate container {}\n", short(&id)))],
        BuildEvent::Became(id) => vec![said(format!(" ---> {}\n", short(&id)))],
        BuildEvent::Pull(event) => pull_lines(event),
        BuildEvent::Note(text) => vec![said(format!("{text}\n"))],
        BuildEvent::Built(id) => vec![
            ProgressMessage {
                aux: Some(json!({ "ID": id })),
                ..ProgressMessage::default()
            },
            said(format!("Successfully built {}\n", short(&id))),
        ],
        BuildEvent::Tagged(name) => vec![said(format!(
            "Successfully tagged {}\n",
            berth_engine::with_tag(&name)
        ))],
    }
}
