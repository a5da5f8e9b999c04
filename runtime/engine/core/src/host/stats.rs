//! Container resource statistics from cgroups and `/proc`.

use std::collections::BTreeMap;

use berth_exec::Usage;
use berth_plan::Network;
use berth_wire::docker::NetworkStats;
use berth_wire::maps::CollectMap as _;

use crate::model::clock;
use crate::model::container::Container;

/// Nanoseconds in a tick of `/proc/stat`: 100 a second.
const NANOS_PER_TICK: u64 = 10_000_000;

/// The `/proc/stat` columns summed as CPU time: user, nice, system, idle, iowait, irq, softirq.
const CPU_COLUMNS: usize = 7;

/// One sample of a container's statistics.
#[derive(Debug, Clone, Default)]
pub struct Sample {
    /// Sample time, in Unix nanoseconds.
    pub read: i64,
    /// The cgroup counters.
    pub usage: Usage,
    /// CPU time of the whole host, idle time included.
    pub host_cpu: u64,
    /// Network counters by interface name.
    pub networks: BTreeMap<String, NetworkStats>,
}

impl Sample {
    pub(crate) fn without_networks(self) -> Sample {
        Sample {
            networks: BTreeMap::new(),
            ..self
        }
    }
}

/// Samples a running container. May block.
pub(crate) fn sample(usage: Usage, container: &Container) -> Sample {
    let own_network = container.spec.network != Network::Host;
    let text = |path: &str| std::fs::read_to_string(path).unwrap_or_default();
    let networks = if own_network && container.run.pid > 0 {
        parse_net_dev(&text(&format!("/proc/{}/net/dev", container.run.pid)))
    } else {
        BTreeMap::new()
    };
    Sample {
        read: clock::now(),
        usage,
        host_cpu: parse_host_cpu_time(&text("/proc/stat")),
        networks,
    }
}

/// Parses the host's total CPU time, in nanoseconds, from `/proc/stat`.
fn parse_host_cpu_time(text: &str) -> u64 {
    let line = text.lines().find_map(|line| line.strip_prefix("cpu "));
    let columns = line.unwrap_or_default().split_whitespace().take(CPU_COLUMNS);
    let ticks = columns.filter_map(|column| column.parse::<u64>().ok());
    ticks.fold(0, u64::saturating_add).saturating_mul(NANOS_PER_TICK)
}

/// Parses per-interface network counters from `/proc/PID/net/dev`, skipping loopback.
fn parse_net_dev(text: &str) -> BTreeMap<String, NetworkStats> {
    let interface = |line: &str| {
        let (name, numbers) = line.split_once(':')?;
        let numbers: Vec<u64> = numbers
            .split_whitespace()
            .map_while(|field| field.parse().ok())
            .collect();
        let at = |index: usize| numbers.get(index).copied();
        let stats = NetworkStats {
            rx_bytes: at(0)?,
            rx_packets: at(1)?,
            rx_errors: at(2)?,
            rx_dropped: at(3)?,
            tx_bytes: at(8)?,
            tx_packets: at(9)?,
            tx_errors: at(10)?,
            tx_dropped: at(11)?,
        };
        Some((name.trim().to_owned(), stats)).filter(|(name, _)| name != "lo")
    };
    text.lines().filter_map(interface).collect_map()
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn parses_proc_net_dev_and_proc_stat() {
        let dev = "Inter-|   Receive                                                |  Transmit\n \
            face |bytes    packets errs drop fifo frame compressed multicast|bytes    packets errs drop\n    \
            lo: 1 1 1 1 0 0 0 0 1 1 1 1 0 0 0 0\n  eth0: 796 10 2 3 0 0 0 0 560 8 4 5 0 0 0 0\n";
        let found = parse_net_dev(dev);
        assert_eq!(found.len(), 1);
        let eth0 = &found["eth0"];
        assert_eq!(
            (eth0.rx_bytes, eth0.rx_dropped, eth0.tx_bytes, eth0.tx_dropped),
            (796, 3, 560, 5)
        );
        assert_eq!(
            parse_host_cpu_time("cpu  1 2 3 4 5 6 7 100 100 100\ncpu0 9\n"),
            28 * NANOS_PER_TICK
        );
        assert_eq!(parse_host_cpu_time("nothing"), 0);
        for cut in 0..dev.len() {
            parse_net_dev(&dev[cut..]);
            parse_host_cpu_time(&dev[..cut]);
        }
    }
}
