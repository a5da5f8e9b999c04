//! Detects the active Linux security modules (AppArmor, SELinux) and their container profiles and contexts.

use std::collections::BTreeSet;
use std::fs;
use std::path::{Path, PathBuf};

use berth_plan::{AppArmor, Selinux, SelinuxContext};

/// Lists the active security modules, if securityfs is mounted.
const ACTIVE_LSM_PATH: &str = "/sys/kernel/security/lsm";

/// Contains `Y` if AppArmor is enabled.
const APPARMOR_ENABLED_PATH: &str = "/sys/module/apparmor/parameters/enabled";

/// Lists the loaded AppArmor profiles, one per line.
const APPARMOR_PROFILES_PATH: &str = "/sys/kernel/security/apparmor/profiles";

/// The selinuxfs mount. Without it the policy cannot be queried, and SELinux is treated as disabled.
const SELINUXFS_PATH: &str = "/sys/fs/selinux";

/// The SELinux container contexts file that distributions install, and its legacy location.
const CONTEXTS_PATH: &str = "/usr/share/containers/selinux/contexts";
const LEGACY_CONTEXTS_PATH: &str = "contexts/lxc_contexts";

/// The file that names the active SELinux policy.
const SELINUX_CONFIG_PATH: &str = "/etc/selinux/config";

const SELINUX_POLICY_DIR: &str = "/etc/selinux";

/// Default container contexts, used if no contexts file overrides them and the policy accepts them.
const DEFAULT_PROCESS_CONTEXT: &str = "system_u:system_r:container_t:s0";
const DEFAULT_FILE_CONTEXT: &str = "system_u:object_r:container_file_t:s0";

/// Maximum bytes read from an AppArmor or SELinux status or configuration file.
const MAX_FILE_BYTES: u64 = 4 * 1024 * 1024;

fn read_small_file(path: &Path) -> Option<String> {
    use std::io::Read;
    let mut text = String::new();
    let file = fs::File::open(path).ok()?;
    file.take(MAX_FILE_BYTES).read_to_string(&mut text).ok()?;
    Some(text)
}

/// Whether a security module is in the active list. Returns `fallback` if the list is missing or empty.
fn is_lsm_active(active: Option<&str>, name: &str, fallback: bool) -> bool {
    match active {
        Some(list) if !list.trim().is_empty() => list.trim().split(',').any(|module| module == name),
        _ => fallback,
    }
}

/// Returns the loaded AppArmor profiles, or `None` if AppArmor is disabled.
#[must_use]
pub fn detect_apparmor() -> Option<AppArmor> {
    let enabled = read_small_file(Path::new(APPARMOR_ENABLED_PATH)).is_some_and(|text| text.trim() == "Y");
    let active = read_small_file(Path::new(ACTIVE_LSM_PATH));
    (enabled && is_lsm_active(active.as_deref(), "apparmor", true)).then(|| AppArmor {
        profiles: parse_profile_names(&read_small_file(Path::new(APPARMOR_PROFILES_PATH)).unwrap_or_default()),
    })
}

/// Parses profile names from lines such as `docker-default (enforce)`.
fn parse_profile_names(text: &str) -> BTreeSet<String> {
    let name = |line: &str| Some(line.rsplit_once(" (")?.0.to_owned());
    text.lines().filter_map(name).collect()
}

/// Returns the SELinux policy's container contexts, or `None` if SELinux is disabled.
pub(super) fn detect_selinux() -> Option<Selinux> {
    let root = Path::new(SELINUXFS_PATH);
    let active = read_small_file(Path::new(ACTIVE_LSM_PATH));
    let mounted = root.join("enforce").exists();
    if !mounted || !is_lsm_active(active.as_deref(), "selinux", mounted) {
        return None;
    }
    // The write fails if the context is not valid in the loaded policy.
    let is_valid = |context: &SelinuxContext| fs::write(root.join("context"), context.to_string()).is_ok();
    Some(resolve_selinux_contexts(contexts_file().as_deref(), &is_valid))
}

fn contexts_file() -> Option<String> {
    let old = || {
        let config = read_small_file(Path::new(SELINUX_CONFIG_PATH))?;
        let policy = parse_key_values(&config)
            .find(|(key, _)| *key == "SELINUXTYPE")?
            .1
            .to_owned();
        let path: PathBuf = Path::new(SELINUX_POLICY_DIR).join(policy).join(LEGACY_CONTEXTS_PATH);
        read_small_file(&path)
    };
    read_small_file(Path::new(CONTEXTS_PATH)).or_else(old)
}

/// Parses `key = "value"` lines; `#` and `;` start comments.
fn parse_key_values(text: &str) -> impl Iterator<Item = (&str, &str)> {
    let lines = text.lines().map(str::trim);
    lines
        .filter(|line| !line.starts_with(['#', ';']))
        .filter_map(|line| line.split_once('='))
        .map(|(key, value)| (key.trim(), value.trim().trim_matches('"')))
}

/// Reads the SELinux container contexts from `file`, falling back to the defaults. Contexts that the policy
/// rejects are omitted.
fn resolve_selinux_contexts(file: Option<&str>, is_valid: &dyn Fn(&SelinuxContext) -> bool) -> Selinux {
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
        assert!(is_lsm_active(Some(list), "apparmor", false) && !is_lsm_active(Some(list), "selinux", true));
        assert!(is_lsm_active(None, "selinux", true) && !is_lsm_active(Some(""), "selinux", false));
    }

    #[test]
    fn profile_names_exclude_mode() {
        let text = "docker-default (enforce)\n/usr/bin/man (complain)\nown profile (unconfined)\nbroken\n";
        let names: Vec<_> = parse_profile_names(text).into_iter().collect();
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
            shown(resolve_selinux_contexts(Some(text), &all)),
            (own("u:r:t:s0"), own("u:o:f:s0"))
        );
        assert_eq!(
            shown(resolve_selinux_contexts(None, &all)),
            (own(DEFAULT_PROCESS_CONTEXT), own(DEFAULT_FILE_CONTEXT))
        );
        let none = |_: &SelinuxContext| false;
        assert_eq!(shown(resolve_selinux_contexts(Some(text), &none)), (None, None));
        assert_eq!(
            shown(resolve_selinux_contexts(Some("process=junk"), &all)),
            (None, own(DEFAULT_FILE_CONTEXT))
        );
    }

    #[test]
    fn detection_on_this_host_does_not_panic() {
        // Detection must not panic, whichever security modules the host has.
        let (_, _) = (detect_apparmor(), detect_selinux());
    }
}
