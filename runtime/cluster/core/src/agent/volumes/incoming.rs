//! The target's side of a move: admits the source's connection, and receives into marked volumes.

use std::fs::File;
use std::io;
use std::os::unix::net::UnixStream;
use std::path::PathBuf;
use std::sync::Arc;
use std::time::Duration;

use berth_cluster_model::volumes::{MovePhase, VolumeMove};
use berth_futures::boxed;
use berth_volumes::{Connection, Offer, Receiver, check_space};
use berth_wire::ids::HostId;
use berth_wire::message::MessageError;
use tokio::runtime::Handle;

use super::dry_run::{EmptyBinds, check_tasks};
use super::run_blocking;
use crate::agent::{AgentState, images};
use crate::local_engine::LocalEngine;
use crate::state::view::View;
use crate::transport::tls::Duplex;

/// How long this host's view may lag behind the source's. Then the offer is rejected.
const VIEW_TIMEOUT: Duration = Duration::from_secs(10);

/// Serves a connection from the authenticated host `source`, which also gets the errors.
pub(crate) async fn receive(agent: &Arc<AgentState>, peer: Box<dyn Duplex>, source: &HostId) -> io::Result<()> {
    let (mut connection, socket) = Connection::start(peer)?;
    let control = connection.control();
    let receiver = run_blocking(move || Receiver::new(socket, control)).await?;
    let result = match find_move(agent, receiver.offer(), source).await {
        Ok(moving) => tokio::select! {
            result = accept(agent, &moving, receiver) => result,
            () = agent.wait_for_end_of_move(&moving.id) => return Ok(()),
        },
        Err(error) => run_blocking(move || receiver.run(Err(error))).await,
    };
    // Let the last response reach the source.
    connection.closed().await;
    result
}

/// Requires that the scheduler has ordered exactly this copy, to this process.
async fn find_move(agent: &AgentState, offer: &Offer, source: &HostId) -> io::Result<Arc<VolumeMove>> {
    let find = |view: &View| {
        let moving = view.volume_moves.get(source)?;
        (moving.id == offer.move_id).then(|| Arc::clone(&moving.value))
    };
    let found = agent.store.wait_for_cached_state(VIEW_TIMEOUT, find).await;
    let expected = found.filter(|moving| {
        moving.target == agent.identity.id
            && moving.target_lease == agent.identity.lease
            && moving.phase == MovePhase::Copying
            && offer.volumes.iter().map(|volume| &volume.name).eq(&moving.volumes)
    });
    expected.ok_or_else(|| io::Error::other(format!("{} does not expect this move", agent.identity.name())))
}

async fn accept(agent: &Arc<AgentState>, moving: &Arc<VolumeMove>, receiver: Receiver<UnixStream>) -> io::Result<()> {
    let engine = agent.local_engine().await;
    let prepared = prepare(agent, &*engine, moving, receiver.offer()).await;
    let guard = agent.mover.incoming_lock(&moving.id).read_owned().await;
    let receiver = receiver.with_check(blocking_check(Arc::clone(agent), Arc::clone(moving)));
    let agent = Arc::clone(agent);
    run_blocking(move || {
        // The thread holds the lock, because it outlives a cancelled caller.
        let _guard = guard;
        let roots = prepared.and_then(|()| create_volumes(&*engine, receiver.offer()));
        agent.mover.notify();
        receiver.run(roots)
    })
    .await
}

/// [`check_tasks`] for the receiver's thread. A copy can take hours, in which the services and this host change.
fn blocking_check(agent: Arc<AgentState>, moving: Arc<VolumeMove>) -> impl Fn(bool) -> io::Result<()> {
    let runtime = Handle::current();
    move |is_complete: bool| {
        let binds = if is_complete {
            EmptyBinds::Created
        } else {
            EmptyBinds::Allowed
        };
        let (agent, moving) = (Arc::clone(&agent), Arc::clone(&moving));
        let check = runtime.spawn(boxed(async move {
            tokio::select! {
                checked = check_tasks(&agent, &moving, binds) => checked,
                () = agent.wait_for_end_of_move(&moving.id) => Err(io::Error::other("the move was aborted")),
            }
        }));
        runtime.block_on(check)?
    }
}

async fn prepare(agent: &AgentState, engine: &dyn LocalEngine, moving: &VolumeMove, offer: &Offer) -> io::Result<()> {
    agent.wait_for_aborted_moves().await;
    if offer.remapped_root != engine.remapped_root() {
        return Err(io::Error::other(
            "the hosts differ in --userns-remap, so the files would have the wrong owners",
        ));
    }
    let (directory, bytes) = (engine.volumes_dir(), offer.total_bytes);
    run_blocking(move || check_space(&File::open(directory)?, bytes)).await?;
    for image in &moving.images {
        images::fetch_from(agent, image, &[&moving.source], None)
            .await
            .map_err(|error| io::Error::other(MessageError((&error).into())))?;
    }
    check_tasks(agent, moving, EmptyBinds::Allowed).await
}

/// Returns their data directories. A move is accepted only once, because a second connection finds the names taken.
fn create_volumes(engine: &dyn LocalEngine, offer: &Offer) -> io::Result<Vec<PathBuf>> {
    let mut roots = Vec::new();
    for volume in &offer.volumes {
        engine.create_incoming(volume, &offer.move_id)?;
        roots.push(engine.data_dir(&volume.name));
    }
    Ok(roots)
}
