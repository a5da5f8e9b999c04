//! The pause of a backup, and the space of its mirror.

use std::fs;
use std::process::Command;
use std::time::{Duration, Instant};

use berth_harness::{Disk, PausePoint, Process, run, until};
use nix::sys::signal::{Signal, kill};
use nix::unistd::Pid;

use super::{BACKUP_TIMEOUT, Site};
use crate::network::{expect_eq, expect_that};
use crate::volumes::volume_path;

/// Stores `1` in a mapped page of a file, and at `SIGUSR1` stores `2` and exits.
const MAPPED_WRITER_SCRIPT: &str = "import mmap, os, signal, sys
signal.pthread_sigmask(signal.SIG_BLOCK, [signal.SIGUSR1])
page = mmap.mmap(os.open(sys.argv[1], os.O_RDWR), 1)
page[:] = b'1'
signal.sigwait([signal.SIGUSR1])
page[:] = b'2'";

/// Runs `db`, which keeps appending to `log` in the volume `data`. No scheduled backup follows.
fn start_with_writer() -> Site {
    let site = Site::start(1);
    site.berth("volume policy data --max-pause 5m --force").ok();
    let script = "trap exit TERM; while :; do echo >> /data/log; sleep 0.2; done";
    site.docker_on(0, &format!("run -d --name db -v data:/data app sh -c '{script}'"))
        .ok();
    site.berth("volume backup data").ok();
    site
}

/// Starts a backup, and holds it within its pause.
fn freeze(site: &Site) -> (PausePoint, Process) {
    let point = site.hosts.pause_at(0, "backup-frozen");
    let backup = site.spawn(0, "volume backup data");
    point.wait_until_reached();
    (point, backup)
}

#[track_caller]
fn finish((point, mut backup): (PausePoint, Process), code: i32) -> String {
    drop(point);
    assert_eq!(backup.wait(BACKUP_TIMEOUT).code(), Some(code), "{}", backup.output());
    backup.output()
}

fn status(site: &Site) -> String {
    site.docker_on(0, "inspect -f {{.State.Status}} db").ok().to_owned()
}

fn kill_freeze_process(site: &mut Site) {
    let daemon = site.hosts.process(0).id().to_string();
    let found = run(
        Command::new("pgrep").args(["-P", &daemon, "-x", "berth-freeze"]),
        BACKUP_TIMEOUT,
    );
    kill(Pid::from_raw(found.ok().parse().unwrap()), Signal::SIGKILL).unwrap();
}

#[test]
fn nothing_writes_during_a_pause_and_commands_keep_their_effect() {
    let site = start_with_writer();
    let script = "while :; do echo >> /data/log; sleep 0.2; done";
    site.docker_on(0, &format!("run -d --name heir --volumes-from db app sh -c '{script}'"))
        .ok();
    let path = volume_path(&site.hosts, 0, "data");
    site.docker_on(
        0,
        &format!(
            "volume create -o o=bind -o type=none -o device={} alias",
            path.display()
        ),
    )
    .ok();
    site.docker_on(0, &format!("run -d --name alias -v alias:/data app sh -c '{script}'"))
        .ok();
    site.docker_on(0, "create --name late -v data:/data app sh -c 'echo > /data/started'")
        .ok();
    site.docker_on(0, "run -d --name other app sleep 1000").ok();
    let copied = site.hosts.path(0, "copied");
    fs::write(&copied, "\n").unwrap();
    let written = || ["started", "executed", "copied"].map(|file| site.read(0, "data", file).len());

    let held = freeze(&site);
    let log = site.read(0, "data", "log");
    let lines = [
        "start late".to_owned(),
        "exec db busybox cp /data/log /data/executed".to_owned(),
        format!("cp {} db:/data", copied.display()),
    ];
    let waiting = lines.map(|line| site.spawn(0, &line));
    site.docker_on(0, "exec other sleep 1").ok();
    assert_eq!(status(&site), "running");
    assert_eq!((written(), site.read(0, "data", "log")), ([0; 3], log));
    finish(held, 0);
    for mut command in waiting {
        assert!(command.wait(BACKUP_TIMEOUT).success(), "{}", command.output());
    }
    expect_that(written, |lengths| !lengths.contains(&0));

    // The second attempt finds the container paused.
    let held = freeze(&site);
    site.docker_on(0, "pause db").ok();
    finish(held, 0);
    assert!(status(&site) == "paused" && site.has_frozen_container(0));
    site.docker_on(0, "unpause db").ok();
    assert!(!site.has_frozen_container(0));

    let held = freeze(&site);
    site.docker_on(0, "stop -t 1000 db").ok();
    site.docker_on(0, "rm -f db heir alias late").ok();
    finish(held, 0);

    let held = freeze(&site);
    site.docker_on(0, "volume rm data").ok();
    site.docker_on(0, "volume create data").ok();
    assert!(finish(held, 1).contains("removed"));
}

/// <https://github.com/jareware/docker-volume-backup/issues/17>
#[test]
fn pause_that_outlasts_a_health_check_replaces_no_task() {
    const PROBE_TIMEOUT: Duration = Duration::from_secs(15);
    let site = Site::start(1);
    site.berth("volume policy data --max-pause 5m --force").ok();
    site.docker(&format!(
        "service create -d --no-resolve-image --name db --mount src=data,dst=/data --health-retries 1 \
         --health-interval 10ms --health-timeout {PROBE_TIMEOUT:?} --health-cmd 'sleep 1; echo >> /data/probes' \
         app sleep 1000"
    ))
    .ok();
    let probes = || site.read(0, "data", "probes").len();
    expect_that(probes, |count| *count > 1);
    let tasks = site.docker("service ps -q db").stdout;
    let held = freeze(&site);
    let (before, start) = (probes(), Instant::now());
    until("the probe's timeout", BACKUP_TIMEOUT, || {
        (start.elapsed() > PROBE_TIMEOUT).then_some(())
    });
    finish(held, 0);
    expect_that(probes, |count| *count > before + 2);
    assert_eq!(site.docker("service ps -q db").ok().trim(), tasks.trim());
}

/// <https://github.com/Dokploy/dokploy/issues/4263>
#[test]
fn pause_ends_whichever_process_dies_or_hangs() {
    let mut site = start_with_writer();
    let held = freeze(&site);
    assert!(site.has_frozen_container(0));
    kill_freeze_process(&mut site);
    expect_eq(|| site.has_frozen_container(0), false);
    assert!(finish(held, 1).contains("the pause ended before the copy was complete"));

    let held = freeze(&site);
    site.hosts.process(0).signal(Signal::SIGSTOP);
    kill_freeze_process(&mut site);
    site.hosts.process(0).kill();
    drop(held);
    site.hosts.start_host(0, "host0");
    assert_eq!(status(&site), "running");
    expect_that(|| site.berth("volume backup data"), |output| output.code == 0);
    assert!(!site.has_frozen_container(0));

    site.berth("volume policy data --max-pause 20s").ok();
    let held = freeze(&site);
    site.hosts.process(0).signal(Signal::SIGSTOP);
    until("the deadline", BACKUP_TIMEOUT, || {
        (!site.has_frozen_container(0)).then_some(())
    });
    site.hosts.process(0).signal(Signal::SIGCONT);
    finish(held, 1);
}

#[test]
fn mirror_on_ext4_has_stores_to_dirty_pages_and_leaves_the_last_tenth() {
    let site = Site::start(1);
    let data = volume_path(&site.hosts, 0, "data");
    let volumes = data.ancestors().nth(2).unwrap();
    let _disk = Disk::new(site.hosts.path(0, "volumes.img"), volumes.to_owned(), 32);
    site.berth("volume policy data --max-pause 5m --force").ok();
    site.docker_on(0, "volume create data").ok();
    site.write(0, "data", "mapped", "0");
    let mut python = Command::new("python3");
    python.args(["-c", MAPPED_WRITER_SCRIPT]).arg(data.join("mapped"));
    let mut writer = Process::start(&mut python, &site.hosts.path(0, "writer.out"));
    expect_eq(|| site.read(0, "data", "mapped"), "1");
    // Only the timestamps of a file of this age are trusted.
    let modified = fs::metadata(data.join("mapped")).unwrap().modified().unwrap();
    expect_that(
        || modified.elapsed().unwrap_or_default(),
        |age| *age > Duration::from_secs(2),
    );
    site.berth("volume backup data").ok();
    writer.signal(Signal::SIGUSR1);
    assert!(writer.wait(BACKUP_TIMEOUT).success(), "{}", writer.output());
    assert_eq!(site.read_saved(&site.back_up("data"), "data", "mapped"), "2");

    let disk = nix::sys::statvfs::statvfs(volumes).unwrap();
    let bytes = usize::try_from(disk.blocks_available() * disk.fragment_size() * 48 / 100).unwrap();
    fs::write(data.join("large"), vec![1_u8; bytes]).unwrap();
    site.berth("volume backup data").assert_fails("B, and host0 can spare");
    assert!(!volumes.join("._mirrors/data/_data/large").exists());

    // The mirror has space for only one of the two names.
    fs::write(data.join("large"), vec![1_u8; bytes * 3 / 4]).unwrap();
    site.berth("volume backup data").ok();
    fs::rename(data.join("large"), data.join("renamed")).unwrap();
    site.berth("volume backup data").ok();
}
