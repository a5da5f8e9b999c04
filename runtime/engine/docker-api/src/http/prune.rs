//! Prune routes for containers, images and the build cache.

use std::collections::BTreeMap;
use std::sync::Arc;

use berth_engine::{BuildCacheEntry, Container, Image, PruneLimits, clock};
use berth_wire::docker::{ImageDeleteItem, PruneBuildResponse, PruneContainersResponse, PruneImagesResponse};
use http::StatusCode;

use super::images::removal_response_item;
use super::params::Params;
use super::{Api, ApiResult, json};
use crate::error::Failure;
use crate::filters::{Filters, name_matches};

const CONTAINER_FILTERS: [&str; 3] = ["label", "label!", "until"];
const IMAGE_FILTERS: [&str; 4] = ["dangling", "label", "label!", "until"];
const BUILD_FILTERS: [&str; 12] = [
    "description",
    "id",
    "inuse",
    "label",
    "label!",
    "mutable",
    "parent",
    "private",
    "shared",
    "type",
    "unused-for",
    "until",
];

/// Parses the `until` filter: only objects created before it are pruned.
pub(super) fn parse_until_filter(filters: &Filters) -> Result<Option<i64>, Failure> {
    parse_time_filter(filters, &["until"])
}

/// Parses the one value that these synonymous keys may have.
fn parse_time_filter(filters: &Filters, keys: &[&str]) -> Result<Option<i64>, Failure> {
    let mut values = keys.iter().filter_map(|key| filters.values(key)).flatten();
    let Some(text) = values.next() else {
        return Ok(None);
    };
    if values.next().is_some() {
        return Err(Failure::MultipleUntilFilters);
    }

    let timestamp = clock::parse_since(text, clock::now());
    timestamp.map(Some).ok_or_else(|| Failure::Time(text.clone()))
}

/// Whether a resource has an owner, for the `dangling` filter of a listing, with which scripts prune.
pub(super) async fn ownership_check(api: &Arc<Api>, filters: &Filters) -> impl Fn(&str) -> bool + Send + use<> {
    let mut owners = None;
    if filters.values("dangling").is_some() {
        owners = Some(api.engine.owners(false).await);
    }
    move |resource: &str| owners.as_ref().is_some_and(|owners| owners(resource).is_some())
}

pub(crate) async fn prune_containers(api: &Arc<Api>, params: &Params) -> ApiResult {
    let filters = Filters::parse(params.get_or_empty("filters"), &CONTAINER_FILTERS)?;
    let until = parse_until_filter(&filters)?;
    let should_prune = |container: &Container| {
        filters.matches_labels(&container.config.labels)
            && filters.matches_negated_labels(&container.config.labels)
            && until.is_none_or(|until| container.created < until)
    };
    let (deleted, reclaimed) = api.engine.containers().prune(should_prune).await?;
    json(
        StatusCode::OK,
        &PruneContainersResponse {
            containers_deleted: Some(deleted).filter(|deleted| !deleted.is_empty()),
            space_reclaimed: reclaimed,
        },
    )
}

pub(crate) async fn prune_images(api: &Arc<Api>, params: &Params) -> ApiResult {
    let filters = Filters::parse(params.get_or_empty("filters"), &IMAGE_FILTERS)?;
    let until = parse_until_filter(&filters)?;
    // Prune only untagged images, unless `dangling=false`.
    let all = filters.flag("dangling")? == Some(false);
    let should_prune = |image: &Image| {
        (all || image.names.is_empty())
            && filters.matches_labels(&image.config.labels)
            && filters.matches_negated_labels(&image.config.labels)
            && until.is_none_or(|until| clock::parse_rfc3339(&image.created).is_some_and(|created| created < until))
    };
    let (removed, reclaimed) = api.engine.images().prune(should_prune).await?;
    let items: Vec<ImageDeleteItem> = removed.into_iter().map(removal_response_item).collect();
    json(
        StatusCode::OK,
        &PruneImagesResponse {
            images_deleted: Some(items).filter(|items| !items.is_empty()),
            space_reclaimed: reclaimed,
        },
    )
}

/// Prunes the build cache.
pub(crate) async fn prune_build_cache(api: &Arc<Api>, params: &Params) -> ApiResult {
    let should_prune = parse_build_filters(params.get_or_empty("filters"))?;
    let limits = parse_limits(params)?;
    let (keys, reclaimed) = api.engine.images().prune_build_cache(limits, should_prune).await?;
    json(
        StatusCode::OK,
        &PruneBuildResponse {
            caches_deleted: Some(keys).filter(|keys| !keys.is_empty()),
            space_reclaimed: reclaimed,
        },
    )
}

/// Returns a test of whether an entry of the build cache matches all filters.
fn parse_build_filters(text: &str) -> Result<impl Fn(&BuildCacheEntry) -> bool + Send + use<>, Failure> {
    let filters = Filters::parse(text, &BUILD_FILTERS)?;
    let until = parse_time_filter(&filters, &["until", "unused-for"])?;

    Ok(move |entry: &BuildCacheEntry| {
        // BuildKit's flags match with an empty value.
        let has_flag = |key: &str, is_set: bool| {
            filters.any(key, |value| match value.as_str() {
                "" | "true" | "1" => is_set,
                "false" | "0" => !is_set,
                _ => false,
            })
        };

        // As `system df` shows, an entry has no labels and no parent, and is never shared.
        until.is_none_or(|until| clock::unix_nanos(entry.last_used) < until)
            && filters.any("id", |pattern| name_matches(pattern, &entry.id))
            && filters.any("type", |kind| kind == entry.kind())
            && filters.any("description", |text| *text == entry.description)
            && filters.any("parent", String::is_empty)
            && filters.matches_labels(&BTreeMap::new())
            && has_flag("inuse", entry.in_use)
            && has_flag("mutable", entry.is_cache_mount)
            && has_flag("shared", false)
            && has_flag("private", true)
    })
}

fn parse_limits(params: &Params) -> Result<PruneLimits, Failure> {
    let bytes = |name: &'static str| match params.get_or_empty(name) {
        "" => Ok(0),
        value => match value.parse::<i64>() {
            Ok(bytes) => Ok(u64::try_from(bytes).unwrap_or(0)),
            Err(_) => Err(Failure::BadParameter {
                name,
                value: value.to_owned(),
            }),
        },
    };

    Ok(PruneLimits {
        // The second is the older name of the first.
        reserved: bytes("reserved-space")?.max(bytes("keep-storage")?),
        max_used: bytes("max-used-space")?,
        min_free: bytes("min-free-space")?,
    })
}

#[cfg(test)]
mod tests {
    use std::time::{Duration, SystemTime};

    use super::*;

    #[test]
    fn build_filters_select_entries() {
        let entry = |id: &str, is_cache_mount, hours| BuildCacheEntry {
            id: id.to_owned(),
            is_cache_mount,
            description: format!("RUN {id}"),
            size: 1,
            last_used: SystemTime::now() - Duration::from_secs(3600) * hours,
            in_use: false,
        };
        let entries = [entry("old", false, 48), entry("new", false, 1), entry("apt", true, 48)];

        for (filters, expected) in [
            ("", "old new apt"),
            (r#"{"until":["24h"]}"#, "old apt"),
            (r#"{"unused-for":["72h"]}"#, ""),
            (r#"{"until":["24h"],"type":["regular"]}"#, "old"),
            (r#"{"type":["exec.cachemount"]}"#, "apt"),
            (r#"{"id":["^ne"]}"#, "new"),
            (r#"{"description":["RUN old"]}"#, "old"),
            (r#"{"parent":["old"]}"#, ""),
            (r#"{"label":["a"]}"#, ""),
            (r#"{"label!":["a"]}"#, "old new apt"),
            (r#"{"inuse":["true"]}"#, ""),
            (r#"{"mutable":["false"]}"#, "old new"),
            (r#"{"shared":[""]}"#, ""),
            (r#"{"private":[""]}"#, "old new apt"),
        ] {
            let should_prune = parse_build_filters(filters).unwrap();
            let selected = entries.iter().filter(|entry| should_prune(entry));
            let ids: Vec<&str> = selected.map(|entry| entry.id.as_str()).collect();
            assert_eq!(ids.join(" "), expected, "{filters}");
        }

        for invalid in [r#"{"until":["soon"]}"#, r#"{"until":["1h"],"unused-for":["2h"]}"#] {
            assert!(parse_build_filters(invalid).is_err(), "{invalid}");
        }
    }
}
