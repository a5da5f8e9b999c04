//! `--cipher-suites` and the TLS version flags: what openssl and curl can negotiate on each port.

use std::net::SocketAddr;
use std::process::{Command, Stdio};

use berth_harness::{Scratch, run};

use crate::member::{Member, TIMEOUT, curl, curl_http_status, file_flags, free_address};
use crate::test_ca::{CertPair, TestCa};

/// The ECDSA cipher suite that the tests enable, as (IANA name, OpenSSL name), and another that stays disabled.
const ENABLED_SUITE: (&str, &str) = (
    "TLS_ECDHE_ECDSA_WITH_AES_256_GCM_SHA384",
    "ECDHE-ECDSA-AES256-GCM-SHA384",
);
const DISABLED_SUITE: &str = "ECDHE-ECDSA-AES128-GCM-SHA256";

struct Fixture {
    test_ca: TestCa,
    good: CertPair,
    scratch: Scratch,
}

impl Fixture {
    fn new() -> Fixture {
        let scratch = Scratch::new();
        let test_ca = TestCa::new(scratch.path(), "ca");
        let good = test_ca.issue_valid("good", "m0");
        Fixture { test_ca, good, scratch }
    }

    /// Flags that enable TLS on both ports, followed by `extra_args`.
    fn tls_args(&self, extra_args: &[&str]) -> Vec<String> {
        let mut args = file_flags(&[
            ("cert-file", &self.good.cert),
            ("key-file", &self.good.key),
            ("peer-cert-file", &self.good.cert),
            ("peer-key-file", &self.good.key),
            ("peer-trusted-ca-file", &self.test_ca.pem),
        ]);
        args.extend(extra_args.iter().map(|arg| (*arg).to_owned()));
        args
    }

    /// Connects with `openssl s_client` and returns the negotiated `VERSION SUITE`, or an empty string on failure.
    fn negotiate(&self, address: SocketAddr, args: &[&str]) -> String {
        let mut command = Command::new("openssl");
        command
            .args(["s_client", "-brief", "-connect", &address.to_string()])
            .arg("-CAfile")
            .arg(&self.test_ca.pem)
            .arg("-cert")
            .arg(&self.good.cert)
            .arg("-key")
            .arg(&self.good.key)
            .args(args)
            .stdin(Stdio::null());
        let output = run(&mut command, TIMEOUT);
        let text = format!("{}{}", output.stdout, output.stderr);
        let value = |name: &str| {
            let line = text.lines().find_map(|line| line.strip_prefix(name));
            line.unwrap_or_default().trim().to_owned()
        };
        format!("{} {}", value("Protocol version:"), value("Ciphersuite:"))
            .trim()
            .to_owned()
    }
}

/// Flags for `openssl s_client`, and the TLS version and cipher suite that it should negotiate.
type NegotiationCase<'a> = (&'a [&'a str], &'a str);

fn check_tls_negotiation(extra_args: &[&str], cases: &[NegotiationCase<'_>]) {
    let fixture = Fixture::new();
    let member = Member::start(&fixture.scratch, "m0", &fixture.tls_args(extra_args));
    for address in [member.client, member.peer] {
        for (offered, expected) in cases {
            assert_eq!(
                fixture.negotiate(address, offered),
                *expected,
                "{extra_args:?} {offered:?} at {address}"
            );
        }
    }
}

#[test]
fn configured_suites_replace_the_defaults_of_their_tls_version() {
    let chosen = format!("TLSv1.2 {}", ENABLED_SUITE.1);
    check_tls_negotiation(
        &["--cipher-suites", ENABLED_SUITE.0],
        &[
            (&["-tls1_2"], &chosen),
            (&["-tls1_2", "-cipher", ENABLED_SUITE.1], &chosen),
            (&["-tls1_2", "-cipher", DISABLED_SUITE], ""),
            // As in etcd, listing only TLS 1.2 cipher suites leaves the TLS 1.3 suites enabled.
            (
                &["-tls1_3", "-ciphersuites", "TLS_CHACHA20_POLY1305_SHA256"],
                "TLSv1.3 TLS_CHACHA20_POLY1305_SHA256",
            ),
        ],
    );
    let both = format!(
        "{},TLS_AES_128_GCM_SHA256,TLS_RSA_WITH_AES_128_CBC_SHA",
        ENABLED_SUITE.0
    );
    check_tls_negotiation(
        &["--cipher-suites", &both],
        &[
            (&["-tls1_2"], &chosen),
            (&["-tls1_3"], "TLSv1.3 TLS_AES_128_GCM_SHA256"),
            (&["-tls1_3", "-ciphersuites", "TLS_CHACHA20_POLY1305_SHA256"], ""),
        ],
    );
}

#[test]
fn min_and_max_tls_versions_are_enforced() {
    let tls13 = "TLSv1.3 TLS_AES_256_GCM_SHA384";
    check_tls_negotiation(
        &["--tls-min-version", "TLS1.3"],
        &[(&["-tls1_2"], ""), (&["-tls1_3"], tls13)],
    );
    let tls12 = format!("TLSv1.2 {}", ENABLED_SUITE.1);
    check_tls_negotiation(
        &["--tls-max-version", "TLS1.2"],
        &[
            (&["-tls1_2", "-cipher", ENABLED_SUITE.1], &tls12),
            (&["-tls1_3"], ""),
            (&["-tls1_1", "-cipher", "ALL:@SECLEVEL=0"], ""),
        ],
    );
    check_tls_negotiation(
        &[],
        &[
            (&["-tls1_2", "-cipher", ENABLED_SUITE.1], &tls12),
            (&["-tls1_3"], tls13),
        ],
    );
}

#[test]
fn cipher_suites_apply_to_clients_and_peers() {
    let fixture = Fixture::new();
    let args = fixture.tls_args(&["--cipher-suites", ENABLED_SUITE.0, "--tls-max-version", "TLS1.2"]);
    let member = Member::start(&fixture.scratch, "m0", &args);
    let url = member.url("/version");
    for (ciphers, expected) in [(ENABLED_SUITE.1, "200"), (DISABLED_SUITE, "000")] {
        let response = curl(
            &fixture.test_ca.pem,
            None,
            &["--tls-max", "1.2", "--ciphers", ciphers, &url],
        );
        assert_eq!(curl_http_status(&response), expected, "{ciphers}: {response:?}");
    }
    // Two members form a cluster only if they share a cipher suite.
    for (suites, forms) in [
        (["TLS_AES_256_GCM_SHA384", "TLS_AES_128_GCM_SHA256"], false),
        (["TLS_AES_256_GCM_SHA384", ENABLED_SUITE.0], true),
    ] {
        let addresses = [(free_address(), free_address()), (free_address(), free_address())];
        let list = format!("a=https://{},b=https://{}", addresses[0].1, addresses[1].1);
        let scratch = Scratch::new();
        let members: Vec<Member> = ["a", "b"]
            .iter()
            .zip(addresses)
            .zip(suites)
            .map(|((name, address), suite)| {
                let args = fixture.tls_args(&["--initial-cluster", &list, "--cipher-suites", suite]);
                Member::spawn(&scratch, name, address, &args)
            })
            .collect();
        let expected_log = if forms { "leader changed leader=" } else { "handshake" };
        berth_harness::until(expected_log, TIMEOUT, || {
            let log = members[0].log();
            let found = log
                .lines()
                .any(|line| line.contains(expected_log) && !line.contains("leader=0"));
            found.then_some(())
        });
        assert!(forms || !has_leader(&members[0].log()), "{}", members[0].log());
    }
}

fn has_leader(log: &str) -> bool {
    log.lines()
        .any(|line| line.contains("leader changed") && !line.contains("leader=0"))
}

#[test]
fn unusable_cipher_and_version_flags_are_rejected() {
    let fixture = Fixture::new();
    for (extra_args, expected_error) in [
        (
            &["--cipher-suites", "nonsense"][..],
            "--cipher-suites: \"nonsense\" is not a known cipher suite",
        ),
        (&["--cipher-suites", ENABLED_SUITE.1], "is not a known cipher suite"),
        (
            &["--cipher-suites", "TLS_RSA_WITH_AES_128_CBC_SHA"],
            "--cipher-suites: none of them is supported",
        ),
        (
            &["--cipher-suites", ENABLED_SUITE.0, "--tls-min-version", "TLS1.3"],
            "--cipher-suites: none of them is supported",
        ),
        (
            &[
                "--cipher-suites",
                "TLS_ECDHE_RSA_WITH_AES_128_GCM_SHA256",
                "--tls-max-version",
                "TLS1.2",
            ],
            "--cipher-suites: none of them is compatible with the key of --cert-file",
        ),
        (&["--tls-min-version", "TLS1.1"], "--tls-min-version \"TLS1.1\""),
        (
            &["--tls-min-version", "TLS1.3", "--tls-max-version", "TLS1.2"],
            "--tls-min-version: it is above --tls-max-version",
        ),
    ] {
        let mut member = Member::spawn(
            &fixture.scratch,
            "m0",
            (free_address(), free_address()),
            &fixture.tls_args(extra_args),
        );
        assert_eq!(member.wait_exit(), 1, "{extra_args:?}");
        assert!(
            member.log().contains(expected_error),
            "{extra_args:?}: {}",
            member.log()
        );
        std::fs::remove_file(fixture.scratch.join("m0.log")).unwrap();
    }
}
