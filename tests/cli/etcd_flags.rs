//! berth invoked as `etcd` recognizes every flag of Debian's etcd and warns about those that have no effect.

use std::net::{SocketAddr, TcpListener};
use std::os::unix::fs::symlink;
use std::path::PathBuf;
use std::process::{Command, Stdio};
use std::time::{Duration, Instant};

use berth_harness::{Process, Scratch, Store, V3JsonClient, free_port, request, run, until};
use serde_json::json;

use crate::berth;

const TIMEOUT: Duration = Duration::from_secs(30);

/// Flags that have no effect, set to non-default values.
const NO_OP_FLAGS: &[&str] = &[
    "--max-snapshots=3",
    "--max-wals=3",
    "--backend-batch-interval=1s",
    "--backend-batch-limit=1",
    "--max-concurrent-streams=1",
    "--grpc-keepalive-min-time=1s",
    "--grpc-keepalive-interval=1s",
    "--grpc-keepalive-timeout=1s",
    "--strict-reconfig-check=false",
    "--pre-vote=false",
    "--initial-election-tick-advance=false",
    "--bcrypt-cost=4",
    "--log-package-levels=etcdserver=DEBUG",
    "--enable-pprof",
    "--unsafe-no-fsync",
    "--experimental-initial-corrupt-check=false",
    "--experimental-corrupt-check-time=1s",
    "--experimental-backend-bbolt-freelist-type=map",
    "--experimental-enable-lease-checkpoint=true",
    "--experimental-compaction-batch-limit=1",
    "--experimental-warning-apply-duration=1s",
    "--experimental-snapshot-catchup-entries=5000",
    "--feature-gates=InitialCorruptCheck=true,LeaseCheckpoint=true",
    "--compaction-sleep-interval=1s",
    "--memory-mlock",
    "--max-learners=2",
    "--logger=zap",
    "--log-format=json",
    "--discovery-insecure-transport",
    "--proxy-dial-timeout=1",
    "--auto-compaction-mode=revision",
];

/// Rejected flags and their expected error messages.
const REJECTED_FLAGS: &[(&str, &str)] = &[
    ("--wal-dir=x", "log and snapshots are in --data-dir"),
    ("--experimental-enable-v2v3=/x", "v2 has a separate keyspace"),
    ("--discovery-token=t", "there is no v3 discovery"),
    ("--discovery-endpoints=http://127.0.0.1:1", "there is no v3 discovery"),
    ("--log-outputs=missing/log", "--log-outputs \"missing/log\": "),
    ("--logger=odd", "there is only one log format"),
    ("--auth-token=odd", "for flag -auth-token"),
    ("--client-cert-allowed-hostname=", "is empty"),
    ("--metrics=odd", "it can be basic or extensive"),
    ("--cipher-suites=odd", "is not a known cipher suite"),
    (
        "--discovery-fallback=odd --discovery=http://127.0.0.1:1/x",
        "it can be exit or proxy",
    ),
    ("--listen-metrics-urls=odd", "--listen-metrics-urls"),
    ("gateway start", "'etcd gateway' is not supported"),
    ("grpc-proxy start", "'etcd grpc-proxy' is not supported"),
];

struct EtcdSymlink {
    scratch: Scratch,
    program: PathBuf,
}

impl EtcdSymlink {
    fn new() -> EtcdSymlink {
        let scratch = Scratch::new();
        let program = scratch.join("etcd");
        symlink(berth().program(), &program).unwrap();
        EtcdSymlink { scratch, program }
    }

    fn command(&self, args: &[&str]) -> Command {
        let mut command = Command::new(&self.program);
        for (name, _) in std::env::vars().filter(|(name, _)| name.starts_with("ETCD_")) {
            command.env_remove(name);
        }
        command.current_dir(self.scratch.path()).stdin(Stdio::null()).args(args);
        command
    }
}

/// The flag names in the real etcd's `--help` output.
fn etcd_flag_names() -> Vec<String> {
    let output = run(
        Command::new("/usr/bin/etcd").arg("--help").stdin(Stdio::null()),
        TIMEOUT,
    );
    let lines = output.stdout.lines().chain(output.stderr.lines());
    lines
        .filter_map(|line| line.strip_prefix("  --"))
        .filter_map(|line| line.split_whitespace().next())
        .map(str::to_owned)
        .collect()
}

#[test]
fn every_etcd_flag_is_recognized() {
    let etcd = EtcdSymlink::new();
    let names = etcd_flag_names();
    assert!(names.len() > 70, "cannot parse etcd's help: {names:?}");
    for name in names {
        let arg = format!("--{name}=\u{1}");
        // Append an unknown flag so that the server exits instead of starting. If the flag under test were
        // also unknown, the error would name it instead.
        let output = run(&mut etcd.command(&[&arg, "--no-such-flag"]), TIMEOUT);
        assert_eq!(output.code, 2, "{name}: {}", output.stderr);
        assert!(
            !output.stderr.contains(&format!("not defined: -{name}\n")),
            "{}",
            output.stderr
        );
    }
}

#[test]
fn no_op_flags_log_a_warning() {
    let etcd = EtcdSymlink::new();
    // Occupy the port so that the server exits with "address in use".
    let taken = TcpListener::bind("127.0.0.1:0").unwrap();
    let url = format!("http://{}", taken.local_addr().unwrap());
    let mut args = vec!["--listen-client-urls", &url, "--advertise-client-urls", &url];
    args.extend(NO_OP_FLAGS);
    let output = run(&mut etcd.command(&args), TIMEOUT);
    assert_eq!(output.code, 1, "{}", output.stderr);
    for arg in NO_OP_FLAGS {
        let name = arg.split('=').next().unwrap();
        let line = format!("{name} has no effect: ");
        assert!(output.stderr.contains(&line), "no {line:?} in {}", output.stderr);
    }
    // etcd flags that ask for what Berth always does must not cause a warning.
    args.truncate(4);
    args.extend([
        "--pre-vote",
        "--strict-reconfig-check=true",
        "--metrics=extensive",
        "--enable-v2",
    ]);
    let output = run(&mut etcd.command(&args), TIMEOUT);
    assert!(
        output.code == 1 && !output.stderr.contains("no effect"),
        "{}",
        output.stderr
    );
}

#[test]
fn unsupported_flags_are_rejected_with_a_reason() {
    let etcd = EtcdSymlink::new();
    for (args, why) in REJECTED_FLAGS {
        let args: Vec<&str> = args.split(' ').collect();
        let output = run(&mut etcd.command(&args), TIMEOUT);
        assert!(output.code == 1 || output.code == 2, "{args:?}: {output:?}");
        assert!(output.stderr.contains(why), "{args:?}: no {why:?} in {}", output.stderr);
    }
    assert!(!etcd.scratch.join("default.etcd").exists());
}

/// The HTTP status of a request with the given `Host` header.
fn status_for_host_header(address: SocketAddr, host: &str) -> u16 {
    // `-H` overrides curl's default `Host` header.
    let mut command = Command::new("curl");
    command.args(["-s", "-o", "/dev/null", "-w", "%{http_code}", "-H"]);
    command.args([format!("Host: {host}"), format!("http://{address}/v2/keys/")]);
    run(command.stdin(Stdio::null()), TIMEOUT).stdout.parse().unwrap()
}

#[test]
fn host_whitelist_is_enforced_and_metrics_have_own_listener() {
    let etcd = EtcdSymlink::new();
    let [client, peer, metrics] = [free_port(), free_port(), free_port()];
    let local = |port: u16| SocketAddr::from(([127, 0, 0, 1], port));
    let args = [
        format!("--listen-client-urls=http://127.0.0.1:{client}"),
        format!("--advertise-client-urls=http://127.0.0.1:{client}"),
        format!("--listen-peer-urls=http://127.0.0.1:{peer}"),
        format!("--listen-metrics-urls=http://127.0.0.1:{metrics}"),
        "--host-whitelist=a.example,127.0.0.1".to_owned(),
    ];
    let args: Vec<&str> = args.iter().map(String::as_str).collect();
    let mut process = Process::start(&mut etcd.command(&args), &etcd.scratch.join("log"));
    until("a member", TIMEOUT, || {
        assert_eq!(process.exit_status(), None, "{}", process.output());
        (status_for_host_header(local(client), "a.example") == 200).then_some(())
    });
    for (host, expected) in [
        ("a.example:1", 200),
        ("127.0.0.1", 200),
        ("evil.example", 421),
        ("evil.example:2379", 421),
        ("[::1]:2379", 421),
    ] {
        assert_eq!(status_for_host_header(local(client), host), expected, "{host}");
    }
    for (method, path, expected) in [
        ("GET", "/health", 200),
        ("GET", "/metrics", 200),
        ("POST", "/health", 405),
        ("GET", "/version", 404),
        ("GET", "/v2/keys/", 404),
        ("PUT", "/v2/keys/k", 404),
        ("GET", "/v2/members", 404),
    ] {
        let response = request(local(metrics), method, path, &[], b"").unwrap();
        assert_eq!(response.status, expected, "{method} {path}: {}", response.text());
    }
    assert!(process.stop().success(), "{}", process.output());
}

#[test]
fn proxy_checks_the_host_for_a_member_that_cannot() {
    let scratch = Scratch::new();
    let store = Store::start_in(&berth(), &scratch.join("store"), &["--host-whitelist", "*"]);
    let member = format!("http://{}", store.address());

    for (flags, expected) in [
        (&[][..], [421, 421]),
        (&["--host-whitelist", "localhost,a.example"], [200, 421]),
    ] {
        let address = SocketAddr::from(([127, 0, 0, 1], free_port()));
        let mut command = berth().command(&["proxy", "--listen-client", &address.to_string(), "--endpoints", &member]);
        let _proxy = Process::start(command.args(flags), &scratch.join("log"));
        until("the proxy", TIMEOUT, || {
            (status_for_host_header(address, "localhost") == 200).then_some(())
        });

        let statuses = ["a.example", "b.example"].map(|host| status_for_host_header(address, host));
        assert_eq!(statuses, expected, "{flags:?}");
    }
}

#[test]
fn store_command_supports_host_whitelist_and_metrics_listener() {
    let scratch = Scratch::new();
    let metrics = format!("127.0.0.1:{}", free_port());
    let args = ["--host-whitelist", "a.example", "--listen-metrics", &metrics];
    let store = Store::start_in(&berth(), &scratch.join("store"), &args);
    assert_eq!(status_for_host_header(store.address(), "a.example"), 200);
    assert_eq!(status_for_host_header(store.address(), "b.example"), 421);
    let response = request(metrics.parse().unwrap(), "GET", "/health", &[], b"").unwrap();
    assert_eq!(response.status, 200, "{}", response.text());
    // An HTTPS listener requires a certificate.
    let args = [
        "store",
        "--data-dir",
        "/nonexistent/x",
        "--listen-metrics",
        "https://127.0.0.1:0",
    ];
    let refused = berth().run(&args);
    assert!(
        refused.code == 1 && refused.stderr.contains("--cert-file"),
        "{}",
        refused.stderr
    );
}

#[test]
fn log_outputs_receive_the_warnings_about_capped_flags() {
    let etcd = EtcdSymlink::new();
    let taken = TcpListener::bind("127.0.0.1:0").unwrap();
    let url = format!("http://{}", taken.local_addr().unwrap());
    std::fs::write(etcd.scratch.join("old.log"), "earlier\n").unwrap();
    let mut command = etcd.command(&["--listen-client-urls", &url, "--advertise-client-urls", &url]);
    command.args(["--max-request-bytes=10485760", "--watch-progress-notify-interval=1ms"]);
    let output = run(
        command.arg("--log-outputs=/dev/full,stdout,old.log,new.log,stdout"),
        TIMEOUT,
    );
    assert_eq!((output.code, output.stderr.as_str()), (1, ""));
    for warning in [
        "--max-request-bytes is capped at ",
        "--watch-progress-notify-interval is raised to 100ms",
    ] {
        assert_eq!(output.stdout.matches(warning).count(), 1, "{output:?}");
    }
    let read = |name| std::fs::read_to_string(etcd.scratch.join(name)).unwrap();
    assert_eq!(read("new.log"), output.stdout);
    assert_eq!(read("old.log"), format!("earlier\n{}", output.stdout));
}

#[test]
fn disabled_v2_api_is_not_found_and_v3_works_through_a_proxy() {
    let etcd = EtcdSymlink::new();
    let [client, http, peer, proxy] = [(); 4].map(|()| SocketAddr::from(([127, 0, 0, 1], free_port())));
    let mut command = etcd.command(&[
        "--enable-v2=false",
        &format!("--listen-client-urls=http://{client}"),
        &format!("--listen-client-http-urls=http://{http}"),
        &format!("--advertise-client-urls=http://{client}"),
        &format!("--listen-peer-urls=http://{peer}"),
    ]);
    let _member = Process::start(&mut command, &etcd.scratch.join("log"));
    until("a member", TIMEOUT, || V3JsonClient::new(http).put("k", "1").ok());
    for (method, path) in [
        ("GET", "/v2/keys"),
        ("PUT", "/v2/keys/k?value=1"),
        ("PUT", "/%762/keys/k?value=1"),
        ("GET", "/v2/members"),
        ("GET", "/v2/auth/users"),
        ("GET", "/v2/stats/self"),
        ("POST", "/mod/v2/lock/l?ttl=1"),
        ("POST", "/berth/transaction"),
    ] {
        let response = request(client, method, path, &[], b"").unwrap();
        assert_eq!(
            (response.status, &*response.text()),
            (404, "404 page not found\n"),
            "{path}"
        );
    }
    let (listen, member) = (proxy.to_string(), client.to_string());
    let mut command = berth().command(&["proxy", "--listen-client", &listen, "--endpoints", &member]);
    let _proxy = Process::start(&mut command, &etcd.scratch.join("proxy.log"));
    let ready = until("a proxy", TIMEOUT, || {
        request(proxy, "GET", "/readyz/non_learner?verbose", &[], b"").ok()
    });
    assert_eq!(ready.text(), "[+]non_learner ok\nok\n");
    let mut etcdctl = Command::new("/usr/bin/etcdctl");
    etcdctl
        .env("ETCDCTL_API", "3")
        .args(["--endpoints", &listen, "get", "k"]);
    assert_eq!(run(&mut etcdctl, TIMEOUT).ok().trim(), "k\n1");
}

/// Starts `etcd` with one more flag, and returns its client address.
fn start_member(etcd: &EtcdSymlink, flag: &str) -> (Process, SocketAddr) {
    let [client, peer] = [(); 2].map(|()| SocketAddr::from(([127, 0, 0, 1], free_port())));
    let mut command = etcd.command(&[
        flag,
        &format!("--listen-client-urls=http://{client}"),
        &format!("--advertise-client-urls=http://{client}"),
        &format!("--listen-peer-urls=http://{peer}"),
    ]);
    let member = Process::start(&mut command, &etcd.scratch.join("log"));

    until("a member", TIMEOUT, || {
        let response = request(client, "GET", "/health", &[], b"").ok()?;
        (response.status == 200).then_some(())
    });
    (member, client)
}

#[test]
fn disabled_json_gateway_is_not_found() {
    let etcd = EtcdSymlink::new();
    let (_member, client) = start_member(&etcd, "--enable-grpc-gateway=false");

    for path in ["/v3/kv/range", "/v3beta/kv/range", "/%763/kv/range"] {
        let response = request(client, "POST", path, &[], br#"{"key":"YQ=="}"#).unwrap();
        assert_eq!(response.status, 404, "{path}");
    }
}

#[test]
fn a_token_expires_when_the_flags_say_so() {
    for flag in ["--auth-token-ttl=2", "--auth-token=jwt,sign-method=RS256,ttl=2s"] {
        let etcd = EtcdSymlink::new();
        let (_member, address) = start_member(&etcd, flag);
        let anonymous = V3JsonClient::new(address);
        let root = json!({ "name": "root", "password": "pw" });
        anonymous.ok("auth/user/add", &root);
        anonymous.ok("auth/user/grant", &json!({ "user": "root", "role": "root" }));
        anonymous.ok("auth/enable", &json!({}));

        let client = until("a write with a fresh token", TIMEOUT, || {
            let token = anonymous.ok("auth/authenticate", &root)["token"].as_str()?.to_owned();
            let client = V3JsonClient {
                token,
                ..anonymous.clone()
            };
            client.put("k", "1").ok().map(|_| client)
        });

        // Polling with the token would prolong it.
        let last_use = Instant::now();
        until("the token's lifetime to pass", TIMEOUT, || {
            (last_use.elapsed() > Duration::from_secs(3)).then_some(())
        });
        assert_eq!(client.get("k").unwrap_err(), "etcdserver: invalid auth token", "{flag}");
    }
}
