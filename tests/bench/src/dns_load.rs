//! A DNS load generator, limited in query count and time, and the third-party servers used for comparison.

use std::io::ErrorKind;
use std::net::{Ipv4Addr, SocketAddr, UdpSocket};
use std::path::Path;
use std::process::Command;
use std::time::{Duration, Instant};

use anyhow::{Context, bail, ensure};
use berth_harness::{Process, Scratch, free_port, until};

use crate::load::measurement_seconds;
use crate::stats::cpu_seconds;

/// Concurrent clients, each with its own source port, because servers distribute work by port.
const CLIENT_COUNT: usize = 8;
/// Maximum outstanding queries per client.
const MAX_OUTSTANDING_QUERIES: usize = 16;
/// A run stops after this many queries per client, or after [`measurement_seconds`].
const MAX_QUERIES: usize = 250_000;
/// Outstanding queries count as lost after this long without a response.
const QUERY_TIMEOUT: Duration = Duration::from_millis(200);
/// Timeout for a server to start and load all names.
const START_TIMEOUT: Duration = Duration::from_secs(30);

const NXDOMAIN: u8 = 3;

/// Encodes a DNS query for the A record of `NAME.berth`.
pub(crate) fn encode_dns_query(name: &str) -> Vec<u8> {
    encode_query_for(&format!("{name}.berth"))
}

/// Encodes an A query for a full name.
pub(crate) fn encode_query_for(name: &str) -> Vec<u8> {
    // DNS header: query ID 7, the recursion desired flag, and a question count of 1.
    let mut bytes = vec![0, 7, 1, 0, 0, 1, 0, 0, 0, 0, 0, 0];
    for label in name.split('.') {
        bytes.extend(u8::try_from(label.len()));
        bytes.extend_from_slice(label.as_bytes());
    }
    bytes.extend_from_slice(&[0, 0, 1, 0, 1]);
    bytes
}

/// Whether a DNS response has an address. Fails on any code other than NOERROR or NXDOMAIN.
fn has_address(response: &[u8]) -> anyhow::Result<bool> {
    let (flags, count) = (response.get(3).context("truncated response")?, response.get(7));
    match flags & 15 {
        0 => Ok(count.is_some_and(|count| *count > 0)),
        NXDOMAIN => Ok(false),
        code => bail!("DNS error {code}"),
    }
}

/// A UDP socket connected to one DNS server.
pub(crate) fn connect_udp_socket(server: SocketAddr) -> anyhow::Result<UdpSocket> {
    let socket = UdpSocket::bind("127.0.0.1:0")?;
    socket.connect(server)?;
    socket.set_read_timeout(Some(QUERY_TIMEOUT))?;
    Ok(socket)
}

/// Sends one query and returns whether the name resolves.
pub(crate) fn name_resolves(socket: &UdpSocket, question: &[u8]) -> anyhow::Result<bool> {
    let mut response = [0; 512];
    socket.send(question)?;
    let length = socket.recv(&mut response)?;
    has_address(&response[..length])
}

/// The result of a DNS load run.
pub(crate) struct DnsLoadResult {
    pub(crate) per_second: f64,
    pub(crate) cpu_per_ten_thousand: f64,
    pub(crate) lost: usize,
}

/// Queries all names round-robin, from several source ports concurrently.
pub(crate) fn run_dns_load(server: SocketAddr, process: u32, questions: &[Vec<u8>]) -> anyhow::Result<DnsLoadResult> {
    let (started, used) = (Instant::now(), cpu_seconds(process));
    let all = std::thread::scope(|scope| {
        let clients: Vec<_> = (0..CLIENT_COUNT)
            .map(|client| scope.spawn(move || run_client(server, questions, client * questions.len() / CLIENT_COUNT)))
            .collect();
        clients
            .into_iter()
            .map(|client| client.join().map_err(|_| anyhow::anyhow!("a client thread panicked"))?)
            .collect::<anyhow::Result<Vec<(f64, usize)>>>()
    })?;
    let (time, used) = (started.elapsed().as_secs_f64(), cpu_seconds(process) - used);
    let responses: f64 = all.iter().map(|(responses, _)| responses).sum();
    ensure!(responses > 0.0, "{server} sent no responses");
    Ok(DnsLoadResult {
        per_second: responses / time,
        cpu_per_ten_thousand: used / responses * 1e4,
        lost: all.iter().map(|(_, lost)| lost).sum(),
    })
}

/// Sends DNS queries to `server` from one socket. Returns the number of responses and of lost queries.
fn run_client(server: SocketAddr, questions: &[Vec<u8>], from: usize) -> anyhow::Result<(f64, usize)> {
    let socket = connect_udp_socket(server)?;
    let mut next = questions.iter().cycle().skip(from).take(MAX_QUERIES);
    let (started, mut response) = (Instant::now(), [0; 512]);
    let (mut outstanding, mut responses, mut lost) = (0, 0.0, 0);
    let duration = Duration::from_secs(measurement_seconds().into());
    while started.elapsed() < duration {
        while outstanding < MAX_OUTSTANDING_QUERIES
            && let Some(question) = next.next()
        {
            socket.send(question)?;
            outstanding += 1;
        }
        if outstanding == 0 {
            break;
        }
        match socket.recv(&mut response) {
            Ok(length) => {
                ensure!(has_address(&response[..length])?, "{server} lacks a name");
                responses += 1.0;
                outstanding -= 1;
            }
            Err(error) if error.kind() == ErrorKind::WouldBlock => lost += std::mem::take(&mut outstanding),
            Err(error) => return Err(error).with_context(|| server.to_string()),
        }
    }
    Ok((responses, lost))
}

/// A third-party DNS server.
pub(crate) struct ReferenceServer {
    pub(crate) name: &'static str,
    pub(crate) address: SocketAddr,
    pub(crate) process: Process,
}

impl ReferenceServer {
    /// Starts Debian's dnsmasq, with the names in a hosts file.
    pub(crate) fn dnsmasq(scratch: &Scratch, names: &[(String, Ipv4Addr)]) -> anyhow::Result<ReferenceServer> {
        let (hosts, port) = (scratch.join("hosts"), free_port());
        let line = |(name, address): &(String, Ipv4Addr)| format!("{address} {name}.berth\n");
        std::fs::write(&hosts, names.iter().map(line).collect::<String>())?;
        let mut command = Command::new("dnsmasq");
        command
            .args([
                "--keep-in-foreground",
                "--conf-file=/dev/null",
                "--pid-file=",
                "--user=root",
                "--no-resolv",
                "--no-hosts",
                "--local=/berth/",
                "--bind-interfaces",
                "--listen-address=127.0.0.1",
            ])
            .args([format!("--port={port}"), format!("--addn-hosts={}", hosts.display())]);
        ReferenceServer::start("dnsmasq", &mut command, port, scratch.path(), names)
    }

    /// Starts Debian's unbound with two threads, one per CPU, and the names as local data.
    pub(crate) fn unbound(scratch: &Scratch, names: &[(String, Ipv4Addr)]) -> anyhow::Result<ReferenceServer> {
        let (file, port) = (scratch.join("unbound.conf"), free_port());
        let mut text = format!(
            "server:\n interface: 127.0.0.1@{port}\n num-threads: 2\n so-reuseport: yes\n do-daemonize: no\n \
             username: \"\"\n chroot: \"\"\n directory: \"{}\"\n pidfile: \"\"\n use-syslog: no\n \
             module-config: \"iterator\"\n local-zone: \"berth.\" static\n",
            scratch.path().display()
        );
        for (name, address) in names {
            text.push_str(&format!(" local-data: \"{name}.berth. 0 IN A {address}\"\n"));
        }
        std::fs::write(&file, text + "remote-control:\n control-enable: no\n")?;
        let mut command = Command::new("unbound");
        command.arg("-d").arg("-c").arg(&file);
        ReferenceServer::start("unbound", &mut command, port, scratch.path(), names)
    }

    fn start(
        name: &'static str,
        command: &mut Command,
        port: u16,
        directory: &Path,
        names: &[(String, Ipv4Addr)],
    ) -> anyhow::Result<ReferenceServer> {
        let mut process = Process::start(command, &directory.join(format!("{name}.log")));
        let address = SocketAddr::from(([127, 0, 0, 1], port));
        let (last, _) = names.last().context("no names")?;
        let (socket, last) = (connect_udp_socket(address)?, encode_dns_query(last));
        until(&format!("a response from {name}"), START_TIMEOUT, || {
            assert!(process.exit_status().is_none(), "{name} exited: {}", process.output());
            name_resolves(&socket, &last).ok().filter(|known| *known)
        });
        Ok(ReferenceServer { name, address, process })
    }
}
