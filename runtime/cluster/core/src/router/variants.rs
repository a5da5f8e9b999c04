//! The variants of an image: what its name means for the other architectures of a cluster's hosts.

use std::collections::BTreeSet;
use std::sync::Arc;

use berth_cluster_model::services::commands::images_of;
use berth_cluster_model::{Image, Request, ResourceLocation, State, meets_constraints};
use berth_wire::docker::CreateRequest;
use berth_wire::ids::HostId;
use berth_wire::labels::{COMPOSE_BUILD_LABEL, COMPOSE_PROJECT_LABEL};
use berth_wire::reference::Reference;

use super::images::{inspected_image, resolved_image};
use super::{RESPONSE_TIMEOUT, Router};
use crate::error::ClusterError;
use crate::transport::http::image_path;

/// What the cluster has of an image that a build names.
#[derive(Debug, Clone, PartialEq, Eq)]
pub enum BaseImage {
    /// The image is on this host now.
    Here {
        /// The image's ID.
        id: String,
    },
    /// Other hosts have it from a registry, but only for another architecture. The image was not copied.
    Foreign {
        /// The image's ID.
        id: String,
    },
}

/// Where an image comes from, as far as the ready hosts know.
#[derive(Debug, Default)]
pub(crate) struct Origin {
    /// Each `REPOSITORY@DIGEST` under which it was pulled or pushed.
    digests: BTreeSet<String>,
    /// The digest of its inputs, if Compose has built it.
    inputs: Option<String>,
}

impl Origin {
    /// Whether two images of one name may stand for each other. Only Compose's builds can prove that they do not.
    pub(crate) fn pairs_with(&self, other: &Self) -> bool {
        self.inputs == other.inputs || !self.digests.is_disjoint(&other.digests)
    }

    /// Whether both are from a registry, but not from one index.
    pub(crate) fn has_other_digests_than(&self, other: &Self) -> bool {
        !self.digests.is_empty() && !other.digests.is_empty() && self.digests.is_disjoint(&other.digests)
    }

    /// The digests that can be pulled in place of the tag `name`. The client's login is for no other repository.
    pub(crate) fn digests_for_tag(&self, name: &str) -> Vec<&str> {
        if name.contains('@') {
            return Vec::new();
        }
        let repository = |text: &str| Reference::parse(text).ok().map(|reference| reference.name());
        let digests = self.digests.iter().map(String::as_str);
        digests
            .filter(|digest| repository(digest) == repository(name))
            .collect()
    }
}

pub(crate) fn architecture_of<'a>(state: &'a State, host: &HostId) -> Option<&'a str> {
    state.hosts.get(host)?.facts.get("architecture").map(String::as_str)
}

/// The architectures of the cluster's hosts.
pub(crate) fn host_architectures(state: &State) -> BTreeSet<&str> {
    let hosts = state.hosts.keys();
    hosts.filter_map(|host| architecture_of(state, host)).collect()
}

/// The architectures of those `hosts` that the pins allow; none if one of these hosts can run `image`.
fn needed_architectures<'a>(
    image: &Image,
    pins: &[ResourceLocation],
    hosts: &[(&HostId, &'a str)],
) -> BTreeSet<&'a str> {
    // A pin without hosts is for something that does not exist yet.
    let allows =
        |pin: &ResourceLocation, host: &HostId| pin.is_soft || pin.hosts.is_empty() || pin.hosts.contains(host);
    let allowed = hosts
        .iter()
        .filter(|(host, _)| pins.iter().all(|pin| allows(pin, host)));
    let architectures: BTreeSet<&str> = allowed.map(|(_, architecture)| *architecture).collect();

    if image.architecture.is_empty() || architectures.contains(image.architecture.as_str()) {
        return BTreeSet::new();
    }
    architectures
}

/// The image that a service of `project` runs on `architecture` in place of the one with this ID, which is how
/// `compose run --no-build` names it. The host is one that had the image.
fn released_variant(state: &State, project: &str, id: &str, architecture: &str) -> Option<(Image, HostId)> {
    let services = state.services.live();
    let deployments = services
        .filter(|service| service.compose_project() == Some(project))
        .flat_map(|service| service.kept_deployments());
    let (variant, host) = deployments
        .filter_map(|deployment| state.services.revision(&deployment.revision))
        .filter(|revision| images_of(revision).any(|(image, _)| image.id == id))
        .find_map(|revision| revision.image_for(Some(architecture)))?;

    // The name may mean a later build by now, so the container must not give it to this one.
    let unnamed = Image {
        name: variant.id.clone(),
        ..variant.clone()
    };
    Some((unnamed, host?.clone()))
}

impl Router {
    /// The most recently tagged image with this name and architecture, and a ready host that has it.
    pub(crate) async fn find_image_for(self: &Arc<Self>, name: &str, architecture: &str) -> Option<(Image, HostId)> {
        let view = self.store.snapshot();
        let target = image_path(name, "json");
        let responses = self
            .query_hosts(&target, |host| view.is_host_ready(host), RESPONSE_TIMEOUT)
            .await;
        let images = responses.into_iter().filter_map(|(host, response)| {
            let image = Image {
                name: name.to_owned(),
                ..resolved_image(name, inspected_image(response)?)
            };
            (image.architecture == architecture).then(|| (image, host.id.clone()))
        });
        images.max_by_key(|(image, _)| image.tagged)
    }

    /// Asks all hosts that have `image`, since a copy has no digests. `holder` may not have reported it yet.
    pub(crate) async fn origin_of(self: &Arc<Self>, image: &Image, holder: Option<&HostId>) -> Origin {
        let view = self.store.snapshot();
        let has_image =
            |host: &HostId| view.is_host_ready(host) && (holder == Some(host) || view.has_image(host, &image.id));
        let target = image_path(&image.id, "json");
        let responses = self.query_hosts(&target, has_image, RESPONSE_TIMEOUT).await;

        let mut origin = Origin::default();
        if !image.digest.is_empty() {
            origin.digests.insert(image.digest.clone());
        }
        for found in responses
            .into_iter()
            .filter_map(|(_, response)| inspected_image(response))
        {
            origin.inputs = found.config.labels.get(COMPOSE_BUILD_LABEL).cloned();
            origin.digests.extend(found.repo_digests);
        }
        origin
    }

    /// A variant of the request's image, if its pins and constraints leave only hosts that cannot run that image.
    /// `holder` has the request's image, and the returned host has the variant.
    pub(super) async fn variant_for_placement(
        self: &Arc<Self>,
        request: &Request,
        parsed: &CreateRequest,
        holder: Option<&HostId>,
    ) -> Option<(Image, HostId)> {
        let view = self.store.snapshot();
        if host_architectures(&view).len() < 2 {
            return None;
        }

        let hosts = view.hosts.keys().filter(|host| meets_constraints(&view, host, request));
        let hosts = Vec::from_iter(hosts.filter_map(|host| Some((host, architecture_of(&view, host)?))));
        let image = &request.image;
        let needed = needed_architectures(image, &request.pins, &hosts);

        if image.name == image.id {
            let project = parsed.config.labels.get(COMPOSE_PROJECT_LABEL)?;
            let mut architectures = needed.into_iter();
            return architectures.find_map(|architecture| released_variant(&view, project, &image.id, architecture));
        }

        for architecture in needed {
            let Some((variant, host)) = self.find_image_for(&image.name, architecture).await else {
                continue;
            };
            let origin = self.origin_of(image, holder).await;
            if origin.pairs_with(&self.origin_of(&variant, Some(&host)).await) {
                return Some((variant, host));
            }
        }
        None
    }

    /// Whether the registry of its name is where `image` is from. Otherwise a pull would give that name to a stranger's
    /// image, as it would to one that the user has put on this host.
    async fn may_pull_instead(self: &Arc<Self>, image: &Image, holder: &HostId) -> bool {
        if *holder == self.identity.id {
            return false;
        }
        let origin = self.origin_of(image, Some(holder)).await;
        image.name.contains('@') || !origin.digests_for_tag(&image.name).is_empty()
    }

    /// See [`crate::Cluster::fetch_image`].
    pub(crate) async fn fetch_image(self: &Arc<Self>, name: &str) -> Result<Option<BaseImage>, ClusterError> {
        let Some((mut image, mut host)) = self.resolve_image_and_host(name).await? else {
            return Ok(None);
        };

        let view = self.store.snapshot();
        let own = architecture_of(&view, &self.identity.id);
        if let Some(own) = own.filter(|own| may_have_variant(&image, own, &host_architectures(&view))) {
            match self.find_image_for(name, own).await {
                Some(variant) => (image, host) = variant,
                None if self.may_pull_instead(&image, &host).await => {
                    return Ok(Some(BaseImage::Foreign { id: image.id }));
                }
                None => {}
            }
        }

        if self.engines.local().image(&image.id).await?.is_none() {
            self.engines.local().copy_image(&host, &image.id).await?;
        }
        Ok(Some(BaseImage::Here { id: image.id }))
    }
}

/// Whether the name of `image` may mean a better one for a build on `own`. Where all hosts have one architecture, an
/// image of another is there on purpose.
fn may_have_variant(image: &Image, own: &str, all: &BTreeSet<&str>) -> bool {
    let fits = image.architecture.is_empty() || image.architecture == own;
    !fits && image.name != image.id && all.len() > 1
}

#[cfg(test)]
mod tests {
    use berth_cluster_model::LocalResource;

    use super::*;

    /// Words with `@` are digests, and another is the digest of a build's inputs.
    fn origin(text: &str) -> Origin {
        let words = || text.split_whitespace().map(str::to_owned);
        Origin {
            digests: words().filter(|word| word.contains('@')).collect(),
            inputs: words().find(|word| !word.contains('@')),
        }
    }

    fn image(name: &str, architecture: &str) -> Image {
        Image {
            id: "id".to_owned(),
            name: name.to_owned(),
            architecture: architecture.to_owned(),
            ..Image::default()
        }
    }

    #[test]
    fn builds_pair_by_their_inputs_and_pulls_are_compared_by_their_digests() {
        for (one, other, pairs, digests_differ) in [
            ("", "", true, false),
            ("new", "new", true, false),
            ("new", "old", false, false),
            ("new", "", false, false),
            ("db@1", "old", false, false),
            ("db@1", "", true, false),
            ("db@1", "db@2", true, true),
            ("db@1 db@2", "db@2", true, false),
            ("db@1 for-amd64", "db@1 for-arm64", true, false),
        ] {
            for (one, other) in [(origin(one), origin(other)), (origin(other), origin(one))] {
                let outcome = (one.pairs_with(&other), one.has_other_digests_than(&other));
                assert_eq!(outcome, (pairs, digests_differ), "{one:?} {other:?}");
            }
        }
    }

    #[test]
    fn only_a_digest_of_its_own_repository_replaces_a_tag() {
        let [public, private] = ["db", "example.com/db"].map(|name| format!("{name}@sha256:{}", "a".repeat(64)));
        let origin = origin(&format!("{public} {private}"));
        for (name, expected) in [
            ("db", vec![public.as_str()]),
            ("docker.io/library/db:17", vec![public.as_str()]),
            ("example.com/db:17", vec![private.as_str()]),
            ("renamed", vec![]),
            (public.as_str(), vec![]),
        ] {
            assert_eq!(origin.digests_for_tag(name), expected, "{name}");
        }
    }

    #[test]
    fn a_container_needs_a_variant_if_no_host_of_its_pins_can_run_its_image() {
        let (pc, pi) = (HostId::new("pc"), HostId::new("pi"));
        let hosts = [(&pc, "amd64"), (&pi, "arm64")];
        let pin = |hosts: &str, is_soft: bool| ResourceLocation {
            tie: LocalResource::Host,
            subject: berth_wire::reasons::Pin::volume("data"),
            hosts: hosts.split_whitespace().map(HostId::new).collect(),
            is_soft,
        };
        for (architecture, pins, expected) in [
            ("amd64", vec![], ""),
            ("amd64", vec![pin("pi", false)], "arm64"),
            ("amd64", vec![pin("pi", true)], ""),
            ("amd64", vec![pin("pi pc", false)], ""),
            ("amd64", vec![pin("pi pc", false), pin("pi", false)], "arm64"),
            ("amd64", vec![pin("", false), pin("pi", false)], "arm64"),
            ("amd64", vec![pin("pc", false), pin("pi", false)], ""),
            ("", vec![pin("pi", false)], ""),
        ] {
            let needed = needed_architectures(&image("db", architecture), &pins, &hosts);
            assert_eq!(String::from_iter(needed), expected, "{architecture} {pins:?}");
        }
    }

    #[test]
    fn a_build_seeks_a_variant_only_for_a_foreign_name_in_a_mixed_cluster() {
        for (name, architecture, hosts, expected) in [
            ("base", "arm64", "amd64 arm64", true),
            ("base", "amd64", "amd64 arm64", false),
            ("base", "", "amd64 arm64", false),
            ("id", "arm64", "amd64 arm64", false),
            ("base", "arm64", "amd64", false),
        ] {
            let outcome = may_have_variant(&image(name, architecture), "amd64", &hosts.split(' ').collect());
            assert_eq!(outcome, expected, "{name} for {architecture} on {hosts}");
        }
    }
}
