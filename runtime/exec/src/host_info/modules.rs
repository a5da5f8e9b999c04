//! Which security modules the kernel runs, and what they have for containers.

use std::collections::BTreeSet;
use std::fs;
use std::path::{Path, PathBuf};

use berth_plan::{AppArmor, Selinux, SelinuxContext};

/// Where the kernel lists its security modules, if that is mounted.
const ACTIVE_LSM_PATH: &str = "/sys/kernel/security/lsm";

/// `Y` where AppArmor is enabled.
const APPARMOR_ENABLED_PATH: &str = "/sys/module/apparmor/parameters/enabled";

/// The profiles that are loaded, a line for each.
const APPARMOR_PROFILES_PATH: &str = "/sys/kernel/security/apparmor/profiles";

/// SELinux's own file system; without it nobody can ask for its policy, and it counts as off.
const SELINUXFS_PATH: &str = "/sys/fs/selinux";

/// What distributions install for containers, and before that was one.
const CONTEXTS_PATH: &str = "/usr/share/containers/selinux/contexts";
const LEGACY_CONTEXTS_PATH: &str = "contexts/lxc_contexts";

/// The policy in use, by name.
const SELINUX_CONFIG_PATH: &str = "/etc/selinux/config";

/// Where policies are.
const SELINUX_POLICY_DIR: &str = "/etc/selinux";

/// What containers have where no file says otherwise and the policy knows it.
const DEFAULT_PROCESS_CONTEXT: &str = "system_u:system_r:container_t:s0";
const DEFAULT_FILE_CONTEXT: &str = "system_u:object_r:container_file_t:s0";

/// The longest of these files that is read, in bytes.
const MAX_FILE_BYTES: u64 = 4 * 1024 * 1024;

fn read(path: &Path) -> Option<String> {
    use std::io::Read;
    let mut text = String::new();
    let file = fs::File::open(path).ok()?;
    file.take(MAX_FILE_BYTES).read_to_string(&mut text).ok()?;
    Some(text)
}

/// Whether a module is among those that are active; where that is not told, what else speaks for it decides.
fn is_active(active: Option<&str>, name: &str, fallback: bool) -> bool {
    match active {
        Some(list) if !list.trim().is_empty() => list.trim().split(',').any(|module| module == name),
        _ => fallback,
    }
}

/// AppArmor, with the profiles that are loaded now.
#[must_use]
pub fn apparmor() -> Option<AppArmor> {
    let enabled = read(Path::new(APPARMOR_ENABLED_PATH)).is_some_and(|text| text.trim() == "Y");
    let active = read(Path::new(ACTIVE_LSM_PATH));
    (enabled && is_active(active.as_deref(), "apparmor", true)).then(|| AppArmor {
        profiles: profiles(&read(Path::new(APPARMOR_PROFILES_PATH)).unwrap_or_default()),
    })
}

/// Lines such as `docker-default (enforce)`.
fn profiles(text: &str) -> BTreeSet<String> {
    let name = |line: &str| Some(line.rsplit_once(" (")?.0.to_owned());
    text.lines().filter_map(name).collect()
}

/// SELinux, with the contexts that its policy has for containers.
pub(super) fn selinux() -> Option<Selinux> {
    let root = Path::new(SELINUXFS_PATH);
    let active = read(Path::new(ACTIVE_LSM_PATH));
    let mounted = root.join("enforce").exists();
    if !mounted || !is_active(active.as_deref(), "selinux", mounted) {
        return None;
    }
    // The kernel refuses what is no context of its policy.
    let is_valid = |context: &SelinuxContext| fs::write(root.join("context"), context.to_string()).is_ok();
    Some(contexts(contexts_file().as_deref(), &is_valid))
}

fn contexts_file() -> Option<String> {
    let old = || {
        let config = read(Path::new(SELINUX_CONFIG_PATH))?;
        let policy = parse_key_values(&config)
            .find(|(key, _)| *key == "SELINUXTYPE")?
            .1
            .to_owned();
        let path: PathBuf = Path::new(SELINUX_POLICY_DIR)
            .join(policy)
            .join(LEGACY_CONTEXTS_PATH);
        read(&path)
    };
    read(Path::new(CONTEXTS_PATH)).or_else(old)
}

/// `key = "value"`, a line for each; `#` and `;` begin comments.
fn parse_key_values(text: &str) -> impl Iterator<Item = (&str, &str)> {
    let lines = text.lines().map(str::trim);
    lines
        .filter(|line| !line.starts_with(['#', ';']))
        .filter_map(|line| line.split_once('='))
        .map(|(key, value)| (key.trim(), value.trim().trim_matches('"')))
}

/// What the file says, or the usual ones; what the policy does not know is left out.
fn contexts(file: Option<&str>, is_valid: &dyn Fn(&SelinuxContext) -> bool) -> Selinux {
    let lookup = |key: &str| parse_key_values(file.unwrap_or_default()).find(|(name, _)| *name == key);
    let context_for = |key: &str, default: &str| {
        let text = lookup(key).map_or(default, |(_, value)| value);
        SelinuxContext::parse(text).filter(|context| is_valid(context))
    };
    Selinux {
        process: context_for("process", DEFAULT_PROCESS_CONTEXT),
        file: context_for("file", DEFAULT_FILE_CONTEXT),
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn detects_active_security_modules() {
        let list = "lockdown,capability,apparmor\n";
        assert!(is_active(Some(list), "apparmor", false) && !is_active(Some(list), "selinux", true));
        assert!(is_active(None, "selinux", true) && !is_active(Some(""), "selinux", false));
    }

    #[test]
    fn profile_names_exclude_mode() {
        let text = "docker-default (enforce)\n/usr/bin/man (complain)\nown profile (unconfined)\nbroken\n";
        let names: Vec<_> = profiles(text).into_iter().collect();
        assert_eq!(names, ["/usr/bin/man", "docker-default", "own profile"]);
    }

    #[test]
    fn contexts_come_from_file_or_defaults() {
        let text = "# comment\n;process = \"no\"\nprocess = \"u:r:t:s0\"\nfile= u:o:f:s0 \nro_file=\"x\"\n";
        let shown = |found: Selinux| {
            let text = |context: Option<SelinuxContext>| context.map(|context| context.to_string());
            (text(found.process), text(found.file))
        };
        let own = |text: &str| Some(text.to_owned());
        let all = |_: &SelinuxContext| true;
        assert_eq!(
            shown(contexts(Some(text), &all)),
            (own("u:r:t:s0"), own("u:o:f:s0"))
        );
        assert_eq!(
            shown(contexts(None, &all)),
            (own(DEFAULT_PROCESS_CONTEXT), own(DEFAULT_FILE_CONTEXT))
        );
        let none = |_: &SelinuxContext| false;
        assert_eq!(shown(contexts(Some(text), &none)), (None, None));
        assert_eq!(
            shown(contexts(Some("process=junk"), &all)),
            (None, own(DEFAULT_FILE_CONTEXT))
        );
    }

    #[test]
    fn detection_on_this_host_does_not_panic() {
        // Whatever it has: nothing here may fail.
        let (_, _) = (apparmor(), selinux());
    }
}
