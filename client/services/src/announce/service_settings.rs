//! A container's service discovery settings, from `SERVICE_*` variables and labels.

use std::collections::BTreeMap;

use berth_wire::keys_labels::PROJECT_LABEL;
use berth_wire::labels::{COMPOSE_PROJECT_LABEL, COMPOSE_SERVICE_LABEL, ONE_OFF_LABEL, STACK_LABEL};
use berth_wire::maps::CollectMap as _;
use berth_wire::registration::details::Description;
pub use berth_wire::registration::key_segment_error;
use berth_wire::registration::{MAX_NAME_BYTES, Registration, SelfRegisteredPort};

/// The container label that sets its service name.
const SERVICE_LABEL: &str = "berth.service";

/// Swarm's label with the name of a task, which is also that of its container.
const TASK_NAME_LABEL: &str = "com.docker.swarm.task.name";

/// Swarm's label with the name of a task's service.
const TASK_SERVICE_LABEL: &str = "com.docker.swarm.service.name";

/// Traefik's own container label for a routing rule.
const TRAEFIK_RULE_LABEL: &str = "traefik.frontend.rule";

/// Reserved `SERVICE_*` settings, which do not become attributes.
const RESERVED_SETTINGS: [&str; 4] = ["name", "tags", "ignore", "id"];

/// The service settings for one port of a container.
#[derive(Debug, Clone, Copy)]
pub(super) struct ServiceSettings<'a> {
    container: &'a Registration,
    port: u16,
}

/// A service name that was rejected because it cannot be used as a path segment of a store key.
#[derive(Debug, Clone, PartialEq, Eq, PartialOrd, Ord)]
pub(super) struct InvalidServiceName {
    pub(super) container_id: String,
    pub(super) name: String,
    pub(super) reason: &'static str,
}

impl<'a> ServiceSettings<'a> {
    pub(super) fn new(container: &'a Registration, port: u16) -> Self {
        Self { container, port }
    }

    /// Whether the engine leaves the port alone, for `SERVICE_IGNORE` or because the container has taken it over.
    pub(super) fn is_ignored(&self, protocol: &str) -> bool {
        self.has_ignore_setting() || self.container.is_taken_over(self.port, protocol)
    }

    pub(super) fn has_ignore_setting(&self) -> bool {
        let [per_port, for_all_ports] = self.port_and_container_setting("IGNORE");
        [per_port, for_all_ports]
            .into_iter()
            .flatten()
            .any(|value| !value.is_empty())
    }

    /// The name of the service, if it has one.
    pub(super) fn name(&self) -> Result<Option<&'a str>, InvalidServiceName> {
        let [per_port, _] = self.port_and_container_setting("NAME");
        let Some(name) = per_port.or_else(|| self.name_for_all_ports()) else {
            return Ok(None);
        };
        match key_segment_error(name) {
            None => Ok(Some(name)),
            Some(reason) => Err(InvalidServiceName {
                container_id: self.container.container_id.clone(),
                name: name.chars().take(MAX_NAME_BYTES).collect(),
                reason,
            }),
        }
    }

    fn name_for_all_ports(&self) -> Option<&'a str> {
        let name = self.setting("SERVICE_NAME").or_else(|| self.label(SERVICE_LABEL));
        name.or_else(|| self.compose_service())
    }

    /// The name in `SERVICE_<port>_NAME`, if it is valid, and none that the container has anyway.
    pub(super) fn separate_name(&self) -> Option<&'a str> {
        let [per_port, _] = self.port_and_container_setting("NAME");
        per_port.filter(|name| key_segment_error(name).is_none() && !self.is_main_name(name))
    }

    /// Whether `SERVICE_<port>_NAME` repeats a name that the container has anyway.
    pub(super) fn has_main_name(&self) -> bool {
        let [per_port, _] = self.port_and_container_setting("NAME");
        per_port.is_some_and(|name| self.is_main_name(name))
    }

    fn is_main_name(&self, name: &str) -> bool {
        let base_name = task_service(self.container).unwrap_or(&self.container.name);
        let without_stack = base_name
            .strip_prefix(self.project())
            .and_then(|rest| rest.strip_prefix('_'));
        let mut main_names = [Some(base_name), without_stack, self.name_for_all_ports()]
            .into_iter()
            .flatten();
        main_names.any(|main| main.eq_ignore_ascii_case(name))
    }

    /// Whether `SERVICE_<port>_NAME` names this port.
    pub(super) fn has_own_name(&self) -> bool {
        self.port_and_container_setting("NAME")[0].is_some()
    }

    /// The service name as registrator derives it. Without a per-port name, a container with several ports
    /// gets a `-PORT` suffix.
    pub(super) fn registrator_name(&self) -> String {
        let usable = |name: &&str| key_segment_error(name).is_none();
        let [per_port, for_all_ports] = self.port_and_container_setting("NAME").map(|name| name.filter(usable));
        if let Some(name) = per_port {
            return name.to_owned();
        }
        let image = self.container.image.rsplit('/').next().unwrap_or_default();
        let image = image.split(':').next().filter(usable);
        let name = for_all_ports.or(image).unwrap_or(&self.container.name);
        if self.container.endpoints.len() > 1 {
            format!("{name}-{}", self.port)
        } else {
            name.to_owned()
        }
    }

    /// The container's Traefik routing rule, if it has one.
    pub(super) fn traefik_rule(&self) -> Option<&'a str> {
        let [per_port, for_all_ports] = self.port_and_container_setting("TRAEFIK_RULE");
        per_port.or(for_all_ports).or_else(|| self.label(TRAEFIK_RULE_LABEL))
    }

    /// Parses `SERVICE_TAGS`: comma-separated, with `\,` for a literal comma. The tags that the container has
    /// registered come first, and the name of its stack or Compose project last.
    pub(super) fn tags(&self) -> Vec<String> {
        let [per_port, for_all_ports] = self.port_and_container_setting("TAGS");
        let mut tags = vec![String::new()];
        let mut letters = per_port.or(for_all_ports).unwrap_or_default().chars().peekable();
        while let Some(letter) = letters.next() {
            let escaped = letter == '\\' && letters.next_if_eq(&',').is_some();
            if letter == ',' {
                tags.push(String::new());
            } else if let Some(tag) = tags.last_mut() {
                tag.push(if escaped { ',' } else { letter });
            }
        }
        tags.retain(|tag| !tag.is_empty());
        if let Some(Description { tags: mut own, .. }) = self.container.description(self.port, "tcp") {
            tags.retain(|tag| !own.contains(tag));
            own.append(&mut tags);
            tags = own;
        }
        tags.extend(
            self.labelled_project()
                .filter(|name| !tags.iter().any(|tag| tag == name))
                .map(str::to_owned),
        );
        tags
    }

    /// The stack or Compose project. It becomes a tag, because projects may share service names.
    fn labelled_project(&self) -> Option<&'a str> {
        task_label(self.container, STACK_LABEL)
            .or_else(|| self.compose_label(COMPOSE_PROJECT_LABEL))
            .filter(|name| !name.is_empty())
    }

    /// The container's project, or empty. Without the engine's own label, its other labels decide.
    pub(super) fn project(&self) -> &'a str {
        let project = self.label(PROJECT_LABEL).or_else(|| self.labelled_project());
        project.unwrap_or_default()
    }

    /// The other `SERVICE_*` settings that everybody may read, by lower-case name.
    pub(super) fn public_attributes(&self) -> BTreeMap<String, &'a str> {
        let settings = |all: &'a BTreeMap<String, String>, are_variables: bool| {
            all.iter().filter_map(move |(name, value)| {
                let name = without_prefix(name)?;
                let is_private = are_variables && is_private_attribute(&name, value);
                Some((name, (!is_private).then_some(value.as_str())))
            })
        };

        // Environment variables come last, so they override labels.
        let labels = settings(&self.container.labels, false);
        let variables = settings(&self.container.service_variables, true);
        let attributes = settings_for_port(labels.chain(variables), self.port).into_iter();
        attributes
            .filter(|(name, _)| !RESERVED_SETTINGS.contains(&name.as_str()))
            .filter_map(|(name, public_value)| Some((name, public_value?)))
            .collect_map()
    }

    /// The values of `SERVICE_<port>_<setting>` and `SERVICE_<setting>`.
    fn port_and_container_setting(&self, setting: &str) -> [Option<&'a str>; 2] {
        [
            self.setting(&format!("SERVICE_{}_{setting}", self.port)),
            self.setting(&format!("SERVICE_{setting}")),
        ]
    }

    /// Looks up a setting in the environment, then in the labels.
    fn setting(&self, name: &str) -> Option<&'a str> {
        let variable = self.container.service_variables.get(name);
        variable.map(String::as_str).or_else(|| self.label(name))
    }

    fn label(&self, name: &str) -> Option<&'a str> {
        self.container.labels.get(name).map(String::as_str)
    }

    /// Reads a Compose label of the container, ignoring one inherited from an image that Compose built.
    /// Containers that Compose itself created are recognized by their `oneoff` label.
    fn compose_label(&self, name: &str) -> Option<&'a str> {
        let is_inherited = self.label("com.docker.compose.version").is_some() && self.label(ONE_OFF_LABEL).is_none();
        self.label(name).filter(|_| !is_inherited)
    }

    fn compose_service(&self) -> Option<&'a str> {
        let one_off = self.label(ONE_OFF_LABEL).unwrap_or_default();
        self.compose_label(COMPOSE_SERVICE_LABEL)
            .filter(|_| !one_off.eq_ignore_ascii_case("true"))
    }
}

/// A `SERVICE_*` setting's name in lower case, without that prefix; `None` for any other name.
pub(super) fn without_prefix(name: &str) -> Option<String> {
    name.strip_prefix("SERVICE_").map(str::to_lowercase)
}

/// Splits a name such as `80_region` into its port, if it has one, and the setting.
fn split_port(name: &str) -> (Option<u16>, &str) {
    let with_port = name.split_once('_');
    let with_port = with_port.and_then(|(port, setting)| Some((Some(port.parse().ok()?), setting)));
    with_port.unwrap_or((None, name))
}

/// The settings that apply to a port, from names [`without_prefix`]. Its own override container-wide ones.
pub(super) fn settings_for_port<V>(settings: impl Iterator<Item = (String, V)>, port: u16) -> BTreeMap<String, V> {
    let (mut for_all_ports, mut per_port) = (BTreeMap::new(), BTreeMap::new());
    for (name, value) in settings {
        match split_port(&name) {
            (None, setting) => drop(for_all_ports.insert(setting.to_owned(), value)),
            (Some(own), setting) if own == port => drop(per_port.insert(setting.to_owned(), value)),
            (Some(_), _) => {}
        }
    }
    for_all_ports.extend(per_port);
    for_all_ports
}

/// Whether a variable, by its name [`without_prefix`], is an attribute that may hold a secret. A weight is none: every
/// SRV record shows it.
pub(super) fn is_private_attribute(name: &str, value: &str) -> bool {
    let (_, setting) = split_port(name);
    let is_weight = setting == "weight" && value.parse::<u16>().is_ok();
    !RESERVED_SETTINGS.contains(&setting) && !is_weight
}

/// Reads a label of a task. A container that has only inherited the labels, as by `docker commit`, has another name.
fn task_label<'a>(container: &'a Registration, name: &str) -> Option<&'a str> {
    let is_task = container.labels.get(TASK_NAME_LABEL) == Some(&container.name);
    container.labels.get(name).filter(|_| is_task).map(String::as_str)
}

/// If the container is a task, the name of its service. It is registered under that instead of its own name, which
/// changes with every restart.
pub(super) fn task_service(container: &Registration) -> Option<&str> {
    task_label(container, TASK_SERVICE_LABEL).filter(|name| key_segment_error(name).is_none())
}

/// A stack's task is both `NAME` and `STACK_NAME`. If it has registered a port as one of them, returns the other.
pub(super) fn other_stack_name<'a>(container: &'a Registration, own: &SelfRegisteredPort) -> Option<&'a str> {
    let (long, settings) = (
        task_service(container)?,
        ServiceSettings::new(container, own.address.port()),
    );
    let short = long.strip_prefix(settings.project())?.strip_prefix('_')?;
    if own.service == short {
        Some(long)
    } else {
        (own.service == long && settings.name() == Ok(Some(short))).then_some(short)
    }
}

/// Whether `name` is a container's name or service name, ignoring case.
pub fn belongs_to_service(container: &Registration, name: &str) -> bool {
    let mut ports = container.endpoints.iter().map(|endpoint| endpoint.port);
    let is_called = |port| {
        let service = ServiceSettings::new(container, port).name();
        service.is_ok_and(|service| service.is_some_and(|service| service.eq_ignore_ascii_case(name)))
    };
    container.name.eq_ignore_ascii_case(name)
        || task_service(container).is_some_and(|service| service.eq_ignore_ascii_case(name))
        || ports.any(is_called)
        || container.self_registered().any(|port| {
            port.service.eq_ignore_ascii_case(name)
                || other_stack_name(container, &port).is_some_and(|other| other.eq_ignore_ascii_case(name))
        })
}

#[cfg(test)]
mod tests {
    use super::*;

    /// The service name of port 80, given variables and labels as `NAME=VALUE` strings.
    fn derive_service_name(variables: &[&str], labels: &[&str]) -> Result<Option<String>, &'static str> {
        let container = test_container(variables, labels);
        let name = ServiceSettings::new(&container, 80).name();
        name.map(|name| name.map(str::to_owned))
            .map_err(|refused| refused.reason)
    }

    fn test_container(variables: &[&str], labels: &[&str]) -> Registration {
        let map = |pairs: &[&str]| -> BTreeMap<String, String> {
            let pairs = pairs.iter().filter_map(|pair| pair.split_once('='));
            pairs.map(|(name, value)| (name.to_owned(), value.to_owned())).collect()
        };
        Registration {
            container_id: "0".repeat(64),
            name: "web".to_owned(),
            image: "app".to_owned(),
            service_variables: map(variables),
            labels: map(labels),
            endpoints: Vec::new(),
            ..Registration::default()
        }
    }

    #[test]
    fn most_specific_service_name_wins() {
        let labels = [
            "com.docker.compose.service=compose",
            "berth.service=label",
            "SERVICE_NAME=all-label",
            "SERVICE_80_NAME=port-label",
        ];
        for (variables, labels, expected) in [
            (&["SERVICE_80_NAME=port", "SERVICE_NAME=all"][..], &labels[..], "port"),
            (&["SERVICE_NAME=all"], &labels, "port-label"),
            (&["SERVICE_NAME=all"], &labels[..3], "all"),
            (&["SERVICE_81_NAME=other"], &labels[..3], "all-label"),
            (&[], &labels[..2], "label"),
            (&[], &labels[..1], "compose"),
        ] {
            assert_eq!(derive_service_name(variables, labels), Ok(Some(expected.to_owned())));
        }
        assert_eq!(derive_service_name(&["SERVICE_TAGS=a"], &["other=b"]), Ok(None));
        let one_off = ["com.docker.compose.service=web", "com.docker.compose.oneoff=True"];
        assert_eq!(derive_service_name(&[], &one_off), Ok(None));
        let inherited = ["com.docker.compose.service=web", "com.docker.compose.version=2.26.1"];
        assert_eq!(derive_service_name(&[], &inherited), Ok(None));
    }

    #[test]
    fn names_that_are_invalid_key_segments_are_rejected() {
        let long = "x".repeat(256);
        for name in ["", ".", "..", "a/b", "/", "../x", "_x", "a\nb", "a\0", "\u{85}", &long] {
            assert!(key_segment_error(name).is_some(), "{name:?}");
            assert!(derive_service_name(&[&format!("SERVICE_NAME={name}")], &["berth.service=other"]).is_err());
        }
        for name in ["web", "a.b", "...", "a_b", "Größe 1%2F", &long[1..]] {
            assert_eq!(key_segment_error(name), None, "{name:?}");
        }
    }

    #[test]
    fn compose_project_becomes_a_tag() {
        let project = "com.docker.compose.project=shop";
        for (variables, labels, expected) in [
            (&[][..], &[project][..], "shop"),
            (&["SERVICE_TAGS=a,b"], &[project], "a b shop"),
            (&["SERVICE_TAGS=shop,a"], &[project], "shop a"),
            (&[], &["com.docker.compose.project="], ""),
        ] {
            let container = test_container(variables, labels);
            assert_eq!(ServiceSettings::new(&container, 80).tags().join(" "), expected);
        }
    }

    #[test]
    fn any_nonempty_service_ignore_value_excludes_port() {
        for (variables, expected) in [
            (&["SERVICE_IGNORE=false"][..], true),
            (&["SERVICE_80_IGNORE=1"], true),
            (&["SERVICE_81_IGNORE=1"], false),
            (&["SERVICE_IGNORE="], false),
            (&[], false),
        ] {
            for (variables, labels) in [(variables, &[][..]), (&[][..], variables)] {
                let container = test_container(variables, labels);
                assert_eq!(
                    ServiceSettings::new(&container, 80).is_ignored("tcp"),
                    expected,
                    "{variables:?}"
                );
            }
        }
    }
}
