//! Translates a task into the body of the engine's `POST /containers/create`.

use std::collections::BTreeMap;

use berth_wire::docker::service::{Privileges, TaskTemplate};
use berth_wire::docker::{CreateRequest, Empty, EndpointSettings, Mount, PortBinding};
use berth_wire::labels::{ALIAS_LABEL, STACK_LABEL};
use berth_wire::maps::CollectMap as _;
use berth_wire::network::port_key;
use serde_json::{Value, json};

use super::names::expand_alias;
use super::parse::{DEFAULT_GRACE_NANOS, DRAIN_LABEL, Options};
use super::template::Context;
use super::{Revision, Service, Task, TaskSpec};
use crate::schema::State;

/// Whether a task stays in the host's user namespace even if the engine remaps users.
#[must_use]
pub fn has_host_users(spec: &TaskSpec) -> bool {
    Options::parse(&spec.template.container_spec).is_ok_and(|options| options.has_host_users())
}

/// The create request for a placed task. File number N of `revision.spec.files` is bound from `{files_dir}/{N}`.
#[must_use]
pub fn create_body(state: &State, service: &Service, revision: &Revision, task: &Task, files_dir: &str) -> Value {
    let mut template = TaskTemplate::clone(&revision.spec.template);
    // The deploy has already refused invalid templates and options.
    Context::new(state, service, task, task.host.as_ref()).expand_container(&mut template.container_spec);

    let container = &mut template.container_spec;
    container.labels = labels(state, &container.labels, service, task);
    container.mounts = mounts(revision, std::mem::take(&mut container.mounts), files_dir);
    translate(&revision.spec, template)
}

/// The request of any task of the service with this name and these labels, without what Berth adds for one task.
pub(crate) fn sample_body(spec: &TaskSpec, name: &str, labels: &BTreeMap<String, String>) -> Value {
    let mut template = TaskTemplate::clone(&spec.template);
    Context::sample(name, labels).expand_container(&mut template.container_spec);
    translate(spec, template)
}

/// `template` is that of `spec`, with its placeholders filled in.
fn translate(spec: &TaskSpec, mut template: TaskTemplate) -> Value {
    let options = Options::parse(&template.container_spec).unwrap_or_default();

    // There is no restart policy, because the scheduler replaces a task that ends.
    let mut request = CreateRequest::default();
    template.swap_settings(&mut request);
    let container = template.container_spec;
    let host = &mut request.host_config;

    let grace = container.stop_grace_period.unwrap_or(DEFAULT_GRACE_NANOS);
    request.config.stop_timeout = grace.unsigned_abs().div_ceil(1_000_000_000).try_into().ok();
    host.mounts = Some(container.mounts);
    host.extra_hosts = Some(extra_hosts(&container.hosts));
    host.security_opt = Some(security_options(&container.privileges));
    add_networks_and_ports(spec, &mut request);

    let mut body = json!(request);
    options.apply(&mut body);
    body
}

/// The container's labels. The spec's own, which are `given`, may override only `berth.service`.
fn labels(state: &State, given: &BTreeMap<String, String>, service: &Service, task: &Task) -> BTreeMap<String, String> {
    let stack = given.get(STACK_LABEL);
    let short_name = stack.and_then(|stack| service.name.strip_prefix(stack)?.strip_prefix('_'));
    let name = short_name.unwrap_or(&service.name);
    let mut labels = BTreeMap::from([("berth.service".to_owned(), name.to_owned())]);
    labels.extend(given.clone());
    labels.extend(task.swarm_labels(service));

    let mut set = |name: &str, value: &str| labels.insert(name.to_owned(), value.to_owned());
    // The agent drains the task, so the engine must not wait again.
    set(DRAIN_LABEL, "0s");
    if let Some(pattern) = given.get(ALIAS_LABEL) {
        set(ALIAS_LABEL, &expand_alias(state, pattern, task));
        set("com.docker.compose.container-number", &task.slot.max(1).to_string());
    }
    labels
}

fn add_networks_and_ports(spec: &TaskSpec, request: &mut CreateRequest) {
    request.host_config.network_mode.clone_from(&spec.network_mode);
    // The service's names belong to its balancer, which leaves out tasks that start or drain.
    let endpoint = |id: &String| (id.clone(), Some(EndpointSettings::default()));
    request.networking_config.endpoints_config = spec.overlays.keys().map(endpoint).collect_map();
    for &(port, protocol) in &spec.ingress_targets {
        request.config.exposed_ports.insert(port_key(port, protocol), Empty);
    }
    for port in &spec.host_ports {
        let target = port_key(port.target, port.protocol);
        let mut binding = PortBinding::default();
        if port.published != 0 {
            binding.host_port = port.published.to_string();
        }
        request.config.exposed_ports.insert(target.clone(), Empty);
        let of_target = request.host_config.port_bindings.entry(target).or_default();
        of_target.get_or_insert_default().push(binding);
    }
}

fn mounts(revision: &Revision, mut given: Vec<Mount>, files_dir: &str) -> Vec<Mount> {
    for mount in given.iter_mut().filter(|mount| mount.is_image()) {
        // On the task's host, the name may mean another image or none.
        if let Some(id) = revision.mounted_id(&mount.source) {
            id.clone_into(&mut mount.source);
        }
    }
    let files = revision.spec.files.iter().enumerate().map(|(number, file)| Mount {
        kind: "bind".to_owned(),
        source: format!("{files_dir}/{number}"),
        target: file.path.clone(),
        read_only: true,
        ..Mount::default()
    });
    given.into_iter().chain(files).collect()
}

/// Converts lines of a hosts file to the engine's `NAME:ADDRESS`.
fn extra_hosts(lines: &[String]) -> Vec<String> {
    let mut hosts = Vec::new();
    for line in lines {
        let mut tokens = line.split_whitespace();
        let address = tokens.next().unwrap_or_default();
        hosts.extend(tokens.map(|name| format!("{name}:{address}")));
    }
    hosts
}

fn security_options(privileges: &Privileges) -> Vec<String> {
    let selinux = &privileges.selinux;
    let switches = [
        (privileges.no_new_privileges, "no-new-privileges"),
        (privileges.seccomp.mode == "unconfined", "seccomp=unconfined"),
        (privileges.apparmor.mode == "disabled", "apparmor=unconfined"),
        (selinux.disable, "label=disable"),
    ];
    let enabled = switches.into_iter().filter(|(is_set, _)| *is_set);
    let mut options: Vec<String> = enabled.map(|(_, option)| option.to_owned()).collect();

    let values = [&selinux.level, &selinux.role, &selinux.kind, &selinux.user];
    let parts = ["level", "role", "type", "user"].into_iter().zip(values);
    let given = parts.filter(|(_, value)| !selinux.disable && !value.is_empty());
    options.extend(given.map(|(part, value)| format!("label={part}:{value}")));
    options
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::services::parse::tests::{cluster, deploy, set, spec_with, spec_with_options, task};

    /// The request as the engine reads it, so that a misspelled field is missing.
    fn render(spec: &Value) -> Value {
        let mut state = cluster();
        let service = deploy(&mut state, spec);
        let revision = state.services.revision(&service.current.revision).unwrap();
        let body = create_body(&state, &service, revision, &task('1', 2, "id-a"), "/files");
        json!(serde_json::from_value::<CreateRequest>(body).unwrap())
    }

    #[test]
    fn translates_fields_for_the_engine() {
        let cases = json!([
            ["ContainerSpec.Command", ["sh"], "/Entrypoint", ["sh"]],
            ["ContainerSpec.Args", [""], "/Cmd", [""]],
            ["ContainerSpec.TTY", true, "/Tty", true],
            ["ContainerSpec.Env", ["{{A={{.Task.Slot}}", "B"], "/Env", ["B", "{{A=2"]],
            ["ContainerSpec.Hostname", "{{.Node.Hostname}}", "/Hostname", "a"],
            ["ContainerSpec.StopGracePeriod", null, "/StopTimeout", 10],
            ["ContainerSpec.StopGracePeriod", 0, "/StopTimeout", 0],
            ["ContainerSpec.StopGracePeriod", 1, "/StopTimeout", 1],
            ["ContainerSpec.Hosts", ["::1 x y"], "/HostConfig/ExtraHosts", ["x:::1", "y:::1"]],
            ["ContainerSpec.Privileges.SELinuxContext.Type", "t", "/HostConfig/SecurityOpt", ["label=type:t"]],
            ["ContainerSpec.Mounts", [{ "Source": "/{{.Task.Slot}}", "Target": "/d" }],
                "/HostConfig/Mounts/0/Source", "/2"],
            ["ContainerSpec.Secrets", [{ "SecretName": "key", "File": { "Name": "k" } }], "/HostConfig/Mounts/0", {
                "Type": "bind", "Source": "/files/0", "Target": "/run/secrets/k", "ReadOnly": true, "Consistency": "",
            }],
            ["Resources.Limits.NanoCPUs", 500_000_000, "/HostConfig/NanoCpus", 500_000_000],
            ["ContainerSpec.Labels", { ALIAS_LABEL: "shop-web-#" }, "/Labels/berth.alias", "shop-web-2"],
            ["ContainerSpec.Labels", { ALIAS_LABEL: "db" }, "/Labels/com.docker.compose.container-number", "2"],
            ["LogDriver.Name", "local", "/HostConfig/LogConfig/Type", "local"],
        ]);
        for (path, value, pointer, expected) in
            serde_json::from_value::<Vec<(String, Value, String, Value)>>(cases).unwrap()
        {
            let body = render(&spec_with(&format!("TaskTemplate.{path}"), value));
            assert_eq!(body.pointer(&pointer), Some(&expected), "{path}");
        }
    }

    #[test]
    fn exposes_all_ports_and_binds_only_host_ports() {
        let ports = json!([
            { "TargetPort": 80, "PublishedPort": 8080 },
            { "TargetPort": 53, "Protocol": "udp", "PublishMode": "host" },
        ]);
        let body = render(&spec_with("EndpointSpec.Ports", ports));
        assert_eq!(body["ExposedPorts"], json!({ "80/tcp": {}, "53/udp": {} }));
        assert_eq!(
            body["HostConfig"]["PortBindings"],
            json!({ "53/udp": [{ "HostIp": "", "HostPort": "" }] })
        );
    }

    #[test]
    fn labels_identify_the_task() {
        let given = json!({ STACK_LABEL: "shop", DRAIN_LABEL: "9s", "com.docker.swarm.node.id": "other" });
        let mut spec = spec_with("TaskTemplate.ContainerSpec.Labels", given);
        spec["Name"] = json!("shop_web");
        let body = render(&spec);
        for (name, value) in [
            ("berth.service", "web"),
            (DRAIN_LABEL, "0s"),
            ("com.docker.swarm.node.id", "id-a"),
        ] {
            assert_eq!(body["Labels"][name], value);
        }
    }

    /// moby/moby#25303
    #[test]
    fn options_extend_the_spec() {
        let mut spec = spec_with_options(&json!({
            "ShmSize": 9, "CapAdd": ["B"], "Sysctls": { "b": "2" }, "Domainname": "example.org",
            "ExposedPorts": { "81/tcp": {} }, "PortBindings": { "80/tcp": [{ "HostPort": "8080" }] },
        }));
        set(&mut spec, "TaskTemplate.ContainerSpec.CapabilityAdd", json!(["A"]));
        set(&mut spec, "TaskTemplate.ContainerSpec.Sysctls.a", json!("1"));
        let body = render(&spec);
        assert_eq!(body["HostConfig"]["ShmSize"], 9);
        assert_eq!(body["HostConfig"]["CapAdd"], json!(["A", "B"]));
        assert_eq!(body["HostConfig"]["Sysctls"], json!({ "a": "1", "b": "2" }));
        assert_eq!(body["Domainname"], "example.org");
        assert_eq!(body["ExposedPorts"], json!({ "80/tcp": {}, "81/tcp": {} }));
    }
}
