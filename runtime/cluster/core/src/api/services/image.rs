//! Resolves the images of a deploy. Tasks copy them from a host, so the client's registry login is never stored.

use std::collections::BTreeSet;
use std::time::Duration;

use berth_cluster_model::report::stacks::silent_host_warnings;
use berth_cluster_model::services::Service;
use berth_cluster_model::services::commands::{Rebuild, image_sources, images_of, unrequested_rebuild};
use berth_cluster_model::services::parse::ParsedSpec;
use berth_cluster_model::{Image, State};
use berth_futures::boxed;
use berth_wire::https::{HTTPS_LABEL, PORT_LABEL};
use berth_wire::ids::HostId;
use berth_wire::message;
use berth_wire::message::{Fragment as _, Message};
use http::{HeaderMap, Request};
use http_body_util::Full;

use crate::agent::images::familiar_name;
use crate::cluster::JoinedHost;
use crate::error::ClusterError;
use crate::router::variants::{Origin, architecture_of, host_architectures};
use crate::transport::http::{send, url_encode};

const REGISTRY_AUTH_HEADER: &str = "x-registry-auth";
/// A longer pull fails the deploy. Generous, because images can be large.
const PULL_TIMEOUT: Duration = Duration::from_secs(3_600);

/// Whether an image that no host has is pulled.
#[derive(Debug, Clone, Copy)]
pub(super) enum Pull<'a> {
    Never,
    /// With the login in the client's headers, if it has sent one.
    WithLogin(&'a HeaderMap),
}

/// An image, and the host from which tasks copy it, if one is known.
type ImageOnHost = (Image, Option<HostId>);

/// What an image's name means now. Each image comes with a host that has it.
#[derive(Debug, Default)]
pub(super) struct Images {
    /// `None` keeps the service's current images.
    pub(super) main: Option<ImageOnHost>,
    /// Those for further architectures.
    pub(super) others: Vec<ImageOnHost>,
    /// The mounted ones, unless the service keeps them.
    pub(super) mounted: Vec<ImageOnHost>,
    pub(super) task_port: TaskPort,
    pub(super) warnings: Vec<Message>,
}

/// What the image says about the port of a route without `berth.https.port`.
#[derive(Debug, Default)]
pub(super) enum TaskPort {
    /// The spec names its port, or the image is not pulled yet.
    #[default]
    Unknown,
    /// The service keeps its image, and so its port.
    Kept(u16),
    /// The image exposes these, such as `80/tcp`.
    Among(Vec<String>),
}

/// Finds out which ports the deploy's image exposes, for a route that names no port. `service` is the one to update.
pub(super) async fn find_task_port(
    joined: &JoinedHost,
    images: &Images,
    service: Option<&Service>,
) -> Result<TaskPort, ClusterError> {
    let view = joined.store.snapshot();
    let routed = service.and_then(|service| service.current.settings.https.as_ref());
    let current = service.and_then(|service| view.services.revision(&service.current.revision));

    let (image, host) = match (&images.main, routed, current) {
        (None, Some(https), _) => return Ok(TaskPort::Kept(https.port)),
        (Some((image, host)), ..) if !image.id.is_empty() => (image, host),
        (None, None, Some(current)) => (&current.image, &current.image_host),
        (Some(_), ..) | (None, None, None) => return Ok(TaskPort::Unknown),
    };

    // Ask the image's source first, and then any other host that has it.
    let holders = view.hosts.keys().filter(|host| view.has_image(host, &image.id));
    for host in host.iter().chain(holders).filter(|host| view.is_host_ready(host)) {
        if let Ok(Some(found)) = joined.engines.for_host(host).image(&image.id).await {
            return Ok(TaskPort::Among(found.config.exposed_ports.keys().cloned().collect()));
        }
    }
    let message = format!(
        "{HTTPS_LABEL}: no host can say which ports {} exposes; set {PORT_LABEL}",
        image.name
    );
    Err(ClusterError::unavailable(message))
}

impl Images {
    /// Stands in for an image that is not pulled yet. It differs from every other, and runs on any host.
    pub(super) fn unknown() -> Self {
        Self {
            main: Some((Image::default(), None)),
            ..Self::default()
        }
    }

    /// Drops or announces a new image that an edit of the stored spec may not have asked for.
    pub(super) fn check_rebuild(&mut self, state: &State, service: &Service, parsed: &ParsedSpec) {
        let found: Vec<&Image> = self.main.iter().chain(&self.others).map(|(image, _)| image).collect();
        let outcome = match unrequested_rebuild(state, service, parsed, &found) {
            None => return,
            Some(Rebuild::Deployed) => "this update also deploys",
            Some(Rebuild::Skipped) => {
                self.main = None;
                "is not deployed: for that, deploy the files, or update the service with only --image"
            }
        };
        self.warnings
            .push(message!("{} now means another image, which {outcome}", parsed.image));
    }
}

/// Resolves `name`. If its pull fails and `service` already runs an image of this name, it keeps that one.
/// With a `pinned` ID, the name means that image, whichever has it by now.
pub(super) async fn resolve(
    joined: &JoinedHost,
    name: &str,
    pinned: Option<&str>,
    service: Option<&Service>,
    pull: Pull<'_>,
) -> Result<Images, ClusterError> {
    let (found, silent) = joined.router.resolve_on_all_hosts(&without_pinned_tag(name)).await?;
    let mut images = match pinned {
        Some(id) => {
            let main = find_pinned(joined, name, id, found, service).await?;
            with_other_architectures(joined, main, pull).await
        }
        None => find_or_pull(joined, name, found, service, pull).await?,
    };
    if let Some(service) = service {
        let warnings = silent_host_warnings(&joined.store.snapshot(), service, &silent);
        images.warnings.extend(super::messages(warnings));
    }
    // A digest means the same on every host.
    if !name.contains("sha256:") {
        let warn = |host| message!("host {host} has not responded: if it has a newer {name}, deploy again");
        images.warnings.extend(silent.into_iter().map(warn));
    }
    Ok(images)
}

/// The image with this ID, under `name`. `named` is the one that has the name now.
async fn find_pinned(
    joined: &JoinedHost,
    name: &str,
    id: &str,
    named: Option<(Image, HostId)>,
    service: Option<&Service>,
) -> Result<ImageOnHost, ClusterError> {
    if let Some((image, host)) = named {
        if image.id == id {
            return Ok((image, Some(host)));
        }
        if let Some(deployed) = later_deployed(&joined.store.snapshot(), &image).filter(|(later, _)| later.id == id) {
            return Ok(deployed);
        }
    }

    if let Some((image, host)) = joined.router.resolve_on_all_hosts(id).await?.0 {
        let name = without_pinned_tag(name);
        return Ok((Image { name, ..image }, Some(host)));
    }

    // The service may have it for an architecture whose hosts are down.
    let view = joined.store.snapshot();
    let current = service.and_then(|service| view.services.revision(&service.current.revision));
    let Some((image, host)) = current
        .into_iter()
        .flat_map(images_of)
        .find(|(image, _)| image.id == id)
    else {
        let message = format!("image {name}: no reachable host has {id:.19} any more, which this deploy has prepared");
        return Err(ClusterError::not_found(message));
    };
    Ok((image.clone(), host.cloned()))
}

/// Resolves the sources of image mounts. An edit of the stored spec keeps the images that the service has, and a plan
/// may name an image that the client has yet to upload.
pub(super) async fn resolve_mounted(
    joined: &JoinedHost,
    parsed: &ParsedSpec,
    service: Option<&Service>,
    is_edit: bool,
    pull: Pull<'_>,
) -> Result<Vec<ImageOnHost>, ClusterError> {
    let view = joined.store.snapshot();
    let mut images = Vec::new();
    let current = service.and_then(|service| view.services.revision(&service.current.revision));
    for source in image_sources(&parsed.task.template.container_spec.mounts) {
        let known = current.and_then(|current| current.mounted_id(source));
        if known.is_some_and(|id| is_edit || id == source) {
            continue;
        }
        match joined.router.resolve_mounted_image(source).await {
            Err(ClusterError::NotFound(_)) if known.is_some() || matches!(pull, Pull::Never) => {}
            found => {
                let (image, host) = found?;
                images.push((image, Some(host)));
            }
        }
    }
    Ok(images)
}

/// Resolves the image `name` for a deploy, with its variants for other architectures. `existing` is the image and a
/// host that has it, if any does. Otherwise it is pulled, if `pull` allows that. `service` is the one being updated.
async fn find_or_pull(
    joined: &JoinedHost,
    name: &str,
    existing: Option<(Image, HostId)>,
    service: Option<&Service>,
    pull: Pull<'_>,
) -> Result<Images, ClusterError> {
    let reference = without_pinned_tag(name);
    if let Some((image, host)) = existing {
        // A host may still have an earlier build under this tag, so prefer an image that was deployed later.
        let main = later_deployed(&joined.store.snapshot(), &image).unwrap_or((image, Some(host)));
        let main = later_build(joined, &main).await.unwrap_or(main);
        return Ok(with_other_architectures(joined, main, pull).await);
    }

    let Pull::WithLogin(headers) = pull else {
        return Ok(Images::unknown());
    };
    let pull_error = match pull_on(joined, &joined.identity.id, &reference, headers).await {
        Ok(()) => match joined.router.resolve_on_all_hosts(&reference).await?.0 {
            Some((image, host)) => return Ok(with_other_architectures(joined, (image, Some(host)), pull).await),
            None => "it was removed after the pull".into(),
        },
        Err(error) => error.to_message(),
    };

    // The pull has failed. A service that already runs an image of this name keeps it, which is what an empty `Images`
    // means.
    if service.is_some_and(|service| service.container().image == name) {
        return Ok(Images::default());
    }
    Err(ClusterError::NotFound(message!(
        "No such image: {name}: {}",
        pull_error
    )))
}

/// Adds the variant of `main` for each further architecture of the hosts.
async fn with_other_architectures(joined: &JoinedHost, main: ImageOnHost, pull: Pull<'_>) -> Images {
    let view = joined.store.snapshot();
    let mut warnings = warnings(&view, &main.0);

    let mut others = Vec::new();
    for architecture in other_architectures(&view, &main.0) {
        others.extend(boxed(find_variant(joined, &main, architecture, pull, &mut warnings)).await);
    }
    Images {
        main: Some(main),
        others,
        warnings,
        ..Images::default()
    }
}

/// The newest image that has the name of `main` for `architecture`, unless it is built from other inputs.
async fn find_variant(
    joined: &JoinedHost,
    (main, holder): &ImageOnHost,
    architecture: &str,
    pull: Pull<'_>,
    warnings: &mut Vec<Message>,
) -> Option<ImageOnHost> {
    let name = &main.name;
    let origin = joined.router.origin_of(main, holder.as_ref()).await;
    let mut found = joined.router.find_image_for(name, architecture).await;
    if let Pull::WithLogin(headers) = pull
        && needs_pull(main, found.as_ref().map(|(other, _)| other))
    {
        match pull_for(joined, name, &origin, architecture, headers).await {
            Ok(pulled) => found = Some(pulled),
            Err(error) => warnings.push(message!("cannot pull {name} for {architecture}: {}", error)),
        }
    }

    let (other, host) = found?;
    let (other, host) = later_deployed(&joined.store.snapshot(), &other).unwrap_or((other, Some(host)));
    let other_origin = joined.router.origin_of(&other, host.as_ref()).await;
    if !origin.pairs_with(&other_origin) {
        warnings.push(message!(
            "{name} for {architecture} is from other files or build settings, so those hosts get no task: deploy \
             through one of them too"
        ));
        return None;
    }

    // A plan has not tried the pull that may make them equal.
    if matches!(pull, Pull::WithLogin(_)) && origin.has_other_digests_than(&other_origin) {
        warnings.push(message!(
            "{name} has different digests for {} and {architecture}, which may be two versions: pull it, and deploy \
             again",
            main.architecture
        ));
    }
    Some((other, host))
}

/// The image of another architecture that got the name after `main` did, and does not pair with it. Only one of them
/// can be deployed, and a name means its last build.
async fn later_build(joined: &JoinedHost, (main, holder): &ImageOnHost) -> Option<ImageOnHost> {
    let view = joined.store.snapshot();
    let mut builds = Vec::new();
    for architecture in other_architectures(&view, main) {
        let found = joined.router.find_image_for(&main.name, architecture).await;
        let Some((other, host)) = found.filter(|(other, _)| other.tagged > main.tagged) else {
            continue;
        };
        let origin = joined.router.origin_of(main, holder.as_ref()).await;
        if !origin.pairs_with(&joined.router.origin_of(&other, Some(&host)).await) {
            builds.push((other, Some(host)));
        }
    }
    builds.into_iter().max_by_key(|(image, _)| image.tagged)
}

/// The architectures besides that of `main` for which a revision can have an image.
fn other_architectures<'a>(state: &'a State, main: &Image) -> BTreeSet<&'a str> {
    let mut all = host_architectures(state);
    let has_no_variants = main.name == main.id || main.architecture.is_empty();
    if all.len() < 2 || has_no_variants {
        return BTreeSet::new();
    }
    all.remove(main.architecture.as_str());
    all
}

/// Whether `main` is from a registry, and another architecture has no image or one of an earlier pull. A local build
/// is never replaced.
fn needs_pull(main: &Image, other: Option<&Image>) -> bool {
    let is_outdated =
        |other: &Image| !other.digest.is_empty() && other.digest != main.digest && other.tagged < main.tagged;
    !main.digest.is_empty() && other.is_none_or(is_outdated)
}

/// Pulls on a host of that architecture, so that the name means the right image there. The tag may have moved since
/// the main image was pulled, so the digests of its `origin` are tried first.
async fn pull_for(
    joined: &JoinedHost,
    reference: &str,
    origin: &Origin,
    architecture: &str,
    headers: &HeaderMap,
) -> Result<(Image, HostId), ClusterError> {
    let view = joined.store.snapshot();
    let host = view
        .hosts
        .keys()
        .find(|host| view.is_host_ready(host) && architecture_of(&view, host) == Some(architecture))
        .ok_or_else(|| ClusterError::unavailable("no host of that architecture is ready"))?;

    let engine = joined.engines.for_host(host);
    let mut same_version = None;
    for digest in origin.digests_for_tag(reference) {
        // The registry may have dropped the digest, and that of a single manifest gives the main image again.
        if pull_on(joined, host, digest, headers).await.is_ok()
            && let Some(pulled) = engine.image(digest).await?
            && pulled.architecture == architecture
        {
            same_version = Some(pulled.id);
            break;
        }
    }
    match same_version {
        Some(id) => engine.tag(&id, reference).await?,
        None => pull_on(joined, host, reference, headers).await?,
    }

    let pulled = joined.router.find_image_for(reference, architecture).await;
    pulled.ok_or_else(|| ClusterError::not_found("the registry has no such image"))
}

/// The deployed image that got the name of `found` last, if that was later. Hosts that copied an earlier build keep its
/// tag, which is the newest once the building host is gone.
fn later_deployed(state: &State, found: &Image) -> Option<ImageOnHost> {
    let name = familiar_name(&found.name);
    let current = state
        .services
        .live()
        .filter_map(|service| state.services.revision(&service.current.revision));
    let later = current.flat_map(images_of).filter(|(image, _)| {
        image.tagged > found.tagged
            && image.id != found.id
            && image.architecture == found.architecture
            && familiar_name(&image.name) == name
    });
    let (image, host) = later.max_by_key(|(image, _)| image.tagged)?;
    Some((image.clone(), host.cloned()))
}

/// Names the hosts that could not be asked whether their image of this name is newer.
fn warnings(state: &State, image: &Image) -> Vec<Message> {
    let name = familiar_name(&image.name);
    let hosts = state.status.iter().filter(|(host, status)| {
        let mut images = status.inventory.images.iter();
        !state.is_host_ready(host) && images.any(|(id, names)| *id != image.id && names.contains(&name))
    });
    hosts
        .map(|(host, _)| {
            message!(
                "host {} is down, and its different {name} is not deployed",
                state.host_name(host)
            )
        })
        .collect()
}

async fn pull_on(joined: &JoinedHost, host: &HostId, reference: &str, headers: &HeaderMap) -> Result<(), ClusterError> {
    // Without a tag, the engine would pull all tags.
    let mut request = Request::post(format!(
        "/images/create?fromImage={}",
        url_encode(&familiar_name(reference))
    ));
    if let Some(login) = headers.get(REGISTRY_AUTH_HEADER) {
        request = request.header(REGISTRY_AUTH_HEADER, login);
    }
    let request = request
        .body(Full::default())
        .map_err(|error| ClusterError::internal("pulling it", &error))?;
    let engine = joined.engines.connect(host).await?;
    let response = send(engine, request, PULL_TIMEOUT).await;
    response
        .map_err(|error| ClusterError::internal("pulling it", &error))?
        .check_progress_stream()
}

/// Turns the `NAME:TAG@DIGEST` of Docker's client into `NAME@DIGEST`, by which engines know the image.
fn without_pinned_tag(name: &str) -> String {
    if let Some((tagged, digest)) = name.split_once('@')
        && let Some((repository, tag)) = tagged.rsplit_once(':')
        && !tag.contains('/')
    {
        return format!("{repository}@{digest}");
    }
    name.to_owned()
}

#[cfg(test)]
mod tests {
    use super::{Image, needs_pull, without_pinned_tag};

    #[test]
    fn a_digest_replaces_the_tag() {
        for (name, wanted) in [
            ("app:1", "app:1"),
            ("app:1@sha256:ab", "app@sha256:ab"),
            ("registry:5000/app@sha256:ab", "registry:5000/app@sha256:ab"),
            ("registry:5000/app:1@sha256:ab", "registry:5000/app@sha256:ab"),
        ] {
            assert_eq!(without_pinned_tag(name), wanted);
        }
    }

    #[test]
    fn another_architecture_is_pulled_if_it_is_missing_or_outdated() {
        let image = |digest: &str, tagged: i64| Image {
            digest: digest.to_owned(),
            tagged: Some(tagged),
            ..Image::default()
        };
        assert!(needs_pull(&image("a", 2), None) && !needs_pull(&image("", 2), None));
        for (digest, tagged, expected) in [("b", 1, true), ("b", 3, false), ("a", 1, false), ("", 1, false)] {
            let other = image(digest, tagged);
            assert_eq!(needs_pull(&image("a", 2), Some(&other)), expected, "{other:?}");
        }
    }
}
