//! Containers say how they are found; none of them gets out of the directories that are for that.

use super::*;
use crate::announce::layouts::OwnKey;

/// Texts that would lead elsewhere in a path, a query, a document or a terminal.
const TEXTS: [&str; 14] = [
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

fn containers() -> Vec<Registration> {
    let words = [
        "SERVICE_NAME",
        "SERVICE_80_NAME",
        "SERVICE_TAGS",
        "SERVICE_TRAEFIK_RULE",
        "traefik.frontend.rule",
        "berth.service",
        "com.docker.compose.service",
    ];
    let mut containers = Vec::new();
    for text in TEXTS {
        for word in words {
            let mut hostile = container("web", "10.0.0.2");
            hostile.image = text.to_owned();
            hostile.labels.insert(word.to_owned(), text.to_owned());
            containers.push(hostile.clone());
            hostile.labels.clear();
            hostile.service_variables.insert(word.to_owned(), text.to_owned());
            hostile.reason = text.to_owned();
            containers.push(hostile);
        }
    }
    containers
}

#[test]
fn no_text_leaves_its_directory() {
    let layouts = [
        RegistryLayout::Json,
        RegistryLayout::Skydns,
        RegistryLayout::Registrator,
        RegistryLayout::Traefik,
    ];
    let surroundings = HostSettings {
        prefix: "/services",
        advertised: None,
        hostname: "host1",
        engine: "",
        network: "",
    };
    for hostile in containers() {
        let hostile = [hostile];
        let own = own_keys(&hostile, &layouts, surroundings).into_iter();
        let own = own.chain(instance_documents(&hostile, surroundings));
        let shared = wanted(&hostile, "/services", None).into_iter();
        let keys = own
            .map(|OwnKey { key, .. }| key)
            .chain(shared.flat_map(|instance| [instance.key, instance.beside]));
        for key in keys {
            let depths = [
                ("/services/_json/", 2),
                ("/services/_instances/", 2),
                ("/skydns/local/skydns/", 2),
                ("/traefik/backends/", 4),
                ("/traefik/frontends/", 2),
                ("/services/", 2),
            ];
            let place = depths
                .iter()
                .find_map(|(directory, depth)| Some((key.strip_prefix(directory)?, *depth)));
            let (below, depth) = place.unwrap_or_else(|| panic!("{key:?} of {hostile:?}"));
            let parts: Vec<&str> = below.split('/').collect();
            let is_rule = key.ends_with("/routes/berth/rule");
            assert_eq!(parts.len(), if is_rule { 4 } else { depth }, "{key:?}");
            for part in parts {
                assert!(why_no_segment(part).is_none(), "{key:?} has {part:?}");
            }
        }
    }
}

#[test]
fn traefik_gets_no_text_that_ends_a_string() {
    let surroundings = HostSettings {
        prefix: "/services",
        advertised: None,
        hostname: "host1",
        engine: "",
        network: "",
    };
    for hostile in containers() {
        for OwnKey { key, value, .. } in own_keys(&[hostile], &[RegistryLayout::Traefik], surroundings) {
            for text in [key, value] {
                let ends = |letter: char| letter.is_control() || letter == '"' || letter == '\\';
                assert!(!text.contains(ends), "{text:?}");
            }
        }
    }
}

#[test]
fn traefik_finds_servers_and_rules() {
    let mut web = container("web", "10.0.0.2");
    let rule = ("traefik.frontend.rule".to_owned(), "Host:web.example".to_owned());
    let surroundings = HostSettings {
        prefix: "/services",
        advertised: None,
        hostname: "host1",
        engine: "",
        network: "",
    };
    let keys = |web: &Registration| -> Vec<String> {
        let keys = own_keys(
            std::slice::from_ref(web),
            &[RegistryLayout::Traefik],
            surroundings,
        );
        let keys = keys.into_iter().map(|own| format!("{}={}", own.key, own.value));
        keys.map(|key| key.replace(&web.container_id[..12], "ID"))
            .collect()
    };
    let server = "/traefik/backends/web/servers/ID-80-tcp";
    let mut wanted = vec![
        format!("{server}/url=http://10.0.0.2:80"),
        format!("{server}/weight=1"),
    ];
    assert_eq!(keys(&web), wanted);
    web.labels.extend([rule]);
    let frontend = "/traefik/frontends/ID-80-tcp";
    wanted.push(format!("{frontend}/backend=web"));
    wanted.push(format!("{frontend}/routes/berth/rule=Host:web.example"));
    assert_eq!(keys(&web), wanted);
    web.endpoints[0].protocol = "udp".to_owned();
    assert!(keys(&web).is_empty());
}
