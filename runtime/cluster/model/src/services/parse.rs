//! Validates Docker's `ServiceSpec`, and extracts what the scheduler and the agents need.
//!
//! What depends on a host, such as its capabilities and sysctls, is left to the engine, which rejects the task.

mod container;
mod field;
mod https;
pub(crate) mod json;
mod labels;
mod mode;
mod mounts;
mod networks;
mod options;
mod settings;
#[cfg(test)]
pub(crate) mod tests;

use std::collections::BTreeMap;

use berth_wire::cluster::Reserved;
use berth_wire::docker::service::{MAX_NAME_BYTES, ServiceSpec, TaskTemplate, is_service_name};
use berth_wire::keys_labels::KeysLabels;
use berth_wire::network::port_key;
use berth_wire::verbatim::Verbatim;
use serde::de::DeserializeOwned;
use serde_json::{Value, json};

use self::field::{check_limit, invalid_value};
pub(crate) use self::https::Users;
use self::json::{remove, text};
pub(crate) use self::mode::mode_name;
pub use self::mode::time_limit_warning;
pub(crate) use self::options::{Bind, Options};
pub use self::settings::preference_warnings;
pub(crate) use self::settings::{DEFAULT_MONITOR_NANOS, DEFAULT_RESTART_DELAY_NANOS, DRAIN_LABEL};
use super::template::Context;
use super::{Port, Settings, TaskSpec};
use crate::CommandError;
use crate::schema::State;

/// One transaction holds the current spec, the previous one and a revision. A larger spec is refused.
const MAX_SPEC_BYTES: usize = 128 * 1024;

/// Swarm's time between the stop signal and SIGKILL.
pub(crate) const DEFAULT_GRACE_NANOS: i64 = 10_000_000_000;
/// The fields of Docker's `TaskTemplate` that [`TaskSpec::template`] leaves to the service.
pub(crate) const SERVICE_FIELDS: [&str; 3] = ["Placement", "RestartPolicy", "Networks"];

/// A valid spec.
#[derive(Debug, Clone)]
pub struct ParsedSpec {
    /// The service's name; empty if the client gave none.
    pub name: String,
    /// The image's name.
    pub image: String,
    /// The spec to show to clients. Parsing it again gives the same result.
    pub spec: Verbatim<ServiceSpec>,
    /// Its settings. An ingress port's `published` is still 0 if any number will do.
    pub settings: Settings,
    /// What its tasks run, with the newest versions of their secrets and configs.
    pub task: TaskSpec,
}

/// Parses a spec. `builtin` maps the engine's IDs of the networks `host` and `bridge` to those names.
///
/// # Errors
/// If a field is invalid or unsupported, a network is unknown, or the spec has ingress ports while the cluster network
/// is off.
pub fn parse_spec(state: &State, spec: &Value, builtin: &BTreeMap<String, String>) -> Result<ParsedSpec, CommandError> {
    if !spec.is_object() {
        return Err(CommandError::invalid("a service spec must be a JSON object"));
    }

    // The spec is kept twice. The store gets `json`, which keeps the form that the client gave it. The checks read
    // `sent`, its typed copy.
    let mut json = field::normalize(ServiceSpec::FIELD, "", spec)?;
    networks::move_legacy_networks(&mut json);
    let mut sent = ServiceSpec::clone(&*read(json.clone())?);
    let container = &sent.task_template.container_spec;

    check_name(&sent.name)?;
    container::check_image(&container.image)?;
    container::check_image_mounts(container)?;
    mode::fill_in_mode(&mut sent.mode)?;
    json["Mode"] = json!(sent.mode);
    let endpoint = networks::parse_endpoint(&sent.endpoint_spec)?;
    let settings = settings::parse_settings(&sent, endpoint.ingress.clone())?;

    // Resolving also rewrites `json`, so that networks, secrets and configs are stored with their IDs.
    let template_json = &mut json["TaskTemplate"];
    let networks = networks::resolve_networks(state, &sent.task_template.networks, template_json, builtin)?;
    let files = mounts::resolve_files(state, &sent.name, container, &mut template_json["ContainerSpec"])?;
    let template = read::<TaskTemplate>(canonical_template(template_json, container.stop_grace_period))?;
    check_limit("bytes in a service spec", json.to_string().len(), MAX_SPEC_BYTES)?;

    // Some fields may have placeholders, such as `{{.Task.Slot}}`. They are checked with sample values filled in.
    let mut sample = template.container_spec.clone();
    if let Some(invalid) = Context::sample(&sent.name, &sent.labels).expand_container(&mut sample) {
        return Err(invalid);
    }
    container::check_container(&sample)?;
    container::check_resource_limits(&template.resources.limits)?;
    mounts::check_mounts(&sample.mounts, &files)?;
    container::check_log_options(&template.log_driver)?;
    networks.check_ingress(state, &endpoint)?;
    let options = Options::parse(container)?;

    let network_mode = networks.mode(state, &endpoint, settings.https.is_some());
    // This only validates the labels that give a container access to the store's keys.
    KeysLabels::parse(&sample.labels, &network_mode).map_err(|invalid| CommandError::invalid(invalid.to_string()))?;

    let ingress_targets = endpoint.ingress.iter().map(|port| (port.target, port.protocol));
    let task = TaskSpec {
        network_mode,
        overlays: networks.overlays,
        is_dnsrr: endpoint.is_dnsrr,
        ingress_targets: ingress_targets.collect(),
        reserved: reserved(&template, &endpoint.host_ports, &options),
        host_ports: endpoint.host_ports,
        volumes: crate::schema::volumes::local_volumes(&container.mounts),
        files,
        template,
    };
    Ok(ParsedSpec {
        name: sent.name,
        image: sample.image,
        spec: read(json)?,
        settings,
        task,
    })
}

/// Gives normalized JSON its type.
pub(super) fn read<T: DeserializeOwned + Default>(json: Value) -> Result<Verbatim<T>, CommandError> {
    Verbatim::try_from(json).map_err(|reason| field::invalid("service spec", &reason.to_string()))
}

fn check_name(name: &str) -> Result<(), CommandError> {
    check_limit("characters in a service name", name.len(), MAX_NAME_BYTES)?;
    if !is_service_name(name) {
        return Err(invalid_value(
            "Name",
            name,
            "name must be valid as a DNS name component",
        ));
    }
    Ok(())
}

/// The one form of all task templates that mean the same. A client that sends a spec back adds and omits empty fields,
/// inserts defaults and sorts lists, none of which may replace the tasks. `grace` is the template's `StopGracePeriod`
/// in nanoseconds, which the result has only if it is not the default.
fn canonical_template(sent: &Value, grace: Option<i64>) -> Value {
    let mut template = sent.clone();
    for name in SERVICE_FIELDS.into_iter().chain(["Runtime"]) {
        remove(&mut template, name);
    }
    field::prune(TaskTemplate::FIELD, &mut template);

    let container = &mut template["ContainerSpec"];
    remove(container, "Isolation");
    remove(container, "StopGracePeriod");
    if let Some(grace) = grace
        && grace != DEFAULT_GRACE_NANOS
    {
        container["StopGracePeriod"] = grace.into();
    }

    for (list, key) in [
        ("Mounts", "/Target"),
        ("Ulimits", "/Name"),
        ("Secrets", "/File/Name"),
        ("Configs", "/File/Name"),
    ] {
        if let Some(Value::Array(entries)) = container.get_mut(list) {
            entries.sort_by(|left, right| left.pointer(key).map(text).cmp(&right.pointer(key).map(text)));
        }
    }
    if let Some(Value::Array(variables)) = container.get_mut("Env") {
        // Only the names are compared, so that the values of a repeated variable keep their order.
        variables.sort_by(|left, right| text(left).split('=').next().cmp(&text(right).split('=').next()));
    }
    template
}

fn reserved(template: &TaskTemplate, host_ports: &[Port], options: &Options) -> Reserved {
    let reservations = template.resources.reservations.clone().unwrap_or_default();
    let fixed = host_ports.iter().filter(|port| port.published != 0);
    Reserved {
        memory: reservations.memory_bytes.map_or(0, i64::unsigned_abs),
        nano_cpus: reservations.nano_cpus.map_or(0, i64::unsigned_abs),
        ports: fixed
            .map(|port| port_key(port.published, port.protocol))
            .chain(options.fixed_ports())
            .collect(),
    }
}
