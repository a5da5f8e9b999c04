//! Container resource usage: the `stats` response, streamed once per second. Unlike other Docker types, its
//! JSON names are snake case.

use std::collections::BTreeMap;

use serde::{Deserialize, Serialize};

/// Declares a stats struct: all fields optional, and `null` treated as missing.
macro_rules! stats_structs {
    ($($(#[$meta:meta])* pub struct $name:ident { $($(#[$field_meta:meta])* pub $field:ident: $ty:ty,)* })*) => {$(
        $(#[$meta])*
        #[derive(Debug, Clone, Default, PartialEq, Serialize, Deserialize)]
        #[serde(default)]
        #[allow(missing_docs, reason = "the fields are those of Docker's document of that name")]
        pub struct $name {
            $(
                $(#[$field_meta])*
                #[serde(deserialize_with = "crate::docker::nullable")]
                pub $field: $ty,
            )*
        }
    )*};
}

stats_structs! {
    /// One resource usage sample. For a stopped container, only the name and ID are set.
    pub struct ContainerStats {
        pub read: String,
        pub preread: String,
        pub pids_stats: PidsStats,
        pub blkio_stats: BlkioStats,
        pub num_procs: u32,
        pub storage_stats: StorageStats,
        pub cpu_stats: CpuStats,
        pub precpu_stats: CpuStats,
        pub memory_stats: MemoryStats,
        pub name: String,
        pub id: String,
        #[serde(skip_serializing_if = "BTreeMap::is_empty")]
        pub networks: BTreeMap<String, NetworkStats>,
    }

    /// Process and thread count.
    pub struct PidsStats {
        #[serde(skip_serializing_if = "super::is_default")]
        pub current: u64,
        #[serde(skip_serializing_if = "super::is_default")]
        pub limit: u64,
    }

    /// Block I/O statistics.
    pub struct BlkioStats {
        pub io_service_bytes_recursive: Option<Vec<BlkioEntry>>,
        pub io_serviced_recursive: Option<Vec<BlkioEntry>>,
        pub io_queue_recursive: Option<Vec<BlkioEntry>>,
        pub io_service_time_recursive: Option<Vec<BlkioEntry>>,
        pub io_wait_time_recursive: Option<Vec<BlkioEntry>>,
        pub io_merged_recursive: Option<Vec<BlkioEntry>>,
        pub io_time_recursive: Option<Vec<BlkioEntry>>,
        pub sectors_recursive: Option<Vec<BlkioEntry>>,
    }

    /// One I/O counter of one block device.
    pub struct BlkioEntry {
        pub major: u64,
        pub minor: u64,
        pub op: String,
        pub value: u64,
    }

    /// The `storage_stats` object of a stats response; always empty on Linux.
    pub struct StorageStats {
        #[serde(skip_serializing_if = "super::is_default")]
        pub read_count_normalized: u64,
    }

    /// CPU time in nanoseconds; `system_cpu_usage` is that of the whole host, idle time included.
    pub struct CpuStats {
        pub cpu_usage: CpuUsage,
        #[serde(skip_serializing_if = "super::is_default")]
        pub system_cpu_usage: u64,
        #[serde(skip_serializing_if = "super::is_default")]
        pub online_cpus: u64,
        pub throttling_data: ThrottlingData,
    }

    /// CPU time of a container in nanoseconds.
    pub struct CpuUsage {
        pub total_usage: u64,
        #[serde(skip_serializing_if = "Vec::is_empty")]
        pub percpu_usage: Vec<u64>,
        pub usage_in_kernelmode: u64,
        pub usage_in_usermode: u64,
    }

    /// CPU throttling caused by the container's quota.
    pub struct ThrottlingData {
        pub periods: u64,
        pub throttled_periods: u64,
        pub throttled_time: u64,
    }

    /// Memory usage in bytes. If the container has no memory limit, `limit` is the host's total memory.
    pub struct MemoryStats {
        #[serde(skip_serializing_if = "super::is_default")]
        pub usage: u64,
        #[serde(skip_serializing_if = "super::is_default")]
        pub max_usage: u64,
        #[serde(skip_serializing_if = "BTreeMap::is_empty")]
        pub stats: BTreeMap<String, u64>,
        #[serde(skip_serializing_if = "super::is_default")]
        pub failcnt: u64,
        #[serde(skip_serializing_if = "super::is_default")]
        pub limit: u64,
    }

    /// Counters of one network interface, from the container's side.
    pub struct NetworkStats {
        pub rx_bytes: u64,
        pub rx_packets: u64,
        pub rx_errors: u64,
        pub rx_dropped: u64,
        pub tx_bytes: u64,
        pub tx_packets: u64,
        pub tx_errors: u64,
        pub tx_dropped: u64,
    }
}
