//! Conflicting TLS flags are rejected, naming the flag, before any port is bound.

use std::net::TcpListener;
use std::path::Path;

use berth_harness::Scratch;

use crate::member::{Member, free_address};
use crate::test_ca::TestCa;

/// Invalid flag combinations and their expected errors.
fn invalid_flag_cases(test_ca: &TestCa) -> Vec<(String, &'static str)> {
    let pair = test_ca.issue_valid("good", "a");
    let other = test_ca.issue_valid("other", "b");
    let (cert, key) = (pair.cert.display(), pair.key.display());
    let ca = test_ca.pem.display();
    let client_flags = format!("--cert-file={cert} --key-file={key}");
    let peer_flags = format!("--peer-cert-file={cert} --peer-key-file={key}");
    let missing_file = Path::new("/nonexistent/x.pem").display();
    vec![
        (
            format!("--cert-file={cert}"),
            "--cert-file: --key-file is needed with it",
        ),
        (format!("--key-file={key}"), "--key-file: --cert-file is needed with it"),
        (
            format!("{client_flags} --client-cert-auth"),
            "--client-cert-auth: it has no effect without --trusted-ca-file",
        ),
        (
            "--client-cert-auth".to_owned(),
            "--client-cert-auth: it has no effect without --cert-file",
        ),
        (
            format!("{client_flags} --client-crl-file={ca}"),
            "--client-crl-file: it has no effect without --trusted-ca-file",
        ),
        (
            format!("--trusted-ca-file={ca}"),
            "--trusted-ca-file: it has no effect without --cert-file",
        ),
        (
            format!("{client_flags} --trusted-ca-file={ca} --ca-file={ca}"),
            "--ca-file: cannot be combined with --trusted-ca-file",
        ),
        (
            format!("{client_flags} --auto-tls"),
            "--auto-tls: cannot be combined with --cert-file",
        ),
        (
            peer_flags.clone(),
            "--peer-cert-file: it has no effect without --peer-trusted-ca-file",
        ),
        (
            format!("{peer_flags} --peer-ca-file={ca} --peer-cert-allowed-cn=a --peer-cert-allowed-hostname=a"),
            "--peer-cert-allowed-cn: cannot be used with --peer-cert-allowed-hostname",
        ),
        (
            format!("--cert-file={missing_file} --key-file={key}"),
            "--cert-file: cannot read /nonexistent/x.pem",
        ),
        (
            format!("--cert-file={key} --key-file={key}"),
            "good-key.pem holds no certificate in PEM form",
        ),
        (
            format!("--cert-file={cert} --key-file={}", other.key.display()),
            "--key-file: ",
        ),
        (
            format!("{client_flags} --trusted-ca-file={key} --client-cert-auth"),
            "--trusted-ca-file: ",
        ),
        (
            "--initial-cluster=m0=https://127.0.0.1:1,m1=https://127.0.0.1:2".to_owned(),
            "--initial-cluster",
        ),
    ]
}

/// Also checks that flags are validated before any port is bound: the listen address is in use, so binding
/// first would give a different error.
#[test]
fn conflicting_flags_are_named_in_the_error() {
    let scratch = Scratch::new();
    let test_ca = TestCa::new(scratch.path(), "ca");
    let taken = TcpListener::bind("127.0.0.1:0").unwrap();
    for (args, expected_error) in invalid_flag_cases(&test_ca) {
        let flags: Vec<String> = args.split(' ').map(str::to_owned).collect();
        let mut member = Member::spawn(&scratch, "m0", (taken.local_addr().unwrap(), free_address()), &flags);
        assert_eq!(member.wait_exit(), 1, "{args}");
        let log = member.log();
        assert!(log.contains(expected_error), "{args}: no {expected_error:?} in {log}");
        std::fs::remove_file(scratch.join("m0.log")).unwrap();
    }
}

#[test]
fn schemes_choose_tls_for_each_address() {
    let scratch = Scratch::new();
    let test_ca = TestCa::new(scratch.path(), "ca");
    let pair = test_ca.issue_valid("good", "a");
    let spawn = |listen: &str, extra_args: &[String]| {
        let mut command = crate::berth().command(&["store", "--listen-peer", "127.0.0.1:0"]);
        command
            .arg("--data-dir")
            .arg(scratch.join("store"))
            .args(["--listen-client", listen])
            .args(extra_args);
        berth_harness::run(&mut command, crate::member::TIMEOUT)
    };
    let files = crate::member::file_flags(&[("cert-file", &pair.cert), ("key-file", &pair.key)]);
    let unused_cert = spawn("http://127.0.0.1:0", &files);
    assert!(
        unused_cert.code == 1
            && unused_cert
                .stderr
                .contains("--cert-file: given, but none of the addresses"),
        "{unused_cert:?}"
    );
    let missing_cert = spawn("https://127.0.0.1:0", &[]);
    assert!(
        missing_cert.code == 1 && missing_cert.stderr.contains("--cert-file: needed, since the addresses"),
        "{missing_cert:?}"
    );
    // Listen on one HTTP and one HTTPS address.
    let (plain, secure) = (free_address(), free_address());
    let mut command = crate::berth().command(&["store", "--listen-peer", "127.0.0.1:0"]);
    command
        .arg("--data-dir")
        .arg(scratch.join("both"))
        .arg("--listen-client")
        .arg(format!("http://{plain},https://{secure}"))
        .args(files);
    let process = berth_harness::Process::start(&mut command, &scratch.join("both.log"));
    berth_harness::until("the ready line", crate::member::TIMEOUT, || {
        process.output().contains("store ready").then_some(())
    });
    let machines = berth_harness::request(plain, "GET", "/v2/machines", &[], b"").unwrap();
    let expected = format!("http://{plain}, https://{secure}");
    assert_eq!(machines.text(), expected);
    let url = format!("https://{secure}/v2/machines");
    let over_tls = crate::member::curl(&test_ca.pem, None, &[&url]);
    assert_eq!(over_tls.stdout, format!("{expected}\n200"));
}
