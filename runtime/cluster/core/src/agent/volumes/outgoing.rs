//! The source's side of a move: checks and marks the volumes, and drives the copy.

use std::io;
use std::os::unix::net::UnixStream;
use std::sync::Arc;
use std::time::Duration;

use berth_cluster_model::volumes::VolumeMove;
use berth_cluster_model::volumes::mover::Transfer;
use berth_futures::boxed;
use berth_volumes::{Connection, Control, Offer, Sender, VolumeSettings, pause};
use berth_wire::ids::ContainerId;
use berth_wire::message::MessageError;
use tokio::sync::watch;
use tokio::task::JoinSet;
use tokio::time::timeout;

use super::inspection::InspectionRequest;
use super::{message_of, run_blocking};
use crate::agent::AgentState;
use crate::local_engine::{LocalEngine, VolumeUsers};
use crate::transport::tls::PeerService;

/// How often the progress is reported. Each report is a write that every host receives.
const PROGRESS_INTERVAL: Duration = Duration::from_secs(1);

/// A transfer that runs in the background until it is dropped.
pub(super) struct Outgoing {
    source: Arc<Source>,
    _task: JoinSet<()>,
}

impl Outgoing {
    pub(super) fn start(agent: &Arc<AgentState>, engine: &Arc<dyn LocalEngine>, moving: &Arc<VolumeMove>) -> Self {
        let source = Arc::new(Source {
            agent: Arc::clone(agent),
            engine: Arc::clone(engine),
            moving: Arc::clone(moving),
            state: watch::Sender::new(Transfer::Copying {
                copied_bytes: 0,
                total_bytes: 0,
            }),
        });
        let (mut task, shared) = (JoinSet::new(), Arc::clone(&source));
        task.spawn(boxed(async move {
            shared.report(shared.transfer().await.map(|()| Transfer::Verified))
        }));
        Self { source, _task: task }
    }

    /// The ID of the move, and how far its transfer is.
    pub(super) fn status(&self) -> (String, Transfer) {
        (self.source.moving.id.clone(), self.source.state.borrow().clone())
    }

    /// Marks the volumes and starts the last pass. Marking is not left to the background, where it could overtake the
    /// steps that undo an aborted move.
    pub(super) async fn finish(&self) {
        let marked = self.source.mark().await;
        self.source.report(marked.map(|()| Transfer::Finishing));
    }
}

struct Source {
    agent: Arc<AgentState>,
    engine: Arc<dyn LocalEngine>,
    moving: Arc<VolumeMove>,
    state: watch::Sender<Transfer>,
}

impl Source {
    /// Changes the state, unless the transfer has already failed.
    fn report(&self, result: io::Result<Transfer>) {
        let next = result.unwrap_or_else(|error| {
            tracing::warn!(volumes = ?self.moving.volumes, %error, "cannot move volumes");
            Transfer::Failed(message_of(&error))
        });
        self.state.send_modify(|state| {
            if !matches!(state, Transfer::Failed(_)) {
                *state = next;
            }
        });
        self.agent.mover.notify();
    }

    async fn transfer(&self) -> io::Result<()> {
        let volumes = self.check_volumes().await?;
        self.check_replaceable().await?;
        let peer = self
            .agent
            .engines
            .connect_peer(&self.moving.target, PeerService::Volume)
            .await;
        let (mut connection, socket) = Connection::start(peer.map_err(io::Error::other)?)?;
        let sender = self.copy_live(volumes, socket, connection.control()).await?;
        let marked = async {
            pause::wait_at("copied").await;
            self.report(Ok(Transfer::Copied));
            let mut states = self.state.subscribe();
            drop(states.wait_for(|state| *state == Transfer::Finishing).await);
        };
        tokio::select! {
            () = marked => {}
            reason = connection.closed() => return Err(reason),
        }
        pause::wait_at("locked").await;
        run_blocking(move || sender.finish()).await?;
        pause::wait_at("verified").await;
        Ok(())
    }

    /// Copies the volumes over `socket` while their containers still run, and reports the progress. Returns the sender,
    /// which makes the last pass once the containers have stopped.
    async fn copy_live(
        &self,
        volumes: Vec<VolumeSettings>,
        socket: UnixStream,
        control: Arc<Control>,
    ) -> io::Result<Sender<UnixStream>> {
        let roots = volumes
            .iter()
            .map(|volume| self.engine.data_dir(&volume.name))
            .collect();
        let shared = Arc::clone(&control);
        let mut sender = run_blocking(move || Sender::new(socket, roots, shared)).await?;
        let total_bytes = sender.total_bytes();

        let offer = Offer {
            move_id: self.moving.id.clone(),
            volumes,
            remapped_root: self.engine.remapped_root(),
            total_bytes,
        };

        let mut passes = berth_futures::spawn_blocking(move || sender.copy_live(&offer).map(|()| sender));
        loop {
            // The later passes read changed files again, so more may be read than the volumes have.
            let copied_bytes = control.read_bytes().min(total_bytes);
            self.report(Ok(Transfer::Copying {
                copied_bytes,
                total_bytes,
            }));
            if let Ok(ended) = timeout(PROGRESS_INTERVAL, &mut passes).await {
                return ended?;
            }
        }
    }

    async fn mark(&self) -> io::Result<()> {
        let _marking = self.agent.mover.marking.lock().await;
        if self.agent.store.snapshot().volume_move(&self.moving.id).is_none() {
            return Err(io::Error::other("the move was aborted"));
        }
        self.engine.mark_outgoing(&self.moving.volumes, &self.moving.id).await?;
        self.check_volumes().await.map(drop)
    }

    /// Fails if a volume could not be set aside after the commit, when the move can no longer be aborted.
    async fn check_replaceable(&self) -> io::Result<()> {
        let request = InspectionRequest::of_disks(self.moving.volumes.iter().cloned());
        for (name, found) in request.run(&self.engine).await {
            let checked = found.check_replaceable(&name, &self.agent.identity.name());
            checked.map_err(|error| io::Error::other(MessageError((&error).into())))?;
        }
        Ok(())
    }

    /// Asks the engine whether the volumes can move, since the scheduler has decided from a status that may be stale.
    async fn check_volumes(&self) -> io::Result<Vec<VolumeSettings>> {
        let users = self.engine.containers_by_volume().await?;
        check_users(&self.moving, &users, |id| self.agent.tasks.contains(id)).map_err(io::Error::other)?;
        let settings = self.moving.volumes.iter().map(|name| match self.engine.volume(name) {
            Some(volume) if volume.has_options => Err(io::Error::other(format!("volume {name} has driver options"))),
            Some(volume) => Ok(volume),
            None => Err(io::Error::other(format!("volume {name} does not exist"))),
        });
        settings.collect()
    }
}

/// Fails if the move would separate a container from one of its volumes.
fn check_users(moving: &VolumeMove, users: &VolumeUsers, is_task: impl Fn(&ContainerId) -> bool) -> Result<(), String> {
    for (volume, containers) in users {
        for id in containers.iter().map(|id| ContainerId::new(id)) {
            let problem = match (moving.volumes.contains(volume), moving.containers.contains_key(&id)) {
                (true, false) if !is_task(&id) => "the host keeps that container, such as one of its own socket",
                (false, true) => "that volume is not part of the move",
                _ => continue,
            };
            let short = id.short();
            return Err(format!("container {short} uses volume {volume}, but {problem}"));
        }
    }
    Ok(())
}

#[cfg(test)]
mod tests {
    use std::collections::BTreeMap;

    use berth_wire::ids::HostId;

    use super::*;

    #[test]
    fn containers_and_their_volumes_move_together() {
        let moving = VolumeMove {
            volumes: ["data".to_owned()].into(),
            containers: [(ContainerId::new("db"), BTreeMap::new())].into(),
            ..VolumeMove::new(HostId::new("a"), HostId::new("b"))
        };
        for (volume, user, is_allowed) in [
            ("data", "db", true),
            ("data", "task", true),
            ("data", "local", false),
            ("other", "db", false),
            ("other", "task", true),
            ("other", "local", true),
        ] {
            let users = VolumeUsers::from([(volume.to_owned(), [user.to_owned()].into())]);
            let result = check_users(&moving, &users, |id| id.as_str() == "task");
            assert_eq!(result.is_ok(), is_allowed, "{volume}, {user}");
        }
    }
}
