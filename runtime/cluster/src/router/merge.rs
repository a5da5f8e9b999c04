//! Pure functions that merge list responses from several hosts.

use std::collections::{BTreeMap, HashSet};

use berth_wire::cluster::HostDocument;
use serde_json::{Value, json};

use crate::state::view::View;

/// Label added to each listed container to identify its host.
pub(super) const HOST_LABEL: &str = "berth.host";

/// One host's container list, from its response or its last status report.
pub(super) struct HostContainers<'a> {
    pub(super) host: &'a HostDocument,
    pub(super) rows: Vec<Value>,
}

/// Merges container lists, newest first. The first list is the local host's. On a name clash the local
/// container keeps the name, else the cluster-managed one, else the oldest; the others become `NAME.HOST`.
pub(super) fn merge_containers(mut lists: Vec<HostContainers<'_>>, view: &View, limit: Option<usize>) -> Vec<Value> {
    let mut names: HashSet<String> = HashSet::new();
    if let Some(own) = lists.first() {
        names.extend(own.rows.iter().flat_map(container_names).map(str::to_owned));
    }
    let mut others: Vec<((bool, i64), &str, &mut Value)> = lists
        .iter_mut()
        .skip(1)
        .flat_map(|list| {
            let host = list.host;
            list.rows.iter_mut().map(move |row| {
                let placed = row["Id"].as_str().and_then(|id| view.containers.get(id));
                let is_placed = placed.is_some_and(|one| one.active_host() == Some(&host.id));
                (
                    (!is_placed, row["Created"].as_i64().unwrap_or(0)),
                    host.name.as_str(),
                    row,
                )
            })
        })
        .collect();
    others.sort_by_key(|(rank, host, _)| (*rank, *host));
    for (_, host, row) in others {
        let Some(own) = row.get_mut("Names").and_then(Value::as_array_mut) else {
            continue;
        };
        for name in own {
            let text = name.as_str().unwrap_or_default().to_owned();
            if !names.insert(text.clone()) {
                *name = json!(format!("{text}.{host}"));
            }
        }
    }
    let mut all: Vec<Value> = Vec::new();
    for HostContainers { host, rows } in lists {
        all.extend(rows.into_iter().map(|mut row| {
            rewrite_port_ips(&mut row, &host.address);
            add_host_name(&mut row, &host.name);
            row
        }));
    }
    all.sort_by_key(|row| std::cmp::Reverse(row["Created"].as_i64().unwrap_or(0)));
    all.truncate(limit.unwrap_or(usize::MAX));
    all
}

fn container_names(row: &Value) -> impl Iterator<Item = &str> {
    row["Names"].as_array().into_iter().flatten().filter_map(Value::as_str)
}

/// Adds the host name to a list entry: as a label, and in the status text before any trailing parentheses.
fn add_host_name(row: &mut Value, host: &str) {
    row["Labels"][HOST_LABEL] = json!(host);
    let status = row["Status"].as_str().unwrap_or_default();
    if row["State"] != "unknown" {
        let at = status
            .rfind(" (")
            .filter(|_| status.ends_with(')'))
            .unwrap_or(status.len());
        row["Status"] = json!(format!("{} on {host}{}", &status[..at], &status[at..]));
    }
}

/// Replaces wildcard IPs in a list entry's ports with the host's address.
fn rewrite_port_ips(row: &mut Value, address: &str) {
    replace_wildcards(row.get_mut("Ports"), "IP", address);
}

/// Replaces wildcard IPs in the port bindings of `inspect` output, which `docker port` reads.
pub(super) fn rewrite_binding_ips(document: &mut Value, address: &str) {
    let ports = document
        .pointer_mut("/NetworkSettings/Ports")
        .and_then(Value::as_object_mut);
    for bindings in ports.into_iter().flat_map(|ports| ports.values_mut()) {
        replace_wildcards(Some(bindings), "HostIp", address);
    }
}

fn replace_wildcards(ports: Option<&mut Value>, field: &str, address: &str) {
    let Some(ports) = ports.and_then(Value::as_array_mut) else {
        return;
    };
    for port in ports.iter_mut() {
        if matches!(port[field].as_str(), Some("0.0.0.0" | "::")) {
            port[field] = json!(address);
        }
    }
    // Remove the duplicates that result from replacing both `0.0.0.0` and `::` with the same address.
    let mut seen: Vec<Value> = Vec::new();
    ports.retain(|port| {
        let is_new = !seen.contains(port);
        seen.push(port.clone());
        is_new
    });
}

/// Concatenates the hosts' lists, deduplicated by the field `by`.
pub(super) fn dedup_by_field(lists: Vec<Vec<Value>>, by: &str) -> Vec<Value> {
    let mut seen = HashSet::new();
    let all = lists.into_iter().flatten();
    all.filter(|document| seen.insert(document[by].to_string())).collect()
}

/// Merges the hosts' image lists by ID. Tags are combined, because an image copied to a host in advance has
/// no tags there.
pub(super) fn merge_images(lists: Vec<Vec<Value>>) -> Vec<Value> {
    let mut names: BTreeMap<(String, &str), Vec<Value>> = BTreeMap::new();
    for image in lists.iter().flatten() {
        for kind in ["RepoTags", "RepoDigests"] {
            let known = names.entry((image["Id"].to_string(), kind)).or_default();
            for name in image[kind].as_array().into_iter().flatten() {
                if !known.contains(name) && !name.as_str().is_some_and(|name| name.starts_with("<none>")) {
                    known.push(name.clone());
                }
            }
        }
    }
    let mut all = dedup_by_field(lists, "Id");
    for image in &mut all {
        for kind in ["RepoTags", "RepoDigests"] {
            if let Some(known) = names
                .remove(&(image["Id"].to_string(), kind))
                .filter(|known| !known.is_empty())
            {
                image[kind] = Value::Array(known);
            }
        }
    }
    all
}

/// Merges JSON objects of the same shape by adding numbers and concatenating arrays.
pub(super) fn sum_json_objects(documents: Vec<Value>) -> Value {
    let add = |sum: Value, next: Value| match (sum, next) {
        (Value::Object(mut sum), Value::Object(next)) => {
            for (name, value) in next {
                let before = sum.get(&name).cloned().unwrap_or_default();
                sum.insert(name, sum_json_values(before, value));
            }
            Value::Object(sum)
        }
        (sum, _) => sum,
    };
    documents.into_iter().reduce(add).unwrap_or_default()
}

fn sum_json_values(before: Value, value: Value) -> Value {
    match (before, value) {
        (Value::Array(mut before), Value::Array(value)) => {
            before.extend(value);
            Value::Array(before)
        }
        (Value::Number(before), Value::Number(value)) => {
            json!(before.as_i64().unwrap_or(0) + value.as_i64().unwrap_or(0))
        }
        (Value::Null, value) => value,
        (before, _) => before,
    }
}

/// Builds the per-host `SystemStatus` section of `docker info`, as in classic Swarm.
pub(super) fn system_status(view: &View, hosts: &[(&HostDocument, Result<&Value, String>)]) -> Value {
    let reserved = berth_scheduler::reservations_by_host(view);
    let mut lines = vec![
        json!(["Strategy", view.strategy.as_str()]),
        json!(["Nodes", hosts.len().to_string()]),
    ];
    for (host, info) in hosts {
        lines.push(json!([
            format!(" {}", host.name),
            crate::state::view::host_port(&host.address, host.port)
        ]));
        let mut add = |name: &str, value: String| lines.push(json!([format!("  └ {name}"), value]));
        add("ID", host.id.clone());
        match info {
            Ok(info) => {
                add("Status", "Healthy".to_owned());
                add(
                    "Containers",
                    format!(
                        "{} ({} Running, {} Paused, {} Stopped)",
                        info["Containers"],
                        info["ContainersRunning"],
                        info["ContainersPaused"],
                        info["ContainersStopped"]
                    ),
                );
                add(
                    "ServerVersion",
                    info["ServerVersion"].as_str().unwrap_or_default().to_owned(),
                );
            }
            Err(reason) => {
                add("Status", "Unhealthy".to_owned());
                add("Error", reason.clone());
            }
        }
        let (memory, nano_cpus) = reserved.get(host.id.as_str()).copied().unwrap_or_default();
        let hundredths = nano_cpus / 10_000_000;
        add(
            "Reserved CPUs",
            format!("{}.{:02} / {}", hundredths / 100, hundredths % 100, host.cpus),
        );
        add(
            "Reserved Memory",
            format!("{} MiB / {} MiB", memory >> 20, host.memory >> 20),
        );
        add(
            "Availability",
            json!(view.availability(&host.id))
                .as_str()
                .unwrap_or_default()
                .to_owned(),
        );
        let labels: Vec<String> = view
            .labels(host)
            .iter()
            .map(|(name, value)| format!("{name}={value}"))
            .collect();
        add("Labels", labels.join(", "));
    }
    Value::Array(lines)
}

#[cfg(test)]
mod tests {
    use super::*;

    fn test_host(name: &str) -> HostDocument {
        HostDocument {
            name: name.to_owned(),
            address: format!("192.0.2.{}", name.len()),
            ..HostDocument::default()
        }
    }

    fn test_container_row(name: &str, created: i64) -> Value {
        json!({ "Id": format!("id-{name}"), "Names": [format!("/{name}")], "Created": created, "State": "running",
            "Labels": { "a": "b" }, "Ports": [{ "IP": "0.0.0.0", "PublicPort": 80 }, { "IP": "::", "PublicPort": 80 }] })
    }

    #[test]
    fn disk_usage_is_summed() {
        let one = json!({ "LayersSize": 5, "Images": [1], "BuildCache": null });
        let other = json!({ "LayersSize": 7, "Images": [2, 3], "BuildCache": [4] });
        let both = json!({ "LayersSize": 12, "Images": [1, 2, 3], "BuildCache": [4] });
        assert_eq!(sum_json_objects(vec![one, other]), both);
        assert_eq!(sum_json_objects(Vec::new()), Value::Null);
    }

    #[test]
    fn duplicate_names_get_a_host_suffix() {
        let (a, b, c) = (test_host("a"), test_host("bb"), test_host("ccc"));
        let lists = vec![
            HostContainers {
                host: &a,
                rows: vec![test_container_row("web", 5)],
            },
            HostContainers {
                host: &b,
                rows: vec![test_container_row("web", 1), test_container_row("db", 3)],
            },
            HostContainers {
                host: &c,
                rows: vec![test_container_row("db", 2)],
            },
        ];
        let all = merge_containers(lists, &View::default(), None);
        let names: Vec<&str> = all.iter().flat_map(container_names).collect();
        assert_eq!(names, ["/web", "/db.bb", "/db", "/web.bb"]);
        assert_eq!(all[1]["Ports"], json!([{ "IP": "192.0.2.2", "PublicPort": 80 }]));
        assert_eq!(
            merge_containers(
                vec![HostContainers {
                    host: &a,
                    rows: vec![test_container_row("x", 1), test_container_row("y", 2)]
                }],
                &View::default(),
                Some(1)
            )
            .len(),
            1
        );
    }

    #[test]
    fn image_tags_are_merged_across_hosts() {
        let image = |names: &[&str]| vec![json!({ "Id": "1", "RepoTags": names, "RepoDigests": [] })];
        let lists = vec![image(&["<none>:<none>"]), image(&["a:1"]), image(&["a:1", "b:1"])];
        assert_eq!(merge_images(lists), image(&["a:1", "b:1"]));
    }

    #[test]
    fn status_includes_the_host_name() {
        for (status, wanted) in [
            ("Up 3 seconds (healthy)", "Up 3 seconds on b (healthy)"),
            ("Exited (0) 1 second ago", "Exited (0) 1 second ago on b"),
        ] {
            let mut row = json!({ "Status": status, "Labels": null });
            add_host_name(&mut row, "b");
            assert_eq!(row, json!({ "Status": wanted, "Labels": { "berth.host": "b" } }));
        }
    }

    #[test]
    fn system_status_lists_unreachable_hosts() {
        let (a, info) = (test_host("a"), json!({ "Containers": 2, "ServerVersion": "1" }));
        let lines = system_status(&View::default(), &[(&a, Ok(&info)), (&a, Err("silent".to_owned()))]).to_string();
        assert!(
            lines.contains(r#"["Nodes","2"]"#) && lines.contains(r#"["  └ Error","silent"]"#),
            "{lines}"
        );
    }
}
