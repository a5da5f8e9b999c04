//! gRPC and HTTP/1.1 share the client port through ALPN, and a client certificate's CN identifies the user in
//! the v3 API too.

use std::process::Command;

use berth_harness::{CommandOutput, Scratch, run};

use crate::member::{Member, TIMEOUT, curl, curl_http_status, file_flags};
use crate::test_ca::{CertPair, CertUsage, TestCa, VALID_YEARS};

/// Starts a member that requires client certificates from the given CA.
fn start_with_client_auth(scratch: &Scratch, test_ca: &TestCa) -> Member {
    let server = test_ca.issue_valid("server", "server");
    let mut args = file_flags(&[
        ("cert-file", &server.cert),
        ("key-file", &server.key),
        ("trusted-ca-file", &test_ca.pem),
    ]);
    args.push("--client-cert-auth".to_owned());
    Member::start(scratch, "m0", &args)
}

fn run_etcdctl(member: &Member, test_ca: &TestCa, client_cert: Option<&CertPair>, line: &str) -> CommandOutput {
    let mut command = Command::new("/usr/bin/etcdctl");
    command
        .env_clear()
        .args([
            "--endpoints",
            &member.url(""),
            "--dial-timeout=30s",
            "--command-timeout=30s",
        ])
        .arg("--cacert")
        .arg(&test_ca.pem);
    if let Some(pair) = client_cert {
        command.arg("--cert").arg(&pair.cert).arg("--key").arg(&pair.key);
    }
    run(command.args(line.split(' ')), TIMEOUT)
}

#[test]
fn alpn_selects_http2_for_grpc_and_http1_when_both_are_offered() {
    let scratch = Scratch::new();
    let (test_ca, other) = (
        TestCa::new(scratch.path(), "ours"),
        TestCa::new(scratch.path(), "other"),
    );
    let member = start_with_client_auth(&scratch, &test_ca);
    let (alice, stranger) = (
        test_ca.issue_valid("alice", "alice"),
        other.issue_valid("stranger", "alice"),
    );
    assert_eq!(run_etcdctl(&member, &test_ca, Some(&alice), "put k go").ok(), "OK");
    for client_cert in [None, Some(&stranger)] {
        let refused = run_etcdctl(&member, &test_ca, client_cert, "--command-timeout=1s put k stranger");
        refused.assert_fails("deadline exceeded");
    }

    // Also test the Python client, whose gRPC C library rejects servers that do not negotiate ALPN.
    let script = "import sys, etcd3; \
                  print(etcd3.client('127.0.0.1', *sys.argv[1:], timeout=30).get('k')[0].decode())";
    let mut python = Command::new("/usr/bin/python3");
    python
        .env_clear()
        .args(["-c", script, &member.client.port().to_string()])
        .args([&test_ca.pem, &alice.key, &alice.cert]);
    assert_eq!(run(&mut python, TIMEOUT).ok(), "go");

    let range = member.url("/v3/kv/range");
    let args = ["--http2", "--include", "-d", r#"{"key":"aw=="}"#, &range];
    let response = curl(&test_ca.pem, Some(&alice), &args);
    assert!(response.ok().starts_with("HTTP/1.1 200"), "{response:?}");
    assert!(response.ok().contains(r#""value":"Z28=""#), "{response:?}");
}

#[test]
fn certificate_cn_authenticates_the_user_in_v3() {
    let scratch = Scratch::new();
    let test_ca = TestCa::new(scratch.path(), "ours");
    let member = start_with_client_auth(&scratch, &test_ca);
    let client = |name: &str| test_ca.sign(name, name, &[], CertUsage::Client, VALID_YEARS);
    let (root, alice, stranger) = (client("root"), client("alice"), client("stranger"));
    let run_as = |client_cert: &CertPair, line: &str| run_etcdctl(&member, &test_ca, Some(client_cert), line);
    for line in [
        "user add root:pw",
        "user add alice --no-password",
        "role add app",
        "role grant-permission app readwrite /app/ --prefix",
        "user grant-role alice app",
        "auth enable",
    ] {
        run_as(&stranger, line).ok();
    }
    assert_eq!(run_as(&alice, "put /app/k 1").ok(), "OK");
    assert_eq!(run_as(&root, "put /other 2").ok(), "OK");
    for (client_cert, line) in [(&alice, "get /other"), (&alice, "user list"), (&stranger, "get /app/k")] {
        run_as(client_cert, line).assert_fails("permission denied");
    }
    // A password takes precedence over the certificate, and a user without a password cannot log in with an empty one.
    assert_eq!(run_as(&stranger, "--user root:pw get /other").ok(), "/other\n2");
    run_as(&root, "--user root:bad get /other").assert_fails("authentication failed");
    let log_in = member.url("/v3/auth/authenticate");
    let empty = curl(&test_ca.pem, Some(&stranger), &["-d", r#"{"name":"alice"}"#, &log_in]);
    assert!(
        !empty.stdout.contains("token") && curl_http_status(&empty) != "200",
        "{empty:?}"
    );

    let range = member.url("/v3/kv/range");
    let other = ["-d", r#"{"key":"L290aGVy"}"#, &range];
    assert_eq!(curl_http_status(&curl(&test_ca.pem, Some(&root), &other)), "200");
    assert_eq!(curl_http_status(&curl(&test_ca.pem, Some(&alice), &other)), "403");

    run_as(&root, "user delete alice").ok();
    run_as(&alice, "get /app/k").assert_fails("permission denied");
}
