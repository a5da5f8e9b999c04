//! The flags of Debian's etcd under berth's name `etcd`: each is known, and what has no effect says so.

use std::net::{SocketAddr, TcpListener};
use std::os::unix::fs::symlink;
use std::path::PathBuf;
use std::process::{Command, Stdio};
use std::time::Duration;

use berth_harness::{Process, Scratch, Store, free_port, request, run, until};

use crate::berth;

const LIMIT: Duration = Duration::from_secs(30);

/// Flags that have no effect, with values that they have nowhere by default.
const IDLE: &[&str] = &[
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
    "--auth-token=jwt",
    "--bcrypt-cost=4",
    "--auth-token-ttl=1",
    "--log-package-levels=etcdserver=DEBUG",
    "--enable-pprof",
    "--enable-grpc-gateway=false",
    "--unsafe-no-fsync",
    "--experimental-initial-corrupt-check=false",
    "--experimental-corrupt-check-time=1s",
    "--experimental-backend-bbolt-freelist-type=map",
    "--experimental-enable-lease-checkpoint=true",
    "--experimental-compaction-batch-limit=1",
    "--experimental-warning-apply-duration=1s",
];

/// Flags that are refused, and the reason.
const REFUSED: &[(&str, &str)] = &[
    ("--wal-dir=x", "log and images are in --data-dir"),
    ("--experimental-enable-v2v3=/x", "v2 has keys of its own"),
    ("--enable-v2=false", "the v2 API is always served"),
    ("--log-outputs=stdout", "the log goes to standard error"),
    ("--logger=odd", "the log has one form"),
    ("--metrics=odd", "/metrics has all there are"),
    ("--cipher-suites=odd", "is no cipher suite"),
    (
        "--discovery-fallback=odd --discovery=http://127.0.0.1:1/x",
        "it can be exit or proxy",
    ),
    ("--listen-metrics-urls=odd", "--listen-metrics-urls"),
    ("gateway start", "'etcd gateway' is not supported"),
    ("grpc-proxy start", "'etcd grpc-proxy' is not supported"),
];

struct Named {
    scratch: Scratch,
    program: PathBuf,
}

impl Named {
    fn new() -> Named {
        let scratch = Scratch::new();
        let program = scratch.join("etcd");
        symlink(berth().program(), &program).unwrap();
        Named { scratch, program }
    }

    fn command(&self, words: &[&str]) -> Command {
        let mut command = Command::new(&self.program);
        for (name, _) in std::env::vars().filter(|(name, _)| name.starts_with("ETCD_")) {
            command.env_remove(name);
        }
        command
            .current_dir(self.scratch.path())
            .stdin(Stdio::null())
            .args(words);
        command
    }
}

/// The names in the help of the real one.
fn names_of_etcd() -> Vec<String> {
    let told = run(
        Command::new("/usr/bin/etcd").arg("--help").stdin(Stdio::null()),
        LIMIT,
    );
    let lines = told.stdout.lines().chain(told.stderr.lines());
    lines
        .filter_map(|line| line.strip_prefix("  --"))
        .filter_map(|line| line.split_whitespace().next())
        .map(str::to_owned)
        .collect()
}

#[test]
fn every_flag_of_etcd_is_known() {
    let named = Named::new();
    let names = names_of_etcd();
    assert!(names.len() > 70, "the help of etcd was not read: {names:?}");
    for name in names {
        let word = format!("--{name}=\u{1}");
        // What follows is none: nothing is started. A flag that is not known is told of first.
        let said = run(&mut named.command(&[&word, "--no-such-flag"]), LIMIT);
        assert_eq!(said.code, 2, "{name}: {}", said.stderr);
        assert!(
            !said.stderr.contains(&format!("not defined: -{name}\n")),
            "{}",
            said.stderr
        );
    }
}

#[test]
fn what_has_no_effect_says_so() {
    let named = Named::new();
    // It ends when it finds the address in use.
    let taken = TcpListener::bind("127.0.0.1:0").unwrap();
    let url = format!("http://{}", taken.local_addr().unwrap());
    let mut words = vec!["--listen-client-urls", &url, "--advertise-client-urls", &url];
    words.extend(IDLE);
    let said = run(&mut named.command(&words), LIMIT);
    assert_eq!(said.code, 1, "{}", said.stderr);
    for word in IDLE {
        let name = word.split('=').next().unwrap();
        let line = format!("{name} has no effect: ");
        assert!(said.stderr.contains(&line), "no {line:?} in {}", said.stderr);
    }
    // What asks for how it is anyway needs no word.
    words.truncate(4);
    words.extend([
        "--pre-vote",
        "--strict-reconfig-check=true",
        "--metrics=extensive",
        "--enable-v2",
    ]);
    let said = run(&mut named.command(&words), LIMIT);
    assert!(
        said.code == 1 && !said.stderr.contains("no effect"),
        "{}",
        said.stderr
    );
}

#[test]
fn what_cannot_be_is_refused_with_its_reason() {
    let named = Named::new();
    for (words, why) in REFUSED {
        let words: Vec<&str> = words.split(' ').collect();
        let said = run(&mut named.command(&words), LIMIT);
        assert!(said.code == 1 || said.code == 2, "{words:?}: {said:?}");
        assert!(
            said.stderr.contains(why),
            "{words:?}: no {why:?} in {}",
            said.stderr
        );
    }
    assert!(!named.scratch.join("default.etcd").exists());
}

/// The status of a request that names a host.
fn status(at: SocketAddr, host: &str) -> u16 {
    // A header of the request counts before the one that the client would put in.
    let mut command = Command::new("curl");
    command.args(["-s", "-o", "/dev/null", "-w", "%{http_code}", "-H"]);
    command.args([format!("Host: {host}"), format!("http://{at}/v2/keys/")]);
    run(command.stdin(Stdio::null()), LIMIT).stdout.parse().unwrap()
}

#[test]
fn hosts_are_listed_and_figures_have_an_address_of_their_own() {
    let named = Named::new();
    let [client, peer, figures] = [free_port(), free_port(), free_port()];
    let local = |port: u16| SocketAddr::from(([127, 0, 0, 1], port));
    let words = [
        format!("--listen-client-urls=http://127.0.0.1:{client}"),
        format!("--advertise-client-urls=http://127.0.0.1:{client}"),
        format!("--listen-peer-urls=http://127.0.0.1:{peer}"),
        format!("--listen-metrics-urls=http://127.0.0.1:{figures}"),
        "--host-whitelist=a.example,127.0.0.1".to_owned(),
    ];
    let words: Vec<&str> = words.iter().map(String::as_str).collect();
    let mut process = Process::start(&mut named.command(&words), &named.scratch.join("log"));
    until("a member", LIMIT, || {
        assert_eq!(process.ended(), None, "{}", process.output());
        (status(local(client), "a.example") == 200).then_some(())
    });
    for (host, wanted) in [
        ("a.example:1", 200),
        ("127.0.0.1", 200),
        ("evil.example", 421),
        ("evil.example:2379", 421),
        ("[::1]:2379", 421),
    ] {
        assert_eq!(status(local(client), host), wanted, "{host}");
    }
    for (method, path, wanted) in [
        ("GET", "/health", 200),
        ("GET", "/metrics", 200),
        ("POST", "/health", 405),
        ("GET", "/version", 404),
        ("GET", "/v2/keys/", 404),
        ("PUT", "/v2/keys/k", 404),
        ("GET", "/v2/members", 404),
    ] {
        let answer = request(local(figures), method, path, &[], b"").unwrap();
        assert_eq!(answer.status, wanted, "{method} {path}: {}", answer.text());
    }
    assert!(process.stop().success(), "{}", process.output());
}

#[test]
fn stores_have_the_same_two_flags() {
    let scratch = Scratch::new();
    let figures = format!("127.0.0.1:{}", free_port());
    let words = ["--host-whitelist", "a.example", "--listen-metrics", &figures];
    let store = Store::start_in(&berth(), &scratch.join("store"), &words);
    assert_eq!(status(store.address(), "a.example"), 200);
    assert_eq!(status(store.address(), "b.example"), 421);
    let answer = request(figures.parse().unwrap(), "GET", "/health", &[], b"").unwrap();
    assert_eq!(answer.status, 200, "{}", answer.text());
    // Without a certificate nothing can be served over TLS.
    let words = [
        "store",
        "--data-dir",
        "/nonexistent/x",
        "--listen-metrics",
        "https://127.0.0.1:0",
    ];
    let refused = berth().run(&words);
    assert!(
        refused.code == 1 && refused.stderr.contains("--cert-file"),
        "{}",
        refused.stderr
    );
}
