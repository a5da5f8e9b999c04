//! Tests of berth invoked as `etcd`: common command lines from systemd units and Compose files, Debian's
//! etcdctl as client, and rejected flags. Also `berth lock` with the store's lock module.

use std::net::{Ipv6Addr, SocketAddr};
use std::os::unix::fs::symlink;
use std::os::unix::net::UnixDatagram;
use std::path::{Path, PathBuf};
use std::process::{Command, Stdio};
use std::time::Duration;

use berth_harness::{CommandOutput, Process, Scratch, Store, free_port, request, run, until};

use crate::berth;

/// Timeout for every wait in these tests.
const TIMEOUT: Duration = Duration::from_secs(30);

/// A symlink named `etcd` to the berth binary, in a temporary directory.
struct EtcdSymlink {
    scratch: Scratch,
    program: PathBuf,
}

impl EtcdSymlink {
    fn new() -> Self {
        let scratch = Scratch::new();
        let program = scratch.join("etcd");
        symlink(berth().program(), &program).unwrap();
        Self { scratch, program }
    }

    /// Builds a command without inherited etcd or berth settings. `$NAME=VALUE` sets an environment variable.
    fn command(&self, args: &str) -> Command {
        let mut command = Command::new(&self.program);
        command.current_dir(self.scratch.path()).stdin(Stdio::null());
        for (name, _) in std::env::vars() {
            if ["ETCD_", "BERTH_", "NOTIFY_SOCKET"]
                .iter()
                .any(|own| name.starts_with(own))
            {
                command.env_remove(name);
            }
        }
        for arg in args.split_whitespace() {
            match arg.strip_prefix('$').and_then(|arg| arg.split_once('=')) {
                Some((name, value)) => command.env(name, value),
                None => command.arg(arg),
            };
        }
        command
    }

    fn run(&self, args: &str) -> CommandOutput {
        run(&mut self.command(args), TIMEOUT)
    }

    /// Starts the server and waits until it is healthy.
    fn start_server(&self, args: &str, client: u16) -> Process {
        let mut process = Process::start(&mut self.command(args), &self.scratch.join("log"));
        until(args, TIMEOUT, || {
            assert_eq!(process.exit_status(), None, "{args}: {}", process.output());
            is_server_healthy(client).then_some(())
        });
        process
    }
}

fn loopback_address(port: u16) -> SocketAddr {
    SocketAddr::from(([127, 0, 0, 1], port))
}

fn is_server_healthy(port: u16) -> bool {
    request(loopback_address(port), "GET", "/health", &[], b"").is_ok_and(|response| response.text().contains("true"))
}

/// Like etcd and other Go programs, listening on 0.0.0.0 also accepts IPv6.
#[test]
fn ipv4_wildcard_also_listens_on_ipv6() {
    if !Path::new("/proc/net/if_inet6").exists() {
        eprintln!("not tried: this machine has no IPv6");
        return;
    }
    let etcd = EtcdSymlink::new();
    let (client, peer) = (free_port(), free_port());
    let args = format!(
        "--listen-client-urls http://0.0.0.0:{client} --advertise-client-urls http://127.0.0.1:{client} \
         --listen-peer-urls http://0.0.0.0:{peer} --initial-advertise-peer-urls http://127.0.0.1:{peer} \
         --initial-cluster default=http://127.0.0.1:{peer}"
    );
    let _etcd = etcd.start_server(&args, client);
    for port in [client, peer] {
        let address = SocketAddr::from((Ipv6Addr::LOCALHOST, port));
        let response = request(address, "GET", "/version", &[], b"").unwrap();
        assert_eq!(response.status, 200, "{address}");
    }
}

/// Command lines and their expected data directories. `C` stands for the client port, `P` for the peer port.
const COMMAND_LINES: [(&str, &str); 6] = [
    (
        "--name m0 --data-dir data --listen-client-urls http://127.0.0.1:C --advertise-client-urls http://127.0.0.1:C \
         --listen-peer-urls http://127.0.0.1:P --initial-advertise-peer-urls http://127.0.0.1:P --initial-cluster \
         m0=http://127.0.0.1:P --initial-cluster-token t --initial-cluster-state new",
        "data",
    ),
    (
        "-name=node1 -listen-client-urls=http://127.0.0.1:C -advertise-client-urls=http://127.0.0.1:C \
         -listen-peer-urls=http://127.0.0.1:P",
        "node1.etcd",
    ),
    (
        "-name old -addr 127.0.0.1:C -peer-addr 127.0.0.1:P -snapshot -cluster-active-size=3 -vv -data-dir=old",
        "old",
    ),
    (
        "-addr=localhost:C -bind-addr=127.0.0.1 -peer-addr=localhost:P -peer-bind-addr=127.0.0.1 -snapshot-count=100",
        "default.etcd",
    ),
    (
        "$ETCD_NAME=env $ETCD_LISTEN_CLIENT_URLS=http://127.0.0.1:C $ETCD_ADVERTISE_CLIENT_URLS=http://127.0.0.1:C \
         $ETCD_LISTEN_PEER_URLS=http://127.0.0.1:P $ETCD_DATA_DIR=of-env $ETCD_ENABLE_V2=true $ETCD_VERSION=v3.4.23",
        "of-env",
    ),
    (
        "$ETCD_DATA_DIR=lost --data-dir won --enable-v2=true --logger=zap --log-level=error --heartbeat-interval=50 \
         --election-timeout=500 --cors=* --auto-compaction-retention=1 --listen-client-urls=http://127.0.0.1:C \
         --advertise-client-urls=http://127.0.0.1:C --listen-peer-urls=http://127.0.0.1:P",
        "won",
    ),
];

#[test]
fn known_command_lines_start_a_member_that_etcdctl_can_use() {
    for (args, data) in COMMAND_LINES {
        let etcd = EtcdSymlink::new();
        let (client, peer) = (free_port(), free_port());
        let args = args
            .replace(":C", &format!(":{client}"))
            .replace(":P", &format!(":{peer}"));
        let mut process = etcd.start_server(&args, client);
        assert!(etcd.scratch.join(data).join("member").is_file(), "{data}: {args}");
        let ctl = |line: &str| {
            let mut command = Command::new("/usr/bin/etcdctl");
            let url = format!("http://127.0.0.1:{client}");
            command.args(["--endpoints", &url]).args(line.split(' '));
            run(command.env("ETCDCTL_API", "2").stdin(Stdio::null()), TIMEOUT)
        };
        assert_eq!(ctl("set /message Hello").ok(), "Hello");
        assert_eq!(ctl("get /message").ok(), "Hello");
        let listed = ctl("member list");
        assert!(
            listed.ok().contains(&format!(":{client} isLeader=true")),
            "{}",
            listed.stdout
        );
        assert!(process.stop().success(), "{}", process.output());
    }
}

#[test]
fn restart_keeps_data_and_ignores_bootstrap_flags() {
    let etcd = EtcdSymlink::new();
    let (client, peer) = (free_port(), free_port());
    let urls = format!(
        "--listen-client-urls http://127.0.0.1:{client} --advertise-client-urls http://127.0.0.1:{client} \
         --listen-peer-urls http://127.0.0.1:{peer}"
    );
    let mut process = etcd.start_server(&urls, client);
    let form = [("Content-Type", "application/x-www-form-urlencoded")];
    request(loopback_address(client), "PUT", "/v2/keys/k", &form, b"value=kept").unwrap();
    assert!(process.stop().success());
    let again = format!("{urls} --initial-cluster-state existing --initial-cluster a=http://h:1,b=http://i:1");
    let mut process = etcd.start_server(&again, client);
    let kept = request(loopback_address(client), "GET", "/v2/keys/k", &[], b"").unwrap();
    assert!(kept.text().contains("\"kept\""), "{}", kept.text());
    assert!(process.stop().success());
}

#[test]
fn invalid_flags_are_rejected_before_binding_a_port() {
    let etcd = EtcdSymlink::new();
    std::fs::create_dir_all(etcd.scratch.join("real/member/wal")).unwrap();
    for (args, code, text) in [
        ("--nonsense", 2, "flag provided but not defined: -nonsense"),
        ("help", 2, "'help' is not a valid flag"),
        ("--name", 2, "flag needs an argument: -name"),
        ("--snapshot-count x", 2, "-snapshot-count"),
        ("--initial-cluster-state odd", 2, "-initial-cluster-state"),
        (
            "--listen-client-urls http://127.0.0.1:1",
            1,
            "--advertise-client-urls is required",
        ),
        ("--election-timeout 100", 1, "--election-timeout[100ms]"),
        ("--election-timeout 60000", 1, "too long"),
        (
            "--cert-file c --key-file k",
            1,
            "--cert-file: given, but none of the addresses for clients is https",
        ),
        (
            "--peer-client-cert-auth",
            1,
            "--peer-client-cert-auth: it has no effect without --peer-cert-file",
        ),
        ("--proxy readonly", 1, "--proxy"),
        (
            "--discovery-srv example.org --initial-cluster default=http://localhost:2380,b=http://h:1",
            1,
            "--discovery-srv: cannot be used with --initial-cluster",
        ),
        ("--config-file c.yml", 1, "c.yml: No such file"),
        ("-peers 127.0.0.1:7001", 1, "--initial-cluster"),
        (
            "--name a --initial-cluster b=http://127.0.0.1:2380",
            1,
            "--initial-cluster",
        ),
        (
            "--initial-cluster-state existing",
            1,
            "--initial-cluster-state existing",
        ),
        (
            "--data-dir real",
            1,
            "--data-dir real: it holds the data of etcd itself",
        ),
        ("$ETCD_PROXY=on", 1, "--proxy"),
    ] {
        let refused = etcd.run(args);
        assert_eq!(refused.code, code, "{args}: {}", refused.stderr);
        assert!(refused.stderr.contains(text), "{args}: {}", refused.stderr);
    }
    assert!(!etcd.scratch.join("default.etcd").exists());
}

#[test]
fn prints_version_and_help() {
    let etcd = EtcdSymlink::new();
    for args in ["--version", "-version"] {
        let output = etcd.run(args);
        let lines: Vec<&str> = output.ok().lines().collect();
        assert!(lines[0].starts_with("etcd Version: 3.5."), "{lines:?}");
        let names = lines[1..].iter().map(|line| line.split(": ").next().unwrap());
        assert!(names.eq(["Git SHA", "Go Version", "Go OS/Arch"]), "{lines:?}");
    }
    assert!(etcd.run("-h").ok().contains("--listen-client-urls"));
}

#[test]
fn notifies_systemd_when_ready() {
    let etcd = EtcdSymlink::new();
    let socket = etcd.scratch.join("notify");
    let manager = UnixDatagram::bind(&socket).unwrap();
    manager.set_read_timeout(Some(TIMEOUT)).unwrap();
    let (client, peer) = (free_port(), free_port());
    let args = format!(
        "$NOTIFY_SOCKET={} -addr 127.0.0.1:{client} -peer-addr 127.0.0.1:{peer}",
        socket.display()
    );
    let process = Process::start(&mut etcd.command(&args), &etcd.scratch.join("log"));
    let mut message = [0; 32];
    let length = manager.recv(&mut message).unwrap();
    assert_eq!(&message[..length], b"READY=1\n");
    assert!(is_server_healthy(client), "{}", process.output());
}

#[test]
fn supports_cors_and_runtime_log_level_change() {
    let scratch = Scratch::new();
    let store = Store::start_in(&berth(), &scratch.join("store"), &["--cors", "http://a.b"]);
    let origin = [("Origin", "http://a.b")];
    let response = request(store.address(), "GET", "/version", &origin, b"").unwrap();
    assert_eq!(response.header("access-control-allow-origin"), Some("http://a.b"));
    assert!(!store.log().contains("DEBUG"), "{}", store.log());
    let level = br#"{"Level":"DEBUG"}"#;
    let changed = request(store.address(), "PUT", "/config/local/log", &[], level).unwrap();
    assert_eq!(changed.status, 204);
    // Trigger a debug-level log line by sending garbage and aborting the connection.
    until("a line at the new level", TIMEOUT, || {
        drop(
            std::net::TcpStream::connect(store.address())
                .map(|mut socket| std::io::Write::write_all(&mut socket, b"nonsense\r\n\r\n")),
        );
        store.log().contains("DEBUG").then_some(())
    });
    for (flag, value) in [
        ("--election-timeout", "100"),
        ("--heartbeat-interval", "0"),
        ("--cors", "a.b"),
    ] {
        let refused = berth().run(&["store", "--data-dir", "/nonexistent/x", flag, value]);
        assert!(
            refused.code != 0 && refused.stderr.contains(flag),
            "{flag}: {}",
            refused.stderr
        );
    }
}

#[test]
fn lock_module_provides_mutual_exclusion() {
    let scratch = Scratch::new();
    let store = Store::start(&berth(), &scratch);
    let url = store.url();
    let lock = |name: &str, script: &str| {
        let args = ["--endpoints", &url, "lock", "--ttl", "5", "/lock", "sh", "-c", script];
        Process::start(&mut berth().command(&args), &scratch.join(name))
    };
    let queue_len = || {
        let listed = berth().run(&["--endpoints", &url, "ls", "/_etcd/mod/lock/lock"]);
        listed.stdout.lines().count()
    };
    let (log, go) = (scratch.join("log"), scratch.join("go"));
    let (log, go) = (log.to_str().unwrap(), go.to_str().unwrap());
    let mut first = lock(
        "first",
        &format!("echo in >>{log}; while ! [ -e {go} ]; do sleep 0.05; done; echo out >>{log}; exit 7"),
    );
    until("the first holder", TIMEOUT, || std::fs::read_to_string(log).ok());
    let mut gone = lock("gone", &format!("echo never >>{log}"));
    until("the second queue entry", TIMEOUT, || (queue_len() == 2).then_some(()));
    let mut last = lock("last", &format!("echo next >>{log}"));
    until("the third queue entry", TIMEOUT, || (queue_len() == 3).then_some(()));
    gone.kill();
    until("removal of the killed waiter", TIMEOUT, || {
        (queue_len() == 2).then_some(())
    });
    std::fs::write(go, "").unwrap();
    assert_eq!(first.wait(TIMEOUT).code(), Some(7));
    assert_eq!(last.wait(TIMEOUT).code(), Some(0));
    assert_eq!(std::fs::read_to_string(log).unwrap(), "in\nout\nnext\n");
    assert_eq!(queue_len(), 0);
    // The lock must be released even if SIGTERM arrives after the store grants it but before the client
    // learns of that. Repeat to hit this race.
    for _ in 0..5 {
        let mut brief = lock("brief", "exec sleep 60");
        until("the queue entry", TIMEOUT, || (queue_len() == 1).then_some(()));
        brief.signal(nix::sys::signal::Signal::SIGTERM);
        brief.wait(TIMEOUT);
        assert_eq!(queue_len(), 0, "{}", brief.output());
    }
}
