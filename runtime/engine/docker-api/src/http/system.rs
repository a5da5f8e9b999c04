//! System routes: `/_ping`, `/version` and `/info`.

use std::collections::BTreeMap;
use std::sync::Arc;

use axum::body::Body;
use berth_engine::clock;
use berth_plan::{CgroupLayout, HostFeatures};
use berth_wire::docker::{
    Plugins, RegistryConfig, Runtime, SwarmInfo, SystemInfo, VersionComponent, VersionInfo, VersionPlatform,
};
use berth_wire::message;
use berth_wire::message::Remedies;
use berth_wire::oci::host_architecture;
use http::{HeaderMap, HeaderValue, Response, StatusCode, header};
use serde::Deserialize;

use super::{Api, ApiResult, json};
use crate::documents;
use crate::error::Failure;
use crate::version::{API_VERSION, MIN_API_VERSION};

pub(crate) fn ping(api: &Api) -> Response<Body> {
    let mut response = Response::new(Body::from("OK"));
    let headers = response.headers_mut();
    headers.insert(
        header::CONTENT_TYPE,
        HeaderValue::from_static("text/plain; charset=utf-8"),
    );
    headers.insert(
        header::CACHE_CONTROL,
        HeaderValue::from_static("no-cache, no-store, must-revalidate"),
    );
    headers.insert(header::PRAGMA, HeaderValue::from_static("no-cache"));
    if api.hosts.as_ref().is_some_and(|hosts| hosts.host_id().is_some()) {
        headers.insert("Swarm", HeaderValue::from_static("active/manager"));
    }
    response
}

pub(crate) fn version(api: &Arc<Api>) -> ApiResult {
    let identity = &api.identity;
    let kernel = kernel_release();
    let details = [
        ("ApiVersion", API_VERSION),
        ("MinAPIVersion", MIN_API_VERSION),
        ("GitCommit", identity.git_commit.as_str()),
        ("Os", "linux"),
        ("Arch", host_architecture()),
        ("KernelVersion", kernel.as_str()),
    ];
    let details = details.map(|(key, value)| (key.to_owned(), value.to_owned())).into();
    let component = VersionComponent {
        name: "Engine".to_owned(),
        version: identity.version.clone(),
        details,
    };

    json(
        StatusCode::OK,
        &VersionInfo {
            platform: VersionPlatform {
                name: "Berth".to_owned(),
            },
            components: vec![component],
            version: identity.version.clone(),
            api_version: API_VERSION.to_owned(),
            min_api_version: MIN_API_VERSION.to_owned(),
            git_commit: identity.git_commit.clone(),
            os: "linux".to_owned(),
            arch: host_architecture().to_owned(),
            kernel_version: kernel,
            ..VersionInfo::default()
        },
    )
}

pub(crate) async fn info(api: &Arc<Api>, headers: &HeaderMap) -> ApiResult {
    let mut info = engine_info(api).await?;
    let Some(mut swarm) = api.hosts.as_ref().and_then(|hosts| hosts.swarm_info()) else {
        return json(StatusCode::OK, &info);
    };

    // docker-compose 1 warns on an active node that it does not use Swarm.
    let client = headers.get(header::USER_AGENT);
    if client.is_some_and(|client| client.as_bytes().starts_with(b"docker-compose/1.")) {
        swarm["LocalNodeState"] = "inactive".into();
    }

    // A response has the remedies of all its texts at its top level.
    let section_remedies = swarm.as_object_mut().and_then(|section| section.remove("remedies"));
    if let Some(remedies) = section_remedies {
        info.remedies.add(&Remedies::deserialize(remedies)?);
    }

    let mut document = serde_json::to_value(info)?;
    // Docker's client prints only the warnings at the top level.
    if let Some(warnings) = swarm["Warnings"].as_array().filter(|warnings| !warnings.is_empty()) {
        let mut merged = document["Warnings"].as_array().cloned().unwrap_or_default();
        for warning in warnings {
            merged.push(format!("WARNING: {}", warning.as_str().unwrap_or_default()).into());
        }
        document["Warnings"] = merged.into();
    }
    document["Swarm"] = swarm;
    json(StatusCode::OK, &document)
}

async fn engine_info(api: &Api) -> Result<SystemInfo, Failure> {
    let containers = api.engine.containers().list().await?;
    let running = containers
        .iter()
        .filter(|container| container.run.status.counts_as_running())
        .count();
    let paused = containers.iter().filter(|container| container.run.paused).count();
    let [total, running, paused] =
        [containers.len(), running, paused].map(|count| i64::try_from(count).unwrap_or(i64::MAX));

    let images = api.engine.images().count().await?;
    let host = api.engine.host_info();
    let uname = rustix::system::uname();

    let mut remedies = Remedies::default();
    let info = SystemInfo {
        id: api.engine.id().to_owned(),
        containers: total,
        // A paused container counts as running, but Docker reports it separately.
        containers_running: running - paused,
        containers_paused: paused,
        containers_stopped: total - running,
        images: i64::try_from(images).unwrap_or(i64::MAX),
        driver: documents::STORAGE_DRIVER.to_owned(),
        plugins: Plugins {
            volume: Vec::new(),
            network: ["bridge", "host", "null", "overlay"].map(ToOwned::to_owned).to_vec(),
            authorization: None,
            log: ["journald", "json-file", "local", "none", "syslog"]
                .map(ToOwned::to_owned)
                .to_vec(),
        },
        system_time: clock::render(clock::now()),
        logging_driver: api.engine.log_driver().to_owned(),
        cgroup_driver: "cgroupfs".to_owned(),
        cgroup_version: api.identity.cgroup_version.to_owned(),
        n_events_listener: i64::try_from(api.engine.events().subscriber_count()).unwrap_or(i64::MAX),
        kernel_version: kernel_release(),
        operating_system: operating_system().await,
        os_type: "linux".to_owned(),
        architecture: uname.machine().to_string_lossy().into_owned(),
        registry_config: RegistryConfig::default(),
        ncpu: i64::from(host.cpus),
        mem_total: i64::try_from(host.memory_total).unwrap_or(i64::MAX),
        docker_root_dir: api.identity.data_dir.clone(),
        name: uname.nodename().to_string_lossy().into_owned(),
        server_version: api.identity.version.clone(),
        runtimes: BTreeMap::from([(
            "berth".to_owned(),
            Runtime {
                path: "berth".to_owned(),
            },
        )]),
        default_runtime: "berth".to_owned(),
        swarm: SwarmInfo {
            local_node_state: "inactive".to_owned(),
            ..SwarmInfo::default()
        },
        live_restore_enabled: true,
        security_options: security_options(host),
        warnings: host_warnings(api, &mut remedies),
        remedies,
        ..feature_flags(&host.cgroup, host.swap_limit)
    };
    Ok(info)
}

/// The warnings of `docker info`. Their remedies are added to `remedies`.
fn host_warnings(api: &Api, remedies: &mut Remedies) -> Option<Vec<String>> {
    let about_logs = api
        .engine
        .log_warning()
        .map(|warning| remedies.record_and_render(message!("WARNING: {}", warning)));
    let tables = berth_exec::kernel_tables::usage().into_iter();
    let warnings: Vec<String> = tables
        .filter_map(|table| Some(format!("WARNING: {}", table.warning()?)))
        .chain(about_logs)
        .collect();
    (!warnings.is_empty()).then_some(warnings)
}

/// The active security features, for `docker info`.
fn security_options(host: &HostFeatures) -> Vec<String> {
    let modules = [
        (host.apparmor.is_some(), "name=apparmor"),
        (true, "name=seccomp,profile=default"),
        (host.selinux.is_some(), "name=selinux"),
        (host.users.is_some(), "name=userns"),
    ];
    let active = modules.into_iter().filter(|(active, _)| *active);
    active.map(|(_, name)| name.to_owned()).collect()
}

/// Feature flags whose absence makes the Docker CLI warn. Some distributions boot without the memory controller.
fn feature_flags(cgroup: &CgroupLayout, swap_limit: bool) -> SystemInfo {
    let memory_limit = cgroup.controller("memory").is_some();
    SystemInfo {
        memory_limit,
        swap_limit,
        cpu_cfs_period: true,
        cpu_cfs_quota: true,
        cpu_shares: true,
        cpu_set: true,
        pids_limit: true,
        oom_kill_disable: memory_limit,
        ipv4_forwarding: true,
        bridge_nf_iptables: true,
        bridge_nf_ip6tables: true,
        ..SystemInfo::default()
    }
}

/// Host attributes from `docker info`, under the names that classic Swarm constraints use.
pub async fn host_constraint_attributes() -> BTreeMap<String, String> {
    let attributes = [
        ("architecture", host_architecture().to_owned()),
        ("kernelversion", kernel_release()),
        ("operatingsystem", operating_system().await),
        ("ostype", "linux".to_owned()),
        ("storagedriver", documents::STORAGE_DRIVER.to_owned()),
    ];
    attributes.map(|(name, value)| (name.to_owned(), value)).into()
}

fn kernel_release() -> String {
    rustix::system::uname().release().to_string_lossy().into_owned()
}

/// The distribution's `PRETTY_NAME` from `/etc/os-release`.
async fn operating_system() -> String {
    let text = tokio::fs::read_to_string("/etc/os-release").await.unwrap_or_default();
    let name = text.lines().find_map(|line| line.strip_prefix("PRETTY_NAME="));
    name.map_or_else(|| "Linux".to_owned(), |name| name.trim_matches('"').to_owned())
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn memory_limits_are_claimed_only_with_their_controller() {
        for (controller, has_swap, expected) in [
            ("memory", true, (true, true)),
            ("memory", false, (true, false)),
            ("pids", false, (false, false)),
        ] {
            let cgroup = CgroupLayout::V2 {
                mount: "/cg".into(),
                controllers: vec![controller.to_owned()],
            };
            let flags = feature_flags(&cgroup, has_swap);
            assert_eq!((flags.memory_limit, flags.swap_limit), expected, "{controller}");
        }
    }
}
