//! Finds the project of the container, service, secret, network or volume that a path names.

use berth_cluster_model::deployers::{
    Deployer, project_of_container, project_of_service, sees_container, sees_network, sees_volume,
};
use berth_cluster_model::report::docker::find_task;
use berth_cluster_model::services::SecretKind;
use berth_wire::docker::{ExecConfig, ExecInspect, NetworkResource};
use berth_wire::ids::ContainerId;
use berth_wire::network::owner::project_of;
use serde_json::json;

use super::{Gate, GateResult, Verdict};
use crate::error::ClusterError;
use crate::router::request_head::RequestHead;
use crate::router::{RESPONSE_TIMEOUT, Route};
use crate::transport::http::url_encode;

impl Gate<'_> {
    /// The ID and the project of a container that the grant sees.
    async fn find_container(&self, reference: &str) -> Result<(ContainerId, String), ClusterError> {
        let missing = || ClusterError::not_found(format!("No such container: {reference}"));
        // Any other error could describe another project's container.
        let found = self.router.find_container(reference).await;
        let (host, id) = found.map_err(|error| {
            if error.status().is_client_error() {
                missing()
            } else {
                error
            }
        })?;

        let view = self.router.store.snapshot();
        if let Some(project) = project_of_container(&view, id.as_str()) {
            return self
                .projects()
                .contains(project)
                .then(|| (id, project.to_owned()))
                .ok_or_else(missing);
        }
        let inspected = self.router.engines.for_host(&host).container(id.as_str()).await?;
        let labels = inspected.ok_or_else(missing)?.config.labels;
        let project = project_of(&labels).filter(|_| sees_container(&view, self.projects(), id.as_str(), &labels));
        Ok((id, project.ok_or_else(missing)?.to_owned()))
    }

    pub(super) async fn observe_container(&self, head: &mut RequestHead, at: usize) -> GateResult {
        let (id, _) = self.find_container(self.segments[at]).await?;
        head.target = head.with_segment(at, id.as_str());
        Ok(Verdict::Pass)
    }

    async fn find_enterable(&self, reference: &str) -> Result<ContainerId, ClusterError> {
        let (id, project) = self.find_container(reference).await?;
        let view = self.router.store.snapshot();
        let deployer = Deployer {
            state: &view,
            ..self.deployer(&project)
        };
        let checked = deployer.check_enterable(&id);
        checked.map_err(|refusal| refusal.of(&format!("container {reference}")))?;
        Ok(id)
    }

    pub(super) async fn enter_container(&self, head: &mut RequestHead) -> GateResult {
        let id = self.find_enterable(self.segments[1]).await?;
        head.target = head.with_segment(1, id.as_str());

        if self.segments.last() == Some(&"exec") && self.segments.len() == 3 {
            let config: ExecConfig = super::creation::parse(&self.body)?;
            let checked = berth_cluster_model::deployers::check_process(&config);
            checked.map_err(|refusal| refusal.of(&format!("container {}", self.segments[1])))?;
            head.replace_body(json!(config).to_string().as_bytes());
        }
        Ok(Verdict::Pass)
    }

    pub(super) async fn use_process(&self, head: &RequestHead) -> GateResult {
        let id = self.segments[1];
        let missing = || ClusterError::not_found(format!("No such exec instance: {id}"));
        let host = self.router.find_exec(id).await?;
        let target = format!("/exec/{}/json", url_encode(id));
        let response = self.router.engines.get(&host, &target, RESPONSE_TIMEOUT).await?;
        let process = response
            .error_for_status()
            .ok()
            .and_then(|ok| ok.json::<ExecInspect>().ok());
        let process = process.filter(|process| process.id == id).ok_or_else(missing)?;

        self.find_container(&process.container_id)
            .await
            .map_err(|_| missing())?;
        if head.method == "POST" {
            self.find_enterable(&process.container_id).await?;
            // An admin may have made it, and a container's details show its ID.
            if process.process_config.privileged {
                return Err(super::forbidden(self.person, "this process is privileged"));
            }
        }
        Ok(Verdict::Pass)
    }

    pub(super) fn use_service(&self, head: &mut RequestHead, at: usize) -> GateResult {
        let reference = self.segments[at];
        let services = &self.view.services;
        // The kept logs of a service outlast its name.
        let service = services.all.get(reference).or_else(|| services.find(reference).ok());
        let found = service.and_then(|service| Some((service, project_of_service(service)?)));
        let Some((service, project)) = found.filter(|(_, project)| self.projects().contains(project)) else {
            return Err(ClusterError::not_found(format!("service {reference} not found")));
        };

        if head.method == "POST" {
            let checked = self.deployer(project).check_operable(service);
            checked.map_err(|refusal| refusal.of(&format!("service {}", service.name)))?;
        }
        head.target = head.with_segment(at, service.id.as_str());
        Ok(Verdict::Pass)
    }

    pub(super) fn read_task(&self, head: &mut RequestHead) -> GateResult {
        let reference = self.segments[1];
        let id = find_task(&self.view, reference)
            .ok()
            .map(|found| found.task.id.as_str());
        let Some(id) = id.filter(|id| self.projects().owns(project_of_container(&self.view, id))) else {
            return Err(ClusterError::not_found(format!("task {reference} not found")));
        };
        head.target = head.with_segment(1, id);
        Ok(Verdict::Pass)
    }

    pub(super) fn read_file(&self, head: &mut RequestHead) -> GateResult {
        let (is_secret, reference) = (self.segments[0] == "secrets", self.segments[1]);
        let kind = if is_secret {
            SecretKind::Secret
        } else {
            SecretKind::Config
        };
        let file = self.view.services.find_secret(kind, reference).ok();
        let Some(file) = file.filter(|file| self.projects().owns(project_of(&file.labels))) else {
            return Err(ClusterError::not_found(format!(
                "{} {reference} not found",
                kind.as_str()
            )));
        };
        head.target = head.with_segment(1, &file.id);
        Ok(Verdict::Pass)
    }

    pub(super) async fn use_network(&self, head: &mut RequestHead) -> GateResult {
        let reference = self.segments[1];
        let missing = || ClusterError::not_found(format!("network {reference} not found"));
        let overlay = self.view.network.find_overlay(reference).ok_or_else(missing)?;

        if head.method == "DELETE" {
            head.target = head.with_segment(1, &overlay.id);
            let is_own = self.projects().owns(project_of(&overlay.labels));
            return is_own.then_some(Verdict::Pass).ok_or_else(missing);
        }

        let found = self.router.engines.local().network(&overlay.id).await?;
        let found = found.filter(|found| sees_network(&self.view, self.projects(), found));
        let found = found.ok_or_else(missing)?;
        let mut network = NetworkResource::clone(&found);
        self.hide_members(&mut network);
        Route::json(&network).map(Verdict::Respond)
    }

    /// An admin may have connected other projects to it.
    pub(super) fn hide_members(&self, network: &mut NetworkResource) {
        let is_own = |id: &String| self.projects().owns(project_of_container(&self.view, id));
        network.containers.retain(|id, _| is_own(id));
    }

    pub(super) async fn use_volume(&self, head: &RequestHead) -> GateResult {
        let name = self.segments[1];
        let missing = || ClusterError::not_found(format!("get {name}: no such volume"));
        let mut volumes = self.router.volumes_of_all_hosts(Some(name)).await;
        volumes.retain(|volume| volume.name == name);

        // Several hosts may have a volume of one name.
        if volumes.is_empty()
            || !volumes
                .iter()
                .all(|volume| sees_volume(&self.view, self.projects(), volume))
        {
            return Err(missing());
        }
        if head.method == "DELETE" {
            let project = volumes[0].labels.as_ref().and_then(project_of).unwrap_or_default();
            let deployer = Deployer {
                volumes: &volumes,
                ..self.deployer(project)
            };
            let checked = deployer.check_own_volume(name);
            checked.map_err(|refusal| refusal.of(&format!("volume {name}")))?;
        }
        Ok(Verdict::Pass)
    }
}
