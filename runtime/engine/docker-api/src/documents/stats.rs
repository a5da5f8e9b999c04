//! Converts resource usage samples to `docker stats` responses.

use berth_engine::{Container, Sample, clock};
use berth_exec::IoCount;
use berth_wire::docker::{
    BlkioEntry, BlkioStats, ContainerStats, CpuStats, CpuUsage, MemoryStats, PidsStats, ThrottlingData,
};

/// Stats of a running container. `before` is the previous sample.
pub(crate) fn from_samples(
    container: &Container,
    before: Option<&Sample>,
    sample: &Sample,
    cpus: u32,
    memory_total: u64,
) -> ContainerStats {
    let usage = &sample.usage;
    let memory = &usage.memory;
    ContainerStats {
        read: clock::render(sample.read),
        preread: clock::render(before.map_or(0, |before| before.read)),
        pids_stats: PidsStats {
            current: usage.pids,
            limit: usage.pids_limit.unwrap_or_default(),
        },
        blkio_stats: BlkioStats {
            io_service_bytes_recursive: blkio_entries(&usage.io_bytes),
            io_serviced_recursive: blkio_entries(&usage.io_operations),
            ..BlkioStats::default()
        },
        cpu_stats: cpu_stats(sample, cpus),
        precpu_stats: before.map_or_else(CpuStats::default, |before| cpu_stats(before, cpus)),
        memory_stats: MemoryStats {
            usage: memory.usage,
            max_usage: memory.max_usage.unwrap_or_default(),
            stats: memory.stats.clone(),
            failcnt: memory.failures.unwrap_or_default(),
            limit: memory.limit.map_or(memory_total, |limit| limit.min(memory_total)),
        },
        networks: sample.networks.clone(),
        ..empty_stats(container)
    }
}

/// Empty stats, for a container that is not running.
pub(crate) fn empty_stats(container: &Container) -> ContainerStats {
    ContainerStats {
        read: clock::render(0),
        preread: clock::render(0),
        name: format!("/{}", container.name),
        id: container.id.clone(),
        ..ContainerStats::default()
    }
}

fn cpu_stats(sample: &Sample, cpus: u32) -> CpuStats {
    let cpu = &sample.usage.cpu;
    CpuStats {
        cpu_usage: CpuUsage {
            total_usage: cpu.total,
            percpu_usage: cpu.per_cpu.clone(),
            usage_in_kernelmode: cpu.system,
            usage_in_usermode: cpu.user,
        },
        system_cpu_usage: sample.host_cpu,
        online_cpus: u64::from(cpus),
        throttling_data: ThrottlingData {
            periods: cpu.periods,
            throttled_periods: cpu.throttled_periods,
            throttled_time: cpu.throttled_time,
        },
    }
}

fn blkio_entries(counts: &[IoCount]) -> Option<Vec<BlkioEntry>> {
    let entry = |count: &IoCount| BlkioEntry {
        major: count.major,
        minor: count.minor,
        op: count.operation.clone(),
        value: count.value,
    };
    Some(counts.iter().map(entry).collect())
}
