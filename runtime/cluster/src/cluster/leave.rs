//! `berth leave` and `berth hosts rm`. Each step rests on a quorum read, and the steps that can be refused come first.

use std::sync::Arc;
use std::time::Duration;

use berth_scheduler::keys::of as key;
use berth_sdk::{EtcdClient, SdkError};
use berth_wire::cluster::{DIRECTORY, HostDocument};
use berth_wire::transaction::{DeleteWrite, Transaction, Write};
use tokio::time::{Instant, sleep};

use super::change::not_in_one;
use super::{Active, Cluster};
use crate::refusal::Refusal;
use crate::roles::StoreRole;
use crate::schedule::is_conflict;
use crate::state::Confirmed;

/// For how long a step is retried: long enough for an election.
const STORE_TIMEOUT: Duration = Duration::from_secs(5);
/// Pause between two attempts.
const RETRY_INTERVAL: Duration = Duration::from_millis(100);
/// The store's limit on the conditions and writes of one transaction.
const MAX_WRITES: usize = 100;

impl Cluster {
    /// Removes another host, which will not come back, or has to join anew.
    pub(crate) async fn forget(&self, host: &HostDocument, force: bool) -> Result<(), Refusal> {
        let _changing = self.changing.lock().await;
        let active = self.active().ok_or_else(not_in_one)?;
        let failed = |error: SdkError| {
            let reason = error.chain();
            Refusal::unavailable(format!("{} is still a host of the cluster: {reason}", host.name))
        };
        let state = retry(|| Confirmed::read(&active.store)).await.map_err(failed)?;
        if !state.is_lost(&host.id) && !force {
            return Err(Refusal::wrong(format!(
                "node {} is not down and can't be removed: run berth leave there, or repeat this with --force",
                host.name
            )));
        }
        // Its document may not say yet that it is a member. Members are known by name, which older versions could give twice.
        let is_name_shared = state
            .hosts
            .values()
            .any(|other| other.name == host.name && other.id != host.id);
        if host.is_member || !is_name_shared {
            self.remove_member(&active, &host.name).await?;
        }
        retry(|| delete_host(&active.store, &host.id, |_| false))
            .await
            .map_err(failed)?;
        tracing::info!(host = host.name, "a host was removed from the cluster");
        Ok(())
    }

    /// Leaves the cluster. The host has a store of its own again. Returns what the operator has to know about its containers and
    /// its data.
    ///
    /// # Errors
    /// When the other hosts cannot be notified, unless `force` is set.
    pub async fn leave(&self, force: bool) -> Result<Vec<String>, Refusal> {
        let _changing = self.changing.lock().await;
        let active = self.active().ok_or_else(not_in_one)?;
        let was_last = match self.deregister(&active).await {
            Ok(was_last) => was_last,
            Err(error) if force => {
                tracing::warn!(
                    reason = error.message,
                    "the host leaves without notifying the others"
                );
                false
            }
            Err(error) => return Err(error),
        };
        if active.is_duplicate() {
            // The original has them. Here they would run a second time, under the same ids.
            for id in active.records.ids() {
                crate::copies::steps::remove(&active, &id).await?;
            }
        }
        let holds_member = active.own().is_member || self.half.has_saved_store() || self.half.was_removed();
        // The last host keeps the cluster's keys.
        if holds_member && !was_last {
            self.fall_back(StoreRole::Restored).await;
        } else {
            self.fall_back(StoreRole::Alone).await;
            self.half.retire_saved_store()?;
        }
        let containers = if active.is_duplicate() {
            "the placed containers of its original were removed here, and their volumes kept"
        } else {
            "its containers go on"
        };
        let kept = self.half.take_set_aside().into_iter();
        let kept = kept.map(|path| {
            format!(
                "store data that is no longer in use is kept in {}",
                path.display()
            )
        });
        Ok(
            std::iter::once(format!("this host is on its own again; {containers}"))
                .chain(kept)
                .collect(),
        )
    }

    /// Removes this host from the cluster's store; true if it was the last one.
    async fn deregister(&self, active: &Arc<Active>) -> Result<bool, Refusal> {
        let no_majority = |error: SdkError| {
            Refusal::unavailable(format!(
                "the host stays in its cluster, because no majority of the store's members confirms that it leaves: {}. If the \
                 other hosts have removed it or are gone for good: berth leave --force",
                error.chain()
            ))
        };
        if active.is_duplicate() {
            return Ok(false);
        }
        let state = retry(|| Confirmed::read(&active.store))
            .await
            .map_err(no_majority)?;
        let own = active.own();
        if let Some(recorded) = state.hosts.get(&own.id)
            && active.has_original_at(&recorded.address).await
        {
            return Ok(false);
        }
        let is_last = state.hosts.keys().all(|id| *id == own.id);
        if own.is_member && !is_last {
            check_remaining_members(&state, &own.id)?;
            self.remove_member(active, &own.name).await.map_err(|error| {
                Refusal::unavailable(format!("the host stays in its cluster: {}", error.message))
            })?;
            self.become_gateway(active).await?;
        }
        self.stop_agents().await;
        let deleted = if is_last {
            let transaction = Transaction {
                conditions: vec![state.no_host_joined()],
                writes: vec![delete_tree(DIRECTORY.to_owned())],
            };
            active.store.transaction(&transaction).await.map(drop)
        } else {
            // Its containers become its own: otherwise they would keep running here, and be started elsewhere too.
            retry(|| delete_host(&active.store, &own.id, |id| active.records.get(id).is_some())).await
        };
        let Err(error) = deleted else { return Ok(is_last) };
        let agents = self.start_agents(active);
        if let Some(running) = self.running().as_mut() {
            running.agents = agents;
        }
        Err(if is_last && is_conflict(&error) {
            Refusal::unavailable(
                "the host stays in its cluster, which another host has just joined: try again",
            )
        } else {
            let kept = self.half.take_set_aside().into_iter();
            let kept: String = kept
                .map(|path| format!(" Its member's data is kept in {}.", path.display()))
                .collect();
            Refusal::unavailable(format!(
                "the store has not confirmed that this host has left: {}.{kept} If berth hosts on another host still lists it, \
                 repeat the command; otherwise: berth leave --force",
                error.chain()
            ))
        })
    }
}

/// A member may leave only if the others have a majority without it.
fn check_remaining_members(state: &Confirmed, own: &str) -> Result<(), Refusal> {
    let others = state
        .hosts
        .values()
        .filter(|host| host.is_member && host.id != own);
    let (lost, alive): (Vec<_>, Vec<_>) = others.partition(|host| state.is_lost(&host.id));
    if lost.is_empty() || alive.len() > lost.len() {
        return Ok(());
    }
    let names: Vec<&str> = lost.iter().map(|host| host.name.as_str()).collect();
    Err(Refusal::unavailable(format!(
        "the host stays in its cluster: without it the store would have no majority. First start or remove (berth hosts rm) \
         the silent members: {}",
        names.join(", ")
    )))
}

/// Repeats a step that is safe to repeat.
async fn retry<T, F: Future<Output = Result<T, SdkError>>>(step: impl Fn() -> F) -> Result<T, SdkError> {
    let deadline = Instant::now() + STORE_TIMEOUT;
    loop {
        match step().await {
            Err(_) if Instant::now() < deadline => sleep(RETRY_INTERVAL).await,
            result => return result,
        }
    }
}

fn delete_tree(key: String) -> Write {
    Write::Delete(DeleteWrite {
        key,
        recursive: true,
        ..DeleteWrite::default()
    })
}

/// Deletes the keys of a host, and the records of those of its containers that it `keeps`.
async fn delete_host(store: &EtcdClient, host: &str, keeps: impl Fn(&str) -> bool) -> Result<(), SdkError> {
    let state = Confirmed::read(store).await?;
    let containers = state.containers.iter();
    let kept = containers.filter(|(id, container)| container.host() == Some(host) && keeps(id));
    let mut writes: Vec<Write> = kept.map(|(id, _)| delete_tree(key("containers", id))).collect();
    // The host's document goes last: the scheduler moves the containers of a host without one.
    for (kind, exists) in [
        ("leases", state.leases.contains_key(host)),
        ("status", state.status.contains_key(host)),
        ("settings", state.settings.contains_key(host)),
        ("hosts", state.hosts.contains_key(host)),
    ] {
        writes.extend(exists.then(|| Write::delete(key(kind, host))));
    }
    for writes in writes.rchunks(MAX_WRITES).rev() {
        let transaction = Transaction {
            conditions: Vec::new(),
            writes: writes.to_vec(),
        };
        store.transaction(&transaction).await?;
    }
    Ok(())
}
