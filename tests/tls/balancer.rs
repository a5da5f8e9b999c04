//! etcdctl and curl through one HAProxy backend that offers both `h2` and `http/1.1`.

use std::net::SocketAddr;
use std::process::Command;

use berth_harness::{Process, Scratch, eventually, run};

use crate::gateway::Gateway;
use crate::member::{Member, TIMEOUT, curl, file_flags};
use crate::test_ca::TestCa;

/// Runs every kind of call through HAProxy to the TLS address that `backend` returns for a member.
fn check_calls_through_haproxy(backend: impl FnOnce(&Member, &Scratch, &[String]) -> (SocketAddr, Option<Gateway>)) {
    let scratch = Scratch::new();
    let test_ca = TestCa::new(scratch.path(), "ours");
    let server = test_ca.issue_valid("server", "server");
    let flags = file_flags(&[("cert-file", &server.cert), ("key-file", &server.key)]);
    let member = Member::start(&scratch, "m0", &flags);
    let (address, _proxy) = backend(
        &member,
        &scratch,
        &[flags, file_flags(&[("store-ca-file", &test_ca.pem)])].concat(),
    );
    let (ca, socket) = (test_ca.pem.display(), scratch.join("store:1"));
    let config = format!(
        "listen store\n mode http\n bind {}\n server m {address} ssl ca-file {ca} alpn h2,http/1.1\n",
        socket.display()
    );
    std::fs::write(scratch.join("haproxy.cfg"), config).unwrap();
    let mut haproxy = Command::new("/usr/sbin/haproxy");
    let _haproxy = Process::start(
        haproxy
            .args(["-n", "100", "-db", "-f"])
            .arg(scratch.join("haproxy.cfg")),
        &scratch.join("haproxy.log"),
    );
    let get = |path: &str| {
        curl(
            &test_ca.pem,
            None,
            &[
                "--unix-socket",
                socket.to_str().unwrap(),
                &format!("http://store{path}"),
            ],
        )
        .stdout
    };
    eventually("HAProxy", TIMEOUT, || get("/health").contains("true").then_some(()));
    let command = |line: &str| {
        let mut command = Command::new("/usr/bin/etcdctl");
        command
            .env_clear()
            .current_dir(scratch.path())
            .args(["--endpoints=unix://store:1", "--command-timeout=30s"])
            .args(line.split(' '));
        command
    };
    let etcdctl = |line: &str| run(&mut command(line), TIMEOUT);

    let value = "v".repeat(100_000);
    let mut watch = Process::start(&mut command("watch --rev 1 k"), &scratch.join("watch"));
    assert_eq!(etcdctl(&format!("put k {value}")).ok(), "OK");
    assert!(etcdctl("get k --print-value-only").ok() == value);
    etcdctl("get k --rev 99").assert_fails("future revision");
    eventually("the event", TIMEOUT, || watch.output().contains(&value).then_some(()));
    watch.kill();
    eventually("the watch to close", TIMEOUT, || {
        get("/metrics").contains("mvcc_watcher_total 0").then_some(())
    });
    let lease = etcdctl("lease grant 60").ok().split(' ').nth(1).unwrap().to_owned();
    assert!(
        etcdctl(&format!("lease keep-alive --once {lease}"))
            .ok()
            .contains("TTL(60)")
    );
    assert!(etcdctl("snapshot save snapshot.db").ok().contains("Snapshot saved"));
}

#[test]
fn grpc_and_json_share_a_haproxy_backend() {
    check_calls_through_haproxy(|member, _, _| (member.client, None));
}

#[test]
fn grpc_and_json_share_a_haproxy_backend_that_is_a_proxy() {
    check_calls_through_haproxy(|member, scratch, flags| {
        let mut proxy = Gateway::spawn(scratch, &[flags, &[format!("--endpoints={}", member.url(""))]].concat());
        proxy.wait_ready();
        (proxy.address, Some(proxy))
    });
}
