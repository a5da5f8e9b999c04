//! A deployer's images: those with one of its projects' names, those that their services have, and those that it has
//! just built or loaded.

use std::sync::Arc;

use berth_cluster_model::deployers::{Refusal, deployed_image, has_image};
use berth_wire::grants::Projects;
use berth_wire::oci::is_digest;
use berth_wire::reference::Reference;
use http::StatusCode;
use serde_json::Value;

use super::{Gate, GateResult, Verdict};
use crate::error::ClusterError;
use crate::router::request_head::RequestHead;
use crate::router::{RESPONSE_TIMEOUT, Route, Router};
use crate::transport::http::image_path;

fn is_own_name(projects: &Projects, name: &str) -> bool {
    Reference::parse(name).is_ok_and(|name| projects.owns(name.project()))
}

/// Removes what other projects call an image from a row of a list or history, or from its details. Returns whether it
/// has a name left.
pub(super) fn keep_own_names(projects: &Projects, image: &mut Value) -> bool {
    let mut has_name = false;
    for field in ["RepoTags", "RepoDigests", "Tags"] {
        if let Some(Value::Array(names)) = image.get_mut(field) {
            names.retain(|name| is_own_name(projects, name.as_str().unwrap_or_default()));
            has_name |= !names.is_empty();
        }
    }
    has_name
}

impl Router {
    /// Whether the image with this ID is one of the projects'.
    pub(crate) async fn is_image_of(&self, projects: &Projects, id: &str) -> bool {
        let view = self.store.snapshot();
        if has_image(&view, projects, id) || self.agent.local_engine().await.was_delivered(projects, id) {
            return true;
        }

        let reported = view
            .status
            .values()
            .filter_map(|status| status.inventory.images.get(id));
        if reported.flatten().any(|name| is_own_name(projects, name)) {
            return true;
        }
        let local = self.engines.local().image(id).await.ok().flatten();
        local.is_some_and(|image| image.repo_tags.iter().any(|name| is_own_name(projects, name)))
    }

    /// What a deployer's reference means to everyone: an ID, or a project's name, which no host need have yet. `None`
    /// if it can mean none of its images.
    async fn own_reference(self: &Arc<Self>, projects: &Projects, reference: &str) -> Option<String> {
        let id = format!("sha256:{}", reference.strip_prefix("sha256:").unwrap_or(reference));
        if is_digest(&id) {
            return self.is_image_of(projects, &id).await.then_some(id);
        }

        let name = Reference::parse(reference).ok()?;
        let view = self.store.snapshot();
        match deployed_image(&view, projects, reference).filter(|_| name.project().is_none()) {
            Some(id) => Some(id.to_owned()),
            None => projects.image_name(&name).map(|name| name.to_string()),
        }
    }
}

impl Gate<'_> {
    /// As [`Router::own_reference`], for the value of `key` in a request to create `object`.
    pub(super) async fn require_image(&self, object: &str, key: &str, reference: &str) -> Result<String, ClusterError> {
        let own = self.router.own_reference(self.projects(), reference).await;
        own.ok_or_else(|| Refusal::other_image(key, reference).of(object).into())
    }

    /// The name under which the grant's project gets a new image.
    pub(super) fn new_name(&self, name: &str) -> Result<Reference, ClusterError> {
        let name = Reference::parse(name).map_err(|error| ClusterError::bad_request(error.to_string()))?;
        let own = self.projects().image_name(&name);
        own.ok_or_else(|| ClusterError::Forbidden(self.projects().misnamed_image(&name).into()))
    }

    pub(super) async fn use_image(&self, head: &mut RequestHead) -> GateResult {
        let (action, name) = match (head.method.as_str(), &self.segments[1..]) {
            ("GET" | "POST", [name @ .., action]) => (*action, name.join("/")),
            (_, name) => ("", name.join("/")),
        };
        let missing = || ClusterError::not_found(format!("No such image: {name}"));
        let own = self.router.own_reference(self.projects(), &name).await;
        let own = own.ok_or_else(missing)?;

        match action {
            "tag" => {
                let [repository, tag] = ["repo", "tag"].map(|name| head.parameter(name).unwrap_or_default());
                let separator = if tag.is_empty() { "" } else { ":" };
                let target = self.new_name(&format!("{repository}{separator}{tag}"))?;
                head.target = image_path(&own, "tag");
                head.target = head.with_parameter("repo", &target.to_string());
                Ok(Verdict::Pass)
            }
            "" => self.remove_image(head, &own).await,
            _ => self.inspect_image(head, &own, action).await,
        }
    }

    async fn inspect_image(&self, head: &RequestHead, image: &str, action: &str) -> GateResult {
        let host = self.router.find_image(head, image).await;
        let target = image_path(image, action);
        let response = self.router.engines.get(&host, &target, RESPONSE_TIMEOUT).await?;
        let mut document: Value = response.error_for_status()?.json().unwrap_or_default();

        for step in document.as_array_mut().into_iter().flatten() {
            keep_own_names(self.projects(), step);
        }
        keep_own_names(self.projects(), &mut document);
        Ok(Verdict::Respond(Route::Respond(StatusCode::OK, document)))
    }

    /// A removal by ID would take other projects' names too. Hosts remove an unused copy by themselves.
    async fn remove_image(&self, head: &mut RequestHead, image: &str) -> GateResult {
        if is_digest(image) {
            let (found, _) = self.router.resolve_on_all_hosts(image).await?;
            let view = self.router.store.snapshot();
            let mut reported = view
                .status
                .values()
                .filter_map(|status| status.inventory.images.get(image));
            let local = self.router.engines.local().image(image).await?;
            let has_name = reported.any(|names| names.iter().any(|name| !name.starts_with('<')))
                || local.is_some_and(|local| !local.repo_tags.is_empty() || !local.repo_digests.is_empty());
            if has_name || found.is_none() {
                return Err(super::forbidden(
                    self.person,
                    "an image with a name is removed by that name",
                ));
            }
        }
        head.target = format!("/images/{}", crate::transport::http::url_encode(image));
        Ok(Verdict::Pass)
    }
}
