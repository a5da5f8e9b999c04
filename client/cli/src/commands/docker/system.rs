//! `berth version`, `berth info` and `berth system df`.

use berth_sdk::EtcdClient;
use berth_wire::docker::{DiskUsage, HostDiskUsage};
use berth_wire::message;
use berth_wire::size;
use serde::{Deserialize, Serialize};
use serde_json::json;

use crate::args::{GlobalFlags, InfoArgs, Output};
use crate::commands::docker::containers::{engine_client, warn_about_skipped_hosts};
use crate::commands::docker::hints;
use crate::commands::docker::output;
use crate::commands::documents;
use crate::plumbing::exit::{FAILED, Outcome};
use crate::plumbing::format::OutputTemplate;
use crate::plumbing::table::format_table;
use crate::plumbing::terminal::{print, print_diagnostic, print_line, print_raw};
use crate::version::{VERSION, commit};

/// Prints the client, engine and store versions. Fails only if neither the engine nor the store responds.
pub(crate) async fn version(global: &GlobalFlags, store: &EtcdClient, args: InfoArgs) -> Outcome {
    let client = engine_client(global)?;
    let (engine, store) = tokio::join!(client.version(), store.version());
    let code = if engine.is_err() && store.is_err() { FAILED } else { 0 };

    if let Some(template) = &args.template {
        // Use the field names of `docker version`, so that existing `--format` templates work.
        let client_version = json!({ "Version": VERSION, "GitCommit": commit() });
        let document = json!({ "Client": client_version, "Server": engine.ok(), "Store": store.ok() });
        print_raw(&OutputTemplate::new(template)?.render_object(&document)?)?;
        return Ok(code);
    }
    if global.output == Output::Json {
        let document = json!({ "Client": VERSION, "Engine": engine.ok(), "Store": store.ok() });
        print_line(&document.to_string())?;
        return Ok(code);
    }

    print_line(&format!("client: berth {VERSION}"))?;
    match engine {
        Ok(engine) => {
            let commit = if engine.git_commit.is_empty() {
                "unknown"
            } else {
                &engine.git_commit
            };
            print_line(&format!(
                "engine: {} (API {}, {} or newer), commit {commit}",
                engine.version, engine.api_version, engine.min_api_version,
            ))?;
        }
        Err(error) => print_diagnostic(message!("engine: {}", hints::with_hint(&error.into()))),
    }
    match store {
        Ok(store) => print_line(&format!("store: {} (cluster {})", store.etcdserver, store.etcdcluster))?,
        Err(error) => print_diagnostic(message!("store: {}", hints::with_hint(&error.into()))),
    }
    Ok(code)
}

pub(crate) async fn info(global: &GlobalFlags, args: InfoArgs) -> Outcome {
    let info = engine_client(global)?.info().await?;
    if let Some(template) = &args.template {
        print_raw(&OutputTemplate::new(template)?.render_object(&info)?)?;
        return Ok(0);
    }
    match global.output {
        Output::Json => print_line(&serde_json::to_string(&info)?)?,
        Output::Text => print(&output::format_info(&info))?,
    }
    Ok(0)
}

/// The response to `/system/df`, with what a cluster adds to it.
#[derive(Serialize, Deserialize)]
struct ClusterDiskUsage {
    #[serde(flatten)]
    total: DiskUsage,
    #[serde(rename = "BerthHosts", default, skip_serializing_if = "Vec::is_empty")]
    hosts: Vec<HostDiskUsage>,
}

/// `berth system df`.
pub(crate) async fn disk_usage(global: &GlobalFlags) -> Outcome {
    let usage: ClusterDiskUsage = documents::get(&engine_client(global)?, "/system/df").await?;
    warn_about_skipped_hosts(global).await?;
    if global.output == Output::Json {
        print_line(&serde_json::to_string(&usage)?)?;
        return Ok(0);
    }

    print(&format_totals(&usage.total))?;
    if !usage.hosts.is_empty() {
        print(&format!("\n{}", format_host_usage(&usage.hosts)))?;
    }
    Ok(0)
}

fn format_totals(usage: &DiskUsage) -> String {
    let line = |kind: &str, total: usize, active: usize, size: i64| {
        vec![
            kind.to_owned(),
            total.to_string(),
            active.to_string(),
            size::decimal(size),
        ]
    };
    let used_images = usage.images.iter().filter(|row| row.containers > 0).count();
    let running = usage
        .containers
        .iter()
        .filter(|row| matches!(row.state.as_str(), "running" | "paused" | "restarting"));
    let used_volumes = usage.volumes.iter().filter(|row| row.usage_data.ref_count > 0);
    let cache_in_use = usage.build_cache.iter().filter(|row| row.in_use);

    let bytes = HostDiskUsage::new("all hosts", usage);
    let lines = [
        line("Images", usage.images.len(), used_images, bytes.images),
        line("Containers", usage.containers.len(), running.count(), bytes.containers),
        line(
            "Local Volumes",
            usage.volumes.len(),
            used_volumes.count(),
            bytes.volumes,
        ),
        line(
            "Build Cache",
            usage.build_cache.len(),
            cache_in_use.count(),
            bytes.build_cache,
        ),
    ];
    format_table(&["TYPE", "TOTAL", "ACTIVE", "SIZE"], lines.into_iter())
}

fn format_host_usage(hosts: &[HostDiskUsage]) -> String {
    let lines = hosts.iter().map(|host| {
        let sizes = [host.images, host.containers, host.volumes, host.build_cache];
        let sizes = sizes.map(size::decimal);
        std::iter::once(host.name.clone()).chain(sizes).collect()
    });
    format_table(&["HOST", "IMAGES", "CONTAINERS", "VOLUMES", "BUILD CACHE"], lines)
}
