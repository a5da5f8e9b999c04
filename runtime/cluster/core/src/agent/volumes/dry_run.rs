//! A move's target checks that it can create the tasks that follow the volumes, which are placed only after the
//! commit. Placed containers need no check, since their handover creates them before it.

use std::io::{self, ErrorKind};

use berth_cluster_model::State;
use berth_cluster_model::volumes::VolumeMove;
use berth_cluster_model::volumes::users::{FutureTask, future_tasks};
use berth_wire::docker::CreateRequest;
use berth_wire::ids::HostId;
use berth_wire::message;
use berth_wire::message::MessageError;

use super::{empty_binds, message_of, run_blocking};
use crate::agent::ports::unavailable_ports;
use crate::agent::tasks::wait_for_overlays;
use crate::agent::{AgentState, images};
use crate::transport::http::from_value;

/// What a check does about a bind source that this host lacks, and that is an empty directory on the move's source.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(super) enum EmptyBinds {
    /// It fails, without asking the source. That of a restore may be lost.
    Required,
    /// It passes. The tasks still run, and may yet write there.
    Allowed,
    /// It creates the directory.
    Created,
}

/// Fails with the first thing that this host lacks. Fetches missing images.
pub(super) async fn check_tasks(agent: &AgentState, moving: &VolumeMove, binds: EmptyBinds) -> io::Result<()> {
    let (view, mut missing) = (agent.store.snapshot(), Vec::new());
    for task in future_tasks(&view, moving) {
        let mut request: CreateRequest = from_value(&task.body)?;
        if binds != EmptyBinds::Required {
            let on_source: CreateRequest = from_value(&task.body_on_source)?;
            missing.extend(empty_binds::take(agent, &moving.source, &mut request, on_source).await?);
        }
        let checked = check_task(agent, &view, &task, &request, &moving.source).await;
        checked.map_err(|error| {
            io::Error::other(MessageError(message!(
                "service {}: {}",
                task.service,
                message_of(&error)
            )))
        })?;
    }
    if binds == EmptyBinds::Created {
        run_blocking(move || missing.iter().try_for_each(empty_binds::EmptyBind::create)).await?;
    }
    Ok(())
}

/// Fails unless this host can create the task: it needs the images, the overlays and the ports, and the engine must
/// accept `request`. Fetches missing images, also from the move's `source`.
async fn check_task(
    agent: &AgentState,
    state: &State,
    task: &FutureTask<'_>,
    request: &CreateRequest,
    source: &HostId,
) -> io::Result<()> {
    let host = state.hosts.get(&agent.identity.id);
    let architecture = host.and_then(|host| host.facts.get("architecture")).map(String::as_str);
    let Some((image, _)) = task.revision.image_for(architecture) else {
        return Err(io::Error::other("no image for the host's architecture"));
    };

    let needed = task.revision.images_for(architecture);
    images::fetch_for_task(agent, needed, Some(source))
        .await
        .map_err(io::Error::other)?;
    wait_for_overlays(agent, state, task.revision)
        .await
        .map_err(io::Error::other)?;

    // Try to bind the task's published ports, and report the first that fails for one of these causes.
    for (cause, problem) in [
        (ErrorKind::AddrInUse, "is in use"),
        (ErrorKind::AddrNotAvailable, "needs an address that the host lacks"),
    ] {
        if let Some((port, protocol)) = unavailable_ports(&request.host_config.port_bindings, cause).first() {
            return Err(io::Error::other(format!("port {port}/{protocol} {problem}")));
        }
    }

    let engine = agent.local_engine().await;
    engine.check_create(&image.id, request).await
}
