//! The kernel's neighbour and conntrack tables, which drop packets when they are full.
//!
//! Their limits belong to the whole machine. So the daemon only reports them, and the systemd units raise them.

use std::fs;
use std::path::{Path, PathBuf};

use crate::error::ExecError;

const PROC: &str = "/proc";
/// From this share of its limit on, a table gets a warning.
const WARNING_PERCENT: u64 = 80;
/// All containers share one neighbour table, with an entry for each direction of each pair that talks. This is enough
/// for 1,000 containers with 60 partners each, and takes 32 MiB when it is full.
const NEIGHBOUR_LIMIT: u64 = 65_536;
/// A tracked connection takes about 320 bytes, so that a full table takes 4 % of the memory.
const MEMORY_BYTES_PER_CONNECTION: u64 = 8 << 10;
/// Enough for 8,000 new connections a second, each of which stays for two minutes.
const MAX_CONNTRACK_LIMIT: u64 = 1 << 20;

const ARP_SYSCTL: &str = "net.ipv4.neigh.default.gc_thresh3";
const NDISC_SYSCTL: &str = "net.ipv6.neigh.default.gc_thresh3";
const CONNTRACK_SYSCTL: &str = "net.netfilter.nf_conntrack_max";
/// Each table's name in `/proc/net/stat` and in the kernel's log, and its limit.
const TABLES: [(&str, &str); 3] = [
    ("arp_cache", ARP_SYSCTL),
    ("ndisc_cache", NDISC_SYSCTL),
    ("nf_conntrack", CONNTRACK_SYSCTL),
];

/// How full a table is.
#[derive(Debug, Clone, Copy)]
pub struct TableUsage {
    /// The kernel's name for the table.
    pub name: &'static str,
    /// The number of its entries.
    pub entries: u64,
    /// The number at which it is full.
    pub limit: u64,
    sysctl: &'static str,
}

impl TableUsage {
    /// A message for the operator, if the table is nearly full.
    #[must_use]
    pub fn warning(&self) -> Option<String> {
        (self.entries * 100 >= self.limit * WARNING_PERCENT).then(|| {
            format!(
                "the kernel's table {} has {} of {} entries, and drops packets when it is full: raise the sysctl {}",
                self.name, self.entries, self.limit, self.sysctl
            )
        })
    }
}

/// The tables that exist and have a limit. Only the initial network namespace shows the neighbour tables.
#[must_use]
pub fn usage() -> Vec<TableUsage> {
    usage_in(Path::new(PROC))
}

/// Raises the limits that are below what a full host needs. A file in `sysctl.d` would also lower higher ones.
///
/// # Errors
/// The first failed write, after all were tried.
pub fn raise_limits() -> Result<(), ExecError> {
    let system = rustix::system::sysinfo();
    raise_limits_in(Path::new(PROC), system.totalram * u64::from(system.mem_unit))
}

fn usage_in(proc: &Path) -> Vec<TableUsage> {
    let read = |(name, sysctl): (&'static str, &'static str)| {
        // Many kernels are built without conntrack's file of statistics.
        let entries = if sysctl == CONNTRACK_SYSCTL {
            read_sysctl(proc, "net.netfilter.nf_conntrack_count")?
        } else {
            let text = fs::read_to_string(proc.join("net/stat").join(name)).ok()?;
            u64::from_str_radix(text.lines().nth(1)?.split_whitespace().next()?, 16).ok()?
        };
        let limit = read_sysctl(proc, sysctl).filter(|limit| *limit > 0)?;
        Some(TableUsage {
            name,
            entries,
            limit,
            sysctl,
        })
    };
    TABLES.into_iter().filter_map(read).collect()
}

fn raise_limits_in(proc: &Path, memory_bytes: u64) -> Result<(), ExecError> {
    let connections = MAX_CONNTRACK_LIMIT.min(memory_bytes / MEMORY_BYTES_PER_CONNECTION);
    let wanted = [
        (ARP_SYSCTL, NEIGHBOUR_LIMIT),
        (NDISC_SYSCTL, NEIGHBOUR_LIMIT),
        // Above these, the kernel evicts the entries that are 5 s old.
        ("net.ipv4.neigh.default.gc_thresh2", NEIGHBOUR_LIMIT / 2),
        ("net.ipv6.neigh.default.gc_thresh2", NEIGHBOUR_LIMIT / 2),
        ("net.netfilter.nf_conntrack_buckets", connections),
        (CONNTRACK_SYSCTL, connections),
    ];
    let mut result = Ok(());
    for (sysctl, value) in wanted {
        // For conntrack, 0 means no limit.
        if read_sysctl(proc, sysctl).is_some_and(|current| (1..value).contains(&current)) {
            let path = sysctl_path(proc, sysctl);
            result = result.and(fs::write(&path, value.to_string()).map_err(ExecError::path("raising", &path)));
        }
    }
    result
}

fn sysctl_path(proc: &Path, sysctl: &str) -> PathBuf {
    proc.join("sys").join(sysctl.replace('.', "/"))
}

fn read_sysctl(proc: &Path, sysctl: &str) -> Option<u64> {
    fs::read_to_string(sysctl_path(proc, sysctl)).ok()?.trim().parse().ok()
}

#[cfg(test)]
mod tests {
    use super::*;

    fn write(path: &Path, text: &str) {
        fs::create_dir_all(path.parent().unwrap()).unwrap();
        fs::write(path, text).unwrap();
    }

    #[test]
    fn limits_are_raised_and_never_lowered() {
        for (sysctl, gibibytes, before, after) in [
            (ARP_SYSCTL, 1, 1_024, 65_536),
            (ARP_SYSCTL, 1, 100_000, 100_000),
            (CONNTRACK_SYSCTL, 1, 8_192, 131_072),
            (CONNTRACK_SYSCTL, 64, 262_144, 1_048_576),
            (CONNTRACK_SYSCTL, 1, 262_144, 262_144),
            (CONNTRACK_SYSCTL, 1, 0, 0),
        ] {
            let proc = tempfile::tempdir().unwrap();
            write(&sysctl_path(proc.path(), sysctl), &format!("{before}\n"));
            raise_limits_in(proc.path(), gibibytes << 30).unwrap();
            assert_eq!(read_sysctl(proc.path(), sysctl), Some(after));
        }
    }

    #[test]
    fn only_a_nearly_full_table_has_a_warning() {
        let directory = tempfile::tempdir().unwrap();
        let proc = directory.path();
        write(
            &proc.join("net/stat/arp_cache"),
            "entries  allocs\n00000334 000085cb\n00000334 0000832c\n",
        );
        write(&sysctl_path(proc, ARP_SYSCTL), "1024\n");
        write(&sysctl_path(proc, "net.netfilter.nf_conntrack_count"), "819\n");
        write(&sysctl_path(proc, CONNTRACK_SYSCTL), "1024\n");
        let tables = usage_in(proc);
        assert_eq!(tables.len(), 2);
        let warning = tables[0].warning().unwrap();
        assert!(
            warning.contains("820 of 1024") && warning.ends_with(ARP_SYSCTL),
            "{warning}"
        );
        assert_eq!((tables[1].entries, tables[1].warning()), (819, None));
    }
}
