//! The secrets and configs of placed containers, which get them from the same tmpfs as tasks.
//!
//! A stored request names versions of the cluster's secrets, or holds data that is encrypted like theirs.

use std::path::Path;
use std::time::Duration;

use base64::Engine as _;
use base64::engine::general_purpose::STANDARD;
use berth_cluster_model::services::{FileMount, SecretKind};
use berth_cluster_model::{Request, State, Stored};
use berth_wire::docker::container_files::{FIELD, RequestedFiles, STORED_FIELD};
use berth_wire::docker::service::FileTarget;
use berth_wire::ids::{ContainerId, ServiceId, TaskId};
use serde::{Deserialize, Serialize};
use serde_json::{Value, json};

use super::AgentState;
use super::create_body::{CreateBody, Field, MountBody, ROUTER_FIELD, Requested};
use crate::error::ClusterError;
use crate::identity::random_id;
use crate::state::view::View;

/// As many as a service may have. A request for more is refused.
const MAX_FILES: usize = 64;

/// What stands for a secret's ID in the encryption of a container's own data. No secret has such an ID.
const OWN_DATA: &str = "container-file";

/// One file of a container, as its stored request has it.
#[derive(Debug, Serialize, Deserialize)]
struct StoredFile {
    #[serde(flatten)]
    mount: FileMount,
    /// The encrypted data, unless it is that of a secret or config of the cluster.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    sealed: Option<String>,
}

/// Replaces the files that a client has asked for with what may be stored. The request has its router's fields already.
///
/// # Errors
/// If the field is invalid, or names what the cluster lacks.
pub(crate) async fn resolve(agent: &AgentState, request: &mut Request) -> Result<(), ClusterError> {
    let Some(field) = request.create.as_object_mut().and_then(|body| body.remove(FIELD)) else {
        return Ok(());
    };
    // The parser's error could quote the data.
    let requested: Vec<RequestedFiles> = serde_json::from_value(field)
        .map_err(|_| ClusterError::bad_request(format!("{FIELD}: expected a list of secrets and configs")))?;
    let view = agent.store.services_view().await?;
    let body = CreateBody::parse(&request.create)?;

    let mut files = Vec::new();
    for entry in &requested {
        let mut resolved = resolve_entry(agent, &view, entry).await?;
        // A client asks for all files of a service at once, so it cannot leave out one that `run --volume` replaces.
        if matches!(entry, RequestedFiles::Service { .. }) {
            resolved.retain(|file| !has_mount_at(&body, &file.mount.path));
        }

        files.extend(resolved);
        if files.len() > MAX_FILES {
            return Err(ClusterError::bad_request(format!(
                "a container may have at most {MAX_FILES} secrets and configs"
            )));
        }
    }
    if !files.is_empty() {
        request.create[ROUTER_FIELD][STORED_FIELD] = json!(files);
    }
    Ok(())
}

/// Whether a create request mounts something at this path of the container.
fn has_mount_at(body: &CreateBody, path: &str) -> bool {
    let Some(host_config) = body.host_config.get() else {
        return false;
    };

    let binds = host_config.binds.get().into_iter().flatten();
    let bind_targets = binds.map(|bind| bind.split(':').nth(1).unwrap_or(bind));
    let mounts = host_config.mounts.get().into_iter().flatten();
    let mount_targets = mounts.filter_map(|mount| mount.target.get()).map(String::as_str);

    let mut targets = bind_targets.chain(mount_targets);
    targets.any(|target| Path::new(target) == Path::new(path))
}

async fn resolve_entry(
    agent: &AgentState,
    state: &State,
    entry: &RequestedFiles,
) -> Result<Vec<StoredFile>, ClusterError> {
    let (kind, name, file) = match entry {
        RequestedFiles::Service { id, is_previous } => return files_of_service(state, id, *is_previous),
        RequestedFiles::Data { data, file } => return Ok(vec![seal(agent, data, file).await?]),
        RequestedFiles::Secret { name, file } => (SecretKind::Secret, name, file),
        RequestedFiles::Config { name, file } => (SecretKind::Config, name, file),
    };

    // A name that only begins another secret's ID must not select that one.
    let mut secrets = state.services.secrets.values();
    let Some(secret) = secrets.find(|secret| secret.kind == kind && secret.name == *name) else {
        return Err(ClusterError::not_found(format!("{} {name:?} not found", kind.as_str())));
    };
    let mount = file_mount(&secret.id, &secret.version, file)?;
    Ok(vec![StoredFile { mount, sealed: None }])
}

fn files_of_service(state: &State, id: &str, is_previous: bool) -> Result<Vec<StoredFile>, ClusterError> {
    let service = state.services.all.get(&ServiceId::new(id));
    let deployment = service.filter(|service| !service.is_removed()).and_then(|service| {
        if is_previous {
            service.previous.as_ref()
        } else {
            Some(&service.current)
        }
    });
    let Some(revision) = deployment.and_then(|deployment| state.services.revision(&deployment.revision)) else {
        return Err(ClusterError::not_found(format!("service {id:?} not found")));
    };

    let mounts = revision.spec.files.iter().cloned();
    Ok(mounts.map(|mount| StoredFile { mount, sealed: None }).collect())
}

async fn seal(agent: &AgentState, data: &str, file: &FileTarget) -> Result<StoredFile, ClusterError> {
    let data = STANDARD
        .decode(data)
        .map_err(|_| ClusterError::bad_request(format!("file {:?}: its data is not base64", file.name)))?;
    let mount = file_mount(OWN_DATA, &random_id()?, file)?;
    let sealed = Some(agent.secret_keys.seal(&mount.secret, &mount.version, &data).await?);
    Ok(StoredFile { mount, sealed })
}

/// The engine checks the path, like that of any mount.
fn file_mount(secret: &str, version: &str, file: &FileTarget) -> Result<FileMount, ClusterError> {
    // `chown` takes the highest ID as "unchanged".
    let owner = |id: &str| {
        let parsed = id.parse::<u32>().ok().filter(|id| *id != u32::MAX);
        parsed.ok_or_else(|| ClusterError::bad_request(format!("file {:?}: {id:?} is no numeric ID", file.name)))
    };
    Ok(FileMount {
        secret: secret.to_owned(),
        version: version.to_owned(),
        path: file.name.clone(),
        uid: owner(&file.uid)?,
        gid: owner(&file.gid)?,
        mode: file.mode,
    })
}

fn stored_files(request: &Request) -> Vec<StoredFile> {
    Vec::deserialize(&request.create[ROUTER_FIELD][STORED_FIELD]).unwrap_or_default()
}

/// Writes a container's files, and adds their mounts to `body`, the request that the engine gets.
pub(super) async fn provide(
    agent: &AgentState,
    id: &ContainerId,
    request: &Request,
    body: &mut Value,
) -> Result<(), ClusterError> {
    let files = write(agent, id, request).await?;
    if files.is_empty() {
        return Ok(());
    }

    let directory = agent.tasks.files.directory(&TaskId::of_container(id));
    let mut changed = CreateBody::parse(body)?;
    let mounts = changed.host_config.or_default().mounts.or_default();
    for (number, file) in files.into_iter().enumerate() {
        mounts.push(MountBody {
            kind: Field::Set("bind".to_owned()),
            source: Field::Set(format!("{directory}/{number}")),
            target: Field::Set(file.path),
            read_only: Field::Set(true),
            ..MountBody::default()
        });
    }
    *body = json!(changed);
    Ok(())
}

/// Writes those of a container's files that are missing, and returns all in the order of their numbers.
async fn write(agent: &AgentState, id: &ContainerId, request: &Request) -> Result<Vec<FileMount>, ClusterError> {
    let files = stored_files(request);
    if files.is_empty() {
        return Ok(Vec::new());
    }

    let mut state = agent.store.snapshot().state.clone();
    let mut mounts = Vec::new();
    for StoredFile { mount, sealed } in files {
        if let Some(sealed) = sealed {
            let data = Stored {
                index: 0,
                value: sealed.into(),
            };
            state.services.secret_data.insert(mount.version.clone(), data);
        }
        mounts.push(mount);
    }

    let has_host_users = Requested::of(&request.create).host_config.userns_mode == Some("host");
    let (files, owner) = (&agent.tasks.files, TaskId::of_container(id));
    files.write_mounts(&state, &owner, &mounts, has_host_users).await?;
    Ok(mounts)
}

/// Removes the files of a container that is gone, and then its record.
pub(super) async fn forget(agent: &AgentState, id: &ContainerId) -> Result<(), ClusterError> {
    let record = agent.records.get(id);
    if record.is_some_and(|record| !stored_files(&record.request).is_empty()) {
        agent.tasks.files.remove(&TaskId::of_container(id)).await;
    }
    agent.records.remove(id).await
}

/// Writes the files of this host's containers again once the state is loaded, since a shutdown empties the tmpfs. A
/// container cannot start without them.
pub(super) async fn restore(agent: &AgentState) {
    let ids = agent.records.ids();
    let is_loaded = |view: &View| view.is_synced.then_some(());
    agent.store.wait_for_cached_state(Duration::MAX, is_loaded).await;

    for id in ids {
        let Some(record) = agent.records.get(&id) else { continue };
        if let Err(error) = write(agent, &id, &record.request).await {
            tracing::warn!(container = id.as_str(), reason = %error, "cannot write a container's secrets and configs");
        }
        let was_removed_meanwhile = agent.records.get(&id).is_none();
        if was_removed_meanwhile {
            agent.tasks.files.remove(&TaskId::of_container(&id)).await;
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn only_a_mount_at_its_path_replaces_a_file() {
        for (host_config, is_replaced) in [
            (json!(null), false),
            (json!({ "Binds": ["/key:/run/secrets/key:ro"] }), true),
            (
                json!({ "Binds": ["/run/secrets/key:/key", "data:/run/secrets"] }),
                false,
            ),
            (json!({ "Mounts": [{ "Target": "/run/secrets/key/" }] }), true),
        ] {
            let body = CreateBody::parse(&json!({ "HostConfig": host_config })).unwrap();
            assert_eq!(has_mount_at(&body, "/run/secrets/key"), is_replaced, "{host_config}");
        }
    }

    #[test]
    fn the_owner_of_a_file_is_a_number() {
        for (uid, wanted) in [
            ("0", Some(0)),
            ("70", Some(70)),
            ("www", None),
            ("-1", None),
            ("4294967295", None),
        ] {
            let file = FileTarget {
                name: "/key".to_owned(),
                uid: uid.to_owned(),
                gid: "0".to_owned(),
                mode: 0o400,
            };
            assert_eq!(file_mount("id", "version", &file).ok().map(|mount| mount.uid), wanted);
        }
    }
}
