//! Client certificate authentication on the client and peer ports.

use std::path::Path;

use berth_harness::{Scratch, until};

use crate::member::{Member, TIMEOUT, curl, curl_http_status, file_flags};
use crate::test_ca::{CertPair, CertUsage, EXPIRED_YEARS, NOT_YET_VALID_YEARS, TestCa, VALID_YEARS};

/// A client that must be rejected: description, certificate, extra curl arguments and expected TLS alert.
type RejectedClient = (&'static str, Option<CertPair>, &'static [&'static str], &'static str);

/// curl flags for TLS 1.1 at most; OpenSSL allows that only at security level 0.
const CURL_TLS_1_1_FLAGS: &[&str] = &["--tlsv1.0", "--tls-max", "1.1", "--ciphers", "DEFAULT@SECLEVEL=0"];
const CURL_TLS_1_2_FLAGS: &[&str] = &["--tls-max", "1.2"];

struct Fixture {
    scratch: Scratch,
    test_ca: TestCa,
    good: CertPair,
    rejected: Vec<RejectedClient>,
}

impl Fixture {
    fn new() -> Fixture {
        let scratch = Scratch::new();
        let dir = scratch.path();
        let test_ca = TestCa::new(dir, "ca");
        let good = test_ca.issue_valid("good", "alice");
        let revoked = test_ca.issue_valid("revoked", "alice");
        test_ca.write_crl(&dir.join("crl.pem"), &[&revoked]);
        let other = TestCa::new(dir, "other-ca").issue_valid("wrong-ca", "alice");
        let hosts = ["127.0.0.1"];
        let refused = vec![
            ("none", None, &[][..], "certificate required"),
            (
                "none, TLS 1.2",
                None,
                CURL_TLS_1_2_FLAGS,
                "certificate required|handshake failure",
            ),
            ("wrong CA", Some(other), &[][..], "unknown ca"),
            (
                "self-signed",
                Some(test_ca.self_signed("self-signed", "alice")),
                &[][..],
                "unknown ca",
            ),
            (
                "expired",
                Some(test_ca.sign("expired", "alice", &hosts, CertUsage::Both, EXPIRED_YEARS)),
                &[][..],
                "certificate expired",
            ),
            (
                "not yet valid",
                Some(test_ca.sign("not-yet", "alice", &hosts, CertUsage::Both, NOT_YET_VALID_YEARS)),
                &[][..],
                "certificate expired",
            ),
            (
                "wrong usage",
                Some(test_ca.sign("server-only", "alice", &hosts, CertUsage::Server, VALID_YEARS)),
                &[][..],
                "unsupported certificate",
            ),
            ("revoked", Some(revoked.clone()), &[][..], "certificate revoked"),
            (
                "revoked, TLS 1.2",
                Some(revoked),
                CURL_TLS_1_2_FLAGS,
                "certificate revoked",
            ),
            (
                "CN not allowed",
                Some(test_ca.issue_valid("mallory", "mallory")),
                &[][..],
                "certificate unknown",
            ),
            (
                "TLS 1.1",
                Some(good.clone()),
                CURL_TLS_1_1_FLAGS,
                "protocol version|handshake failure",
            ),
        ];
        Fixture {
            scratch,
            test_ca,
            good,
            rejected: refused,
        }
    }

    fn path(&self, name: &str) -> std::path::PathBuf {
        self.scratch.path().join(name)
    }

    /// Checks that every invalid client is rejected, and that the valid one is accepted before and after.
    fn check_client_auth(&self, url: &str, accepted_status: &str) {
        let ca = &self.test_ca.pem;
        let good = || {
            let response = curl(ca, Some(&self.good), &[url]);
            assert_eq!(
                curl_http_status(&response),
                accepted_status,
                "the valid client at {url}: {response:?}"
            );
        };
        good();
        for (case, client_cert, extra_args, alert) in &self.rejected {
            let args = [extra_args, &[url][..]].concat();
            let response = curl(ca, client_cert.as_ref(), &args);
            assert_eq!(curl_http_status(&response), "000", "{case} at {url}: {response:?}");
            assert_ne!(response.code, 0, "{case} at {url}");
            assert!(
                alert.split('|').any(|alert| response.stderr.contains(alert)),
                "{case} at {url}: no {alert:?} in {response:?}"
            );
        }
        let tls12 = curl(ca, Some(&self.good), &[CURL_TLS_1_2_FLAGS, &[url][..]].concat());
        assert_eq!(curl_http_status(&tls12), accepted_status, "TLS 1.2 is accepted");
        good();
    }
}

fn client_auth_flags_for_port(prefix: &str, crl: &str, fixture: &Fixture, cn: Option<&str>) -> Vec<String> {
    let name = |name: &str| format!("{prefix}{name}");
    let crl_path = fixture.path("crl.pem");
    let files: [(&str, &Path); 4] = [
        (&name("cert-file"), &fixture.good.cert),
        (&name("key-file"), &fixture.good.key),
        (&name("trusted-ca-file"), &fixture.test_ca.pem),
        (crl, &crl_path),
    ];
    let mut flags = file_flags(&files);
    if let Some(cn) = cn {
        let flag = if prefix.is_empty() { "client-" } else { prefix };
        flags.push(format!("--{flag}cert-allowed-cn={cn}"));
    }
    flags
}

#[test]
fn client_port_verifies_client_certificates() {
    let fixture = Fixture::new();
    let flags = client_auth_flags_for_port("", "client-crl-file", &fixture, Some("bob,alice"));
    let member = Member::start(&fixture.scratch, "m0", &flags);
    fixture.check_client_auth(&member.url("/version"), "200");
    let put = ["-XPUT", "-d", "value=bar", &member.url("/v2/keys/foo")].map(str::to_owned);
    let put: Vec<&str> = put.iter().map(String::as_str).collect();
    assert_eq!(
        curl_http_status(&curl(&fixture.test_ca.pem, Some(&fixture.good), &put)),
        "201"
    );
    member.wait_log("a TLS connection was refused");
}

#[test]
fn peer_port_verifies_client_certificates() {
    let mut fixture = Fixture::new();
    let wrong_san = fixture
        .test_ca
        .sign("elsewhere", "alice", &["10.9.9.9"], CertUsage::Both, VALID_YEARS);
    let flags = client_auth_flags_for_port("peer-", "peer-crl-file", &fixture, Some("alice"));
    let member = Member::start(&fixture.scratch, "m0", &flags);
    // A client whose certificate is accepted gets HTTP 501, because the peer port does not serve HTTP.
    fixture.check_client_auth(&member.peer_url(), "501");
    // Retry, because the logging of rejected connections is rate-limited.
    until("a log line about a SAN mismatch", TIMEOUT, || {
        let response = curl(&fixture.test_ca.pem, Some(&wrong_san), &[&member.peer_url()]);
        assert_eq!(curl_http_status(&response), "000", "SAN mismatch: {response:?}");
        let is_logged = member.log().contains("its certificate is not for 127.0.0.1");
        is_logged.then_some(())
    });
    fixture.rejected.clear();
    let mut flags = client_auth_flags_for_port("peer-", "peer-crl-file", &fixture, None);
    flags.push("--peer-skip-client-san-verification".to_owned());
    let member = Member::start(&fixture.scratch, "m1", &flags);
    let response = curl(&fixture.test_ca.pem, Some(&wrong_san), &[&member.peer_url()]);
    assert_eq!(curl_http_status(&response), "501", "SAN check skipped: {response:?}");
}

#[test]
fn allowed_hostname_flags_check_the_san() {
    let fixture = Fixture::new();
    let allowed = fixture
        .test_ca
        .sign("inside", "x", &["a.example.com"], CertUsage::Client, VALID_YEARS);
    let other_host = fixture
        .test_ca
        .sign("outside", "x", &["b.example.com"], CertUsage::Client, VALID_YEARS);
    let without_san = fixture
        .test_ca
        .sign("nameless", "a.example.com", &[], CertUsage::Client, VALID_YEARS);
    let mut flags = client_auth_flags_for_port("", "client-crl-file", &fixture, None);
    flags.push("--client-cert-allowed-hostname=a.example.com".to_owned());
    flags.extend(client_auth_flags_for_port("peer-", "peer-crl-file", &fixture, None));
    flags.push("--peer-cert-allowed-hostname=a.example.com".to_owned());
    flags.push("--peer-skip-client-san-verification".to_owned());
    let member = Member::start(&fixture.scratch, "m0", &flags);
    for (url, accepted_status) in [(member.url("/version"), "200"), (member.peer_url(), "501")] {
        for (client_cert, expected) in [(&allowed, accepted_status), (&other_host, "000"), (&without_san, "000")] {
            let response = curl(&fixture.test_ca.pem, Some(client_cert), &[&url]);
            assert_eq!(curl_http_status(&response), expected, "{url}: {response:?}");
        }
    }
}

#[test]
fn a_trusted_ca_demands_certificates_whose_names_are_users_only_on_request() {
    let fixture = Fixture::new();
    let test_ca = &fixture.test_ca;
    let root = test_ca.sign("root", "root", &[], CertUsage::Client, VALID_YEARS);
    let pair: [(&str, &Path); 2] = [("cert-file", &fixture.good.cert), ("key-file", &fixture.good.key)];

    for (flag, status_as_root) in [("trusted-ca-file", "401"), ("ca-file", "200")] {
        let flags = [file_flags(&pair), file_flags(&[(flag, &test_ca.pem)])].concat();
        let member = Member::start(&fixture.scratch, flag, &flags);
        let status = |client_cert, path: &str, args: &[&str]| {
            let url = member.url(path);
            let response = curl(&test_ca.pem, client_cert, &[args, &[&url]].concat());
            curl_http_status(&response).to_owned()
        };

        assert_eq!(status(None, "/version", &[]), "000", "{flag}");
        let user = ["-XPUT", "-d", r#"{"user":"root","password":"pw"}"#];
        assert_eq!(status(Some(&root), "/v2/auth/users/root", &user), "201");
        assert_eq!(status(Some(&root), "/v2/auth/enable", &["-XPUT"]), "200");

        assert_eq!(status(Some(&root), "/v2/auth/users", &[]), status_as_root, "{flag}");
        assert_eq!(status(Some(&root), "/v2/auth/users", &["-u", "root:pw"]), "200");
    }
}
