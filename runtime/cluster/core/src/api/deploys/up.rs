//! Submits an `up`. It is checked as a whole, on a preview of the state, before anything is stored.

use std::collections::BTreeSet;
use std::sync::Arc;

use berth_cluster_model::services::commands::MAX_SERVICES;
use berth_cluster_model::services::deploys::order;
use berth_cluster_model::submit::{self, CheckedUp, ResolvedUp};
use berth_cluster_model::{State, version};
use berth_futures::spawn_blocking;
use berth_wire::deploys::{Submitted, SubmittedService, Up};
use berth_wire::forecast::Forecast;
use berth_wire::maps::CollectMap as _;
use berth_wire::message::Message;

use super::commit::{Attempt, Submitter};
use super::resources;
use super::services::{Pulls, ServiceDetails, ServiceResolver};
use super::volumes::{self, NeededVolume};
use crate::api::forecast::{aborted, critical_hosts, with_unsaved};
use crate::api::specs::ImageResolver;
use crate::error::ClusterError;

/// An `up` with its forecast.
struct Checked {
    up: CheckedUp,
    /// In the order of the submitted services.
    details: Vec<ServiceDetails>,
}

pub(super) async fn submit(submitter: &Submitter, state: &State, up: &Up) -> Result<Attempt, ClusterError> {
    if up.services.len() > MAX_SERVICES {
        return Err(ClusterError::bad_request(format!(
            "a cluster has at most {MAX_SERVICES} services"
        )));
    }

    let mut up = up.clone();
    submitter.admit_up(state, &mut up).await?;
    let up = &up;

    if resources::await_free_subnets(&submitter.joined, state, up).await {
        return Ok(Attempt::Outdated);
    }

    // A pull can take minutes, so it follows all other checks, and is only for the services that get a spec.
    let mut checked = check(submitter, state, up, Pulls::new()).await?;
    if checked.up.is_possible() {
        let written = checked.written_services(state, up);
        volumes::check(
            &submitter.joined,
            &submitter.request.project,
            &needed_volumes(&written, &checked.up.forecast),
        )
        .await?;

        let pulls = needed_pulls(&written, up);
        if !submitter.request.is_dry_run && !pulls.is_empty() {
            checked = check(submitter, state, up, pulls).await?;
        }
    }

    let submitted = checked.response(state);
    if !checked.up.is_possible() {
        return Ok(Attempt::Done(Box::new(submitted)));
    }
    submitter
        .commit(&|state| checked.up.draft(state).map(Some), submitted)
        .await
}

/// Resolves all that the files refer to, and simulates the deploy.
async fn check(submitter: &Submitter, state: &State, up: &Up, pulls: Pulls) -> Result<Checked, ClusterError> {
    let Submitter { joined, request, .. } = submitter;
    let resources = resources::resolve(joined, state, request, up).await?;
    let preview = submit::preview(state, request, up, &resources)?;

    let mut up = up.clone();
    let kept_images = submitter.admit_services([state, &preview], &resources, &mut up).await?;

    let images = order::agreed_images(state, request.ticket.as_ref(), &up.images);
    let pinned = images.iter().map(|(name, image)| (name.clone(), image.id.clone()));
    let image_resolver = ImageResolver::new(Arc::clone(joined), pinned.collect_map());
    let resolver = ServiceResolver::new(joined, preview, image_resolver, pulls, request.is_dry_run);

    let (services, critical) = tokio::join!(
        resolver.resolve_all(&mut up.services, kept_images),
        critical_hosts(joined)
    );
    let (services, details) = services?.into_iter().unzip();
    let resolved = ResolvedUp {
        up,
        images,
        resources,
        services,
    };

    // The simulation is too long for the async threads.
    let (state, request) = (state.clone(), request.clone());
    let simulated = spawn_blocking(move || submit::check(&state, &request, resolved, &critical)).await;
    let up = simulated.map_err(|error| aborted(&error))??;
    Ok(Checked { up, details })
}

/// A service that gets a spec, or another attempt.
type WrittenService<'a> = (&'a SubmittedService, &'a ServiceDetails);

impl Checked {
    fn written_services<'a>(&'a self, state: &State, up: &'a Up) -> Vec<WrittenService<'a>> {
        let names = self.up.written_services(state);
        let services = up.services.iter().zip(&self.details);
        services
            .filter(|(service, _)| names.contains(service.name.as_str()))
            .collect()
    }

    fn response(&self, state: &State) -> Submitted {
        let mut forecast = self.up.forecast.clone();
        let mut warnings = Vec::from_iter(self.details.iter().map(|details| details.warnings.clone()));
        if let (Err(error), Some(first)) = (version::check_deploy(state), warnings.first_mut()) {
            first.push(Message::from(error.cause()));
        }

        let Forecast { changes, remedies, .. } = &mut forecast;
        for (change, warnings) in changes.iter_mut().zip(warnings) {
            let texts = warnings.into_iter().map(|warning| remedies.record_and_render(warning));
            change.warnings = texts.collect();
        }

        Submitted {
            forecast: with_unsaved(forecast, self.up.unsaved.clone()),
            verdict: self.up.verdict.clone(),
            new_networks: self.up.new_networks.clone(),
            files: self.up.files.clone(),
            ..Submitted::default()
        }
    }
}

fn needed_volumes(written: &[WrittenService<'_>], forecast: &Forecast) -> Vec<NeededVolume> {
    // A schedule is deployed without a host, since its next run may find one.
    let hindered = forecast.services.iter().filter(|planned| !planned.obstacles.is_empty());
    let hindered = BTreeSet::from_iter(hindered.map(|planned| &planned.name));

    let mut volumes = Vec::new();
    for (service, details) in written {
        if !details.is_new && hindered.contains(&service.name) {
            continue;
        }
        volumes.extend(details.volumes.iter().map(|name| NeededVolume {
            service: service.name.clone(),
            name: name.clone(),
            is_external: service.external_volumes.contains(name),
        }));
    }
    volumes
}

fn needed_pulls(written: &[WrittenService<'_>], up: &Up) -> Pulls {
    let lacking = written.iter().filter(|(_, details)| details.lacks_images);
    let names = lacking.map(|(_, details)| &details.image);
    names
        .map(|name| (name.clone(), up.logins.get(name).cloned()))
        .collect_map()
}
