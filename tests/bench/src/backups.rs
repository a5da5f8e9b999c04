//! Benchmarks backups, restores and recovery on one host, beside `tar` and restic alone.
//!
//! Each host's data is on a loop device. Repositories are directories with real keys, so every call pays for scrypt.

use std::fs::{self, File};
use std::io::Read as _;
use std::path::{Path, PathBuf};
use std::process::{Command, Stdio};
use std::time::{Duration, Instant};

use anyhow::{Context, bail, ensure};
use berth_harness::{Berth, FileSystem, Hosts, PostgresWriter, Repository, import_postgres_image, until};
use nix::sys::statfs::{TMPFS_MAGIC, statfs};

use crate::row::{self, MILLISECONDS};
use crate::stats::{comparison_row, configured_rounds, parse_env_var, print_table, sample_in_turns};

pub(crate) const PARTS: [&str; 3] = ["pause", "transfer", "changes"];

/// Many times what a slow disk needs for any step. Then the benchmark fails.
const TIMEOUT: Duration = Duration::from_secs(1_800);
/// The largest part needs this many times the base size on the disk. With less, none starts.
const SPACE_FACTOR: u64 = 18;
/// What a host's disk has beside the volumes and mirrors.
const SPARE_MEBIBYTES: u64 = 4_096;
const ROUNDS: usize = 3;

type Rows = Vec<Vec<String>>;

/// The base size in MiB. Fails if the disk is too small for it.
fn checked_size() -> anyhow::Result<u64> {
    let size: u64 = parse_env_var("BERTH_BENCH_MEBIBYTES").unwrap_or(1_024);
    let temporary = std::env::temp_dir();
    let (space, needed) = (rustix::fs::statvfs(&temporary)?, size * SPACE_FACTOR);
    ensure!(
        statfs(&temporary)?.filesystem_type() != TMPFS_MAGIC && space.f_bavail * space.f_frsize >= needed << 20,
        "set TMPDIR to a disk with {needed} MiB free, or lower BERTH_BENCH_MEBIBYTES"
    );
    Ok(size)
}

/// Prints the performance page's rows beside restic.
pub(crate) fn report_transfers() -> anyhow::Result<()> {
    let size = checked_size()?;
    let works = [
        (&*format!("first backup of {size} MiB"), "restic"),
        ("restore in place", "restic"),
        ("restore in place", "restic with `--verify`, and `sync`"),
        ("recovery on a new host, until the task runs", "restic"),
    ];
    for ((work, peer), samples) in works.into_iter().zip(sample_transfers(size)?) {
        row::print(work, peer, MILLISECONDS, samples)?;
    }
    Ok(())
}

/// Prints the performance page's row about a database during a backup.
pub(crate) fn report_pause() -> anyhow::Result<()> {
    let size = checked_size()?;
    let work = format!("longest gap between commits, PostgreSQL with {size} MiB");
    row::print(
        &work,
        "stop, `tar czf`, start",
        MILLISECONDS,
        sample_pauses(FileSystem::Ext4, size)?,
    )
}

pub(crate) fn run(part: &str) -> anyhow::Result<()> {
    let size = checked_size()?;
    let rows = match part {
        "pause" => {
            println!("\n# backups: PostgreSQL with {size} MiB under writes; the peer stops, runs `tar czf` and starts");
            vec![
                with_target(measure_pause(FileSystem::Ext4, size)?, "0.1"),
                with_target(measure_pause(FileSystem::Xfs, size)?, "0.03"),
            ]
        }
        "transfer" => measure_transfers(size)?,
        "changes" => measure_changes(10 * size)?,
        _ => bail!("the parts are {}", PARTS.join(", ")),
    };
    print_table(&["work", "Berth, ms", "peer, ms", "ratio", "at most"], &rows);
    Ok(())
}

fn with_target(mut row: Vec<String>, target: &str) -> Vec<String> {
    row.push(target.to_owned());
    row
}

fn execute(command: &mut Command) {
    berth_harness::run(command.stdin(Stdio::null()), TIMEOUT).ok();
}

/// Milliseconds, without paying for earlier writes.
fn time(work: impl FnOnce()) -> f64 {
    // The first sync only reaches the files behind the loop devices.
    rustix::fs::sync();
    rustix::fs::sync();
    let started = Instant::now();
    work();
    started.elapsed().as_secs_f64() * 1e3
}

/// Times both sides, which take turns to go first.
fn time_pair(round: usize, sides: [&dyn Fn(); 2]) -> [f64; 2] {
    let mut times = [0.0; 2];
    for side in [round % 2, 1 - round % 2] {
        times[side] = time(sides[side]);
    }
    times
}

/// Writes files of 1 MiB that never repeat, and compress to a half.
fn write_files(directory: &Path, numbers: impl Iterator<Item = u64>) -> anyhow::Result<()> {
    let (mut random, mut content) = (File::open("/dev/urandom")?, vec![b' '; 1 << 20]);
    for number in numbers {
        for page in content.chunks_mut(8_192) {
            random.read_exact(&mut page[..4_096])?;
        }
        let parent = directory.join((number / 100).to_string());
        fs::create_dir_all(&parent)?;
        fs::write(parent.join(number.to_string()), &content)?;
    }
    Ok(())
}

/// A cluster of one host with backups.
struct Site {
    hosts: Hosts,
    repository: Repository,
}

impl Site {
    fn start(file_system: FileSystem, mebibytes: u64) -> anyhow::Result<Self> {
        let hosts = Hosts::start_on(
            &Berth::new(crate::berth_program()?),
            1,
            file_system,
            mebibytes + SPARE_MEBIBYTES,
        );
        hosts.join_all();
        hosts.install_restic(0);
        let site = Self {
            hosts,
            repository: Repository::uninitialized(),
        };
        site.berth(0, &format!("cluster set --backup-to {}", site.repository.arguments()));
        Ok(site)
    }

    fn berth(&self, index: u8, line: &str) {
        let mut command = self
            .hosts
            .command(index, "berth.sock", &line.split_whitespace().collect::<Vec<_>>());
        self.hosts.lan.on_host(index, || execute(&mut command));
    }

    fn volume(&self, index: u8) -> PathBuf {
        self.hosts.path(index, "data/engine/volumes/data/_data")
    }

    /// Starts a service and saves its volume while that is empty, so that no scheduled backup disturbs. Then fills it.
    fn deploy(&self, mebibytes: u64) -> anyhow::Result<()> {
        let line = "service create -d --no-resolve-image --stop-signal KILL --mount src=data,dst=/data app sleep 99999";
        self.hosts.docker(0)[0].ok(&line.split_whitespace().collect::<Vec<_>>());
        self.wait_for_task(0);
        self.berth(0, "volume backup");
        write_files(&self.volume(0), 0..mebibytes)
    }

    fn wait_for_task(&self, index: u8) {
        until("the task to run", TIMEOUT, || {
            (!self.hosts.run_berth(index, &["ps", "-q"]).stdout.is_empty()).then_some(())
        });
    }
}

fn measure_pause(file_system: FileSystem, mebibytes: u64) -> anyhow::Result<Vec<String>> {
    let label = format!("longest time between commits, {file_system:?}");
    Ok(comparison_row(&label, sample_pauses(file_system, mebibytes)?))
}

fn sample_pauses(file_system: FileSystem, mebibytes: u64) -> anyhow::Result<[Vec<f64>; 2]> {
    let site = Site::start(file_system, 5 * mebibytes)?;
    import_postgres_image(&site.hosts);
    // A pause above the default limit should be a result, not an error.
    site.berth(0, "volume policy data --force --max-pause 2m");
    site.berth(0, "run -d --name db -p 5432:5432 -v data:/data postgres");
    let writer = PostgresWriter::start(&site.hosts.lan, mebibytes);
    site.berth(0, "volume backup");
    let archive = site.hosts.path(0, "data.tar.gz");
    let samples = sample_in_turns(|side| {
        // Otherwise all changes would stay in shared buffers, and the table's files would need no copy in the pause.
        let checkpoints = "while psql -qh 127.0.0.1 -c checkpoint; do sleep 0.5; done";
        let mut exec = site.hosts.command(
            0,
            "berth.sock",
            &["exec", "-d", "db", "busybox", "flock", "-n", "/tmp/lock"],
        );
        execute(exec.args(["sh", "-c", checkpoints]));
        let gap = writer.longest_gap_during(|| {
            if side == 0 {
                site.berth(0, "volume backup data");
            } else {
                site.berth(0, "stop -t 600 db");
                execute(
                    Command::new("tar")
                        .arg("czf")
                        .arg(&archive)
                        .arg(".")
                        .current_dir(site.volume(0)),
                );
                site.berth(0, "start db");
            }
        });
        Ok(gap.as_secs_f64() * 1e3)
    })?;
    ensure!(writer.count_lost_rows(&site.hosts.lan).0 == 0, "rows are lost");
    Ok(samples)
}

fn measure_transfers(mebibytes: u64) -> anyhow::Result<Rows> {
    println!("\n# backups: a service with {mebibytes} files of 1 MiB on ext4; the peer is restic alone");
    let works = [
        ("first backup", "1.3"),
        ("restore in place", "1.2"),
        ("the same, beside `restic restore --verify` and `sync`", ""),
        ("recovery on a new host, until the task runs", "1.5"),
    ];
    let rows = works.into_iter().zip(sample_transfers(mebibytes)?);
    Ok(rows
        .map(|((label, target), samples)| with_target(comparison_row(label, samples), target))
        .collect())
}

/// For each work of [`time_transfers`], each side's time in each round.
fn sample_transfers(mebibytes: u64) -> anyhow::Result<[[Vec<f64>; 2]; 4]> {
    let rounds = (0..configured_rounds(ROUNDS)).map(|round| time_transfers(round, mebibytes));
    let rounds = rounds.collect::<anyhow::Result<Vec<_>>>()?;
    Ok(std::array::from_fn(|work| {
        [0_usize, 1].map(|side| Vec::from_iter(rounds.iter().map(|times| times[work][side])))
    }))
}

/// Runs one round on new hosts and repositories.
fn time_transfers(round: usize, mebibytes: u64) -> anyhow::Result<[[f64; 2]; 4]> {
    let (mut site, alone) = (
        Site::start(FileSystem::Ext4, 7 * mebibytes)?,
        Repository::uninitialized(),
    );
    fs::write(alone.key_file(), Repository::KEY)?;
    alone.restic(&["init"]).ok();
    site.deploy(mebibytes)?;
    let save_alone = || execute(alone.command(&["backup", "."]).current_dir(site.volume(0)));
    let backup = time_pair(round, [&|| site.berth(0, "volume backup data"), &save_alone]);

    let (plain, checked) = (site.hosts.path(0, "data/plain"), site.hosts.path(0, "data/checked"));
    let restore_alone = || alone.restore("latest", &plain);
    let restore = time_pair(round, [&|| site.berth(0, "volume restore data --yes"), &restore_alone]);
    execute(Command::new("diff").arg("-r").arg(&plain).arg(site.volume(0)));
    site.hosts.process(0).kill();
    let verified = time(|| {
        execute(
            alone
                .command(&["restore", "--no-lock", "--sparse", "--verify", "latest", "--target"])
                .arg(&checked),
        );
        execute(Command::new("sync").arg("-f").arg(&checked));
    });

    let new = site.hosts.add_host();
    site.hosts.install_restic(new);
    let (snapshots, mut needed) = (site.repository.snapshots(), Vec::new());
    for suffix in ["/store.backup\"", ".tar\"", "/data\""] {
        let newest = snapshots.iter().rfind(|one| one["paths"].to_string().contains(suffix));
        needed.push(
            newest
                .and_then(|one| one["id"].as_str())
                .context("a snapshot is missing")?,
        );
    }
    let recover = || {
        site.berth(new, &format!("recover {}", site.repository.arguments()));
        site.berth(new, "volume restore --lost --yes");
        site.wait_for_task(new);
    };
    let fetch = || {
        for id in &needed {
            site.repository.restore(id, &site.hosts.path(new, "data/plain"));
        }
    };
    let recovery = time_pair(round, [&recover, &fetch]);
    execute(Command::new("diff").arg("-r").arg(&plain).arg(site.volume(new)));
    Ok([backup, restore, [restore[0], verified], recovery])
}

/// On XFS the mirror needs no space, and the first backup is the harder peer.
fn measure_changes(mebibytes: u64) -> anyhow::Result<Rows> {
    println!("\n# backups: a service with {mebibytes} files of 1 MiB on XFS; the peer is its first backup");
    let site = Site::start(FileSystem::Xfs, 3 * mebibytes)?;
    site.deploy(mebibytes)?;
    let back_up = || time(|| site.berth(0, "volume backup data"));
    let (first, mut later) = (back_up(), Vec::new());
    for offset in (0..100).take(configured_rounds(ROUNDS)) {
        write_files(&site.volume(0), (offset..mebibytes).step_by(100))?;
        later.push(back_up());
    }
    let firsts = vec![first; later.len()];
    Ok(vec![with_target(
        comparison_row("1 % of the files changed", [later, firsts]),
        "0.05",
    )])
}
