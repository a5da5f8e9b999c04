//! The labels on whose meaning Compose, the scheduler and the engine must agree.

pub mod known;
pub mod proxies;

use std::collections::BTreeMap;

/// The label that Compose puts on the containers, networks and volumes of a project.
pub const COMPOSE_PROJECT_LABEL: &str = "com.docker.compose.project";
/// The label with a container's Compose service.
pub const COMPOSE_SERVICE_LABEL: &str = "com.docker.compose.service";
/// On an image that `berth compose` has built: the digest of its inputs.
pub const COMPOSE_BUILD_LABEL: &str = "berth.compose.context";
/// On an image that `berth compose` has built for a stack: `PROJECT IMAGE`, followed by the service unless the files
/// chose the image's name. The project's `down --rmi` finds it by that, even if no release has it.
pub const COMPOSE_BUILT_FOR_LABEL: &str = "berth.compose.built-for";
/// On an image that holds a copied bind. Unless it has a tag, an engine removes it once nothing needs it.
pub const COMPOSE_COPY_LABEL: &str = "berth.compose.copy";
/// On a service: the comma-separated IDs of the hosts that have the files of its binds. No task goes to another.
pub const COMPOSE_HOSTS_LABEL: &str = "berth.compose.hosts";
/// `True` for a container created by `compose run`, which is not an instance of its service.
pub const ONE_OFF_LABEL: &str = "com.docker.compose.oneoff";
/// On a `compose run` container that does what a replica of its service does.
pub const STARTS_SERVICE_LABEL: &str = "berth.compose.starts-service";
/// A Compose service's dependencies, as `NAME:CONDITION:RESTART,…`.
pub const DEPENDS_ON_LABEL: &str = "com.docker.compose.depends_on";
/// For a member of a shared network, the names of its project's other services, separated by commas. On a service,
/// each is `NETWORK/NAME`.
pub const NEIGHBOURS_LABEL: &str = "berth.compose.neighbours";
/// On a service: who sees those of its aliases that links have given it, as `ALIAS=SERVICE,…`.
pub const LINKS_LABEL: &str = "berth.compose.links";
/// Stands for the service in [`LINKS_LABEL`] if the alias is also a name for all members of the network.
pub const ANY_SERVICE: &str = "*";
/// The label of services and containers that names their stack.
pub const STACK_LABEL: &str = "com.docker.stack.namespace";
/// On the containers, volumes and networks that a deployer has caused: their project. No other project adopts them, and
/// such a container has its names only within that project (ADR 58).
pub const OWNER_LABEL: &str = "berth.owner";
/// The service label with a job's schedule.
pub const CRON_LABEL: &str = "berth.cron";
/// The service label with the volumes of which all replicas use one copy.
pub const VOLUMES_LABEL: &str = "berth.volumes";
/// The container label with the engine's settings for which Swarm has no field.
pub const OPTIONS_LABEL: &str = "berth.options";
/// The container label with a second name for the tasks, in which `#` stands for the slot.
pub const ALIAS_LABEL: &str = "berth.alias";
/// On a task's container: the service's other tasks have registered themselves, so lookups wait until this one does.
pub const AWAITS_REGISTRATION_LABEL: &str = "berth.awaits-registration";

/// For each kind of Swarm expression, its environment variable prefix and the label that lists them.
pub const SWARM_EXPRESSION_KINDS: [(&str, &str); 3] = [
    ("constraint:", "com.docker.swarm.constraints"),
    ("affinity:", "com.docker.swarm.affinities"),
    ("reschedule:", "com.docker.swarm.reschedule-policies"),
];

/// Whether the labels have the `NAME` or `NAME=VALUE` of a list's filter.
#[must_use]
pub fn has_label(labels: &BTreeMap<String, String>, wanted: &str) -> bool {
    match wanted.split_once('=') {
        Some((name, value)) => labels.get(name).is_some_and(|known| known == value),
        None => labels.contains_key(wanted),
    }
}

/// The project of a container that Compose has created for a service, and not for `compose run`.
#[must_use]
pub fn deployed_project<'a>(label: impl Fn(&str) -> Option<&'a str>) -> Option<&'a str> {
    let is_one_off = label(ONE_OFF_LABEL).is_some_and(|value| value.eq_ignore_ascii_case("true"));
    label(COMPOSE_PROJECT_LABEL).filter(|_| !is_one_off)
}

/// Why a project cannot take a volume or network, such as `volume data`, whose [`OWNER_LABEL`] is another project.
#[must_use]
pub fn adoption_error(object: &str, owner: &str) -> String {
    format!(
        "{object} belongs to project {owner}, whose deployer can read and change it. Choose another name. To share \
         it on purpose, declare it external"
    )
}
