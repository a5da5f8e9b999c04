//! Removes a project's images from all hosts.

use std::collections::{BTreeMap, BTreeSet};
use std::sync::Arc;

use berth_cluster_model::State;
use berth_cluster_model::services::images::{ClusterImage, ImageRemoval, built_for, chosen_names, plan_removal};
use berth_cluster_model::services::ownership::image_owner;
use berth_wire::docker::ImageSummary;
use berth_wire::project_images::{ImageOutcome, ImageUse, RemovalReport, RemovalRequest};
use berth_wire::reference::Reference;
use http::{Method, StatusCode};

use super::{KnownHost, LOCAL_TIMEOUT, RESPONSE_TIMEOUT, Router};
use crate::agent::images::familiar_name;
use crate::error::ClusterError;
use crate::transport::http::url_encode;

/// An image, and the hosts that have it, each with its own tags.
#[derive(Default)]
struct HeldImage {
    image: ClusterImage,
    holders: Vec<(KnownHost, BTreeSet<String>)>,
}

impl HeldImage {
    fn add_holder(&mut self, host: &KnownHost, row: ImageSummary) {
        let is_name = |name: &String| !name.starts_with("<none>");
        let tags = BTreeSet::from_iter(row.repo_tags.into_iter().filter(is_name));
        self.image.id = row.id;
        self.image.labels = row.labels;
        self.image.tags.extend(tags.iter().cloned());
        self.image.digests.extend(row.repo_digests.into_iter().filter(is_name));
        self.holders.push((host.clone(), tags));
    }
}

fn display_name(id: &str, removal: &ImageRemoval) -> String {
    if removal.tags.is_empty() {
        return format!("{:.12}", id.trim_start_matches("sha256:"));
    }
    Vec::from_iter(removal.tags.iter().map(String::as_str)).join(", ")
}

/// Leaves a deployer only its project's own names of the images. An image goes with its last name on each host.
fn keep_own_names(project: &str, images: &mut BTreeMap<String, HeldImage>, request: &mut RemovalRequest) {
    let is_own = |name: &String| Reference::parse(name).is_ok_and(|name| name.project() == Some(project));
    images.retain(|_, held| {
        held.image.tags.retain(is_own);
        held.image.digests.retain(is_own);
        held.holders.retain(|(_, tags)| tags.iter().any(is_own));
        !held.holders.is_empty()
    });

    let own_name = |name: &String| Some(Reference::parse(name).ok()?.in_project(project).ok()?.to_string());
    request.names = request.names.iter().filter_map(own_name).collect();
}

/// Spells the names as engines list them.
fn with_familiar_names(request: RemovalRequest) -> RemovalRequest {
    let uses = request.uses.into_iter().map(|used| ImageUse {
        name: familiar_name(&used.name),
        ..used
    });
    RemovalRequest {
        uses: BTreeSet::from_iter(uses),
        names: BTreeSet::from_iter(request.names.iter().map(|name| familiar_name(name))),
        all: request.all,
    }
}

impl Router {
    /// Handles `down --rmi` of a stack. Fails without quorum, since an image could then wrongly seem to have no owner.
    pub(crate) async fn remove_project_images(
        self: &Arc<Self>,
        project: &str,
        mut request: RemovalRequest,
        is_deployer: bool,
    ) -> Result<RemovalReport, ClusterError> {
        let mut report = RemovalReport::default();

        let mut images: BTreeMap<String, HeldImage> = BTreeMap::new();
        for (host, response) in self.query_hosts("/images/json", |_| true, RESPONSE_TIMEOUT).await {
            let Some(rows) = response
                .ok()
                .and_then(|response| response.json::<Vec<ImageSummary>>().ok())
            else {
                report.skipped_hosts.push(format!("{} does not answer", host.name));
                continue;
            };
            for row in rows {
                images.entry(row.id.clone()).or_default().add_holder(&host, row);
            }
        }

        if is_deployer {
            keep_own_names(project, &mut images, &mut request);
        }

        let built = images.values().filter_map(|held| built_for(project, &held.image));
        request.uses.extend(built);
        let request = with_familiar_names(request);

        let view = self.store.confirmed_services_view().await?;
        for held in images.values() {
            for name in chosen_names(project, &request, &held.image) {
                let user = self.check_unneeded(&view, &held.image.id).await.err();
                let reason = user.unwrap_or_else(|| "its name is from image:, so only --rmi all removes it".to_owned());
                report.images.push(ImageOutcome {
                    name,
                    reason: Some(reason),
                });
            }

            let Some(removal) = plan_removal(project, &request, &held.image) else {
                continue;
            };
            report.images.push(ImageOutcome {
                name: display_name(&held.image.id, &removal),
                reason: self.remove_unless_needed(&view, held, &removal).await.err(),
            });
        }
        Ok(report)
    }

    /// The error says what needs the image with this ID.
    async fn check_unneeded(&self, state: &State, id: &str) -> Result<(), String> {
        if let Some(service) = image_owner(state, id) {
            return Err(format!("service {service} needs it"));
        }
        if self.is_for_placed_container(id).await {
            return Err("a container uses it".to_owned());
        }
        Ok(())
    }

    /// The error says why the image stays. One that is needed also keeps its names, since others deploy it by them.
    async fn remove_unless_needed(
        &self,
        state: &State,
        held: &HeldImage,
        removal: &ImageRemoval,
    ) -> Result<(), String> {
        let id = &held.image.id;
        self.check_unneeded(state, id).await?;

        let mut errors = Vec::new();
        for (host, tags) in &held.holders {
            // An image goes with its last tag, or else later with the last image that was built on it.
            let mut references = Vec::from_iter(tags.intersection(&removal.tags));
            if tags.is_empty() && removal.deletes_image {
                references.push(id);
            }
            if let Err(error) = self.delete_references(host, &references).await {
                errors.push(format!("{error} (on {})", host.name));
            }
        }
        if errors.is_empty() {
            Ok(())
        } else {
            Err(errors.join("; "))
        }
    }

    async fn delete_references(&self, host: &KnownHost, references: &[&String]) -> Result<(), ClusterError> {
        for reference in references {
            let target = format!("/images/{}", url_encode(reference));
            let response = self
                .engines
                .send(&host.id, Method::DELETE, &target, None, LOCAL_TIMEOUT)
                .await?;
            // The host may have removed a superseded image by itself.
            if response.status != StatusCode::NOT_FOUND {
                response.error_for_status()?;
            }
        }
        Ok(())
    }
}
