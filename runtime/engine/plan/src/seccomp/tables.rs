//! Syscall number tables.

use std::collections::BTreeMap;
use std::sync::LazyLock;

use berth_wire::maps::CollectMap as _;

use crate::host_features::Architecture;

/// The syscall table of one ABI.
#[derive(Debug)]
pub(crate) struct SyscallTable {
    /// The kernel's `AUDIT_ARCH_*`.
    pub(crate) audit: u32,
    /// libseccomp architecture names: that of the host's native ABI and, if different, that of this table's ABI.
    pub(crate) names: &'static [&'static str],
    /// The architecture names that select profile rules for this ABI: its own and the native one.
    pub(crate) profile_arches: &'static [&'static str],
    /// Syscall numbers by name.
    pub(crate) numbers: BTreeMap<&'static str, u32>,
}

static X86_64: LazyLock<[SyscallTable; 2]> = LazyLock::new(|| {
    [
        SyscallTable::parse(
            0xc000_003e,
            &["SCMP_ARCH_X86_64"],
            &["amd64"],
            include_str!("x86_64.txt"),
        ),
        SyscallTable::parse(
            0x4000_0003,
            &["SCMP_ARCH_X86_64", "SCMP_ARCH_X86"],
            &["amd64", "x86"],
            include_str!("i386.txt"),
        ),
    ]
});

static AARCH64: LazyLock<[SyscallTable; 2]> = LazyLock::new(|| {
    [
        SyscallTable::parse(
            0xc000_00b7,
            &["SCMP_ARCH_AARCH64"],
            &["arm64"],
            include_str!("aarch64.txt"),
        ),
        SyscallTable::parse(
            0x4000_0028,
            &["SCMP_ARCH_AARCH64", "SCMP_ARCH_ARM"],
            &["arm64", "arm"],
            include_str!("arm.txt"),
        ),
    ]
});

/// The ABIs available to containers: native and 32-bit compat. x32 is excluded; its syscalls fail with `ENOSYS`.
pub(crate) fn for_architecture(architecture: Architecture) -> &'static [SyscallTable; 2] {
    match architecture {
        Architecture::X86_64 => &X86_64,
        Architecture::Aarch64 => &AARCH64,
    }
}

impl SyscallTable {
    /// Whether this is the native ABI.
    pub(crate) fn is_native(&self) -> bool {
        self.names.len() == 1
    }

    /// Parses `name number` lines.
    fn parse(
        audit: u32,
        names: &'static [&'static str],
        profile_arches: &'static [&'static str],
        text: &'static str,
    ) -> Self {
        let line = |line: &'static str| {
            let (name, number) = line.split_once(' ')?;
            Some((name, number.parse().ok()?))
        };
        Self {
            audit,
            names,
            profile_arches,
            numbers: text.lines().filter_map(line).collect_map(),
        }
    }
}
