//! How a container is made on another host: from the request as it came, with what clients have changed since. Pure.
//!
//! Building the request from `docker inspect` was the alternative; that cannot tell what the client said from what the image or the
//! old host added.

use std::collections::BTreeMap;

use serde::{Deserialize, Serialize};
use serde_json::{Value, json};

/// The bodies that create networks, by their ids.
type Networks = BTreeMap<String, Value>;

/// What may differ from the request.
#[derive(Debug, Clone, Default, PartialEq, Serialize, Deserialize)]
#[serde(default)]
pub(super) struct ContainerChanges {
    /// Members of `HostConfig`.
    pub(super) host_config: Value,
    /// Apart from those, which older builds compare as a whole.
    pub(super) blkio_weight: Option<Value>,
    /// The networks that it is in, by their names.
    pub(super) endpoints: BTreeMap<String, Value>,
    /// The same networks.
    pub(super) networks: Networks,
    /// The port of the host that the engine chose for a port of the container, as `32768/tcp`.
    pub(super) ports: BTreeMap<String, String>,
    /// The aliases of the links in the default network that `rm --link` has left; none if the request has no such links.
    #[serde(skip_serializing_if = "Option::is_none")]
    pub(super) links: Option<Vec<String>>,
}

/// The alias of a link, which is `NAME`, `NAME:ALIAS` or `/NAME:/PARENT/ALIAS`.
pub(super) fn alias(link: &str) -> &str {
    link.rsplit([':', '/']).next().unwrap_or(link)
}

impl ContainerChanges {
    /// Brings the body of a request up to date. `requested` are the networks that it named.
    pub(super) fn apply(&self, body: &mut Value, requested: &Networks, keeps_ports: bool) {
        for (name, value) in self.host_config.as_object().into_iter().flatten() {
            body["HostConfig"][name] = value.clone();
        }
        if let Some(weight) = &self.blkio_weight {
            body["HostConfig"]["BlkioWeight"] = weight.clone();
        }
        self.apply_networks(body, requested);
        let original = body
            .pointer_mut("/HostConfig/Links")
            .and_then(Value::as_array_mut);
        if let Some((original, remaining)) = original.zip(self.links.as_ref()) {
            original.retain(|link| {
                remaining
                    .iter()
                    .any(|kept| kept == alias(link.as_str().unwrap_or_default()))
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

    /// Whether a container has left all its networks. It is created in the default one and leaves that too: with the mode `none`
    /// it could never join another.
    pub(super) fn is_disconnected(&self, body: &Value) -> bool {
        self.endpoints.is_empty() && body["HostConfig"]["NetworkMode"] == "bridge"
    }

    fn apply_networks(&self, body: &mut Value, requested: &Networks) {
        let mode = body["HostConfig"]["NetworkMode"].as_str().unwrap_or_default();
        if matches!(mode, "host" | "none") || mode.starts_with("container:") {
            return;
        }
        // The mode is the name or the id of a network. The default one has another id on each host.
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
            // It was created after the container.
            None => mode,
        }
        .to_owned();
        if !self.endpoints.contains_key(&name) {
            if name != "bridge" {
                // They belonged to that network, and would mean something else in the default one.
                body["HostConfig"]["Links"] = Value::Null;
            }
            body["HostConfig"]["NetworkMode"] =
                json!(self.endpoints.keys().next().map_or("bridge", String::as_str));
        } else if !is_default {
            body["HostConfig"]["NetworkMode"] = json!(name);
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
    fn network_name_takes_precedence_over_id() {
        // The mode, the network that the container is in, and the mode and whether it keeps its links afterwards.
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
            let requested =
                [("db01", "back"), ("ff", "db")].map(|(id, name)| (id.to_owned(), json!({ "Name": name })));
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
