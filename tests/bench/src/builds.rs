//! Benchmarks buildx builds against dockerd's BuildKit: cached steps, a no-op step, then a Compose project
//! with many services.

use std::path::PathBuf;
use std::time::Instant;

use anyhow::{Context, ensure};
use berth_harness::{Berth, Dockerd, Engine, Scratch, reference_version, request_unix, write_busybox_rootfs};
use serde_json::Value;

use crate::clients::Client;
use crate::compose;
use crate::containers::import_app_image;
use crate::row::{self, MILLISECONDS};
use crate::stats::{configured_rounds, median, print_table};

/// Number of measured rounds per benchmark case; `BERTH_BENCH_ROUNDS` overrides it.
const MEASURED_ROUNDS: usize = 15;

/// A Dockerfile with ten steps after `FROM`, covering the common instructions.
const CACHED_DOCKERFILE: &str = "FROM app\nENV A=1\nWORKDIR /app\nCOPY a ./\nRUN echo one > one\nCOPY b c ./\nRUN echo two > two\n\
                      LABEL a=b\nEXPOSE 80\nUSER 1000\nCMD [\"true\"]\n";

/// The labels of the measurements, all in milliseconds.
const MEASUREMENT_LABELS: [&str; 4] = [
    "ten cached steps, by docker's client with buildx",
    "`docker buildx version`, the client's own time",
    "`RUN true`, minus the time of an empty build",
    "a container of `true`: create, start, wait, remove",
];

struct BenchTarget {
    name: &'static str,
    client: Client,
    socket: PathBuf,
    /// The build context directories.
    cached: String,
    baseline: String,
    run: String,
}

/// Creates a build context directory with a Dockerfile.
fn create_build_context(scratch: &Scratch, name: &str, dockerfile: &str) -> anyhow::Result<String> {
    let folder = scratch.join(name);
    std::fs::create_dir_all(&folder)?;
    std::fs::write(folder.join("Dockerfile"), dockerfile)?;
    for name in ["a", "b", "c"] {
        std::fs::write(folder.join(name), name.repeat(1000))?;
    }
    Ok(folder.to_string_lossy().into_owned())
}

impl BenchTarget {
    fn new(name: &'static str, client: Client, socket: PathBuf, scratch: &Scratch) -> anyhow::Result<Self> {
        import_app_image(&socket, &write_busybox_rootfs(scratch.path()))?;
        Ok(Self {
            name,
            client,
            socket,
            cached: create_build_context(scratch, "cached", CACHED_DOCKERFILE)?,
            baseline: create_build_context(scratch, "nothing", "FROM app\n")?,
            run: create_build_context(scratch, "run", "FROM app\nRUN true\n")?,
        })
    }

    fn time_docker_command(&self, args: &[&str]) -> anyhow::Result<f64> {
        self.client.time_command(&self.socket, args).context(self.name)
    }

    fn time_container_run(&self) -> anyhow::Result<f64> {
        let send = |method: &str, target: &str, body: &[u8]| {
            let json = [("Content-Type", "application/json")];
            let response = request_unix(&self.socket, method, target, &json, body)?;
            ensure!(response.status < 300, "{} {target}: {}", self.name, response.text());
            Ok(response)
        };
        let started = Instant::now();
        let created = send("POST", "/v1.41/containers/create", br#"{"Image":"app","Cmd":["true"]}"#)?;
        let created: Value = serde_json::from_slice(&created.body)?;
        let path = format!("/v1.41/containers/{}", created["Id"].as_str().unwrap_or_default());
        send("POST", &format!("{path}/start"), b"")?;
        send("POST", &format!("{path}/wait"), b"")?;
        send("DELETE", &path, b"")?;
        Ok(started.elapsed().as_secs_f64() * 1e3)
    }

    fn measure_round(&self) -> anyhow::Result<[f64; MEASUREMENT_LABELS.len()]> {
        let baseline = self.time_docker_command(&["build", "--no-cache", &self.baseline])?;
        Ok([
            self.time_docker_command(&["build", "-t", "built", &self.cached])?,
            self.time_docker_command(&["buildx", "version"])?,
            self.time_docker_command(&["build", "--no-cache", &self.run])? - baseline,
            self.time_container_run()?,
        ])
    }
}

pub(crate) fn run() -> anyhow::Result<()> {
    let rounds = configured_rounds(MEASURED_ROUNDS);
    let scratch = Scratch::new();
    let client = Client::new(&scratch)?;
    println!(
        "\n# builds: medians of {rounds}, beside docker {} with its BuildKit; buildx {}, Compose {}",
        reference_version("dockerd"),
        client.version(&["buildx", "version"])?,
        client.version(&["compose", "version"])?
    );
    with_both_daemons(&scratch, &client, |targets| {
        measure_builds(rounds, targets)?;
        let sockets = targets.each_ref().map(|target| target.socket.clone());
        compose::measure_up_and_down(&scratch, rounds, &client, sockets)
    })
}

/// Prints the rows of the performance page.
pub(crate) fn report() -> anyhow::Result<()> {
    let scratch = Scratch::new();
    let client = Client::new(&scratch)?;
    with_both_daemons(&scratch, &client, |targets| {
        // The first row fills the cache for the second.
        for (work, flag) in [
            ("build ten steps", "--no-cache=true"),
            ("the same, cached", "--no-cache=false"),
        ] {
            row::compare(work, "Docker", MILLISECONDS, |side| {
                targets[side].time_docker_command(&["build", flag, "-t", "built", &targets[side].cached])
            })?;
        }
        let project = compose::write_project(&scratch)?;
        row::compare("`docker compose up` of ten services", "Docker", MILLISECONDS, |side| {
            compose::time_up(&project, || client.command(&targets[side].socket, &["compose"]))
        })
    })
}

fn with_both_daemons(
    scratch: &Scratch,
    client: &Client,
    measure: impl FnOnce(&[BenchTarget; 2]) -> anyhow::Result<()> + Send,
) -> anyhow::Result<()> {
    let berth = Berth::new(crate::berth_program()?);
    let mut engine = Engine::start(&berth, scratch, &[]);
    let ours = BenchTarget::new("berth", client.clone(), engine.socket(), scratch)?;
    let measured = std::thread::scope(|scope| {
        // Use a separate thread, because starting dockerd moves the calling thread into a new network namespace.
        let measuring = scope.spawn(|| {
            let dockerd = Dockerd::start(scratch);
            let theirs = BenchTarget::new("docker", client.clone(), dockerd.socket(), scratch)?;
            let measured = measure(&[ours, theirs]);
            dockerd.remove_all_objects();
            measured
        });
        measuring.join().expect("the benchmark thread does not panic")
    });
    engine.teardown();
    measured
}

fn measure_builds(rounds: usize, targets: &[BenchTarget; 2]) -> anyhow::Result<()> {
    let mut samples: [Vec<[f64; MEASUREMENT_LABELS.len()]>; 2] = [Vec::new(), Vec::new()];
    for round in 0..=rounds {
        for (target, samples) in targets.iter().zip(&mut samples) {
            let times = target.measure_round()?;
            // The first round only warms the build cache.
            if round > 0 {
                samples.push(times);
            }
        }
    }
    let rows = MEASUREMENT_LABELS.iter().enumerate().map(|(at, label)| {
        let [ours, theirs] = [&samples[0], &samples[1]].map(|all| median(all.iter().map(|times| times[at]).collect()));
        vec![
            (*label).to_owned(),
            format!("{ours:.1}"),
            format!("{theirs:.1}"),
            format!("{:.2}", ours / theirs),
        ]
    });
    print_table(&["build", "Berth ms", "docker ms", "ratio"], &rows.collect::<Vec<_>>());
    Ok(())
}
