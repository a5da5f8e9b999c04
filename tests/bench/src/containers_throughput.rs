//! Throughput benchmarks: writing and reading container logs, and published ports.

use std::io::{Read, Write};
use std::net::{Ipv4Addr, TcpListener, TcpStream};
use std::time::{Duration, Instant};

use anyhow::{Context, ensure};
use berth_harness::request_unix_within;
use nix::sched::{CloneFlags, setns};

use crate::containers::Daemon;
use crate::stats::{median, print_table};

/// Bytes that the container writes to its log.
const LOG_BYTES: usize = 32 << 20;
/// The log line that the container repeats, without the newline.
const LOG_LINE: &str = "a line of a log as programs write them: time, level, place, and what has happened to it";
/// Bytes sent through the published port.
const PORT_TRANSFER_BYTES: usize = 1 << 30;
/// Number of transfers through a published port per daemon, alternating between daemons. Several are needed
/// because throughput depends heavily on which CPUs run the sender and the receiver.
const PORT_TRANSFER_ROUNDS: usize = 9;
/// Bytes per read or write call.
const CHUNK_BYTES: usize = 256 << 10;
/// Timeout for any step of these benchmarks.
const TIMEOUT: Duration = Duration::from_secs(60);

#[allow(clippy::cast_precision_loss, reason = "only printed")]
fn megabytes_per_second(bytes: usize, time: Duration) -> f64 {
    bytes as f64 / 1e6 / time.as_secs_f64()
}

/// Log throughput in MB/s: a container writing at full speed, and reading the whole log back.
fn measure_log_throughput(daemon: &Daemon) -> anyhow::Result<[f64; 2]> {
    let script = format!("busybox yes '{LOG_LINE}' | head -c {LOG_BYTES}");
    let started = Instant::now();
    let id = daemon.start_container(&["sh", "-c", &script], "")?;
    daemon.request_with_long_timeout("POST", &format!("/v1.41/containers/{id}/wait"), "", 200)?;
    let written = started.elapsed();
    let started = Instant::now();
    let target = format!("/v1.41/containers/{id}/logs?stdout=1");
    let response = request_unix_within(&daemon.socket, "GET", &target, &[], b"", TIMEOUT)?;
    let read = started.elapsed();
    // Each frame has an 8-byte header whose last four bytes are the payload length.
    let (mut rest, mut logged) = (response.body.as_slice(), 0);
    while let Some((header, body)) = rest.split_at_checked(8) {
        let length = u32::from_be_bytes([header[4], header[5], header[6], header[7]]);
        let length = usize::try_from(length)?;
        logged += length;
        rest = body.get(length..).context("a log frame is truncated")?;
    }
    ensure!(
        logged == LOG_BYTES,
        "{}: {logged} of {LOG_BYTES} bytes are in the log",
        daemon.name
    );
    daemon.remove_container(&id)?;
    Ok([
        megabytes_per_second(LOG_BYTES, written),
        megabytes_per_second(LOG_BYTES, read),
    ])
}

/// Throughput in MB/s from a container to a client of its published port. This program runs both endpoints,
/// so only the network path is measured.
fn measure_port_throughput(daemon: &Daemon) -> anyhow::Result<f64> {
    let binding = r#","PortBindings":{"80/tcp":[{"HostIp":"127.0.0.1","HostPort":"0"}]}"#;
    let id = daemon.start_container(&["sleep", "1000"], binding)?;
    let inspected = daemon.request_with_long_timeout("GET", &format!("/v1.41/containers/{id}/json"), "", 200)?;
    let port = inspected["NetworkSettings"]["Ports"]["80/tcp"][0]["HostPort"].as_str();
    let port: u16 = port.context("no port")?.parse()?;
    let netns_path = format!("/proc/{}/ns/net", inspected["State"]["Pid"]);
    let (ready, listening) = std::sync::mpsc::channel();
    let server = std::thread::spawn(move || -> anyhow::Result<()> {
        // Only this thread enters the container's network namespace.
        setns(std::fs::File::open(netns_path)?, CloneFlags::CLONE_NEWNET)?;
        let listener = TcpListener::bind((Ipv4Addr::UNSPECIFIED, 80))?;
        ready.send(())?;
        let (mut client, _) = listener.accept()?;
        let chunk = vec![7; CHUNK_BYTES];
        for _ in 0..PORT_TRANSFER_BYTES / CHUNK_BYTES {
            client.write_all(&chunk)?;
        }
        Ok(())
    });
    // If the server thread never starts listening, return its error, which is more specific than the timeout.
    if listening.recv_timeout(TIMEOUT).is_err() {
        server.join().expect("it does not panic")?;
        anyhow::bail!("no server inside of the container");
    }
    let mut client = TcpStream::connect((Ipv4Addr::LOCALHOST, port))?;
    client.set_read_timeout(Some(TIMEOUT))?;
    let (mut chunk, mut received, started) = (vec![0; CHUNK_BYTES], 0, Instant::now());
    loop {
        match client.read(&mut chunk)? {
            0 => break,
            count => received += count,
        }
    }
    let time = started.elapsed();
    server.join().expect("it does not panic")?;
    ensure!(
        received == PORT_TRANSFER_BYTES,
        "{}: {received} of {PORT_TRANSFER_BYTES} bytes received",
        daemon.name
    );
    daemon.remove_container(&id)?;
    Ok(megabytes_per_second(PORT_TRANSFER_BYTES, time))
}

/// Measures port throughput for a daemon whose bridge is in the network namespace of `process`.
fn measure_port_throughput_in_netns(daemon: &Daemon, process: u32) -> anyhow::Result<f64> {
    let measure = || {
        setns(
            std::fs::File::open(format!("/proc/{process}/ns/net"))?,
            CloneFlags::CLONE_NEWNET,
        )?;
        measure_port_throughput(daemon)
    };
    // Only the spawned thread enters the daemon's network namespace.
    std::thread::scope(|scope| scope.spawn(measure).join().expect("it does not panic"))
}

/// Measures log and published-port throughput for Berth and Docker. `docker` is dockerd's pid.
pub(crate) fn run(plain: [&Daemon; 2], bridged: [&Daemon; 2], docker: u32) -> anyhow::Result<()> {
    let [ours, theirs] = [measure_log_throughput(plain[0])?, measure_log_throughput(plain[1])?];
    let mut ports = [Vec::new(), Vec::new()];
    for _ in 0..PORT_TRANSFER_ROUNDS {
        ports[0].push(measure_port_throughput(bridged[0])?);
        ports[1].push(measure_port_throughput_in_netns(bridged[1], docker)?);
    }
    let [port, docker_port] = ports.map(median);
    let row = |label: &str, ours: f64, theirs: f64| {
        vec![
            label.to_owned(),
            format!("{ours:.0}"),
            format!("{theirs:.0}"),
            format!("{:.2}", ours / theirs),
        ]
    };
    print_table(
        &["bytes", "Berth MB/s", "docker MB/s", "ratio"],
        &[
            row("writing a container log", ours[0], theirs[0]),
            row("reading the whole log", ours[1], theirs[1]),
            row(
                "published port on 127.0.0.1, Docker without its userland proxy",
                port,
                docker_port,
            ),
        ],
    );
    Ok(())
}
