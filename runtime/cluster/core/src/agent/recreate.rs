//! Pure logic for recreating a container on another host, from its original create request plus later client changes.
//!
//! `docker inspect` output is not used, because it cannot distinguish client settings from those added by the
//! image or the old host.

use std::collections::BTreeMap;
use std::path::Path;

use serde::{Deserialize, Serialize};
use serde_json::{Value, json};

/// Network create requests by network ID.
type NetworkCreateRequests = BTreeMap<String, Value>;

/// Container settings that may have changed since the create request.
#[derive(Debug, Clone, Default, PartialEq, Serialize, Deserialize)]
#[serde(default)]
pub(super) struct ContainerChanges {
    /// Updatable fields of `HostConfig`.
    pub(super) host_config: Value,
    /// The container's block I/O weight. It is stored outside `host_config` because older Berth versions
    /// compare that object as a whole.
    pub(super) blkio_weight: Option<Value>,
    /// Endpoint settings by network name.
    pub(super) endpoints: BTreeMap<String, Value>,
    /// The Docker API create request of each network that the container is connected to.
    pub(super) networks: NetworkCreateRequests,
    /// Engine-assigned host port for each container port, e.g. `32768/tcp`.
    pub(super) ports: BTreeMap<String, String>,
    /// Aliases of the container's `--link`s on the default network, minus those removed with
    /// `docker rm --link`. `None` if it was created without such links.
    #[serde(skip_serializing_if = "Option::is_none")]
    pub(super) links: Option<Vec<String>>,
}

/// The alias of a link, which is `NAME`, `NAME:ALIAS` or `/NAME:/PARENT/ALIAS`.
pub(super) fn link_alias(link: &str) -> &str {
    link.rsplit([':', '/']).next().unwrap_or(link)
}

impl ContainerChanges {
    /// Applies the changes to a create request body. `requested` holds the networks of the original request.
    pub(super) fn apply(&self, body: &mut Value, requested: &NetworkCreateRequests, keeps_ports: bool) {
        for (name, value) in self.host_config.as_object().into_iter().flatten() {
            body["HostConfig"][name] = value.clone();
        }
        if let Some(weight) = &self.blkio_weight {
            body["HostConfig"]["BlkioWeight"] = weight.clone();
        }
        self.apply_networks(body, requested);
        let original = body.pointer_mut("/HostConfig/Links").and_then(Value::as_array_mut);
        if let Some((original, remaining)) = original.zip(self.links.as_ref()) {
            original.retain(|link| {
                remaining
                    .iter()
                    .any(|kept| kept == link_alias(link.as_str().unwrap_or_default()))
            });
        }
        for (inner, port) in self.ports.iter().filter(|_| keeps_ports) {
            let number = port.split('/').next().unwrap_or_default();
            let bindings = &mut body["HostConfig"]["PortBindings"][inner];
            let mut all = bindings.as_array().cloned().unwrap_or_default();
            let is_named = |binding: &Value| {
                binding["HostPort"]
                    .as_str()
                    .is_some_and(|text| text.parse::<u16>().is_ok_and(|port| port > 0))
            };
            match all.iter_mut().find(|binding| !is_named(binding)) {
                Some(binding) => binding["HostPort"] = json!(number),
                None => all.push(json!({ "HostPort": number })),
            }
            *bindings = Value::Array(all);
        }
    }

    /// Whether the container is disconnected from all networks. Such a container is recreated on the default
    /// network and then disconnected, because network mode `none` would prevent connecting it later.
    pub(super) fn is_disconnected(&self, body: &Value) -> bool {
        self.endpoints.is_empty() && body["HostConfig"]["NetworkMode"] == "bridge"
    }

    fn apply_networks(&self, body: &mut Value, requested: &NetworkCreateRequests) {
        let host = &mut body["HostConfig"];
        let mode = host["NetworkMode"].as_str().unwrap_or_default();
        if matches!(mode, "host" | "none") || mode.starts_with("container:") {
            return;
        }
        // `NetworkMode` is a network name or ID. The default network's ID differs on each host.
        let is_default = matches!(mode, "" | "default");
        let is_id = mode.bytes().all(|digit| digit.is_ascii_hexdigit());
        let by_name = requested.values().find(|network| network["Name"] == mode);
        let by_id = || {
            requested
                .iter()
                .find(|(id, _)| !mode.is_empty() && id.starts_with(mode))
        };
        let name = match by_name.or_else(|| by_id().map(|(_, network)| network)) {
            Some(network) => network["Name"].as_str().unwrap_or_default(),
            None if is_default || is_id && !self.endpoints.contains_key(mode) => "bridge",
            // Use `NetworkMode` as the network's name. The network is newer than the container, so the
            // original create request does not list it.
            None => mode,
        }
        .to_owned();
        if !self.endpoints.contains_key(&name) {
            if name != "bridge" {
                // The container has left its original network, so drop its `--link`s, which would mean
                // something else on the default network.
                host["Links"] = Value::Null;
            }
            host["NetworkMode"] = json!(self.endpoints.keys().next().map_or("bridge", String::as_str));
        } else if !is_default {
            host["NetworkMode"] = json!(name);
        }
        let original = body["NetworkingConfig"]["EndpointsConfig"].take();
        let mut endpoints = self.endpoints.clone();
        for (name, endpoint) in &mut endpoints {
            if let Some(mac) = original[name]["MacAddress"].as_str() {
                endpoint["MacAddress"] = json!(mac);
            }
        }
        body["NetworkingConfig"]["EndpointsConfig"] = json!(endpoints);
    }
}

/// Makes a create request mount the existing volume `name` at `path`, where it would get a new anonymous one or none.
/// `is_inherited` says that `VolumesFrom` has a mount there, which applies unless the request has its own.
pub(super) fn mount_by_name(body: &mut Value, path: &str, name: &str, is_read_only: bool, is_inherited: bool) {
    let is_target = |text: Option<&str>| text.map(Path::new) == Some(Path::new(path));
    let (host, mut needs_mount) = (&mut body["HostConfig"], !is_inherited);
    if let Some(binds) = host.get_mut("Binds").and_then(Value::as_array_mut) {
        if binds
            .iter()
            .filter_map(Value::as_str)
            .any(|bind| is_target(bind.split(':').nth(1)))
        {
            return;
        }
        // A bind without a source asks for an anonymous volume.
        needs_mount |= binds.iter().any(|bind| is_target(bind.as_str()));
        binds.retain(|bind| !is_target(bind.as_str()));
    }
    let mut mounts = host["Mounts"].as_array().cloned().unwrap_or_default();
    if let Some(mount) = mounts.iter_mut().find(|mount| is_target(mount["Target"].as_str())) {
        mount["Source"] = json!(name);
    } else if needs_mount {
        mounts.push(json!({ "Type": "volume", "Source": name, "Target": path, "ReadOnly": is_read_only }));
    }
    host["Mounts"] = Value::Array(mounts);
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn recreated_container_keeps_client_changes() {
        let changes = ContainerChanges {
            host_config: json!({ "Memory": 7 }),
            blkio_weight: None,
            endpoints: [("back".to_owned(), json!({ "Aliases": ["db"] }))].into(),
            networks: BTreeMap::new(),
            links: None,
            ports: [("80/tcp", "4000/tcp"), ("53/udp", "4001/udp")]
                .map(|(a, b)| (a.to_owned(), b.to_owned()))
                .into(),
        };
        let original = json!({ "Image": "app", "HostConfig": { "Memory": 5, "NetworkMode": "front", "Links": ["db:sql"],
            "PortBindings": { "80/tcp": [{ "HostPort": "8080" }, { "HostIp": "127.0.0.1", "HostPort": "" }] } } });
        let requested = [("f0".to_owned(), json!({ "Name": "front" }))].into();
        let mut body = original.clone();
        changes.apply(&mut body, &requested, true);
        let wanted = json!({ "Image": "app", "HostConfig": { "Memory": 7, "NetworkMode": "back", "Links": null, "PortBindings": {
            "80/tcp": [{ "HostPort": "8080" }, { "HostIp": "127.0.0.1", "HostPort": "4000" }], "53/udp": [{ "HostPort": "4001" }] } },
            "NetworkingConfig": { "EndpointsConfig": { "back": { "Aliases": ["db"] } } } });
        assert_eq!(body, wanted);
        let mut body = original.clone();
        changes.apply(&mut body, &requested, false);
        assert_eq!(
            body["HostConfig"]["PortBindings"],
            original["HostConfig"]["PortBindings"]
        );
    }

    #[test]
    fn moved_volumes_are_mounted_by_name_unless_inherited() {
        let mut body = json!({ "HostConfig": { "Binds": ["/bare/", "data:/named:ro"],
            "Mounts": [{ "Type": "volume", "Target": "/listed", "ReadOnly": true }] } });
        for (path, name) in [("/bare", "1"), ("/named", "data"), ("/listed", "2"), ("/from", "3")] {
            mount_by_name(&mut body, path, name, false, true);
        }
        mount_by_name(&mut body, "/orphan", "4", true, false);
        let wanted = json!({ "Binds": ["data:/named:ro"], "Mounts": [
            { "Type": "volume", "Source": "2", "Target": "/listed", "ReadOnly": true },
            { "Type": "volume", "Source": "1", "Target": "/bare", "ReadOnly": false },
            { "Type": "volume", "Source": "4", "Target": "/orphan", "ReadOnly": true }] });
        assert_eq!(body["HostConfig"], wanted);
    }

    #[test]
    fn network_name_takes_precedence_over_id() {
        // Cases: (network mode, connected network, (expected mode, whether links are kept)).
        for (mode, joined, wanted) in [
            ("db", "back", ("back", false)),
            ("db01", "back", ("back", true)),
            ("late", "bridge", ("bridge", false)),
            ("012345", "bridge", ("bridge", true)),
            ("default", "bridge", ("default", true)),
        ] {
            let changes = ContainerChanges {
                endpoints: [(joined.to_owned(), json!({}))].into(),
                ..ContainerChanges::default()
            };
            let requested = [("db01", "back"), ("ff", "db")].map(|(id, name)| (id.to_owned(), json!({ "Name": name })));
            let mut body = json!({ "HostConfig": { "NetworkMode": mode, "Links": ["sql"] } });
            changes.apply(&mut body, &requested.into(), false);
            let host = &body["HostConfig"];
            assert_eq!(
                (host["NetworkMode"].as_str(), host["Links"].is_array()),
                (Some(wanted.0), wanted.1),
                "{mode}"
            );
        }
    }
}
