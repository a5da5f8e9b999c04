//! `cluster`, `join`, `leave` and `hosts`: cluster commands sent to this host's daemon.

mod access;
pub(crate) mod backup_setting;
mod cluster;
mod container_access;
mod drain;
mod https_setting;
#[cfg(target_os = "linux")]
mod machine;
mod quorum;
mod recover;

use std::time::Duration;

use berth_sdk::{EngineClient, SdkError};
use berth_wire::cluster::{Availability, HostDetails, HostRow, JoinRequest, PlacementRow, SettingsChange};
use berth_wire::message;
use berth_wire::message::{Message, Remedies, Remedy};
use berth_wire::operations::MembershipNotes;
use berth_wire::size;
use serde::Deserialize;
use tokio::time::timeout;

use crate::args::{ClusterCommand, GlobalFlags, HostsArgs, HostsCommand, JoinArgs, LOCAL_SOCKET, Output};
use crate::commands::compose::state::percent_encode;
use crate::commands::docker::cluster_network;
use crate::commands::docker::containers::{engine_client, for_each_name};
use crate::commands::documents;
use crate::commands::remedies;
use crate::plumbing::exit::{Failure, Outcome};
use crate::plumbing::table::format_table;
use crate::plumbing::terminal::{eprint_message, print, print_line};
use crate::remote::granted_host;

/// Maximum size of a join token read from standard input.
const MAX_TOKEN_BYTES: u64 = 8 << 10;

/// How long `cluster` and `join` wait for the state of the network. They then succeed without its warnings.
const NETWORK_REPORT_TIMEOUT: Duration = Duration::from_secs(15);

/// How long `hosts` waits for the warnings about differing flags. It then succeeds without them.
const WARNINGS_TIMEOUT: Duration = Duration::from_secs(2);

const DOCKER_HOST_HINT: &str =
    "for docker, the containers of all hosts are at:\n    export DOCKER_HOST=unix:///run/berth/cluster.sock";

/// What `hosts` reads of Docker's `/info`.
#[derive(Default, Deserialize)]
#[serde(default, rename_all = "PascalCase")]
struct Info {
    swarm: SwarmWarnings,
    #[serde(rename = "remedies")]
    remedies: Remedies,
}

#[derive(Default, Deserialize)]
#[serde(default, rename_all = "PascalCase")]
struct SwarmWarnings {
    warnings: Vec<String>,
}

pub(crate) async fn run(global: &GlobalFlags, command: ClusterCommand) -> Outcome {
    match command {
        ClusterCommand::Cluster(action) => cluster::run(&membership_client(global)?, action, global.output).await,
        ClusterCommand::Join(args) => join(global, args).await,
        ClusterCommand::Recover(args) => recover::run(&membership_client(global)?, args, global.output).await,
        ClusterCommand::Leave {
            force,
            discard_services,
        } => leave(global, force, discard_services).await,
        ClusterCommand::Hosts(args) => run_hosts_command(global, args).await,
        ClusterCommand::Https { action } => crate::commands::https::run(global, action).await,
        ClusterCommand::Access(command) => access::run(global, command).await,
        #[cfg(target_os = "linux")]
        ClusterCommand::Machine(command) => machine::run(global, command).await,
        #[cfg(not(target_os = "linux"))]
        ClusterCommand::Machine(_) => Err(Failure::needs_linux("machine")),
        ClusterCommand::Drain(args) => drain::drain(global, &args).await,
        ClusterCommand::Rebalance(args) => drain::rebalance(global, &args).await,
    }
}

/// A client for commands that also run outside a cluster, where the socket of `BERTH_HOST=cluster` does not exist.
fn membership_client(global: &GlobalFlags) -> Result<EngineClient, Failure> {
    let mut global = global.clone();
    if global.host == "cluster" && !global.host_typed && granted_host().is_none() {
        LOCAL_SOCKET.clone_into(&mut global.host);
    }
    engine_client(&global)
}

/// Joins this host to a cluster, then prints how to use it and any problems of this host's network.
async fn join(global: &GlobalFlags, args: JoinArgs) -> Outcome {
    let engine = membership_client(global)?;
    let join_token = if args.token == ["-"] {
        let token = berth_wire::text::read(std::io::stdin(), MAX_TOKEN_BYTES);
        token.map_err(|error| Failure::usage(format!("standard input: {error}")))?
    } else {
        // Concatenate the arguments, because copying and pasting may have inserted whitespace into the join token.
        args.token.concat()
    };
    let request = JoinRequest {
        listen_addr: args.listen_addr,
        advertise_addr: args.advertise_addr,
        remote_addrs: args.remote_addr,
        join_token,
        keep_keys: args.keep_keys,
        drop_keys: args.drop_keys,
    };

    let is_joined = engine.hosts().await.is_ok_and(|hosts| !hosts.is_empty());
    let response: MembershipNotes = match documents::post_or_default(&engine, "/swarm/join", &request).await {
        // Docker's route advises `docker swarm leave`. Scripts match the first words.
        Err(SdkError::Engine { status: 503, .. }) if is_joined => {
            return Err(Failure::usage(message!(
                "this host is already part of a swarm. To join another, leave it first: {}",
                remedies::leave()
            )));
        }
        response => response?,
    };
    print_notes(&response.notes, &response.remedies);

    let hosts = engine.hosts().await?;
    let this_host = hosts.iter().find(|host| host.is_own);
    let name = this_host.map_or("this host", |row| row.host.name.as_str());
    eprint_message(message!(
        "{name} belongs to the cluster. List all hosts: {}",
        remedies::list_hosts()
    ));
    eprint_message(DOCKER_HOST_HINT);
    warn_if_two_hosts(&hosts);

    if let Some(row) = this_host {
        warn_about_network_of(&engine, &row.host.id).await;
    }
    Ok(0)
}

/// Has a new host test its paths. A test of all hosts' paths would cost the square of their number.
async fn warn_about_network_of(engine: &EngineClient, host_id: &str) {
    if let Ok(Ok(report)) = timeout(NETWORK_REPORT_TIMEOUT, engine.network_report_of(host_id)).await {
        cluster_network::warn(&report);
    }
}

fn print_notes(notes: &[String], remedies: &[Remedy]) {
    for note in notes {
        eprint_message(Message::received(note, remedies));
    }
}

/// Warns that a two-host cluster is not fault-tolerant.
fn warn_if_two_hosts(hosts: &[HostRow]) {
    let voters = hosts.iter().filter(|row| row.has_vote == Some(true));
    let voters: Vec<&str> = voters.map(|row| row.host.name.as_str()).collect();
    let needed = match voters[..] {
        [one] if hosts.len() == 2 => format!("{one} is"),
        // A two-host cluster normally has one Raft voter, but has two if it has shrunk from three hosts.
        [_, _] if hosts.len() == 2 => "both are".to_owned(),
        _ => return,
    };
    eprint_message(format!(
        "with two hosts the store takes writes only while {needed} there; with three, any one of them may be lost"
    ));
}

async fn leave(global: &GlobalFlags, force: bool, discard_services: bool) -> Outcome {
    let path = format!("/swarm/leave?force={force}&discard-services={discard_services}");
    let response: MembershipNotes = documents::post_or_default(&engine_client(global)?, &path, &()).await?;
    if response.notes.is_empty() {
        eprint_message("this host is on its own again; its containers keep running");
    }
    print_notes(&response.notes, &response.remedies);
    Ok(0)
}

async fn run_hosts_command(global: &GlobalFlags, args: HostsArgs) -> Outcome {
    let engine = engine_client(global)?;
    match args.command {
        Some(HostsCommand::Rm {
            hosts,
            force,
            abandon_volume,
        }) => remove_hosts(global, &hosts, force, &abandon_volume).await,
        Some(HostsCommand::Label { name, labels }) => {
            engine.change_host(&name, &parse_label_changes(&labels)?).await?;
            Ok(0)
        }
        None => list_hosts(&engine, global.output).await,
    }
}

async fn list_hosts(engine: &EngineClient, output: Output) -> Outcome {
    let details = engine.host_details().await?;
    if output == Output::Json {
        print_line(&serde_json::to_string(&details)?)?;
        return Ok(0);
    }

    let hosts: Vec<HostRow> = details.iter().map(|host| host.row.clone()).collect();
    if hosts.is_empty() {
        return Err(no_cluster_failure(engine).await);
    }
    print(&format_host_table(&details))?;
    warn_about_hosts(engine, &hosts).await;
    Ok(0)
}

/// Prints the problems of the cluster that the table of hosts does not explain.
async fn warn_about_hosts(engine: &EngineClient, hosts: &[HostRow]) {
    let lacks_quorum = hosts.iter().any(|row| row.is_own && row.silent.is_some());
    if lacks_quorum {
        // Where the host knows another cause, the other members may be well, and a restored quorum would split them.
        let known_cause = engine.authority_problem().await.ok().flatten();
        eprint_message("no quorum: this host cannot accept writes, and the list may be out of date");
        eprint_message(known_cause.unwrap_or_else(|| {
            message!(
                "it cannot reach a majority of the store's members, unless its log names another cause. If they are \
                 gone for good: {}",
                Remedy::new("berth cluster restore-quorum")
            )
        }));
    }
    if !hosts.iter().any(|row| row.is_own) {
        eprint_message(message!(
            "this host is not in the list. If it was removed from its cluster: {} {}",
            remedies::force_leave(),
            remedies::join()
        ));
    }

    let voters = hosts.iter().filter(|row| row.has_vote == Some(true)).count();
    if hosts.len() > 2 && voters == 2 {
        eprint_message(
            "only two members vote, so the store needs both. If no gateway becomes a third one, their logs say why",
        );
    }
    warn_if_two_hosts(hosts);

    if let Ok(Ok(info)) = timeout(WARNINGS_TIMEOUT, documents::get::<Info>(engine, "/info")).await {
        print_notes(&info.swarm.warnings, &info.remedies);
    }
}

/// Explains an empty host list.
async fn no_cluster_failure(engine: &EngineClient) -> Failure {
    if let Ok(Some(problem)) = engine.authority_problem().await {
        return Failure::usage(problem);
    }
    Failure::usage(message!(
        "this host belongs to no cluster. Create one: {}. Or join one: {}. If its store was replaced while it was in \
         a cluster, put that store back. Or first delete this host's key to the cluster's backups and secrets: {}",
        remedies::init_cluster(),
        remedies::join(),
        remedies::force_leave()
    ))
}

/// Removes the named hosts, giving up the volumes in `abandoned`, and warns about what each host takes with it.
async fn remove_hosts(global: &GlobalFlags, names: &[String], force: bool, abandoned: &[String]) -> Outcome {
    let engine = engine_client(global)?;
    // Only the warnings need these lists, so an error does not prevent the removal.
    let hosts = engine.hosts().await.unwrap_or_default();
    let placements = engine.placements(None).await.unwrap_or_default();

    let remove = async |name: &str| {
        let host = percent_encode(name);
        let list = percent_encode(&abandoned.join(","));
        let path = format!("/nodes/{host}?force={force}&abandon-volumes={list}");
        let response: MembershipNotes = documents::delete_or_default(&engine, &path).await?;
        print_notes(&response.notes, &response.remedies);

        let by_name = hosts.iter().find(|row| row.host.name == name);
        if let Some(removed) = by_name.or_else(|| hosts.iter().find(|row| row.host.id.starts_with(name))) {
            warn_about_removed_host(name, removed, &placements);
        }
        Ok(())
    };
    for_each_name(global, names, "removed", remove).await
}

/// Warns about the volumes and the CA key on a removed host. `name` is the user's argument, which may be an ID prefix.
fn warn_about_removed_host(name: &str, removed: &HostRow, placements: &[PlacementRow]) {
    for row in placements.iter().filter(|row| row.host == removed.host.name) {
        if let Some(volume) = &row.volume {
            eprint_message(format!(
                "{} has its volume {volume} only on {name}: a container that you create in its place lacks that data",
                row.name
            ));
        }
    }

    // Store members hold the cluster's CA key. An unreachable host may have been a member until another host
    // replaced it.
    let condition = if removed.host.is_member {
        ""
    } else if removed.silent.is_some() {
        " if it was ever a member"
    } else {
        return;
    };
    eprint_message(message!(
        "{name} had the key of the cluster's authority{condition}. If you do not trust that machine: {}",
        Remedy::new("berth cluster rotate-ca")
    ));
}

fn parse_label_changes(args: &[String]) -> Result<SettingsChange, Failure> {
    let mut change = SettingsChange::default();
    for arg in args {
        let (name, value) = match (arg.split_once('='), arg.strip_suffix('-')) {
            (Some((name, value)), _) => (name, Some(value.to_owned())),
            (None, Some(name)) => (name, None),
            (None, None) => {
                return Err(Failure::usage(format!(
                    "{arg:?}: write NAME=VALUE to set a label, NAME- to remove it"
                )));
            }
        };
        change.labels.insert(name.to_owned(), value);
    }
    Ok(change)
}

fn format_host_state(row: &HostRow) -> String {
    match (row.silent, row.settings.availability) {
        (Some(seconds), _) => format!("silent for {seconds} s"),
        (None, Availability::Active) => "ready".to_owned(),
        (None, Availability::Pause) => "paused".to_owned(),
        (None, Availability::Drain) => "drained".to_owned(),
    }
}

fn format_host_labels(row: &HostRow) -> String {
    let mut labels = row.host.labels.clone();
    labels.extend(row.settings.labels.clone());
    let labels = labels
        .iter()
        .map(|(name, value)| format!("{name}={}", value.escape_debug()));
    labels.collect::<Vec<_>>().join(",")
}

/// The table of `berth hosts`, in which `*` marks the host that was asked.
fn format_host_table(hosts: &[HostDetails]) -> String {
    let header = [
        "NAME",
        "ADDRESS",
        "STATE",
        "STORE",
        "CONTAINERS",
        "CPUS",
        "LOAD",
        "MEMORY FREE",
        "VERSION",
        "DISK FREE",
        "LABELS",
    ];

    let lines = hosts.iter().map(|HostDetails { row, disk, .. }| {
        let host = &row.host;
        // Show `?` if the host has not reported its metrics yet, as right after joining.
        let reported = |text: String| {
            if row.memory_free == 0 { "?".to_owned() } else { text }
        };
        let store_role = match row.has_vote {
            Some(false) => "copy",
            _ if host.is_member => "member",
            _ => "gateway",
        };

        vec![
            format!("{}{}", host.name, if row.is_own { " *" } else { "" }),
            host.address.clone(),
            format_host_state(row),
            store_role.to_owned(),
            reported(format!("{}/{}", row.running, row.containers)),
            host.cpus.to_string(),
            reported(format!("{:.2}", row.load)),
            format!(
                "{} of {}",
                reported(size::decimal(row.memory_free)),
                size::decimal(host.memory)
            ),
            crate::version::of_host(host),
            disk.map_or("?".to_owned(), |disk| {
                format!("{} of {}", size::decimal(disk.free), size::decimal(disk.total))
            }),
            format_host_labels(row),
        ]
    });
    format_table(&header, lines)
}
