//! Dispatches docker's management commands, and implements the volume and network commands.

use std::collections::BTreeMap;

use berth_sdk::{ConnectOptions, NetworkOptions, SdkError};
use berth_wire::docker::VolumeCreate;
use berth_wire::maps::CollectMap as _;
use serde_json::{Value, json};

use crate::args::{
    BuilderCommand, ContainerArgs, ContainerCommand, DockerCommand, GlobalFlags, ImageArgs, ImageCommand, InspectArgs,
    InspectByNameArgs, ListArgs, NetworkArgs, NetworkCommand, NetworkCreateArgs, Output, RemoveArgs, SystemArgs,
    SystemCommand, VolumeArgs, VolumeCommand, VolumeCreateArgs,
};
use crate::commands::docker::backups::{restore, saving, snapshots};
use crate::commands::docker::containers::{
    attach, column_width_mode, engine_client, files, for_each_name, operations, parse_filters, print_list, run,
};
use crate::commands::docker::prune::{PruneKind, prune, prune_all, prune_builder};
use crate::commands::docker::{build, cluster_network, containers, images, output, registry, stats, system};
use crate::commands::documents;
use crate::plumbing::exit::{self, Failure, Outcome};
use crate::plumbing::format::OutputTemplate;
use crate::plumbing::table::format_table;
use crate::plumbing::terminal::{print_diagnostic, print_line, print_raw};

/// Runs one of Docker's top-level commands, or a subcommand of one of its groups.
pub(crate) async fn dispatch(global: &GlobalFlags, command: DockerCommand) -> Outcome {
    match command {
        DockerCommand::Create(args) => run::create(global, *args).await,
        DockerCommand::Exec(args) => attach::exec(global, args).await,
        DockerCommand::Attach(args) => attach::attach(global, args).await,
        DockerCommand::Wait(args) => operations::wait(global, args).await,
        DockerCommand::Maintenance(args) => operations::maintenance(global, args).await,
        DockerCommand::Rename(args) => operations::rename(global, args).await,
        DockerCommand::Port(args) => operations::port(global, args).await,
        DockerCommand::Cp(args) => files::copy(global, args).await,
        DockerCommand::Diff(args) => files::diff(global, args).await,
        DockerCommand::Commit(args) => files::commit(global, args).await,

        DockerCommand::Tag(args) => images::tag(global, args).await,
        DockerCommand::Pull(args) => registry::pull(global, args).await,
        DockerCommand::Push(args) => registry::push(global, args).await,
        DockerCommand::Save(args) => registry::save(global, args).await,
        DockerCommand::Search(args) => registry::search(global, args).await,
        DockerCommand::Build(args) => build::build(global, *args).await,
        DockerCommand::Load(args) => registry::load(global, args).await,
        DockerCommand::History(args) => registry::history(global, args).await,
        DockerCommand::Login(args) => registry::login(global, args).await,
        DockerCommand::Logout(args) => registry::logout(&args),
        DockerCommand::Events(args) => operations::events(global, args).await,

        DockerCommand::Container(args) => run_container_command(global, args).await,
        DockerCommand::Image(args) => run_image_command(global, args).await,
        DockerCommand::Volume(args) => run_volume_command(global, args).await,
        DockerCommand::Network(args) => run_network_command(global, args).await,
        DockerCommand::System(args) => run_system_command(global, args).await,
        DockerCommand::Builder(args) => match args.command {
            BuilderCommand::Prune(args) => prune_builder(global, &args).await,
        },

        DockerCommand::Pause(args) => stats::pause(global, args).await,
        DockerCommand::Unpause(args) => stats::unpause(global, args).await,
        DockerCommand::Top(args) => stats::top(global, args).await,
        DockerCommand::Stats(args) => stats::stats(global, args).await,
    }
}

async fn run_container_command(global: &GlobalFlags, args: ContainerArgs) -> Outcome {
    match args.command {
        ContainerCommand::Attach(args) => attach::attach(global, args).await,
        ContainerCommand::Commit(args) => files::commit(global, args).await,
        ContainerCommand::Cp(args) => files::copy(global, args).await,
        ContainerCommand::Create(args) => run::create(global, *args).await,
        ContainerCommand::Diff(args) => files::diff(global, args).await,
        ContainerCommand::Exec(args) => attach::exec(global, args).await,
        ContainerCommand::Export(args) => files::export(global, args).await,
        ContainerCommand::Inspect(args) => containers::inspect(global, args).await,
        ContainerCommand::Kill(args) => containers::kill(global, args).await,
        ContainerCommand::Logs(args) => operations::logs(global, args).await,
        ContainerCommand::Ls(args) => containers::ps(global, args).await,
        ContainerCommand::Pause(args) => stats::pause(global, args).await,
        ContainerCommand::Port(args) => operations::port(global, args).await,
        ContainerCommand::Prune(args) => prune(global, &args, PruneKind::Containers).await,
        ContainerCommand::Rename(args) => operations::rename(global, args).await,
        ContainerCommand::Restart(args) => containers::restart(global, args).await,
        ContainerCommand::Rm(args) => containers::remove(global, args).await,
        ContainerCommand::Run(args) => run::run(global, *args).await,
        ContainerCommand::Start(args) => attach::start(global, args).await,
        ContainerCommand::Stats(args) => stats::stats(global, args).await,
        ContainerCommand::Stop(args) => containers::stop(global, args).await,
        ContainerCommand::Top(args) => stats::top(global, args).await,
        ContainerCommand::Unpause(args) => stats::unpause(global, args).await,
        ContainerCommand::Update(args) => operations::update(global, args).await,
        ContainerCommand::Wait(args) => operations::wait(global, args).await,
    }
}

async fn run_image_command(global: &GlobalFlags, args: ImageArgs) -> Outcome {
    match args.command {
        ImageCommand::History(args) => registry::history(global, args).await,
        ImageCommand::Load(args) => registry::load(global, args).await,
        ImageCommand::Pull(args) => registry::pull(global, args).await,
        ImageCommand::Push(args) => registry::push(global, args).await,
        ImageCommand::Save(args) => registry::save(global, args).await,
        ImageCommand::Ls(args) => images::images(global, args).await,
        ImageCommand::Import(args) => images::import(global, args).await,
        ImageCommand::Inspect(args) => {
            let client = engine_client(global)?;
            let fetch = async |name: &str| Ok(serde_json::to_value(client.inspect_image(name).await?));
            let InspectArgs { names, template, .. } = args;
            inspect(&InspectByNameArgs { names, template }, fetch).await
        }
        ImageCommand::Prune(args) => prune(global, &args, PruneKind::Images).await,
        ImageCommand::Rm(args) => images::remove(global, args).await,
        ImageCommand::Tag(args) => images::tag(global, args).await,
    }
}

/// Runs a subcommand of `berth volume`.
async fn run_volume_command(global: &GlobalFlags, args: VolumeArgs) -> Outcome {
    match args.command {
        VolumeCommand::Abandon { on, names } => {
            let client = engine_client(global)?;
            let abandon = async |name: &str| {
                let order = berth_wire::data::Abandonment {
                    name: name.to_owned(),
                    host: on.clone(),
                };
                documents::submit(&client, "/berth/abandonments", &order).await
            };
            for_each_name(global, &names, "abandoned", abandon).await
        }
        VolumeCommand::Backup { names } => saving::back_up(global, names).await,
        VolumeCommand::Create(args) => create_volume(global, args).await,
        VolumeCommand::Forget { volume, snapshot, yes } => snapshots::forget(global, volume, snapshot, yes).await,
        VolumeCommand::Inspect(args) => {
            let client = engine_client(global)?;
            let fetch = async |name: &str| Ok(serde_json::to_value(client.inspect_volume(name).await?));
            inspect(&args, fetch).await
        }
        VolumeCommand::Ls(args) => list_volumes(global, args).await,
        VolumeCommand::Policy(args) => saving::policy(global, args).await,
        VolumeCommand::Promote { name, replace, force } => super::promote::promote(global, &name, replace, force).await,
        VolumeCommand::Prune(args) => prune(global, &args, PruneKind::Volumes).await,
        VolumeCommand::Restore(args) => restore::restore(global, args).await,
        VolumeCommand::Rm(RemoveArgs { names, force }) => {
            let client = engine_client(global)?;
            let remove = async |name: &str| client.remove_volume(name, force).await;
            for_each_name(global, &names, "removed", remove).await
        }
        VolumeCommand::Snapshots { volume } => snapshots::run(global, volume.as_deref()).await,
    }
}

/// Runs a subcommand of `berth network`.
async fn run_network_command(global: &GlobalFlags, args: NetworkArgs) -> Outcome {
    let client = engine_client(global)?;
    match args.command {
        NetworkCommand::Check => cluster_network::check(global).await,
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
            client.disconnect(&args.network, &args.container, args.force).await?;
            Ok(0)
        }
        NetworkCommand::Inspect(args) => {
            let fetch = async |name: &str| Ok(Ok(client.inspect_network(name).await?));
            inspect(&args, fetch).await
        }
        NetworkCommand::Ls(args) => list_networks(global, args).await,
        NetworkCommand::Prune(args) => prune(global, &args, PruneKind::Networks).await,
        NetworkCommand::Rm(RemoveArgs { names, force }) => {
            let remove = async |name: &str| match client.remove_network(name).await {
                Err(error) if force && error.engine_status() == Some(404) => Ok(()),
                removed => removed,
            };
            for_each_name(global, &names, "removed", remove).await
        }
    }
}

async fn run_system_command(global: &GlobalFlags, args: SystemArgs) -> Outcome {
    match args.command {
        SystemCommand::Df => system::disk_usage(global).await,
        SystemCommand::DialStdio => crate::remote::dial_stdio::run(global).await,
        SystemCommand::Events(args) => operations::events(global, args).await,
        SystemCommand::Info(args) => system::info(global, args).await,
        SystemCommand::Prune(args) => prune_all(global, &args).await,
    }
}

/// Prints the inspect output of several objects as one list, reporting those that are missing.
async fn inspect(
    args: &InspectByNameArgs,
    fetch: impl AsyncFn(&str) -> Result<serde_json::Result<Value>, SdkError>,
) -> Outcome {
    let mut documents = Vec::new();
    let mut code = 0;
    for name in &args.names {
        match fetch(name).await {
            Ok(document) => documents.push(document?),
            Err(error) if error.engine_status().is_none() => return Err(error.into()),
            Err(error) => {
                print_diagnostic(&error);
                code = exit::FAILED;
            }
        }
    }
    if let Some(template) = &args.template {
        let format = OutputTemplate::new(template)?;
        for document in &documents {
            print_raw(&format.render_object(document)?)?;
        }
        return Ok(code);
    }
    print_line(&serde_json::to_string_pretty(&documents)?)?;
    Ok(code)
}

/// Parses `KEY=VALUE` arguments into a map; a bare key gets an empty value.
fn parse_key_values(args: &[String]) -> BTreeMap<String, String> {
    let pair = |arg: &String| {
        let (key, value) = arg.split_once('=').unwrap_or((arg, ""));
        (key.to_owned(), value.to_owned())
    };
    args.iter().map(pair).collect_map()
}

async fn create_volume(global: &GlobalFlags, args: VolumeCreateArgs) -> Outcome {
    let (options, output) = args.options.split_options_and_format(global.output);
    let request = VolumeCreate {
        name: args.name.unwrap_or_default(),
        driver: args.driver,
        driver_opts: parse_key_values(&options),
        labels: parse_key_values(&args.label),
    };
    let created = engine_client(global)?.create_volume(&request).await?;
    match output {
        Output::Json => print_line(&serde_json::to_string(&created)?)?,
        Output::Text => print_line(&created.name)?,
    }
    Ok(0)
}

async fn list_volumes(global: &GlobalFlags, args: ListArgs) -> Outcome {
    let mut rows = engine_client(global)?.volumes(&parse_filters(&args.filter)?).await?;
    super::containers::warn_about_skipped_hosts(global).await?;
    rows.sort_by(|one, other| one.name.cmp(&other.name));
    if let Some(template) = &args.template {
        let fields = rows
            .into_iter()
            .map(|row| vec![("Name", row.name), ("Driver", row.driver)]);
        OutputTemplate::new(template)?.print(&[("Name", "VOLUME NAME"), ("Driver", "DRIVER")], fields.collect())?;
        return Ok(0);
    }
    let lines = rows.iter().map(|row| vec![row.driver.clone(), row.name.clone()]);
    let table = || format_table(&["DRIVER", "VOLUME NAME"], lines);
    print_list(global, args.quiet, &rows, |row| row.name.clone(), table)
}

async fn create_network(global: &GlobalFlags, args: NetworkCreateArgs) -> Outcome {
    if args.gateway.len().max(args.ip_range.len()) > args.subnet.len() {
        return Err(Failure::usage(
            "--gateway and --ip-range each need a matching --subnet".to_owned(),
        ));
    }
    let (driver_options, output) = args.options.split_options_and_format(global.output);
    let subnet = |(index, subnet): (usize, &String)| {
        let gateway = args.gateway.get(index).cloned();
        (subnet.clone(), gateway, args.ip_range.get(index).cloned())
    };
    let options = NetworkOptions {
        subnets: args.subnet.iter().enumerate().map(subnet).collect(),
        name: args.name,
        driver: Some(args.driver),
        internal: args.internal,
        attachable: args.attachable,
        ipv6: args.ipv6,
        options: parse_key_values(&driver_options),
        labels: parse_key_values(&args.label),
    };
    let id = engine_client(global)?.create_network(&options).await?;
    match output {
        Output::Json => print_line(&json!({ "Id": id }).to_string())?,
        Output::Text => print_line(&id)?,
    }
    Ok(0)
}

/// `berth network ls`.
async fn list_networks(global: &GlobalFlags, args: ListArgs) -> Outcome {
    let mut rows = engine_client(global)?.networks(&parse_filters(&args.filter)?).await?;
    super::containers::warn_about_skipped_hosts(global).await?;
    rows.sort_by(|one, other| one.name.cmp(&other.name));
    let width = column_width_mode(args.no_trunc);

    if let Some(template) = &args.template {
        const NETWORK_COLUMN_HEADERS: [(&str, &str); 4] = [
            ("ID", "NETWORK ID"),
            ("Name", "NAME"),
            ("Driver", "DRIVER"),
            ("Scope", "SCOPE"),
        ];
        let fields = rows.into_iter().map(|row| {
            let id = output::format_id(&row.id, width);
            vec![
                ("ID", id),
                ("Name", row.name),
                ("Driver", row.driver),
                ("Scope", row.scope),
            ]
        });
        OutputTemplate::new(template)?.print(&NETWORK_COLUMN_HEADERS, fields.collect())?;
        return Ok(0);
    }

    let lines = rows.iter().map(|row| {
        let id = output::format_id(&row.id, width);
        vec![id, row.name.clone(), row.driver.clone(), row.scope.clone()]
    });
    let table = || format_table(&["NETWORK ID", "NAME", "DRIVER", "SCOPE"], lines);
    print_list(
        global,
        args.quiet,
        &rows,
        |row| output::format_id(&row.id, width),
        table,
    )
}
