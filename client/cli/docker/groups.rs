//! docker's groups of commands: what they have beside the short forms is volumes and networks.

use std::collections::BTreeMap;

use berth_sdk::{ConnectOptions, NetworkOptions, SdkError};
use berth_wire::docker::VolumeCreate;
use serde_json::{Value, json};

use crate::args::{
    ContainerArgs, ContainerCommand, Global, ImageArgs, ImageCommand, InspectArgs, ListArgs, MoreCommand,
    NamesArgs, NetworkArgs, NetworkCommand, NetworkCreateArgs, Output, RemoveArgs, SystemArgs, SystemCommand,
    VolumeArgs, VolumeCommand, VolumeCreateArgs,
};
use crate::docker::build;
use crate::docker::containers;
use crate::docker::containers::{client, each, files, filters, join, operations, run, width};
use crate::docker::images;
use crate::docker::output;
use crate::docker::prune::{Prune, prune, prune_all};
use crate::docker::registry;
use crate::docker::stats;
use crate::docker::system;
use crate::exit::{self, Failure, Outcome};
use crate::format::Format;
use crate::terminal::{print, print_line, report};

pub(crate) async fn more(global: &Global, command: MoreCommand) -> Outcome {
    match command {
        MoreCommand::Create(args) => run::create(global, *args).await,
        MoreCommand::Exec(args) => join::exec(global, args).await,
        MoreCommand::Attach(args) => join::attach(global, args).await,
        MoreCommand::Wait(args) => operations::wait(global, args).await,
        MoreCommand::Rename(args) => operations::rename(global, args).await,
        MoreCommand::Port(args) => operations::port(global, args).await,
        MoreCommand::Cp(args) => files::copy(global, args).await,
        MoreCommand::Diff(args) => files::diff(global, args).await,
        MoreCommand::Commit(args) => files::commit(global, args).await,
        MoreCommand::Tag(args) => images::tag(global, args).await,
        MoreCommand::Pull(args) => registry::pull(global, args).await,
        MoreCommand::Push(args) => registry::push(global, args).await,
        MoreCommand::Save(args) => registry::save(global, args).await,
        MoreCommand::Search(args) => registry::search(global, args).await,
        MoreCommand::Build(args) => build::build(global, *args).await,
        MoreCommand::Load(args) => registry::load(global, args).await,
        MoreCommand::History(args) => registry::history(global, args).await,
        MoreCommand::Login(args) => registry::login(global, args).await,
        MoreCommand::Logout(args) => registry::logout(&args),
        MoreCommand::Events(args) => operations::events(global, args).await,
        MoreCommand::Container(args) => container(global, args).await,
        MoreCommand::Image(args) => image(global, args).await,
        MoreCommand::Volume(args) => volume(global, args).await,
        MoreCommand::Network(args) => network(global, args).await,
        MoreCommand::System(args) => system(global, args).await,
        MoreCommand::Pause(args) => stats::pause(global, args).await,
        MoreCommand::Unpause(args) => stats::unpause(global, args).await,
        MoreCommand::Top(args) => stats::top(global, args).await,
        MoreCommand::Stats(args) => stats::stats(global, args).await,
    }
}

async fn container(global: &Global, args: ContainerArgs) -> Outcome {
    match args.command {
        ContainerCommand::Attach(args) => join::attach(global, args).await,
        ContainerCommand::Commit(args) => files::commit(global, args).await,
        ContainerCommand::Cp(args) => files::copy(global, args).await,
        ContainerCommand::Create(args) => run::create(global, *args).await,
        ContainerCommand::Diff(args) => files::diff(global, args).await,
        ContainerCommand::Exec(args) => join::exec(global, args).await,
        ContainerCommand::Export(args) => files::export(global, args).await,
        ContainerCommand::Inspect(args) => containers::inspect(global, args).await,
        ContainerCommand::Kill(args) => containers::kill(global, args).await,
        ContainerCommand::Logs(args) => operations::logs(global, args).await,
        ContainerCommand::Ls(args) => containers::ps(global, args).await,
        ContainerCommand::Pause(args) => stats::pause(global, args).await,
        ContainerCommand::Port(args) => operations::port(global, args).await,
        ContainerCommand::Prune(args) => prune(global, &args, Prune::Containers).await,
        ContainerCommand::Rename(args) => operations::rename(global, args).await,
        ContainerCommand::Restart(args) => containers::restart(global, args).await,
        ContainerCommand::Rm(args) => containers::remove(global, args).await,
        ContainerCommand::Run(args) => run::run(global, *args).await,
        ContainerCommand::Start(args) => join::start(global, args).await,
        ContainerCommand::Stats(args) => stats::stats(global, args).await,
        ContainerCommand::Stop(args) => containers::stop(global, args).await,
        ContainerCommand::Top(args) => stats::top(global, args).await,
        ContainerCommand::Unpause(args) => stats::unpause(global, args).await,
        ContainerCommand::Update(args) => operations::update(global, args).await,
        ContainerCommand::Wait(args) => operations::wait(global, args).await,
    }
}

async fn image(global: &Global, args: ImageArgs) -> Outcome {
    match args.command {
        ImageCommand::History(args) => registry::history(global, args).await,
        ImageCommand::Load(args) => registry::load(global, args).await,
        ImageCommand::Pull(args) => registry::pull(global, args).await,
        ImageCommand::Push(args) => registry::push(global, args).await,
        ImageCommand::Save(args) => registry::save(global, args).await,
        ImageCommand::Ls(args) => images::images(global, args).await,
        ImageCommand::Import(args) => images::import(global, args).await,
        ImageCommand::Inspect(args) => {
            let client = client(global)?;
            let look = async |name: &str| Ok(serde_json::to_value(client.inspect_image(name).await?));
            let InspectArgs { names, template, .. } = args;
            inspect(&NamesArgs { names, template }, look).await
        }
        ImageCommand::Prune(args) => prune(global, &args, Prune::Images).await,
        ImageCommand::Rm(args) => images::remove(global, args).await,
        ImageCommand::Tag(args) => images::tag(global, args).await,
    }
}

async fn volume(global: &Global, args: VolumeArgs) -> Outcome {
    match args.command {
        VolumeCommand::Create(args) => create_volume(global, args).await,
        VolumeCommand::Inspect(args) => {
            let client = client(global)?;
            let look = async |name: &str| Ok(serde_json::to_value(client.inspect_volume(name).await?));
            inspect(&args, look).await
        }
        VolumeCommand::Ls(args) => list_volumes(global, args).await,
        VolumeCommand::Prune(args) => prune(global, &args, Prune::Volumes).await,
        VolumeCommand::Rm(RemoveArgs { names, force }) => {
            let client = client(global)?;
            let remove = async |name: &str| client.remove_volume(name, force).await;
            each(global, &names, "removed", remove).await
        }
    }
}

async fn network(global: &Global, args: NetworkArgs) -> Outcome {
    let client = client(global)?;
    match args.command {
        NetworkCommand::Connect(args) => {
            let options = ConnectOptions {
                aliases: args.alias,
                ip: args.ip,
                ip6: args.ip6,
            };
            client.connect(&args.network, &args.container, &options).await?;
            Ok(0)
        }
        NetworkCommand::Create(args) => create_network(global, *args).await,
        NetworkCommand::Disconnect(args) => {
            client
                .disconnect(&args.network, &args.container, args.force)
                .await?;
            Ok(0)
        }
        NetworkCommand::Inspect(args) => {
            let look = async |name: &str| Ok(Ok(client.inspect_network(name).await?));
            inspect(&args, look).await
        }
        NetworkCommand::Ls(args) => list_networks(global, args).await,
        NetworkCommand::Prune(args) => prune(global, &args, Prune::Networks).await,
        NetworkCommand::Rm(RemoveArgs { names, force }) => {
            let remove = async |name: &str| match client.remove_network(name).await {
                Err(error) if force && error.engine_status() == Some(404) => Ok(()),
                removed => removed,
            };
            each(global, &names, "removed", remove).await
        }
    }
}

async fn system(global: &Global, args: SystemArgs) -> Outcome {
    match args.command {
        SystemCommand::Df => disk_usage(global).await,
        SystemCommand::Events(args) => operations::events(global, args).await,
        SystemCommand::Info(args) => system::info(global, args).await,
        SystemCommand::Prune(args) => prune_all(global, &args).await,
    }
}

/// Documents of several things in one list; those that are not there are told.
async fn inspect(
    args: &NamesArgs,
    look: impl AsyncFn(&str) -> Result<serde_json::Result<Value>, SdkError>,
) -> Outcome {
    let mut found = Vec::new();
    let mut code = 0;
    for name in &args.names {
        match look(name).await {
            Ok(document) => found.push(document?),
            Err(error) if error.engine_status().is_none() => return Err(error.into()),
            Err(error) => {
                report(&error.chain());
                code = exit::FAILED;
            }
        }
    }
    if let Some(template) = &args.template {
        let format = Format::new(template)?;
        for document in &found {
            print(&format.document(document)?)?;
        }
        return Ok(code);
    }
    print_line(&serde_json::to_string_pretty(&found)?)?;
    Ok(code)
}

/// `KEY=VALUE` words as a map; a key alone has an empty value.
fn pairs(words: &[String]) -> BTreeMap<String, String> {
    let pair = |word: &String| {
        let (key, value) = word.split_once('=').unwrap_or((word, ""));
        (key.to_owned(), value.to_owned())
    };
    words.iter().map(pair).collect()
}

async fn create_volume(global: &Global, args: VolumeCreateArgs) -> Outcome {
    let (options, output) = args.options.split(global.output);
    let request = VolumeCreate {
        name: args.name.unwrap_or_default(),
        driver: args.driver,
        driver_opts: pairs(&options),
        labels: pairs(&args.label),
    };
    let made = client(global)?.create_volume(&request).await?;
    match output {
        Output::Json => print_line(&serde_json::to_string(&made)?)?,
        Output::Text => print_line(&made.name)?,
    }
    Ok(0)
}

async fn list_volumes(global: &Global, args: ListArgs) -> Outcome {
    let mut rows = client(global)?.volumes(&filters(&args.filter)?).await?;
    rows.sort_by(|one, other| one.name.cmp(&other.name));
    if let Some(template) = &args.template {
        let shown = rows
            .into_iter()
            .map(|row| vec![("Name", row.name), ("Driver", row.driver)]);
        Format::new(template)?.print(&[("Name", "VOLUME NAME"), ("Driver", "DRIVER")], shown.collect())?;
        return Ok(0);
    }
    match global.output {
        Output::Json => print_line(&serde_json::to_string(&rows)?)?,
        Output::Text if args.quiet => {
            let names: String = rows.iter().map(|row| format!("{}\n", row.name)).collect();
            print(&names)?;
        }
        Output::Text => {
            let lines = rows.into_iter().map(|row| vec![row.driver, row.name]);
            print(&output::columns(&["DRIVER", "VOLUME NAME"], lines))?;
        }
    }
    Ok(0)
}

async fn create_network(global: &Global, args: NetworkCreateArgs) -> Outcome {
    if args.gateway.len().max(args.ip_range.len()) > args.subnet.len() {
        return Err(Failure::usage(
            "--gateway and --ip-range need a --subnet in the same place".to_owned(),
        ));
    }
    let (driver_options, output) = args.options.split(global.output);
    let subnet = |(place, subnet): (usize, &String)| {
        let gateway = args.gateway.get(place).cloned();
        (subnet.clone(), gateway, args.ip_range.get(place).cloned())
    };
    let options = NetworkOptions {
        subnets: args.subnet.iter().enumerate().map(subnet).collect(),
        name: args.name,
        driver: Some(args.driver),
        internal: args.internal,
        attachable: args.attachable,
        ipv6: args.ipv6,
        options: pairs(&driver_options),
        labels: pairs(&args.label),
    };
    let id = client(global)?.create_network(&options).await?;
    match output {
        Output::Json => print_line(&json!({ "Id": id }).to_string())?,
        Output::Text => print_line(&id)?,
    }
    Ok(0)
}

async fn list_networks(global: &Global, args: ListArgs) -> Outcome {
    let mut rows = client(global)?.networks(&filters(&args.filter)?).await?;
    rows.sort_by(|one, other| one.name.cmp(&other.name));
    let width = width(args.no_trunc);
    if let Some(template) = &args.template {
        const TITLES: [(&str, &str); 4] = [
            ("ID", "NETWORK ID"),
            ("Name", "NAME"),
            ("Driver", "DRIVER"),
            ("Scope", "SCOPE"),
        ];
        let shown = rows.into_iter().map(|row| {
            let id = output::id(&row.id, width);
            vec![
                ("ID", id),
                ("Name", row.name),
                ("Driver", row.driver),
                ("Scope", row.scope),
            ]
        });
        Format::new(template)?.print(&TITLES, shown.collect())?;
        return Ok(0);
    }
    match global.output {
        Output::Json => print_line(&serde_json::to_string(&rows)?)?,
        Output::Text if args.quiet => {
            let ids: String = rows
                .iter()
                .map(|row| format!("{}\n", output::id(&row.id, width)))
                .collect();
            print(&ids)?;
        }
        Output::Text => {
            let lines = rows
                .into_iter()
                .map(|row| vec![output::id(&row.id, width), row.name, row.driver, row.scope]);
            print(&output::columns(
                &["NETWORK ID", "NAME", "DRIVER", "SCOPE"],
                lines,
            ))?;
        }
    }
    Ok(0)
}

async fn disk_usage(global: &Global) -> Outcome {
    let usage = client(global)?.disk_usage().await?;
    if global.output == Output::Json {
        print_line(&serde_json::to_string(&usage)?)?;
        return Ok(0);
    }
    let line = |kind: &str, total: usize, active: usize, size: i64| {
        vec![
            kind.to_owned(),
            total.to_string(),
            active.to_string(),
            output::size(size.max(0)),
        ]
    };
    let used_images = usage.images.iter().filter(|row| row.containers > 0).count();
    let running = usage
        .containers
        .iter()
        .filter(|row| matches!(row.state.as_str(), "running" | "paused" | "restarting"));
    let written = usage.containers.iter().filter_map(|row| row.size_rw).sum();
    let used_volumes = usage.volumes.iter().filter(|row| row.usage_data.ref_count > 0);
    let kept = usage.volumes.iter().map(|row| row.usage_data.size.max(0)).sum();
    let in_work = usage.build_cache.iter().filter(|row| row.in_use);
    let lines = [
        line("Images", usage.images.len(), used_images, usage.layers_size),
        line("Containers", usage.containers.len(), running.count(), written),
        line("Local Volumes", usage.volumes.len(), used_volumes.count(), kept),
        line(
            "Build Cache",
            usage.build_cache.len(),
            in_work.count(),
            usage.builder_size,
        ),
    ];
    print(&output::columns(
        &["TYPE", "TOTAL", "ACTIVE", "SIZE"],
        lines.into_iter(),
    ))?;
    Ok(0)
}
