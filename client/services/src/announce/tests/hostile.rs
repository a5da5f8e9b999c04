//! Tests that container-supplied labels and variables cannot create keys outside the registry directories.

use super::*;
use crate::announce::layouts::SingleWriterKey;

/// Injection payloads for paths, query strings, config files and terminals.
const INJECTION_PAYLOADS: [&str; 14] = [
    "..",
    "../../config",
    "/etc",
    "a/../../b",
    "_instances",
    "_berth/leases/x",
    "a?recursive=true&dir=true",
    "a#b",
    "%2e%2e%2fconfig",
    "a\"]\n[frontends.evil]\n",
    "\\",
    "a\0b",
    "\u{1b}[2J",
    " ",
];

fn hostile_containers() -> Vec<Registration> {
    let settings = [
        "SERVICE_NAME",
        "SERVICE_80_NAME",
        "SERVICE_TAGS",
        "SERVICE_TRAEFIK_RULE",
        "traefik.frontend.rule",
        "berth.service",
        "com.docker.compose.service",
    ];
    let mut containers = Vec::new();
    for text in INJECTION_PAYLOADS {
        for setting in settings {
            let mut hostile = test_container("web", "10.0.0.2");
            hostile.image = text.to_owned();
            hostile.labels.insert(setting.to_owned(), text.to_owned());
            containers.push(hostile.clone());
            hostile.labels.clear();
            hostile.service_variables.insert(setting.to_owned(), text.to_owned());
            hostile.reason = text.to_owned();
            containers.push(hostile);
        }
    }
    containers
}

#[test]
fn keys_never_escape_their_directory() {
    let layouts = [
        RegistryLayout::Json,
        RegistryLayout::Skydns,
        RegistryLayout::Registrator,
        RegistryLayout::Traefik,
    ];
    let host_settings = HostSettings {
        prefix: "/services",
        advertised: None,
        hostname: "host1",
        engine: "",
        network: "",
        is_in_cluster: false,
    };
    for hostile in hostile_containers() {
        let hostile = [hostile];
        let own = single_writer_keys(&hostile, &layouts, host_settings).into_iter();
        let own = own.chain(instance_documents(&hostile, host_settings));
        let shared = desired_instances(&hostile, "/services", None).into_iter();
        let keys = own
            .map(|SingleWriterKey { key, .. }| key)
            .chain(shared.flat_map(|instance| [instance.key, instance.secondary_key]));
        for key in keys {
            let depths = [
                ("/services/_json/", 2),
                ("/services/_instances/", 2),
                ("/skydns/local/skydns/", 2),
                ("/traefik/backends/", 4),
                ("/traefik/frontends/", 2),
                ("/services/", 2),
            ];
            let matched = depths
                .iter()
                .find_map(|(directory, depth)| Some((key.strip_prefix(directory)?, *depth)));
            let (below, depth) = matched.unwrap_or_else(|| panic!("{key:?} of {hostile:?}"));
            let parts: Vec<&str> = below.split('/').collect();
            let is_rule = key.ends_with("/routes/berth/rule");
            assert_eq!(parts.len(), if is_rule { 4 } else { depth }, "{key:?}");
            for part in parts {
                assert!(key_segment_error(part).is_none(), "{key:?} has {part:?}");
            }
        }
    }
}

#[test]
fn traefik_keys_contain_no_string_delimiters() {
    let host_settings = HostSettings {
        prefix: "/services",
        advertised: None,
        hostname: "host1",
        engine: "",
        network: "",
        is_in_cluster: false,
    };
    for hostile in hostile_containers() {
        for SingleWriterKey { key, value, .. } in
            single_writer_keys(&[hostile], &[RegistryLayout::Traefik], host_settings)
        {
            for text in [key, value] {
                let is_unsafe = |c: char| c.is_control() || c == '"' || c == '\\';
                assert!(!text.contains(is_unsafe), "{text:?}");
            }
        }
    }
}

#[test]
fn traefik_layout_writes_servers_and_rules() {
    let mut web = test_container("web", "10.0.0.2");
    let rule = ("traefik.frontend.rule".to_owned(), "Host:web.example".to_owned());
    let host_settings = HostSettings {
        prefix: "/services",
        advertised: None,
        hostname: "host1",
        engine: "",
        network: "",
        is_in_cluster: false,
    };
    let keys = |web: &Registration| -> Vec<String> {
        let keys = single_writer_keys(std::slice::from_ref(web), &[RegistryLayout::Traefik], host_settings);
        let keys = keys.into_iter().map(|own| format!("{}={}", own.key, own.value));
        keys.map(|key| key.replace(&web.container_id[..12], "ID")).collect()
    };
    let server = "/traefik/backends/web/servers/ID-80-tcp";
    let mut wanted = vec![format!("{server}/url=http://10.0.0.2:80"), format!("{server}/weight=1")];
    assert_eq!(keys(&web), wanted);
    web.labels.extend([rule]);
    let frontend = "/traefik/frontends/ID-80-tcp";
    wanted.push(format!("{frontend}/backend=web"));
    wanted.push(format!("{frontend}/routes/berth/rule=Host:web.example"));
    assert_eq!(keys(&web), wanted);
    web.endpoints[0].protocol = "udp".to_owned();
    assert!(keys(&web).is_empty());
}
