//! Parses a service's mounts: `volumes`, `tmpfs`, `configs` and `secrets`.

use std::collections::{BTreeMap, BTreeSet};
use std::path::Path;

use berth_wire::docker::{BindOptions, Empty, Mount, PathSet, TmpfsOptions, VolumeOptions};
use berth_wire::size;

use crate::budget::Budget;
use crate::definitions::{ConfigOrSecret, ConfigOrSecretSource, EXTERNAL_NEEDS_STACK, Volume};
use crate::error::{ComposeError, Result, SourceLocation};
use crate::fields::Fields;
use crate::interpolate::Warnings;
use crate::paths::{clean_path, is_host_path};
use crate::top_level::parse_labels;
use crate::tree::{Map, Node, Value};

/// Mount propagation modes.
pub(crate) const MOUNT_PROPAGATION_MODES: [&str; 6] = ["rprivate", "private", "rshared", "shared", "rslave", "slave"];

/// What users write after a volume's target to limit its access, in any case of letters. Only an exact `ro` does that.
const LIMITING_OPTIONS: [&str; 9] = [
    "r",
    "ro",
    "rro",
    "readonly",
    "read-only",
    "read_only",
    "noexec",
    "nosuid",
    "nodev",
];

/// A config or secret file to copy into a container before it starts.
#[derive(Debug, Clone, PartialEq, Eq, serde::Serialize)]
pub struct FileUpload {
    /// The path in the container.
    pub path: String,
    /// The file's content.
    pub text: String,
    /// The owner's user ID.
    pub uid: u64,
    /// The owner's group ID.
    pub gid: u64,
    /// Permission bits.
    pub mode: u32,
}

/// A service's use of a config or secret.
#[derive(Debug, Clone)]
pub(crate) struct FileMount {
    pub(crate) definition: ConfigOrSecret,
    pub(crate) target: String,
    pub(crate) uid: u64,
    pub(crate) gid: u64,
    pub(crate) mode: u32,
    /// Why a plain container cannot have it.
    pub(crate) plain_error: Option<ComposeError>,
}

/// A service's mounts as its definition has them, whatever form a plain container needs.
#[derive(Debug, Clone, Default)]
pub(crate) struct DeclaredMounts {
    /// The entries of `volumes`, each with its SELinux option.
    pub(crate) volumes: Vec<(Mount, Option<String>)>,
    pub(crate) files: Vec<FileMount>,
    pub(crate) decided: DecidedBinds,
}

impl DeclaredMounts {
    /// Checks that a plain container can have these mounts.
    pub(crate) fn check_plain(&self) -> Result<()> {
        let error = self.files.iter().find_map(|file| file.plain_error.clone());
        error.map_or(Ok(()), Err)
    }
}

/// What the decision on a service's binds adds to its definition.
#[derive(Debug, Clone, Default)]
pub(crate) struct DecidedBinds {
    /// The ID of the host that has its files.
    pub(crate) host: Option<String>,
    /// If several have them, their IDs.
    pub(crate) hosts: Vec<String>,
    /// The name of the host to which its plain containers are sent, after a `~` if it is only preferred.
    pub(crate) container_host: Option<String>,
    pub(crate) report: BindReport,
}

/// What has become of a service's binds.
#[derive(Debug, Clone, Default, PartialEq, Eq)]
pub struct BindReport {
    /// The copied sources, such as `./nginx.conf`.
    pub copied: Vec<String>,
    /// Why Compose constrains it to a host; empty if it does not.
    pub pins: Vec<BindPin>,
}

/// Something that ties a service to a host.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct BindPin {
    /// Such as `bind ./data` or `device /dev/dri`.
    pub cause: String,
    /// The change that would free the service, in the imperative.
    pub remedy: String,
    /// Whether it is an address on which a port is published.
    pub is_address: bool,
}

/// A service's mounts in Engine API form.
#[derive(Debug, Default)]
pub(crate) struct Mounts {
    /// The mounts as the Compose file has them. The next four fields are their form for a plain container.
    pub(crate) declared: DeclaredMounts,
    pub(crate) binds: Vec<String>,
    pub(crate) mounts: Vec<Mount>,
    pub(crate) anonymous: PathSet,
    pub(crate) uploads: Vec<FileUpload>,
    /// The project volumes that the service uses.
    pub(crate) volumes: BTreeSet<String>,
}

/// The named volumes used by a legacy-format service, with their source locations.
pub(crate) fn volume_names(service: &Map) -> Vec<(String, SourceLocation)> {
    let Some(Value::List(list)) = service.get("volumes").map(|node| &node.value) else {
        return Vec::new();
    };
    let name = |item: &Node| {
        let (source, _) = item.as_text()?.split_once(':')?;
        (!is_host_path(source)).then(|| (source.to_owned(), item.location.clone()))
    };
    list.iter().filter_map(name).collect()
}

impl Mounts {
    /// Reads `volumes`.
    pub(crate) fn parse_volumes(
        &mut self,
        fields: &mut Fields<'_>,
        declared: &BTreeMap<String, Volume>,
        warnings: &Warnings,
    ) -> Result<()> {
        let path = format!("{}.volumes", fields.path);

        for item in fields.take_list("volumes")? {
            let location = item.location.clone();
            match item.value {
                Value::Text { text, .. } => {
                    if let Some(option) = ignored_limit(&text) {
                        let why = "would not limit the access, so remove it. Only ro does";
                        warnings.reject(&location, format!("{path}: {text:?}: {option:?} {why}"))?;
                    }

                    self.parse_short_syntax(&text, declared)
                        .map_err(|why| location.error(format!("{path}: {text:?}: {why}")))?;
                }
                Value::Map(_) => {
                    let is_bind = item.get("type").and_then(Node::as_text) == Some("bind");
                    let has_subpath = item.get("volume").and_then(|volume| volume.get("subpath")).is_some();
                    if is_bind && has_subpath {
                        let message = format!("{path}: volume.subpath would not limit a bind: add it to the source");
                        warnings.reject(&location, message)?;
                    }

                    self.parse_long_syntax(Fields::new(item, path.as_str(), warnings)?, declared)?;
                }
                Value::Null | Value::List(_) => {
                    return Err(location.error(format!("{path}: expected SOURCE:TARGET")));
                }
            }
        }
        Ok(())
    }

    /// Maps a volume's name in the Compose file to its full Docker name, and records that the service uses it.
    fn resolve_volume(
        &mut self,
        name: &str,
        declared: &BTreeMap<String, Volume>,
    ) -> std::result::Result<String, String> {
        let volume = declared.get(name).ok_or_else(|| {
            format!("there is no {name:?} in the top-level volumes; a directory path must start with ./")
        })?;
        self.volumes.insert(name.to_owned());
        Ok(volume.create.name.clone())
    }

    /// Parses the short syntax, `[SOURCE:]TARGET[:MODE]`.
    fn parse_short_syntax(
        &mut self,
        text: &str,
        declared: &BTreeMap<String, Volume>,
    ) -> std::result::Result<(), String> {
        let (source, rest) = match text.split_once(':') {
            Some((source, rest)) => (Some(source), rest),
            None => (None, text),
        };
        let (target, mode) = rest.split_once(':').unwrap_or((rest, ""));
        if !target.starts_with('/') {
            return Err("the container path must be absolute".to_owned());
        }

        let source = match source {
            Some(source) if !is_host_path(source) => Some(self.resolve_volume(source, declared)?),
            source => source.map(ToOwned::to_owned),
        };
        let is_bind = source.as_deref().is_some_and(is_host_path);
        let mut mount = Mount {
            kind: if is_bind { "bind" } else { "volume" }.to_owned(),
            source: source.unwrap_or_default(),
            target: target.to_owned(),
            ..Mount::default()
        };

        let mut selinux_label = None;
        let mut no_copy = false;
        let mut propagation = String::new();
        for option in mode.split(',') {
            match option {
                "ro" => mount.read_only = true,
                "rw" => mount.read_only = false,
                "z" | "Z" => selinux_label = Some(option),
                "nocopy" => no_copy = true,
                option if MOUNT_PROPAGATION_MODES.contains(&option) => option.clone_into(&mut propagation),
                // Ignore the remaining mount options, which only apply to Docker Desktop's VMs.
                _ => {}
            }
        }

        if is_bind {
            mount.bind_options = Some(BindOptions {
                propagation,
                create_mountpoint: true,
                ..BindOptions::default()
            });
        } else if no_copy {
            mount.volume_options = Some(VolumeOptions {
                no_copy,
                ..VolumeOptions::default()
            });
        }
        self.add(mount, selinux_label);
        Ok(())
    }

    /// Adds a mount, as a `Binds` entry if possible, because old engines do not support `Mounts`.
    fn add(&mut self, mut mount: Mount, selinux_label: Option<&str>) {
        let target = clean_path(Path::new(&mount.target));
        mount.target = target.to_string_lossy().into_owned();
        // A volume is shared without `z` too.
        if let Some(label) = selinux_label.filter(|label| mount.kind == "bind" || *label == "Z") {
            label.clone_into(&mut mount.relabel);
        }

        // Keep the mount as the file declares it, whichever form it takes below.
        self.declared
            .volumes
            .push((mount.clone(), selinux_label.map(ToOwned::to_owned)));

        let is_bare_volume = mount.kind == "volume" && !mount.read_only && !has_volume_options(&mount);
        if let Some(entry) = binds_entry(&mount, selinux_label) {
            self.binds.push(entry);
        } else if mount.source.is_empty() && is_bare_volume && mount.relabel.is_empty() {
            self.anonymous.insert(mount.target, Empty);
        } else {
            self.mounts.push(mount);
        }
    }

    /// Parses the long syntax: a mapping with `type`, `source`, `target` and the options of that type.
    fn parse_long_syntax(&mut self, mut fields: Fields<'_>, declared: &BTreeMap<String, Volume>) -> Result<()> {
        let location = fields.location.clone();
        let path = fields.path.clone();
        let error = |why: &str| location.error(format!("{path}: {why}"));
        let kind = fields.take_string("type")?.unwrap_or_else(|| "volume".to_owned());
        let source = fields.take_string("source")?;
        let target = fields
            .take_string("target")?
            .ok_or_else(|| error("it needs a target"))?;

        let mut mount = Mount {
            kind: kind.clone(),
            target,
            read_only: fields.take_bool_or_false("read_only")?,
            ..Mount::default()
        };
        let mut selinux_label = None;

        match kind.as_str() {
            "bind" => {
                mount.source = source.ok_or_else(|| error("a bind needs a source"))?;
                let options = match fields.take_mapping("bind")? {
                    Some(mut bind) => {
                        selinux_label = bind.take_string("selinux")?;
                        bind_options(bind)?
                    }
                    None => BindOptions {
                        create_mountpoint: true,
                        ..BindOptions::default()
                    },
                };
                mount.bind_options = Some(options);
            }
            "volume" => {
                if let Some(source) = source {
                    mount.source = self.resolve_volume(&source, declared).map_err(|why| error(&why))?;
                }
                // `compose config` has a volume's `z` there, too.
                if let Some(mut bind) = fields.take_mapping("bind")? {
                    selinux_label = bind.take_string("selinux")?;
                }
                if let Some(mut volume) = fields.take_mapping("volume")? {
                    mount.volume_options = Some(VolumeOptions {
                        no_copy: volume.take_bool_or_false("nocopy")?,
                        subpath: volume.take_string("subpath")?.unwrap_or_default(),
                        labels: parse_labels(&mut volume)?,
                        ..VolumeOptions::default()
                    });
                }
            }
            "tmpfs" => {
                if let Some(mut tmpfs) = fields.take_mapping("tmpfs")? {
                    mount.tmpfs_options = Some(TmpfsOptions {
                        size_bytes: tmpfs.take_parsed("size", size::bytes)?.unwrap_or_default(),
                        mode: tmpfs.take_file_mode("mode")?.unwrap_or_default(),
                    });
                }
            }
            other => return Err(error(&format!("not supported: a mount of the type {other:?}"))),
        }

        self.add(mount, selinux_label.as_deref());
        Ok(())
    }

    /// Parses `configs` or `secrets`. Relative targets resolve against `base_dir`.
    pub(crate) fn parse_configs_or_secrets(
        &mut self,
        fields: &mut Fields<'_>,
        key: &str,
        base_dir: &str,
        declared: &BTreeMap<String, ConfigOrSecret>,
        warnings: &Warnings,
        budget: &Budget,
    ) -> Result<()> {
        let path = format!("{}.{key}", fields.path);
        for mut item in fields.take_list(key)? {
            if item.as_text().is_some() {
                let source = item.clone();
                item.value = Value::Map(Map::from([("source".to_owned(), source)]));
            }
            let location = item.location.clone();
            let mut fields = Fields::new(item, path.as_str(), warnings)?;
            let source = fields.take_string("source")?.unwrap_or_default();
            let definition = declared
                .get(&source)
                .ok_or_else(|| location.error(format!("{path}: there is no {source:?} in the top-level {key}")))?;
            let spent = budget.spend_text(definition.text_bytes());
            spent.map_err(|exceeded| exceeded.at(&location))?;

            let target = fields.take_string("target")?.unwrap_or_else(|| source.clone());
            let target = if target.starts_with('/') {
                target
            } else {
                format!("{base_dir}{target}")
            };
            let uid = fields.take_number("uid")?;
            let gid = fields.take_number("gid")?;
            let mode = fields.take_file_mode("mode")?;

            let mut mount = FileMount {
                definition: definition.clone(),
                target: target.clone(),
                uid: uid.unwrap_or_default(),
                gid: gid.unwrap_or_default(),
                mode: mode.unwrap_or(0o444),
                plain_error: None,
            };

            match &definition.source {
                ConfigOrSecretSource::External => {
                    let error = location.error(format!("{path}.{source}: {EXTERNAL_NEEDS_STACK}"));
                    mount.plain_error = Some(error);
                }
                ConfigOrSecretSource::Missing(why) => return Err(location.error(format!("{path}.{source}: {why}"))),
                ConfigOrSecretSource::File(file) => {
                    if uid.is_some() || gid.is_some() || mode.is_some() {
                        let message =
                            format!("{path}.{source}: the file is bind-mounted, so it keeps its owner and mode");
                        warnings.add_plain_only(&location, &message);
                    }
                    self.binds.push(format!("{file}:{target}:ro"));
                }
                ConfigOrSecretSource::Text(text) => self.uploads.push(FileUpload {
                    path: target,
                    text: text.clone(),
                    uid: mount.uid,
                    gid: mount.gid,
                    mode: mount.mode,
                }),
            }
            self.declared.files.push(mount);
        }
        Ok(())
    }
}

/// The first option of `SOURCE:TARGET:MODE` that is meant to limit the access, and does not.
fn ignored_limit(text: &str) -> Option<&str> {
    let mode = text.splitn(3, ':').nth(2)?;
    let is_read_only = mode.split(',').any(|option| option == "ro");
    mode.split([',', ':']).find(|option| {
        let is_obeyed = *option == "ro" && is_read_only;
        !is_obeyed && LIMITING_OPTIONS.contains(&option.trim().to_ascii_lowercase().as_str())
    })
}

/// The source, target and read-only flag of `SOURCE:TARGET[:MODE]`.
pub(crate) fn split_bind(text: &str) -> Option<(&str, &str, bool)> {
    let (source, rest) = text.split_once(':')?;
    let (target, mode) = rest.split_once(':').unwrap_or((rest, ""));
    Some((source, target, mode.split(',').any(|flag| flag == "ro")))
}

fn has_volume_options(mount: &Mount) -> bool {
    let options = mount.volume_options.as_ref();
    options.is_some_and(|options| *options != VolumeOptions::default())
}

/// A mount as an entry of `Binds`, whose SELinux label Docker obeys too. `None` if it has an option that this form
/// lacks. Without a label, any option gives `None`, since another form would change the hash of existing containers.
pub(crate) fn binds_entry(mount: &Mount, selinux_label: Option<&str>) -> Option<String> {
    let option = match mount.kind.as_str() {
        "bind" => {
            let options = mount.bind_options.as_ref()?;
            let expressible = BindOptions {
                propagation: options.propagation.clone(),
                create_mountpoint: true,
                ..BindOptions::default()
            };
            (*options == expressible).then_some(options.propagation.as_str())?
        }
        "volume" if mount.source.is_empty() => return None,
        "volume" if !has_volume_options(mount) => "",
        "volume" => {
            let expressible = VolumeOptions {
                no_copy: true,
                ..VolumeOptions::default()
            };
            (mount.volume_options == Some(expressible)).then_some("nocopy")?
        }
        _ => return None,
    };

    let mode = if mount.read_only { "ro" } else { "rw" };
    let entry = format!("{}:{}:{mode}", mount.source, mount.target);
    match (selinux_label, option) {
        (None, "") => Some(entry),
        (None, _) => None,
        (Some(label), "") => Some(format!("{entry},{label}")),
        (Some(label), option) => Some(format!("{entry},{label},{option}")),
    }
}

fn bind_options(mut fields: Fields<'_>) -> Result<BindOptions> {
    let recursive = fields.take_string("recursive")?;
    let is = |word: &str| recursive.as_deref() == Some(word);
    Ok(BindOptions {
        propagation: fields.take_string("propagation")?.unwrap_or_default(),
        create_mountpoint: fields.take_bool("create_host_path")?.unwrap_or(true),
        non_recursive: is("disabled"),
        read_only_non_recursive: is("writable"),
        read_only_force_recursive: is("readonly"),
    })
}
