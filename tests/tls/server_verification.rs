//! How the CLI and members verify the certificates of the servers that they connect to.

use std::net::SocketAddr;
use std::process::Command;

use berth_harness::{CommandOutput, Process, Scratch, until};

use crate::berth;
use crate::member::{Member, TIMEOUT, file_flags, free_address};
use crate::test_ca::{CertPair, CertUsage, EXPIRED_YEARS, NOT_YET_VALID_YEARS, TestCa, VALID_YEARS};

/// Starts `openssl s_server` with the given certificate.
fn start_openssl_server(scratch: &Scratch, pair: &CertPair, extra_args: &[&str]) -> (Process, SocketAddr) {
    let address = free_address();
    let mut command = Command::new("openssl");
    command
        .args(["s_server", "-quiet", "-www", "-accept", &address.to_string()])
        .arg("-cert")
        .arg(&pair.cert)
        .arg("-key")
        .arg(&pair.key)
        .args(extra_args);
    let mut process = Process::start(&mut command, &scratch.join(&format!("openssl-{}.log", address.port())));
    until("openssl's server", TIMEOUT, || {
        assert!(process.exit_status().is_none(), "{}", process.output());
        std::net::TcpStream::connect(address).ok().map(drop)
    });
    (process, address)
}

struct InvalidServerCase {
    name: &'static str,
    pair: CertPair,
    extra_args: &'static [&'static str],
    /// The error that the `berth` CLI should print for this server certificate.
    cli_error: &'static str,
    /// The expected error in a member's log.
    member_error: &'static str,
}

fn invalid_server_cases(scratch: &Scratch, test_ca: &TestCa, revoked: &CertPair) -> Vec<InvalidServerCase> {
    let hosts = ["127.0.0.1"];
    let sign = |file, usage, years| test_ca.sign(file, "m1", &hosts, usage, years);
    let case = |name, pair, cli_error, member_error| InvalidServerCase {
        name,
        pair,
        extra_args: &[],
        cli_error,
        member_error,
    };
    vec![
        case(
            "wrong CA",
            TestCa::new(scratch.path(), "other").issue_valid("wrong-ca", "m1"),
            "signed by no trusted authority",
            "UnknownIssuer",
        ),
        case(
            "self-signed",
            test_ca.self_signed("self-signed", "m1"),
            "signed by no trusted authority",
            "UnknownIssuer",
        ),
        case(
            "expired",
            sign("expired", CertUsage::Both, EXPIRED_YEARS),
            "its certificate has expired",
            "certificate expired",
        ),
        case(
            "not yet valid",
            sign("not-yet", CertUsage::Both, NOT_YET_VALID_YEARS),
            "its certificate is not valid yet",
            "not valid yet",
        ),
        case(
            "wrong usage",
            sign("client-only", CertUsage::Client, VALID_YEARS),
            "its certificate is not for servers",
            "certificate does not allow extended key usage for server authentication",
        ),
        case(
            "SAN mismatch",
            test_ca.sign(
                "elsewhere",
                "m1",
                &["10.9.9.9", "x.example.com"],
                CertUsage::Both,
                VALID_YEARS,
            ),
            "its certificate is not for \"127.0.0.1\", but for",
            "not valid for name",
        ),
        case("revoked", revoked.clone(), "", "Revoked"),
        case(
            "CN not allowed",
            test_ca.issue_valid("mallory", "mallory"),
            "",
            "none of the allowed names",
        ),
        InvalidServerCase {
            name: "TLS 1.1",
            pair: test_ca.issue_valid("old", "m1"),
            extra_args: &["-tls1_1", "-cipher", "DEFAULT@SECLEVEL=0"],
            cli_error: "it speaks neither TLS 1.2 nor 1.3",
            member_error: "handshake failed",
        },
    ]
}

fn run_berth_get(address: SocketAddr, args: &[&str]) -> CommandOutput {
    let endpoint = format!("https://{address}");
    let args = [&["--endpoints", &endpoint][..], args, &["get", "/x"]].concat();
    berth().run(&args)
}

#[test]
fn cli_explains_server_certificate_errors() {
    let scratch = Scratch::new();
    let test_ca = TestCa::new(scratch.path(), "ca");
    let ca = test_ca.pem.display().to_string();
    let revoked = test_ca.issue_valid("revoked", "m1");
    for case in invalid_server_cases(&scratch, &test_ca, &revoked) {
        // Skip cases that do not apply: the CLI has no CRL or CN allowlist, and checks only the hostname.
        if case.cli_error.is_empty() {
            continue;
        }
        let (_server, address) = start_openssl_server(&scratch, &case.pair, case.extra_args);
        let failed = run_berth_get(address, &["--ca-file", &ca]);
        assert_eq!(failed.code, 2, "{}: {failed:?}", case.name);
        assert!(failed.stderr.contains(case.cli_error), "{}: {failed:?}", case.name);
    }
    let (_server, address) = start_openssl_server(&scratch, &test_ca.issue_valid("good", "m1"), &[]);
    let failed = run_berth_get(address, &[]);
    assert!(failed.stderr.contains("no trusted authority"), "{failed:?}");
    let mut plain = Member::start(&scratch, "plain", &[]);
    let failed = run_berth_get(plain.client, &["--ca-file", &ca]);
    assert!(failed.stderr.contains("it does not speak TLS"), "{failed:?}");
    plain.kill();
}

#[test]
fn members_log_peer_certificate_errors() {
    let scratch = Scratch::new();
    let test_ca = TestCa::new(scratch.path(), "ca");
    let own = test_ca.issue_valid("own", "m1");
    let revoked = test_ca.issue_valid("revoked", "m1");
    let crl = scratch.join("crl.pem");
    test_ca.write_crl(&crl, &[&revoked]);
    for (index, case) in invalid_server_cases(&scratch, &test_ca, &revoked)
        .into_iter()
        .enumerate()
    {
        let (_server, address) = start_openssl_server(&scratch, &case.pair, case.extra_args);
        let peer_address = free_address();
        let mut args = file_flags(&[
            ("peer-cert-file", &own.cert),
            ("peer-key-file", &own.key),
            ("peer-trusted-ca-file", &test_ca.pem),
            ("peer-crl-file", &crl),
        ]);
        args.push("--peer-cert-allowed-cn=m1".to_owned());
        args.push(format!(
            "--initial-cluster=n{index}=https://{peer_address},x=https://{address}"
        ));
        let member = Member::spawn(&scratch, &format!("n{index}"), (free_address(), peer_address), &args);
        until(case.name, TIMEOUT, || {
            let log = member.log();
            let line = log.lines().find(|line| line.contains("cannot reach a member"))?;
            assert!(line.contains(case.member_error), "{}: {line}", case.name);
            Some(())
        });
    }
}
