//! Images: list, import, inspect, tag, remove.

use std::collections::{BTreeMap, BTreeSet};
use std::sync::Arc;

use axum::body::Body;
use berth_engine::{Image, ImageImportOptions, RemoveImageOptions, RemovedImageItem, clock, parse_platform};
use berth_wire::docker::{
    GraphDriver, ImageDeleteItem, ImageHistoryItem, ImageInspect, ImageMetadata, ImageSummary, ProgressMessage, RootFs,
};
use berth_wire::glob;
use berth_wire::reference::normalize_with_tag;
use http::{Request, Response, StatusCode};
use tokio::sync::mpsc;

use super::params::Params;
use super::progress::{EVENT_QUEUE_CAPACITY, status_message, stream_progress};
use super::{Api, ApiResult, empty_response, json, registry, transfer};
use crate::documents;
use crate::error::Failure;
use crate::filters::Filters;

const LIST_FILTERS: [&str; 6] = ["before", "dangling", "label", "reference", "since", "until"];

/// Lists the images that match the filters, newest first. A filter by name also hides an image's other names.
pub(crate) async fn list(api: &Arc<Api>, params: &Params) -> ApiResult {
    let filters = Filters::parse(params.get_or_empty("filters"), &LIST_FILTERS)?;
    filters.check_flag("dangling")?;
    let pattern = params.get("filter").filter(|pattern| !pattern.is_empty());

    let mut images = if params.get("existing").is_some() {
        api.engine.images().list_existing().await?
    } else {
        api.engine.images().list().await?
    };
    images.sort_by_key(|image| std::cmp::Reverse(creation_time(image)));
    let since = reference_time_filter(&filters, "since", &images)?;
    let before = reference_time_filter(&filters, "before", &images)?;
    let until = until_filter(&filters)?;
    let is_in_period = |image: &Image| {
        since.is_none_or(|since| creation_time(image) > since)
            && before.is_none_or(|before| creation_time(image) < before)
            && until.is_none_or(|until| creation_time(image) < until)
    };

    let parents = api.engine.images().parents().await?;
    let is_owned = super::prune::ownership_check(api, &filters).await;
    let with_children: BTreeSet<&String> = parents.values().collect();
    // Intermediate images: untagged parents of other images.
    let is_intermediate = |image: &Image| is_dangling(image) && with_children.contains(&image.id);
    // An image with only a digest reference matches both `dangling=true` and `dangling=false`.
    let matches_dangling = |image: &Image, value: &str| match value {
        "true" | "1" => image.names.is_empty() && !is_owned(&image.id),
        _ => !is_dangling(image) || is_owned(&image.id),
    };
    let matching = images
        .iter()
        .filter(|image| params.flag("all") || !is_intermediate(image))
        .filter(|image| is_in_period(image))
        .filter(|image| filters.any("dangling", |value| matches_dangling(image, value)))
        .filter(|image| filters.matches_labels(&image.config.labels));

    let has_name_filter = pattern.is_some() || filters.values("reference").is_some();
    let is_wanted_name = |name: &&String| {
        filters.any("reference", |pattern| name_matches(pattern, name))
            && pattern.is_none_or(|pattern| name_matches(pattern, name))
    };
    let mut rows = Vec::new();
    for image in matching {
        let names: Vec<String> = image.names.iter().filter(is_wanted_name).cloned().collect();
        let digests: Vec<String> = image.digests.iter().filter(is_wanted_name).cloned().collect();
        if has_name_filter && names.is_empty() && digests.is_empty() {
            continue;
        }
        rows.push(ImageSummary {
            parent_id: parents.get(&image.id).cloned().unwrap_or_default(),
            ..image_summary(image, names, digests)
        });
    }
    json(StatusCode::OK, &rows)
}

/// The creation time of the image that the filter `key` names, or `None` without that filter.
fn reference_time_filter(filters: &Filters, key: &str, images: &[Image]) -> Result<Option<i64>, Failure> {
    let Some(reference) = filters.values(key).and_then(|values| values.iter().next()) else {
        return Ok(None);
    };
    match images.iter().find(|image| matches_reference(image, reference)) {
        Some(image) => Ok(Some(creation_time(image))),
        None => Err(Failure::NoSuchImage(normalize_with_tag(reference))),
    }
}

/// The earliest `until` filter value. Matching images were created before it.
fn until_filter(filters: &Filters) -> Result<Option<i64>, Failure> {
    let texts = filters.values("until").into_iter().flatten();
    let timestamps =
        texts.map(|text| clock::parse_since(text, clock::now()).ok_or_else(|| Failure::Time(text.clone())));
    Ok(timestamps.collect::<Result<Vec<_>, _>>()?.into_iter().min())
}

/// Whether an image has neither tags nor digests.
pub(super) fn is_dangling(image: &Image) -> bool {
    image.names.is_empty() && image.digests.is_empty()
}

/// Whether a glob pattern matches an image name, with or without its tag or digest.
fn name_matches(pattern: &str, name: &str) -> bool {
    let repository = match name.split_once('@') {
        Some((repository, _)) => repository,
        None => name.rsplit_once(':').map_or(name, |(repository, _)| repository),
    };
    [name, repository].iter().any(|form| glob::matches_path(pattern, form))
}

fn matches_reference(image: &Image, reference: &str) -> bool {
    let hex = image.id.strip_prefix("sha256:").unwrap_or(&image.id);
    let wanted = reference.strip_prefix("sha256:").unwrap_or(reference);
    let has_id = !wanted.is_empty() && hex.starts_with(wanted);
    let is_reference = |name: &String| name == reference || name.strip_suffix(":latest") == Some(reference);
    has_id || image.names.iter().any(is_reference)
}

fn creation_time(image: &Image) -> i64 {
    clock::parse_rfc3339(&image.created).unwrap_or_default()
}

fn image_size(image: &Image) -> i64 {
    i64::try_from(image.size).unwrap_or(i64::MAX)
}

/// Builds an image list entry with the given tags and digests.
pub(super) fn image_summary(image: &Image, names: Vec<String>, digests: Vec<String>) -> ImageSummary {
    let (tags, digests) = if is_dangling(image) {
        (vec!["<none>:<none>".to_owned()], vec!["<none>@<none>".to_owned()])
    } else {
        (names, digests)
    };
    ImageSummary {
        id: image.id.clone(),
        parent_id: String::new(),
        repo_tags: tags,
        repo_digests: digests,
        created: creation_time(image).div_euclid(clock::NANOS_PER_SECOND),
        size: image_size(image),
        virtual_size: image_size(image),
        shared_size: -1,
        containers: -1,
        labels: image.config.labels.clone(),
    }
}

pub(crate) async fn inspect(api: &Arc<Api>, reference: &str) -> ApiResult {
    let image = api.engine.images().find_for_client(reference).await?;
    let parents = api.engine.images().parents().await?;
    let named_at = api.engine.images().last_tag_time(reference).await?;

    let document = ImageInspect {
        id: image.id.clone(),
        repo_tags: image.names.clone(),
        repo_digests: image.digests.clone(),
        parent: parents.get(&image.id).cloned().unwrap_or_default(),
        comment: image.comment.clone(),
        author: image.author.clone(),
        created: if image.created.is_empty() {
            clock::NEVER.to_owned()
        } else {
            image.created.clone()
        },
        config: image.config.clone(),
        architecture: image.architecture.clone(),
        os: image.os.clone(),
        size: image_size(&image),
        virtual_size: image_size(&image),
        graph_driver: GraphDriver {
            name: documents::STORAGE_DRIVER.to_owned(),
            data: BTreeMap::new(),
        },
        root_fs: RootFs {
            kind: "layers".to_owned(),
            layers: image.layers.clone(),
        },
        metadata: ImageMetadata {
            last_tag_time: clock::render(named_at),
        },
        ..ImageInspect::default()
    };
    json(StatusCode::OK, &document)
}

/// Image history, newest first. Only the newest entry has an ID, because intermediate images are not stored.
pub(crate) async fn history(api: &Arc<Api>, reference: &str) -> ApiResult {
    let image = api.engine.images().find(reference).await?;
    let steps = api.engine.images().history(&image.id).await?;
    let rows = steps
        .into_iter()
        .rev()
        .enumerate()
        .map(|(index, (step, size))| ImageHistoryItem {
            id: if index == 0 {
                image.id.clone()
            } else {
                "<missing>".to_owned()
            },
            created: clock::parse_rfc3339(&step.created)
                .unwrap_or_default()
                .div_euclid(clock::NANOS_PER_SECOND),
            created_by: step.created_by,
            tags: Some(image.names.clone()).filter(|names| index == 0 && !names.is_empty()),
            size: i64::try_from(size).unwrap_or(i64::MAX),
            comment: step.comment,
        });
    json(StatusCode::OK, &rows.collect::<Vec<_>>())
}

pub(crate) async fn create(api: &Arc<Api>, params: &Params, request: Request<Body>) -> ApiResult {
    match (params.get_or_empty("fromSrc"), params.get_or_empty("fromImage")) {
        ("-", _) => import(api, params, request).await,
        ("", "") => Err(Failure::BadParameter {
            name: "fromImage",
            value: String::new(),
        }),
        ("", _) => registry::pull(api, params, request.headers()).await,
        (source, _) => import_url(api, params, source).await,
    }
}

/// Parses the options of an image import from `source`.
fn import_options(params: &Params, source: &str) -> Result<ImageImportOptions, Failure> {
    let text = params.get_or_empty("platform");
    // Only Linux images are accepted, for any CPU architecture.
    let platform = parse_platform(text).filter(|platform| platform.os == "linux");
    Ok(ImageImportOptions {
        name: join_repo_and_tag(params.get_or_empty("repo"), params.get_or_empty("tag")),
        changes: params.all("changes"),
        message: match params.get_or_empty("message") {
            "" => format!("Imported from {source}"),
            message => message.to_owned(),
        },
        platform: platform.ok_or_else(|| Failure::BadParameter {
            name: "platform",
            value: text.to_owned(),
        })?,
    })
}

/// Handles `docker import URL`: downloads the archive and imports it as an image.
async fn import_url(api: &Arc<Api>, params: &Params, source: &str) -> ApiResult {
    let url = if source.contains("://") {
        source.to_owned()
    } else {
        format!("http://{source}")
    };
    let options = import_options(params, &url)?;
    let (sender, events) = mpsc::channel(EVENT_QUEUE_CAPACITY);
    let engine = api.engine.clone();
    let work = async move {
        // Send errors mean that the client has disconnected.
        let _ = sender.send(format!("Downloading from {url}")).await;
        let image = engine.images().import_url(&url, options).await?;
        let _ = sender.send(image.id).await;
        Ok(())
    };
    stream_progress(work, events, |text| vec![status_message(text)]).await
}

async fn import(api: &Arc<Api>, params: &Params, request: Request<Body>) -> ApiResult {
    let options = import_options(params, "-")?;
    let archive = transfer::begin_archive_upload(api, request).await?;
    let image = api.engine.images().import(archive, options).await?;
    let mut line = serde_json::to_vec(&ProgressMessage {
        status: Some(image.id),
        ..ProgressMessage::default()
    })?;
    line.extend_from_slice(b"\r\n");
    let mut response = json(StatusCode::OK, &())?;
    *response.body_mut() = Body::from(line);
    Ok::<Response<Body>, _>(response)
}

/// Joins `repo` and `tag` into one reference. The repository may already include the tag.
pub(super) fn join_repo_and_tag(repository: &str, tag: &str) -> Option<String> {
    match (repository, tag) {
        ("", _) => None,
        (repository, "") => Some(repository.to_owned()),
        (repository, tag) => Some(format!("{repository}:{tag}")),
    }
}

pub(crate) async fn tag(api: &Arc<Api>, source: &str, params: &Params) -> ApiResult {
    let Some(target) = join_repo_and_tag(params.get_or_empty("repo"), params.get_or_empty("tag")) else {
        return Err(Failure::BadParameter {
            name: "repo",
            value: String::new(),
        });
    };
    if target == "sha256" || target.starts_with("sha256:") {
        return Err(Failure::DigestAsName);
    }
    api.engine.images().tag_image(source, &target, None).await?;
    Ok(empty_response(StatusCode::CREATED))
}

pub(crate) async fn remove(api: &Arc<Api>, reference: &str, params: &Params) -> ApiResult {
    if !params.get_or_empty("platforms").is_empty() {
        return Err(Failure::Unsupported("removing only some platforms of an image"));
    }
    let options = RemoveImageOptions {
        force: params.flag("force"),
        keep_parents: params.flag("noprune"),
    };
    let removed = api.engine.images().remove(reference, options).await?;
    let items: Vec<ImageDeleteItem> = removed.into_iter().map(removal_response_item).collect();
    json(StatusCode::OK, &items)
}

pub(super) fn removal_response_item(removed: RemovedImageItem) -> ImageDeleteItem {
    match removed {
        RemovedImageItem::Untagged(name) => ImageDeleteItem {
            untagged: Some(name),
            deleted: None,
        },
        RemovedImageItem::Deleted(id) => ImageDeleteItem {
            untagged: None,
            deleted: Some(id),
        },
    }
}
