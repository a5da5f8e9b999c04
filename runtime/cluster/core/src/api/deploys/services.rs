//! Checks the specs of an `up`, and finds out what their image names mean.

use std::collections::{BTreeMap, BTreeSet};
use std::sync::Arc;

use berth_cluster_model::State;
use berth_cluster_model::services::SpecImages;
use berth_cluster_model::services::https::password;
use berth_cluster_model::services::parse::ParsedSpec;
use berth_cluster_model::submit::ResolvedService;
use berth_wire::deploys::SubmittedService;
use berth_wire::message::Message;
use serde_json::Value;
use tokio::sync::Semaphore;
use tokio::task::JoinSet;

use super::in_context;
use super::limited::KeptImages;
use crate::api::https::check_certificate;
use crate::api::network::taken_port_warnings;
use crate::api::specs::{self, ImageResolver, SpecRequest, messages, new_service_id};
use crate::cluster::JoinedHost;
use crate::error::ClusterError;
use crate::identity::machine::now_nanos;
use crate::router::versions::Pull;

/// A lookup asks all hosts. Further services wait their turn.
const MAX_CONCURRENT_LOOKUPS: usize = 16;

/// The image names that may be pulled, each with its login if the client has sent one.
pub(super) type Pulls = BTreeMap<String, Option<String>>;

/// What the checks after the forecast need to know of a service.
pub(super) struct ServiceDetails {
    /// Whether the deploy creates it.
    pub(super) is_new: bool,
    /// The name of its image.
    pub(super) image: String,
    /// Whether a pull may give it other images.
    pub(super) lacks_images: bool,
    /// Its volumes, apart from those of single slots.
    pub(super) volumes: BTreeSet<String>,
    /// Those that count even if it is unchanged.
    pub(super) warnings: Vec<Message>,
}

/// What the services of one `up` share.
pub(super) struct ServiceResolver {
    joined: Arc<JoinedHost>,
    /// The state once the deploy has made its resources.
    preview: State,
    images: ImageResolver,
    pulls: Pulls,
    is_dry_run: bool,
    store_warnings: Vec<Message>,
}

impl ServiceResolver {
    pub(super) fn new(
        joined: &Arc<JoinedHost>,
        preview: State,
        images: ImageResolver,
        pulls: Pulls,
        is_dry_run: bool,
    ) -> Self {
        Self {
            joined: Arc::clone(joined),
            preview,
            images,
            pulls,
            is_dry_run,
            store_warnings: messages(joined.store.warnings(&joined.store.snapshot(), &joined.identity.id)),
        }
    }

    /// Takes the specs out of `services`. The results have their order, and so the error is that of the first.
    pub(super) async fn resolve_all(
        self,
        services: &mut [SubmittedService],
        mut kept_images: KeptImages,
    ) -> Result<Vec<(ResolvedService, ServiceDetails)>, ClusterError> {
        let resolver = Arc::new(self);
        let permits = Arc::new(Semaphore::new(MAX_CONCURRENT_LOOKUPS));

        let mut calls = JoinSet::new();
        for (index, service) in services.iter_mut().enumerate() {
            let resolver = Arc::clone(&resolver);
            let permits = Arc::clone(&permits);
            let object = format!("service {}", service.name);
            let spec = service.spec.take();
            let kept_images = kept_images.remove(&service.name);
            calls.spawn(async move {
                let _permit = permits.acquire().await;
                let result = resolver.resolve(spec, kept_images).await;
                (index, result.map_err(|error| in_context(&object, &error)))
            });
        }

        let mut results = calls.join_all().await;
        results.sort_by_key(|(index, _)| *index);
        results.into_iter().map(|(_, result)| result).collect()
    }

    async fn resolve(
        &self,
        spec: Value,
        kept_images: Option<SpecImages>,
    ) -> Result<(ResolvedService, ServiceDetails), ClusterError> {
        let Self { joined, preview, .. } = self;
        let mut request = SpecRequest::new(spec)?;
        request.kept_images = kept_images;
        let parsed = request.spec.prepare(preview, now_nanos())?.parsed;
        let stored = preview.services.named(&parsed.name).map(|service| &*service.value);
        let id = stored.map_or_else(new_service_id, |service| Ok(service.id.clone()))?;

        specs::check_binds(joined, &parsed).await?;
        specs::check_label_names(preview, &id, &parsed)?;
        check_certificate(joined, preview, &id, &parsed).await?;

        let login = self.pulls.get(&parsed.image);
        let pull = login.map_or(Pull::Never, |login| Pull::WithLogin(login.as_deref()));
        let images = request
            .resolve_images(&self.images, preview, stored, &parsed, pull)
            .await?;
        request.spec.images = images.resolved;

        let mut warnings = [images.warnings.clone(), request.ignored_log_options()].concat();
        if !self.is_dry_run {
            warnings.extend(messages(
                taken_port_warnings(joined, &id, &parsed.settings.ingress).await,
            ));
        }
        warnings.extend_from_slice(&self.store_warnings);

        let kept_password = password::deploy_warning(preview, &id, &parsed.spec);
        let details = ServiceDetails {
            is_new: stored.is_none(),
            volumes: named_volumes(&parsed),
            image: parsed.image.clone(),
            lacks_images: images.is_incomplete,
            warnings: images.warnings.into_iter().chain(kept_password).collect(),
        };
        let service = ResolvedService {
            id,
            spec: request.spec,
            parsed: Some(parsed),
            warnings,
        };
        Ok((service, details))
    }
}

fn named_volumes(parsed: &ParsedSpec) -> BTreeSet<String> {
    let mounts = parsed.task.template.container_spec.mounts.iter();
    let names = mounts.filter(|mount| mount.kind == "volume").map(|mount| &mount.source);
    names
        .filter(|name| !name.is_empty() && !name.contains("{{"))
        .cloned()
        .collect()
}
