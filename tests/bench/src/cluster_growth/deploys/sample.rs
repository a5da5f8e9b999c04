//! What a host holds at one moment.

use std::collections::{BTreeMap, BTreeSet};
use std::fmt;
use std::fs::{self, DirEntry};
use std::net::{Ipv4Addr, SocketAddr};
use std::path::{Path, PathBuf};
use std::time::Duration;

use anyhow::Context;
use berth_harness::{Hosts, request};
use berth_wire::labels::COMPOSE_COPY_LABEL;
use serde_json::Value;

use crate::cluster_run::api_request;
use crate::stats::{anonymous_mebibytes, cpu_seconds};

pub(super) const MIB: f64 = 1_048_576.0;

#[derive(Debug, Clone, Copy, PartialEq, Eq, PartialOrd, Ord)]
pub(super) enum Measure {
    Memory,
    Processes,
    Threads,
    Descriptors,
    Mounts,
    Cgroups,
    Interfaces,
    Containers,
    Images,
    Copies,
    CachedSteps,
    V2Keys,
    V3Keys,
    KeyBytes,
    StoreBytes,
    TimelineBytes,
    KeptLogBytes,
    ImageFiles,
    ImageBytes,
    OtherFiles,
    OtherBytes,
}

impl Measure {
    pub(super) const ALL: [Self; 21] = [
        Self::Memory,
        Self::Processes,
        Self::Threads,
        Self::Descriptors,
        Self::Mounts,
        Self::Cgroups,
        Self::Interfaces,
        Self::Containers,
        Self::Images,
        Self::Copies,
        Self::CachedSteps,
        Self::V2Keys,
        Self::V3Keys,
        Self::KeyBytes,
        Self::StoreBytes,
        Self::TimelineBytes,
        Self::KeptLogBytes,
        Self::ImageFiles,
        Self::ImageBytes,
        Self::OtherFiles,
        Self::OtherBytes,
    ];

    pub(super) fn label(self) -> &'static str {
        match self {
            Self::Memory => "MiB of anonymous memory",
            Self::Processes => "processes",
            Self::Threads => "threads",
            Self::Descriptors => "file descriptors",
            Self::Mounts => "mounts",
            Self::Cgroups => "cgroups",
            Self::Interfaces => "interfaces",
            Self::Containers => "containers",
            Self::Images => "images without copies",
            Self::Copies => "copies of binds",
            Self::CachedSteps => "steps in the build cache",
            Self::V2Keys => "v2 keys and directories",
            Self::V3Keys => "v3 keys",
            Self::KeyBytes => "MiB of keys",
            Self::StoreBytes => "MiB of WAL and snapshots",
            Self::TimelineBytes => "MiB of timeline",
            Self::KeptLogBytes => "MiB of kept logs",
            Self::ImageFiles => "files of images",
            Self::ImageBytes => "MiB of images",
            Self::OtherFiles => "other files",
            Self::OtherBytes => "MiB of other files",
        }
    }

    pub(super) fn format(self, value: f64) -> String {
        if self.label().starts_with("MiB") {
            format!("{:.2}", value / MIB)
        } else {
            format!("{value:.0}")
        }
    }
}

/// Sizes are in bytes. Processes are the daemon and its helpers, without the containers.
#[derive(Debug, Clone, Default)]
pub(super) struct Sample {
    pub(super) values: BTreeMap<Measure, f64>,
    /// The images of each host in the cluster, with the copies.
    pub(super) images_by_host: Vec<f64>,

    // These only ever count up.
    pub(super) deploys: f64,
    pub(super) seconds: f64,
    pub(super) log_entries: f64,
    pub(super) log_bytes: f64,
    pub(super) daemon_cpu_seconds: f64,
}

impl Sample {
    pub(super) fn take_all(hosts: &mut Hosts, deploys: u32, time: Duration) -> anyhow::Result<Vec<Self>> {
        let mut samples = Vec::new();
        for host in 0..hosts.count() {
            let daemon = hosts.process(host).id();
            let mut sample = Self {
                deploys: deploys.into(),
                seconds: time.as_secs_f64(),
                daemon_cpu_seconds: cpu_seconds(daemon),
                ..Self::default()
            };
            sample.add_processes(daemon)?;
            sample.add_kernel_objects(hosts, host, daemon)?;
            sample.add_store(hosts, host)?;
            let containers = sample.add_engine(&hosts.path(host, "berth.sock"))?;
            sample.add_files(&hosts.path(host, ""), &containers);
            samples.push(sample);
        }

        let images = |sample: &Self| sample.get(Measure::Images) + sample.get(Measure::Copies);
        let images_by_host = Vec::from_iter(samples.iter().map(images));
        for sample in &mut samples {
            sample.images_by_host.clone_from(&images_by_host);
        }
        Ok(samples)
    }

    pub(super) fn get(&self, measure: Measure) -> f64 {
        self.values.get(&measure).copied().unwrap_or(0.0)
    }

    fn add(&mut self, measure: Measure, value: f64) {
        *self.values.entry(measure).or_default() += value;
    }

    fn add_count(&mut self, measure: Measure, items: impl IntoIterator) {
        self.add(measure, items.into_iter().count() as f64);
    }

    /// The helpers share the daemon's network namespace, and containers do not.
    fn add_processes(&mut self, daemon: u32) -> anyhow::Result<()> {
        let namespace_of = |process: u32| fs::read_link(format!("/proc/{process}/ns/net"));
        let namespace = namespace_of(daemon).context("a daemon has exited")?;
        let all = entries("/proc").filter_map(|entry| entry.file_name().to_str()?.parse::<u32>().ok());
        for process in all.filter(|process| namespace_of(*process).is_ok_and(|own| own == namespace)) {
            self.add(Measure::Processes, 1.0);
            self.add(Measure::Memory, anonymous_mebibytes(process) * MIB);
            self.add_count(Measure::Threads, entries(format!("/proc/{process}/task")));
            self.add_count(Measure::Descriptors, entries(format!("/proc/{process}/fd")));
        }
        Ok(())
    }

    fn add_kernel_objects(&mut self, hosts: &Hosts, host: u8, daemon: u32) -> anyhow::Result<()> {
        // The hosts share their mounts.
        let directory = hosts.path(host, "").display().to_string();
        let mounts = fs::read_to_string(format!("/proc/{daemon}/mountinfo"))?;
        self.add_count(Measure::Mounts, mounts.lines().filter(|line| line.contains(&directory)));

        let devices = fs::read_to_string(format!("/proc/{daemon}/net/dev"))?;
        self.add_count(Measure::Interfaces, devices.lines().filter(|line| line.contains(':')));

        // With cgroup v1, each controller has a hierarchy. A cgroup counts once, even if it is left in only one.
        let root = PathBuf::from("/sys/fs/cgroup");
        let mut cgroups = BTreeSet::new();
        for hierarchy in entries(&root).map(|entry| entry.path()).chain([root.clone()]) {
            let below = descendants(&hierarchy.join(hosts.cgroup(host)));
            let directories = below.iter().filter(|entry| is_directory(entry));
            cgroups.extend(directories.map(DirEntry::file_name));
        }
        self.add_count(Measure::Cgroups, cgroups);
        Ok(())
    }

    fn add_store(&mut self, hosts: &Hosts, host: u8) -> anyhow::Result<()> {
        let address = SocketAddr::from((Ipv4Addr::LOCALHOST, 2379));
        let fetch = || request(address, "GET", "/metrics", &[], b"");
        let page = hosts.lan.on_host(host, fetch)?.text();
        let metric = |name: &str| {
            let mut values = page.lines().filter_map(|line| line.strip_prefix(name));
            let value = values.find_map(|value| value.trim().parse::<f64>().ok());
            value.with_context(|| format!("host{host} has no metric {name}"))
        };

        self.add(Measure::V2Keys, metric("berth_store_nodes")?);
        self.add(Measure::V3Keys, metric("etcd_debugging_mvcc_keys_total")?);
        self.add(Measure::KeyBytes, metric("berth_memory_keys_bytes")?);
        self.log_entries = metric("berth_log_entries_total")?;
        self.log_bytes = metric("berth_log_bytes_total")?;
        Ok(())
    }

    /// Returns the IDs of the containers.
    fn add_engine(&mut self, socket: &Path) -> anyhow::Result<BTreeSet<String>> {
        let get = |target: &str| api_request(socket, "GET", target, &Value::Null);
        let images: Vec<Value> = serde_json::from_value(get("/images/json?all=1")?)?;
        let is_copy = |image: &&Value| image["Labels"][COMPOSE_COPY_LABEL].is_string();
        let (copies, others): (Vec<&Value>, Vec<&Value>) = images.iter().partition(is_copy);
        self.add_count(Measure::Copies, copies);
        self.add_count(Measure::Images, others);

        let usage = get("/system/df")?;
        let steps = usage["BuildCache"].as_array().context("no build cache is listed")?;
        self.add_count(Measure::CachedSteps, steps);

        let containers: Vec<Value> = serde_json::from_value(get("/containers/json?all=1")?)?;
        self.add_count(Measure::Containers, &containers);
        let ids = containers.iter().filter_map(|container| container["Id"].as_str());
        Ok(ids.map(str::to_owned).collect())
    }

    /// Leaves out the files of existing containers, which come and go by the hundred as tasks change hosts.
    fn add_files(&mut self, root: &Path, containers: &BTreeSet<String>) {
        let container_root = root.join("data/engine/containers");
        let container_directories = Vec::from_iter(containers.iter().map(|id| container_root.join(id)));
        for entry in ["data", "run"].iter().flat_map(|name| descendants(&root.join(name))) {
            let path = entry.path();
            if container_directories.iter().any(|one| path.starts_with(one)) {
                continue;
            }

            let is_in = |directory: &str| path.starts_with(root.join(directory));
            let (count, size) = if is_in("data/engine/images") || is_in("data/cluster/images") {
                (Measure::ImageFiles, Measure::ImageBytes)
            } else if is_in("data/store") {
                (Measure::OtherFiles, Measure::StoreBytes)
            } else if is_in("data/history") {
                (Measure::OtherFiles, Measure::TimelineBytes)
            } else if is_in("data/engine/kept-logs") {
                (Measure::OtherFiles, Measure::KeptLogBytes)
            } else {
                (Measure::OtherFiles, Measure::OtherBytes)
            };
            let file = entry.metadata().ok().filter(fs::Metadata::is_file);
            self.add(count, 1.0);
            self.add(size, file.map_or(0, |file| file.len()) as f64);
        }
    }
}

impl fmt::Display for Sample {
    fn fmt(&self, formatter: &mut fmt::Formatter<'_>) -> fmt::Result {
        write!(
            formatter,
            "{} deploys in {:.0} s, {:.0} s of the daemon's processor time",
            self.deploys, self.seconds, self.daemon_cpu_seconds
        )?;
        for (measure, value) in &self.values {
            write!(formatter, ", {} {}", measure.format(*value), measure.label())?;
        }
        Ok(())
    }
}

/// Leaves out what vanishes during the scan.
fn entries(directory: impl AsRef<Path>) -> impl Iterator<Item = DirEntry> {
    fs::read_dir(directory).into_iter().flatten().flatten()
}

fn is_directory(entry: &DirEntry) -> bool {
    entry.file_type().is_ok_and(|kind| kind.is_dir())
}

fn descendants(directory: &Path) -> Vec<DirEntry> {
    let mut found = Vec::new();
    for entry in entries(directory) {
        if is_directory(&entry) {
            found.extend(descendants(&entry.path()));
        }
        found.push(entry);
    }
    found
}
