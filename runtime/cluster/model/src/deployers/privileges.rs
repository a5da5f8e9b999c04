//! The allowlist of what a container gets of its host, after Kubernetes' "baseline" profile. Each struct is taken
//! apart without `..`, so a new field does not compile until it has a decision.

use std::collections::BTreeMap;

use berth_wire::docker::{
    ContainerConfig, CreateRequest, EndpointSettings, ExecConfig, HostConfig, Mount, VolumeKind, VolumeOptions, Words,
};
use berth_wire::hooks::Hooks;

use super::refusal::{Refusal, Rule};

/// Containers have these by default, so adding one only undoes a `cap_drop`.
const DEFAULT_CAPABILITIES: [&str; 14] = [
    "AUDIT_WRITE",
    "CHOWN",
    "DAC_OVERRIDE",
    "FOWNER",
    "FSETID",
    "KILL",
    "MKNOD",
    "NET_BIND_SERVICE",
    "NET_RAW",
    "SETFCAP",
    "SETGID",
    "SETPCAP",
    "SETUID",
    "SYS_CHROOT",
];
/// Those of the baseline, and three more that affect only the container's own network.
const SAFE_SYSCTLS: [&str; 15] = [
    "kernel.shm_rmid_forced",
    "net.core.somaxconn",
    "net.ipv4.ip_local_port_range",
    "net.ipv4.ip_local_reserved_ports",
    "net.ipv4.ip_unprivileged_port_start",
    "net.ipv4.ping_group_range",
    "net.ipv4.tcp_fin_timeout",
    "net.ipv4.tcp_keepalive_intvl",
    "net.ipv4.tcp_keepalive_probes",
    "net.ipv4.tcp_keepalive_time",
    "net.ipv4.tcp_rmem",
    "net.ipv4.tcp_syncookies",
    "net.ipv4.tcp_wmem",
    "net.ipv6.conf.all.disable_ipv6",
    "net.ipv6.conf.default.disable_ipv6",
];
/// The others let a process outrank those of the host.
const SAFE_ULIMITS: [&str; 13] = [
    "as",
    "core",
    "cpu",
    "data",
    "fsize",
    "locks",
    "memlock",
    "msgqueue",
    "nofile",
    "nproc",
    "rss",
    "sigpending",
    "stack",
];
const SAFE_TMPFS_OPTIONS: [&str; 15] = [
    "",
    "ro",
    "rw",
    "exec",
    "noexec",
    "suid",
    "nosuid",
    "nodev",
    "noatime",
    "relatime",
    "size",
    "mode",
    "uid",
    "gid",
    "nr_inodes",
];

/// Checks that a container gets nothing of its host. What it shares with other containers is not its concern.
///
/// # Errors
/// The first setting that needs an admin.
pub fn check_privileges(request: &CreateRequest) -> Result<(), Refusal> {
    let CreateRequest {
        config,
        host_config,
        networking_config,
    } = request;

    check_host(host_config)?;
    check_config(config)?;
    let mut endpoints = networking_config.endpoints_config.values().flatten();
    endpoints.try_for_each(check_endpoint)
}

/// Checks a process that is to run in a container.
///
/// # Errors
/// If it would get more than the container has.
pub fn check_process(process: &ExecConfig) -> Result<(), Refusal> {
    #[rustfmt::skip]
    let ExecConfig {
        privileged,
        user: _, tty: _, console_size: _, attach_stdin: _, attach_stdout: _, attach_stderr: _, detach: _,
        detach_keys: _, env: _, working_dir: _, cmd: _, later_hooks: _,
    } = process;
    Rule::Privilege.require(!privileged, "--privileged")
}

fn is_empty<T>(list: Option<&Vec<T>>) -> bool {
    list.is_none_or(Vec::is_empty)
}

fn check_config(config: &ContainerConfig) -> Result<(), Refusal> {
    // The variables, like most labels, are checked with the other names that a container has.
    #[rustfmt::skip]
    let ContainerConfig {
        labels, mac_address,
        hostname: _, domainname: _, user: _, attach_stdin: _, attach_stdout: _, attach_stderr: _, exposed_ports: _,
        tty: _, open_stdin: _, stdin_once: _, env: _, cmd: _, healthcheck: _, args_escaped: _, image: _, volumes: _,
        working_dir: _, entrypoint: _, network_disabled: _, on_build: _, stop_signal: _, stop_timeout: _, shell: _,
    } = config;

    Rule::Privilege.require(mac_address.is_empty(), "mac_address")?;
    Rule::HostFile.require(!labels.contains_key("berth.socket"), "labels berth.socket")?;

    let Hooks { post_start, pre_stop } = Hooks::from_labels(labels).unwrap_or_default();
    for (key, hooks) in [("post_start.privileged", post_start), ("pre_stop.privileged", pre_stop)] {
        Rule::Privilege.require(hooks.iter().all(|hook| !hook.privileged), key)?;
    }
    Ok(())
}

fn check_host(host: &HostConfig) -> Result<(), Refusal> {
    // The first lines are checked here, apart from the ports, which the grant lists. The last ones only limit the
    // container, or concern nothing outside it.
    #[rustfmt::skip]
    let HostConfig {
        privileged, cap_add, security_opt, masked_paths, readonly_paths, sysctls, ulimits, runtime, annotations,
        network_mode, ipc_mode, pid_mode, uts_mode, userns_mode, cgroupns_mode, cgroup, cgroup_parent, links,
        devices, device_cgroup_rules, device_requests, blkio_weight_device, blkio_device_read_bps,
        blkio_device_write_bps, blkio_device_read_iops, blkio_device_write_iops, storage_opt,
        oom_score_adj, oom_kill_disable, cpu_realtime_period, cpu_realtime_runtime,
        binds, mounts, tmpfs, volumes_from, volume_driver, log_config,
        port_bindings: _, publish_all_ports: _,
        container_id_file: _, restart_policy: _, auto_remove: _, console_size: _, cap_drop: _, dns: _, dns_options: _,
        dns_search: _, extra_hosts: _, group_add: _, readonly_rootfs: _, shm_size: _, isolation: _, init: _,
        cpu_shares: _, memory: _, nano_cpus: _, blkio_weight: _, cpu_period: _, cpu_quota: _, cpuset_cpus: _,
        cpuset_mems: _, kernel_memory: _, kernel_memory_tcp: _, memory_reservation: _, memory_swap: _,
        memory_swappiness: _, pids_limit: _, cpu_count: _, cpu_percent: _, io_maximum_iops: _, io_maximum_bandwidth: _,
    } = host;

    let has_no_device = is_empty(devices.as_ref()) && is_empty(device_requests.as_ref());
    let has_own_ipc = matches!(ipc_mode.as_str(), "" | "private" | "shareable" | "none");
    let has_own_cgroup = matches!(cgroupns_mode.as_str(), "" | "private") && cgroup.is_empty();
    let is_not_realtime = *cpu_realtime_period == 0 && *cpu_realtime_runtime == 0;
    let logs_to_files = matches!(log_config.driver.as_str(), "" | "json-file" | "local" | "none");
    let has_no_syslog = log_config.config.keys().all(|name| !name.starts_with("syslog-"));
    let throttles = [
        blkio_device_read_bps,
        blkio_device_write_bps,
        blkio_device_read_iops,
        blkio_device_write_iops,
    ];
    let names_no_disk = is_empty(blkio_weight_device.as_ref()) && throttles.iter().all(|one| is_empty(one.as_ref()));

    for (key, is_plain) in [
        ("privileged", !privileged),
        ("security_opt", masked_paths.is_none() && readonly_paths.is_none()),
        ("runtime", matches!(runtime.as_str(), "" | "berth" | "runc")),
        ("annotations", annotations.is_empty()),
        ("network_mode", network_mode != "host" && !network_mode.contains(':')),
        ("ipc", has_own_ipc),
        ("pid", pid_mode.is_empty()),
        ("uts", uts_mode.is_empty()),
        ("userns_mode", userns_mode.is_empty()),
        ("cgroup", has_own_cgroup),
        ("cgroup_parent", cgroup_parent.is_empty()),
        ("external_links", is_empty(links.as_ref())),
        ("devices", has_no_device),
        ("device_cgroup_rules", is_empty(device_cgroup_rules.as_ref())),
        ("blkio_config", names_no_disk),
        ("storage_opt", storage_opt.is_empty()),
        ("oom_score_adj", *oom_score_adj >= 0),
        ("oom_kill_disable", *oom_kill_disable != Some(true)),
        ("cpu_rt_runtime", is_not_realtime),
        ("volumes_from", is_empty(volumes_from.as_ref())),
        ("volume_driver", is_local(volume_driver)),
        ("logging.driver", logs_to_files),
        ("logging.options", has_no_syslog),
        ("tmpfs", tmpfs.values().all(|options| are_safe_tmpfs_options(options))),
    ] {
        Rule::Privilege.require(is_plain, key)?;
    }

    check_capabilities(cap_add.as_ref())?;
    check_each("security_opt", security_opt.iter().flatten(), |option| {
        option.starts_with("no-new-privileges")
    })?;
    check_each("sysctls", sysctls.keys(), |name| SAFE_SYSCTLS.contains(&name))?;
    let limits = ulimits.iter().flatten().map(|limit| &limit.name);
    check_each("ulimits", limits, |name| SAFE_ULIMITS.contains(&name))?;

    for (source, _) in binds.iter().flatten().filter_map(|bind| bind.split_once(':')) {
        Rule::HostFile.require(is_volume_name(source), &format!("volumes {source}"))?;
    }
    mounts.iter().flatten().try_for_each(check_mount)
}

fn check_each<'a>(
    key: &str,
    mut values: impl Iterator<Item = &'a String>,
    is_allowed: fn(&str) -> bool,
) -> Result<(), Refusal> {
    match values.find(|value| !is_allowed(value)) {
        Some(value) => Err(Rule::Privilege.broken_by(format!("{key} {value}"))),
        None => Ok(()),
    }
}

fn check_capabilities(added: Option<&Words>) -> Result<(), Refusal> {
    check_each("cap_add", added.into_iter().flat_map(|words| &words.0), |name| {
        let name = name.to_ascii_uppercase();
        DEFAULT_CAPABILITIES.contains(&name.strip_prefix("CAP_").unwrap_or(&name))
    })
}

fn is_volume_name(source: &str) -> bool {
    berth_plan::validate_volume_name(source).is_ok()
}

pub(super) fn is_local(driver: &str) -> bool {
    matches!(driver, "" | "local")
}

fn are_safe_tmpfs_options(options: &str) -> bool {
    let mut names = options.split(',').filter_map(|option| option.split('=').next());
    names.all(|name| SAFE_TMPFS_OPTIONS.contains(&name))
}

/// Whether a volume with these options is a directory of Berth's or lies in memory. The host would mount any other as
/// root, also a network share.
pub(super) fn are_safe_volume_options(options: &BTreeMap<String, String>) -> bool {
    let option = |name: &str| options.get(name).map_or("", String::as_str);
    match VolumeKind::of(options) {
        VolumeKind::Managed => true,
        VolumeKind::Memory => option("type") == "tmpfs" && are_safe_tmpfs_options(option("o")),
        VolumeKind::HostPath | VolumeKind::Remote => false,
    }
}

fn check_mount(mount: &Mount) -> Result<(), Refusal> {
    #[rustfmt::skip]
    let Mount {
        kind, source, relabel, volume_options,
        target: _, read_only: _, consistency: _, bind_options: _, tmpfs_options: _,
    } = mount;

    let is_plain_kind = matches!(kind.as_str(), "volume" | "tmpfs" | "image");
    Rule::HostFile.require(is_plain_kind, &format!("volumes {source}"))?;
    Rule::Privilege.require(relabel.is_empty() || kind == "volume", &format!("volumes {source}"))?;

    let Some(VolumeOptions {
        driver_config: Some(driver),
        no_copy: _,
        labels: _,
        subpath: _,
    }) = volume_options
    else {
        return Ok(());
    };
    let is_safe = is_local(&driver.name) && are_safe_volume_options(&driver.options);
    Rule::HostFile.require(is_safe, &format!("volumes {source} driver_opts"))
}

fn check_endpoint(endpoint: &EndpointSettings) -> Result<(), Refusal> {
    // The aliases are checked with the network. An engine chooses the rest itself, whatever the request says.
    #[rustfmt::skip]
    let EndpointSettings {
        ipam_config, links, mac_address, driver_opts, network_id,
        aliases: _, gw_priority: _, endpoint_id: _, gateway: _, ip_address: _, ip_prefix_len: _, ipv6_gateway: _,
        global_ipv6_address: _, global_ipv6_prefix_len: _, dns_names: _,
    } = endpoint;

    let has_no_address = ipam_config.as_ref().is_none_or(|ipam| *ipam == Default::default());
    Rule::Privilege.require(has_no_address && network_id.is_empty(), "networks.ipv4_address")?;
    Rule::Privilege.require(mac_address.is_empty(), "networks.mac_address")?;
    Rule::Privilege.require(is_empty(links.as_ref()), "external_links")?;
    Rule::Privilege.require(
        driver_opts.as_ref().is_none_or(BTreeMap::is_empty),
        "networks.driver_opts",
    )
}
