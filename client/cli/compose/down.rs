//! `down`.

use berth_compose::{DownOptions, Images, Plan};

use super::Scene;
use super::calls::Carrier;
use crate::args::DownArgs;
use crate::exit::Outcome;

pub(super) async fn down(scene: &Scene, args: &DownArgs) -> Outcome {
    // Images are looked up only for a project that is given.
    let project = scene.project.as_ref().filter(|_| args.rmi.is_some());
    let found = super::found(&scene.client, &scene.name, project).await?;
    scene.check(&args.services, &found)?;
    let options = DownOptions {
        services: args.services.clone(),
        volumes: args.volumes,
        images: args.rmi.as_deref().map(|which| match which {
            "all" => Images::All,
            _ => Images::Local,
        }),
        remove_orphans: args.remove_orphans,
    };
    let plan = Plan::down(&found, &scene.name, scene.project.as_ref(), &options);
    Carrier::new(&scene.client)
        .grace(args.timeout)
        .carry_out(plan)
        .await?;
    // A cluster lists no volumes of a silent host, but names that host when it is asked for one.
    let declared = scene.project.iter().flat_map(|project| project.volumes.values());
    for volume in declared.filter(|volume| args.volumes && args.services.is_empty() && !volume.external) {
        match scene.client.inspect_volume(&volume.create.name).await {
            Err(error) if error.engine_status() != Some(404) => return Err(error.into()),
            Ok(_) | Err(_) => {}
        }
    }
    Ok(0)
}
