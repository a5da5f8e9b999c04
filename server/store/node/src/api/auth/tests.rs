//! Tests for Basic auth parsing and password checks.

use super::basic::{BasicAuth, parse_basic_auth};
use super::{MAX_PASSWORD_BYTES, Passwords};
use http::{HeaderMap, HeaderValue, header};

fn parse_header(value: &[u8]) -> BasicAuth {
    let mut headers = HeaderMap::new();
    headers.insert(header::AUTHORIZATION, HeaderValue::from_bytes(value).expect("a header"));
    parse_basic_auth(&headers)
}

#[test]
fn basic_auth_parsing_matches_go() {
    assert_eq!(parse_basic_auth(&HeaderMap::new()), BasicAuth::Absent);
    let pair = |name: &[u8], password: &[u8]| BasicAuth::Pair {
        name: name.to_vec(),
        password: password.to_vec(),
    };
    for (value, expected) in [
        (&b""[..], BasicAuth::Absent),
        (b"Basic cm9vdDpwdw==", pair(b"root", b"pw")),
        (b"bAsIc cm9vdDpwdzE=", pair(b"root", b"pw1")),
        (b"Basic cm9vdDpwdzEy", pair(b"root", b"pw12")),
        (b"Basic cm9vdDo=", pair(b"root", b"")),
        (b"Basic Og==", pair(b"", b"")),
        (b"Basic YTpiOmM=", pair(b"a", b"b:c")),
        (b"Basic /zr+", pair(b"\xff", b"\xfe")),
        (b"Basic cm9vdA==", BasicAuth::Malformed),
        (b"Basic cm9vdDpwdw", BasicAuth::Malformed),
        (b"Basic cm9vdDpwdw=", BasicAuth::Malformed),
        (b"Basic cm9v=DpwdzEy", BasicAuth::Malformed),
        (b"Basic cm9vdDp=cm9v", BasicAuth::Malformed),
        (b"Basic  cm9vdDpwdw==", BasicAuth::Malformed),
        (b"Basic ====", BasicAuth::Malformed),
        (b"Basic", BasicAuth::Malformed),
        (b"Bearer cm9vdDpwdw==", BasicAuth::Malformed),
        (b"x", BasicAuth::Malformed),
    ] {
        assert_eq!(parse_header(value), expected, "{}", String::from_utf8_lossy(value));
    }
}

#[tokio::test]
async fn password_verifies_only_against_its_own_hash() {
    let passwords = Passwords::new();
    let hash = passwords.hash("pw".to_owned()).await.expect("a hash");
    let other = passwords.hash("other".to_owned()).await.expect("a hash");
    assert!(hash.starts_with("$2") && hash.len() == 60);
    for (password, hash, expected) in [
        ("pw", Some(&hash), true),
        // Checking the same password again hits the cache of verified credentials.
        ("pw", Some(&hash), true),
        ("pw", Some(&other), false),
        ("PW", Some(&hash), false),
        ("", Some(&hash), false),
        ("pw", None, false),
    ] {
        let checked = passwords
            .check(b"u", password.as_bytes(), hash.map(String::as_str))
            .await;
        assert_eq!(checked.ok(), Some(expected), "{password} {hash:?}");
    }
    let long = "x".repeat(MAX_PASSWORD_BYTES);
    let hash = passwords.hash(long.clone()).await.expect("a hash");
    for (password, expected) in [(long.clone(), true), (long + "y", false)] {
        let checked = passwords.check(b"u", password.as_bytes(), Some(&hash)).await;
        assert_eq!(checked.ok(), Some(expected));
    }
}
