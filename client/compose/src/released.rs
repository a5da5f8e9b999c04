//! Replaces parts of a service's definition with what the cluster has, for a one-off container in a stack.

use berth_wire::docker::service::{Attachment, FileTarget, ServiceSpec};
use berth_wire::docker::{CreateRequest, EndpointSettings, HostConfig, Mount, NetworkResource};
use berth_wire::hooks::{HOOKS_LABEL, Hooks};
use berth_wire::labels::{ALIAS_LABEL, OPTIONS_LABEL, STACK_LABEL};

use crate::definitions::{ConfigOrSecret, ConfigOrSecretSource};
use crate::error::{ComposeError, Result};
use crate::names::BIND_HOSTS_LABEL;
use crate::project::Project;
use crate::service::Service;

/// The labels that a spec has only for its tasks.
const TASK_LABELS: [&str; 4] = [STACK_LABEL, ALIAS_LABEL, OPTIONS_LABEL, HOOKS_LABEL];

/// How a spec writes a `{{` that begins no template.
const ESCAPED_BRACES: &str = r#"{{"{{"}}"#;

impl Service {
    /// Its secrets and configs, each with its path, owner and mode in a container.
    pub fn files(&self) -> impl Iterator<Item = (&ConfigOrSecret, FileTarget)> {
        self.mounts.files.iter().map(|mount| {
            let file = FileTarget {
                name: mount.target.clone(),
                uid: mount.uid.to_string(),
                gid: mount.gid.to_string(),
                mode: mount.mode,
            };
            (&mount.definition, file)
        })
    }

    /// Neither binds nor uploads the secret or config at `path`, since the cluster provides it.
    pub fn leave_to_cluster(&mut self, path: &str) {
        self.uploads.retain(|upload| upload.path != path);
        for mount in self.mounts.files.iter_mut().filter(|mount| mount.target == path) {
            // The entry stays, since a copied directory above it must bring its mount point.
            let source = std::mem::replace(&mut mount.definition.source, ConfigOrSecretSource::External);
            if let (ConfigOrSecretSource::File(source), Some(binds)) = (source, &mut self.host.binds) {
                binds.retain(|bind| *bind != format!("{source}:{path}:ro"));
            }
            mount.plain_error = None;
        }
    }
}

impl Project {
    /// Gives a service the settings, labels, mounts, networks and hooks of a deployed spec, and leaves its secrets and
    /// configs to the cluster. Its published ports stay. `networks` are those of the engine.
    ///
    /// # Errors
    /// If a label of the spec is invalid.
    pub fn adopt_release(&mut self, name: &str, spec: &ServiceSpec, networks: &[NetworkResource]) -> Result<()> {
        let Some(mut service) = self.services.get(name).cloned() else {
            return Err(ComposeError::usage(format!("no such service: {name}")));
        };
        let invalid = |reason: String| ComposeError::usage(format!("the release of service {name}: {reason}"));

        let paths = Vec::from_iter(service.files().map(|(_, file)| file.name));
        for path in paths {
            service.leave_to_cluster(&path);
        }

        let mut request = request_of(spec).map_err(invalid)?;
        service.hooks = Hooks::from_labels(&request.config.labels).map_err(invalid)?;
        request
            .config
            .labels
            .retain(|name, _| !TASK_LABELS.contains(&name.as_str()));
        request.config.exposed_ports = std::mem::take(&mut service.config.exposed_ports);
        request.host_config.port_bindings = std::mem::take(&mut service.host.port_bindings);
        request.host_config.network_mode = std::mem::take(&mut service.host.network_mode);
        service.config = request.config;
        service.host = request.host_config;

        // The release has decided on its binds already.
        let others = service
            .host
            .mounts
            .iter()
            .flatten()
            .filter(|mount| mount.kind != "bind");
        service.mounts.volumes = others.map(|mount| (mount.clone(), None)).collect();
        service.volumes.clear();

        self.join_networks(&mut service, &spec.task_template.networks, networks);
        self.services.insert(name.to_owned(), service);
        Ok(())
    }

    /// Replaces a service's networks. One that the files have too keeps its settings and its rank.
    fn join_networks(&self, service: &mut Service, attachments: &[Attachment], existing: &[NetworkResource]) {
        let name_of = |attachment: &Attachment| {
            let found = existing.iter().find(|network| network.id == attachment.target);
            found.map_or(&attachment.target, |network| &network.name).clone()
        };
        let names = Vec::from_iter(attachments.iter().map(name_of));
        if !names.contains(&service.host.network_mode) {
            service.host.network_mode = names.first().cloned().unwrap_or_default();
        }

        let declared = std::mem::take(&mut service.networks);
        for (name, attachment) in names.into_iter().zip(attachments) {
            if name == "host" || name == "bridge" {
                continue;
            }
            let has_name = |key: &String| self.networks.get(key).is_some_and(|known| known.create.name == name);
            let known = declared.iter().find(|(key, _)| has_name(key)).cloned();
            let settings = EndpointSettings {
                aliases: Some(attachment.aliases.clone()),
                ..EndpointSettings::default()
            };
            service.networks.push(known.unwrap_or((name, settings)));
        }
    }
}

/// The request of a plain container that is like a task of `spec`, without networks, secrets and configs.
fn request_of(spec: &ServiceSpec) -> std::result::Result<CreateRequest, String> {
    let mut template = spec.task_template.clone();
    let container = &mut template.container_spec;
    // A volume of each slot is a replica's own, so a one-off container gets an anonymous one.
    for mount in &mut container.mounts {
        if mount.kind == "volume" && mount.source.contains("{{") {
            *mount = Mount {
                source: String::new(),
                volume_options: None,
                ..mount.clone()
            };
        }
    }
    container.map_templates(|_, text| text.replace(ESCAPED_BRACES, "{{"));

    let mut request = CreateRequest::default();
    if let Some(options) = container.labels.get(OPTIONS_LABEL) {
        let invalid = |error: serde_json::Error| format!("invalid {OPTIONS_LABEL}: {error}");
        request.config = berth_wire::json::from_str(options).map_err(invalid)?;
        request.host_config = berth_wire::json::from_str::<HostConfig>(options).map_err(invalid)?;
    }
    template.swap_settings(&mut request);

    let container = template.container_spec;
    let extra_host = |line: &String| line.split_once(' ').map(|(address, name)| format!("{name}:{address}"));
    request.host_config.extra_hosts = Some(container.hosts.iter().filter_map(extra_host).collect());
    request.host_config.mounts = Some(container.mounts);
    let grace = container
        .stop_grace_period
        .map(|nanos| std::time::Duration::from_nanos(nanos.unsigned_abs()));
    request.config.stop_timeout = grace.and_then(|grace| grace.as_secs().try_into().ok());
    Ok(request)
}

/// The environment entries that keep a one-off container on the hosts that the tasks of `spec` may have.
#[must_use]
pub fn released_constraints(spec: &ServiceSpec) -> Vec<String> {
    let hosts = spec.labels.get(BIND_HOSTS_LABEL).into_iter();
    let hosts = Vec::from_iter(hosts.flat_map(|hosts| hosts.split(',')).map(str::to_owned));
    classic_constraints(&spec.task_template.placement.constraints, &hosts)
}

/// Translates a service's constraints, since a plain container takes them only as environment entries. `hosts` are the
/// IDs of those that have its files, and empty if any host will do.
pub(crate) fn classic_constraints(constraints: &[String], hosts: &[String]) -> Vec<String> {
    let translated = constraints.iter().filter_map(|text| {
        let operator = if text.contains("==") { "==" } else { "!=" };
        let (key, value) = text.split_once(operator)?;
        let key = key.trim().to_ascii_lowercase();
        let key = match key.as_str() {
            "node.id" | "node.hostname" => "node",
            other => other.split_once(".labels.")?.1,
        };
        // Only an exact name tells the scheduler that the container requires one host.
        let value = if (key, operator) == ("node", "==") {
            value.trim().to_owned()
        } else {
            literal_pattern(value.trim())
        };
        Some(format!("constraint:{key}{operator}{value}"))
    });

    let with_files = (!hosts.is_empty()).then(|| format!("constraint:node==/^({})$/", hosts.join("|")));
    translated.chain(with_files).collect()
}

/// A classic pattern that matches like a service's constraint: literally, and ignoring case.
fn literal_pattern(value: &str) -> String {
    let mut pattern = "/(?i)^".to_owned();
    for character in value.chars() {
        if r"\.+*?()|[]{}^$".contains(character) {
            pattern.push('\\');
        }
        pattern.push(character);
    }
    pattern + "$/"
}

#[cfg(test)]
mod tests {
    use serde_json::json;

    use super::*;

    fn spec(template: &serde_json::Value) -> ServiceSpec {
        let labels = json!({ BIND_HOSTS_LABEL: "a,b" });
        serde_json::from_value(json!({ "Labels": labels, "TaskTemplate": template })).unwrap()
    }

    #[test]
    fn a_released_spec_becomes_a_request() {
        let options = json!({ OPTIONS_LABEL: r#"{"ShmSize": 5, "Domainname": "test"}"# });
        let volume = |source: &str| json!([{ "Type": "volume", "Source": source, "Target": "/data" }]);
        for (container, pointer, wanted) in [
            (json!({ "Labels": options }), "/HostConfig/ShmSize", json!(5)),
            (json!({ "Labels": options }), "/Domainname", json!("test")),
            (json!({ "ReadOnly": true }), "/HostConfig/ReadonlyRootfs", json!(true)),
            (
                json!({ "Hosts": ["::1 db"] }),
                "/HostConfig/ExtraHosts/0",
                json!("db:::1"),
            ),
            (json!({ "Env": [r#"A={{"{{"}}b}}"#] }), "/Env/0", json!("A={{b}}")),
            (
                json!({ "Mounts": volume("data") }),
                "/HostConfig/Mounts/0/Source",
                json!("data"),
            ),
            (
                json!({ "Mounts": volume("a_{{.Task.Slot}}") }),
                "/HostConfig/Mounts/0/Source",
                json!(""),
            ),
        ] {
            let request = request_of(&spec(&json!({ "ContainerSpec": container }))).unwrap();
            assert_eq!(json!(request).pointer(pointer), Some(&wanted), "{container}");
        }
    }

    #[test]
    fn a_released_spec_limits_the_hosts() {
        let constraints = ["node.id == a", "node.labels.stage!=1.0", "node.role==manager"];
        assert_eq!(
            released_constraints(&spec(&json!({ "Placement": { "Constraints": constraints } }))),
            [
                "constraint:node==a",
                r"constraint:stage!=/(?i)^1\.0$/",
                "constraint:node==/^(a|b)$/"
            ]
        );
    }
}
