//! The processor that packages are built for: this machine's, or arm64 from another one.

use std::env;
use std::path::Path;
use std::process::Command;

use crate::package::capture_stdout;

/// The flag that selects [`Architecture::CrossArm64`].
const ARM64_FLAG: &str = "--arm64";

/// Where Debian's `libc6-arm64-cross` has its files.
pub(crate) const ARM64_SYSROOT: &str = "/usr/aarch64-linux-gnu";

#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(crate) enum Architecture {
    Native,
    CrossArm64,
}

impl Architecture {
    /// Returns the architecture that a command's arguments select, and the other arguments.
    pub(crate) fn from_arguments(arguments: &[String]) -> (Self, Vec<&str>) {
        let all = arguments.iter().map(String::as_str);
        let (flags, others): (Vec<&str>, Vec<&str>) = all.partition(|argument| *argument == ARM64_FLAG);
        if flags.is_empty() || env::consts::ARCH == "aarch64" {
            return (Self::Native, others);
        }
        (Self::CrossArm64, others)
    }

    /// The name that `uname` and Rust use, such as `x86_64`.
    pub(crate) fn kernel_name(self) -> &'static str {
        match self {
            Self::Native => env::consts::ARCH,
            Self::CrossArm64 => "aarch64",
        }
    }

    /// The name that Debian and images use, such as `amd64`.
    pub(crate) fn debian_name(self) -> anyhow::Result<String> {
        match self {
            Self::Native => Ok(capture_stdout(Command::new("dpkg").arg("--print-architecture"))?
                .trim()
                .to_owned()),
            Self::CrossArm64 => Ok("arm64".to_owned()),
        }
    }

    /// The command that runs a program of this architecture on this machine.
    pub(crate) fn command(self, program: &Path) -> Command {
        match self {
            Self::Native => Command::new(program),
            Self::CrossArm64 => {
                let mut emulator = Command::new("qemu-aarch64");
                emulator.args(["-L", ARM64_SYSROOT]).arg(program);
                emulator
            }
        }
    }
}
