//! gRPC and HTTP/1.1 share the port for clients by ALPN, and a certificate's name is that of a user in the v3 API too.

use std::process::Command;

use berth_harness::{Finished, Scratch, run};

use crate::authority::{Authority, Pair, Use, VALID};
use crate::member::{Member, PATIENCE, curl, flags, status};

/// A member that lets in only those with a certificate of its authority.
fn guarded(scratch: &Scratch, authority: &Authority) -> Member {
    let server = authority.good("server", "server");
    let mut words = flags(&[
        ("cert-file", &server.cert),
        ("key-file", &server.key),
        ("trusted-ca-file", &authority.pem),
    ]);
    words.push("--client-cert-auth".to_owned());
    Member::start(scratch, "m0", &words)
}

fn etcdctl(member: &Member, authority: &Authority, shown: Option<&Pair>, line: &str) -> Finished {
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
        .arg(&authority.pem);
    if let Some(pair) = shown {
        command.arg("--cert").arg(&pair.cert).arg("--key").arg(&pair.key);
    }
    run(command.args(line.split(' ')), PATIENCE)
}

#[test]
fn grpc_gets_http_2_and_who_offers_both_gets_http_1() {
    let scratch = Scratch::new();
    let (authority, other) = (
        Authority::new(scratch.path(), "ours"),
        Authority::new(scratch.path(), "other"),
    );
    let member = guarded(&scratch, &authority);
    let (alice, stranger) = (authority.good("alice", "alice"), other.good("stranger", "alice"));
    assert_eq!(etcdctl(&member, &authority, Some(&alice), "put k go").ok(), "OK");
    for shown in [None, Some(&stranger)] {
        let refused = etcdctl(&member, &authority, shown, "--command-timeout=1s put k stranger");
        refused.refused("deadline exceeded");
    }

    // gRPC's C library refuses a server that does not name the protocol.
    let script = "import sys, etcd3; \
                  print(etcd3.client('127.0.0.1', *sys.argv[1:], timeout=30).get('k')[0].decode())";
    let mut python = Command::new("/usr/bin/python3");
    python
        .env_clear()
        .args(["-c", script, &member.client.port().to_string()])
        .args([&authority.pem, &alice.key, &alice.cert]);
    assert_eq!(run(&mut python, PATIENCE).ok(), "go");

    let range = member.url("/v3/kv/range");
    let words = ["--http2", "--include", "-d", r#"{"key":"aw=="}"#, &range];
    let answer = curl(&authority.pem, Some(&alice), &words);
    assert!(answer.ok().starts_with("HTTP/1.1 200"), "{answer:?}");
    assert!(answer.ok().contains(r#""value":"Z28=""#), "{answer:?}");
}

#[test]
fn a_certificate_stands_for_the_user_of_its_name_in_v3() {
    let scratch = Scratch::new();
    let authority = Authority::new(scratch.path(), "ours");
    let member = guarded(&scratch, &authority);
    let client = |name: &str| authority.sign(name, name, &[], Use::Client, VALID);
    let (root, alice, stranger) = (client("root"), client("alice"), client("stranger"));
    let by = |who: &Pair, line: &str| etcdctl(&member, &authority, Some(who), line);
    for line in [
        "user add root:pw",
        "user add alice --no-password",
        "role add app",
        "role grant-permission app readwrite /app/ --prefix",
        "user grant-role alice app",
        "auth enable",
    ] {
        by(&stranger, line).ok();
    }
    assert_eq!(by(&alice, "put /app/k 1").ok(), "OK");
    assert_eq!(by(&root, "put /other 2").ok(), "OK");
    for (who, line) in [
        (&alice, "get /other"),
        (&alice, "user list"),
        (&stranger, "get /app/k"),
    ] {
        by(who, line).refused("permission denied");
    }
    // A password comes before the certificate, and a user without one has no empty one.
    assert_eq!(by(&stranger, "--user root:pw get /other").ok(), "/other\n2");
    by(&root, "--user root:bad get /other").refused("authentication failed");
    let log_in = member.url("/v3/auth/authenticate");
    let empty = curl(
        &authority.pem,
        Some(&stranger),
        &["-d", r#"{"name":"alice"}"#, &log_in],
    );
    assert!(
        !empty.stdout.contains("token") && status(&empty) != "200",
        "{empty:?}"
    );

    let range = member.url("/v3/kv/range");
    let other = ["-d", r#"{"key":"L290aGVy"}"#, &range];
    assert_eq!(status(&curl(&authority.pem, Some(&root), &other)), "200");
    assert_eq!(status(&curl(&authority.pem, Some(&alice), &other)), "403");

    by(&root, "user delete alice").ok();
    by(&alice, "get /app/k").refused("permission denied");
}
