//! Benchmarks image pull (from a local registry), push, save and load against dockerd.

use std::path::{Path, PathBuf};
use std::process::Command;

use anyhow::{Context, ensure};
use berth_harness::{Berth, Disk, Dockerd, Engine, Registry, Scratch, reference_version, write_busybox_rootfs};

use crate::clients::Client;
use crate::containers::{Daemon, import_app_image};
use crate::images_pull::{measure_container_starts, unpack_by_tar};
use crate::row::{self, MILLISECONDS};
use crate::stats::{configured_rounds, median, print_table};

/// Number of times each image operation is measured.
const MEASURED_ROUNDS: usize = 3;
/// The number of layers in the benchmark image, and the size of each. Layers are filled with files from this machine.
const LAYER_COUNT: usize = 12;
const LAYER_BYTES: u64 = 25 << 20;
/// Larger files are left out, so that no layer is much larger than stated.
const MAX_FILE_BYTES: u64 = 2 << 20;
/// The layers of the image that the performance page pulls.
const REPORTED_LAYER_COUNT: usize = 4;
/// The size of the disk that both daemons use. Its backing file is sparse.
const DISK_MEBIBYTES: u64 = 12 << 10;

/// The registry's `nice` value.
const REGISTRY_PRIORITY: i32 = 10;

/// Berth or dockerd, driven by the Docker CLI.
struct DaemonUnderTest {
    name: &'static str,
    client: Client,
    socket: PathBuf,
    registry: String,
}

impl DaemonUnderTest {
    /// Runs a Docker CLI command and returns its duration in milliseconds.
    fn time_docker_command(&self, arguments: &[&str]) -> anyhow::Result<f64> {
        self.client.time_command(&self.socket, arguments).context(self.name)
    }

    fn image(&self) -> String {
        format!("{}/large:1", self.registry)
    }

    /// Times four image operations: pull, save, load into a daemon that lacks the image, and push to an empty
    /// repository.
    fn measure_round(&self, scratch: &Scratch, round: usize) -> anyhow::Result<[f64; 4]> {
        let (image, file) = (self.image(), scratch.join("saved.tar"));
        let file = file.to_string_lossy();
        let other = format!("{}/other{round}{}:1", self.registry, self.name);
        let pull = self.time_docker_command(&["pull", "-q", &image])?;
        let save = self.time_docker_command(&["save", "-o", &file, &image])?;
        self.time_docker_command(&["rmi", &image])?;
        let load = self.time_docker_command(&["load", "-q", "-i", &file])?;
        self.time_docker_command(&["tag", &image, &other])?;
        let push = self.time_docker_command(&["push", "-q", &other])?;
        self.time_docker_command(&["rmi", &other, &image])?;
        std::fs::remove_file(&*file)?;
        Ok([pull, save, load, push])
    }
}

impl DaemonUnderTest {
    /// Container start times on an idle daemon and during a pull.
    fn measure_container_starts(&self, scratch: &Scratch) -> anyhow::Result<[f64; 2]> {
        import_app_image(&self.socket, &write_busybox_rootfs(scratch.path()))?;
        let daemon = Daemon {
            socket: self.socket.clone(),
            name: self.name,
            network: "bridge",
        };
        let image = self.image();
        let times = measure_container_starts(&daemon, || self.time_docker_command(&["pull", "-q", &image]).map(drop))?;
        self.time_docker_command(&["rmi", &image])?;
        Ok(times)
    }
}

fn run_tool(program: &str, arguments: &[&str]) -> anyhow::Result<()> {
    let output = Command::new(program)
        .args(arguments)
        .output()
        .with_context(|| program.to_owned())?;
    ensure!(
        output.status.success(),
        "{program}: {}",
        String::from_utf8_lossy(&output.stderr)
    );
    Ok(())
}

/// Starts a registry at low CPU priority, since it would normally run on another host.
fn start_low_priority_registry(scratch: &Scratch) -> anyhow::Result<Registry> {
    let start = || {
        // On Linux this lowers the CPU priority of only this thread and the registry process that it spawns.
        rustix::process::setpriority_process(None, REGISTRY_PRIORITY)?;
        Ok(Registry::start(scratch))
    };
    std::thread::scope(|scope| scope.spawn(start).join().expect("it does not panic"))
}

/// Pushes an image built from this machine's programs and libraries to a registry.
fn push_test_image(scratch: &Scratch, registry: &str, layers: usize) -> anyhow::Result<()> {
    let layout = scratch.join("layout");
    let image = format!("{}:1", layout.display());
    run_tool("umoci", &["init", "--layout", &layout.to_string_lossy()])?;
    run_tool("umoci", &["new", "--image", &image])?;
    let mut files = files_below(Path::new("/usr"), layers as u64 * (LAYER_BYTES + MAX_FILE_BYTES))?.into_iter();
    for number in 0..layers {
        let (list, archive) = (scratch.join("list"), scratch.join("layer.tar"));
        let mut bytes = 0;
        let mut names = String::new();
        for (path, size) in files.by_ref() {
            names.push_str(&format!("{}\n", path.display()));
            bytes += size;
            if bytes >= LAYER_BYTES {
                break;
            }
        }
        ensure!(
            bytes >= LAYER_BYTES,
            "this machine has too few files for layer {number}"
        );
        std::fs::write(&list, names)?;
        run_tool(
            "tar",
            &[
                "-cPf",
                &archive.to_string_lossy(),
                "--transform=s,^/,,",
                "-T",
                &list.to_string_lossy(),
            ],
        )?;
        run_tool(
            "umoci",
            &["raw", "add-layer", "--image", &image, &archive.to_string_lossy()],
        )?;
    }
    let to = format!("docker://{registry}/large:1");
    run_tool(
        "skopeo",
        &[
            "copy",
            "--insecure-policy",
            "--dest-tls-verify=false",
            &format!("oci:{image}"),
            &to,
        ],
    )
}

/// Regular files under `root` with their sizes, in a deterministic order, until they have `missing` bytes.
fn files_below(root: &Path, mut missing: u64) -> anyhow::Result<Vec<(PathBuf, u64)>> {
    let mut files = Vec::new();
    let mut pending = vec![root.to_owned()];
    while missing > 0
        && let Some(directory) = pending.pop()
    {
        let entries: Result<Vec<_>, _> = std::fs::read_dir(&directory)?.collect();
        let mut paths: Vec<PathBuf> = entries?.iter().map(std::fs::DirEntry::path).collect();
        paths.sort();
        for path in paths {
            let metadata = path.symlink_metadata()?;
            if metadata.is_dir() {
                pending.push(path);
            } else if metadata.is_file() && metadata.len() <= MAX_FILE_BYTES {
                missing = missing.saturating_sub(metadata.len());
                files.push((path, metadata.len()));
            }
        }
    }
    Ok(files)
}

pub(crate) fn run() -> anyhow::Result<()> {
    println!(
        "\n# images: {LAYER_COUNT} layers of {} MiB by docker's client, medians of {}, beside docker {}",
        LAYER_BYTES >> 20,
        configured_rounds(MEASURED_ROUNDS),
        reference_version("dockerd")
    );
    with_both_daemons(LAYER_COUNT, measure_image_operations)
}

/// Prints the row of the performance page.
pub(crate) fn report() -> anyhow::Result<()> {
    with_both_daemons(REPORTED_LAYER_COUNT, |_, sides| {
        let work = format!("pull {REPORTED_LAYER_COUNT} layers of {} MiB", LAYER_BYTES >> 20);
        row::compare(&work, "Docker", MILLISECONDS, |side| {
            let (daemon, image) = (&sides[side], sides[side].image());
            // Neither pays for the other's writes.
            rustix::fs::sync();
            let time = daemon.time_docker_command(&["pull", "-q", &image])?;
            daemon.time_docker_command(&["rmi", &image])?;
            Ok(time)
        })
    })
}

fn with_both_daemons(
    layers: usize,
    measure: fn(&Scratch, &[DaemonUnderTest; 2]) -> anyhow::Result<()>,
) -> anyhow::Result<()> {
    // Use a fresh disk image: if the host's file system discards (TRIMs) blocks on every delete, Berth and
    // dockerd would both stall on it for minutes.
    let host = Scratch::new();
    let disk = Disk::new(host.join("image"), host.join("disk"), DISK_MEBIBYTES);
    let scratch = Scratch::new_in(&host.join("disk"));
    let registry = start_low_priority_registry(&scratch)?;
    push_test_image(&scratch, &registry.address().to_string(), layers)?;
    let berth = Berth::new(crate::berth_program()?);
    let mut engine = Engine::start(&berth, &scratch, &[]);
    let client = Client::new(&scratch)?;
    let ours = DaemonUnderTest {
        name: "berth",
        client: client.clone(),
        socket: engine.socket(),
        registry: registry.address().to_string(),
    };
    // dockerd has its own network namespace, with a second registry that serves the same files.
    let measured = std::thread::scope(|scope| {
        let measuring = scope.spawn(|| {
            let dockerd = Dockerd::start(&scratch);
            let registry = start_low_priority_registry(&scratch)?;
            let theirs = DaemonUnderTest {
                name: "docker",
                client,
                socket: dockerd.socket(),
                registry: registry.address().to_string(),
            };
            let measured = measure(&scratch, &[ours, theirs]);
            dockerd.remove_all_objects();
            measured
        });
        measuring.join().expect("it does not panic")
    });
    engine.teardown();
    drop((registry, scratch, disk));
    measured
}

fn measure_image_operations(scratch: &Scratch, sides: &[DaemonUnderTest; 2]) -> anyhow::Result<()> {
    let mut samples: [Vec<[f64; 4]>; 2] = [Vec::new(), Vec::new()];
    for round in 0..=configured_rounds(MEASURED_ROUNDS) {
        for (side, samples) in sides.iter().zip(&mut samples) {
            let times = side.measure_round(scratch, round)?;
            if round > 0 {
                samples.push(times);
            }
        }
    }
    let tar = (0..configured_rounds(MEASURED_ROUNDS))
        .map(|_| unpack_by_tar(&scratch.join("layout"), &scratch.join("unpacked")));
    let tar = median(tar.collect::<anyhow::Result<_>>()?);
    let mut starts = Vec::new();
    for side in sides {
        starts.push(side.measure_container_starts(scratch)?);
    }
    let rows = ["pull", "save", "load", "push"].iter().enumerate().map(|(at, what)| {
        let [ours, theirs] = [&samples[0], &samples[1]].map(|all| median(all.iter().map(|times| times[at]).collect()));
        vec![
            (*what).to_owned(),
            format!("{ours:.0}"),
            format!("{theirs:.0}"),
            format!("{:.2}", ours / theirs),
        ]
    });
    let rows: Vec<Vec<String>> = rows.collect();
    print_table(&["an image of 300 MiB", "Berth ms", "docker ms", "ratio"], &rows);
    println!("\n`tar` unpacks the same layers, as many at once as there are processors, and syncs in {tar:.0} ms");
    let rows = sides.iter().zip(starts).map(|(side, [alone, during_pull])| {
        vec![
            side.name.to_owned(),
            format!("{alone:.1}"),
            format!("{during_pull:.1}"),
            format!("{:.2}", during_pull / alone),
        ]
    });
    let rows: Vec<Vec<String>> = rows.collect();
    print_table(&["start of a container, ms", "alone", "during a pull", "ratio"], &rows);
    Ok(())
}
