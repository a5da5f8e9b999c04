//! Turns the containers that a deploy would create into the scheduler's requests, without submitting them.

use std::collections::BTreeMap;
use std::sync::Arc;

use berth_cluster_model::report::forecast::plain::NewContainer;
use berth_cluster_model::{ContainerStatus, Image, RunState};
use berth_futures::boxed;
use berth_wire::docker::CreateRequest;
use berth_wire::forecast::PlainDeploy;
use berth_wire::ids::ContainerId;

use super::Router;
use super::pins::planned_id;
use super::request::parse_create_request;
use crate::error::ClusterError;
use crate::transport::http::from_value;

impl Router {
    /// For a forecast, builds the scheduler's request for each container that a deploy would create, with the checks
    /// and host restrictions of `docker create`, and the status that it would have once it runs. It creates nothing.
    pub(crate) async fn read_planned(
        self: &Arc<Self>,
        deploy: &PlainDeploy,
    ) -> Result<Vec<NewContainer>, ClusterError> {
        let mut containers = Vec::new();
        let mut images_by_name = BTreeMap::<String, Image>::new();
        for (position, planned) in deploy.containers.iter().enumerate() {
            let name = &planned.name;
            let parsed = match from_value::<CreateRequest>(&planned.request) {
                Ok(parsed) if planned.request.is_object() => parsed,
                Ok(_) | Err(_) => return Err(ClusterError::bad_request(format!("container {name}: invalid request"))),
            };
            let mut request = parse_create_request(planned.request.clone(), &parsed, name)?;

            // Skip the check if the deploy replaces or removes a container, which may still have the name.
            let may_free_name = planned.replaces.is_some() || !deploy.removed.is_empty();
            if !may_free_name {
                self.check_name(name, None).await?;
            }
            self.pin_to_dependency_hosts(&mut request, &parsed, Some(deploy))
                .await?;
            // `asked` is the host that has received the client's request.
            request.asked = Some(self.identity.id.clone());

            let image_name = &parsed.config.image;
            request.image = match images_by_name.get(image_name) {
                Some(known) => known.clone(),
                None => match self.resolve_image_and_host(image_name).await? {
                    Some((image, _)) => image,
                    // The deploy may be yet to build or pull it.
                    None => Image::default(),
                },
            };
            images_by_name.insert(image_name.clone(), request.image.clone());
            if let Some((variant, _)) = boxed(self.variant_for_placement(&request, &parsed, None)).await {
                request.image = variant;
            }

            let status = ContainerStatus {
                name: name.clone(),
                run_state: RunState::Running,
                restarts: !matches!(parsed.host_config.restart_policy.name.as_str(), "" | "no"),
                requirements: request.requirements.clone(),
                ..ContainerStatus::default()
            };
            containers.push(NewContainer {
                id: planned_id(position),
                request,
                status,
                replaces: planned.replaces.as_deref().map(ContainerId::new),
            });
        }
        Ok(containers)
    }
}
