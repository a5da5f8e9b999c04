//! `berth cluster`: creates a cluster, and manages its token, CA and settings.

mod alerts;
mod repair;

use berth_sdk::EngineClient;
use berth_wire::alerts::{ALERTS_PATH, AlertStatus};
use berth_wire::cluster::{HostRow, Strategy};
use berth_wire::log_options::{self, LogOptions};
use berth_wire::message;
use berth_wire::message::Remedy;
use berth_wire::network::{Mode, NEW_CLUSTER_MODE, NetworkReport, NetworkSetting};
use tokio::time::timeout;

use super::{DOCKER_HOST_HINT, NETWORK_REPORT_TIMEOUT, backup_setting, https_setting, no_cluster_failure};
use crate::args::{
    AlertSettingFlags, BackupSettingFlags, ClusterAction, ClusterInitArgs, ClusterSettingFlags, NetworkModeName,
    Output, StrategyName,
};
use crate::commands::docker::cluster_network;
use crate::commands::documents;
use crate::commands::remedies;
use crate::plumbing::exit::{Failure, Outcome};
use crate::plumbing::terminal::{eprint_message, print_line};

pub(super) async fn run(engine: &EngineClient, action: ClusterAction, output: Output) -> Outcome {
    let outcome = match action {
        ClusterAction::Init(args) => return init(engine, &args, output).await,
        ClusterAction::RestoreQuorum { yes } => return super::quorum::restore(engine, yes, output).await,
        ClusterAction::KeepCopy => return keep_copy(engine).await,
        ClusterAction::Token { rotate } => print_join_command(engine, rotate, output).await,
        ClusterAction::RotateCa => rotate_ca(engine, output).await,
        ClusterAction::Repair { key, from, delete } => match (key, from) {
            (None, _) => repair::list(engine, output).await,
            (Some(key), Some(file)) => repair::replace(engine, &key, &file).await,
            (Some(key), None) if delete => repair::delete(engine, &key).await,
            (Some(key), None) => repair::show(engine, &key, output).await,
        },
        ClusterAction::Alerts => alerts::show(engine, output).await,
        ClusterAction::Set {
            settings,
            backups,
            alerts,
        } => set_all(engine, &settings, &backups, &alerts, output).await,
    };
    if outcome.is_err()
        && let Ok(hosts) = engine.hosts().await
    {
        // Outside a cluster, Docker's routes would advise `docker swarm init`.
        if hosts.is_empty() {
            return Err(no_cluster_failure(engine).await);
        }
        if hosts.iter().any(|row| row.is_own && row.silent.is_some()) {
            eprint_message(message!(
                "no quorum. See which hosts are silent: {}",
                remedies::list_hosts()
            ));
        }
    }
    outcome
}

async fn init(engine: &EngineClient, args: &ClusterInitArgs, output: Output) -> Outcome {
    let hosts = engine.hosts().await.unwrap_or_default();
    reject_address_change(&hosts, &args.advertise_addr)?;
    if !hosts.is_empty() {
        return Err(Failure::usage(message!(
            "this host is in a cluster already. For the join command: {}. To change settings: {}",
            remedies::show_join_command(),
            Remedy::new("berth cluster set --help")
        )));
    }
    create(engine, args, output).await
}

fn reject_address_change(hosts: &[HostRow], address: &str) -> Result<(), Failure> {
    if let Some(own) = hosts.iter().find(|row| row.is_own).map(|row| &row.host)
        && !["", &own.address, &format!("{}:{}", own.address, own.port)].contains(&&*address.replace(['[', ']'], ""))
    {
        return Err(Failure::usage(message!(
            "this host is in a cluster already, with the address {}. To change it, leave: {}. Then add \
             --advertise-addr to one of these: {} {}",
            own.address,
            remedies::leave(),
            remedies::join(),
            remedies::init_cluster()
        )));
    }
    Ok(())
}

async fn create(engine: &EngineClient, args: &ClusterInitArgs, output: Output) -> Outcome {
    let range = args.settings.range;
    let logs = chosen_log_options(&args.settings)?;
    let https = https_setting::read(&args.settings.https)?;
    let network = chosen_mode(&args.settings)
        .or(range.and(Some(NEW_CLUSTER_MODE)))
        .map(|mode| NetworkSetting { mode, range });

    engine
        .up_with_network(&args.listen_addr, &args.advertise_addr, network.as_ref())
        .await?;
    configure_strategy(engine, &args.settings).await?;
    configure_logs(engine, logs).await?;
    configure_network(engine, &args.settings, true).await?;
    https_setting::set(engine, &https).await?;

    if output == Output::Text {
        eprint_message("this host is the first of a cluster. To add another one, run there:");
    }
    print_join_command(engine, false, output).await?;
    eprint_message(DOCKER_HOST_HINT);
    Ok(0)
}

async fn print_join_command(engine: &EngineClient, rotate: bool, output: Output) -> Outcome {
    if rotate {
        engine.withdraw_join_token().await?;
    }
    let token = engine.join_token().await?;
    print_line(&match output {
        Output::Text => format!("berth join {token}"),
        Output::Json => serde_json::json!({ "token": token }).to_string(),
    })?;
    Ok(0)
}

async fn keep_copy(engine: &EngineClient) -> Outcome {
    documents::post::<()>(engine, "/berth/takeover", &()).await?;
    eprint_message("this copy has taken the place of its original, and its containers are starting");
    eprint_message("do not start the original again: it may run the same containers on its own data");
    Ok(0)
}

async fn rotate_ca(engine: &EngineClient, output: Output) -> Outcome {
    replace_authority(engine).await?;
    print_join_command(engine, false, output).await
}

async fn replace_authority(engine: &EngineClient) -> Result<(), Failure> {
    let unreachable_hosts = engine.replace_authority().await?;
    eprint_message(
        "the cluster has a new CA and a new token. Save a member's directory `cluster` again: later backups need it",
    );
    eprint_message(message!("all grants are void. Create new ones: {}", remedies::grant()));
    let alerts = documents::get::<AlertStatus>(engine, ALERTS_PATH).await;
    if alerts.is_ok_and(|status| status.notify.is_some() || status.heartbeat.is_some()) {
        eprint_message(message!(
            "every host knew the URLs of alerts and heartbeats. Get new ones, and set them: {}",
            Remedy::new("berth cluster set --notify-url URL --heartbeat-url URL")
        ));
    }
    for name in unreachable_hosts {
        eprint_message(message!(
            "{name} did not respond and is locked out now. Services wait for its volumes. Run here: {}. Then there: \
             {} {}",
            remedies::force_remove_hosts(&[&name]),
            remedies::force_leave().on_host(&name),
            remedies::join().on_host(&name)
        ));
        eprint_message(format!(
            "until it is removed, {name} stays in the cluster network: it reaches containers, and may get clients"
        ));
    }
    Ok(())
}

async fn set_all(
    engine: &EngineClient,
    settings: &ClusterSettingFlags,
    backups: &BackupSettingFlags,
    alerts: &AlertSettingFlags,
    output: Output,
) -> Outcome {
    let alerts = alerts::read(alerts)?;
    backup_setting::set(engine, backups, output).await?;
    set(engine, settings).await?;
    alerts::set(engine, &alerts, output).await
}

async fn set(engine: &EngineClient, settings: &ClusterSettingFlags) -> Outcome {
    let https = https_setting::read(&settings.https)?;
    configure_logs(engine, chosen_log_options(settings)?).await?;
    configure_strategy(engine, settings).await?;
    configure_network(engine, settings, false).await?;
    https_setting::set(engine, &https).await?;
    Ok(0)
}

async fn configure_strategy(engine: &EngineClient, args: &ClusterSettingFlags) -> Result<(), Failure> {
    match args.strategy {
        Some(StrategyName::Spread) => engine.set_strategy(Strategy::Spread).await?,
        Some(StrategyName::Binpack) => engine.set_strategy(Strategy::Binpack).await?,
        None => {}
    }
    Ok(())
}

fn chosen_log_options(args: &ClusterSettingFlags) -> Result<Option<LogOptions>, Failure> {
    let options = log_options::parse(&args.log_opt).map_err(Failure::usage)?;
    Ok((!args.log_opt.is_empty()).then_some(options))
}

async fn configure_logs(engine: &EngineClient, options: Option<LogOptions>) -> Result<(), Failure> {
    let Some(options) = options else { return Ok(()) };
    documents::post::<()>(engine, "/berth/logging", &options).await?;
    eprint_message("new containers and tasks get these log options; existing ones keep theirs");
    Ok(())
}

fn chosen_mode(args: &ClusterSettingFlags) -> Option<Mode> {
    args.network.as_ref().map(|name| match name {
        NetworkModeName::Encrypted => Mode::Encrypted,
        NetworkModeName::Plain => Mode::Plain,
        NetworkModeName::Off => Mode::Off,
    })
}

/// Applies `--network` and `--range`, and names what other hosts do not reach.
async fn configure_network(
    engine: &EngineClient,
    args: &ClusterSettingFlags,
    is_new_cluster: bool,
) -> Result<(), Failure> {
    let probe = false;
    let mode = match chosen_mode(args) {
        Some(mode) => mode,
        // `--range` alone keeps the current mode.
        None if args.range.is_some() => engine.network_report(probe).await?.mode,
        None => {
            // The report is only informative, so the command succeeds without it.
            let Ok(Ok(report)) = timeout(NETWORK_REPORT_TIMEOUT, engine.network_report(probe)).await else {
                return Ok(());
            };
            if is_new_cluster && report.mode == Mode::Off {
                let retry = Remedy::new("berth cluster set --network encrypted");
                eprint_message(message!("the cluster network could not be set up. See why: {}", retry));
            } else if is_new_cluster {
                print_network_setting(&report);
            }
            cluster_network::warn(&report);
            return Ok(());
        }
    };

    let report = engine
        .set_network(&NetworkSetting {
            mode,
            range: args.range,
        })
        .await?;
    print_network_setting(&report);
    cluster_network::warn(&report);
    Ok(())
}

fn print_network_setting(report: &NetworkReport) {
    eprint_message(format!(
        "the cluster network is {}",
        cluster_network::format_setting(report)
    ));
    if report.mode != Mode::Off {
        eprint_message(message!(
            "other machines in that range are now out of reach. To choose another with --range, first undo this: {}",
            Remedy::new("berth cluster set --network off")
        ));
    }
}
