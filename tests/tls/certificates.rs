//! Tests of `berth cert`, which creates each certificate of a working TLS setup with one command.

use std::fs;
use std::os::unix::fs::MetadataExt as _;
use std::path::Path;

use berth_harness::Scratch;

use crate::berth;
use crate::member::{Member, curl, curl_http_status, file_flags};

fn run_cert_command(dir: &Path, args: &[&str]) -> berth_harness::CommandOutput {
    let dir = dir.display().to_string();
    berth().run(&[&["cert"][..], args, &["--dir", &dir]].concat())
}

#[test]
fn generated_certificates_form_a_working_tls_setup() {
    let scratch = Scratch::new();
    let dir = scratch.join("certs");
    let output = run_cert_command(&dir, &["server", "--hosts", "127.0.0.1,store.example.com"]);
    let path = |name: &str| dir.join(name);
    let expected = ["ca.pem", "ca-key.pem", "server.pem", "server-key.pem"];
    let expected: Vec<String> = expected.iter().map(|name| path(name).display().to_string()).collect();
    assert_eq!(output.ok().lines().collect::<Vec<_>>(), expected);
    run_cert_command(&dir, &["client", "--name", "alice", "--days", "30"]).ok();
    run_cert_command(&dir, &["peer"]).ok();
    for file in fs::read_dir(&dir).unwrap() {
        let file = file.unwrap();
        assert_eq!(file.metadata().unwrap().mode() & 0o777, 0o600, "{file:?}");
    }
    let mut args = file_flags(&[
        ("cert-file", &path("server.pem")),
        ("key-file", &path("server-key.pem")),
        ("trusted-ca-file", &path("ca.pem")),
        ("peer-cert-file", &path("peer.pem")),
        ("peer-key-file", &path("peer-key.pem")),
        ("peer-ca-file", &path("ca.pem")),
    ]);
    args.extend(["--client-cert-auth", "--client-cert-allowed-cn=alice"].map(str::to_owned));
    let member = Member::start(&scratch, "m0", &args);
    let file = |name: &str| path(name).display().to_string();
    let got = berth().run(&[
        "--endpoints",
        &member.url(""),
        "--ca-file",
        &file("ca.pem"),
        "--cert-file",
        &file("alice.pem"),
        "--key-file",
        &file("alice-key.pem"),
        "set",
        "/a",
        "1",
    ]);
    assert_eq!(got.ok(), "1");
    // A peer certificate is accepted on the peer port only.
    let cert_args = |name: &str| {
        [
            "--cert".to_owned(),
            file(&format!("{name}.pem")),
            "--key".to_owned(),
            file(&format!("{name}-key.pem")),
        ]
    };
    let status_with = |name: &str, url: &str| {
        let args: Vec<String> = cert_args(name).into_iter().chain([url.to_owned()]).collect();
        let args: Vec<&str> = args.iter().map(String::as_str).collect();
        curl_http_status(&curl(&path("ca.pem"), None, &args)).to_owned()
    };
    assert_eq!(status_with("peer", &member.peer_url()), "501");
    assert_eq!(status_with("peer", &member.url("/version")), "000");
    assert_eq!(status_with("server", &member.url("/version")), "000");
}

#[test]
fn existing_files_are_never_overwritten() {
    let scratch = Scratch::new();
    let dir = scratch.join("certs");
    run_cert_command(&dir, &["ca", "--name", "Example CA", "--days", "10"]).ok();
    run_cert_command(&dir, &["client"]).ok();
    let all = || {
        let files = fs::read_dir(&dir).unwrap();
        let mut all: Vec<_> = files.map(|file| file.unwrap().path()).collect();
        all.sort();
        let read = |path: &std::path::PathBuf| (path.clone(), fs::read(path).unwrap());
        all.iter().map(read).collect::<Vec<_>>()
    };
    let before = all();
    for (args, expected_error) in [
        (&["client"][..], "client-key.pem already exists"),
        (&["ca"], "ca-key.pem already exists"),
        (&["server", "--name", "ca"], "--name \"ca\""),
        (&["server", "--name", "../x"], "--name \"../x\""),
        (&["peer", "--hosts", "é"], "--hosts"),
    ] {
        let refused = run_cert_command(&dir, args);
        assert!(
            refused.code == 1 && refused.stderr.contains(expected_error),
            "{args:?}: {refused:?}"
        );
    }
    // If the certificate file already exists without its key, `berth cert` fails and does not create the key file.
    fs::write(dir.join("half.pem"), "").unwrap();
    assert_eq!(run_cert_command(&dir, &["client", "--name", "half"]).code, 1);
    fs::remove_file(dir.join("half.pem")).unwrap();
    assert_eq!(all(), before);
    let help = berth().run(&["cert", "--help"]).stdout;
    for word in [
        "ca",
        "server",
        "client",
        "peer",
        "never overwritten",
        "berth cert server --hosts",
    ] {
        assert!(
            help.replace(['\n', ' '], "").contains(&word.replace(' ', "")),
            "{word}: {help}"
        );
    }
}

#[test]
fn expiring_certificate_is_reported_in_log_and_metrics() {
    let scratch = Scratch::new();
    let dir = scratch.join("certs");
    run_cert_command(&dir, &["server", "--hosts", "127.0.0.1", "--days", "10"]).ok();
    run_cert_command(&dir, &["peer"]).ok();
    let args = file_flags(&[
        ("cert-file", &dir.join("server.pem")),
        ("key-file", &dir.join("server-key.pem")),
        ("peer-cert-file", &dir.join("peer.pem")),
        ("peer-key-file", &dir.join("peer-key.pem")),
        ("peer-trusted-ca-file", &dir.join("ca.pem")),
    ]);
    let member = Member::start(&scratch, "m0", &args);
    let log = member.log();
    let warnings: Vec<&str> = log
        .lines()
        .filter(|line| line.contains("the certificate expires soon"))
        .collect();
    // The logged days until expiry are rounded down, so the 10-day certificate shows 9, except in the second
    // in which it was created.
    let is_right = |line: &str| {
        let days = ["days=9", "days=10"].iter().any(|days| line.contains(days));
        days && line.contains("port=\"clients\"")
    };
    assert!(matches!(warnings[..], [line] if is_right(line)), "{log}");
    let metrics = curl(&dir.join("ca.pem"), None, &[&member.url("/metrics")]).stdout;
    for port in ["clients", "members"] {
        let name = format!("berth_certificate_end_seconds{{port=\"{port}\"}} ");
        assert!(metrics.contains(&name), "{metrics}");
    }
}
