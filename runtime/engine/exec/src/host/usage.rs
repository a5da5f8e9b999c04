//! Resource usage of a cgroup. A counter that the kernel lacks is 0 or `None`.

use std::collections::BTreeMap;
use std::fs;
use std::path::{Path, PathBuf};

use berth_plan::CgroupLayout;
use berth_wire::maps::CollectMap as _;

/// Memory limits of at least this many bytes mean "unlimited". cgroup v1 rounds its unlimited value to the
/// page size, so it cannot be matched exactly.
const UNLIMITED_MEMORY_THRESHOLD: u64 = 1 << 60;

/// Nanoseconds per `cpuacct.stat` tick: `USER_HZ` is 100 on all supported architectures.
const NANOS_PER_TICK: u64 = 10_000_000;

const NANOS_PER_MICRO: u64 = 1_000;

/// Resource usage of one container.
#[derive(Debug, Clone, Default, PartialEq, Eq)]
pub struct Usage {
    /// CPU time.
    pub cpu: CpuUsage,
    /// Memory usage and limit.
    pub memory: MemoryUsage,
    /// Current number of processes and threads.
    pub pids: u64,
    /// The PID limit, or `None` if unlimited.
    pub pids_limit: Option<u64>,
    /// Bytes read from and written to block devices.
    pub io_bytes: Vec<IoCount>,
    /// Read and write operations on block devices.
    pub io_operations: Vec<IoCount>,
}

/// CPU time, in nanoseconds.
#[derive(Debug, Clone, Default, PartialEq, Eq)]
pub struct CpuUsage {
    /// Total CPU time.
    pub total: u64,
    /// Time in user mode.
    pub user: u64,
    /// Time in kernel mode.
    pub system: u64,
    /// Time per CPU; cgroup v1 only.
    pub per_cpu: Vec<u64>,
    /// Number of elapsed CFS quota periods.
    pub periods: u64,
    /// Number of periods in which the CPU quota was exhausted.
    pub throttled_periods: u64,
    /// Total time spent throttled.
    pub throttled_time: u64,
}

/// Memory usage of a cgroup, in bytes.
#[derive(Debug, Clone, Default, PartialEq, Eq)]
pub struct MemoryUsage {
    /// Current usage, including the page cache.
    pub usage: u64,
    /// Peak usage; cgroup v1 only.
    pub max_usage: Option<u64>,
    /// How often the memory limit was hit; cgroup v1 only.
    pub failures: Option<u64>,
    /// The memory limit, or `None` if unlimited.
    pub limit: Option<u64>,
    /// The lines of `memory.stat`.
    pub stats: BTreeMap<String, u64>,
}

/// One I/O counter of a block device.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct IoCount {
    /// The device's major number.
    pub major: u64,
    /// The device's minor number.
    pub minor: u64,
    /// The kernel's operation name, such as `Read` or `Write`.
    pub operation: String,
    /// The number of bytes or I/O operations counted.
    pub value: u64,
}

/// Reads all counters of a cgroup, given its path relative to the cgroup mount.
pub(crate) fn read_cgroup_usage(layout: &CgroupLayout, directory: &Path) -> Usage {
    let file = |controller: &str, name: &str| read_file(layout, directory, controller, name);
    match layout {
        CgroupLayout::V1 { .. } => read_v1(&file),
        CgroupLayout::V2 { .. } => read_v2(&|name: &str| file("", name)),
    }
}

/// The few counters that are recorded of every container, all the time.
#[derive(Debug, Clone, Copy, Default, PartialEq, Eq)]
pub struct Load {
    /// CPU time.
    pub cpu_micros: u64,
    /// The time for which the CPU quota has held processes back.
    pub throttled_micros: u64,
    /// The bytes in use without inactive page cache, as in `docker stats`.
    pub memory: u64,
    /// The bytes of that cache.
    pub inactive_cache: u64,
}

/// Reads a cgroup's load from a quarter of the files that [`read_cgroup_usage`] needs; `None` if it is gone.
pub(crate) fn read_cgroup_load(layout: &CgroupLayout, directory: &Path) -> Option<Load> {
    let file = |controller: &str, name: &str| read_file(layout, directory, controller, name);
    match layout {
        CgroupLayout::V1 { .. } => load_v1(&file),
        CgroupLayout::V2 { .. } => load_v2(&file),
    }
}

/// The highest memory of a cgroup, with page cache. cgroup v2 has it from Linux 5.19.
pub(crate) fn read_cgroup_peak(layout: &CgroupLayout, directory: &Path) -> Option<u64> {
    let name = match layout {
        CgroupLayout::V1 { .. } => "memory.max_usage_in_bytes",
        CgroupLayout::V2 { .. } => "memory.peak",
    };
    parse_number(&read_file(layout, directory, "memory", name))
}

fn load_v1(file: &dyn Fn(&str, &str) -> String) -> Option<Load> {
    let memory = parse_number(&file("memory", "memory.usage_in_bytes")).unwrap_or_default();
    let inactive = find_value(&file("memory", "memory.stat"), "total_inactive_file").unwrap_or_default();
    Some(Load {
        cpu_micros: parse_number(&file("cpuacct", "cpuacct.usage"))? / NANOS_PER_MICRO,
        throttled_micros: find_value(&file("cpu", "cpu.stat"), "throttled_time").unwrap_or_default() / NANOS_PER_MICRO,
        memory: memory.saturating_sub(inactive),
        inactive_cache: inactive,
    })
}

fn load_v2(file: &dyn Fn(&str, &str) -> String) -> Option<Load> {
    let cpu = file("cpu", "cpu.stat");
    let memory = parse_number(&file("memory", "memory.current")).unwrap_or_default();
    let inactive = find_value(&file("memory", "memory.stat"), "inactive_file").unwrap_or_default();
    Some(Load {
        cpu_micros: find_value(&cpu, "usage_usec")?,
        throttled_micros: find_value(&cpu, "throttled_usec").unwrap_or_default(),
        memory: memory.saturating_sub(inactive),
        inactive_cache: inactive,
    })
}

/// The value of one of the `name value` lines.
fn find_value(text: &str, name: &str) -> Option<u64> {
    let mut lines = text.lines();
    lines.find_map(|line| parse_number(line.strip_prefix(name)?.strip_prefix(' ')?))
}

/// Reads a file of a cgroup; it is empty if the kernel lacks it.
fn read_file(layout: &CgroupLayout, directory: &Path, controller: &str, name: &str) -> String {
    let path = match layout {
        CgroupLayout::V1 { .. } => layout.controller(controller).map(|mount| mount.join(directory)),
        CgroupLayout::V2 { mount, .. } => Some(mount.join(directory)),
    };
    path.map_or_else(String::new, |path| read_or_empty(path.join(name)))
}

fn read_or_empty(path: PathBuf) -> String {
    fs::read_to_string(path).unwrap_or_default()
}

fn read_v1(file: &dyn Fn(&str, &str) -> String) -> Usage {
    let one = |controller: &str, name: &str| parse_number(&file(controller, name));
    let ticks = parse_pairs(&file("cpuacct", "cpuacct.stat"));
    let throttling = parse_pairs(&file("cpu", "cpu.stat"));
    let of = |map: &BTreeMap<String, u64>, key: &str| map.get(key).copied().unwrap_or_default();
    let per_cpu = file("cpuacct", "cpuacct.usage_percpu");
    Usage {
        cpu: CpuUsage {
            total: one("cpuacct", "cpuacct.usage").unwrap_or_default(),
            user: of(&ticks, "user").saturating_mul(NANOS_PER_TICK),
            system: of(&ticks, "system").saturating_mul(NANOS_PER_TICK),
            per_cpu: per_cpu.split_whitespace().filter_map(parse_number).collect(),
            periods: of(&throttling, "nr_periods"),
            throttled_periods: of(&throttling, "nr_throttled"),
            throttled_time: of(&throttling, "throttled_time"),
        },
        memory: MemoryUsage {
            usage: one("memory", "memory.usage_in_bytes").unwrap_or_default(),
            max_usage: one("memory", "memory.max_usage_in_bytes"),
            failures: one("memory", "memory.failcnt"),
            limit: one("memory", "memory.limit_in_bytes").filter(|limit| *limit < UNLIMITED_MEMORY_THRESHOLD),
            stats: parse_pairs(&file("memory", "memory.stat")),
        },
        pids: one("pids", "pids.current").unwrap_or_default(),
        pids_limit: one("pids", "pids.max"),
        io_bytes: parse_blkio(&file("blkio", "blkio.throttle.io_service_bytes_recursive")),
        io_operations: parse_blkio(&file("blkio", "blkio.throttle.io_serviced_recursive")),
    }
}

fn read_v2(file: &dyn Fn(&str) -> String) -> Usage {
    let cpu = parse_pairs(&file("cpu.stat"));
    let of = |key: &str| cpu.get(key).copied().unwrap_or_default();
    let nanos = |key: &str| of(key).saturating_mul(NANOS_PER_MICRO);
    let io = file("io.stat");
    Usage {
        cpu: CpuUsage {
            total: nanos("usage_usec"),
            user: nanos("user_usec"),
            system: nanos("system_usec"),
            per_cpu: Vec::new(),
            periods: of("nr_periods"),
            throttled_periods: of("nr_throttled"),
            throttled_time: nanos("throttled_usec"),
        },
        memory: MemoryUsage {
            usage: parse_number(&file("memory.current")).unwrap_or_default(),
            max_usage: None,
            failures: None,
            limit: parse_number(&file("memory.max")),
            stats: parse_pairs(&file("memory.stat")),
        },
        pids: parse_number(&file("pids.current")).unwrap_or_default(),
        pids_limit: parse_number(&file("pids.max")),
        io_bytes: parse_io_stat(&io, [("rbytes", "read"), ("wbytes", "write")]),
        io_operations: parse_io_stat(&io, [("rios", "read"), ("wios", "write")]),
    }
}

/// Parses a number; `None` for `max` or any other text.
fn parse_number(text: &str) -> Option<u64> {
    text.trim().parse().ok()
}

/// Parses `name value` lines.
fn parse_pairs(text: &str) -> BTreeMap<String, u64> {
    let pair = |line: &str| {
        let (name, value) = line.split_once(' ')?;
        Some((name.to_owned(), parse_number(value)?))
    };
    text.lines().filter_map(pair).collect_map()
}

fn parse_device_number(text: &str) -> Option<(u64, u64)> {
    let (major, minor) = text.split_once(':')?;
    Some((parse_number(major)?, parse_number(minor)?))
}

/// Parses lines such as `8:0 Read 4096`. Skips the `Total` line, which has no device.
fn parse_blkio(text: &str) -> Vec<IoCount> {
    let count = |line: &str| {
        let mut fields = line.split_whitespace();
        let (major, minor) = parse_device_number(fields.next()?)?;
        Some(IoCount {
            major,
            minor,
            operation: fields.next()?.to_owned(),
            value: parse_number(fields.next()?)?,
        })
    };
    text.lines().filter_map(count).collect()
}

/// Parses `io.stat` lines such as `8:0 rbytes=4096 wbytes=0 rios=1 …`.
fn parse_io_stat(text: &str, wanted: [(&str, &str); 2]) -> Vec<IoCount> {
    let mut counts = Vec::new();
    for line in text.lines() {
        let mut fields = line.split_whitespace();
        let Some((major, minor)) = fields.next().and_then(parse_device_number) else {
            continue;
        };
        for (key, value) in fields.filter_map(|field| field.split_once('=')) {
            let operation = wanted.iter().find(|(name, _)| *name == key);
            if let (Some((_, operation)), Some(value)) = (operation, parse_number(value)) {
                counts.push(IoCount {
                    major,
                    minor,
                    operation: (*operation).to_owned(),
                    value,
                });
            }
        }
    }
    counts
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn parses_cgroup_v1_files() {
        let file = |_: &str, name: &str| {
            match name {
                "cpuacct.usage" => "123456789\n",
                "cpuacct.usage_percpu" => "23456789 100000000 \n",
                "cpuacct.stat" => "user 7\nsystem 3\n",
                "cpu.stat" => "nr_periods 9\nnr_throttled 2\nthrottled_time 55\n",
                "memory.usage_in_bytes" => "1000\n",
                "memory.max_usage_in_bytes" => "2000\n",
                "memory.failcnt" => "4\n",
                "memory.limit_in_bytes" => "9223372036854771712\n",
                "memory.stat" => "cache 10\ntotal_inactive_file 5\nbad\n",
                "pids.current" => "3\n",
                "pids.max" => "max\n",
                "blkio.throttle.io_service_bytes_recursive" => "8:0 Read 4096\n8:0 Write 1\nTotal 4097\n",
                _ => "",
            }
            .to_owned()
        };
        let load = load_v1(&file).unwrap();
        assert_eq!((load.cpu_micros, load.memory), (123_456, 995));

        let usage = read_v1(&file);
        assert_eq!(
            (usage.cpu.total, usage.cpu.user, usage.cpu.system),
            (123_456_789, 70_000_000, 30_000_000)
        );
        assert_eq!(usage.cpu.per_cpu, [23_456_789, 100_000_000]);
        assert_eq!((usage.cpu.periods, usage.cpu.throttled_time), (9, 55));
        assert_eq!((usage.memory.limit, usage.memory.max_usage), (None, Some(2000)));
        assert_eq!(usage.memory.stats["total_inactive_file"], 5);
        assert_eq!((usage.pids, usage.pids_limit), (3, None));
        let fields: Vec<_> = usage
            .io_bytes
            .iter()
            .map(|count| (count.operation.as_str(), count.value))
            .collect();
        assert_eq!(fields, [("Read", 4096), ("Write", 1)]);
    }

    #[test]
    fn parses_cgroup_v2_files() {
        let file = |name: &str| {
            match name {
                "cpu.stat" => "usage_usec 500\nuser_usec 300\nsystem_usec 200\nnr_throttled 1\nthrottled_usec 8\n",
                "memory.current" => "4096\n",
                "memory.max" => "8388608\n",
                "memory.stat" => "inactive_file 12\n",
                "pids.current" => "1\n",
                "pids.max" => "10\n",
                "io.stat" => "254:0 rbytes=10 wbytes=20 rios=1 wios=2 dbytes=0 dios=0\n",
                _ => "",
            }
            .to_owned()
        };
        let load = load_v2(&|_, name| file(name)).unwrap();
        assert_eq!((load.cpu_micros, load.throttled_micros, load.memory), (500, 8, 4084));
        assert_eq!(load_v2(&|_, _| String::new()), None);

        let usage = read_v2(&file);
        assert_eq!((usage.cpu.total, usage.cpu.throttled_time), (500_000, 8_000));
        assert_eq!((usage.memory.usage, usage.memory.limit), (4096, Some(8_388_608)));
        assert_eq!((usage.pids, usage.pids_limit), (1, Some(10)));
        assert_eq!(usage.io_bytes.len(), 2);
        assert_eq!((usage.io_operations[1].value, usage.io_operations[1].major), (2, 254));
    }

    #[test]
    fn malformed_input_does_not_panic() {
        let seed = "8:0 Read 4096\ncpu 1 2\n:: = \n254:0 rbytes=99999999999999999999 =\nmax\n";
        for cut in 0..seed.len() {
            for text in [&seed[cut..], &seed[..cut]] {
                parse_pairs(text);
                parse_blkio(text);
                parse_io_stat(text, [("rbytes", "read"), ("wbytes", "write")]);
                parse_number(text);
            }
        }
    }
}
