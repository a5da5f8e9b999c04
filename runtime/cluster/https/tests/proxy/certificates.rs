//! Checking certificates, and choosing one in the handshake.

use berth_https::check_certificate;
use rcgen::{CertificateParams, KeyPair};

use crate::fixture::*;

#[test]
fn chain_and_key_may_come_in_any_order() {
    for algorithm in [
        &rcgen::PKCS_ECDSA_P256_SHA256,
        &rcgen::PKCS_ECDSA_P384_SHA384,
        &rcgen::PKCS_ED25519,
    ] {
        let key = KeyPair::generate_for(algorithm).unwrap();
        let mut params = CertificateParams::new(["A.example", "*.w.example", "192.0.2.1"].map(String::from)).unwrap();
        params.not_before = rcgen::date_time_ymd(1970, 1, 2);
        params.not_after = rcgen::date_time_ymd(1970, 1, 3);
        let leaf = params.self_signed(&key).unwrap();
        let issuer = rcgen::generate_simple_self_signed([]).unwrap().cert.pem();
        let mut parts = [leaf.pem(), issuer, key.serialize_pem()];
        for _ in 0..3 {
            parts.rotate_left(1);
            let info = check_certificate(&parts.concat()).unwrap();
            assert_eq!((info.not_before, info.not_after), (86_400, 172_800));
            assert_eq!(info.names, ["a.example", "*.w.example"]);
            assert_eq!(info.leaf, leaf.der().as_ref());
        }
    }
}

#[test]
fn keys_may_be_pkcs1_or_sec1() {
    for pem in [
        include_str!("certificates/pkcs1.pem"),
        include_str!("certificates/sec1.pem"),
    ] {
        assert_eq!(check_certificate(pem).unwrap().names, ["test.invalid"]);
    }
}

#[test]
fn a_wildcard_covers_one_label() {
    let info = check_certificate(&IDENTITY.0).unwrap();
    for name in ["a.example", "A.Example", "x.w.example", "*.w.example"] {
        assert!(info.covers(name), "{name}");
    }
    for name in [
        "w.example",
        ".w.example",
        "x.y.w.example",
        "*.x.w.example",
        "*.example",
        "example",
        "",
    ] {
        assert!(!info.covers(name), "{name}");
    }
}

#[test]
fn errors_say_what_is_wrong() {
    let made = rcgen::generate_simple_self_signed([]).unwrap();
    let (certificate, key) = (made.cert.pem(), made.signing_key.serialize_pem());
    let section = |label, text| format!("-----BEGIN {label}-----\n{text}\n-----END {label}-----\n");
    for (pem, expected) in [
        (key.clone(), "has no certificate"),
        (certificate.clone(), "has no unencrypted private key"),
        (
            certificate.clone() + &KeyPair::generate().unwrap().serialize_pem(),
            "does not match",
        ),
        (certificate + &section("PRIVATE KEY", "AAAA"), "is not RSA"),
        (section("CERTIFICATE", "AAAA") + &key, "not valid X.509"),
        (section("CERTIFICATE", "!") + &key, "not valid PEM"),
    ] {
        let error = check_certificate(&pem).unwrap_err().to_string();
        assert!(error.contains(expected), "{error}");
    }
}

/// https://github.com/lucaslorentz/caddy-docker-proxy/issues/153
#[tokio::test]
async fn only_names_with_a_usable_certificate_complete_the_handshake() {
    let mut table = table(&[("a.example", &[]), ("b.example", &[]), ("*.w.example", &[])]);
    table.certificates.insert("b.example".into(), "damaged".into());
    let ingress = Ingress::start(table.clone());
    // A damaged replacement leaves the old certificate in use.
    table.certificates.insert("a.example".into(), "damaged".into());
    ingress.proxy.set_table(table);
    // A client sends no SNI for an address.
    for (name, is_served) in [
        ("a.example", true),
        ("x.w.example", true),
        ("b.example", false),
        ("c.example", false),
        ("127.0.0.1", false),
    ] {
        match handshake(connect(ingress.https).await, name, H2).await {
            Ok(_) => assert!(is_served, "{name}"),
            Err(error) => assert!(
                !is_served && error.to_string().contains("received fatal alert"),
                "{name}: {error}"
            ),
        }
    }
}
