//! Translates a task into the body of the engine's `POST /containers/create`.

use std::collections::BTreeMap;

use serde_json::{Value, json};

use super::names::expand_alias;
use super::parse::json::{entries, flag, items, texts, without_nulls};
use super::parse::labels::{ALIAS_LABEL, STACK_LABEL};
use super::parse::{DEFAULT_GRACE_NANOS, DRAIN_LABEL, Options, port_key};
use super::template::Context;
use super::{Revision, Service, Task, TaskSpec, swarm_id};
use crate::model::State;

/// Whether a task stays in the host's user namespace even if the engine remaps users.
#[must_use]
pub fn has_host_users(spec: &TaskSpec) -> bool {
    Options::parse(&spec.template["ContainerSpec"]).is_ok_and(|options| options.has_host_users())
}

/// The create request for a placed task. File number N of `revision.spec.files` is bound from `{files_dir}/{N}`.
#[must_use]
pub fn create_body(state: &State, service: &Service, revision: &Revision, task: &Task, files_dir: &str) -> Value {
    let spec = &revision.spec;
    let mut container = spec.template["ContainerSpec"].clone();
    // The deploy has already refused invalid templates and options.
    Context::new(state, service, task, &task.host).expand_container(&mut container);
    let options = Options::parse(&container).unwrap_or_default();
    let grace = container["StopGracePeriod"].as_u64().unwrap_or(DEFAULT_GRACE_NANOS);
    let mut body = without_nulls(json!({
        "Image": container["Image"],
        "Entrypoint": container["Command"],
        "Cmd": container["Args"],
        "Hostname": container["Hostname"],
        "Env": container["Env"],
        "WorkingDir": container["Dir"],
        "User": container["User"],
        "Tty": container["TTY"],
        "OpenStdin": container["OpenStdin"],
        "Healthcheck": container["Healthcheck"],
        "StopSignal": container["StopSignal"],
        "StopTimeout": grace.div_ceil(1_000_000_000),
        "Labels": labels(state, &container["Labels"], service, task),
        "ExposedPorts": exposed_ports(spec),
        "HostConfig": host_config(spec, &container, files_dir),
        "NetworkingConfig": { "EndpointsConfig": endpoints(spec) },
    }));
    options.apply(&mut body);
    body
}

/// There is no restart policy, because the scheduler replaces a task that ends.
fn host_config(spec: &TaskSpec, container: &Value, files_dir: &str) -> Value {
    let (limits, dns) = (&spec.template["Resources"]["Limits"], &container["DNSConfig"]);
    let log_driver = spec.template.get("LogDriver");
    let log_config = log_driver.map(|driver| json!({ "Type": driver["Name"], "Config": driver["Options"] }));
    without_nulls(json!({
        "NetworkMode": spec.network_mode,
        "PortBindings": port_bindings(spec),
        "Mounts": mounts(spec, &container["Mounts"], files_dir),
        "ExtraHosts": extra_hosts(&container["Hosts"]),
        "SecurityOpt": security_options(&container["Privileges"]),
        "LogConfig": log_config,
        "GroupAdd": container["Groups"],
        "Init": container["Init"],
        "ReadonlyRootfs": container["ReadOnly"],
        "Sysctls": container["Sysctls"],
        "CapAdd": container["CapabilityAdd"],
        "CapDrop": container["CapabilityDrop"],
        "Ulimits": container["Ulimits"],
        "OomScoreAdj": container["OomScoreAdj"],
        "Dns": dns["Nameservers"],
        "DnsSearch": dns["Search"],
        "DnsOptions": dns["Options"],
        "Memory": limits["MemoryBytes"],
        "NanoCpus": limits["NanoCPUs"],
        "PidsLimit": limits["Pids"],
    }))
}

fn labels(state: &State, given: &Value, service: &Service, task: &Task) -> Value {
    let stack = given[STACK_LABEL].as_str();
    let short_name = stack.and_then(|stack| service.name.strip_prefix(stack)?.strip_prefix('_'));
    let task_name = task.name(&service.name);
    let mut labels = BTreeMap::from([("berth.service", short_name.unwrap_or(&service.name))]);
    labels.extend(entries(given));
    labels.extend([
        ("com.docker.swarm.node.id", task.host.as_str()),
        ("com.docker.swarm.service.id", service.id.as_str()),
        ("com.docker.swarm.service.name", service.name.as_str()),
        ("com.docker.swarm.task", ""),
        ("com.docker.swarm.task.id", swarm_id(&task.id)),
        ("com.docker.swarm.task.name", task_name.as_str()),
        // The agent drains the task, so the engine must not wait again.
        (DRAIN_LABEL, "0s"),
    ]);
    let mut labels = json!(labels);
    if let Some(pattern) = given[ALIAS_LABEL].as_str() {
        labels[ALIAS_LABEL] = expand_alias(state, pattern, task).into();
        labels["com.docker.compose.container-number"] = task.slot.max(1).to_string().into();
    }
    labels
}

fn exposed_ports(spec: &TaskSpec) -> Value {
    let host_targets = spec.host_ports.iter().map(|port| (port.target, port.protocol));
    let targets = spec.ingress_targets.iter().copied().chain(host_targets);
    targets
        .map(|(port, protocol)| (port_key(port, protocol), json!({})))
        .collect()
}

fn port_bindings(spec: &TaskSpec) -> BTreeMap<String, Vec<Value>> {
    let mut bindings: BTreeMap<String, Vec<Value>> = BTreeMap::new();
    for port in &spec.host_ports {
        let published = match port.published {
            0 => String::new(),
            fixed => fixed.to_string(),
        };
        let of_target = bindings.entry(port_key(port.target, port.protocol)).or_default();
        of_target.push(json!({ "HostPort": published }));
    }
    bindings
}

/// The service's names belong to its balancer, which leaves out tasks that start or drain.
fn endpoints(spec: &TaskSpec) -> Value {
    spec.overlays.keys().map(|id| (id.as_str(), json!({}))).collect()
}

fn mounts(spec: &TaskSpec, given: &Value, files_dir: &str) -> Vec<Value> {
    let files = spec.files.iter().enumerate().map(|(number, file)| {
        json!({ "Type": "bind", "Source": format!("{files_dir}/{number}"), "Target": file.path, "ReadOnly": true })
    });
    items(given).iter().cloned().chain(files).collect()
}

/// Converts lines of a hosts file to the engine's `NAME:ADDRESS`.
fn extra_hosts(lines: &Value) -> Vec<String> {
    let mut hosts = Vec::new();
    for line in texts(lines) {
        let mut tokens = line.split_whitespace();
        let address = tokens.next().unwrap_or_default();
        hosts.extend(tokens.map(|name| format!("{name}:{address}")));
    }
    hosts
}

fn security_options(privileges: &Value) -> Vec<String> {
    let selinux = &privileges["SELinuxContext"];
    let switches = [
        (flag(&privileges["NoNewPrivileges"]), "no-new-privileges"),
        (privileges["Seccomp"]["Mode"] == "unconfined", "seccomp=unconfined"),
        (privileges["AppArmor"]["Mode"] == "disabled", "apparmor=unconfined"),
        (flag(&selinux["Disable"]), "label=disable"),
    ];
    let enabled = switches.into_iter().filter(|(is_set, _)| *is_set);
    let mut options: Vec<String> = enabled.map(|(_, option)| option.to_owned()).collect();
    if !flag(&selinux["Disable"]) {
        options.extend(entries(selinux).map(|(part, value)| format!("label={}:{value}", part.to_lowercase())));
    }
    options
}

#[cfg(test)]
mod tests {
    use berth_wire::docker::CreateRequest;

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
