//! Tests discovery URLs: a member that finds the cluster full, gateways (etcd-style proxies) that discover
//! members, and `--discovery-proxy`.

use std::io::{BufRead as _, BufReader, Read as _, Write as _};
use std::net::{Shutdown, SocketAddr, TcpListener, TcpStream};
use std::os::unix::fs::symlink;
use std::process::Command;
use std::sync::mpsc;
use std::time::Duration;

use berth_harness::{Process, Scratch, Store, free_port, request, until};

use crate::berth;

const TIMEOUT: Duration = Duration::from_secs(30);
const DISCOVERY_PATH: &str = "/v2/keys/_etcd/registry/token";

/// A discovery service for a cluster of size 1, and that cluster's member.
struct DiscoveryFixture {
    // Declared before `scratch`, so the processes stop before their files are deleted.
    service: Store,
    member: Process,
    address: SocketAddr,
    scratch: Scratch,
}

fn free_address() -> SocketAddr {
    SocketAddr::from(([127, 0, 0, 1], free_port()))
}

fn put_key(address: SocketAddr, key: &str, value: &str) -> Option<()> {
    let form = [("Content-Type", "application/x-www-form-urlencoded")];
    let body = format!("value={value}");
    let response = request(address, "PUT", key, &form, body.as_bytes()).ok()?;
    (response.status < 300).then_some(())
}

fn get_value(address: SocketAddr, key: &str) -> Option<String> {
    let response = request(address, "GET", &format!("/v2/keys{key}"), &[], b"").ok()?;
    Some(response.json()["node"]["value"].as_str()?.to_owned())
}

impl DiscoveryFixture {
    fn new() -> DiscoveryFixture {
        let scratch = Scratch::new();
        let service = Store::start(&berth(), &scratch);
        put_key(service.address(), &format!("{DISCOVERY_PATH}/_config/size"), "1").expect("a size");
        let address = free_address();
        let url = format!("{}{DISCOVERY_PATH}", service.url());
        let member = spawn_store(&scratch, "first", address, &["--discovery", &url]);
        until("a member", TIMEOUT, || put_key(address, "/v2/keys/first", "1"));
        DiscoveryFixture {
            service,
            member,
            address,
            scratch,
        }
    }

    fn discovery_url(&self) -> String {
        format!("{}{DISCOVERY_PATH}", self.service.url())
    }

    /// Starts berth as `etcd` with a data directory, listen URLs and extra `args`.
    fn spawn_as_etcd(&self, address: SocketAddr, args: &[&str]) -> Process {
        let program = self.scratch.join("etcd");
        if !program.exists() {
            symlink(berth().program(), &program).unwrap();
        }
        let mut command = Command::new(&program);
        for (name, _) in std::env::vars().filter(|(name, _)| name.starts_with("ETCD_")) {
            command.env_remove(name);
        }
        command
            .current_dir(self.scratch.path())
            .args(["--data-dir", "late"])
            .arg(format!("--listen-client-urls=http://{address}"))
            .arg(format!("--listen-peer-urls=http://{}", free_address()))
            .args(args);
        Process::start(&mut command, &self.scratch.join("late.log"))
    }

    /// Checks that `process` acts as a proxy (gateway): a write sent to `address` must reach the cluster member.
    fn expect_gateway(&self, process: &mut Process, address: SocketAddr) {
        until("a write through the gateway", TIMEOUT, || {
            assert_eq!(process.exit_status(), None, "{}", process.output());
            put_key(address, "/v2/keys/through", &address.to_string())
        });
        assert_eq!(get_value(self.address, "/through"), Some(address.to_string()));
    }
}

fn spawn_store(scratch: &Scratch, name: &str, address: SocketAddr, args: &[&str]) -> Process {
    let mut command = berth().command(&["store", "--name", name]);
    command
        .arg("--data-dir")
        .arg(scratch.join(name))
        .args(["--listen-client", &address.to_string()])
        .args(["--listen-peer", &free_address().to_string()])
        .args(args);
    Process::start(&mut command, &scratch.join(&format!("{name}.log")))
}

#[test]
fn extra_member_becomes_gateway_or_exits() {
    let mut fixture = DiscoveryFixture::new();
    let (url, address) = (fixture.discovery_url(), free_address());
    let mut exiting = spawn_store(&fixture.scratch, "second", address, &["--discovery", &url]);
    assert_eq!(exiting.wait(TIMEOUT).code(), Some(1));
    assert!(exiting.output().contains("is full"), "{}", exiting.output());
    let args = ["--discovery", &url, "--discovery-fallback", "proxy"];
    let mut gateway = spawn_store(&fixture.scratch, "second", address, &args);
    fixture.expect_gateway(&mut gateway, address);
    until("the members in a file", TIMEOUT, || {
        fixture.scratch.join("second/proxy/cluster").exists().then_some(())
    });
    assert!(gateway.stop().success());
    assert!(!fixture.scratch.join("second/member").exists());

    // As in etcd, a member that finds the cluster full becomes a proxy by default; with the discovery
    // fallback set to `exit`, it exits.
    let address = free_address();
    let mut gateway = fixture.spawn_as_etcd(address, &["--discovery", &url]);
    fixture.expect_gateway(&mut gateway, address);
    until("the members in a file", TIMEOUT, || {
        fixture.scratch.join("late/proxy/cluster").exists().then_some(())
    });
    assert!(gateway.stop().success());
    let advertise = format!("--advertise-client-urls=http://{address}");
    let mut ended = fixture.spawn_as_etcd(
        address,
        &[
            "--data-dir=other",
            "--discovery",
            &url,
            "--discovery-fallback=exit",
            &advertise,
        ],
    );
    assert_eq!(ended.wait(TIMEOUT).code(), Some(1));
    let mut odd = fixture.spawn_as_etcd(
        address,
        &[
            "--data-dir=other",
            "--discovery",
            &url,
            "--discovery-fallback=sometimes",
        ],
    );
    assert_eq!(odd.wait(TIMEOUT).code(), Some(2), "{}", odd.output());

    // Both processes that became proxies because the cluster was full are still proxies after a restart, even
    // with the discovery service down.
    fixture.service.kill();
    let address = free_address();
    let mut gateway = spawn_store(&fixture.scratch, "second", address, &args);
    fixture.expect_gateway(&mut gateway, address);
    let address = free_address();
    let mut gateway = fixture.spawn_as_etcd(address, &["--discovery", &url]);
    fixture.expect_gateway(&mut gateway, address);
    assert!(fixture.member.stop().success());
}

#[test]
fn gateways_find_members_by_discovery_url() {
    let fixture = DiscoveryFixture::new();
    let (url, address) = (fixture.discovery_url(), free_address());
    let mut command = berth().command(&["proxy", "--discovery", &url, "--listen-client", &address.to_string()]);
    let mut gateway = Process::start(&mut command, &fixture.scratch.join("gateway.log"));
    fixture.expect_gateway(&mut gateway, address);
    let address = free_address();
    let mut gateway = fixture.spawn_as_etcd(address, &["--proxy", "on", "--discovery", &url]);
    fixture.expect_gateway(&mut gateway, address);
    assert!(gateway.stop().success());
    let both = [
        "--data-dir=b",
        "--proxy=on",
        "--discovery",
        &url,
        "--initial-cluster=a=http://h:1",
    ];
    let mut refused = fixture.spawn_as_etcd(address, &both);
    assert_eq!(refused.wait(TIMEOUT).code(), Some(1));
    assert!(
        refused.output().contains("multiple discovery or bootstrap flags"),
        "{}",
        refused.output()
    );
}

/// Starts a plain HTTP forward proxy that reports each request line on a channel.
fn start_http_proxy() -> (SocketAddr, mpsc::Receiver<String>) {
    let listener = TcpListener::bind("127.0.0.1:0").unwrap();
    let address = listener.local_addr().unwrap();
    let (sender, seen) = mpsc::channel();
    std::thread::spawn(move || {
        for socket in listener.incoming() {
            let Ok(socket) = socket else { return };
            // Ignore errors: the client may disconnect at any time.
            drop(forward_request(socket, &sender));
        }
    });
    (address, seen)
}

fn forward_request(mut socket: TcpStream, seen: &mpsc::Sender<String>) -> std::io::Result<()> {
    let mut lines = BufReader::new(socket.try_clone()?);
    let mut first = String::new();
    lines.read_line(&mut first)?;
    seen.send(first.trim_end().to_owned()).map_err(std::io::Error::other)?;
    let parts: Vec<&str> = first.split_whitespace().collect();
    let Some((host, path)) = parts
        .get(1)
        .and_then(|target| target.strip_prefix("http://"))
        .and_then(|rest| rest.split_once('/'))
    else {
        return socket.write_all(b"HTTP/1.1 400 Bad Request\r\nContent-Length: 0\r\n\r\n");
    };
    let mut service = TcpStream::connect(host)?;
    service.write_all(format!("{} /{path} HTTP/1.1\r\n", parts[0]).as_bytes())?;
    let mut rest = vec![0; 4096];
    loop {
        let length = lines.read(&mut rest)?;
        service.write_all(&rest[..length])?;
        // If the discovery service does not respond in time, loop to forward the rest of the request. Here a
        // request has at most two chunks, and the service closes the connection after responding.
        service.set_read_timeout(Some(Duration::from_millis(200)))?;
        let mut response = Vec::new();
        match service.read_to_end(&mut response) {
            Err(_) if response.is_empty() && length > 0 => {}
            _ => {
                socket.write_all(&response)?;
                return socket.shutdown(Shutdown::Both);
            }
        }
    }
}

#[test]
fn discovery_requests_use_the_http_proxy() {
    let scratch = Scratch::new();
    let service = Store::start(&berth(), &scratch);
    put_key(service.address(), &format!("{DISCOVERY_PATH}/_config/size"), "1").expect("a size");
    let (proxy, seen) = start_http_proxy();
    let address = free_address();
    let url = format!("{}{DISCOVERY_PATH}", service.url());
    let proxy_address = proxy.to_string();
    let mut member = spawn_store(
        &scratch,
        "first",
        address,
        &["--discovery", &url, "--discovery-proxy", &proxy_address],
    );
    until("a member", TIMEOUT, || put_key(address, "/v2/keys/first", "1"));
    let first = seen.recv_timeout(TIMEOUT).unwrap();
    assert_eq!(first, format!("GET {url}/_config/size HTTP/1.1"));
    assert!(member.stop().success());
    let mut odd = spawn_store(
        &scratch,
        "odd",
        address,
        &["--discovery", &url, "--discovery-proxy", "%%"],
    );
    assert_eq!(odd.wait(TIMEOUT).code(), Some(1));
    assert!(odd.output().contains("--discovery-proxy"), "{}", odd.output());
}

#[test]
fn process_waiting_for_discovery_stops_cleanly() {
    let scratch = Scratch::new();
    let service = Store::start(&berth(), &scratch);
    put_key(service.address(), &format!("{DISCOVERY_PATH}/_config/size"), "2").expect("a size");
    let url = format!("{}{DISCOVERY_PATH}", service.url());
    let mut member = spawn_store(&scratch, "first", free_address(), &["--discovery", &url]);
    let address = free_address().to_string();
    let mut command = berth().command(&["proxy", "--discovery", &url, "--listen-client", &address]);
    let mut gateway = Process::start(&mut command, &scratch.join("gateway.log"));
    for (process, expected) in [
        (&mut member, "registering"),
        (&mut gateway, "discovering cluster members"),
    ] {
        until(expected, TIMEOUT, || process.output().contains(expected).then_some(()));
        assert!(process.stop().success(), "{}", process.output());
    }
}
