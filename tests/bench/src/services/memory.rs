//! The memory that a whole host of Berth or Swarm needs, without the containers' own processes.

use std::collections::{BTreeMap, BTreeSet};
use std::fs;
use std::os::unix::fs::MetadataExt;

use anyhow::ensure;
use berth_harness::Swarm;

use crate::stats::{anonymous_mebibytes, resident_mebibytes};

/// The mean of the three hosts, in MiB.
pub(super) fn mean_host_mebibytes(swarm: &Swarm) -> anyhow::Result<f64> {
    (0..3).map(|index| Ok(host_mebibytes(swarm, index)? / 3.0)).sum()
}

/// Counts each program's pages once. The proportional set size would divide them among the machine's hosts.
fn host_mebibytes(swarm: &Swarm, index: u8) -> anyhow::Result<f64> {
    let (mut heaps, mut programs) = (0.0, BTreeMap::new());
    let processes = host_processes(swarm, index)?;
    ensure!(processes.len() > 1, "host{index} has no keeper or containerd");
    for process in processes {
        let link = format!("/proc/{process}/exe");
        let Ok(file) = fs::metadata(&link) else {
            continue;
        };
        let heap = anonymous_mebibytes(process);
        let pages = resident_mebibytes(process) - heap;
        heaps += heap;
        let largest = programs.entry((file.dev(), file.ino())).or_insert(0.0);
        *largest = pages.max(*largest);
    }
    Ok(heaps + programs.values().sum::<f64>())
}

/// The processes in a host's network namespace, and Berth's tunnel wherever it is.
fn host_processes(swarm: &Swarm, index: u8) -> anyhow::Result<BTreeSet<u32>> {
    let namespace = fs::metadata(format!("/run/netns/{}", swarm.namespace(index)))?.ino();
    let tunnel = swarm.berth_hosts().and_then(|hosts| hosts.tunnel_pid(index));
    Ok(fs::read_dir("/proc")?
        .flatten()
        .filter(|entry| fs::metadata(entry.path().join("ns/net")).is_ok_and(|own| own.ino() == namespace))
        .filter_map(|entry| entry.file_name().to_str()?.parse().ok())
        .chain(tunnel.map(i32::cast_unsigned))
        .collect())
}
