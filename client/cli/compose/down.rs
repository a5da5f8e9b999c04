//! `berth compose down`: stops and removes a project's services, containers and networks.

use berth_compose::{DownOptions, ImageRemoval, Plan};

use super::executor::PlanExecutor;
use super::state::ProjectState;
use super::{ProjectContext, stack};
use crate::args::DownArgs;
use crate::exit::Outcome;

pub(super) async fn down(context: &ProjectContext, args: &DownArgs) -> Outcome {
    // Pass the project only with `--rmi`, to avoid looking up its images needlessly.
    let project = context.project.as_ref().filter(|_| args.rmi.is_some());
    let state = ProjectState::fetch(&context.client, &context.name, project).await?;
    context.check_services(&args.services, &state)?;
    if state.stack.exists() || (state.stack.is_cluster_socket && !state.plain.has_service_containers()) {
        stack::down(context, &state, args).await?;
    }
    let options = DownOptions {
        services: args.services.clone(),
        volumes: args.volumes,
        images: args.rmi.as_deref().map(|which| match which {
            "all" => ImageRemoval::All,
            _ => ImageRemoval::Local,
        }),
        remove_orphans: args.remove_orphans,
    };
    let plan = Plan::for_compose_down(&state.plain, &context.name, context.project.as_ref(), &options);
    PlanExecutor::new(&context.client)
        .with_stop_timeout(args.timeout)
        .execute(plan)
        .await?;
    // Inspect each volume to report any left on an unreachable cluster host: listings omit such volumes, but
    // inspecting one returns an error that names the host.
    let declared = context.project.iter().flat_map(|project| project.volumes.values());
    for volume in declared.filter(|volume| args.volumes && args.services.is_empty() && !volume.external) {
        match context.client.inspect_volume(&volume.create.name).await {
            Err(error) if error.engine_status() != Some(404) => return Err(error.into()),
            Ok(_) | Err(_) => {}
        }
    }
    Ok(0)
}
