//! Deploys a small stack many times on three hosts, and fails if anything on a host keeps growing.

mod limits;
mod sample;

use std::net::SocketAddr;
use std::time::{Duration, Instant};

use anyhow::ensure;
use berth_harness::{Berth, Hosts, Project, request};

use self::limits::Verdict;
use self::sample::Sample;
use super::testbed::Testbed;
use super::usage::pause;
use crate::stats::{parse_env_var, print_table};

const HOSTS: u8 = 3;
/// Ten in each third of the run, so that the peak of a third is near that of a sawtooth.
const SAMPLES: u32 = 30;
/// The store's log in memory takes up to 180 deploys to fill, which must be over within the middle third.
const MIN_DEPLOYS: u32 = 300;
/// Unused copies of binds pile up for as long as 80 minutes, which must also be over within the middle third.
const MINUTES: u32 = 125;
/// Lets the hosts remove what a deploy has superseded, and close its connections.
const SETTLE_TIME: Duration = Duration::from_secs(3);
const PORT: u16 = 8080;

const STACK: &str = r#"
secrets:
  token: {file: ./token}
volumes:
  data:
services:
  db:
    image: app
    command: [sh, -c, "echo ready > /data/index.html; exec httpd -f -h /data"]
    stop_signal: SIGKILL
    volumes: ["data:/data"]
  migration:
    build: web
    command: [wget, -qO-, "http://db/"]
    depends_on: [db]
  web:
    build: web
    command: [sh, -c, "echo started; exec httpd -f -h /www"]
    stop_signal: SIGKILL
    ports: ["8080:80"]
    volumes: ["./assets:/www/assets:ro"]
    secrets: [token]
    depends_on:
      migration: {condition: service_completed_successfully}
    deploy:
      replicas: 3
      update_config: {parallelism: 0, monitor: 100ms, order: start-first}
"#;

struct Run {
    bed: Testbed,
    stack: Project,
    started: Instant,
    /// From the start of one deploy to that of the next, unless the run is behind.
    interval: Duration,
    deploys: u32,
}

impl Run {
    fn start(berth: &Berth, interval: Duration) -> anyhow::Result<Self> {
        let mut bed = Testbed::start(berth, HOSTS);
        bed.grow_to(HOSTS)?;
        let stack = Project::new(&bed.hosts, "shop", STACK);
        stack.write("web/Dockerfile", "FROM app\nCOPY index.html /www/");
        Ok(Self {
            bed,
            stack,
            started: Instant::now(),
            interval,
            deploys: 0,
        })
    }

    /// Changes the image, the copy and the secret.
    fn deploy(&mut self) -> anyhow::Result<()> {
        pause((self.interval * self.deploys).saturating_sub(self.started.elapsed()));
        self.deploys += 1;
        for name in ["web/index.html", "assets/index.html", "token"] {
            self.stack.write(name, &self.deploys.to_string());
        }
        let output = self.stack.compose("up -d --copy-binds");
        ensure!(output.code == 0, "deploy {}: {}", self.deploys, output.stderr);
        Ok(())
    }

    /// One sample for each host.
    fn sample(&mut self) -> anyhow::Result<Vec<Sample>> {
        pause(SETTLE_TIME);
        expect_version(&self.bed.hosts, self.deploys)?;
        Sample::take_all(&mut self.bed.hosts, self.deploys, self.started.elapsed())
    }

    /// Removes the unused copies and the build cache. The deploy after that makes the hosts forget those images.
    fn sample_after_prune(&mut self) -> anyhow::Result<Vec<Sample>> {
        let arguments = ["image", "prune", "--all", "--force"];
        let mut prune = self.bed.hosts.command(0, "cluster.sock", &arguments);
        let output = prune.output()?;
        ensure!(output.status.success(), "{}", String::from_utf8_lossy(&output.stderr));
        self.deploy()?;
        self.sample()
    }
}

/// Checks the pages from the image and from the copy.
fn expect_version(hosts: &Hosts, version: u32) -> anyhow::Result<()> {
    for host in 0..HOSTS {
        let address = SocketAddr::from((hosts.lan.address(host), PORT));
        for path in ["/", "/assets/"] {
            let fetch = || request(address, "GET", path, &[], b"");
            let page = hosts.lan.run_in_bridge_netns(fetch)?.text();
            ensure!(
                page == version.to_string(),
                "host{host} serves {page:?} at {path} after deploy {version}"
            );
        }
    }
    Ok(())
}

pub(crate) fn check_levelling(berth: &Berth) -> anyhow::Result<()> {
    let deploys: u32 = parse_env_var("BERTH_BENCH_DEPLOYS").unwrap_or(1_000);
    ensure!(
        deploys >= MIN_DEPLOYS,
        "BERTH_BENCH_DEPLOYS must be at least {MIN_DEPLOYS}"
    );
    let minutes: u32 = parse_env_var("BERTH_BENCH_MINUTES").unwrap_or(MINUTES);
    println!("# deploys: {deploys} times a new image, copy and secret for a job and 3 replicas, on three hosts");
    let mut run = Run::start(berth, Duration::from_secs(60) * minutes / deploys)?;
    while run.deploys + 1 < deploys / SAMPLES {
        run.deploy()?;
    }
    let first_pruned = run.sample_after_prune()?;

    let mut series = Vec::from_iter(first_pruned.iter().map(|sample| vec![sample.clone()]));
    for number in 2..=SAMPLES {
        while run.deploys < deploys * number / SAMPLES {
            run.deploy()?;
        }
        for (host, (samples, sample)) in series.iter_mut().zip(run.sample()?).enumerate() {
            eprintln!("host{host}: {sample}");
            samples.push(sample);
        }
    }
    let last_pruned = run.sample_after_prune()?;

    let mut failures = print_verdicts(["peak of the middle third", "of the last"], |host| {
        limits::judge_run(&series[host])
    });
    failures.extend(print_verdicts(["after the first prune", "after the last"], |host| {
        limits::judge_prunes(&first_pruned[host], &last_pruned[host])
    }));
    ensure!(failures.is_empty(), "not levelled off: {}", failures.join("; "));
    Ok(())
}

/// Prints a row for each measure, with the hosts' values side by side. Returns the failures.
fn print_verdicts([earlier, later]: [&str; 2], judge: impl Fn(usize) -> Vec<Verdict>) -> Vec<String> {
    let by_host = Vec::from_iter((0..usize::from(HOSTS)).map(judge));
    let row = |(index, first): (usize, &Verdict)| {
        let cell = |value: fn(&Verdict) -> Option<f64>| {
            let values = by_host.iter().filter_map(|verdicts| value(&verdicts[index]));
            Vec::from_iter(values.map(|value| first.measure.format(value))).join(", ")
        };
        vec![
            first.measure.label().to_owned(),
            cell(|verdict| Some(verdict.earlier)),
            cell(|verdict| Some(verdict.later)),
            cell(|verdict| verdict.limit),
        ]
    };
    let rows = Vec::from_iter(by_host[0].iter().enumerate().map(row));
    print_table(&["on each host", earlier, later, "limit"], &rows);

    let mut failures = Vec::new();
    for (host, verdicts) in by_host.iter().enumerate() {
        let failed = verdicts.iter().filter(|verdict| verdict.has_failed());
        failures.extend(failed.map(|verdict| format!("{} on host{host}", verdict.measure.label())));
    }
    failures
}
