//! Docker Engine API calls made by the cluster itself. Create bodies stay untyped JSON, so unknown fields are
//! preserved.

use std::collections::BTreeSet;
use std::time::Duration;

use berth_wire::binds::BindRecord;
use berth_wire::docker::{
    ContainerInspect, ContainerSummary, CreateResponse, ExecConfig, ExecInspect, FrameDecoder, IdResponse,
    ImageInspect, ImageSummary, NetworkResource, VolumeList, VolumeResource,
};
use berth_wire::hooks::HookOutput;
use berth_wire::ids::{ContainerId, HostId};
use berth_wire::task_commands::AGENT_PARAMETER;
use berth_wire::verbatim::Verbatim;
use bytes::Bytes;
use http::{Method, StatusCode};
use serde::Deserialize;
use serde::de::DeserializeOwned;
use serde_json::{Value, json};

use super::engines::Engines;
use super::http::{BufferedResponse, ProgressingBody, download, image_path, send_request, stream_between, url_encode};
use super::tls::{Duplex, PeerService};
use crate::error::ClusterError;

/// The field that an engine adds to a volume if it is asked with `berth-cluster=1`.
#[derive(Deserialize)]
pub(crate) struct VolumeContents {
    #[serde(rename = "BerthIsEmpty", default)]
    pub(crate) is_empty: bool,
}

/// Timeout for looking up one object on another host. Generous, so that a busy host is not assumed to lack the object.
pub(crate) const RESPONSE_TIMEOUT: Duration = Duration::from_secs(5);
/// Timeout for mutating calls. Stop timeouts can be minutes, and images can be large.
pub(crate) const MUTATING_CALL_TIMEOUT: Duration = Duration::from_secs(3_600);

/// API client for one host's engine.
#[derive(Debug, Clone, Copy)]
pub(crate) struct Engine<'a> {
    engines: &'a Engines,
    host: &'a HostId,
}

/// Parameters for creating a cluster container, in addition to the client's request body.
#[derive(Debug)]
pub(crate) struct CreateOptions<'a> {
    pub(crate) id: &'a ContainerId,
    pub(crate) name: &'a str,
    pub(crate) image_id: &'a str,
    pub(crate) platform: &'a str,
}

impl Engines {
    pub(crate) fn for_host<'a>(&'a self, host: &'a HostId) -> Engine<'a> {
        Engine { engines: self, host }
    }

    pub(crate) fn local(&self) -> Engine<'_> {
        self.for_host(&self.id)
    }
}

impl Engine<'_> {
    /// Sends a GET and parses the JSON response. Returns `None` on 404.
    async fn get<T: DeserializeOwned>(self, target: &str) -> Result<Option<T>, ClusterError> {
        let response = self.engines.get(self.host, target, RESPONSE_TIMEOUT).await?;
        if response.status == StatusCode::NOT_FOUND {
            return Ok(None);
        }
        let document = response.error_for_status()?.json().map(Some);
        document.map_err(|error| ClusterError::internal("reading a response of the engine", &error))
    }

    async fn post(self, target: &str, body: Option<&Value>) -> Result<BufferedResponse, ClusterError> {
        let response = self
            .engines
            .send(self.host, Method::POST, target, body, MUTATING_CALL_TIMEOUT)
            .await?;
        if response.status == StatusCode::NOT_MODIFIED {
            return Ok(response);
        }
        response.error_for_status()
    }

    /// Sends a DELETE. Succeeds even if the object is already gone.
    async fn delete(self, target: &str) -> Result<(), ClusterError> {
        let response = self
            .engines
            .send(self.host, Method::DELETE, target, None, MUTATING_CALL_TIMEOUT)
            .await?;
        if response.status == StatusCode::NOT_FOUND {
            return Ok(());
        }
        response.error_for_status().map(drop)
    }

    pub(crate) async fn containers(self) -> Result<Vec<ContainerSummary>, ClusterError> {
        self.get("/containers/json?all=1").await.map(Option::unwrap_or_default)
    }

    pub(crate) async fn containers_with_ids(
        self,
        ids: &BTreeSet<ContainerId>,
    ) -> Result<Vec<ContainerSummary>, ClusterError> {
        if ids.is_empty() {
            return Ok(Vec::new());
        }
        let filters = url_encode(&json!({ "id": ids }).to_string());
        let target = format!("/containers/json?all=1&filters={filters}");
        self.get(&target).await.map(Option::unwrap_or_default)
    }

    pub(crate) async fn crashed_containers(self) -> Result<Vec<ContainerId>, ClusterError> {
        self.get("/berth/crashed").await.map(Option::unwrap_or_default)
    }

    /// Whether no container, running or not, uses this `network` or `volume`.
    pub(crate) async fn is_unused(self, kind: &str, name: &str) -> Result<bool, ClusterError> {
        let filters = url_encode(&json!({ kind: [name] }).to_string());
        let users: Option<Vec<Value>> = self.get(&format!("/containers/json?all=1&filters={filters}")).await?;
        Ok(users.is_some_and(|users| users.is_empty()))
    }

    pub(crate) async fn container(self, reference: &str) -> Result<Option<ContainerInspect>, ClusterError> {
        self.get(&format!("/containers/{}/json", url_encode(reference))).await
    }

    /// Creates a container and returns the engine's warnings.
    pub(crate) async fn create_container(
        self,
        options: &CreateOptions<'_>,
        body: &Value,
    ) -> Result<Vec<String>, ClusterError> {
        let target = format!(
            "/containers/create?name={}&platform={}&berth-id={}&berth-image={}",
            url_encode(options.name),
            url_encode(options.platform),
            options.id,
            url_encode(options.image_id)
        );
        let response = self.post(&target, Some(body)).await?;
        Ok(response.json::<CreateResponse>().unwrap_or_default().warnings)
    }

    /// Extracts an archive in a container.
    pub(crate) async fn upload(self, id: &ContainerId, query: &str, archive: Bytes) -> Result<(), ClusterError> {
        let engine = self.engines.connect(self.host).await?;
        let target = format!("/containers/{id}/archive?{query}");
        let response = send_request(engine, Method::PUT, &target, archive, MUTATING_CALL_TIMEOUT).await;
        response
            .map_err(|error| ClusterError::internal("copying files", &error))?
            .error_for_status()
            .map(drop)
    }

    pub(crate) async fn start(self, id: &ContainerId) -> Result<(), ClusterError> {
        self.post(&format!("/containers/{id}/start?{AGENT_PARAMETER}=1"), None)
            .await
            .map(drop)
    }

    pub(crate) async fn stop(self, id: &ContainerId) -> Result<(), ClusterError> {
        self.post(&format!("/containers/{id}/stop"), None).await.map(drop)
    }

    /// Stops a container that is to run again on another host. Any other stop counts as a client's.
    pub(crate) async fn stop_for_move(self, id: &ContainerId) -> Result<(), ClusterError> {
        self.post(&format!("/containers/{id}/stop?{AGENT_PARAMETER}=1"), None)
            .await
            .map(drop)
    }

    /// Runs a command in a container, and returns its exit code with the end of its output.
    pub(crate) async fn exec(
        self,
        id: &ContainerId,
        config: &ExecConfig,
    ) -> Result<(Option<i64>, HookOutput), ClusterError> {
        let created = self
            .post(&format!("/containers/{id}/exec"), Some(&json!(config)))
            .await?;
        let exec = created.json::<IdResponse>().unwrap_or_default().id;
        let response = self.post(&format!("/exec/{exec}/start"), Some(&json!({}))).await?;

        let mut frames = FrameDecoder::new();
        let mut output = HookOutput::default();
        frames.push(&response.body);
        while let Ok(Some(frame)) = frames.next_frame() {
            output.push(&frame.payload);
        }

        let inspected: Option<ExecInspect> = self.get(&format!("/exec/{exec}/json")).await?;
        Ok((inspected.and_then(|inspected| inspected.exit_code), output))
    }

    pub(crate) async fn pause(self, id: &ContainerId) -> Result<(), ClusterError> {
        self.post(&format!("/containers/{id}/pause"), None).await.map(drop)
    }

    /// Force-removes a container. `with_volumes` affects only anonymous volumes.
    pub(crate) async fn remove_container(self, id: &ContainerId, with_volumes: bool) -> Result<(), ClusterError> {
        self.delete(&format!("/containers/{id}?force=1&v={with_volumes}")).await
    }

    /// Lists images, including intermediate ones if `all` is set. A host that has not used the built-in image does not
    /// create it for this, since it is a copy of the binary.
    pub(crate) async fn images(self, all: bool) -> Result<Vec<ImageSummary>, ClusterError> {
        self.get(&format!("/images/json?all={}&existing=1", u8::from(all)))
            .await
            .map(Option::unwrap_or_default)
    }

    pub(crate) async fn image(self, reference: &str) -> Result<Option<ImageInspect>, ClusterError> {
        self.get(&image_path(reference, "json")).await
    }

    pub(crate) async fn tag(self, id: &str, name: &str) -> Result<(), ClusterError> {
        let target = format!("{}?repo={}", image_path(id, "tag"), url_encode(name));
        self.post(&target, None).await.map(drop)
    }

    pub(crate) async fn pull(self, reference: &str) -> Result<(), ClusterError> {
        let target = format!("/images/create?fromImage={}", url_encode(reference));
        self.post(&target, None).await?.check_progress_stream()
    }

    /// Starts to read an image's archive.
    pub(crate) async fn save_image(self, id: &str) -> Result<ProgressingBody, ClusterError> {
        let engine = self.engines.connect(self.host).await?;
        let target = image_path(id, "get");
        let started = tokio::time::timeout(MUTATING_CALL_TIMEOUT, download(engine, &target)).await;
        started.map_err(|error| ClusterError::internal("exporting it", &error))?
    }

    /// Loads an image from the engine of another host.
    pub(crate) async fn copy_image(self, from: &HostId, image_id: &str) -> Result<(), ClusterError> {
        self.load_image(self.engines.connect(from).await?, image_id).await
    }

    /// Like [`Self::copy_image`], but fails with 429 if that host is busy sending the image to others.
    pub(crate) async fn copy_image_unless_busy(self, from: &HostId, image_id: &str) -> Result<(), ClusterError> {
        let source = self.engines.connect_peer(from, PeerService::Image).await?;
        self.load_image(source, image_id).await
    }

    async fn load_image(self, source: Box<dyn Duplex>, id: &str) -> Result<(), ClusterError> {
        let target = self.engines.connect(self.host).await?;
        let copied = stream_between(source, &image_path(id, "get"), target, "/images/load?quiet=1").await;
        copied
            .map_err(|error| ClusterError::internal("copying it from another host", &error))?
            .check_progress_stream()
    }

    pub(crate) async fn networks(self) -> Result<Vec<NetworkResource>, ClusterError> {
        self.get("/networks").await.map(Option::unwrap_or_default)
    }

    pub(crate) async fn network(self, reference: &str) -> Result<Option<Verbatim<NetworkResource>>, ClusterError> {
        self.get(&format!("/networks/{}", url_encode(reference))).await
    }

    /// Creates a network under the id that it has on another host.
    pub(crate) async fn create_network(self, id: &str, body: &Value) -> Result<(), ClusterError> {
        self.post(&format!("/networks/create?berth-id={id}"), Some(body))
            .await
            .map(drop)
    }

    pub(crate) async fn disconnect(self, network: &str, container: &ContainerId) -> Result<(), ClusterError> {
        self.post(
            &format!("/networks/{network}/disconnect?{AGENT_PARAMETER}=1"),
            Some(&json!({ "Container": container })),
        )
        .await
        .map(drop)
    }

    pub(crate) async fn remove_network(self, id: &str) -> Result<(), ClusterError> {
        self.delete(&format!("/networks/{id}")).await
    }

    pub(crate) async fn volumes(self) -> Result<Vec<VolumeResource>, ClusterError> {
        let list: VolumeList = self.get("/volumes").await?.unwrap_or_default();
        Ok(list.volumes)
    }

    /// The engine's own record of a project's binds.
    pub(crate) async fn bind_record(self, project: &str) -> Result<BindRecord, ClusterError> {
        let record = self.get(&format!("/berth/binds/{}/local", url_encode(project))).await?;
        Ok(record.unwrap_or_default())
    }

    pub(crate) async fn volume_names(self) -> Result<Vec<String>, ClusterError> {
        Ok(self.volumes().await?.into_iter().map(|volume| volume.name).collect())
    }

    /// Whether the host has a volume with this `KEY=VALUE` label.
    pub(crate) async fn has_volume_with_label(self, label: &str) -> Result<bool, ClusterError> {
        let filters = url_encode(&json!({ "label": [label] }).to_string());
        let list: Option<VolumeList> = self.get(&format!("/volumes?filters={filters}")).await?;
        Ok(list.is_some_and(|list| !list.volumes.is_empty()))
    }

    pub(crate) async fn volume(self, name: &str) -> Result<Option<Verbatim<VolumeResource>>, ClusterError> {
        self.get(&format!("/volumes/{}", url_encode(name))).await
    }

    /// Whether the volume exists, and has neither files nor driver options.
    pub(crate) async fn is_volume_empty(self, name: &str) -> Result<bool, ClusterError> {
        let target = format!("/volumes/{}?berth-cluster=1", url_encode(name));
        let volume: Option<VolumeContents> = self.get(&target).await?;
        Ok(volume.is_some_and(|volume| volume.is_empty))
    }

    pub(crate) async fn remove_volume(self, name: &str) -> Result<(), ClusterError> {
        self.delete(&format!("/volumes/{}", url_encode(name))).await
    }

    pub(crate) async fn create_volume(self, body: &Value) -> Result<(), ClusterError> {
        self.post("/volumes/create", Some(body)).await.map(drop)
    }
}
