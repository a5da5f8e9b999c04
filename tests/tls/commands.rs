//! Common clients with TLS certificates: etcdctl, and the berth CLI invoked as both `berth` and `etcdctl`.

use std::process::Command;

use berth_harness::{CommandOutput, Scratch, run};

use crate::berth;
use crate::member::{Member, TIMEOUT, file_flags};
use crate::test_ca::{CertPair, CertUsage, TestCa, VALID_YEARS};

struct Fixture {
    scratch: Scratch,
    test_ca: TestCa,
    client: CertPair,
    member: Member,
}

/// Starts a store that requires client certificates.
fn start_fixture() -> Fixture {
    let scratch = Scratch::new();
    let test_ca = TestCa::new(scratch.path(), "ca");
    let pair = test_ca.sign("store", "store", &["127.0.0.1"], CertUsage::Server, VALID_YEARS);
    let client = test_ca.sign("alice", "alice", &[], CertUsage::Client, VALID_YEARS);
    let mut args = file_flags(&[
        ("cert-file", &pair.cert),
        ("key-file", &pair.key),
        ("trusted-ca-file", &test_ca.pem),
    ]);
    args.push("--client-cert-auth".to_owned());
    let member = Member::start(&scratch, "m0", &args);
    Fixture {
        scratch,
        test_ca,
        client,
        member,
    }
}

impl Fixture {
    fn tls_file_paths(&self) -> [String; 3] {
        [&self.test_ca.pem, &self.client.cert, &self.client.key].map(|path| path.display().to_string())
    }

    /// Runs `program` with etcdctl's endpoint and TLS flags before `args`.
    fn etcdctl(&self, program: &std::path::Path, files: &[&str], args: &[&str]) -> CommandOutput {
        let mut command = Command::new(program);
        command
            .env("ETCDCTL_API", "2")
            .args(["--endpoints", &self.member.url("")])
            .args(files)
            .args(args);
        run(&mut command, TIMEOUT)
    }
}

#[test]
fn etcdctl_and_berth_as_etcdctl_behave_the_same() {
    let fixture = start_fixture();
    let [ca, cert, key] = fixture.tls_file_paths();
    let berth_as_etcdctl = fixture.scratch.join("etcdctl");
    std::os::unix::fs::symlink(berth().program(), &berth_as_etcdctl).unwrap();
    for program in [std::path::Path::new("/usr/bin/etcdctl"), &berth_as_etcdctl] {
        let files = ["--ca-file", &ca, "--cert-file", &cert, "--key-file", &key];
        let run_etcdctl = |args: &[&str]| fixture.etcdctl(program, &files, args);
        assert_eq!(run_etcdctl(&["set", "/a", "1"]).ok(), "1");
        assert_eq!(run_etcdctl(&["get", "/a"]).ok(), "1");
        assert!(run_etcdctl(&["ls"]).ok().contains("/a"));
        assert!(run_etcdctl(&["member", "list"]).ok().contains("https://"));
        assert!(run_etcdctl(&["cluster-health"]).ok().contains("cluster is healthy"));
        let watched = run_etcdctl(&["watch", "--after-index", "1", "/a"]);
        assert_eq!(watched.ok(), "1");
        assert_eq!(run_etcdctl(&["rm", "/a"]).code, 0);
        for files in [&["--ca-file", &ca][..], &[]] {
            let failed = fixture.etcdctl(program, files, &["get", "/a"]);
            assert_ne!(failed.code, 0, "{program:?} {files:?}");
            let expected_error = if files.is_empty() {
                "x509: certificate signed by unknown authority"
            } else {
                "tls: "
            };
            assert!(
                failed.stderr.contains(expected_error),
                "{program:?} {files:?}: {failed:?}"
            );
        }
    }
}

#[test]
fn every_key_command_takes_certificates_from_flags_or_variables() {
    let fixture = start_fixture();
    let [ca, cert, key] = fixture.tls_file_paths();
    let endpoint = fixture.member.url("");
    let by_flags = |args: &[&str]| {
        let tls_flags = [
            "--endpoints",
            &endpoint,
            "--ca-file",
            &ca,
            "--cert-file",
            &cert,
            "--key-file",
            &key,
        ];
        berth().run(&[&tls_flags[..], args].concat())
    };
    let by_variables = |args: &[&str]| {
        let mut command = berth().command(&[&["--endpoints", &endpoint][..], args].concat());
        command
            .env("ETCDCTL_CA_FILE", &ca)
            .env("ETCDCTL_CERT_FILE", &cert)
            .env("ETCDCTL_KEY_FILE", &key);
        run(command.stdin(std::process::Stdio::null()), TIMEOUT)
    };
    assert_eq!(by_flags(&["set", "/a/b", "1"]).ok(), "1");
    assert_eq!(by_variables(&["get", "/a/b"]).ok(), "1");
    for args in [
        &["tree", "/a"][..],
        &["export", "/a"],
        &["set", "--v3", "k", "1"],
        &["watch", "--v3", "--after-index", "1", "k"],
        &["export", "--v3"],
        &["update", "/a/b", "2"],
        &["mk", "/a/c", "3"],
        &["mkdir", "/a/d"],
        &["watch", "--after-index", "1", "/a/b"],
        &["lock", "/l", "--", "true"],
        &["member", "list"],
        &["cluster-health"],
        &["rmdir", "/a/d"],
        &["rm", "/a/b"],
    ] {
        by_flags(args).ok();
    }
    assert!(by_flags(&["version"]).stdout.contains("store: "));
    let without_cert = berth().run(&["--endpoints", &endpoint, "--ca-file", &ca, "get", "/a"]);
    assert_eq!(without_cert.code, 2);
    assert!(
        without_cert.stderr.contains("it requires a client certificate"),
        "{without_cert:?}"
    );
    let unchecked = berth().run(&["--endpoints", &endpoint, "--insecure-skip-tls-verify", "get", "/a"]);
    assert!(
        unchecked.stderr.contains("it requires a client certificate"),
        "{unchecked:?}"
    );
    for (args, expected_error) in [
        (&["--cert-file", &cert][..], "needed together"),
        (&["--ca-file", "/nonexistent"], "cannot read /nonexistent"),
        (&["--ca-file", &key], "holds no certificate"),
    ] {
        let args = [&["--endpoints", &endpoint][..], args, &["get", "/a"]].concat();
        let refused = berth().run(&args);
        assert!(
            refused.code == 1 && refused.stderr.contains(expected_error),
            "{refused:?}"
        );
    }
}

#[test]
fn curl_examples_from_the_guide_work() {
    let fixture = start_fixture();
    let [ca, cert, key] = fixture.tls_file_paths();
    let url = fixture.member.url("/v2/keys/foo");
    let mut command = Command::new("curl");
    command.args([
        "-sSL",
        "--cacert",
        &ca,
        "--cert",
        &cert,
        "--key",
        &key,
        &url,
        "-XPUT",
        "-d",
        "value=bar",
        "-v",
    ]);
    let output = run(&mut command, TIMEOUT);
    assert!(
        output
            .stdout
            .contains("\"action\":\"set\",\"node\":{\"key\":\"/foo\",\"value\":\"bar\""),
        "{output:?}"
    );
    let mut command = Command::new("curl");
    command.args(["-sS", "--cacert", &ca, &url]);
    assert_ne!(run(&mut command, TIMEOUT).code, 0, "without a certificate");
}

#[test]
fn large_responses_arrive_complete_over_tls() {
    let fixture = start_fixture();
    let [ca, cert, key] = fixture.tls_file_paths();
    let tls_flags = ["--cacert", &ca, "--cert", &cert, "--key", &key];
    let value = "v".repeat(700_000);
    let file = fixture.scratch.join("body");
    std::fs::write(&file, format!("value={value}")).unwrap();
    let body = format!("@{}", file.display());
    let url = |index: usize| fixture.member.url(&format!("/v2/keys/big/{index}"));
    for index in 0..4 {
        let mut command = Command::new("curl");
        command
            .args(["-sS", "-o", "/dev/null", "-w", "%{http_code}"])
            .args(tls_flags);
        command.args(["-XPUT", "--data", &body, &url(index)]);
        assert_eq!(run(&mut command, TIMEOUT).ok(), "201");
    }
    // Fetch several responses over one TLS connection, one of them far larger than the socket buffer.
    let mut command = Command::new("curl");
    command
        .args(["-sS"])
        .args(tls_flags)
        .args([&url(0), &fixture.member.url("/v2/keys/big?recursive=true"), &url(3)]);
    let got = run(&mut command, TIMEOUT);
    assert_eq!(got.ok().matches(&value).count(), 6);
    assert_eq!(got.stdout.matches("\"action\":\"get\"").count(), 3);
}
