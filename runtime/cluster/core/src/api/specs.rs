//! Takes a service's spec from a request to the form in which it is written, for Docker's routes and for deploys.

mod docker_data;
mod edits;
mod image;

use std::collections::BTreeMap;

use berth_cluster_model::State;
use berth_cluster_model::services::commands::only_scales;
use berth_cluster_model::services::parse::ParsedSpec;
use berth_cluster_model::services::{Service, SpecImages, StepSpec, swarm_id};
use berth_wire::docker::nullable;
use berth_wire::ids::ServiceId;
use berth_wire::labels::known;
use berth_wire::message::Message;
use serde::Deserialize;
use serde_json::Value;

pub(super) use self::docker_data::check_binds;
use self::edits::ImageField;
pub(super) use self::edits::add_image_id;
pub(super) use self::image::{ImageResolver, Images};
use crate::error::ClusterError;
use crate::identity::random_id;
use crate::router::versions::Pull;

/// The fields that are read from a spec as it was sent, before any defaults are filled in.
#[derive(Debug, Default, Deserialize)]
#[serde(rename_all = "PascalCase", default)]
struct SentSpec {
    #[serde(deserialize_with = "nullable")]
    task_template: SentTemplate,
}

#[derive(Debug, Default, Deserialize)]
#[serde(rename_all = "PascalCase", default)]
struct SentTemplate {
    runtime: Option<String>,
    #[serde(deserialize_with = "nullable")]
    log_driver: SentLogDriver,
}

#[derive(Debug, Default, Deserialize)]
#[serde(rename_all = "PascalCase", default)]
struct SentLogDriver {
    #[serde(deserialize_with = "nullable")]
    options: BTreeMap<String, Value>,
}

/// A spec as the client sent it.
#[derive(Debug)]
pub(super) struct SpecRequest {
    /// Its images are unknown until the caller sets them.
    pub(super) spec: StepSpec,
    /// What its image's name means, if the caller may not use what that means to everyone.
    pub(super) kept_images: Option<SpecImages>,
    log_options: BTreeMap<String, Value>,
    image_field: ImageField,
}

impl SpecRequest {
    /// Errors in the spec are left for [`StepSpec::prepare`].
    pub(super) fn new(spec: Value) -> Result<Self, ClusterError> {
        let sent = SentSpec::deserialize(&spec).unwrap_or_default().task_template;
        let spec = StepSpec {
            spec,
            images: SpecImages::unknown(),
            // `service scale` sends back the stored spec, with this default filled in. `stack deploy` does not, and
            // deploys a rebuilt tag or new secret even together with a new number of replicas.
            is_read_back: sent.runtime.as_deref() == Some("container"),
            revision_id: swarm_id(&random_id()?).to_owned(),
            ..StepSpec::default()
        };
        Ok(Self {
            spec,
            kept_images: None,
            log_options: sent.log_driver.options,
            image_field: ImageField::Unknown,
        })
    }

    /// Warns about the log options that engines accept without acting on them.
    pub(super) fn ignored_log_options(&self) -> Vec<Message> {
        let is_set = |name: &&str| {
            let value = self.log_options.get(*name).and_then(Value::as_str);
            !matches!(value, None | Some("false" | "0" | "blocking"))
        };
        let ignored = ["compress", "mode", "max-buffer-size"].into_iter().filter(is_set);
        messages(ignored.map(|name| format!("the log option {name} has no effect in Berth")))
    }

    /// Finds out what an edit of `service` has done with its image.
    pub(super) fn read_edit(&mut self, state: &State, service: &Service, is_docker_cli: bool) {
        if self.spec.is_read_back {
            self.image_field = edits::restore_image_name(state, service, &mut self.spec.spec, is_docker_cli);
        }
    }

    /// Finds out what the image names in the spec mean. `service` is the one that it updates in `state`.
    pub(super) async fn resolve_images(
        &self,
        resolver: &ImageResolver,
        state: &State,
        service: Option<&Service>,
        parsed: &ParsedSpec,
        pull: Pull<'_>,
    ) -> Result<Images, ClusterError> {
        let is_edit = self.spec.is_read_back;
        let kept = service.filter(|service| is_edit && self.image_field.keeps_image(state, service, parsed));
        let mut images = match kept {
            _ if self.kept_images.is_some() => Images {
                resolved: self.kept_images.clone().unwrap_or_default(),
                ..Images::default()
            },
            // Scaling asks no host.
            Some(service) if only_scales(state, service, parsed) => Images::default(),
            Some(service) => Images {
                warnings: resolver.warn_of_kept(service).await?,
                ..Images::default()
            },
            None => resolver.resolve(&parsed.image, service, pull).await?,
        };
        let keeps_mounted = is_edit || self.kept_images.is_some();
        resolver
            .add_mounted(&mut images, parsed, service, keeps_mounted, pull)
            .await?;

        // Port 0 means that the route names none, so the image must say.
        if parsed.settings.https.as_ref().is_some_and(|https| https.port == 0) {
            images.resolved.task_port = resolver.find_task_port(&images.resolved, service).await?;
        }
        Ok(images)
    }
}

pub(super) fn new_service_id() -> Result<ServiceId, ClusterError> {
    Ok(ServiceId::new(swarm_id(&random_id()?)))
}

/// Rejects an unknown `berth.` label, unless the service `id` has it already: scaling and restarting send it back.
pub(super) fn check_label_names(state: &State, id: &ServiceId, parsed: &ParsedSpec) -> Result<(), ClusterError> {
    let service = state.services.all.get(id).map(|service| &*service.value);
    let none = BTreeMap::new();
    let of_service = service.map_or(&none, |service| &service.current.spec.labels);
    let of_container = service.map_or(&none, |service| &service.container().labels);

    known::check_names(&parsed.spec.labels, of_service)
        .and_then(|()| known::check_names(&parsed.spec.task_template.container_spec.labels, of_container))
        .map_err(|unknown| ClusterError::bad_request(unknown.to_string()))
}

pub(super) fn messages(warnings: impl IntoIterator<Item = impl Into<Message>>) -> Vec<Message> {
    warnings.into_iter().map(Into::into).collect()
}
