//! Lets every host try a repository before it becomes the cluster's.

use std::collections::BTreeMap;
use std::os::unix::fs::MetadataExt as _;
use std::path::{Path, PathBuf};
use std::sync::Arc;
use std::time::Duration;

use axum::body::Bytes;
use berth_cluster_model::State;
use berth_cluster_model::volumes::backups::Setting;
use berth_volumes::pause;
use berth_volumes::restic::{Access, INSTALL_HINT, REQUIREMENT, Restic, ResticError};
use berth_wire::ids::HostId;
use berth_wire::maps::CollectMap as _;
use http::Method;
use serde::{Deserialize, Serialize};
use serde_json::json;
use tokio::fs;
use tokio::task::JoinSet;
use tokio::time::timeout;

use crate::api::{ApiResult, InCluster, json_response, parse};
use crate::cluster::JoinedHost;
use crate::error::ClusterError;
use crate::identity::random_id;
use crate::repository::open_access;
use crate::transport::http::BufferedResponse;

/// Far longer than restic's own deadline. A host that has not responded by then fails the change.
const PROBE_TIMEOUT: Duration = Duration::from_secs(120);
/// A directory that takes longer to create a file is refused.
const DIRECTORY_TIMEOUT: Duration = Duration::from_secs(20);

/// The request to try a repository.
#[derive(Serialize, Deserialize)]
struct Probe {
    /// The repository's location, key and credentials, encrypted as in the setting.
    sealed: String,
    /// Whether to try a write.
    is_saving: bool,
    /// A new file, which a host sees only if it shares the directory.
    marker: Option<PathBuf>,
}

/// The repository's ID, by host name.
type Results = BTreeMap<String, Result<String, ResticError>>;

pub(super) async fn respond(InCluster(joined): InCluster, body: Bytes) -> ApiResult {
    let probe: Probe = parse(&body)?;
    let access = open_access(&joined.secret_keys, &probe.sealed).await?;
    json_response(&open_here(&joined, access, &probe).await)
}

/// Tries the repository from this host, and returns its ID.
async fn open_here(joined: &JoinedHost, access: Access, probe: &Probe) -> Result<String, ResticError> {
    let data_dir = joined.identity.dir.data_dir();
    if let Some(marker) = &probe.marker {
        let invalid = |problem: &str| ResticError::Invalid(format!("{} {problem}", access.location));
        let marker = fs::canonicalize(marker).await;
        let marker = marker.map_err(|_| invalid("is not shared: every host must mount the same directory there"))?;
        let volumes_dir = joined.agent.local_engine().await.volumes_dir();
        for protected in [data_dir.to_owned(), volumes_dir] {
            if fs::canonicalize(protected)
                .await
                .is_ok_and(|protected| marker.starts_with(protected))
            {
                return Err(invalid("is inside Berth's data or a volume, and would be lost with it"));
            }
        }
    }

    let restic = Restic::new(access, data_dir)?;
    if probe.is_saving {
        restic.writable_id().await
    } else {
        restic.id().await
    }
}

/// Has the hosts try to open the backup repository. Returns restic's ID of it, on which they must agree, and warnings
/// for the client.
///
/// With `may_create`, a missing repository is created, but only if every host reaches its location and finds none.
pub(super) async fn open_on_all_hosts(
    joined: &JoinedHost,
    state: &State,
    access: &Access,
    setting: &Setting,
    may_create: bool,
) -> Result<(String, Vec<String>), ClusterError> {
    let data_dir = joined.identity.dir.data_dir();
    let mut warnings = Vec::new();
    let mut probe = Probe {
        sealed: setting.sealed.clone(),
        is_saving: setting.is_saving,
        marker: None,
    };

    // A repository in a directory must be the same directory on every host. To prove that, create a marker file in it,
    // which each host must see.
    if setting.is_saving
        && let Some(directory) = access.directory()
    {
        let (marker, device) = create_marker(directory).await?;
        probe.marker = Some(marker);
        if fs::metadata(data_dir).await.is_ok_and(|data| data.dev() == device) {
            warnings.push(format!(
                "{} is on the same disk as the data of {}, and would be lost with it",
                access.location,
                joined.identity.name()
            ));
        }
    }
    for (_, host) in state.hosts.iter().filter(|(id, _)| !is_asked(joined, state, id)) {
        warnings.push(format!("{} is down, and has not tried the repository", host.name));
    }

    let mut results = ask_hosts(joined, state, &probe).await;
    if let Some(marker) = probe.marker.take() {
        // The hosts have looked for the marker by now, so a failure to remove it does not affect the result.
        drop(timeout(DIRECTORY_TIMEOUT, fs::remove_file(marker)).await);
    }

    let is_missing = |result: &Result<String, ResticError>| matches!(result, Err(ResticError::Missing(_)));
    let is_missing_everywhere = results.values().all(is_missing);
    if !is_missing_everywhere {
        // If no host has opened a repository, "missing" is not the problem. Report only the other errors, which keep
        // it from being created.
        if results.values().all(Result::is_err) {
            results.retain(|_, result| !is_missing(result));
        }
        return Ok((agreed_id(results).map_err(ClusterError::conflict)?, warnings));
    }

    if !may_create {
        let missing = ResticError::Missing(access.location.clone());
        return Err(ClusterError::conflict(format!(
            "{missing}. To create one, set --backup-to off, and then to this location"
        )));
    }
    Restic::new(access.clone(), data_dir)?.create().await?;
    pause::wait_at("backup-set-created").await;

    // From here on an error must not be a 4xx, after which the client would delete the new repository's key.
    let results = ask_hosts(joined, state, &probe).await;
    Ok((agreed_id(results).map_err(ClusterError::unavailable)?, warnings))
}

/// Creates a file in the directory or, if that is missing, in its parent. Returns its path and device.
async fn create_marker(directory: &Path) -> Result<(PathBuf, u64), ClusterError> {
    let name = format!(".berth-probe-{}", random_id()?);
    let created = timeout(DIRECTORY_TIMEOUT, async {
        let exists = fs::try_exists(directory).await?;
        let path = if exists {
            directory.join(&name)
        } else {
            directory.with_file_name(&name)
        };
        let device = fs::File::create_new(&path).await?.metadata().await?.dev();
        Ok::<_, std::io::Error>((path, device))
    });
    let created = created.await.unwrap_or_else(|elapsed| Err(elapsed.into()));
    created.map_err(|error| ClusterError::conflict(format!("cannot write to {}: {error}", directory.display())))
}

/// Only the first setting needs every host: restoring the volumes of a lost one may take new credentials.
fn is_asked(joined: &JoinedHost, state: &State, host: &HostId) -> bool {
    state.backups.setting.is_none() || state.is_host_ready(host) || *host == joined.identity.id
}

async fn ask_hosts(joined: &JoinedHost, state: &State, probe: &Probe) -> Results {
    let mut calls = JoinSet::new();
    for (id, host) in state.hosts.iter().filter(|(id, _)| is_asked(joined, state, id)) {
        let id = id.clone();
        let engines = Arc::clone(&joined.engines);
        let host = Arc::clone(host);
        let body = json!(probe);
        calls.spawn(async move {
            let response = engines
                .send(&id, Method::POST, "/berth/backups/probe", Some(&body), PROBE_TIMEOUT)
                .await;
            let result: Result<String, ResticError> = match response.and_then(BufferedResponse::error_for_status) {
                Ok(response) => response.json().unwrap_or_else(|error| Err(error.into())),
                Err(error) => Err(ResticError::Invalid(format!(
                    "{error}; the first setting needs every host, and later ones each that is ready"
                ))),
            };
            (host.name.clone(), result)
        });
    }
    calls.join_all().await.into_iter().collect_map()
}

/// The repository ID that all hosts have read. `results` has each host's attempt, by host name. If any has failed or
/// the IDs differ, the error is a message that names those hosts.
fn agreed_id(results: Results) -> Result<String, String> {
    let mut wrong_versions = Vec::new();
    let mut failures = Vec::new();
    let mut host_by_id = BTreeMap::new();
    for (host, result) in results {
        match result {
            Ok(id) => drop(host_by_id.insert(id, host)),
            Err(ResticError::Version(version)) => {
                wrong_versions.push(format!("{host} has {}", version.as_deref().unwrap_or("none")));
            }
            Err(error) => failures.push((host, error)),
        }
    }

    if !wrong_versions.is_empty() {
        return Err(format!("{REQUIREMENT}: {}. {INSTALL_HINT}", wrong_versions.join(", ")));
    }
    if let Some(((host, error), others)) = failures.split_first() {
        let others: Vec<&str> = others.iter().map(|(host, _)| host.as_str()).collect();
        let more = if others.is_empty() {
            String::new()
        } else {
            format!(" (nor can {})", others.join(", "))
        };
        return Err(format!("{host} cannot open the repository: {error}{more}"));
    }

    let (ids, hosts): (Vec<String>, Vec<String>) = host_by_id.into_iter().unzip();
    match <[String; 1]>::try_from(ids) {
        Ok([id]) => Ok(id),
        Err(_) => Err(format!(
            "{} find different repositories at this location",
            hosts.join(" and ")
        )),
    }
}
