//! The daemon's commands. Each checks its flags, converts them into configurations, and passes those to `serve`.

use anyhow::{Context, bail};
use berth_cli::args::{EngineArgs, GlobalFlags, ProxyArgs, ServeArgs, StoreArgs};
use berth_cli::plumbing::exit::Failure;
use berth_cli::plumbing::log;
use berth_cli::plumbing::shutdown::ShutdownListener;
use berth_cli::{CommandFuture, DaemonCommand};
use berth_sdk::EtcdClient;

use crate::cleanup::cleanup_only_start_gate;
use crate::config::{self, FlagStyle, proxy, tls};
use crate::container_keys::EngineStore;
use crate::hosts::ENGINE_DIRECTORY;
use crate::serve;
use crate::{backup, demo, dns};

/// Runs a command that the command line has parsed.
pub(crate) fn run(global: &GlobalFlags, command: DaemonCommand) -> CommandFuture<'_> {
    Box::pin(async move {
        let served = match command {
            DaemonCommand::Demo(args) => return demo::run(*args).await,
            DaemonCommand::Backup(store, args) => return backup::backup(&store, global.output, args).await,
            DaemonCommand::Restore(args) => return backup::restore(global.output, args),
            DaemonCommand::Serve(args) => run_store_and_engine(global, *args).await,
            DaemonCommand::Store(args) => run_store(*args).await,
            DaemonCommand::Engine(args) => run_engine(global, *args).await,
            DaemonCommand::Proxy(args) => run_proxy(global, &args).await,
        };
        served
            .map(|()| 0)
            .map_err(|error| Failure::usage(serve::startup_message(&error)))
    })
}

/// Runs `berth serve`: a store, and an engine that registers its containers in that store.
async fn run_store_and_engine(global: &GlobalFlags, args: ServeArgs) -> anyhow::Result<()> {
    let shutdown = init_logging_and_shutdown(false)?;
    require_root()?;
    if args.store.discovery_fallback != "exit" {
        bail!(
            "--discovery-fallback {}: only with `berth store`",
            args.store.discovery_fallback
        );
    }
    let dns = dns::listen(config::dns_settings(&args.dns, true)?).await?;
    let api = config::build_api_config(global, &args.engine, &args.listen_cluster)?;
    let host = config::host_settings(&args)?;
    let store = config::store_settings(args.store, args.data_dir.join("store"));
    let engine = config::engine_settings(args.engine, args.data_dir.join(ENGINE_DIRECTORY));
    serve::run_store_and_engine(shutdown, dns, api, host, store, engine).await
}

/// Runs `berth store`, the key-value store server.
async fn run_store(args: StoreArgs) -> anyhow::Result<()> {
    let shutdown = init_logging_and_shutdown(args.until_stdin_ends)?;
    let config = config::build_node_config(&args.store, &args.data_dir, FlagStyle::Berth)?;
    let may_forward = args.store.discovery_fallback == "proxy" && config.discovery.is_some();
    let dns = dns::listen(config::dns_settings(&args.dns.listen, !may_forward)?).await?;
    if may_forward && !dns.is_empty() {
        bail!("--listen-dns: cannot be combined with --discovery-fallback proxy");
    }
    let gateway = may_forward.then(|| proxy::fallback_config(&config)).transpose()?;
    // A data directory that was last used by a proxy starts as a proxy again, not as a member.
    let was_gateway = proxy::state_file(&args.data_dir).exists() && !args.data_dir.join("member").exists();
    match gateway {
        Some(gateway) if was_gateway => serve::run_gateway(shutdown, gateway).await,
        gateway => serve::run_store(shutdown, config, gateway, dns, &args.dns.prefix).await,
    }
}

/// Runs `berth engine`, the container daemon.
async fn run_engine(global: &GlobalFlags, args: EngineArgs) -> anyhow::Result<()> {
    let shutdown = init_logging_and_shutdown(args.until_stdin_ends)?;
    require_root()?;

    // An explicit `--endpoints` is accepted in place of `--store`.
    let typed_endpoints = global.endpoints_typed.then_some(global.endpoints.as_str());
    let store = args
        .store
        .as_deref()
        .or(typed_endpoints)
        .map(EtcdClient::from_list)
        .transpose();
    let store_tls = tls::store_client_tls(&args.store_tls)?;
    let user = args.engine.store_username.as_deref();
    let store = store
        .context("--store")?
        .map(|store| config::with_credentials(store.with_tls(store_tls), user));

    let dns = dns::listen(config::dns_settings(&args.dns, store.is_some())?).await?;
    if store.is_none() && !dns.is_empty() {
        bail!("--listen-dns: it needs --store");
    }
    if store.is_none() && args.container_keys {
        bail!("--container-keys: it needs --store");
    }
    let for_containers = true;
    let dns = dns.serve(store.clone(), &args.engine.prefix, for_containers)?;
    if store.is_none() {
        tracing::warn!("no --store is given: containers are not registered");
    }

    let api = config::build_api_config(global, &args.engine, &[])?;
    let store = store.map(|client| EngineStore {
        client,
        host: None,
        has_keys_sockets: args.container_keys,
    });
    let may_only_clean_up = args.engine.stop_containers && args.until_stdin_ends;
    let gate = if may_only_clean_up {
        cleanup_only_start_gate(&args.engine.run_dir)
    } else {
        None
    };
    let engine = config::engine_settings(args.engine, args.data_dir);
    serve::run_engine(shutdown, api, engine, store, dns, gate).await
}

/// Runs `berth proxy`, which forwards client requests to store members.
async fn run_proxy(global: &GlobalFlags, args: &ProxyArgs) -> anyhow::Result<()> {
    let shutdown = init_logging_and_shutdown(false)?;
    serve::run_gateway(shutdown, proxy::config_from_args(global, args)?).await
}

fn init_logging_and_shutdown(until_stdin_ends: bool) -> anyhow::Result<ShutdownListener> {
    log::init_stderr();
    serve::init_server(until_stdin_ends)
}

fn require_root() -> anyhow::Result<()> {
    if !nix::unistd::geteuid().is_root() {
        bail!("the engine creates namespaces, mounts and networks: run it as root");
    }
    Ok(())
}
