//! Translates a container's create request into a `TaskTemplate`. What that has no field for goes to the label
//! `berth.options`, so that no setting is lost.

use berth_wire::docker::{ContainerConfig, CreateRequest, HostConfig, ImageConfig, Mount};
use serde_json::{Map, Value, json};

use crate::error::Result;
use crate::mounts::FileMount;
use crate::service::Service;

const OPTIONS_LABEL: &str = "berth.options";

const NANOS_PER_SECOND: i64 = 1_000_000_000;

/// The fields of a `HostConfig` that have the same value at this path of a `TaskTemplate`.
const HOST_FIELDS: [(&str, &str); 14] = [
    ("CapAdd", "ContainerSpec.CapabilityAdd"),
    ("CapDrop", "ContainerSpec.CapabilityDrop"),
    ("Dns", "ContainerSpec.DNSConfig.Nameservers"),
    ("DnsOptions", "ContainerSpec.DNSConfig.Options"),
    ("DnsSearch", "ContainerSpec.DNSConfig.Search"),
    ("GroupAdd", "ContainerSpec.Groups"),
    ("Init", "ContainerSpec.Init"),
    ("Memory", "Resources.Limits.MemoryBytes"),
    ("NanoCpus", "Resources.Limits.NanoCPUs"),
    ("OomScoreAdj", "ContainerSpec.OomScoreAdj"),
    ("PidsLimit", "Resources.Limits.Pids"),
    ("ReadonlyRootfs", "ContainerSpec.ReadOnly"),
    ("Sysctls", "ContainerSpec.Sysctls"),
    ("Ulimits", "ContainerSpec.Ulimits"),
];

/// The fields of a `HostConfig` that a spec expresses in another form.
const TRANSLATED_FIELDS: [&str; 5] = ["ExtraHosts", "Mounts", "NetworkMode", "RestartPolicy", "VolumeDriver"];

/// Swarm's placeholders, other than label lookups.
const PLACEHOLDERS: [&str; 9] = [
    ".Service.ID",
    ".Service.Name",
    ".Node.ID",
    ".Node.Hostname",
    ".Node.Platform.Architecture",
    ".Node.Platform.OS",
    ".Task.ID",
    ".Task.Name",
    ".Task.Slot",
];

/// The template's `ContainerSpec`, `LogDriver` and resource limits.
pub(super) fn task_template(service: &Service, request: &CreateRequest, image: &ImageConfig) -> Result<Value> {
    let mut template = json!({ "ContainerSpec": container_spec(service, request, image) });
    let mut options = host_settings(&request.host_config);
    for (field, path) in HOST_FIELDS {
        if let Some(value) = options.remove(field) {
            *path.split('.').fold(&mut template, |parent, key| &mut parent[key]) = value;
        }
    }
    if let Some(log) = options.remove("LogConfig") {
        template["LogDriver"] = json!({ "Name": log["Type"], "Options": log["Config"] });
    }
    let config = &request.config;
    if !config.domainname.is_empty() {
        options.insert("Domainname".to_owned(), json!(config.domainname));
    }
    if !config.exposed_ports.is_empty() {
        options.insert("ExposedPorts".to_owned(), json!(config.exposed_ports));
    }
    add_own_options(service, &mut options)?;
    if !options.is_empty() {
        template["ContainerSpec"]["Labels"][OPTIONS_LABEL] = Value::Object(options).to_string().into();
    }
    Ok(template)
}

/// The fields that differ from their defaults.
fn host_settings(host: &HostConfig) -> Map<String, Value> {
    // A spec has no -1 for unlimited memory.
    let host = HostConfig {
        memory: host.memory.max(0),
        ..host.clone()
    };
    let defaults = json!(HostConfig::default());
    let mut fields = json!(host).as_object().cloned().unwrap_or_default();
    fields.retain(|name, value| *value != defaults[name] && !TRANSLATED_FIELDS.contains(&name.as_str()));
    fields
}

/// Adds the options from the service's own label, which a file for `docker stack deploy` may have.
fn add_own_options(service: &Service, options: &mut Map<String, Value>) -> Result<()> {
    let Some(label) = service.config.labels.get(OPTIONS_LABEL) else {
        return Ok(());
    };
    let invalid = |reason: String| {
        let message = format!("services.{}.labels: invalid {OPTIONS_LABEL}: {reason}", service.name);
        service.location.error(message)
    };
    let own: Map<String, Value> = serde_json::from_str(label).map_err(|error| invalid(error.to_string()))?;
    for (name, value) in own {
        if options.get(&name).is_some_and(|other| *other != value) {
            return Err(invalid(format!("another key of the service also sets {name}")));
        }
        options.insert(name, value);
    }
    Ok(())
}

fn container_spec(service: &Service, request: &CreateRequest, image: &ImageConfig) -> Value {
    let (config, host) = (&request.config, &request.host_config);
    let variables = config.env.iter().map(|variable| match variable.split_once('=') {
        Some((name, value)) => format!("{name}={}", escape(value)),
        None => variable.clone(),
    });
    let hosts = host
        .extra_hosts
        .iter()
        .flatten()
        .map(|entry| match entry.split_once(':') {
            Some((name, address)) => format!("{address} {name}"),
            None => entry.clone(),
        });
    let mounts = host.mounts.iter().flatten().cloned().map(escape_mount);
    let (command, arguments) = command_and_arguments(config, image);
    json!({
        "Image": config.image,
        "Labels": config.labels,
        "Command": command,
        "Args": arguments,
        "Hostname": escape(&config.hostname),
        "Env": variables.collect::<Vec<_>>(),
        "Dir": config.working_dir,
        "User": config.user,
        "TTY": config.tty,
        "OpenStdin": config.open_stdin,
        "StopSignal": config.stop_signal,
        "StopGracePeriod": config.stop_timeout.map(|seconds| seconds.saturating_mul(NANOS_PER_SECOND)),
        "Healthcheck": config.healthcheck,
        "Hosts": hosts.collect::<Vec<_>>(),
        "Mounts": mounts.collect::<Vec<_>>(),
        "Secrets": file_references(service, "secrets", "SecretName"),
        "Configs": file_references(service, "configs", "ConfigName"),
    })
}

/// In a spec, an empty list means the image's entrypoint. One empty argument clears it, and the image's command too.
fn command_and_arguments(config: &ContainerConfig, image: &ImageConfig) -> (Value, Value) {
    if config
        .entrypoint
        .as_ref()
        .is_some_and(|entrypoint| entrypoint.0.is_empty())
    {
        (json!([""]), json!(config.cmd.as_ref().or(image.cmd.as_ref())))
    } else {
        (json!(config.entrypoint), json!(config.cmd))
    }
}

fn file_references(service: &Service, section: &str, name_field: &str) -> Vec<Value> {
    let reference = |file: &FileMount| {
        let (uid, gid) = (file.uid.to_string(), file.gid.to_string());
        json!({
            name_field: file.definition.name,
            "File": { "Name": file.target, "UID": uid, "GID": gid, "Mode": file.mode },
        })
    };
    let files = service.mounts.files.iter();
    files
        .filter(|file| file.definition.section == section)
        .map(reference)
        .collect()
}

fn escape_mount(mut mount: Mount) -> Mount {
    let mut texts = vec![&mut mount.source, &mut mount.target];
    if let Some(options) = &mut mount.volume_options {
        texts.extend(options.labels.values_mut());
        texts.extend(
            options
                .driver_config
                .iter_mut()
                .flat_map(|driver| driver.options.values_mut()),
        );
    }
    for text in texts {
        *text = escape(text);
    }
    mount
}

/// Escapes each `{{` that does not begin one of Swarm's templates, as in a log format or a password.
fn escape(text: &str) -> String {
    let mut parts = text.split("{{");
    let mut escaped = parts.next().unwrap_or_default().to_owned();
    for part in parts {
        let action = part.split_once("}}").map_or("", |(action, _)| action.trim());
        let is_template = PLACEHOLDERS.contains(&action)
            || action.starts_with(".Service.Labels.")
            || action.split_whitespace().take(2).eq(["index", ".Service.Labels"]);
        escaped.push_str(if is_template { "{{" } else { r#"{{"{{"}}"# });
        escaped.push_str(part);
    }
    escaped
}
