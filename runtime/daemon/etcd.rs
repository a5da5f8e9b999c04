//! berth invoked as `etcd`: runs a member configured with etcd's flags.

pub(crate) mod urls;

use std::ffi::OsString;
use std::net::{Ipv4Addr, Ipv6Addr};
use std::path::{Path, PathBuf};

use berth_cli::args::StoreFlags;
use berth_cli::args::etcd::{self as etcd_args, EtcdAction, FlagError, ParsedFlags, config_error};
use berth_cli::config_yaml;
use berth_cli::plumbing::exit;
use berth_cli::plumbing::log;
use berth_cli::plumbing::terminal::{print, print_diagnostic};
use berth_node::{ETCD_VERSION, InitialCluster, NodeConfig, ProxyConfig};

use crate::config::proxy;
use crate::config::{self, FlagStyle};
use crate::serve;
use crate::version::{COMMIT, VERSION};
use urls::MemberUrls;

/// The default peer URLs of current (port 2380) and early (port 7001) etcd releases.
const ETCD_DEFAULT_PEER_URLS: [&str; 2] = ["http://localhost:2380", "http://localhost:7001"];

/// Runs the `etcd` command and returns its exit code.
pub(crate) fn run(argv: &[OsString]) -> u8 {
    let environment: Vec<(String, String)> = std::env::vars_os()
        .filter_map(|(name, value)| Some((name.into_string().ok()?, value.into_string().ok()?)))
        .collect();
    let result = match etcd_args::parse(argv.get(1..).unwrap_or_default(), &environment, &config_yaml::load) {
        Ok(EtcdAction::Version) => Ok(print_info(&etcd_version_text())),
        Ok(EtcdAction::Help) => Ok(print_info(&etcd_help_text())),
        Ok(EtcdAction::Serve(parsed)) => run_server(&parsed),
        Err(error) => Err(error),
    };
    result.unwrap_or_else(|FlagError { code, message }| {
        print_diagnostic(format!("{message}\nSee 'etcd --help'."));
        code
    })
}

/// Runs a proxy or a member and returns its exit code.
fn run_server(parsed: &ParsedFlags) -> Result<u8, FlagError> {
    if let Some((settings, level)) = proxy_mode_config(parsed)? {
        let is_proxy = true;
        open_log(parsed, level, &parsed.role_warnings(is_proxy))?;
        return Ok(exit_code(serve::run_gateway_blocking(settings)));
    }
    let mut settings = member_settings(parsed)?;
    open_log(parsed, settings.level, &settings.warnings)?;
    if config::has_ipv6() {
        use_dual_stack(&mut settings.node);
    }
    let result = match (serve::run_member_blocking(settings.node), settings.fallback) {
        (Err(error), Some(fallback)) if serve::is_discovery_full(&error) => {
            tracing::warn!("{error:#}: continuing as a gateway to it (--discovery-fallback proxy)");
            serve::run_gateway_blocking(fallback)
        }
        (result, _) => result,
    };
    Ok(exit_code(result))
}

/// The proxy configuration and log level, if the flags select etcd's proxy mode.
fn proxy_mode_config(parsed: &ParsedFlags) -> Result<Option<(ProxyConfig, log::Level)>, FlagError> {
    match parsed.get("proxy").unwrap_or("off") {
        "off" | "" | "on" | "readonly" => {}
        other => {
            return Err(FlagError {
                code: etcd_args::EXIT_PARSE_ERROR,
                message: format!("invalid value {other:?} for flag -proxy: it can be off, on or readonly"),
            });
        }
    }
    let data_dir = data_dir(parsed);
    if !proxy::is_gateway_mode(parsed, &data_dir) {
        return Ok(None);
    }
    Ok(Some((proxy::from_etcd_flags(parsed, &data_dir)?, log_level(parsed)?)))
}

fn open_log(parsed: &ParsedFlags, level: log::Level, warnings: &[String]) -> Result<(), FlagError> {
    let outputs = parsed.get("log-outputs").or(parsed.get("log-output"));
    log::init_outputs(level, outputs.unwrap_or_default()).map_err(config_error)?;
    log::warn_all(&parsed.warnings);
    log::warn_all(warnings);
    Ok(())
}

fn exit_code(result: anyhow::Result<()>) -> u8 {
    match result {
        Ok(()) => 0,
        Err(error) => {
            tracing::error!("{error:#}");
            exit::FAILED
        }
    }
}

fn data_dir(parsed: &ParsedFlags) -> PathBuf {
    match parsed.get("data-dir") {
        Some(dir) if !dir.is_empty() => PathBuf::from(dir),
        Some(_) | None => {
            let name = parsed.get("name").filter(|name| !name.is_empty());
            PathBuf::from(format!("{}.etcd", name.unwrap_or("default")))
        }
    }
}

fn print_info(text: &str) -> u8 {
    if print(text).is_ok() { 0 } else { exit::BROKEN_PIPE }
}

/// The version text in etcd's format, which scripts parse.
fn etcd_version_text() -> String {
    let machine = berth_wire::oci::host_architecture();
    let system = std::env::consts::OS;
    format!(
        "etcd Version: {ETCD_VERSION}\nGit SHA: {COMMIT}\nGo Version: none, this is berth {VERSION}\n\
         Go OS/Arch: {system}/{machine}\n"
    )
}

fn etcd_help_text() -> String {
    let mut text = format!(
        "usage: etcd [flags]\n\nA member, by berth {VERSION}, with the APIs of etcd {ETCD_VERSION}. Each flag may \
         be given with one or two\ndashes, and as a variable: ETCD_DATA_DIR for --data-dir.\n\n"
    );
    for (name, help) in etcd_args::documented_flags() {
        text += &format!("  --{name:<28} {help}\n");
    }
    text
}

/// The member configuration derived from an `etcd` command line.
#[derive(Debug)]
struct MemberSettings {
    node: NodeConfig,
    level: log::Level,
    warnings: Vec<String>,
    /// Configuration for running as a proxy if discovery finds that the cluster already has all its members.
    fallback: Option<ProxyConfig>,
}

/// The proxy configuration to use if discovery finds the cluster full. Flags that are invalid for a proxy are
/// an error only if `--discovery-fallback` was given explicitly.
fn discovery_fallback_config(
    parsed: &ParsedFlags,
    flags: &StoreFlags,
    data_dir: &Path,
) -> Result<Option<ProxyConfig>, FlagError> {
    if !is_flag_set(parsed, "discovery") || data_dir.join("member").exists() || flags.discovery_fallback != "proxy" {
        return Ok(None);
    }
    match proxy::from_etcd_flags(parsed, data_dir) {
        Err(_) if !is_flag_set(parsed, "discovery-fallback") => Ok(None),
        settings => settings.map(Some),
    }
}

/// Builds a store member's settings from etcd's flags, with all validation that is possible without binding a port.
fn member_settings(parsed: &ParsedFlags) -> Result<MemberSettings, FlagError> {
    let data_dir = data_dir(parsed);
    let mut flags = parsed.store_flags()?;
    let level = log_level(parsed)?;
    let fallback = discovery_fallback_config(parsed, &flags, &data_dir)?;

    let clients = MemberUrls::for_clients(parsed, &flags)?;
    let peers = MemberUrls::for_peers(parsed, &flags)?;
    if let Some(text) = parsed.get("listen-metrics-urls").filter(|text| !text.is_empty()) {
        urls::parse_url_list("listen-metrics-urls", text)?;
    }

    let is_initialized = is_data_dir_initialized(&data_dir)?;
    let initial_cluster = if is_initialized {
        None
    } else {
        parse_initial_cluster(parsed, &flags, &peers)?
    };

    // This member's entry in `--initial-cluster` has the last word on its peer URLs.
    let mut members = initial_cluster.iter().flat_map(|initial| &initial.members);
    flags.initial_advertise_peer_urls = match members.rfind(|member| member.name == flags.name) {
        Some(this_member) => this_member.peer_urls.clone(),
        None => peers.advertise,
    };
    flags.advertise_client_urls = clients.advertise;
    flags.listen_client = clients.listen;
    flags.listen_peer = peers.listen.join(",");

    let mut warnings = config::v3::warnings(&flags.v3);
    let uses_discovery = is_flag_set(parsed, "discovery") || is_flag_set(parsed, "discovery-srv");
    let starts_alone = !is_initialized && initial_cluster.is_none() && !uses_discovery;
    if starts_alone && is_flag_set(parsed, "initial-cluster-token") {
        warnings.push("--initial-cluster-token has no effect: the cluster starts with one member".to_owned());
    }
    if fallback.is_none() {
        let is_proxy = false;
        warnings.extend(parsed.role_warnings(is_proxy));
    }

    if let Some(text) = parsed.get("listen-client-http-urls").filter(|text| !text.is_empty()) {
        flags
            .listen_client
            .extend(urls::parse_url_list("listen-client-http-urls", text)?);
        warnings.push("--listen-client-http-urls: all client URLs serve both HTTP and gRPC".to_owned());
    }

    // Clear `--initial-cluster`, so that it is not parsed again: it was already parsed above with etcd's rules.
    flags.initial_cluster = None;
    let node = config::build_node_config(&flags, &data_dir, FlagStyle::Etcd);
    let node = node.map_err(|error| config_error(format!("{error:#}")))?;
    Ok(MemberSettings {
        node: NodeConfig {
            initial_cluster,
            enable_v2: parsed.enables_v2(),
            enable_grpc_gateway: parsed.get("enable-grpc-gateway") != Some("false"),
            ..node
        },
        level,
        warnings,
        fallback,
    })
}

/// Like Go, treats the IPv4 wildcard address as dual-stack.
fn use_dual_stack(node: &mut NodeConfig) {
    let clients = node.client_listen.iter_mut().chain(&mut node.tls.client_listen);
    let metrics = node.metrics_listen.iter_mut().map(|(address, _)| address);
    for address in clients.chain(&mut node.peer_listen).chain(metrics) {
        if address.ip() == Ipv4Addr::UNSPECIFIED {
            address.set_ip(Ipv6Addr::UNSPECIFIED.into());
        }
    }
}

fn is_flag_set(parsed: &ParsedFlags, name: &str) -> bool {
    parsed.get(name).is_some_and(|text| !text.is_empty())
}

fn log_level(parsed: &ParsedFlags) -> Result<log::Level, FlagError> {
    if parsed.get("debug") == Some("true") {
        return Ok(log::Level::Debug);
    }
    match parsed.get("log-level").unwrap_or("info") {
        "debug" => Ok(log::Level::Debug),
        "info" | "" => Ok(log::Level::Info),
        "warn" => Ok(log::Level::Warn),
        "error" | "dpanic" | "panic" | "fatal" => Ok(log::Level::Error),
        other => Err(config_error(format!("--log-level {other:?}: unknown level"))),
    }
}

/// Whether the data directory is already initialized, in which case the bootstrap flags are ignored.
fn is_data_dir_initialized(data_dir: &Path) -> Result<bool, FlagError> {
    if data_dir.join("member").is_dir() || data_dir.join("proxy").is_dir() {
        return Err(config_error(format!(
            "--data-dir {}: it holds the data of etcd itself, which cannot be read. Migrate v3 keys from an etcd \
             snapshot with `berth restore`, and v2 keys with `berth export` and `berth import --keys`",
            data_dir.display()
        )));
    }
    Ok(data_dir.join("member").is_file())
}

/// The initial cluster membership; `None` for a single member.
fn parse_initial_cluster(
    parsed: &ParsedFlags,
    flags: &StoreFlags,
    peers: &MemberUrls,
) -> Result<Option<InitialCluster>, FlagError> {
    let name = &flags.name;
    let existing = flags.initial_cluster_state == "existing";
    let Some(text) = parsed.get("initial-cluster").filter(|cluster| !cluster.is_empty()) else {
        if existing && !is_flag_set(parsed, "discovery-srv") {
            let text = "--initial-cluster-state existing: --initial-cluster is needed with it";
            return Err(config_error(text));
        }
        return Ok(None);
    };

    let pairs = text.split(',').map(str::trim).filter(|pair| !pair.is_empty());
    let pairs = pairs.collect::<Vec<_>>().join(",");
    let members = InitialCluster::parse(&pairs).map_err(|error| config_error(error.to_string()))?;
    for url in members.iter().flat_map(|member| &member.peer_urls) {
        urls::validate_url("--initial-cluster", url)?;
    }

    let this_member = members.iter().find(|member| member.name == *name);
    let listed_urls: &[String] = this_member.map_or(&[], |member| &member.peer_urls);
    let is_explicit = parsed.get("initial-advertise-peer-urls").is_some() || parsed.get("peer-addr").is_some();
    // In a multi-member cluster, the peer URLs default to this member's entry in `--initial-cluster`.
    let defaults_to_listed = !is_explicit && members.len() > 1 && !listed_urls.is_empty();
    if !peers.matches_advertised(listed_urls, is_explicit) && !defaults_to_listed {
        return Err(config_error(format!(
            "--initial-cluster must include {name}={} given --initial-advertise-peer-urls={}",
            peers.advertise.join(","),
            peers.advertise.join(",")
        )));
    }

    // Return `None` for a new single-member cluster, which needs no member list or token. A member joining an
    // existing cluster needs the list to find its peers.
    if members.len() == 1 && !existing {
        return Ok(None);
    }
    Ok(Some(InitialCluster {
        members,
        token: flags.initial_cluster_token.clone(),
        existing,
    }))
}

#[cfg(test)]
mod tests;
