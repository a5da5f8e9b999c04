//! API handlers for `berth volume promote`. The host that is asked decides, and sends steps to those with the copies.

use std::collections::BTreeSet;
use std::sync::Arc;
use std::time::Duration;

use axum::Router;
use axum::body::Bytes;
use axum::extract::{Path, State};
use axum::routing::{get, post};
use berth_cluster_model::volumes::backups::Snapshot;
use berth_cluster_model::volumes::mover::Mark;
use berth_cluster_model::volumes::orders::check_creation;
use berth_cluster_model::volumes::promotion::{Listings, PromoteOptions, Promotion, plan_promotion};
use berth_cluster_model::volumes::{VolumeMove, is_volume_reported, old_copy_name, original_name};
use berth_wire::clock::parse_rfc3339;
use berth_wire::ids::{CopyId, HostId};
use berth_wire::maps::CollectMap as _;
use berth_wire::message;
use berth_wire::message::{Message, Remedies, texts_and_remedies};
use berth_wire::operations::Promoted;
use http::Method;
use serde::{Deserialize, Serialize};
use serde_json::json;
use tokio::task::JoinSet;
use tokio::time::timeout;

use super::inspections::inspect_on;
use super::{ApiResult, json_response, parse};
use crate::agent::volumes::inspection::InspectionRequest;
use crate::agent::volumes::run_blocking;
use crate::cluster::{Cluster, JoinedHost};
use crate::error::ClusterError;
use crate::identity::machine::now;
use crate::identity::random_id;
use crate::state::QUORUM_TIMEOUT;
use crate::state::view::View;
use crate::transport::engines::LOCAL_TIMEOUT;
use crate::transport::http::url_encode;

/// A promotion may be the way out because the repository is down. After this time, it does without the snapshots.
const LISTING_TIMEOUT: Duration = Duration::from_secs(10);

pub(super) fn routes() -> Router<Arc<Cluster>> {
    Router::new()
        .route("/berth/copies/{name}/promote", post(promote))
        .route("/berth/copies/{name}/steps", post(serve_step))
        .route("/berth/copies/{name}/creatable", get(check_create))
}

/// What one host does with one of its volumes.
#[derive(Debug, Serialize, Deserialize)]
#[serde(rename_all = "kebab-case")]
enum Step {
    Check { force: bool },
    SetAside { move_id: String },
    Promote { force: bool },
}

/// Makes the old copy of a volume, which a move or restore has left behind, the current one again. With `replace`, the
/// current volume is set aside as an old copy first. Responds with the host that has the volume now.
async fn promote(State(cluster): State<Arc<Cluster>>, Path(old_copy): Path<String>, body: Bytes) -> ApiResult {
    let options: PromoteOptions = parse(&body)?;
    let force = options.force;
    let Some(joined) = cluster.joined() else {
        return promote_without_cluster(&cluster, &old_copy, options).await;
    };
    joined.identity.require_not_cloned()?;
    joined.store.require_majority("volume", &old_copy).await?;
    let snapshots = list_snapshots(&joined).await;

    // A move hides its volume from both hosts for a moment, so none may begin or end while they list their volumes.
    // Planning fails during a move, so plan with the state from before the listing as well as from after it.
    let view_before_listing = joined.store.snapshot();
    let listings = list_volumes(&joined).await;
    plan_promotion(&view_before_listing, &listings, &old_copy, options)?;
    let view = joined.store.snapshot();
    let mut plan = plan_promotion(&view, &listings, &old_copy, options)?;
    inspect_copies(&joined, &mut plan, &old_copy, &snapshots, force).await?;

    if let Some(current_volume_host) = &plan.replaced_on {
        let move_id = new_move_id()?;
        let set_aside_name = old_copy_name(&plan.volume, &move_id);
        // Check first, so that the current volume is not set aside for a promotion that is then refused.
        send_step(&joined, &plan.host, &old_copy, Step::Check { force }).await?;
        send_step(&joined, current_volume_host, &plan.volume, Step::SetAside { move_id }).await?;
        plan.notes.push(message!(
            "the replaced volume stays on {} as {set_aside_name}",
            view.host_name(current_volume_host)
        ));
    }

    let new_copy_id = send_step(&joined, &plan.host, &old_copy, Step::Promote { force }).await?;

    let mut notes = std::mem::take(&mut plan.notes);
    let is_recorded = |view: &View| is_volume_reported(view, &plan.host, &plan.volume).then_some(());
    let recorded = joined.store.wait_for_cached_state(QUORUM_TIMEOUT, is_recorded).await;
    if recorded.is_none() {
        notes.push("the cluster's store has not yet recorded where the volume is".into());
    }
    if let Some(copy_id) = new_copy_id {
        notes.extend(record_promotion(&joined, &plan, &copy_id).await);
    }

    let (notes, remedies) = texts_and_remedies(notes);
    json_response(&Promoted {
        host: view.host_name(&plan.host).to_owned(),
        volume: plan.volume,
        notes,
        remedies,
    })
}

/// Empty if backups were never on, or the repository cannot be read.
async fn list_snapshots(joined: &JoinedHost) -> Vec<Snapshot> {
    let listing = async { joined.agent.repository().await?.snapshots().await };
    match timeout(LISTING_TIMEOUT, Box::pin(listing)).await {
        Ok(Ok(snapshots)) => snapshots,
        Ok(Err(_)) | Err(_) => Vec::new(),
    }
}

/// Adds to the plan what only the hosts know: whose snapshots the old copy continues, and which disks are left.
async fn inspect_copies(
    joined: &JoinedHost,
    plan: &mut Promotion,
    old_copy: &str,
    snapshots: &[Snapshot],
    force: bool,
) -> Result<(), ClusterError> {
    let view = joined.store.snapshot();
    let request = InspectionRequest::of_disks([old_copy.to_owned(), plan.volume.clone()]);
    let promoted = inspect_on(joined, &plan.host, &request).await.remove(old_copy);
    if let Some(copy) = promoted.as_ref().and_then(|promoted| promoted.copy.as_ref()) {
        plan.find_origin(&view, snapshots, copy);
    }

    let Some(holder) = &plan.replaced_on else { return Ok(()) };
    let Some(replaced) = inspect_on(joined, holder, &request).await.remove(&plan.volume) else {
        return Ok(());
    };
    let host = view.host_name(holder);
    replaced.check_replaceable(&plan.volume, host)?;
    if let Some(promoted) = promoted.filter(|_| *holder == plan.host && !force) {
        promoted.check_has_its_disk(old_copy, &replaced)?;
    }

    plan.notes.extend(replaced.disks_left(&plan.volume, host));
    Ok(())
}

/// Records that the promoted copy succeeds the replaced ones: in the store, and then in the backup repository.
/// Returns a warning if either fails.
async fn record_promotion(joined: &JoinedHost, plan: &Promotion, copy: &CopyId) -> Option<Message> {
    let (transaction, succession) = plan.record(&joined.store.snapshot(), copy, now());
    if transaction.writes.is_empty() {
        return None;
    }

    let decide = |state: &berth_cluster_model::State| Ok(plan.record(state, copy, now()).0);
    if let Err(error) = joined.store.commit_guarded(&decide).await {
        return Some(message!(
            "the cluster's store has not recorded what this copy replaces: {}",
            error
        ));
    }
    joined.agent.save_succession(&succession?).await
}

async fn promote_without_cluster(cluster: &Cluster, old_copy: &str, options: PromoteOptions) -> ApiResult {
    let PromoteOptions { force, replace } = options;
    run_step(cluster, old_copy, Step::Check { force }).await?;
    if !force {
        return Err(ClusterError::conflict(format!(
            "this host has left its cluster, which may have a newer copy; --force promotes {old_copy} anyway"
        )));
    }

    let volume = original_name(old_copy).unwrap_or_default();
    let mut notes = Vec::new();
    if replace && cluster.engine_slot.wait().await.volume(volume).is_some() {
        let move_id = new_move_id()?;
        notes.push(format!(
            "the replaced volume stays as {}",
            old_copy_name(volume, &move_id)
        ));
        run_step(cluster, volume, Step::SetAside { move_id }).await?;
    }
    run_step(cluster, old_copy, Step::Promote { force }).await?;
    json_response(&Promoted {
        volume: volume.to_owned(),
        host: "this host".to_owned(),
        notes,
        remedies: Remedies::default(),
    })
}

fn new_move_id() -> Result<String, ClusterError> {
    Ok(random_id()?[..VolumeMove::ID_LEN].to_owned())
}

/// Asks the engines, since the hosts' reports may be stale or truncated.
async fn list_volumes(joined: &JoinedHost) -> Listings {
    let mut calls = JoinSet::new();
    for host in joined.store.snapshot().hosts.keys().cloned() {
        let engines = Arc::clone(&joined.engines);
        calls.spawn(async move {
            let volumes = engines.for_host(&host).volumes().await.ok()?.into_iter();
            let times = volumes.map(|volume| (volume.name, parse_rfc3339(&volume.created_at).unwrap_or(0)));
            Some((host, times.collect_map()))
        });
    }
    calls.join_all().await.into_iter().flatten().collect_map()
}

async fn send_step(joined: &JoinedHost, host: &HostId, name: &str, step: Step) -> Result<Option<CopyId>, ClusterError> {
    let target = format!("/berth/copies/{}/steps", url_encode(name));
    let body = json!(step);
    let response = joined
        .engines
        .send(host, Method::POST, &target, Some(&body), LOCAL_TIMEOUT)
        .await?;
    Ok(response.error_for_status()?.json().unwrap_or_default())
}

async fn serve_step(State(cluster): State<Arc<Cluster>>, Path(name): Path<String>, body: Bytes) -> ApiResult {
    json_response(&run_step(&cluster, &name, parse(&body)?).await?)
}

/// Carries out one step of an old copy's promotion on this host. `name` is the old copy, or for `SetAside` the current
/// volume that it replaces.
///
/// Returns the promoted volume's copy ID after `Promote`, and otherwise `None`. Any failure is a conflict.
async fn run_step(cluster: &Cluster, name: &str, step: Step) -> Result<Option<CopyId>, ClusterError> {
    let engine = cluster.engine_slot.wait().await;
    let name = name.to_owned();
    let conflict = |error: std::io::Error| ClusterError::conflict(error.to_string());

    // A volume is set aside as at the end of a move, so it must first be marked as leaving.
    if let Step::SetAside { move_id } = &step {
        if engine.volume(&name).is_some_and(|volume| volume.has_options) {
            return Err(ClusterError::conflict(format!("volume {name} has driver options")));
        }
        engine
            .mark_outgoing(&BTreeSet::from([name.clone()]), move_id)
            .await
            .map_err(conflict)?;
    }

    let change = move || match step {
        Step::Check { force } => engine.check_promotable(&name, force).map(|()| None),
        Step::Promote { force } => {
            engine.promote(&name, force)?;
            Ok(original_name(&name).and_then(|name| CopyId::from_field(&engine.volume(name)?.copy_id)))
        }
        Step::SetAside { move_id } => {
            let mark = Mark {
                move_id,
                is_incoming: false,
            };
            if let Err(error) = engine.set_aside(&name, &mark) {
                // Remove the mark, so that the volume stays usable. If that fails too, report only the first error.
                drop(engine.unmark(&name, &mark));
                return Err(error);
            }
            Ok(None)
        }
    };
    run_blocking(change).await.map_err(conflict)
}

/// The engine asks this before it creates a volume of which it has only an old copy, which needs a current view.
async fn check_create(State(cluster): State<Arc<Cluster>>, Path(name): Path<String>) -> ApiResult {
    if let Some(joined) = cluster.joined() {
        let view = joined.store.services_view().await?;
        check_creation(&view, &joined.identity.id, &name, true)?;
    }
    json_response(&())
}
