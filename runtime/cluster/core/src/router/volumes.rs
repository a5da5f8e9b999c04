//! Routes volume requests to the host that has the volume's data, even while that host is down. Several hosts
//! can have the same volume name only through a host's own socket, or when `volume create` is followed by a
//! container constrained to one host.

use std::collections::{BTreeMap, BTreeSet};
use std::sync::{Arc, PoisonError};
use std::time::Duration;

use berth_cluster_model::services::protection::check_giving_up;
use berth_cluster_model::volumes::commands::{check_not_moving, volume_moving_error};
use berth_cluster_model::volumes::evidence::{check_own_copy, is_used_by};
use berth_cluster_model::volumes::orders::{abandon_volume, check_not_lost, is_abandoned_by_removal};
use berth_cluster_model::{LocalResource, Request, State, keys};
use berth_sdk::{DeleteOptions, SetOptions};
use berth_services::error_codes::KEY_EXISTS;
use berth_wire::clock::Timestamp;
use berth_wire::docker::{VolumeKind, VolumeResource};
use berth_wire::ids::HostId;
use berth_wire::message;
use berth_wire::message::{Fragment as _, Remedy};
use berth_wire::reasons::Pin;
use berth_wire::verbatim::Verbatim;
use http::{Method, StatusCode};
use serde::Deserialize;
use serde_json::{Value, json};
use tokio::time::{Instant, sleep};

use super::pins::{Holder, add_host_restriction};
use super::request_head::RequestHead;
use super::{Route, Router};
use crate::agent::documents::{
    COMPOSE_PROJECT_LABEL, MAX_INVENTORY_ITEMS, is_anonymous_volume, is_volume_reported, pick_fields,
};
use crate::error::ClusterError;
use crate::state::QUORUM_TIMEOUT;
use crate::state::view::View;
use crate::transport::engine_api::VolumeContents;
use crate::transport::engines::LOCAL_TIMEOUT;
use crate::transport::http::{from_object, from_value, url_encode};
use crate::transport::tls::CONNECT_TIMEOUT;

/// Maximum size of the set of volume names created through this host with `volume create`. The set is cleared
/// when full.
const MAX_REMEMBERED_VOLUME_NAMES: usize = 10_000;
/// How long volume lookups skip a lost host that did not respond. Each attempt costs a second.
const UNREACHABLE_CACHE_TTL: Duration = Duration::from_secs(5);
/// How many volumes are looked up to find the host of a Compose project.
const MAX_PROJECT_VOLUMES: usize = 32;
/// How long a new volume's name stays reserved if its creation does not finish. It outlasts the engine's response and
/// the host's report.
const RESERVATION_TTL: Duration = Duration::from_secs(30);
/// A request fails if others keep the name reserved for this long, which outlasts the reservation of a failed host.
const RESERVATION_TIMEOUT: Duration = Duration::from_secs(40);
/// How often a request tries to reserve a name that another one has. Each attempt is a write to the store.
const RESERVATION_RETRY_INTERVAL: Duration = Duration::from_millis(200);

/// The key that reserves a volume's name. No container's name has a colon, and an invalid name stays one segment.
fn reservation_key(name: &str) -> String {
    keys::document_key("names", format!("volume:{}", url_encode(name)))
}

fn volume_inspect_path(name: &str) -> String {
    format!("/volumes/{}?berth-cluster=1", url_encode(name))
}

/// The field of a request to create a volume that the router reads. The whole request passes through.
#[derive(Default, Deserialize)]
struct NamedVolume {
    #[serde(rename = "Name")]
    name: String,
}

type VolumeHolder = Holder<VolumeResource>;

impl VolumeHolder {
    /// Whether the host has said that the volume has no files. One that does not respond may have some.
    fn is_known_empty(&self) -> bool {
        let Some(volume) = &self.object else { return false };
        from_value::<VolumeContents>(&volume.json()).is_ok_and(|contents| contents.is_empty)
    }
}

fn remove_host_remedy(host_name: &str) -> Remedy {
    Remedy::new("berth hosts rm").arg(host_name)
}

/// Which hosts have a volume with a given name.
#[derive(Debug)]
enum VolumeLocation {
    Nowhere,
    /// The volume exists only on this host and has no data, options or containers, so it can be recreated
    /// wherever the first container to use it runs.
    Placeholder(Verbatim<VolumeResource>),
    /// The hosts that have a volume of this name, in order of preference.
    Hosts(Vec<VolumeHolder>),
}

/// The hosts on which a new container may use its volume.
struct VolumeChoice {
    hosts: Vec<HostId>,
    /// The volume after which a new one is created on the container's host.
    template: Option<Verbatim<VolumeResource>>,
    /// Whether other hosts will do too, since there is no data yet.
    is_soft: bool,
    /// Tells the client which of several volumes of that name the container gets.
    warning: Option<String>,
}

impl Router {
    /// Finds the hosts that have a volume. A placeholder is a volume on this host without data, options or containers,
    /// which can be recreated anywhere.
    ///
    /// Fails rather than return `Nowhere` or `Placeholder` while its data may be on a host that cannot be asked,
    /// because the caller would then use an empty volume.
    async fn locate_volume(self: &Arc<Self>, name: &str) -> Result<VolumeLocation, ClusterError> {
        let is_moving = || self.store.snapshot().move_of_volume(name).is_some();
        let was_moving = is_moving();

        let local = self.engines.local().volume(name).await?;
        let is_placeholder = match &local {
            Some(volume) => self.is_empty_unused_volume(name, volume).await?,
            None => false,
        };
        let lacks_data_here = local.is_none() || is_placeholder;
        if lacks_data_here {
            self.store.wait_for_initial_sync().await;
            self.store.require_synced()?;
        }

        // Use the same snapshot of the cluster state to search live hosts and lost hosts, so that a host that
        // fails in between is not missed.
        let view = self.store.snapshot();
        let path = volume_inspect_path(name);
        let others = self.locate_on_other_hosts(&view, &path, |inventory| inventory.volumes.contains(name));
        let mut others = self.rank_same_named_volumes(name, others.await).await;
        // Skip the volumes that a restore or promotion has replaced.
        others.retain(|holder| !view.is_replaced(&holder.host, name));

        if others.is_empty() && lacks_data_here {
            // The search above relied on the volume lists that hosts report to the store, which can be incomplete or
            // outdated. Ask the hosts whose lists may lack this volume.
            others = self.locate_unreported_volume(&view, name).await?;
            others.retain(|holder| !view.is_replaced(&holder.host, name));
            // For a moment neither host of a move shows the volume, which must not lead to a new, empty one.
            if others.is_empty() && (was_moving || is_moving()) {
                return Err(volume_moving_error(name).into());
            }
        }

        Ok(match local {
            None if others.is_empty() => VolumeLocation::Nowhere,
            None => VolumeLocation::Hosts(others),
            Some(volume) if is_placeholder && others.is_empty() => VolumeLocation::Placeholder(volume),
            Some(volume) => {
                // This host's volume is the first choice, and a placeholder the last.
                let position = if is_placeholder { others.len() } else { 0 };
                let this_host = Holder {
                    host: self.identity.id.clone(),
                    object: Some(volume),
                };
                others.insert(position, this_host);
                VolumeLocation::Hosts(others)
            }
        })
    }

    /// Finds hosts that have a volume but have not reported it. A host partitioned from the store may still respond.
    ///
    /// Fails if no host has the volume, while one whose report may lack it does not respond.
    async fn locate_unreported_volume(
        self: &Arc<Self>,
        view: &View,
        name: &str,
    ) -> Result<Vec<VolumeHolder>, ClusterError> {
        // Skip the lost hosts that have recently failed to respond, so that not every lookup waits for them.
        let mut unreachable = self
            .unresponsive_hosts
            .lock()
            .unwrap_or_else(PoisonError::into_inner)
            .clone();
        unreachable.retain(|host, since| view.is_host_lost(host) && since.elapsed() < UNREACHABLE_CACHE_TTL);

        // A host's status report cannot rule out the volume if it has hit its size limit, if the volume is anonymous
        // (reports omit those), or if the store was restored from a backup and the report is outdated.
        let report_may_lack_it = |host: &HostId| {
            let status = view.status.get(host);
            let is_truncated = status.is_some_and(|status| status.inventory.volumes.len() >= MAX_INVENTORY_ITEMS);
            let is_incomplete = is_truncated || is_anonymous_volume(name) || view.restored.contains_key(host);
            is_incomplete && view.hosts.contains_key(host)
        };
        let is_queried = |host: &HostId| {
            if *host == self.identity.id || unreachable.contains_key(host) {
                return false;
            }
            view.is_host_lost(host) || report_may_lack_it(host)
        };
        let responses = self
            .query_hosts(&volume_inspect_path(name), is_queried, CONNECT_TIMEOUT)
            .await;

        let mut holders = Vec::new();
        for (host, response) in responses {
            match response {
                Ok(response) if response.status.is_success() => holders.push(Holder::from_response(host.id, &response)),
                Ok(_) => {}
                Err(_) => drop(unreachable.insert(host.id, Instant::now())),
            }
        }
        let possible_holder = unreachable.keys().find(|host| report_may_lack_it(host)).cloned();
        *self.unresponsive_hosts.lock().unwrap_or_else(PoisonError::into_inner) = unreachable;

        if let Some(host) = possible_holder
            && holders.is_empty()
        {
            let host = view.host_name(&host);
            return Err(ClusterError::unavailable(message!(
                "{host} may have a volume {name}: it is silent, and the store was restored, the volume is anonymous, \
                 or the host has {MAX_INVENTORY_ITEMS} volumes or more. If that host is gone for good: {}",
                remove_host_remedy(host)
            )));
        }
        Ok(holders)
    }

    /// Orders same-named volumes: in use first, then on unreachable hosts (possibly in use), then non-empty,
    /// then oldest.
    async fn rank_same_named_volumes(&self, name: &str, holders: Vec<VolumeHolder>) -> Vec<VolumeHolder> {
        let has_duplicates = holders.len() > 1;
        let mut ranked = Vec::new();
        for holder in holders {
            let is_used = has_duplicates
                && !holder.is_unreachable()
                && self.engines.for_host(&holder.host).is_unused("volume", name).await == Ok(false);
            // An unreachable host's volume has no time, and `None` sorts before every time.
            let volume = holder.object.as_ref();
            let created = volume.and_then(|volume| volume.created_at.parse::<Timestamp>().ok());
            ranked.push(((!is_used, holder.is_known_empty(), created), holder));
        }

        ranked.sort_by_key(|(rank, _)| *rank);
        ranked.into_iter().map(|(_, holder)| holder).collect()
    }

    /// Finds another host with a Compose project's volumes; `None` if this host has any. Hosts report only
    /// volume names, so those with the `PROJECT_` prefix are inspected.
    pub(super) async fn host_of_project(self: &Arc<Self>, project: &str) -> Option<HostId> {
        let view = self.store.snapshot();
        let prefix = format!("{project}_");
        let ready = view.status.iter().filter(|(host, _)| view.is_host_ready(host));
        let names = ready.flat_map(|(_, status)| &status.inventory.volumes);
        let names: BTreeSet<&String> = names.filter(|name| name.starts_with(&prefix)).collect();

        let mut found = Vec::new();
        for name in names.into_iter().take(MAX_PROJECT_VOLUMES) {
            if let Ok(VolumeLocation::Hosts(holders)) = self.locate_volume(name).await
                && let Some(Holder { host, object }) = holders.into_iter().next()
                && let Some(volume) = object
                && let owner = volume
                    .labels
                    .as_ref()
                    .and_then(|labels| labels.get(COMPOSE_PROJECT_LABEL))
                && owner.is_none_or(|owner| owner == project)
            {
                // Give lowest priority to volumes without the Compose project label: they were created
                // manually, e.g. to restore a backup.
                found.push((owner.is_none(), host != self.identity.id, host));
            }
        }

        let (_, is_other, host) = found.into_iter().min()?;
        is_other.then_some(host)
    }

    pub(super) async fn has_volume(&self, name: &str) -> Result<bool, ClusterError> {
        Ok(self.engines.local().volume(name).await?.is_some())
    }

    /// Whether a container with this volume has to be on this host.
    pub(super) async fn volume_resolves_locally(self: &Arc<Self>, name: &str) -> Result<bool, ClusterError> {
        let location = self.locate_volume(name).await?;
        Ok(matches!(location, VolumeLocation::Hosts(holders) if holders[0].host == self.identity.id))
    }

    /// The host that handles requests about a volume: this one if none has it.
    pub(super) async fn find_volume(self: &Arc<Self>, name: &str) -> Result<HostId, ClusterError> {
        let VolumeLocation::Hosts(mut holders) = self.locate_volume(name).await? else {
            return Ok(self.identity.id.clone());
        };
        let holder = holders.swap_remove(0);
        if !holder.is_unreachable() {
            return Ok(holder.host);
        }

        let view = self.store.view.borrow();
        let host = view.host_name(&holder.host);
        // A host that is not removed stops the users of a restored volume when it returns.
        let advice = match view.restore_advice(&holder.host, name) {
            Some(restore) => restore.to_message(),
            None => message!("remove it: {}", remove_host_remedy(host)),
        };
        Err(ClusterError::unavailable(message!(
            "volume {name} is on {host}, which does not respond. If that host and its disk are gone for good, {}",
            advice
        )))
    }

    /// The labels of a volume, if any host has it. Fails if the one that has it, or may have it, does not respond.
    pub(crate) async fn volume_labels(
        self: &Arc<Self>,
        name: &str,
    ) -> Result<Option<BTreeMap<String, String>>, ClusterError> {
        let host = self.find_volume(name).await?;
        let volume = self.engines.for_host(&host).volume(name).await?;
        Ok(volume.map(|volume| volume.labels.clone().unwrap_or_default()))
    }

    /// Handles `volume rm`. If this host has the volume, removes that copy, even if it is an empty duplicate.
    /// If several other hosts have it instead, fails with a conflict.
    pub(super) async fn remove_volume(self: &Arc<Self>, head: &RequestHead, name: &str) -> Result<Route, ClusterError> {
        check_not_moving(&self.store.snapshot(), name)?;
        if self.has_volume(name).await? {
            return Ok(self.forward_locally(head));
        }

        self.store.require_majority("volume", name).await?;
        if let VolumeLocation::Hosts(holders) = self.locate_volume(name).await?
            && holders.len() > 1
        {
            let view = self.store.snapshot();
            let hosts: Vec<&str> = holders.iter().map(|holder| view.host_name(&holder.host)).collect();
            return Err(ClusterError::conflict(format!(
                "each of {} has a volume {name}: remove it on the host that you mean",
                hosts.join(", ")
            )));
        }

        let host = self.find_volume(name).await?;
        // `find_volume` returns this host if no host has the volume. Then only the store's record of it may be left to
        // remove.
        let is_on_no_host = host == self.identity.id;
        if is_on_no_host && is_abandoned_by_removal(&self.store.snapshot(), name) {
            let decide = |state: &State| {
                check_giving_up(state, name)?;
                abandon_volume(state, name, None)
            };
            self.store.commit_guarded(&decide).await?;
            return Ok(Route::Status(StatusCode::NO_CONTENT));
        }

        Ok(Route::Forward(host, head.target.clone()))
    }

    /// Handles `volume create`. Creating a volume that exists on any host returns that volume, as on a single engine.
    pub(super) async fn create_volume(
        self: &Arc<Self>,
        head: &RequestHead,
        body: &[u8],
    ) -> Result<Route, ClusterError> {
        let request: Value = serde_json::from_slice(body).unwrap_or_default();
        let name = &from_object::<NamedVolume>(&request).name;
        if name.is_empty() {
            return Ok(self.forward_locally(head));
        }

        if self.has_volume(name).await? {
            return self.ensure_volume(head, name, &request).await;
        }

        // Without a majority, this host cannot rule out that another one has the volume.
        self.store.require_majority("volume", name).await?;
        let is_on_other_host = self.find_volume(name).await? != self.identity.id;
        if is_on_other_host {
            return self.ensure_volume(head, name, &request).await;
        }

        // The view must catch up again, since the previous holder of the reservation may have created the volume. After
        // an error the reservation is left to expire, because the volume may exist without a record.
        let reserved_at = self.reserve_volume_name(name).await?;
        self.store.require_majority("volume", name).await?;
        let route = self.ensure_volume(head, name, &request).await?;

        // If this fails, the key expires. By now it may be another request's.
        let only_own = DeleteOptions {
            prev_index: Some(reserved_at),
            ..DeleteOptions::default()
        };
        drop(self.store.client.delete(&reservation_key(name), &only_own).await);
        Ok(route)
    }

    /// Waits until no other request is creating a volume of this name, and makes later ones wait. Returns the
    /// reservation's index.
    async fn reserve_volume_name(&self, name: &str) -> Result<u64, ClusterError> {
        let key = reservation_key(name);
        let only_if_free = SetOptions {
            ttl: Some(RESERVATION_TTL.as_secs()),
            prev_exist: Some(false),
            ..SetOptions::default()
        };

        let deadline = Instant::now() + RESERVATION_TIMEOUT;
        let mut has_failed_before = false;
        while Instant::now() < deadline {
            let own_id = self.identity.id.as_str();
            match self.store.client.set(&key, own_id, &only_if_free).await {
                Ok(response) => return Ok(response.event.node.modified_index),
                Err(error) if error.store_code() == Some(KEY_EXISTS) => sleep(RESERVATION_RETRY_INTERVAL).await,
                // A store that takes no key, as on a full disk, could not record the volume either.
                Err(error) if has_failed_before => {
                    return Err(ClusterError::unavailable(format!(
                        "volume {name} is not created, since the cluster's store cannot record it: {error}"
                    )));
                }
                // It may have met an election, so try again once there is a leader.
                Err(_) => {
                    has_failed_before = true;
                    self.store.require_majority("volume", name).await?;
                }
            }
        }
        Err(ClusterError::unavailable(format!(
            "volume {name} is being created by another request: repeat the command"
        )))
    }

    /// Sends a request to create a volume to the host that has it, or else to this one, and waits for its record.
    async fn ensure_volume(
        self: &Arc<Self>,
        head: &RequestHead,
        name: &str,
        request: &Value,
    ) -> Result<Route, ClusterError> {
        let host = self.find_volume(name).await?;
        self.remember_requested_volume(name);

        let response = self
            .engines
            .send(&host, Method::POST, &head.target, Some(request), LOCAL_TIMEOUT)
            .await?;

        // Wait for the store to record the volume even if it already existed, since an earlier create may not
        // have been recorded.
        if response.status.is_success() && !self.wait_for_volume_report(&host, name).await {
            return Err(ClusterError::unavailable(format!(
                "the volume {name} exists, but the cluster's store has not recorded it, so other hosts may not know it"
            )));
        }
        Ok(Route::pass_through(&response))
    }

    fn remember_requested_volume(&self, name: &str) {
        let mut requested = self.requested_volumes.lock().unwrap_or_else(PoisonError::into_inner);
        if requested.len() >= MAX_REMEMBERED_VOLUME_NAMES {
            requested.clear();
        }
        requested.insert(name.to_owned());
    }

    /// Waits until a host's volume is recorded in the store; returns false on timeout. If the host failed
    /// before then, another host would create an empty volume of the same name.
    pub(super) async fn wait_for_volume_report(&self, host: &HostId, name: &str) -> bool {
        let is_reported = |view: &View| is_volume_reported(view, host, name).then_some(());
        self.store
            .wait_for_cached_state(QUORUM_TIMEOUT, is_reported)
            .await
            .is_some()
    }

    /// Whether this volume was requested with `volume create` on this host and no container has used it
    /// since. `is_used_now` clears that flag.
    pub(super) fn is_volume_requested(&self, name: &str, is_used_now: bool) -> bool {
        let mut requested = self.requested_volumes.lock().unwrap_or_else(PoisonError::into_inner);
        if is_used_now {
            requested.remove(name)
        } else {
            requested.contains(name)
        }
    }

    /// Restricts a new container's placement to the hosts that have its volume `name`. While the volume has no data,
    /// the restriction is soft: the scheduler may choose another host, which then creates the volume.
    ///
    /// `is_requested` says that a client has just asked this host to create the volume. Returns a warning if several
    /// hosts have a volume of that name.
    pub(super) async fn pin_to_volume_host(
        self: &Arc<Self>,
        request: &mut Request,
        name: &str,
        is_requested: bool,
    ) -> Result<Option<String>, ClusterError> {
        let location = self.locate_volume(name).await?;
        let may_have_files = match &location {
            VolumeLocation::Hosts(holders) => !holders.iter().all(VolumeHolder::is_known_empty),
            VolumeLocation::Nowhere | VolumeLocation::Placeholder(_) => false,
        };
        // If this container replaces one whose volume is lost, it must not silently get another volume of that name.
        check_own_copy(&self.store.snapshot(), request, name, may_have_files)?;

        let choice = match location {
            VolumeLocation::Nowhere => {
                check_not_lost(&self.store.snapshot(), name)?;
                VolumeChoice {
                    hosts: Vec::new(),
                    template: None,
                    is_soft: true,
                    warning: None,
                }
            }
            VolumeLocation::Placeholder(volume) => VolumeChoice {
                hosts: vec![self.identity.id.clone()],
                template: Some(volume),
                is_soft: true,
                warning: None,
            },
            VolumeLocation::Hosts(holders) => self.choose_among_holders(request, name, holders, is_requested),
        };

        if let Some(volume) = choice.template {
            let mut body = pick_fields(&volume.json(), &["Name", "Driver", "Labels"]);
            // Copy the driver options too, because they may specify where the data is stored.
            body["DriverOpts"] = json!(volume.options);
            request.volumes.insert(name.to_owned(), body);
        }
        let resource = LocalResource::Volume(name.to_owned());
        add_host_restriction(request, resource, Pin::volume(name), choice.hosts, choice.is_soft);
        Ok(choice.warning)
    }

    /// Decides which of the existing volumes of this name a new container may use. `holders` are the hosts that have
    /// one, best first, and is not empty. `is_requested` says that a client has just asked this host to create the
    /// volume.
    fn choose_among_holders(
        &self,
        request: &Request,
        name: &str,
        mut holders: Vec<VolumeHolder>,
        is_requested: bool,
    ) -> VolumeChoice {
        let view = self.store.snapshot();
        // Put first the host whose volume was used by the container that this one replaces.
        holders.sort_by_key(|holder| !is_used_by(&view, request, &holder.host, name));
        let hosts: Vec<HostId> = holders.iter().map(|holder| holder.host.clone()).collect();

        // After `volume create`, a constraint that names another host asks for a new volume there.
        if let Some(constrained_host) = self.host_from_constraints(request)
            && is_requested
            && !hosts.contains(&constrained_host)
        {
            let warning = format!(
                "volume {name} is on {}; the constraint gives this container a new one of that name on {}",
                view.host_name(&hosts[0]),
                view.host_name(&constrained_host)
            );
            return VolumeChoice {
                hosts: vec![constrained_host],
                template: holders.swap_remove(0).object,
                is_soft: false,
                warning: Some(warning),
            };
        }

        // With a mandatory constraint, offer all holders, so that the scheduler can choose one that meets it.
        let has_hard_constraint = !request.constraints.iter().all(berth_cluster_model::Rule::is_soft);
        if hosts.len() == 1 || has_hard_constraint {
            return VolumeChoice {
                hosts,
                template: None,
                is_soft: false,
                warning: None,
            };
        }

        // Prefer a host that also has the required networks and containers.
        let fits = |host: &&HostId| request.pins.iter().all(|pin| pin.is_soft || pin.hosts.contains(host));
        let chosen = hosts.iter().find(fits).unwrap_or(&hosts[0]);
        let host_names: Vec<&str> = hosts.iter().map(|host| view.host_name(host)).collect();
        let warning = format!(
            "each of {} has a volume {name}; this container gets that of {}",
            host_names.join(", "),
            view.host_name(chosen)
        );
        VolumeChoice {
            hosts: vec![chosen.clone()],
            template: None,
            is_soft: false,
            warning: Some(warning),
        }
    }

    /// The host that a request's constraints require by name or ID.
    fn host_from_constraints(&self, request: &Request) -> Option<HostId> {
        let wanted = request
            .constraints
            .iter()
            .find_map(berth_cluster_model::Rule::required_host)?;
        let is_wanted = |text: &str| text.eq_ignore_ascii_case(wanted);
        let host = self
            .hosts()
            .into_iter()
            .find(|host| is_wanted(host.id.as_str()) || is_wanted(&host.name))?;
        Some(host.id)
    }

    /// Removes an empty, unused local volume after the container that needs it was created on another host.
    pub(super) async fn remove_empty_unused_volume(&self, name: &str) {
        if let Ok(Some(volume)) = self.engines.local().volume(name).await
            && self.is_empty_unused_volume(name, &volume).await == Ok(true)
        {
            // Ignore errors: removal fails harmlessly if a container has just started using the volume.
            drop(self.agent.local_engine().await.remove_placeholder(name).await);
        }
    }

    /// Whether a volume of this host has no data, no options and no container.
    async fn is_empty_unused_volume(&self, name: &str, volume: &VolumeResource) -> Result<bool, ClusterError> {
        let is_plain = volume.options.as_ref().map_or(VolumeKind::Managed, VolumeKind::of) == VolumeKind::Managed;
        let entries = tokio::fs::read_dir(&volume.mountpoint).await;
        let is_empty = match entries {
            Ok(mut entries) => matches!(entries.next_entry().await, Ok(None)),
            Err(_) => false,
        };
        Ok(is_plain && is_empty && self.engines.local().is_unused("volume", name).await?)
    }
}
