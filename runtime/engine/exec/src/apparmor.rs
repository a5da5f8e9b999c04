//! The default AppArmor profile for containers. Distributions do not ship it, so the runtime loads it under
//! Docker's name with `apparmor_parser`, which every AppArmor host has.

use std::io::{self, Write as _};
use std::process::{Command, Stdio};

use berth_plan::DEFAULT_APPARMOR_PROFILE;

use crate::error::ExecError;
use crate::host_info::detect_apparmor;

const APPARMOR_PARSER: &str = "apparmor_parser";

/// Defence in depth behind namespaces, capabilities and seccomp: denies mounts, sysctls other than the
/// container's own, access to kernel memory and firmware, and signals or ptrace across the profile boundary
/// except from the host.
const PROFILE: &str = r"
profile docker-default flags=(attach_disconnected, mediate_deleted) {
  network,
  capability,
  file,
  umount,
  unix,

  signal (receive) peer=unconfined,
  signal (send, receive) peer=docker-default,
  ptrace (readby, tracedby) peer=unconfined,
  ptrace (trace, read, tracedby, readby) peer=docker-default,

  deny mount,

  deny /proc/* w,
  deny /proc/{[^1-9],[^1-9][^0-9],[^1-9s][^0-9y][^0-9s],[^1-9][^0-9][^0-9][^0-9/]*}/** w,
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

/// Loads the profile if AppArmor is active and no profile of that name exists.
///
/// # Errors
/// If loading fails; containers then run unconfined.
pub fn load_default_profile() -> Result<(), ExecError> {
    let missing = detect_apparmor().is_some_and(|found| !found.profiles.contains(DEFAULT_APPARMOR_PROFILE));
    if !missing {
        return Ok(());
    }
    load_profile(PROFILE).map_err(ExecError::io(format!(
        "loading the AppArmor profile {DEFAULT_APPARMOR_PROFILE} with {APPARMOR_PARSER}"
    )))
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
