//! Measures how soon a container on another host can connect to a new container by name.

use std::net::{Ipv4Addr, TcpStream, UdpSocket};
use std::time::{Duration, Instant};

use anyhow::{Context, ensure};
use berth_harness::Hosts;

use super::{OVERLAY, Row, TIMEOUT, inspect, milliseconds_since, remove_container, start_container, start_endpoint};
use crate::stats::configured_rounds;

/// After this time, a query or connection is tried again.
const ATTEMPT_TIMEOUT: Duration = Duration::from_millis(20);
/// The pause between attempts. Without it, the client and its name server would occupy two processors.
const RETRY_INTERVAL: Duration = Duration::from_millis(1);

pub(super) fn measure(hosts: &Hosts) -> anyhow::Result<Vec<Row>> {
    let [here, there] = [1, 2].map(|index| hosts.path(index, "berth.sock"));
    let mut rows = Vec::new();
    for (kind, network, suffix) in [("the default network", "bridge", ".berth"), ("an overlay", OVERLAY, "")] {
        let client = start_endpoint(&here, "client", network)?;
        let pid = &inspect(&here, "client")?["State"]["Pid"];
        let config = std::fs::read_to_string(format!("/proc/{pid}/root/etc/resolv.conf"))?;
        let server = config.lines().find_map(|line| line.strip_prefix("nameserver "));
        let server: Ipv4Addr = server.context("the container has no name server")?.parse()?;
        let time_round = |round| {
            let (name, started) = (format!("{network}{round}"), Instant::now());
            start_container(&there, &name, network)?;
            let running = milliseconds_since(started);
            while let Err(error) = connect_by_name(server, &format!("{name}{suffix}")) {
                ensure!(started.elapsed() < TIMEOUT, "{name}{suffix}: {error}");
                std::thread::sleep(RETRY_INTERVAL);
            }
            let time = milliseconds_since(started);
            remove_container(&there, &name).map(|()| (time, time - running))
        };
        let (whole, after_start): (Vec<f64>, Vec<f64>) = client
            .namespace
            .enter(|| (0..configured_rounds(200)).map(time_round).collect())?;
        remove_container(&here, "client")?;
        for (since, mut times) in [("create", whole), ("the response to start", after_start)] {
            times.sort_by(f64::total_cmp);
            let [median, p99] = [50, 99].map(|percent| times[(times.len() * percent).div_ceil(100) - 1]);
            rows.push(vec![
                format!("from {since} to a connection to `NAME{suffix}` from another host, in {kind}"),
                format!("median {median:.1} ms, p99 {p99:.1} ms"),
            ]);
        }
    }
    Ok(rows)
}

fn connect_by_name(server: Ipv4Addr, name: &str) -> anyhow::Result<()> {
    let socket = UdpSocket::bind((Ipv4Addr::UNSPECIFIED, 0))?;
    socket.set_read_timeout(Some(ATTEMPT_TIMEOUT))?;
    socket.send_to(&crate::dns_load::encode_query_for(name), (server, 53))?;
    let mut response = [0; 512];
    let length = socket.recv(&mut response)?;
    // With one answer and no other record, the address is the end of the message.
    ensure!(response[6..12] == [0, 1, 0, 0, 0, 0], "the name does not resolve");
    let address: [u8; 4] = *response[..length].last_chunk().context("truncated response")?;
    TcpStream::connect_timeout(&(address, 80).into(), ATTEMPT_TIMEOUT)?;
    Ok(())
}
