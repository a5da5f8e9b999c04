//! Tests for parsing export lines.

use super::*;

#[test]
fn export_lines_round_trip() {
    for text in [
        r#"{"key":"/a","value":"","createdIndex":4,"modifiedIndex":5}"#,
        r#"{"key":"/d","dir":true,"ttl":9,"createdIndex":4,"modifiedIndex":4}"#,
    ] {
        let line = ExportLine::parse(text, "").expect("a line");
        assert_eq!(serde_json::to_string(&line).expect("json"), text);
    }
    let moved = ExportLine::parse(r#"{"key":"/a","value":"1"}"#, "/copy/").expect("a line");
    assert_eq!(moved.key, "/copy/a");
    assert!(ExportLine::parse(r#"{"key":"/../a","value":"1"}"#, "/copy").is_err());
}

#[test]
fn invalid_lines_report_the_reason() {
    for (text, why) in [
        ("{", "unexpected end of input"),
        ("x", "invalid JSON"),
        (r#""x""#, "expected an object such as"),
        (r#"{"value":"1"}"#, "missing field `key`"),
        (r#"{"key":"a","value":"1"}"#, "is not below /"),
        (r#"{"key":"/","dir":true}"#, "is not below /"),
        (r#"{"key":"/a"}"#, "neither a value nor dir"),
        (r#"{"key":"/a","value":"1","dir":true}"#, "a value and dir"),
        (r#"{"key":"/a","value":"1","ttl":0}"#, "a ttl of 0"),
        (r#"{"key":"/a","value":"1","ttl":-1}"#, "invalid value"),
        (r#"{"key":"/a","valeu":"1"}"#, "unknown field"),
    ] {
        let found = ExportLine::parse(text, "").expect_err(text);
        assert!(found.contains(why), "{text}: {found}");
    }
}

#[test]
fn expiring_key_is_exported_with_one_second_ttl() {
    let node = |ttl| Node {
        key: "/a".to_owned(),
        ttl,
        ..Node::default()
    };
    assert_eq!(ExportLine::from_node(&node(Some(0))).ttl, Some(1));
    assert_eq!(ExportLine::from_node(&node(Some(7))).ttl, Some(7));
    assert_eq!(ExportLine::from_node(&node(None)).ttl, None);
}

#[test]
fn input_is_split_into_lines() {
    let mut input = io::Cursor::new(b"one\n\n\xff\nlast".to_vec());
    let mut found = Vec::new();
    while let Some(line) = next_line(&mut input).expect("bytes") {
        found.push(line);
    }
    let expected = [
        Ok("one".to_owned()),
        Ok(String::new()),
        Err("it is not UTF-8"),
        Ok("last".to_owned()),
    ];
    assert_eq!(found, expected);
}

#[test]
fn reading_continues_after_oversized_line() {
    let length = usize::try_from(MAX_LINE_BYTES).expect("a length") + 5;
    let mut text = vec![b'x'; length];
    text.extend(b"\nnext\n");
    let mut input = io::Cursor::new(text);
    assert!(next_line(&mut input).expect("bytes").expect("a line").is_err());
    let next = next_line(&mut input).expect("bytes").expect("a line");
    assert_eq!(next, Ok("next".to_owned()));
}

#[test]
fn a_key_that_is_expiring_is_not_exported_as_permanent() {
    for (ttl, exported) in [(Some(5), 5), (None, 1), (Some(-2), 1)] {
        let node = Node {
            expiration: Some("1970-01-01T00:00:20Z".to_owned()),
            ttl,
            ..Node::default()
        };
        assert_eq!(ExportLine::from_node(&node).ttl, Some(exported));
    }
    assert_eq!(ExportLine::from_node(&Node::default()).ttl, None);
}
