//! How much memory this process may use.

use rustix::process::{Resource, getrlimit};
use std::fs::read_to_string;
use std::path::Path;

/// The minimum of physical memory, the process's rlimits, and the limits of its cgroup and ancestor cgroups.
pub(crate) fn memory_limit() -> u64 {
    let system = rustix::system::sysinfo();
    let machine = (system.totalram as u64).saturating_mul(system.mem_unit.into());
    let own = read_to_string("/proc/self/cgroup").unwrap_or_default();
    let limits = [Resource::Data, Resource::As].map(|resource| getrlimit(resource).current);
    limits
        .into_iter()
        .flatten()
        .chain(cgroup_limit(Path::new("/sys/fs/cgroup"), &own))
        .fold(machine, u64::min)
}

/// The lowest memory limit of the process's cgroup and its ancestors. `own` is the content of
/// `/proc/self/cgroup`. Inside a container, the paths it lists may not exist, because the process's own
/// cgroup is mounted as the root.
pub(super) fn cgroup_limit(mounts: &Path, own: &str) -> Option<u64> {
    let of_hierarchy = |line: &str| {
        let (controllers, path) = line.split_once(':')?.1.split_once(':')?;
        let files: &[&str] = match controllers {
            "" => &["memory.max", "memory.high"],
            _ if controllers.split(',').any(|name| name == "memory") => &["memory.limit_in_bytes"],
            _ => return None,
        };
        let groups = Path::new(path.trim_start_matches('/')).ancestors();
        let paths = groups.flat_map(|group| {
            files
                .iter()
                .map(move |file| mounts.join(controllers).join(group).join(file))
        });
        paths
            .filter_map(|path| read_to_string(path).ok()?.trim().parse::<u64>().ok())
            .min()
    };
    own.lines().filter_map(of_hierarchy).min()
}
