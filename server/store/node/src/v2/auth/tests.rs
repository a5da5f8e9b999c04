//! Example-based and fuzz tests for auth JSON and credentials.

use super::documents::{Document, RoleRequest, UserRequest, parse_role_request, parse_user_request};
use crate::api::auth::basic::{BasicAuth, parse_basic_auth};
use crate::mutate::{Mutator, PrintInputOnPanic, ROUNDS, rounds};
use berth_store::{Permissions, Role, User};
use http::{HeaderMap, HeaderValue, header};

#[test]
fn json_decoding_matches_go() {
    let user = |text: &str| parse_user_request(text.as_bytes());
    let named = |name: &str| UserRequest {
        user: name.to_owned(),
        ..UserRequest::default()
    };
    assert_eq!(user(r#"{"user":"a"} and more"#), Ok(named("a")));
    assert_eq!(user(r#"{"USER":"a","other":[1]}"#), Ok(named("a")));
    assert_eq!(user(r#"{"User":"b","user":"a"}"#), Ok(named("a")));
    assert_eq!(user("null"), Ok(named("")));
    assert_eq!(
        user(r#"{"user":null,"roles":null,"grant":["x",null]}"#).map(|request| request.grant),
        Ok(vec!["x".to_owned(), String::new()])
    );
    for bad in [
        "",
        "[]",
        "5",
        r#""a""#,
        "{",
        r#"{"user":5}"#,
        r#"{"roles":"x"}"#,
        r#"{"roles":[5]}"#,
        "\u{fe}",
    ] {
        assert!(user(bad).is_err(), "{bad}");
    }
    let role = |text: &str| parse_role_request(text.as_bytes());
    let request = role(r#"{"role":"r","grant":{"KV":{"Read":["/a"]}},"revoke":{}}"#);
    let grant = Permissions {
        read: Some(vec!["/a".to_owned()]),
        write: None,
    };
    let expected = RoleRequest {
        role: "r".to_owned(),
        grant: Some(grant),
        revoke: Some(Permissions::default()),
        ..RoleRequest::default()
    };
    assert_eq!(request, Ok(expected));
    for bad in [
        r#"{"grant":[]}"#,
        r#"{"grant":{"kv":5}}"#,
        r#"{"permissions":{"kv":{"read":{}}}}"#,
    ] {
        assert!(role(bad).is_err(), "{bad}");
    }
    assert!(user(&("[".repeat(200_000))).is_err(), "nesting depth is limited");
}

#[test]
fn json_encoding_matches_go() {
    let text = |document: Document| String::from_utf8(document.into_bytes()).expect("text");
    let user = |roles: Option<&[&str]>| User {
        name: "<a>".to_owned(),
        hash: "secret".to_owned(),
        roles: roles.map(|roles| roles.iter().map(|role| (*role).to_owned()).collect()),
    };
    for (roles, json) in [
        (None, "null"),
        (Some(&[][..]), "[]"),
        (Some(&["x", "y"][..]), r#"["x","y"]"#),
    ] {
        let expected = format!("{{\"user\":\"\\u003ca\\u003e\",\"roles\":{json}}}\n");
        assert_eq!(text(Document::render_changed_user(&user(roles))), expected);
    }
    let role = Role {
        name: "r".to_owned(),
        permissions: Permissions {
            read: Some(vec!["/x/*".to_owned()]),
            write: None,
        },
    };
    let json = r#"{"role":"r","permissions":{"kv":{"read":["/x/*"],"write":null}}}"#;
    assert_eq!(text(Document::render_role(&role)), format!("{json}\n"));
    assert_eq!(text(Document::render_user("u", &[])), "{\"user\":\"u\"}\n");
    assert_eq!(
        text(Document::render_users(std::iter::empty(), 0).unwrap()),
        "{\"users\":null}\n"
    );
    let users = [("u".to_owned(), vec![role])];
    assert_eq!(
        text(Document::render_users(users.into_iter(), usize::MAX).unwrap()),
        format!("{{\"users\":[{{\"user\":\"u\",\"roles\":[{json}]}}]}}\n")
    );
}

#[test]
fn mutated_json_and_credentials_do_not_panic() {
    let seeds = [
        r#"{"user":"alice","password":"pw","roles":["a","b"],"grant":["c"],"revoke":null}"#,
        r#"{"role":"r","permissions":{"kv":{"read":["/x/*"],"write":["/y"]}},"grant":{"kv":{}}}"#,
        "Basic cm9vdDpwdw==",
    ];
    let seeds = seeds.iter().map(|seed| seed.as_bytes().to_vec()).collect();
    let dictionary: &[&[u8]] = &[
        b"null",
        b"[[[[",
        b"{\"kv\":",
        b"\\u0000",
        b"\"user\":",
        b"=",
        b"\xff",
        b"Basic ",
    ];
    let mut inputs = Mutator::new("auth", seeds, dictionary, 4 << 10);
    let (mut users, mut roles, mut pairs) = (0_u64, 0_u64, 0_u64);
    for round in 0..rounds(ROUNDS) {
        let input = inputs.next();
        let _report_on_panic = PrintInputOnPanic { round, input: &input };
        users += u64::from(parse_user_request(&input).is_ok());
        roles += u64::from(parse_role_request(&input).is_ok());
        if let Ok(value) = HeaderValue::from_bytes(&input) {
            let mut headers = HeaderMap::new();
            headers.insert(header::AUTHORIZATION, value);
            pairs += u64::from(matches!(parse_basic_auth(&headers), BasicAuth::Pair { .. }));
        }
    }
    assert!(
        users > 100 && roles > 100 && pairs > 10,
        "{users} users, {roles} roles, {pairs} pairs"
    );
}
