//! Merges a create request with the image's and the daemon's defaults, as shown by inspect.

use std::borrow::Cow;
use std::collections::BTreeSet;

use berth_plan::{MASKED_PATHS, READ_ONLY_PATHS};
use berth_wire::docker::{ContainerConfig, CreateRequest, HealthConfig, HostConfig, ImageConfig, Words};
use berth_wire::keys_labels::is_keys_label;
use berth_wire::labels::OWNER_LABEL;
use berth_wire::labels::proxies::{is_proxy_label, is_proxy_variable};

/// Docker's default size of `/dev/shm`.
const SHM_SIZE: i64 = 64 * 1024 * 1024;

/// What a container may take from its image. The cluster has checked only the request of a deployer's container, so
/// that inherits nothing that Berth, Compose or a shared proxy would obey.
pub(crate) fn inheritable<'a>(request: &CreateRequest, image: &'a ImageConfig) -> Cow<'a, ImageConfig> {
    if !request.config.labels.contains_key(OWNER_LABEL) {
        return Cow::Borrowed(image);
    }

    let mut image = image.clone();
    image.labels.retain(|name, value| {
        let is_reserved = ["berth.", "com.docker."].iter().any(|prefix| name.starts_with(prefix));
        let is_harmless = name.starts_with("berth.check.") || name == "berth.drain";
        (is_harmless || !is_reserved) && !is_proxy_label(name, value)
    });
    image.env.retain(|variable| {
        let (name, value) = variable.split_once('=').unwrap_or((variable, ""));
        !is_proxy_variable(name, value)
    });
    Cow::Owned(image)
}

/// The request's `Config`, merged with the image's.
pub(crate) fn merge_config(request: &CreateRequest, image: &ImageConfig, id: &str) -> ContainerConfig {
    let mut config = request.config.clone();
    inherit_if_empty(&mut config.user, &image.user);
    inherit_if_empty(&mut config.working_dir, &image.working_dir);
    inherit_if_empty(&mut config.stop_signal, &image.stop_signal);

    // An entrypoint in the request also discards the image's command. An empty one clears the image's entrypoint.
    let is_empty = |args: &Option<Words>| args.as_ref().is_none_or(|args| args.0.is_empty());
    if is_empty(&config.entrypoint) {
        if is_empty(&config.cmd) {
            config.cmd.clone_from(&image.cmd);
        }
        if config.entrypoint.is_none() {
            config.entrypoint.clone_from(&image.entrypoint);
        }
    }
    config.healthcheck = merge_healthcheck(config.healthcheck.take(), image.healthcheck.as_ref());

    let mut named: BTreeSet<_> = request.config.env.iter().map(|one| one.split('=').next()).collect();
    let inherited = image.env.iter().filter(|one| named.insert(one.split('=').next()));
    config.env.extend(inherited.cloned());

    // An image grants nothing, even through a client that recreates a container from its inspected labels.
    for (key, value) in image.labels.iter().filter(|(key, _)| !is_keys_label(key)) {
        config.labels.entry(key.clone()).or_insert_with(|| value.clone());
    }

    config.exposed_ports.extend(image.exposed_ports.clone());
    let published = request.host_config.port_bindings.keys();
    config
        .exposed_ports
        .extend(published.map(|port| (port.clone(), Default::default())));
    config.volumes.extend(image.volumes.clone());

    if config.hostname.is_empty() && request.host_config.network_mode != "host" {
        berth_plan::default_hostname(id).clone_into(&mut config.hostname);
    }
    config
}

/// Fills unset health check fields from the image.
fn merge_healthcheck(requested: Option<HealthConfig>, image: Option<&HealthConfig>) -> Option<HealthConfig> {
    let (Some(mut requested), Some(image)) = (requested.clone(), image) else {
        return requested.or_else(|| image.cloned());
    };
    if requested.test.is_empty() {
        requested.test.clone_from(&image.test);
    }
    for (requested, image) in [
        (&mut requested.interval, image.interval),
        (&mut requested.timeout, image.timeout),
        (&mut requested.start_period, image.start_period),
        (&mut requested.start_interval, image.start_interval),
        (&mut requested.retries, image.retries),
    ] {
        if *requested == 0 {
            *requested = image;
        }
    }
    Some(requested)
}

fn inherit_if_empty(requested: &mut String, default: &str) {
    if requested.is_empty() {
        default.clone_into(requested);
    }
}

/// The request's `HostConfig`, with defaults applied.
pub(crate) fn host_config_with_defaults(request: &CreateRequest) -> HostConfig {
    let mut host = request.host_config.clone();
    inherit_if_empty(&mut host.network_mode, "default");
    inherit_if_empty(&mut host.restart_policy.name, "no");
    inherit_if_empty(&mut host.ipc_mode, "private");
    inherit_if_empty(&mut host.runtime, "berth");
    inherit_if_empty(&mut host.cgroupns_mode, "private");

    if host.shm_size == 0 {
        host.shm_size = SHM_SIZE;
    }
    if host.memory > 0 && host.memory_swap == 0 {
        host.memory_swap = host.memory.saturating_mul(2);
    }
    host.memory_swappiness = host.memory_swappiness.filter(|swappiness| *swappiness >= 0);
    host.pids_limit = host.pids_limit.filter(|limit| *limit > 0);

    let disables_labels = host.privileged || host.pid_mode == "host" || host.ipc_mode == "host";
    if host.security_opt.is_none() && disables_labels {
        host.security_opt = Some(vec!["label=disable".to_owned()]);
    }

    if host.privileged {
        host.masked_paths = None;
        host.readonly_paths = None;
    } else {
        let owned = |paths: &[&str]| paths.iter().map(|path| (*path).to_owned()).collect();
        host.masked_paths.get_or_insert_with(|| owned(&MASKED_PATHS));
        host.readonly_paths.get_or_insert_with(|| owned(&READ_ONLY_PATHS));
    }
    host
}

#[cfg(test)]
mod tests {
    use super::*;

    fn merge_json_configs(request: &str, image: &str) -> ContainerConfig {
        let request = serde_json::from_str(request).expect("a request");
        merge_config(
            &request,
            &serde_json::from_str(image).expect("an image"),
            &"0123456789abcdef".repeat(4),
        )
    }

    fn args_or_empty(args: Option<Words>) -> Vec<String> {
        args.unwrap_or_default().0
    }

    #[test]
    fn the_command_comes_from_the_image_unless_the_request_has_one() {
        let image =
            r#"{"Entrypoint":["/e"],"Cmd":["a","b"],"Env":["PATH=/x","A=image"],"Labels":{"k":"image","i":"1"}}"#;
        let config = merge_json_configs(r#"{"Env":["A=own"],"Labels":{"k":"own"}}"#, image);
        assert_eq!(
            (args_or_empty(config.entrypoint), args_or_empty(config.cmd)),
            (vec!["/e".into()], vec!["a".into(), "b".into()])
        );
        assert_eq!(config.env, ["A=own", "PATH=/x"]);
        assert_eq!(
            config.labels.into_iter().collect::<Vec<_>>(),
            [("i".into(), "1".into()), ("k".into(), "own".into())]
        );
        assert_eq!(config.hostname, "0123456789ab");
        let config = merge_json_configs(r#"{"Cmd":["c"]}"#, image);
        assert_eq!(
            (args_or_empty(config.entrypoint), args_or_empty(config.cmd)),
            (vec!["/e".into()], vec!["c".into()])
        );
        let config = merge_json_configs(r#"{"Entrypoint":["/own"]}"#, image);
        assert_eq!(
            (args_or_empty(config.entrypoint), args_or_empty(config.cmd)),
            (vec!["/own".into()], vec![])
        );
    }

    #[test]
    fn published_ports_are_exposed() {
        let config = merge_json_configs(
            r#"{"HostConfig":{"PortBindings":{"80/tcp":null}}}"#,
            r#"{"ExposedPorts":{"53/udp":{}}}"#,
        );
        assert_eq!(config.exposed_ports.keys().collect::<Vec<_>>(), ["53/udp", "80/tcp"]);
    }

    #[test]
    fn host_config_gets_defaults() {
        let request = serde_json::from_str(r#"{"HostConfig":{"Memory":10,"MemorySwappiness":-1,"PidsLimit":0}}"#);
        let host = host_config_with_defaults(&request.expect("a request"));
        assert_eq!(
            (host.memory_swap, host.memory_swappiness, host.pids_limit),
            (20, None, None)
        );
        assert_eq!(
            (host.cgroupns_mode.as_str(), host.network_mode.as_str()),
            ("private", "default")
        );
    }
}
