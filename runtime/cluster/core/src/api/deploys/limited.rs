//! Gathers what the hosts must say for the check of a deployer's `up` or rollback.

use std::collections::BTreeMap;

use berth_cluster_model::State;
use berth_cluster_model::deployers::{Deployer, Refusal, has_new_volumes};
use berth_cluster_model::services::SpecImages;
use berth_cluster_model::submit::Resources;
use berth_wire::deploys::Up;
use berth_wire::docker::VolumeResource;
use berth_wire::releases::RollbackPlan;

use super::commit::Submitter;
use super::in_context;
use crate::error::ClusterError;

/// What the image of each service means whose name is none of its project's own, by the service's name.
pub(super) type KeptImages = BTreeMap<String, SpecImages>;

/// Each check passes at once for anyone but a deployer.
impl Submitter {
    fn deployer<'a>(&'a self, state: &'a State, volumes: &'a [VolumeResource]) -> Option<Deployer<'a>> {
        let deployer = self.limit.deployer(state, &self.request.project)?;
        Some(Deployer { volumes, ..deployer })
    }

    /// Checks all of an `up` but its specs, before anything of it is resolved.
    pub(super) async fn admit_up(&self, state: &State, up: &mut Up) -> Result<(), ClusterError> {
        let Some(deployer) = self.deployer(state, &[]) else {
            return Ok(());
        };
        deployer.admit_up(up)?;

        for (name, image) in &up.images {
            if !self
                .joined
                .router
                .is_image_of(&deployer.scope.projects, &image.id)
                .await
            {
                return Err(Refusal::other_image("its ID", &image.id)
                    .of(&format!("image {name}"))
                    .into());
            }
        }
        Ok(())
    }

    /// Checks the specs of an `up`, and replaces them with those to write. `preview` has its `resources`.
    pub(super) async fn admit_services(
        &self,
        [state, preview]: [&State; 2],
        resources: &Resources,
        up: &mut Up,
    ) -> Result<KeptImages, ClusterError> {
        let mut kept = KeptImages::new();
        let Some(before) = self.deployer(state, &[]) else {
            return Ok(kept);
        };
        let mut files = resources.files.iter();
        files.try_for_each(|resolved| before.check_file_version(&resolved.file))?;

        let mut volumes = Vec::new();
        if has_new_volumes(state, before.project, up) {
            volumes = self.joined.router.volumes_of_all_hosts(None).await;
        }
        let deployer = Deployer {
            state: preview,
            volumes: &volumes,
            ..before
        };

        for service in &mut up.services {
            let object = format!("service {}", service.name);
            let spec = service.spec.take();
            let admitted = deployer.admit_service(&service.name, spec, service.is_forced, self.request.now);
            let admitted = admitted.map_err(|error| in_context(&object, &error.into()))?;

            // The client uploads its copies only after a dry run has passed.
            for id in admitted.mounted_ids.iter().filter(|_| !self.request.is_dry_run) {
                if !self.joined.router.is_image_of(&deployer.scope.projects, id).await {
                    return Err(Refusal::other_image("volumes", id).of(&object).into());
                }
            }
            service.spec = admitted.spec;
            kept.extend(admitted.images.map(|images| (service.name.clone(), images)));
        }
        Ok(kept)
    }

    pub(super) async fn admit_rollback(
        &self,
        state: &State,
        release: u64,
        plan: &RollbackPlan,
    ) -> Result<(), ClusterError> {
        if self.limit.0.is_none() {
            return Ok(());
        }
        let volumes = self.joined.router.volumes_of_all_hosts(None).await;
        let mut deployer = self.deployer(state, &volumes).into_iter();
        Ok(deployer.try_for_each(|deployer| deployer.check_rollback(release, plan))?)
    }
}
