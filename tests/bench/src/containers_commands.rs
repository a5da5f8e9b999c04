//! Times complete `crun run` and `runc run` commands with the OCI configuration that Docker generates.

use std::path::{Path, PathBuf};
use std::process::{Command, Stdio};
use std::time::{Duration, Instant};

use anyhow::{Context, bail, ensure};
use berth_harness::{Scratch, reference_command, reference_version};
use serde_json::{Value, json};

use crate::containers::{Daemon, configured_rounds};
use crate::stats::median;

/// The hidden subcommand that times commands inside a private mount namespace.
pub(crate) const TIME_SUBCOMMAND: &str = "__time";

/// The directory of containerd's OCI bundles, under dockerd's exec root.
const BUNDLE_DIR: &str = "docker-run/containerd/daemon/io.containerd.runtime.v2.task/moby";

/// An OCI bundle: a root file system and `config.json`.
pub(crate) struct Bundle {
    path: PathBuf,
    state: PathBuf,
}

impl Bundle {
    /// Creates a bundle with Docker's configuration for a container without a network: capabilities, seccomp
    /// filter, limits and so on. Hooks and bind mounts, which need Docker, are removed.
    pub(crate) fn new(scratch: &Scratch, rootfs: &Path, docker: &Daemon) -> anyhow::Result<Bundle> {
        let path = scratch.join("bundle");
        let root = path.join("rootfs");
        std::fs::create_dir_all(&root)?;
        let unpacked = Command::new("tar")
            .arg("-xf")
            .arg(rootfs)
            .arg("-C")
            .arg(&root)
            .status()?;
        ensure!(unpacked.success(), "tar failed");
        let id = docker.start_container(&["sleep", "1000"], "")?;
        let config = scratch.join(BUNDLE_DIR).join(&id).join("config.json");
        let mut spec: Value = serde_json::from_slice(&std::fs::read(&config).context("docker's settings")?)?;
        docker.remove_container(&id)?;
        spec["root"] = json!({ "path": "rootfs" });
        spec.as_object_mut().context("no settings")?.remove("hooks");
        spec["process"]["args"] = json!(["true"]);
        spec["linux"]["cgroupsPath"] = json!("/berth-bench");
        let mounts = spec["mounts"].as_array_mut().context("no mounts")?;
        mounts.retain(|mount| mount["type"] != "bind");
        std::fs::write(path.join("config.json"), serde_json::to_vec(&spec)?)?;
        Ok(Bundle {
            path,
            state: scratch.join("state"),
        })
    }

    /// The median time of each command in milliseconds, with a pause before each run.
    pub(crate) fn time_oci_runtimes(&self, pause: Duration) -> anyhow::Result<Vec<(String, f64)>> {
        // crun rejects a hybrid cgroup layout, so unmount cgroup v2 in a private mount namespace.
        let script = "umount /sys/fs/cgroup/unified 2>/dev/null; exec \"$@\"";
        // Make the child find crun and runc in the same location as this process does.
        let inside = reference_command(std::env::current_exe()?);
        let output = Command::new("unshare")
            .args(["--mount", "sh", "-c", script, "sh"])
            .arg(inside.get_program())
            .args(inside.get_args())
            .arg(TIME_SUBCOMMAND)
            .args([&self.path, &self.state])
            .arg(pause.as_millis().to_string())
            .stderr(Stdio::inherit())
            .output()?;
        ensure!(
            output.status.success(),
            "timing the commands failed: {}",
            String::from_utf8_lossy(&output.stdout)
        );
        let medians: Value = serde_json::from_slice(&output.stdout)?;
        let rows = medians.as_object().context("no timings")?.iter();
        Ok(rows
            .map(|(name, value)| {
                let command = format!("{name} {} run", reference_version(name));
                (command, value.as_f64().unwrap_or(0.0))
            })
            .collect())
    }
}

/// Runs in the mount namespace that [`Bundle::time_oci_runtimes`] creates: times crun and runc and prints the
/// medians as JSON.
pub(crate) fn time_commands(args: &[&str]) -> anyhow::Result<()> {
    let [bundle, state, pause] = args else {
        bail!("two paths and a pause expected")
    };
    let pause = Duration::from_millis(pause.parse()?);
    let mut samples: [Vec<f64>; 2] = [Vec::new(), Vec::new()];
    for round in 0..=configured_rounds() {
        for (program, samples) in ["crun", "runc"].iter().zip(&mut samples) {
            std::thread::park_timeout(pause);
            let started = Instant::now();
            let status = Command::new(program)
                .args(["--root", state, "run", "--bundle", bundle])
                .arg(format!("bench-{round}"))
                .stdin(Stdio::null())
                .stdout(Stdio::null())
                .status()
                .with_context(|| format!("the benchmark needs {program}"))?;
            ensure!(status.success(), "{program} failed with {status}");
            if round > 0 {
                samples.push(started.elapsed().as_secs_f64() * 1e3);
            }
        }
    }
    let [crun, runc] = samples.map(median);
    println!("{}", json!({ "crun": crun, "runc": runc }));
    Ok(())
}
