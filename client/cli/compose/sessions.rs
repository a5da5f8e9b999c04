//! `exec` and `run`: a person at a process of a service.

use std::collections::BTreeMap;
use std::io::IsTerminal as _;

use berth_compose::{Found, OneOff, Project, UpOptions, is_unknown, number_of, service_of};
use berth_sdk::{EngineClient, Size};
use berth_wire::docker::{ContainerSummary, DetachKeys};

use super::calls::Carrier;
use super::{Scene, found, image_ids, images, up};
use crate::args::{ComposeExecArgs, ComposeRunArgs, ExecArgs, Global, MakingArgs, RunArgs};
use crate::docker::containers::{join, run as plain};
use crate::exit::{self, Failure, Outcome};
use crate::terminal::print_line;

/// The container of a service with this number, or the first that runs.
pub(super) fn one_of<'a>(
    found: &'a Found,
    service: &str,
    index: Option<u32>,
) -> Result<&'a ContainerSummary, Failure> {
    let own = found
        .containers
        .iter()
        .filter(|container| service_of(container) == service);
    let running = own.filter(|container| container.state == "running" || is_unknown(container));
    let meant = running.filter(|container| index.is_none_or(|index| number_of(container) == index));
    let first = meant.min_by_key(|container| (is_unknown(container), number_of(container)));
    first.ok_or_else(|| match index {
        Some(index) => Failure::usage(format!("service {service:?} has no running container {index}")),
        None => Failure::usage(format!("service {service:?} is not running")),
    })
}

fn has_terminal() -> bool {
    std::io::stdin().is_terminal() && std::io::stdout().is_terminal()
}

/// `exec`.
pub(super) async fn exec(global: &Global, scene: &Scene, args: &ComposeExecArgs) -> Outcome {
    let found = scene.found().await?;
    scene.check(&[args.service().to_owned()], &found)?;
    let container = one_of(&found, args.service(), args.index)?;
    let mut exec = ExecArgs::of(&container.id, args.command());
    exec.tty = !args.no_tty && !args.detach && has_terminal();
    exec.detach = args.detach;
    exec.env.clone_from(&args.env);
    exec.workdir.clone_from(&args.workdir);
    exec.user.clone_from(&args.user);
    exec.privileged = args.privileged;
    join::exec(global, exec).await
}

/// `run`.
pub(super) async fn run(client: &EngineClient, project: &Project, args: &ComposeRunArgs) -> Outcome {
    let Some(service) = project.services.get(args.service()) else {
        return Err(Failure::usage(format!("no such service: {}", args.service())));
    };
    let making = MakingArgs {
        build: args.build,
        ..MakingArgs::default()
    };
    let carrier = Carrier::new(client);
    // An optional one may belong to a profile that is not asked for.
    let needs = service.depends_on.keys();
    let needs: Vec<String> = needs
        .filter(|name| project.services.contains_key(*name))
        .cloned()
        .collect();
    let mut there = found(client, &project.name, Some(project)).await?;
    if images::prepare(client, project, &[service], &there.images, &making).await? {
        there.images = image_ids(client, Some(project)).await?;
    }
    if !args.no_deps && !needs.is_empty() {
        let options = UpOptions {
            services: needs,
            ..UpOptions::default()
        };
        up::make(&carrier, client, project, &options, &MakingArgs::default()).await?;
    }
    carrier.carry_out(project.shared(&there, args.service())?).await?;
    there = found(client, &project.name, Some(project)).await?;
    let (name, mut request) = project.one_off(&there, one_off(args)?)?;
    if let Some(size) = Size::of_stdout().filter(|_| request.config.tty) {
        request.host_config.console_size = vec![size.rows.into(), size.columns.into()];
    }
    let refused = |error| Failure::new(exit::ENGINE_REFUSES, error);
    let created = client.create(Some(&name), &request).await.map_err(refused)?;
    for file in &service.uploads {
        carrier.upload(&created.id, file).await?;
    }
    if args.detach {
        client.start(&created.id).await.map_err(exit::start)?;
        print_line(&name)?;
        return Ok(0);
    }
    let mut session = RunArgs::default();
    session.rm = args.rm;
    session.interactive = true;
    session.tty = request.config.tty;
    session.more.sig_proxy = true;
    plain::foreground(client, &created.id, &session, DetachKeys::parse("")?).await
}

fn one_off(args: &ComposeRunArgs) -> Result<OneOff, Failure> {
    let line = |text: &String| match text.split_once('=') {
        Some(_) => Some(text.clone()),
        None => std::env::var(text).ok().map(|value| format!("{text}={value}")),
    };
    let label = |text: &String| {
        let (name, value) = text.split_once('=').unwrap_or((text, ""));
        (name.to_owned(), value.to_owned())
    };
    let entrypoint = args.entrypoint.as_ref().map(|text| {
        berth_compose::split_words(text)
            .ok_or_else(|| Failure::usage(format!("--entrypoint {text:?}: a quote is not closed")))
    });
    let volume = |text: &String| match text.split_once(':') {
        Some((source, rest)) if source.starts_with('.') => {
            let folder = std::path::absolute(source)?;
            Ok(format!("{}:{rest}", folder.display()))
        }
        Some(_) | None => Ok(text.clone()),
    };
    Ok(OneOff {
        service: args.service().to_owned(),
        slug: slug()?,
        name: args.name.clone(),
        command: args.command().to_vec(),
        entrypoint: entrypoint.transpose()?,
        env: args.env.iter().filter_map(line).collect(),
        labels: args.label.iter().map(label).collect::<BTreeMap<_, _>>(),
        volumes: args.volume.iter().map(volume).collect::<std::io::Result<_>>()?,
        publish: args.publish.clone(),
        service_ports: args.service_ports,
        aliases: args.use_aliases,
        user: args.user.clone(),
        workdir: args.workdir.clone(),
        cap_add: args.cap_add.clone(),
        cap_drop: args.cap_drop.clone(),
        tty: !args.no_tty && !args.detach && has_terminal(),
        interactive: !args.detach,
        remove: args.rm,
    })
}

/// Twelve digits that no other container of `run` has.
fn slug() -> std::io::Result<String> {
    let id = std::fs::read_to_string("/proc/sys/kernel/random/uuid")?;
    Ok(id.chars().filter(char::is_ascii_hexdigit).take(12).collect())
}
