//! Resolves the image of a deploy. Tasks copy it from a host, so the client's registry login is never stored.

use std::time::Duration;

use berth_scheduler::services::Service;
use berth_scheduler::{Image, State};
use http::{HeaderMap, Request};
use http_body_util::Full;

use crate::agent::images::familiar_name;
use crate::cluster::JoinedHost;
use crate::error::ClusterError;
use crate::transport::http::{send, url_encode};

const REGISTRY_AUTH_HEADER: &str = "x-registry-auth";
/// A longer pull fails the deploy. Generous, because images can be large.
const PULL_TIMEOUT: Duration = Duration::from_secs(3_600);

/// The image that `name` means now and a host that has it, after a pull if no host had it. `None` if that fails
/// and `service` already runs an image of this name.
pub(super) async fn resolve(
    joined: &JoinedHost,
    name: &str,
    service: Option<&Service>,
    headers: &HeaderMap,
) -> Result<Option<(Image, String)>, ClusterError> {
    let reference = without_pinned_tag(name);
    if let Some(found) = joined.router.resolve_image_and_host(&reference).await? {
        return Ok(Some(
            later_deployed(&joined.store.snapshot(), &found.0).unwrap_or(found),
        ));
    }
    let cause = match pull(joined, &reference, headers).await {
        Ok(()) => match joined.router.resolve_image_and_host(&reference).await? {
            Some(found) => return Ok(Some(found)),
            None => "it was removed after the pull".to_owned(),
        },
        Err(error) => error.to_string(),
    };
    if service.is_some_and(|service| service.current.spec["TaskTemplate"]["ContainerSpec"]["Image"] == name) {
        return Ok(None);
    }
    Err(ClusterError::NotFound(format!("No such image: {name}: {cause}")))
}

/// The deployed image that got the name of `found` last, if that was later. Hosts that copied an earlier build keep its
/// tag, which is the newest once the building host is gone.
fn later_deployed(state: &State, found: &Image) -> Option<(Image, String)> {
    let name = familiar_name(&found.name);
    let current = state
        .services
        .live()
        .filter_map(|service| state.services.revision(&service.current.revision));
    let revisions = current.filter(|revision| {
        let image = &revision.image;
        image.tagged > found.tagged
            && image.id != found.id
            && image.architecture == found.architecture
            && familiar_name(&image.name) == name
    });
    let latest = revisions.max_by_key(|revision| revision.image.tagged)?;
    Some((latest.image.clone(), latest.image_host.clone()))
}

/// Names the hosts that could not be asked whether their image of this name is newer.
pub(super) fn warnings(state: &State, image: &Image) -> Vec<String> {
    let name = familiar_name(&image.name);
    let hosts = state.status.iter().filter(|(host, status)| {
        let mut images = status.inventory.images.iter();
        !state.is_host_ready(host) && images.any(|(id, names)| *id != image.id && names.contains(&name))
    });
    hosts
        .map(|(host, _)| {
            format!(
                "host {} is down, and its different {name} is not deployed",
                state.host_name(host)
            )
        })
        .collect()
}

async fn pull(joined: &JoinedHost, reference: &str, headers: &HeaderMap) -> Result<(), ClusterError> {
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
    let engine = joined.engines.connect(&joined.identity.id).await?;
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
    use super::without_pinned_tag;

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
}
