//! Tests for certificate loading, malformed certificates and name matching.

use super::{Port, Tls, TlsSettings, names};
use crate::mutate::{Mutator, PrintInputOnPanic, ROUNDS, rounds};
use berth_tls::{common_name, matches_host};
use rcgen::{BasicConstraints, CertificateParams, DnType, IsCa, KeyPair};
use rustls_pki_types::CertificateDer;
use std::fs;
use std::net::IpAddr;
use std::path::Path;

fn certificate(name: &str, hosts: &[&str]) -> (CertificateDer<'static>, String, String) {
    let hosts: Vec<String> = hosts.iter().map(|host| (*host).to_owned()).collect();
    let mut params = CertificateParams::new(hosts).expect("hosts");
    params.distinguished_name.push(DnType::CommonName, name);
    params.is_ca = IsCa::Ca(BasicConstraints::Unconstrained);
    let key = KeyPair::generate().expect("a key");
    let signed = params.self_signed(&key).expect("a certificate");
    (signed.der().clone(), signed.pem(), key.serialize_pem())
}

fn covers_address(certificate: &CertificateDer<'_>, address: &str) -> bool {
    let runtime = tokio::runtime::Builder::new_current_thread().enable_all().build();
    let address: IpAddr = address.parse().expect("an address");
    runtime
        .expect("a runtime")
        .block_on(names::covers_address(certificate, address))
}

#[test]
fn extracts_common_name_and_matches_sans() {
    let (own, ..) = certificate("alice", &["127.0.0.1", "a.example.com", "*.b.example.com"]);
    assert_eq!(common_name(&own).as_deref(), Some("alice"));
    for (host, expected) in [
        ("127.0.0.1", true),
        ("127.0.0.2", false),
        ("a.example.com", true),
        ("x.b.example.com", true),
        ("alice", false),
        ("", false),
    ] {
        assert_eq!(matches_host(&own, host), expected, "{host}");
    }
    let (nameless, ..) = certificate("", &[]);
    assert_eq!(common_name(&nameless), None);
}

#[test]
fn peer_address_must_match_certificate_sans() {
    let (by_address, ..) = certificate("m", &["10.1.1.1"]);
    assert!(covers_address(&by_address, "10.1.1.1"));
    assert!(covers_address(&by_address, "::ffff:10.1.1.1"));
    assert!(!covers_address(&by_address, "10.1.1.2"));
    let (by_name, ..) = certificate("m", &["localhost"]);
    assert!(covers_address(&by_name, "127.0.0.1"));
    assert!(!covers_address(&by_name, "10.1.1.1"));
    let (anywhere, ..) = certificate("m", &[]);
    assert!(covers_address(&anywhere, "10.1.1.1"));
    assert!(!covers_address(&CertificateDer::from(vec![0x30, 0]), "10.1.1.1"));
}

#[test]
fn mutated_certificates_are_parsed_safely() {
    let dictionary: [&[u8]; 4] = [b"\x55\x04\x03", b"\x55\x1d\x11", b"\x87\x04", b"a.example.com"];
    let mut mutator = Mutator::new("certificate", Vec::new(), &dictionary, 2_000);
    for round in 0..rounds(ROUNDS) {
        let input = mutator.next();
        let _report_on_panic = PrintInputOnPanic { round, input: &input };
        let bytes = CertificateDer::from(input.as_slice());
        let named = common_name(&bytes);
        assert!(named.is_none_or(|name| !name.is_empty() && name.len() <= 256));
        assert!(
            !matches_host(&bytes, "b.example.com"),
            "the dictionary cannot produce that name"
        );
    }
}

#[test]
fn invalid_file_errors_name_the_flag() {
    let dir = tempfile::tempdir().expect("a directory");
    let write = |name: &str, text: &[u8]| {
        let path = dir.path().join(name);
        fs::write(&path, text).expect("a file");
        path
    };
    let (_, cert, key) = certificate("m", &["127.0.0.1"]);
    let (cert, key) = (write("cert", cert.as_bytes()), write("key", key.as_bytes()));
    let other = write("other", certificate("o", &[]).2.as_bytes());
    let malformed = write("odd", b"-----BEGIN CERTIFICATE-----\nAAAA\n-----END CERTIFICATE-----\n");
    let settings = |cert: &Path, key: &Path, ca: Option<&Path>, crl: Option<&Path>| TlsSettings {
        cert: Some(cert.to_owned()),
        key: Some(key.to_owned()),
        trusted_ca: ca.map(Path::to_owned),
        crl: crl.map(Path::to_owned),
        ..TlsSettings::default()
    };
    let opened = |settings| {
        Tls::open(Port::Clients, settings)
            .map(drop)
            .map_err(|error| error.to_string())
    };
    assert_eq!(opened(settings(&cert, &key, Some(&cert), None)), Ok(()));
    for (invalid, flag) in [
        (settings(&key, &key, None, None), "--cert-file"),
        (settings(&cert, &cert, None, None), "--key-file"),
        (settings(&cert, &other, None, None), "--key-file"),
        (settings(&malformed, &key, None, None), "--cert-file"),
        (settings(&cert, &key, Some(&malformed), None), "--trusted-ca-file"),
        (settings(&cert, &key, Some(&cert), Some(&cert)), "--client-crl-file"),
        (
            settings(&cert, &key, Some(&cert), Some(&write("der", &[0x30, 3, 1, 2, 3]))),
            "--client-crl-file",
        ),
    ] {
        let error = opened(invalid.clone()).expect_err("refused");
        assert!(error.starts_with(&format!("{flag}: ")), "{invalid:?}: {error}");
    }
}
