//! Parses and prepares the mounts of `RUN --mount`.

use std::collections::BTreeMap;
use std::fs::{self, File};
use std::os::unix::fs::{PermissionsExt, chown};
use std::path::{Path, PathBuf};

use berth_images::{ExtractOptions, Instruction, expand_variables};
use berth_plan::normalize_path;
use berth_wire::docker::Mount;
use berth_wire::maps::CollectMap as _;

use super::caches::CacheGuard;
use super::sources::ResolvedSource;
use super::stage::StageBuild;
use crate::model::build::secret_id;
use crate::model::error::Failure;

/// Default directory for secret mounts.
const SECRETS_DIR: &str = "/run/secrets";

/// Default mode of a secret file.
const DEFAULT_SECRET_MODE: u32 = 0o400;

/// The keys that a `--mount` flag may have.
const VALID_KEYS: [&str; 19] = [
    "type",
    "target",
    "dst",
    "destination",
    "source",
    "src",
    "from",
    "id",
    "sharing",
    "mode",
    "uid",
    "gid",
    "ro",
    "readonly",
    "rw",
    "readwrite",
    "size",
    "env",
    "required",
];

/// The `--mount` flags of one `RUN`.
#[derive(Debug, Default)]
pub(super) struct Mounts(Vec<MountFlag>);

/// A parsed `--mount` flag.
#[derive(Debug)]
pub(super) struct MountFlag {
    kind: MountKind,
    pub(super) target: String,
    options: BTreeMap<String, String>,
}

#[derive(Debug, Clone, Copy, PartialEq, Eq)]
enum MountKind {
    Bind,
    Cache,
    Secret,
    /// SSH agent forwarding. Not supported: ignored unless `required` is set.
    Ssh,
    Tmpfs,
}

impl MountFlag {
    pub(super) fn option(&self, names: &[&str]) -> Option<&str> {
        names
            .iter()
            .find_map(|name| self.options.get(*name))
            .map(String::as_str)
    }

    /// Parses a boolean option; a bare option is true.
    fn is_set(&self, names: &[&str]) -> Option<bool> {
        self.option(names)
            .map(|value| value.is_empty() || value == "true" || value == "1")
    }

    pub(super) fn numeric_option(&self, name: &str) -> Option<u32> {
        self.options.get(name)?.parse().ok()
    }

    pub(super) fn mode(&self, default: u32) -> u32 {
        let given = self.options.get("mode");
        let given = given.and_then(|text| u32::from_str_radix(text.trim_start_matches("0o"), 8).ok());
        given.unwrap_or(default)
    }
}

impl Mounts {
    /// Parses the `--mount` flags of an instruction.
    pub(super) fn parse(
        instruction: &Instruction,
        scope: &[String],
        escape: char,
        directory: &str,
    ) -> Result<Self, String> {
        let flags = instruction.flags.iter().filter(|(name, _)| name == "mount");
        let flags = flags.map(|(_, value)| {
            let text = expand_variables(value.as_deref().unwrap_or_default(), scope, escape)?;
            parse_mount_flag(&text, directory)
        });
        Ok(Self(flags.collect::<Result<_, _>>()?))
    }

    /// The mount points, which must not end up in the layer.
    pub(super) fn targets(&self) -> Vec<PathBuf> {
        let targets = self.0.iter().map(|flag| PathBuf::from(&flag.target));
        targets.filter(|target| !target.as_os_str().is_empty()).collect()
    }

    /// The tmpfs mounts and their options.
    pub(super) fn tmpfs(&self) -> BTreeMap<String, String> {
        let flags = self.0.iter().filter(|flag| flag.kind == MountKind::Tmpfs);
        let options = |flag: &MountFlag| {
            flag.option(&["size"])
                .map(|size| format!("size={size}"))
                .unwrap_or_default()
        };
        flags.map(|flag| (flag.target.clone(), options(flag))).collect_map()
    }
}

/// Parses the value of one `--mount` flag. A relative target is resolved against `working_dir`.
fn parse_mount_flag(text: &str, working_dir: &str) -> Result<MountFlag, String> {
    let mut options = BTreeMap::new();
    for part in text.split(',') {
        let (name, value) = part.split_once('=').unwrap_or((part, ""));
        let name = name.trim().to_ascii_lowercase();
        if !VALID_KEYS.contains(&name.as_str()) {
            return Err(format!("--mount: unexpected key '{name}' in '{part}'"));
        }
        options.insert(name, value.to_owned());
    }

    let kind = match options.get("type").map(String::as_str) {
        None | Some("bind") => MountKind::Bind,
        Some("cache") => MountKind::Cache,
        Some("secret") => MountKind::Secret,
        Some("ssh") => MountKind::Ssh,
        Some("tmpfs") => MountKind::Tmpfs,
        Some(other) => return Err(format!("--mount: type {other} is not supported")),
    };
    let mut flag = MountFlag {
        kind,
        target: String::new(),
        options,
    };

    let id = flag.option(&["id", "source", "src"]).unwrap_or_default();
    let id = Path::new(id).file_name().unwrap_or_default().to_string_lossy();
    let target = flag.option(&["target", "dst", "destination"]).map(ToOwned::to_owned);
    let is_env_secret = kind == MountKind::Secret && flag.options.contains_key("env");
    flag.target = match target {
        Some(target) if !target.is_empty() => target,
        // SSH mounts and `env` secrets need no target path.
        _ if kind == MountKind::Ssh || is_env_secret => return Ok(flag),
        _ if kind == MountKind::Secret && !id.is_empty() => format!("{SECRETS_DIR}/{id}"),
        _ => return Err("--mount: target is required".to_owned()),
    };

    let target = normalize_path(&Path::new("/").join(working_dir).join(&flag.target));
    flag.target = target.to_string_lossy().into_owned();
    Ok(flag)
}

/// A bind mount of a host path.
pub(super) fn bind_mount(path: &Path, target: &str, read_only: bool) -> Mount {
    Mount {
        kind: "bind".to_owned(),
        source: path.to_string_lossy().into_owned(),
        target: target.to_owned(),
        read_only,
        ..Mount::default()
    }
}

impl StageBuild<'_> {
    /// Prepares a command's mounts and acquires its cache directories. Those stay locked and safe from pruning until
    /// the returned guards are dropped.
    pub(super) async fn prepare_run_mounts(
        &self,
        instruction: &Instruction,
        mounts: &Mounts,
    ) -> Result<(Vec<Mount>, Vec<CacheGuard>), Failure> {
        let mut ready = Vec::new();
        let mut caches = Vec::new();

        for flag in &mounts.0 {
            match flag.kind {
                // These are passed separately, in `HostConfig::tmpfs`.
                MountKind::Tmpfs => {}
                MountKind::Ssh if flag.is_set(&["required"]) == Some(true) => {
                    let reason = "--mount: type=ssh: SSH agent forwarding is not supported";
                    return Err(Failure::NoSuchThing(reason.to_owned()));
                }
                MountKind::Ssh => {}
                // This secret is passed only as an environment variable.
                MountKind::Secret if flag.target.is_empty() => {}
                MountKind::Cache => {
                    let cache = self.acquire_cache(instruction, flag).await?;
                    let read_only_by_default = false;
                    ready.push(bind_mount(
                        &cache.path,
                        &flag.target,
                        is_read_only(flag, read_only_by_default),
                    ));
                    caches.push(cache);
                }
                MountKind::Secret => {
                    let path = self.write_secret_file(flag)?;
                    let read_only = true;
                    ready.extend(path.map(|path| bind_mount(&path, &flag.target, read_only)));
                }
                MountKind::Bind => {
                    let path = self.bind_source(instruction, flag).await?;
                    let read_only_by_default = true;
                    ready.push(bind_mount(
                        &path,
                        &flag.target,
                        is_read_only(flag, read_only_by_default),
                    ));
                }
            }
        }

        Ok((ready, caches))
    }

    /// Digests of the bind-mounted files, which are part of the step's cache key.
    pub(super) async fn mounted_digests(
        &self,
        instruction: &Instruction,
        mounts: &Mounts,
    ) -> Result<Vec<String>, Failure> {
        let mut digests = Vec::new();
        for flag in mounts.0.iter().filter(|flag| flag.kind == MountKind::Bind) {
            if let Some(from) = flag.option(&["from"]).filter(|from| !from.is_empty()) {
                digests.push(self.resolve_from(from, instruction).await?.key);
                continue;
            }

            let source = mount_source_path(flag);
            let root = self.source_root(None, instruction).await?;
            let digest = self.builder.engine.actions.run_blocking(move || {
                let found = ResolvedSource::find(&root, &source)?.ok_or_else(|| missing_source_error(&source))?;
                Ok::<_, Failure>(found.open()?.digest()?)
            });
            digests.push(digest.await??);
        }
        Ok(digests)
    }

    /// Secrets passed as environment variables.
    pub(super) fn secret_variables(&self, mounts: &Mounts) -> Result<Vec<String>, Failure> {
        let mut variables = Vec::new();
        for flag in mounts.0.iter().filter(|flag| flag.kind == MountKind::Secret) {
            if let (Some(name), Some(secret)) = (flag.options.get("env"), self.find_secret(flag)?) {
                variables.push(format!("{name}={}", String::from_utf8_lossy(secret)));
            }
        }
        Ok(variables)
    }

    /// Looks up a secret in the request; `None` if it is missing and not `required`.
    fn find_secret(&self, flag: &MountFlag) -> Result<Option<&Vec<u8>>, Failure> {
        let id = secret_id(|names| flag.option(names)).unwrap_or_default();
        let found = self.builder.request.secrets.get(id);
        if found.is_none() && flag.is_set(&["required"]) == Some(true) {
            return Err(Failure::NoSuchThing(format!("secret {id}: not found")));
        }
        Ok(found)
    }

    /// Writes a secret to a temporary file.
    fn write_secret_file(&self, flag: &MountFlag) -> Result<Option<PathBuf>, Failure> {
        let Some(secret) = self.find_secret(flag)? else {
            return Ok(None);
        };
        let path = self.builder.create_temp_dir("secret")?.join("secret");
        fs::write(&path, secret)?;
        chown(
            &path,
            Some(flag.numeric_option("uid").unwrap_or(0)),
            Some(flag.numeric_option("gid").unwrap_or(0)),
        )?;
        fs::set_permissions(&path, fs::Permissions::from_mode(flag.mode(DEFAULT_SECRET_MODE)))?;
        Ok(Some(path))
    }

    /// Returns the host path to bind-mount for the build context, a stage or an image. It is a temporary
    /// copy, so that writes are discarded, unless the build context is mounted read-only.
    async fn bind_source(&self, instruction: &Instruction, flag: &MountFlag) -> Result<PathBuf, Failure> {
        let from = flag.option(&["from"]).filter(|from| !from.is_empty());
        let source = mount_source_path(flag);
        let context = fs::canonicalize(&self.builder.context)?;
        let path = context.join(source.strip_prefix("/").unwrap_or(&source));

        if from.is_none() && is_read_only(flag, true) {
            // Symlinks must not escape the build context.
            let real = fs::canonicalize(&path).ok().filter(|real| real.starts_with(&context));
            return real.ok_or_else(|| missing_source_error(&source));
        }

        let root = self.source_root(from, instruction).await?;
        let temp_dir = self.builder.create_temp_dir("bind")?;
        let copied = self.builder.engine.actions.run_blocking(move || {
            let found = ResolvedSource::find(&root, &source)?.ok_or_else(|| missing_source_error(&source))?;
            let options = ExtractOptions::default();
            let copied = found.open()?.copy(File::open(&temp_dir)?.into(), options);
            copied.map_err(|error| Failure::Image(error.into()))?;
            Ok(if found.is_directory() {
                temp_dir
            } else {
                temp_dir.join(found.name())
            })
        });
        copied.await?
    }
}

/// The mount's `source` path, `/` by default.
pub(super) fn mount_source_path(flag: &MountFlag) -> PathBuf {
    normalize_path(&Path::new("/").join(flag.option(&["source", "src"]).unwrap_or_default()))
}

pub(super) fn missing_source_error(source: &Path) -> Failure {
    Failure::NoSuchThing(format!(
        "--mount: {}: there is no such file or directory",
        source.display()
    ))
}

fn is_read_only(flag: &MountFlag, default: bool) -> bool {
    let writes = flag.is_set(&["rw", "readwrite"]);
    flag.is_set(&["ro", "readonly"])
        .or(writes.map(|writes| !writes))
        .unwrap_or(default)
}
