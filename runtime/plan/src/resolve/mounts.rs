//! Mounts of the user: binds, tmpfs, and what an image declares as volumes.

use std::collections::{BTreeMap, BTreeSet};
use std::path::{Component, Path, PathBuf};

use berth_wire::docker::{CreateRequest, ImageConfig, Mount, TmpfsOptions};

use crate::error::PlanError;
use crate::facts::Facts;
use crate::lsm::{self, Relabel};
use crate::spec::{MountSource, UserMount, VolumeMount};
use crate::step::{MountFlags, MountOption, Propagation};

/// Mounts of one container: the stage takes about a thousand steps in all. More are refused.
const MAX_MOUNTS: usize = 256;

/// Files below `/proc` that may be replaced: what lxcfs provides.
const PROC_FILES: [&str; 8] = [
    "cpuinfo",
    "diskstats",
    "loadavg",
    "meminfo",
    "slabinfo",
    "stat",
    "swaps",
    "uptime",
];

/// Places that the system itself is made of: only something of the host can stand there instead.
const SYSTEM: [&str; 3] = ["/dev", "/dev/pts", "/sys"];

/// Where processes are seen.
const PROC: &str = "/proc";

pub(super) fn resolve(
    request: &CreateRequest,
    image: &ImageConfig,
    facts: &Facts,
    inherited: &[UserMount],
) -> Result<Vec<UserMount>, PlanError> {
    let host = &request.host_config;
    let binds = host.binds.iter().flatten().map(|text| bind(text, facts));
    let listed = host.mounts.iter().flatten().map(|asked| mount(asked, facts));
    let tmpfs = host.tmpfs.iter().map(|(path, options)| tmpfs(path, options));
    let mut mounts = Vec::new();
    let mut targets = BTreeSet::new();
    for mount in binds.chain(listed).chain(tmpfs) {
        let mount = mount?;
        if !targets.insert(mount.target.clone()) {
            return Err(PlanError::DuplicateMount(
                mount.target.to_string_lossy().into_owned(),
            ));
        }
        mounts.push(mount);
    }
    // What others have gives way to what the request says, and goes before volumes without a name.
    let mut others: Vec<UserMount> = Vec::new();
    for mount in inherited.iter().filter(|mount| !targets.contains(&mount.target)) {
        others.retain(|other| other.target != mount.target);
        others.push(mount.clone());
    }
    targets.extend(others.iter().map(|mount| mount.target.clone()));
    mounts.extend(others);
    // Clients name the targets of binds here too.
    for text in request.config.volumes.keys().chain(image.volumes.keys()) {
        let path = target(text)?;
        if targets.insert(path.clone()) {
            mounts.push(anonymous(path));
        }
    }
    if mounts.len() > MAX_MOUNTS {
        return Err(PlanError::Limit("too many mounts: the limit is 256"));
    }
    Ok(mounts)
}

/// A volume that nobody has named.
fn anonymous(target: PathBuf) -> UserMount {
    UserMount {
        target,
        flags: flags(false),
        source: MountSource::Volume(VolumeMount {
            name: String::new(),
            anonymous: true,
            copy: true,
            labels: BTreeMap::new(),
            options: BTreeMap::new(),
        }),
        relabel: None,
    }
}

/// An absolute path without `.`, `..` and repeated slashes.
pub(super) fn clean(text: &str) -> Option<PathBuf> {
    let path = Path::new(text);
    if !path.is_absolute() || text.contains('\0') {
        return None;
    }
    let mut clean = PathBuf::from("/");
    for component in path.components() {
        match component {
            Component::Normal(name) => clean.push(name),
            Component::ParentDir => drop(clean.pop()),
            Component::RootDir | Component::CurDir | Component::Prefix(_) => {}
        }
    }
    Some(clean)
}

/// The place of a mount, if something may be mounted there.
fn target(text: &str) -> Result<PathBuf, PlanError> {
    target_of(text, None)
}

/// The same for a path of the host. The host's own devices, `/sys` and `/proc` may take the place of the container's.
fn target_of(text: &str, of_host: Option<&Path>) -> Result<PathBuf, PlanError> {
    let refuse = |reason| PlanError::MountTarget {
        target: text.to_owned(),
        reason,
    };
    let path = clean(text).ok_or_else(|| PlanError::MountPath(text.to_owned()))?;
    if path == Path::new("/") {
        return Err(PlanError::MountRoot);
    }
    if of_host.is_none() && SYSTEM.iter().any(|system| path == Path::new(system)) {
        return Err(refuse("the system itself is made of it"));
    }
    if path == Path::new(PROC) && of_host == Some(Path::new(PROC)) {
        return Ok(path);
    }
    let of_proc = path.strip_prefix(PROC).ok();
    if of_proc.is_some_and(|rest| !PROC_FILES.iter().any(|file| rest == Path::new(file))) {
        return Err(refuse("nothing can be mounted on /proc or below it"));
    }
    Ok(path)
}

/// What is wrong with a mount, with the type of the mount.
fn mount_of(kind: &str, reason: PlanError) -> PlanError {
    PlanError::MountOf {
        kind: kind.to_owned(),
        reason: Box::new(reason),
    }
}

/// What is wrong with a bind, with its text.
fn bind_of(text: &str, kind: &str, reason: PlanError) -> PlanError {
    PlanError::Bind {
        text: text.to_owned(),
        reason: Box::new(mount_of(kind, reason)),
    }
}

/// `source:target[:options]`
fn bind(text: &str, facts: &Facts) -> Result<UserMount, PlanError> {
    let parts: Vec<&str> = text.split(':').collect();
    let (source, place, options) = match parts.as_slice() {
        [source, place] => (source, place, ""),
        [source, place, options] => (source, place, *options),
        [path] if path.starts_with('/') => {
            let place = target(path).map_err(|reason| bind_of(text, "volume", reason))?;
            return Ok(anonymous(place));
        }
        _ => return Err(PlanError::Volume(text.to_owned())),
    };
    if source.is_empty() || place.is_empty() {
        return Err(PlanError::Volume(text.to_owned()));
    }
    let host_path = clean(source);
    let options = mode(options, host_path.as_deref(), facts)?;
    let kind = if host_path.is_some() { "bind" } else { "volume" };
    let target = target_of(place, host_path.as_deref()).map_err(|reason| bind_of(text, kind, reason))?;
    let relabels = |path: &PathBuf| options.relabel.is_some() && !lsm::may_be_relabelled(path);
    if let Some(path) = host_path.as_ref().filter(|path| relabels(path)) {
        return Err(PlanError::Relabel(path.display().to_string()));
    }
    let source = match host_path {
        Some(path) => MountSource::Host {
            path,
            recursive: true,
            propagation: options.propagation,
            make: true,
            read_only_below: true,
        },
        None => MountSource::Volume(VolumeMount {
            name: volume_name(source)?,
            anonymous: false,
            copy: options.copy,
            labels: BTreeMap::new(),
            options: BTreeMap::new(),
        }),
    };
    Ok(UserMount {
        target,
        flags: flags(options.read_only),
        source,
        relabel: options.relabel,
    })
}

/// What stands behind the second colon of a bind.
struct Mode {
    read_only: bool,
    copy: bool,
    propagation: Propagation,
    relabel: Option<Relabel>,
}

/// How mounts travel that nobody has said anything about. What holds the engine's own mounts, or is among them, follows the host: a
/// container that kept its copies would keep the layers of others from being unmounted.
fn usual_propagation(path: &Path, facts: &Facts) -> Propagation {
    let data = &facts.data_dir;
    let is_near = data.is_absolute() && (data.starts_with(path) || path.starts_with(data));
    if is_near {
        Propagation::Slave
    } else {
        Propagation::Private
    }
}

/// Each kind of option at most once. Without a path of the host it is about a volume.
fn mode(text: &str, host_path: Option<&Path>, facts: &Facts) -> Result<Mode, PlanError> {
    let volume = host_path.is_none();
    let mut mode = Mode {
        read_only: false,
        copy: true,
        propagation: host_path.map_or(Propagation::Private, |path| usual_propagation(path, facts)),
        relabel: None,
    };
    let (mut access, mut label, mut copies, mut travels, mut consistency) = (0, 0, 0, 0, 0);
    for option in text.split(',').filter(|option| !option.is_empty()) {
        let count = match option {
            "ro" | "rw" => {
                mode.read_only = option == "ro";
                &mut access
            }
            // Labels of SELinux: nothing to do when it is off.
            "z" | "Z" => {
                let how = if option == "z" {
                    Relabel::Shared
                } else {
                    Relabel::Private
                };
                mode.relabel = facts.selinux.is_some().then_some(how);
                &mut label
            }
            "nocopy" if volume => {
                mode.copy = false;
                &mut copies
            }
            "consistent" | "cached" | "delegated" => &mut consistency,
            _ => match propagation(option) {
                Some(kind) if !volume || kind == Propagation::Private => {
                    mode.propagation = kind;
                    &mut travels
                }
                _ => return Err(PlanError::VolumeMode(text.to_owned())),
            },
        };
        *count += 1;
        if *count > 1 {
            return Err(PlanError::VolumeMode(text.to_owned()));
        }
    }
    Ok(mode)
}

fn propagation(word: &str) -> Option<Propagation> {
    match word {
        "private" | "rprivate" => Some(Propagation::Private),
        "slave" | "rslave" => Some(Propagation::Slave),
        "shared" | "rshared" => Some(Propagation::Shared),
        _ => None,
    }
}

/// A name that a volume can have.
///
/// # Errors
/// Why it cannot be one.
pub fn volume_name(text: &str) -> Result<String, PlanError> {
    /// The kernel's limit for the name of a directory.
    const LONGEST: usize = 255;
    let plain = |byte: u8| byte.is_ascii_alphanumeric() || b"_.-".contains(&byte);
    let first = text
        .bytes()
        .next()
        .is_some_and(|byte| byte.is_ascii_alphanumeric());
    if !first || !text.bytes().all(plain) || text.len() > LONGEST {
        return Err(PlanError::VolumeName(text.to_owned()));
    }
    if text.len() < 2 {
        return Err(PlanError::VolumeNameShort(text.to_owned()));
    }
    Ok(text.to_owned())
}

/// An entry of `Mounts`.
fn mount(mount: &Mount, facts: &Facts) -> Result<UserMount, PlanError> {
    let wrong = |reason| PlanError::MountConfig {
        kind: mount.kind.clone(),
        reason,
    };
    if mount.target.is_empty() {
        return Err(wrong("field Target must not be empty"));
    }
    let of_host = (mount.kind == "bind").then(|| clean(&mount.source)).flatten();
    let place =
        target_of(&mount.target, of_host.as_deref()).map_err(|reason| mount_of(&mount.kind, reason))?;
    if !["", "default", "consistent", "cached", "delegated"].contains(&mount.consistency.as_str()) {
        return Err(PlanError::UnsupportedValue {
            option: "Mounts.Consistency",
            value: mount.consistency.clone(),
        });
    }
    let foreign = [
        (
            mount.kind != "bind" && mount.bind_options.is_some(),
            "field BindOptions must not be specified",
        ),
        (
            mount.kind != "volume" && mount.volume_options.is_some(),
            "field VolumeOptions must not be specified",
        ),
        (
            mount.kind != "tmpfs" && mount.tmpfs_options.is_some(),
            "field TmpfsOptions must not be specified",
        ),
    ];
    if let Some((_, reason)) = foreign.into_iter().find(|(there, _)| *there) {
        return Err(wrong(reason));
    }
    let mut flags = flags(mount.read_only);
    let source = match mount.kind.as_str() {
        "bind" if mount.source.is_empty() => return Err(wrong("field Source must not be empty")),
        "bind" => host_source(mount, facts)?,
        "volume" => volume_source(mount)?,
        "tmpfs" => {
            if !mount.source.is_empty() {
                return Err(wrong("field Source must not be specified"));
            }
            flags = MountFlags {
                read_only: mount.read_only,
                ..crate::mounts::system_mount()
            };
            let options = tmpfs_options(&mount.tmpfs_options.clone().unwrap_or_default())?;
            MountSource::Tmpfs { options }
        }
        _ => return Err(wrong("mount type unknown")),
    };
    Ok(UserMount {
        target: place,
        flags,
        source,
        relabel: None,
    })
}

fn host_source(mount: &Mount, facts: &Facts) -> Result<MountSource, PlanError> {
    let options = mount.bind_options.clone().unwrap_or_default();
    let path = clean(&mount.source)
        .ok_or_else(|| mount_of(&mount.kind, PlanError::MountPath(mount.source.clone())))?;
    let travels = match options.propagation.as_str() {
        "" => usual_propagation(&path, facts),
        word => {
            propagation(word).ok_or_else(|| mount_of(&mount.kind, PlanError::Propagation(word.to_owned())))?
        }
    };
    if options.read_only_force_recursive && (!mount.read_only || options.non_recursive) {
        return Err(PlanError::MountConfig {
            kind: mount.kind.clone(),
            reason: "ReadOnlyForceRecursive needs a recursive read-only mount",
        });
    }
    Ok(MountSource::Host {
        path,
        recursive: !options.non_recursive,
        propagation: travels,
        make: options.create_mountpoint,
        read_only_below: !options.read_only_non_recursive,
    })
}

fn volume_source(mount: &Mount) -> Result<MountSource, PlanError> {
    let options = mount.volume_options.clone().unwrap_or_default();
    let driver = options.driver_config.unwrap_or_default();
    if !["", "local"].contains(&driver.name.as_str()) {
        return Err(PlanError::UnsupportedValue {
            option: "DriverConfig.Name",
            value: driver.name,
        });
    }
    // A link in the volume could lead it anywhere.
    if !options.subpath.is_empty() {
        return Err(PlanError::Unsupported(
            "a part of a volume (VolumeOptions.Subpath)",
        ));
    }
    Ok(MountSource::Volume(VolumeMount {
        name: match mount.source.as_str() {
            "" => String::new(),
            name => volume_name(name)?,
        },
        anonymous: mount.source.is_empty(),
        copy: !options.no_copy,
        labels: options.labels,
        options: driver.options,
    }))
}

fn tmpfs_options(asked: &TmpfsOptions) -> Result<Vec<MountOption>, PlanError> {
    let mut options = Vec::new();
    if asked.size_bytes < 0 {
        return Err(PlanError::Limit("the size of a tmpfs can not be negative"));
    }
    if asked.size_bytes > 0 {
        options.push(MountOption::new("size", asked.size_bytes.to_string()));
    }
    if asked.mode > 0 {
        options.push(MountOption::new("mode", format!("{:o}", asked.mode & 0o7777)));
    }
    Ok(options)
}

/// An entry of `Tmpfs`: options as `mount -o` takes them.
fn tmpfs(path: &str, text: &str) -> Result<UserMount, PlanError> {
    let mut flags = crate::mounts::system_mount();
    let mut options = Vec::new();
    for option in text.split(',').filter(|option| !option.is_empty()) {
        match option {
            "rw" => flags.read_only = false,
            "ro" => flags.read_only = true,
            "suid" => flags.nosuid = false,
            "nosuid" => flags.nosuid = true,
            "dev" => flags.nodev = false,
            "nodev" => flags.nodev = true,
            "exec" => flags.noexec = false,
            "noexec" => flags.noexec = true,
            "strictatime" => flags.strictatime = true,
            "relatime" | "defaults" => flags.strictatime = false,
            _ => options.push(tmpfs_option(option).ok_or_else(|| PlanError::TmpfsOption(option.to_owned()))?),
        }
    }
    Ok(UserMount {
        target: target(path)?,
        flags,
        source: MountSource::Tmpfs { options },
        relabel: None,
    })
}

fn tmpfs_option(option: &str) -> Option<MountOption> {
    let (key, value) = option.split_once('=')?;
    let digits = |text: &str| !text.is_empty() && text.bytes().all(|byte| byte.is_ascii_digit());
    let right = match key {
        "size" | "nr_blocks" | "nr_inodes" => {
            let suffixes: &[char] = if key == "size" {
                &['k', 'K', 'm', 'M', 'g', 'G', '%']
            } else {
                &['k', 'K', 'm', 'M', 'g', 'G']
            };
            digits(value.strip_suffix(suffixes).unwrap_or(value))
        }
        "mode" => value.len() <= 5 && digits(value) && !value.contains(['8', '9']),
        "uid" | "gid" => digits(value) && value.parse::<u32>().is_ok_and(|id| id != u32::MAX),
        _ => false,
    };
    right.then(|| MountOption::new(key, value))
}

fn flags(read_only: bool) -> MountFlags {
    MountFlags {
        read_only,
        ..MountFlags::default()
    }
}
