//! Measures the rows of docs/reference/performance.md, and nothing else.

mod stores;

use std::path::Path;
use std::process::{Command, Stdio};
use std::time::Instant;

use anyhow::{Context, ensure};
use berth_harness::{Berth, RESTIC, reference_client_path, reference_command};

use crate::clients::{PLUGIN_DIR, printed_version};
use crate::https::peers::conda_program;
use crate::{
    backups, builds, bursts, catalog, container_keys, containers, discovery, https, images, keys, network, projects,
    services,
};

/// The hidden subcommand that runs one part, so that not even an abort stops the others.
pub(crate) const PART_SUBCOMMAND: &str = "__part";

/// A name, the default of `BERTH_BENCH_ROUNDS`, and what prints the rows.
type Part = (&'static str, &'static str, fn() -> anyhow::Result<()>);

/// The most important come first. The rounds are odd, so that a median is a sample.
const PARTS: [Part; 22] = [
    ("keys", "3", keys::report_keys),
    ("members", "3", keys::report_three_members),
    ("network", "5", network::report),
    ("containers", "15", containers::report),
    ("services", "3", services::report),
    ("https", "3", https::report),
    ("backups", "1", backups::report_transfers),
    ("million", "3", keys::report_million),
    ("renewals", "1", keys::report_renewals),
    ("tls", "3", keys::report_tls),
    ("skewed", "3", keys::report_skewed),
    ("limits", "3", keys::report_limits),
    ("leader", "3", stores::report_leader_loss),
    ("watches", "3", stores::report_watches),
    ("builds", "5", builds::report),
    ("pull", "3", images::report),
    ("dns", "3", discovery::report),
    ("lookups", "5", container_keys::report),
    ("kv", "3", catalog::report_key_values),
    ("bursts", "1", bursts::report),
    ("pause", "1", backups::report_pause),
    // Deleting its many files is slow on a disk that discards blocks.
    ("copies", "9", projects::report_copies),
];

/// The parts that measure the store.
pub(crate) const STORE_PARTS: [&str; 9] = [
    "keys", "million", "members", "skewed", "renewals", "tls", "limits", "watches", "leader",
];

/// Defaults that keep the whole run within 45 minutes on two cores.
const SIZES: [(&str, &str); 2] = [("BERTH_BENCH_SECONDS", "2"), ("BERTH_BENCH_MEBIBYTES", "512")];

/// Several times what the longest part needs. Then it is killed, and fails.
const PART_TIMEOUT: &str = "30m";

/// Runs as PID 1 of a part's namespaces, so its exit ends all that a failed part has left running. The harness names
/// cgroups by process ID, so those start after `$0`.
const INIT_SCRIPT: &str = r#"echo $0 > /proc/sys/kernel/ns_last_pid
    mkdir -p /run/netns && mount -t tmpfs tmpfs /run/netns && ip link set lo up && sync && "$@"; exit"#;

fn find_part(name: &str) -> anyhow::Result<Part> {
    let part = PARTS.into_iter().find(|part| part.0 == name);
    part.with_context(|| format!("the parts are {}", PARTS.map(|part| part.0).join(", ")))
}

/// Runs the named parts, or all. Fails at the end if any has failed.
pub(crate) fn run(names: &[&str]) -> anyhow::Result<()> {
    let parts: anyhow::Result<Vec<Part>> = names.iter().copied().map(find_part).collect();
    let parts = if names.is_empty() { PARTS.to_vec() } else { parts? };
    println!(
        "Binary: {}",
        Berth::new(crate::berth_program()?).run(&["--version"]).ok()
    );
    // The parts have no network, so they could not install it. Without it, only `kv` fails.
    let consul = catalog::consul_program().unwrap_or_default();
    println!("Peers: {}", describe_peers(&consul));
    println!("Machine: {}", describe_machine()?);
    let mut failed = Vec::new();
    for (number, (name, rounds, _)) in (0..).zip(parts) {
        println!("\n# {name}");
        let mut command = isolated_command(number)?;
        for (variable, default) in SIZES.into_iter().chain([("BERTH_BENCH_ROUNDS", rounds)]) {
            if let Ok(value) = std::env::var(variable) {
                println!("Overridden: {variable}={value}");
            } else {
                command.env(variable, default);
            }
        }
        let started = Instant::now();
        let status = command.args([PART_SUBCOMMAND, name]).stdin(Stdio::null()).status()?;
        let outcome = if status.success() { "ok" } else { "FAILED" };
        println!("{name}: {outcome} after {} s", started.elapsed().as_secs());
        failed.extend((!status.success()).then_some(name));
    }
    ensure!(failed.is_empty(), "these parts failed: {}", failed.join(" "));
    Ok(())
}

/// This program, apart from the machine's processes, mounts and firewall rules.
fn isolated_command(number: u32) -> anyhow::Result<Command> {
    let mut command = Command::new("timeout");
    command
        .args(["--foreground", "--verbose", "--signal=KILL", PART_TIMEOUT])
        .args([
            "unshare",
            "--net",
            "--pid",
            "--mount-proc",
            "--kill-child",
            "sh",
            "-c",
            INIT_SCRIPT,
        ])
        .arg((std::process::id() + number).to_string())
        .arg(std::env::current_exe()?);
    Ok(command)
}

pub(crate) fn run_part(name: &str) -> anyhow::Result<()> {
    find_part(name)?.2()
}

/// A missing peer fails only the parts that need it.
fn describe_peers(consul: &Path) -> String {
    let plugin = |name: &str| Command::new(reference_client_path(&format!("{PLUGIN_DIR}/docker-{name}")));
    let mut shell = Command::new("sh");
    shell.arg("-c");
    let peers = [
        ("etcd", reference_command("etcd"), "--version"),
        ("Docker", reference_command("dockerd"), "--version"),
        ("buildx", plugin("buildx"), "version"),
        ("Compose", plugin("compose"), "version"),
        ("crun", reference_command("crun"), "--version"),
        ("runc", reference_command("runc"), "--version"),
        ("wireguard-go", Command::new("wireguard-go"), "--version"),
        ("unbound", Command::new("unbound"), "-V"),
        ("dnsmasq", Command::new("dnsmasq"), "--version"),
        ("rsync", Command::new("rsync"), "--version"),
        ("restic", Command::new(RESTIC), "version"),
        ("Caddy", Command::new(conda_program("caddy")), "version"),
        ("Traefik", Command::new(conda_program("traefik")), "version"),
        ("nginx", shell, "nginx -v 2>&1 | tr / ' '"),
        ("Consul", Command::new(consul), "version"),
    ];
    let versions = peers.map(|(name, mut command, argument)| {
        let version = printed_version(command.arg(argument));
        format!("{name} {}", version.as_deref().unwrap_or("missing"))
    });
    versions.join(", ")
}

fn describe_machine() -> anyhow::Result<String> {
    let processors = std::fs::read_to_string("/proc/cpuinfo")?;
    let model = processors.lines().find_map(|line| line.strip_prefix("model name\t: "));
    let kernel = std::fs::read_to_string("/proc/sys/kernel/osrelease")?;
    Ok(format!(
        "{} cores of {}, Linux {}",
        std::thread::available_parallelism()?,
        model.unwrap_or(std::env::consts::ARCH),
        kernel.trim().split('-').next().unwrap_or_default()
    ))
}
