//! The default AppArmor profile for containers. Distributions do not ship it, so the runtime loads it under
//! Docker's name with `apparmor_parser`, which every AppArmor host has.

use std::io::{self, Write as _};
use std::path::Path;
use std::process::{Command, Stdio};

use berth_plan::{AppArmor, DEFAULT_APPARMOR_PROFILE};

use crate::error::ExecError;
use crate::host_info::detect_apparmor;

const APPARMOR_PARSER: &str = "apparmor_parser";

/// Where the profiles of the distribution and the administrator are.
const POLICY_DIR: &str = "/etc/apparmor.d";

/// The usual names there of a `docker-default` that is not Berth's to replace.
const OWN_PROFILE_FILES: [&str; 2] = ["docker", "docker-default"];

/// Fixes the meaning of the rules, which differs between the parser's versions. Version 2 has no such file.
const ABI: &str = "abi/3.0";

/// Defence in depth behind namespaces, capabilities and seccomp: denies mounts, sysctls other than the
/// container's own, access to kernel memory and firmware, and signals or ptrace across the profile boundary
/// except from the host. It also denies the socket families that seccomp cannot see in i386's `socketcall`.
///
/// The containers of a dockerd on this host share the profile, so it admits the signals of their runtimes.
const PROFILE: &str = r"
profile docker-default flags=(attach_disconnected, mediate_deleted) {
  network,
  deny network alg,
  deny network vsock,
  deny network appletalk,
  deny network atmsvc,
  deny network ax25,
  deny network caif,
  deny network econet,
  deny network ipx,
  deny network irda,
  deny network isdn,
  deny network netrom,
  deny network rose,
  deny network wanpipe,

  capability,
  file,
  umount,
  unix,

  signal (receive) peer=unconfined,
  signal (receive) peer={runc,crun,**dockerd},
  signal (send, receive) peer=docker-default,
  signal (send, receive) peer=docker-default//&unconfined,
  ptrace (readby, tracedby) peer=unconfined,
  ptrace (trace, read, tracedby, readby) peer=docker-default,
  ptrace (trace, read, tracedby, readby) peer=docker-default//&unconfined,

  deny mount,

  deny /proc/* w,
  deny /proc/{[^1-9/],[^1-9/][^0-9/],[^1-9s/][^0-9y/][^0-9s/],[^1-9/][^0-9/][^0-9/][^0-9/]*}/** w,
  deny /proc/sys/[^k]** w,
  deny /proc/sys/kernel/{?,??,[^s][^h][^m]**} w,
  deny /proc/sysrq-trigger rwklx,
  deny /proc/kcore rwklx,

  deny /sys/[^f]*/** wklx,
  deny /sys/f[^s]*/** wklx,
  deny /sys/fs/[^c]*/** wklx,
  deny /sys/fs/c[^g]*/** wklx,
  deny /sys/fs/cg[^r]*/** wklx,
  deny /sys/firmware/** rwklx,
  deny /sys/devices/virtual/powercap/** rwklx,
  deny /sys/kernel/security/** rwklx,
}
";

/// Loads the profile if AppArmor is active. As with dockerd, that replaces an earlier one, also in running containers.
///
/// # Errors
/// If loading fails; containers then run unconfined, or with the earlier profile.
pub fn load_default_profile() -> Result<(), ExecError> {
    let profile = detect_apparmor().and_then(|host| profile_to_load(&host, Path::new(POLICY_DIR)));
    let Some(profile) = profile else {
        return Ok(());
    };
    load_profile(&profile).map_err(ExecError::io(format!(
        "loading the AppArmor profile {DEFAULT_APPARMOR_PROFILE} with {APPARMOR_PARSER}"
    )))
}

/// The profile's text for this host; `None` if the host has loaded one from its own file.
fn profile_to_load(host: &AppArmor, policy_dir: &Path) -> Option<String> {
    let has_file = |name: &str| policy_dir.join(name).exists();
    if host.profiles.contains(DEFAULT_APPARMOR_PROFILE) && OWN_PROFILE_FILES.into_iter().any(has_file) {
        return None;
    }

    let abi = has_file(ABI).then(|| format!("abi <{ABI}>,"));
    Some(abi.unwrap_or_default() + PROFILE)
}

fn load_profile(profile: &str) -> io::Result<()> {
    let mut parser = Command::new(APPARMOR_PARSER)
        .args(["--replace", "--skip-cache"])
        .stdin(Stdio::piped())
        .stdout(Stdio::null())
        .stderr(Stdio::piped())
        .spawn()?;
    if let Some(mut input) = parser.stdin.take() {
        input.write_all(profile.as_bytes())?;
    }
    let output = parser.wait_with_output()?;
    if !output.status.success() {
        return Err(io::Error::other(
            String::from_utf8_lossy(&output.stderr).trim().to_owned(),
        ));
    }
    Ok(())
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn loaded_profile_is_replaced_unless_the_host_has_its_own() {
        for (loaded, file, expected_start) in [
            ("other", "other", Some("\nprofile docker-default")),
            (
                "docker-default",
                "abi/3.0",
                Some("abi <abi/3.0>,\nprofile docker-default"),
            ),
            ("docker-default", "docker", None),
            ("other", "docker", Some("\nprofile docker-default")),
        ] {
            let policy_dir = tempfile::tempdir().unwrap();
            std::fs::create_dir(policy_dir.path().join("abi")).unwrap();
            std::fs::write(policy_dir.path().join(file), "").unwrap();
            let host = AppArmor {
                profiles: [loaded.to_owned()].into(),
            };

            let profile = profile_to_load(&host, policy_dir.path());
            let start = profile.as_deref().and_then(|text| text.split(" flags").next());
            assert_eq!(start, expected_start, "{loaded} with {file}");
        }
    }
}
