//! A Compose service: its container configuration and dependencies.

mod build;
mod dependencies;
mod hooks;
mod host;
mod jobs;
mod labels;
mod process;
mod resources;
pub(crate) mod routes;

use std::collections::BTreeMap;

use berth_wire::docker::{ContainerConfig, EndpointIpam, EndpointSettings, HostConfig, PortMap};
use berth_wire::hooks::Hooks;
use berth_wire::message;

pub use berth_wire::dependencies::{Condition, Dependency};
pub use build::{BuildConfig, BuildSecret, BuildSecretSource, SERVICE_CONTEXT_PREFIX};
pub(crate) use dependencies::ContainerRef;
pub use process::shell_split;
pub(crate) use resources::Mode;

use crate::context::ServiceParseContext;
use crate::definitions::{ConfigOrSecret, DEFAULT_NETWORK};
use crate::error::{Result, SourceLocation};
use crate::fields::Fields;
use crate::mounts::{DeclaredMounts, FileUpload, Mounts};
use crate::remedies;
use crate::tree::Node;

/// A service of a project.
#[derive(Debug, Clone)]
pub struct Service {
    /// The service name.
    pub name: String,
    /// Where the service is defined.
    pub(crate) location: SourceLocation,
    /// The image name; generated if the service only has a `build`.
    pub image: String,
    /// How the image is built.
    pub build: Option<BuildConfig>,
    /// When to pull the image.
    pub pull: PullPolicy,
    /// The image platform.
    pub platform: Option<String>,
    /// The number of replicas.
    pub scale: u32,
    /// The explicit `container_name`, which allows only one replica.
    pub container_name: Option<String>,
    /// Whether `up` shows the service's output.
    pub attach: bool,
    /// The services that must reach a condition before this one starts.
    pub depends_on: BTreeMap<String, Dependency>,
    /// Config and secret files to copy into the service's containers.
    pub uploads: Vec<FileUpload>,
    /// Its `post_start` and `pre_stop`.
    pub hooks: Hooks,
    /// The project volumes that the service uses.
    pub(crate) volumes: Vec<String>,
    /// The project networks that the service joins. The first is used as its network mode.
    pub(crate) networks: Vec<(String, EndpointSettings)>,
    pub(crate) shares: dependencies::SharedResources,
    pub(crate) config: ContainerConfig,
    pub(crate) host: HostConfig,
    pub(crate) deploy: resources::DeploySettings,
    pub(crate) mounts: DeclaredMounts,
    pub(crate) labels: labels::ServiceLabels,
    pub(crate) routes: routes::Routes,
    pub(crate) job: jobs::JobLabels,
    pub(crate) has_profiles: bool,
    /// The port bindings that have `mode: host`.
    pub(crate) host_mode_ports: PortMap,
}

/// When to pull an image.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Default)]
pub enum PullPolicy {
    /// Pull if the image is not present locally.
    #[default]
    Missing,
    /// Pull on every `up`.
    Always,
    /// Pull if the image is missing or was pulled more than this many seconds ago.
    After(u64),
    /// Never pull.
    Never,
    /// Build the image on every `up`.
    Build,
}

const SECONDS_PER_DAY: u64 = 24 * 3600;

/// Valid Compose service keys that Berth does not support, with descriptions.
const UNSUPPORTED_KEYS: [(&str, &str); 11] = [
    ("gpus", "GPUs (gpus)"),
    ("credential_spec", "Windows service accounts (credential_spec)"),
    ("provider", "provider services (provider)"),
    ("models", "language models (models)"),
    (
        "use_api_socket",
        "the engine's socket in a container (use_api_socket); volumes can mount it",
    ),
    ("cpu_count", "a Windows-only limit (cpu_count)"),
    ("cpu_percent", "a Windows-only limit (cpu_percent)"),
    ("cpu_rt_period", "real-time scheduling (cpu_rt_period)"),
    ("cpu_rt_runtime", "real-time scheduling (cpu_rt_runtime)"),
    ("storage_opt", "storage options (storage_opt)"),
    ("pre_start", "pre-start hooks (pre_start)"),
];

impl Service {
    /// Makes the service build, pull and run its image under another name.
    pub fn rename_image(&mut self, name: String) {
        self.config.image.clone_from(&name);
        self.image = name;
    }

    /// Parses a normalized service definition.
    pub(crate) fn read(name: &str, node: Node, context: &ServiceParseContext<'_>) -> Result<Self> {
        let location = node.location.clone();
        let mut fields = Fields::new(node, format!("services.{name}"), context.warnings)?;
        check_supported(&mut fields, context)?;

        let build = BuildConfig::read(&mut fields, context)?;
        let image = match (fields.take_string("image")?, &build) {
            (Some(image), _) => image,
            (None, Some(_)) => format!("{}{}{name}", context.project, context.separator),
            (None, None) => {
                return Err(location.error(format!("services.{name}: it needs an image or a build")));
            }
        };

        let mut config = process::parse_container_config(&mut fields, context)?;
        config.image.clone_from(&image);
        let mut host = host::parse_host_config(&mut fields, context)?;
        let (ports, host_mode_ports) = host::parse_ports(&mut fields, context)?;
        config.exposed_ports = ports.exposed;
        host.port_bindings = ports.bindings;
        let deploy = resources::parse_resource_limits(&mut fields, &mut host)?;
        let labels = labels::ServiceLabels::read(&mut config.labels, deploy.node.as_ref());
        let routes = routes::Routes::read(&fields, &mut config.labels, deploy.node.as_ref(), context)?;
        let job = jobs::JobLabels::read(&fields, &mut config.labels, deploy.node.as_ref(), context);

        let mounts = parse_mounts(&mut fields, context)?;
        host.binds = Some(mounts.binds).filter(|binds| !binds.is_empty());
        host.mounts = Some(mounts.mounts).filter(|mounts| !mounts.is_empty());
        config.volumes = mounts.anonymous;

        let mut depends_on = dependencies::parse_depends_on(&mut fields)?;
        let shares = dependencies::SharedResources::read(&mut fields, &mut host, &mut depends_on, context)?;
        let networks = parse_networks(&mut fields, &mut host, context)?;
        let container_name = fields.take_string("container_name")?;
        let scale = fields.take_number("scale")?.or(deploy.replicas).unwrap_or(1);
        if let Some(container) = container_name.as_ref().filter(|_| scale > 1) {
            return Err(location.error(format!(
                "services.{name}: {scale} containers cannot all be called {container:?}: remove container_name"
            )));
        }

        Ok(Self {
            name: name.to_owned(),
            location,
            image,
            build,
            pull: fields
                .take_parsed("pull_policy", parse_pull_policy)?
                .unwrap_or_default(),
            platform: fields.take_string("platform")?,
            scale,
            container_name,
            attach: fields.take_bool("attach")?.unwrap_or(true),
            depends_on,
            uploads: mounts.uploads,
            hooks: hooks::parse_hooks(&mut fields, context)?,
            volumes: mounts.volumes.into_iter().collect(),
            networks,
            shares,
            config,
            host,
            deploy,
            mounts: mounts.declared,
            labels,
            routes,
            job,
            host_mode_ports,
            has_profiles: fields.take("profiles").is_some(),
        })
    }

    /// The value of a `berth.` label that concerns the whole service.
    #[must_use]
    pub fn label(&self, name: &str) -> Option<&str> {
        self.labels.of_service.get(name).map(String::as_str)
    }

    /// Whether it has a `berth.https` label that is not empty.
    #[must_use]
    pub fn has_routes(&self) -> bool {
        self.routes.exist()
    }

    /// The configs and secrets that it mounts, and those of its routes.
    pub(crate) fn used_files(&self) -> impl Iterator<Item = &ConfigOrSecret> {
        let mounted = self.mounts.files.iter().map(|file| &file.definition);
        mounted.chain(&self.routes.certificate).chain(&self.routes.users)
    }

    /// Rejects what only a stack can run.
    pub(crate) fn check_plain(&self) -> Result<()> {
        if self.deploy.mode.is_some_and(|mode| mode.is_job) {
            let name = &self.name;
            return Err(self.location.error(message!(
                "services.{name}.deploy.mode: a job needs a stack. Deploy it to a cluster whose network is on: {}",
                remedies::up_in_cluster()
            )));
        }
        if self.job.has_schedule() {
            let name = &self.name;
            return Err(self.location.error(message!(
                "services.{name}: berth.cron needs a stack. Deploy it to a cluster whose network is on: {}",
                remedies::up_in_cluster()
            )));
        }
        self.check_uploads()?;
        self.mounts.check_plain()
    }

    /// A plain container's inline secrets and configs are copied into its root file system, where a tmpfs hides them.
    /// Docker Compose ignores that unless the root is read-only.
    fn check_uploads(&self) -> Result<()> {
        let mounts = self.host.mounts.iter().flatten().filter(|mount| mount.kind == "tmpfs");
        let mut directories = mounts.map(|mount| &mount.target).chain(self.host.tmpfs.keys());
        let hidden = directories.find_map(|directory| {
            let mut paths = self.uploads.iter().map(|upload| &upload.path);
            Some((
                directory,
                paths.find(|path| std::path::Path::new(path).starts_with(directory))?,
            ))
        });

        match hidden {
            Some((directory, path)) if self.host.readonly_rootfs => Err(self.location.error(format!(
                "services.{}: the tmpfs at {directory} would hide {path}. Give that a target outside it, or define it \
                 with file",
                self.name
            ))),
            Some(_) | None => Ok(()),
        }
    }

    /// The dependencies as `NAME:CONDITION:RESTART,…`.
    pub(crate) fn depends_on_label(&self) -> String {
        let entries = self.depends_on.iter().map(|(name, dependency)| {
            let condition = dependency.condition.name();
            format!("{name}:{condition}:{}", dependency.restart)
        });
        entries.collect::<Vec<_>>().join(",")
    }
}

fn check_supported(fields: &mut Fields<'_>, context: &ServiceParseContext<'_>) -> Result<()> {
    fields.reject_unsupported(&UNSUPPORTED_KEYS)?;
    fields.warn_ignored(&["pull_refresh_after"]);
    if let Some(umask) = fields.take("umask") {
        let message = format!(
            "{}.umask: not supported, so new files could be open to others: set it in the command",
            fields.path
        );
        context.warnings.reject(&umask.location, message)?;
    }
    Ok(())
}

fn parse_pull_policy(text: &str) -> std::result::Result<PullPolicy, &'static str> {
    match text {
        // Treat `pull_policy: refresh` like `missing`, as docker-compose does when no interval is given.
        "" | "missing" | "if_not_present" | "refresh" => Ok(PullPolicy::Missing),
        "always" => Ok(PullPolicy::Always),
        "never" => Ok(PullPolicy::Never),
        "build" => Ok(PullPolicy::Build),
        "daily" => Ok(PullPolicy::After(SECONDS_PER_DAY)),
        "weekly" => Ok(PullPolicy::After(7 * SECONDS_PER_DAY)),
        _ => {
            let every = text.strip_prefix("every_").and_then(parse_duration_seconds);
            every
                .map(PullPolicy::After)
                .ok_or("it must be always, missing, never, build, daily, weekly or every_TIME, such as every_12h")
        }
    }
}

/// Parses a duration with units w, d, h, m or s, such as `1d12h`.
fn parse_duration_seconds(text: &str) -> Option<u64> {
    let mut sum = 0_u64;
    let mut rest = text;
    while !rest.is_empty() {
        let end = rest.find(|letter: char| !letter.is_ascii_digit())?;
        let unit = match rest.as_bytes()[end] {
            b'w' => 7 * SECONDS_PER_DAY,
            b'd' => SECONDS_PER_DAY,
            b'h' => 3600,
            b'm' => 60,
            b's' => 1,
            _ => return None,
        };
        sum = sum.checked_add(rest[..end].parse::<u64>().ok()?.checked_mul(unit)?)?;
        rest = &rest[end + 1..];
    }
    (!text.is_empty()).then_some(sum)
}

fn parse_mounts(fields: &mut Fields<'_>, context: &ServiceParseContext<'_>) -> Result<Mounts> {
    let ServiceParseContext { warnings, budget, .. } = context;
    let mut mounts = Mounts::default();
    mounts.parse_volumes(fields, context.volumes, warnings)?;
    mounts.parse_configs_or_secrets(fields, "configs", "/", context.configs, warnings, budget)?;
    mounts.parse_configs_or_secrets(fields, "secrets", "/run/secrets/", context.secrets, warnings, budget)?;
    Ok(mounts)
}

/// Parses a service's networks. A service with `network_mode` joins no project network.
fn parse_networks(
    fields: &mut Fields<'_>,
    host: &mut HostConfig,
    context: &ServiceParseContext<'_>,
) -> Result<Vec<(String, EndpointSettings)>> {
    let location = fields.location.clone();
    let requested = fields.take_named_mappings("networks")?;
    if !host.network_mode.is_empty() {
        if requested.is_empty() {
            return Ok(Vec::new());
        }
        return Err(location.error(format!("{}: networks and network_mode cannot be combined", fields.path)));
    }

    let mut networks = Vec::new();
    for (name, mut fields) in requested {
        if !context.networks.contains_key(&name) {
            let why = format!("{}: there is no {name:?} in the top-level networks", fields.path);
            return Err(fields.location.error(why));
        }
        let priority = fields.take_number::<i64>("priority")?.unwrap_or_default();
        let addresses = EndpointIpam {
            ipv4_address: fields.take_string("ipv4_address")?.unwrap_or_default(),
            ipv6_address: fields.take_string("ipv6_address")?.unwrap_or_default(),
            link_local_ips: Some(fields.take_strings("link_local_ips")?).filter(|list| !list.is_empty()),
        };
        let options = fields.take_string_map("driver_opts")?;
        let settings = EndpointSettings {
            ipam_config: (addresses != EndpointIpam::default()).then_some(addresses),
            aliases: Some(fields.take_strings("aliases")?),
            mac_address: fields.take_string("mac_address")?.unwrap_or_default(),
            gw_priority: fields.take_number("gw_priority")?.unwrap_or_default(),
            driver_opts: (!options.is_empty()).then_some(options),
            ..EndpointSettings::default()
        };
        fields.reject_unsupported(&[("interface_name", "interface names (interface_name)")])?;
        if fields.take_bool("use_service_name_alias")? == Some(false) {
            let message = format!(
                "{}.use_service_name_alias: not supported: the service's name would still lead to it",
                fields.path
            );
            context.warnings.reject(&fields.location, message)?;
        }
        networks.push((-priority, name, settings));
    }

    if networks.is_empty() {
        let settings = EndpointSettings {
            aliases: Some(Vec::new()),
            ..EndpointSettings::default()
        };
        networks.push((0, DEFAULT_NETWORK.to_owned(), settings));
    }

    // The network with the highest priority comes first, and becomes the network mode. Names break ties.
    networks.sort_by(|a, b| (a.0, &a.1).cmp(&(b.0, &b.1)));
    let name = |name: &String| context.networks.get(name).map(|network| network.create.name.clone());
    host.network_mode = networks.first().and_then(|(_, key, _)| name(key)).unwrap_or_default();
    Ok(networks
        .into_iter()
        .map(|(_, name, settings)| (name, settings))
        .collect())
}
