//! Additional key layouts for third-party consumers. Each key contains its container's ID, so it has a single writer.

use std::collections::BTreeMap;

use berth_wire::registration::{RegisteredPort, Registration};
use serde::Serialize;

use super::instances::{SHORT_ID_LEN, address_to_register};
use super::metadata::InstanceMetadata;
use super::service_settings::{ServiceSettings, task_service};
use crate::catalog::qualified_name;
use crate::layout::RegistryLayout;

/// The directory of the `json` layout, below the prefix.
pub const JSON_SUBDIR: &str = "_json";

/// SkyDNS's key prefix for its default domain, `skydns.local`.
pub(super) const SKYDNS_PREFIX: &str = "/skydns/local/skydns";

/// Maximum length of a DNS label.
const MAX_DNS_LABEL_LEN: usize = 63;

/// Host-wide settings used to build every container's keys.
#[derive(Debug, Clone, Copy, Default)]
pub(super) struct HostSettings<'a> {
    pub(super) prefix: &'a str,
    pub(super) advertised: Option<&'a str>,
    /// The name of this host.
    pub(super) hostname: &'a str,
    /// The URL of the engine's API; empty if it is not exposed to other hosts.
    pub(super) engine: &'a str,
    /// ID of the network namespace that contains the engine's bridges; empty if this process runs no container engine.
    pub(super) network: &'a str,
    /// Only then do other hosts need the private attributes, and does the store keep them from local users.
    pub(super) is_in_cluster: bool,
}

/// A key that only this engine writes.
#[derive(Debug, Clone, PartialEq, Eq)]
pub(super) struct SingleWriterKey {
    pub(super) key: String,
    pub(super) value: String,
    /// The short id of the container.
    pub(super) container: String,
}

/// The value stored for one container port in the `json` key layout.
#[derive(Debug, Serialize)]
struct JsonLayoutValue<'a> {
    service: &'a str,
    name: &'a str,
    container: &'a str,
    port: u16,
    protocol: &'a str,
    address: &'a str,
    tags: Vec<String>,
    attributes: BTreeMap<String, &'a str>,
}

/// The service record stored for one container port in the `skydns` key layout.
#[derive(Debug, Serialize)]
struct SkydnsRecord<'a> {
    host: &'a str,
    port: u16,
}

/// A reachable container port.
pub(super) struct ReachablePort<'a> {
    pub(super) container: &'a Registration,
    /// The short container ID.
    pub(super) id: &'a str,
    pub(super) endpoint: &'a RegisteredPort,
    pub(super) settings: ServiceSettings<'a>,
    /// The address at which the port is reachable, as `ip:port`.
    pub(super) address: String,
}

/// Builds the running containers' keys for `layouts`. Each key is written only by this engine; the `plain`
/// layout, whose keys hosts share, is skipped.
pub(super) fn single_writer_keys(
    running: &[Registration],
    layouts: &[RegistryLayout],
    host_settings: HostSettings<'_>,
) -> Vec<SingleWriterKey> {
    reachable_ports(running, host_settings.advertised)
        .flat_map(|port| {
            let keys = layouts.iter().flat_map(|layout| match layout {
                RegistryLayout::Plain | RegistryLayout::V3 => Vec::new(),
                RegistryLayout::Json => port.json_layout_key(host_settings.prefix).into_iter().collect(),
                RegistryLayout::Skydns => port.skydns_layout_key().into_iter().collect(),
                RegistryLayout::Registrator => vec![port.registrator_layout_key(host_settings)],
                RegistryLayout::Traefik => port.traefik_v2_api_keys(),
            });
            keys.collect::<Vec<_>>()
        })
        .collect()
}

/// The v3 keys of running containers, which CoreDNS, Traefik 2 and 3, and clients of etcd read.
pub(super) fn v3_keys(
    running: &[Registration],
    layouts: &[RegistryLayout],
    prefix: &str,
    advertised: Option<&str>,
) -> Vec<SingleWriterKey> {
    let mut keys = Vec::new();
    for port in reachable_ports(running, advertised) {
        if layouts.contains(&RegistryLayout::Skydns) {
            keys.extend(port.skydns_layout_key());
        }
        if layouts.contains(&RegistryLayout::Traefik) {
            keys.extend(port.traefik_v3_api_keys());
        }
        if layouts.contains(&RegistryLayout::V3) {
            let name = qualified_name(port.settings.project(), &port.container.name, port.service());
            let key = format!("{prefix}/{name}/{}", port.unique_dns_label());
            keys.push(port.build_key_value(key, port.address.clone()));
        }
    }
    keys
}

fn reachable_ports<'a>(
    running: &'a [Registration],
    advertised: Option<&'a str>,
) -> impl Iterator<Item = ReachablePort<'a>> {
    let found = running.iter().filter(|container| container.is_found());
    found.flat_map(move |container| {
        let endpoints = container.endpoints.iter();
        endpoints.filter_map(move |endpoint| ReachablePort::new(container, endpoint, advertised))
    })
}

impl<'a> ReachablePort<'a> {
    fn new(container: &'a Registration, endpoint: &'a RegisteredPort, advertised: Option<&str>) -> Option<Self> {
        let settings = ServiceSettings::new(container, endpoint.port);
        if settings.is_ignored(&endpoint.protocol) {
            return None;
        }
        Some(Self {
            container,
            id: container.container_id.get(..SHORT_ID_LEN)?,
            endpoint,
            settings,
            address: address_to_register(endpoint, advertised).ok()?,
        })
    }

    /// The service name, or else the container name.
    pub(super) fn service(&self) -> &'a str {
        let service = self.settings.name().ok().flatten();
        service
            .or_else(|| task_service(self.container))
            .unwrap_or(&self.container.name)
    }

    /// A unique name for this container port that is a valid DNS label.
    pub(super) fn unique_dns_label(&self) -> String {
        format!("{}-{}-{}", self.id, self.endpoint.port, self.endpoint.protocol)
    }

    pub(super) fn build_key_value(&self, key: String, value: String) -> SingleWriterKey {
        SingleWriterKey {
            key,
            value,
            container: self.id.to_owned(),
        }
    }

    /// Builds the key `PREFIX/_json/SERVICE/ID-PORT-PROTOCOL`. The `_` hides it, so that listings and watches
    /// of the prefix show each container only once.
    fn json_layout_key(&self, prefix: &str) -> Option<SingleWriterKey> {
        let texts = InstanceMetadata::from_settings(&self.settings);
        let document = JsonLayoutValue {
            service: self.service(),
            name: &self.container.name,
            container: self.id,
            port: self.endpoint.port,
            protocol: &self.endpoint.protocol,
            address: &self.address,
            tags: texts.tags,
            attributes: texts.attributes,
        };
        let key = format!("{prefix}/{JSON_SUBDIR}/{}/{}", self.service(), self.unique_dns_label());
        Some(self.build_key_value(key, serde_json::to_string(&document).ok()?))
    }

    /// `/skydns/local/skydns/SERVICE/ID-PORT-PROTOCOL`, which SkyDNS and CoreDNS serve as `SERVICE.skydns.local`.
    fn skydns_layout_key(&self) -> Option<SingleWriterKey> {
        let (host, port) = self.address.rsplit_once(':')?;
        let record = SkydnsRecord {
            host: host.trim_start_matches('[').trim_end_matches(']'),
            port: port.parse().ok()?,
        };
        let key = format!(
            "{SKYDNS_PREFIX}/{}/{}",
            dns_label(self.service()),
            self.unique_dns_label()
        );
        Some(self.build_key_value(key, serde_json::to_string(&record).ok()?))
    }

    /// Builds the key in registrator's layout: `PREFIX/SERVICE/HOST:ID:PORT`, with a `:udp` suffix for UDP.
    fn registrator_layout_key(&self, host_settings: HostSettings<'_>) -> SingleWriterKey {
        let RegisteredPort { port, protocol, .. } = self.endpoint;
        let protocol = if protocol == "tcp" {
            String::new()
        } else {
            format!(":{protocol}")
        };
        let HostSettings { prefix, hostname, .. } = host_settings;
        let service = self.settings.registrator_name();
        let key = format!("{prefix}/{service}/{hostname}:{}:{port}{protocol}", self.id);
        self.build_key_value(key, self.address.clone())
    }
}

/// Converts a name to a DNS label for SkyDNS: lower case, with invalid characters replaced by dashes.
pub(super) fn dns_label(name: &str) -> String {
    let letters = name.chars().take(MAX_DNS_LABEL_LEN).map(|letter| match letter {
        '_' => '_',
        letter if letter.is_ascii_alphanumeric() => letter.to_ascii_lowercase(),
        _ => '-',
    });
    letters.collect()
}

#[cfg(test)]
mod tests {
    use super::*;

    const HOST_SETTINGS: HostSettings<'_> = HostSettings {
        prefix: "/services",
        advertised: None,
        hostname: "host1",
        engine: "",
        network: "",
        is_in_cluster: false,
    };

    fn test_container(ports: &[(u16, &str)], variables: &[(&str, &str)]) -> Registration {
        let endpoint = |(port, protocol): &(u16, &str)| RegisteredPort {
            port: *port,
            protocol: (*protocol).to_owned(),
            address: Some(format!("10.0.0.2:{port}")),
            published: Vec::new(),
        };
        let variables = variables.iter();
        Registration {
            container_id: "0123456789abcdef".repeat(4),
            name: "one".to_owned(),
            image: "registry.example:5000/team/Web:1.2".to_owned(),
            service_variables: variables
                .map(|(name, value)| ((*name).to_owned(), (*value).to_owned()))
                .collect(),
            labels: BTreeMap::new(),
            endpoints: ports.iter().map(endpoint).collect(),
            ..Registration::default()
        }
    }

    fn keys_for_layout(container: Registration, layout: RegistryLayout) -> Vec<(String, String)> {
        let keys = single_writer_keys(&[container], &[layout], HOST_SETTINGS);
        keys.into_iter().map(|found| (found.key, found.value)).collect()
    }

    fn key_value_pair(key: &str, value: &str) -> (String, String) {
        (key.to_owned(), value.to_owned())
    }

    #[test]
    fn json_layout_includes_tags_and_attributes() {
        let labels = [
            ("SERVICE_NAME", "api"),
            ("SERVICE_TAGS", r"a,,b\,c"),
            ("SERVICE_REGION", "us"),
            ("SERVICE_80_REGION", "eu"),
            ("SERVICE_81_ZONE", "1"),
        ];
        let value = concat!(
            r#"{"service":"api","name":"one","container":"0123456789ab","port":80,"protocol":"tcp","#,
            r#""address":"10.0.0.2:80","tags":["a","b,c"],"attributes":{"region":"eu"}}"#
        );
        let mut container = test_container(&[(80, "tcp")], &labels);
        container.labels = std::mem::take(&mut container.service_variables);
        assert_eq!(
            keys_for_layout(container, RegistryLayout::Json),
            [key_value_pair("/services/_json/api/0123456789ab-80-tcp", value)]
        );
    }

    #[test]
    fn skydns_layout_uses_valid_dns_labels() {
        for (name, label) in [("Api", "api"), ("a.b c", "a-b-c"), ("../x", "one"), ("größe", "gr--e")] {
            let container = test_container(&[(53, "udp")], &[("SERVICE_NAME", name)]);
            let key = format!("/skydns/local/skydns/{label}/0123456789ab-53-udp");
            let value = r#"{"host":"10.0.0.2","port":53}"#;
            assert_eq!(
                keys_for_layout(container, RegistryLayout::Skydns),
                [key_value_pair(&key, value)]
            );
        }
        let mut container = test_container(&[(80, "tcp")], &[]);
        container.endpoints[0].address = Some("[fd00::1]:80".to_owned());
        let [(_, value)] = keys_for_layout(container, RegistryLayout::Skydns)
            .try_into()
            .expect("one key");
        assert_eq!(value, r#"{"host":"fd00::1","port":80}"#);
    }

    #[test]
    fn traefik_v3_keys_include_router_only_for_new_rule_syntax() {
        let server = key_value_pair(
            "traefik/http/services/one/loadbalancer/servers/0123456789ab-80-tcp/url",
            "http://10.0.0.2:80",
        );
        let router = "traefik/http/routers/0123456789ab-80-tcp";
        let long = format!("Host(`{}`)", "a".repeat(5000));
        for (rule, is_routed) in [
            ("Host(`web.example`)", true),
            (r#"!PathRegexp("\\.php$") && (Host(`a`) || Host(`b`))"#, true),
            ("Host:web.example", false),
            ("PathPrefix:/{name:(a|b)}", false),
            ("Host(`a`)\n", false),
            (&long, false),
            ("", false),
        ] {
            let container = test_container(&[(80, "tcp")], &[("SERVICE_TRAEFIK_RULE", rule)]);
            let found = v3_keys(&[container], &[RegistryLayout::Traefik], "", None);
            let found: Vec<_> = found.into_iter().map(|own| (own.key, own.value)).collect();
            let mut expected = vec![server.clone()];
            if is_routed {
                expected.push(key_value_pair(&format!("{router}/service"), "one"));
                expected.push(key_value_pair(&format!("{router}/rule"), rule));
            }
            assert_eq!(found, expected, "{rule}");
        }
    }

    #[test]
    fn v3_names_have_the_project_and_traefik_gets_its_network() {
        let mut container = test_container(&[(80, "tcp")], &[("SERVICE_NAME", "db")]);
        container.labels = [("com.docker.compose.project".to_owned(), "shop".to_owned())].into();
        container.set_proxy_address([10, 1, 0, 2].into());
        let keys = v3_keys(&[container], &[RegistryLayout::V3, RegistryLayout::Traefik], "/s", None);
        assert_eq!(keys[0].value, "http://10.1.0.2:80");
        assert_eq!(
            (&*keys[1].key, &*keys[1].value),
            ("/s/shop_db/0123456789ab-80-tcp", "10.0.0.2:80")
        );
    }

    #[test]
    fn registrator_names_services_by_image_and_port() {
        let both = [(80, "tcp"), (53, "udp")];
        for (ports, variables, expected) in [
            (&both[..1], &[][..], &["Web/host1:0123456789ab:80"][..]),
            (
                &both,
                &[],
                &["Web-80/host1:0123456789ab:80", "Web-53/host1:0123456789ab:53:udp"],
            ),
            (
                &both,
                &[("SERVICE_NAME", "api"), ("SERVICE_53_NAME", "dns")],
                &["api-80/host1:0123456789ab:80", "dns/host1:0123456789ab:53:udp"],
            ),
            (&both[..1], &[("SERVICE_NAME", "a/b")], &["Web/host1:0123456789ab:80"]),
        ] {
            let found = keys_for_layout(test_container(ports, variables), RegistryLayout::Registrator);
            let found: Vec<_> = found.into_iter().map(|(key, _)| key).collect();
            let expected: Vec<_> = expected.iter().map(|key| format!("/services/{key}")).collect();
            assert_eq!(found, expected);
        }
    }
}
