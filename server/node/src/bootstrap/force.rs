//! A member that leaves the cluster of which the majority is lost for ever, and goes on alone with all that it has.
//!
//! The new cluster has an id of its own, so that those of the old one can never speak to it again, whatever they still hold. What
//! this member has in its log and could not know to be committed is kept: an answered write may be among it.

use crate::bootstrap::{limits, replica_config};
use crate::config::NodeConfig;
use crate::disk::{Disk, Opened};
use crate::error::NodeError;
use crate::peers::ask;
use crate::tls::Tls;
use berth_replica::{Effect, HardState, Input, Member, Persist, Recovered, Replica, Roster, SnapshotMark};
use berth_store::Store;
use std::collections::BTreeMap;
use std::sync::Arc;

/// Turns in which the log must have been applied: each takes megabytes of it, and the whole of it is in memory.
const MOST_TURNS: usize = 1 << 20;

/// What the disk held, brought to its end.
struct RecoveredState {
    store: Store,
    roster: Roster,
    index: u64,
    term: u64,
}

/// Does what `--force-new-cluster` says, unless it is done already or the cluster is not lost. No port is bound before.
pub(crate) async fn force(config: &NodeConfig, tls: Option<&Arc<Tls>>) -> Result<(), NodeError> {
    let path = || config.data_dir.clone();
    if Disk::holds_removed(&config.data_dir) {
        return Err(NodeError::Removed { path: path() });
    }
    if !Disk::holds_member(&config.data_dir) {
        return Err(NodeError::NothingToForce { path: path() });
    }
    let own = config.clone();
    let opened = blocking(move || Ok(Disk::open(&own.data_dir, &crate::disk::NewMember::default())?)).await?;
    let own = config.clone();
    let (opened, saved_state) = blocking(move || salvage(opened, &own)).await?;
    let Opened { mut disk, origin, .. } = opened;
    let id = origin.identity.member;
    if saved_state.roster.is_empty() {
        return Err(NodeError::NothingToForce { path: path() });
    }
    if !saved_state.roster.contains(id) {
        return Err(NodeError::Removed { path: path() });
    }
    if is_alone(&saved_state.roster, id) {
        tracing::info!("--force-new-cluster: the member is alone already");
        return blocking(move || Ok(disk.note_forced()?)).await;
    }
    if let Some(path) = Disk::forced_before(&config.data_dir) {
        return Err(NodeError::ForcedBefore { path });
    }
    let named: BTreeMap<u64, Member> = origin
        .founders
        .iter()
        .map(|member| (member.id, member.clone()))
        .collect();
    check_lost(&saved_state.roster, &named, id, origin.identity.cluster, tls).await?;
    let persist = alone(&saved_state, id);
    blocking(move || {
        // First the id: a member that was half forced is one of a cluster that has no others, and is forced again.
        let cluster = disk.leave_cluster(&origin)?;
        disk.persist(&persist)?;
        disk.note_forced()?;
        tracing::warn!(
            before = format!("{:x}", origin.identity.cluster),
            now = format!("{cluster:x}"),
            "--force-new-cluster: the member left its cluster, and is a new one alone"
        );
        Ok(())
    })
    .await
}

async fn blocking<T: Send + 'static>(
    work: impl FnOnce() -> Result<T, NodeError> + Send + 'static,
) -> Result<T, NodeError> {
    let done = tokio::task::spawn_blocking(work).await;
    done.unwrap_or(Err(NodeError::Ended))
}

/// Applies the whole log as if all of it were committed. Nothing is written.
fn salvage(mut opened: Opened, config: &NodeConfig) -> Result<(Opened, RecoveredState), NodeError> {
    let mut recovered: Recovered = std::mem::take(&mut opened.recovered);
    let saved = recovered.snapshot.as_ref().map_or(0, |(mark, _)| mark.index);
    let last = recovered.entries.last().map_or(saved, |entry| entry.index);
    recovered.hard_state.commit = last;
    let mut replica = Replica::new(replica_config(&opened.origin, limits(config))?, recovered)?;
    for _ in 0..MOST_TURNS {
        if replica.status().applied >= last {
            break;
        }
        for effect in replica.flush(0) {
            if let Effect::Persist(Persist { number, .. }) = effect {
                replica.queue(Input::Persisted { number }, 0);
            } else if let Effect::Fatal(error) = effect {
                tracing::error!(
                    error = &error as &dyn std::error::Error,
                    "the log cannot be applied"
                );
                return Err(NodeError::Ended);
            }
        }
    }
    let status = replica.status();
    if status.applied < last {
        return Err(NodeError::Ended);
    }
    let saved_state = RecoveredState {
        store: replica.store().clone(),
        roster: replica.roster().clone(),
        index: status.applied,
        term: status.term,
    };
    Ok((opened, saved_state))
}

fn is_alone(roster: &Roster, id: u64) -> bool {
    roster.voters.len() == 1 && roster.votes(id) && roster.members.len() == 1 && !roster.is_joint()
}

/// Refuses if those that answer are a majority together with this member: two clusters would go on from one.
async fn check_lost(
    roster: &Roster,
    named: &BTreeMap<u64, Member>,
    own: u64,
    cluster: u64,
    tls: Option<&Arc<Tls>>,
) -> Result<(), NodeError> {
    let mut answering = Vec::new();
    for member in roster.members.values().filter(|member| member.id != own) {
        let known = if member.peer_urls.is_empty() {
            named.get(&member.id)
        } else {
            Some(member)
        };
        for url in known.into_iter().flat_map(|member| &member.peer_urls) {
            // Another cluster at the URL is none of the members.
            if ask(url, tls).await.is_ok_and(|info| info.cluster == cluster) {
                answering.push((member.id, url.clone()));
                break;
            }
        }
    }
    let lives = |id: u64| id == own || answering.iter().any(|(other, _)| *other == id);
    if !answering.is_empty() && roster.is_quorum(lives) {
        let urls: Vec<&str> = answering.iter().map(|(_, url)| url.as_str()).collect();
        return Err(NodeError::NotLost {
            answering: urls.join(", "),
            needed: roster.voters.len() / 2 + 1,
            voters: roster.voters.len(),
        });
    }
    Ok(())
}

/// The snapshot from which the member goes on, behind everything that was in its log.
fn alone(saved_state: &RecoveredState, id: u64) -> Persist {
    let mut roster = Roster::founding(&[id]);
    if let Some(known) = saved_state.roster.members.get(&id) {
        roster.members.insert(id, known.clone());
    }
    roster.removed = saved_state.roster.removed.clone();
    let gone = saved_state.roster.members.keys().filter(|other| **other != id);
    roster.removed.extend(gone);
    let mark = SnapshotMark {
        index: saved_state.index + 1,
        term: saved_state.term + 1,
        voters: vec![id],
        roster,
        level: 0,
    };
    let hard_state = HardState {
        term: mark.term,
        vote: 0,
        commit: mark.index,
    };
    Persist {
        number: 1,
        snapshot: Some((mark, Box::new(saved_state.store.clone()))),
        entries: Vec::new(),
        hard_state: Some(hard_state),
        must_sync: true,
        after: Vec::new(),
    }
}

#[cfg(test)]
mod tests {
    use super::force;
    use crate::bootstrap::tests::config;
    use crate::disk::{Disk, Identity, NewMember};
    use crate::error::NodeError;
    use berth_replica::{Entry, HardState, Member, Persist};
    use berth_store::{Command, Key, Kind, Put};
    use std::path::Path;

    const WRITES: u64 = 20;

    fn entry(index: u64) -> Entry {
        let key = Key::parse(format!("/k{index}")).expect("a key");
        let command = Command {
            cluster_ms: 0,
            kind: Kind::Set(Put::file(key, index.to_string().into_bytes())),
        };
        Entry {
            index,
            term: 3,
            data: command.encode().into(),
            // Some life of some member, and a number.
            context: [7_u64.to_be_bytes(), index.to_be_bytes()].concat().into(),
            ..Entry::default()
        }
    }

    /// One of three members, with writes in its log of which it knows only some to be committed.
    fn lone_survivor(dir: &Path) {
        let member = |id| Member {
            name: format!("m{id}"),
            // Nothing listens there.
            peer_urls: vec![format!("http://127.0.0.1:{id}")],
            ..Member::bare(id)
        };
        let new_member = NewMember {
            identity: Some(Identity {
                member: 1,
                cluster: 9,
            }),
            founders: vec![member(1), member(2), member(3)],
            ..NewMember::default()
        };
        let mut opened = Disk::open(dir, &new_member).expect("a directory");
        let persist = Persist {
            number: 1,
            snapshot: None,
            entries: (1..=WRITES).map(entry).collect(),
            hard_state: Some(HardState {
                term: 4,
                vote: 2,
                commit: 5,
            }),
            must_sync: true,
            after: Vec::new(),
        };
        opened.disk.persist(&persist).expect("a write");
    }

    fn forced(dir: &Path) -> Result<(), NodeError> {
        let runtime = tokio::runtime::Builder::new_current_thread().enable_all().build();
        let mut config = config(100, 1_000);
        config.data_dir = dir.to_owned();
        runtime.expect("a runtime").block_on(force(&config, None))
    }

    /// The cluster's id; everything else is as it has to be.
    fn check(dir: &Path) -> u64 {
        let opened = Disk::open(dir, &NewMember::default()).expect("a directory");
        let (mark, store) = opened.recovered.snapshot.expect("a snapshot");
        let voters: Vec<u64> = mark.roster.voters.iter().copied().collect();
        assert_eq!((voters, mark.index), (vec![1], WRITES + 1));
        assert!(mark.roster.removed.contains(&2) && mark.roster.removed.contains(&3));
        assert!(opened.recovered.hard_state.term > 4);
        for index in 1..=WRITES {
            let key = Key::parse(format!("/k{index}")).expect("a key");
            store
                .view()
                .get(&key, false)
                .expect("a write that may have been answered");
        }
        opened.origin.identity.cluster
    }

    #[test]
    fn all_of_the_log_is_kept_and_the_cluster_is_another() {
        let dir = tempfile::tempdir().expect("a directory");
        lone_survivor(dir.path());
        forced(dir.path()).expect("a new cluster");
        let cluster = check(dir.path());
        assert_ne!(cluster, 9);
        // Once more does nothing.
        forced(dir.path()).expect("the same cluster");
        assert_eq!(check(dir.path()), cluster);
    }

    #[test]
    fn what_was_cut_off_in_the_middle_is_done_again() {
        let dir = tempfile::tempdir().expect("a directory");
        lone_survivor(dir.path());
        let opened = Disk::open(dir.path(), &NewMember::default()).expect("a directory");
        let half = opened.disk.leave_cluster(&opened.origin).expect("another id");
        drop(opened);
        // Without the flag it is a member of a cluster that has nobody else, and gets nowhere.
        let opened = Disk::open(dir.path(), &NewMember::default()).expect("a directory");
        assert_eq!(opened.origin.founders.len(), 3);
        assert!(opened.recovered.snapshot.is_none());
        drop(opened);
        forced(dir.path()).expect("a new cluster");
        assert!(![9, half].contains(&check(dir.path())));
    }

    #[test]
    fn nothing_is_forced_where_nothing_is() {
        let dir = tempfile::tempdir().expect("a directory");
        let missing = dir.path().join("missing");
        assert!(matches!(forced(&missing), Err(NodeError::NothingToForce { .. })));
        assert!(!missing.exists());
    }
}
