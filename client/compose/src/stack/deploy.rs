//! Parses the keys of `deploy` that only a stack obeys into parts of Docker's `ServiceSpec`.

use std::collections::BTreeMap;

use berth_wire::docker::ImageConfig;
use berth_wire::size;
use serde_json::{Value, json};

use super::status::StackService;
use crate::error::Result;
use crate::fields::Fields;
use crate::interpolate::Warnings;
use crate::project::Project;
use crate::service::{Condition, Mode, Service};
use crate::tree::{Map, Node};

/// A Compose service with its settings as a service of the cluster. `Null` stands for the cluster's default.
#[derive(Debug)]
pub(super) struct Deployment<'a> {
    pub(super) service: &'a Service,
    pub(super) mode: Mode,
    pub(super) labels: BTreeMap<String, String>,
    pub(super) placement: Placement,
    pub(super) reservations: Value,
    pub(super) update: Value,
    pub(super) rollback: Value,
    pub(super) endpoint_mode: Option<String>,
    restart: RestartLimits,
}

#[derive(Debug, Default)]
pub(super) struct Placement {
    pub(super) constraints: Vec<String>,
    pub(super) preferences: Vec<Value>,
    pub(super) max_replicas: Option<u64>,
}

impl Placement {
    /// Whether a constraint picks particular hosts. All hosts usually have the same role and platform.
    pub(super) fn chooses_hosts(&self) -> bool {
        let is_general = |text: &str| {
            ["node.role", "node.platform."]
                .iter()
                .any(|key| text.trim_start().to_ascii_lowercase().starts_with(key))
        };
        !self.constraints.iter().all(|text| is_general(text))
    }
}

#[derive(Debug, Default)]
struct RestartLimits {
    delay: Option<i64>,
    window: Option<i64>,
    max_attempts: Option<i64>,
}

impl<'a> Deployment<'a> {
    pub(super) fn read(
        project: &Project,
        service: &'a Service,
        stored: Option<&StackService>,
        warnings: &Warnings,
    ) -> Result<Self> {
        let node = service.deploy.node.clone();
        let node = node.unwrap_or_else(|| Node::map(&service.location, Map::new()));
        let mut fields = Fields::new(node, format!("services.{}.deploy", service.name), warnings)?;
        let mode = mode_of(project, service, stored);
        if mode.is_global && service.scale != 1 {
            let message = format!("{}: a global service has one replica per host", fields.path);
            return Err(fields.location.error(message));
        }
        Ok(Self {
            service,
            mode,
            labels: fields.take_string_map("labels")?,
            placement: section(&mut fields, "placement", parse_placement)?,
            reservations: section(&mut fields, "resources", |mut resources| {
                section(&mut resources, "reservations", parse_reservations)
            })?,
            update: section(&mut fields, "update_config", parse_update_config)?,
            rollback: section(&mut fields, "rollback_config", parse_update_config)?,
            endpoint_mode: take_choice(&mut fields, "endpoint_mode", &["vip", "dnsrr"])?,
            restart: section(&mut fields, "restart_policy", parse_restart_limits)?,
        })
    }

    /// Whether its volumes must behave as on a single host.
    pub(super) fn keeps_data(&self) -> bool {
        let stateless = self.labels.get("berth.stateless");
        !self.mode.is_global && stateless.is_none_or(|value| !value.eq_ignore_ascii_case("true"))
    }

    pub(super) fn mode_document(&self) -> Value {
        let replicas = self.service.scale;
        match (self.mode.is_global, self.mode.is_job) {
            (false, false) => json!({ "Replicated": { "Replicas": replicas } }),
            (true, false) => json!({ "Global": {} }),
            (false, true) => {
                json!({ "ReplicatedJob": { "MaxConcurrent": replicas.max(1), "TotalCompletions": replicas } })
            }
            (true, true) => json!({ "GlobalJob": {} }),
        }
    }

    /// Without a restart key, a server is kept running, while what may be a script is allowed to finish.
    pub(super) fn restart_policy(&self, image: &ImageConfig) -> Value {
        let Service {
            config, host, deploy, ..
        } = self.service;
        let mut checks = config.healthcheck.iter().chain(&image.healthcheck);
        let has_check = checks
            .find_map(|check| check.test.first())
            .is_some_and(|kind| kind != "NONE");
        let is_server = deploy.node.is_some() || !host.port_bindings.is_empty() || has_check;
        let condition = match host.restart_policy.name.as_str() {
            "no" => "none",
            "" if self.mode.is_job => "none",
            "" if is_server => "any",
            "" | "on-failure" => "on-failure",
            _ => "any",
        };
        json!({
            "Condition": condition,
            "Delay": self.restart.delay,
            "Window": self.restart.window,
            "MaxAttempts": self.restart.max_attempts.unwrap_or(host.restart_policy.maximum_retry_count),
        })
    }
}

fn mode_of(project: &Project, service: &Service, stored: Option<&StackService>) -> Mode {
    let mut waits = project
        .services
        .values()
        .filter_map(|other| other.depends_on.get(&service.name));
    let mut mode = service.deploy.mode.unwrap_or_default();
    mode.is_job |= waits.any(|wait| wait.condition == Condition::Completed);
    // The service that awaits it may be in a profile that is not active this time.
    mode.is_job |= !project.disabled_services.is_empty()
        && service.deploy.mode.is_none()
        && stored.is_some_and(StackService::is_job);
    mode
}

fn section<T: Default>(fields: &mut Fields<'_>, key: &str, parse: fn(Fields<'_>) -> Result<T>) -> Result<T> {
    Ok(fields.take_mapping(key)?.map(parse).transpose()?.unwrap_or_default())
}

fn take_choice(fields: &mut Fields<'_>, key: &str, choices: &[&str]) -> Result<Option<String>> {
    let location = fields.location_of(key);
    match fields.take_string(key)? {
        Some(text) if !choices.contains(&text.as_str()) => {
            let (path, choices) = (&fields.path, choices.join(" or "));
            Err(location.error(format!("{path}.{key}: {text:?}: it must be {choices}")))
        }
        choice => Ok(choice),
    }
}

fn parse_placement(mut fields: Fields<'_>) -> Result<Placement> {
    let path = format!("{}.preferences", fields.path);
    let mut preferences = Vec::new();
    for item in fields.take_list("preferences")? {
        let mut preference = fields.nested(item, &path)?;
        let Some(label) = preference.take_string("spread")? else {
            return Err(preference.location.error(format!("{path}: expected spread: LABEL")));
        };
        preferences.push(json!({ "Spread": { "SpreadDescriptor": label } }));
        preference.warn_unknown_keys();
    }
    let placement = Placement {
        constraints: fields.take_strings("constraints")?,
        preferences,
        max_replicas: fields.take_number("max_replicas_per_node")?,
    };
    fields.warn_unknown_keys();
    Ok(placement)
}

fn parse_reservations(mut fields: Fields<'_>) -> Result<Value> {
    let cpus = fields.take_parsed("cpus", size::nano_cpus)?;
    Ok(json!({ "NanoCPUs": cpus, "MemoryBytes": fields.take_byte_size("memory")? }))
}

fn parse_update_config(mut fields: Fields<'_>) -> Result<Value> {
    let ratio = fields.take_parsed("max_failure_ratio", |text| {
        let ratio = text.parse::<f64>().ok().filter(|ratio| (0.0..=1.0).contains(ratio));
        ratio.ok_or("it must be a number from 0 to 1")
    })?;
    let config = json!({
        "Parallelism": fields.take_number::<u64>("parallelism")?,
        "Delay": fields.take_duration_nanos("delay")?,
        "Monitor": fields.take_duration_nanos("monitor")?,
        "MaxFailureRatio": ratio,
        "FailureAction": take_choice(&mut fields, "failure_action", &["pause", "continue", "rollback"])?,
        "Order": take_choice(&mut fields, "order", &["stop-first", "start-first"])?,
    });
    fields.warn_unknown_keys();
    Ok(config)
}

fn parse_restart_limits(mut fields: Fields<'_>) -> Result<RestartLimits> {
    Ok(RestartLimits {
        delay: fields.take_duration_nanos("delay")?,
        window: fields.take_duration_nanos("window")?,
        max_attempts: fields.take_number("max_attempts")?,
    })
}
