//! The allowlist of the labels and variables that Berth, Compose or a shared proxy obeys.

use std::collections::BTreeMap;

use berth_wire::docker::ContainerConfig;
use berth_wire::keys_labels::KeysLabels;
use berth_wire::labels::proxies::{is_proxy_label, is_proxy_variable};
use berth_wire::labels::{COMPOSE_PROJECT_LABEL, OWNER_LABEL, STACK_LABEL};

use super::Deployer;
use super::refusal::{Refusal, Rule};

/// The `berth.` labels that a deployer may set, without that prefix. One that ends with a dot stands for all below.
/// Those with a value that could reach another project have a further check.
const ALLOWED_LABELS: [&str; 21] = [
    "alias",
    "check.",
    "compose.",
    "container-commands",
    "cron",
    "deadline",
    "drain",
    "https",
    "https.",
    "keys",
    "keys.read",
    "keys.register",
    "keys.write",
    "optional-registration",
    "options",
    "overlap",
    "service",
    "single",
    "stateless",
    "timeout",
    "volumes",
];
/// The others make a container pass for a task, or tie it to any container by its name.
const ALLOWED_SWARM_LABELS: [&str; 2] = ["constraints", "reschedule-policies"];

type Labels = BTreeMap<String, String>;

fn is_allowed_name(label: &str) -> bool {
    if let Some(name) = label.strip_prefix("com.docker.swarm.") {
        return ALLOWED_SWARM_LABELS.contains(&name);
    }
    let Some(name) = label.strip_prefix("berth.") else {
        return true;
    };
    let covers = |allowed: &&str| name == *allowed || (allowed.ends_with('.') && name.starts_with(allowed));
    ALLOWED_LABELS.iter().any(covers)
}

impl Deployer<'_> {
    /// Checks the labels of any object, which must record the project. `kept` are those that it has now.
    pub(super) fn check_labels(&self, labels: &Labels, kept: Option<&Labels>) -> Result<(), Refusal> {
        let is_recorded = labels.get(COMPOSE_PROJECT_LABEL).is_some_and(|one| one == self.project);
        Rule::ReservedLabel.require(is_recorded, &format!("labels {COMPOSE_PROJECT_LABEL}"))?;
        self.check_label_values(labels, kept)
    }

    pub(super) fn check_label_values(&self, labels: &Labels, kept: Option<&Labels>) -> Result<(), Refusal> {
        for (name, value) in labels {
            let key = || format!("labels {name}");
            if [COMPOSE_PROJECT_LABEL, STACK_LABEL, OWNER_LABEL].contains(&name.as_str()) {
                Rule::ReservedLabel.require(value == self.project, &key())?;
            } else if kept.is_none_or(|kept| kept.get(name) != Some(value)) {
                Rule::ReservedLabel.require(is_allowed_name(name), &key())?;
                Rule::SharedProxy.require(!is_proxy_label(name, value), &key())?;
            }
        }
        Ok(())
    }

    /// Checks the labels and variables of a container. `kept` is what its service has now.
    pub(super) fn check_settings(
        &self,
        config: &ContainerConfig,
        kept: Option<&ContainerConfig>,
    ) -> Result<(), Refusal> {
        self.check_labels(&config.labels, kept.map(|kept| &kept.labels))?;

        for variable in &config.env {
            let (name, value) = variable.split_once('=').unwrap_or((variable, ""));
            let is_allowed = !is_proxy_variable(name, value) || kept.is_some_and(|kept| kept.env.contains(variable));
            Rule::SharedProxy.require(is_allowed, &format!("environment {name}"))?;
            Rule::OnlyStacks.require(!name.starts_with("affinity:"), "environment affinity")?;
        }

        // The engine rejects labels that do not parse.
        let keys = |config: &ContainerConfig| KeysLabels::parse(&config.labels, "").unwrap_or_default();
        let (wanted, had) = (keys(config), kept.map(keys).unwrap_or_default());
        let readable = [had.read, had.write.clone()].concat();
        for (verb, entries, kept) in [("read", wanted.read, readable), ("write", wanted.write, had.write)] {
            for entry in entries.iter().filter(|entry| !kept.contains(entry)) {
                let is_own = self.scope.projects.contain_key(entry.as_bytes());
                Rule::OtherKeys.require(is_own, &format!("labels berth.keys.{verb}={entry}"))?;
            }
        }
        Ok(())
    }
}
