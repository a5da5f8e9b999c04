//! Which images belong to a Compose project, and which of them `down --rmi` removes.

use std::collections::{BTreeMap, BTreeSet};

use berth_wire::labels::{COMPOSE_BUILD_LABEL, COMPOSE_BUILT_FOR_LABEL, COMPOSE_PROJECT_LABEL, COMPOSE_SERVICE_LABEL};
use berth_wire::project_images::{ImageUse, RemovalRequest};
use berth_wire::reference::Reference;

use super::commands::image_ids;
use crate::schema::State;

/// The images of a project's services and releases.
#[must_use]
pub fn of_project(state: &State, project: &str) -> BTreeSet<ImageUse> {
    let services = &state.services;
    let kept = services.live().flat_map(|service| service.kept_deployments());
    let deployed = kept.filter_map(|deployment| Some((deployment, services.revision(&deployment.revision)?)));
    let released = services.released.values();
    let released = released.map(|kept| (&kept.deployment, &kept.revision));

    let mut uses = BTreeSet::new();
    for (deployment, revision) in deployed.chain(released) {
        let labels = &deployment.spec.labels;
        let is_in_project = labels.get(COMPOSE_PROJECT_LABEL).is_some_and(|of| of == project);
        let Some(service) = labels.get(COMPOSE_SERVICE_LABEL).filter(|_| is_in_project) else {
            continue;
        };
        uses.extend(revision.all_images().map(|(image, _)| ImageUse {
            id: image.id.clone(),
            name: image.name.clone(),
            service: Some(service.clone()),
        }));
    }
    uses
}

/// The IDs of the images that a project's services have now, by the name in their specs.
#[must_use]
pub fn deployed_by_name(state: &State, project: &str) -> BTreeMap<String, BTreeSet<String>> {
    let mut images = BTreeMap::<String, BTreeSet<String>>::new();
    for service in state.services.live() {
        if service.compose_project() == Some(project)
            && let Some(revision) = state.services.revision(&service.current.revision)
        {
            let ids = image_ids(revision).into_iter().map(str::to_owned);
            images.entry(service.container().image.clone()).or_default().extend(ids);
        }
    }
    images
}

/// An image with the names that it has on all hosts together.
#[derive(Debug, Clone, Default)]
pub struct ClusterImage {
    /// Its ID.
    pub id: String,
    /// Its tags, each with its repository.
    pub tags: BTreeSet<String>,
    /// Its digests, each with its repository.
    pub digests: BTreeSet<String>,
    /// Its labels.
    pub labels: BTreeMap<String, String>,
}

/// What goes of an image, unless something else needs it.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct ImageRemoval {
    /// The tags to remove.
    pub tags: BTreeSet<String>,
    /// False if the image stays under a tag that is not the project's.
    pub deletes_image: bool,
}

/// The use for which `project` has built the image, by its label. It lacks the service if the files chose the name.
#[must_use]
pub fn built_for(project: &str, image: &ClusterImage) -> Option<ImageUse> {
    let label = image.labels.get(COMPOSE_BUILT_FOR_LABEL)?;
    let rest = label.strip_prefix(project)?.strip_prefix(' ')?;
    let (name, service) = rest.split_once(' ').unzip();
    Some(ImageUse {
        id: image.id.clone(),
        name: name.unwrap_or(rest).to_owned(),
        service: service.map(str::to_owned),
    })
}

fn has_default_name(project: &str, image_use: &ImageUse) -> bool {
    let name = Reference::parse(&image_use.name).map(|name| name.source().familiar_string());
    let rest = name.as_deref().unwrap_or_default().strip_prefix(project);
    let service = rest.and_then(|rest| rest.strip_prefix(['-', '_'])?.strip_suffix(":latest"));
    service.is_some() && service == image_use.service.as_deref()
}

/// Decides what `down --rmi` removes of an image; `None` if nothing. The names in `request` have their tags.
#[must_use]
pub fn plan_removal(project: &str, request: &RemovalRequest, image: &ClusterImage) -> Option<ImageRemoval> {
    let is_built = image.labels.contains_key(COMPOSE_BUILT_FOR_LABEL) || image.labels.contains_key(COMPOSE_BUILD_LABEL);
    let uses = Vec::from_iter(request.uses.iter().filter(|used| is_built && used.id == image.id));

    let mut tags = image.tags.clone();
    tags.retain(|tag| {
        let mut with_tag = uses.iter().filter(|used| used.name == *tag);
        request.names.contains(tag) || with_tag.any(|used| request.all || has_default_name(project, used))
    });

    let mut digests = request.names.iter().filter_map(|name| name.split_once('@'));
    let is_named_by_digest = digests.any(|(_, digest)| image.digests.iter().any(|known| known.ends_with(digest)));
    let is_selected = !uses.is_empty() || !tags.is_empty() || is_named_by_digest;
    let deletes_image = is_selected && tags.len() == image.tags.len();
    (deletes_image || !tags.is_empty()).then_some(ImageRemoval { tags, deletes_image })
}

/// The names of a built image that stay only because the request is not for `all`.
#[must_use]
pub fn chosen_names(project: &str, request: &RemovalRequest, image: &ClusterImage) -> BTreeSet<String> {
    let removed_by = |request: &RemovalRequest| {
        let removal = plan_removal(project, request, image);
        removal.map(|removal| removal.tags).unwrap_or_default()
    };
    let for_all = RemovalRequest {
        all: true,
        ..request.clone()
    };
    &removed_by(&for_all) - &removed_by(request)
}

#[cfg(test)]
mod tests {
    use super::*;

    fn set(names: &str) -> BTreeSet<String> {
        BTreeSet::from_iter(names.split_whitespace().map(str::to_owned))
    }

    /// `origin` is `pulled`, `built`, or the label that says for what the image was built. `used_as` is its name in a
    /// release of `web`. `asked` has `all` and the names from the files.
    fn decide(origin: &str, used_as: &str, tags: &str, asked: &str) -> String {
        let image_use = |name: String| ImageUse {
            id: "1".to_owned(),
            name,
            service: Some("web".to_owned()),
        };
        let mut names = set(asked);
        let all = names.remove("all");
        let mut uses = BTreeSet::from_iter(set(used_as).into_iter().map(image_use));

        let label = match origin {
            "pulled" => "maintainer",
            "built" => COMPOSE_BUILD_LABEL,
            _ => COMPOSE_BUILT_FOR_LABEL,
        };
        let image = ClusterImage {
            id: "1".to_owned(),
            tags: set(tags),
            digests: set("db@sha256:d"),
            labels: BTreeMap::from([(label.to_owned(), origin.to_owned())]),
        };
        uses.extend(built_for("shop", &image));

        let Some(removal) = plan_removal("shop", &RemovalRequest { uses, names, all }, &image) else {
            return String::new();
        };
        let image = removal.deletes_image.then(|| "image".to_owned());
        Vec::from_iter(removal.tags.into_iter().chain(image)).join(" ")
    }

    #[test]
    fn only_the_projects_images_and_names_are_removed() {
        let (web, for_web) = ("shop-web:latest", "shop shop-web:latest web");
        for (origin, used_as, tags, asked, removed) in [
            ("built", web, web, "", "shop-web:latest image"),
            (
                "built",
                "shop_web:latest",
                "shop_web:latest",
                "",
                "shop_web:latest image",
            ),
            ("built", web, "", "", "image"),
            ("built", web, "shop-web:latest saved:1", "all", web),
            ("built", web, "saved:1", "all", ""),
            ("built", "shop:v1", "shop:v1", "", ""),
            ("built", "shop:v1", "shop:v1", "all", "shop:v1 image"),
            ("built", "shop-api:latest", "shop-api:latest", "", ""),
            ("built", "", "", "all", ""),
            ("built", "", web, "all", ""),
            (for_web, "", "", "", "image"),
            (for_web, "", web, "", "shop-web:latest image"),
            (for_web, "", "shop-web:saved", "all", ""),
            (for_web, "", "shop-saved:latest", "all", ""),
            ("shop shop-api:latest", "", "shop-api:latest", "", ""),
            ("shop shop:v1", "", "shop:v1", "all", "shop:v1 image"),
            ("shop-2 shop-2-web:latest web", "", "shop-2-web:latest", "all", ""),
            ("shop-2 shop-2-web:latest web", "", "", "all", ""),
            ("pulled", "db:1", "", "all", ""),
            ("pulled", "db:1", "db:1", "all", ""),
            ("pulled", "db:1", "db:1", "all db:1", "db:1 image"),
            ("pulled", "", "db:1 db:2", "all db:1", "db:1"),
            ("pulled", "", "", "all db:1@sha256:d", "image"),
            ("pulled", "", "db:2", "all db@sha256:d", ""),
        ] {
            let case = (origin, used_as, tags, asked);
            assert_eq!(decide(origin, used_as, tags, asked), removed, "{case:?}");
        }
    }
}
