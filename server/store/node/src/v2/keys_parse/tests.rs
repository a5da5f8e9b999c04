//! Table-driven tests for keys request parsing and its errors.

use super::parse;
use http::Method;

/// Parses `METHOD PATH?QUERY [BODY]` and returns the request's debug output, or the error code and cause.
fn parse_line(line: &str) -> String {
    let mut parts = line.splitn(3, ' ');
    let method: Method = parts.next().unwrap().parse().unwrap();
    let target = parts.next().unwrap();
    let (path, query) = target.split_once('?').unwrap_or((target, ""));
    match parse(
        &method,
        path.as_bytes(),
        query.as_bytes(),
        parts.next().map(str::as_bytes),
    ) {
        Ok(request) => format!("{request:?}"),
        Err(error) => {
            assert_eq!(error.index, 0);
            format!("{} {}", error.code, error.cause)
        }
    }
}

const VALID_REQUESTS: &[(&str, &str, &str)] = &[
    ("GET /a", "Get {", "recursive: false, quorum: false"),
    (
        "GET /a/?recursive=true&sorted=1",
        "Get { key: \"/a\"",
        "recursive: true",
    ),
    ("GET ?quorum=true&wait=true", "Get { key: \"/\"", "quorum: true"),
    ("HEAD /a?quorum=true", "Get {", "quorum: false"),
    (
        "GET /a?wait=true&waitIndex=7&stream=T",
        "Watch {",
        "recursive: false, stream: true, since: Some(7)",
    ),
    ("GET /a?stream=true&waitIndex=3&progress=x", "Get {", ""),
    ("GET /a?wait=true&progress=0", "Watch {", "progress: None"),
    (
        "GET /a?wait=1&recursive=1",
        "Watch {",
        "recursive: true, stream: false, since: None",
    ),
    (
        "PUT /a value=1&ttl=5",
        "Write { kind: Set(",
        "ttl: Some(5), refresh: false",
    ),
    ("PUT /a ttl=", "Write { kind: Set(", "ttl: None"),
    ("PUT /a?prevIndex=0 value=1", "Write { kind: Set(", ""),
    ("PUT /a dir=true", "Write { kind: Set(", "dir: true"),
    (
        "PUT /a?prevExist=false&prevValue=x value=1",
        "Write { kind: Create(",
        "",
    ),
    ("PUT /a?prevExist=true value=1", "Write { kind: Update(", ""),
    (
        "PUT /a?prevExist=true&prevIndex=4 value=1",
        "Write { kind: CompareAndSwap(",
        "prev_index: 4",
    ),
    (
        "PUT /a?prevValue=x value=1",
        "Write { kind: CompareAndSwap(",
        "prev_value: Some([120])",
    ),
    (
        "PUT /a?prevIndex=00006 value=1",
        "Write { kind: CompareAndSwap(",
        "prev_index: 6",
    ),
    (
        "PUT /a refresh=true&ttl=0",
        "Write { kind: Set(",
        "ttl: Some(0), refresh: true",
    ),
    ("PUT /a noValueOnSuccess=true", "Write { kind: Set(", "brief: true"),
    ("PUT /a?ttl=9223372036", "Write { kind: Set(", "ttl: Some(9223372036)"),
    (
        "POST /a?prevExist=true&prevValue=z value=1",
        "Write { kind: CreateInOrder(",
        "value: [49]",
    ),
    (
        "DELETE /a?dir=true",
        "Write { kind: Delete {",
        "dir: true, recursive: false",
    ),
    (
        "DELETE /a?recursive=true&noValueOnSuccess=1",
        "Write { kind: Delete {",
        "brief: false",
    ),
    (
        "DELETE /a?prevIndex=3&recursive=true",
        "Write { kind: CompareAndDelete {",
        "prev_index: 3",
    ),
    (
        "PUT /a?sorted=true&recursive=T&quorum=1 value=3",
        "Write { kind: Set(",
        "",
    ),
];

#[test]
fn valid_requests_parse_to_operations() {
    for (line, start, parts) in VALID_REQUESTS {
        let parsed = parse_line(line);
        assert!(parsed.starts_with(start) && parsed.contains(parts), "{line}: {parsed}");
    }
}

const INVALID_REQUESTS: &[(&str, &str)] = &[
    (
        "PUT /a?prevIndex=bad&ttl=bad value=%zz",
        "210 invalid URL escape \"%zz\"",
    ),
    ("GET /a?prevIndex=bad&ttl=bad", "203 invalid value for \"prevIndex\""),
    ("GET /a?prevIndex=", "203 invalid value for \"prevIndex\""),
    ("GET /a?prevIndex=%2B1", "203 invalid value for \"prevIndex\""),
    (
        "GET /a?prevIndex=18446744073709551616",
        "203 invalid value for \"prevIndex\"",
    ),
    (
        "GET /a?waitIndex=1.5&recursive=x",
        "203 invalid value for \"waitIndex\"",
    ),
    ("GET /a?recursive=hahaha", "209 invalid value for \"recursive\""),
    ("GET /a?recursive", "209 invalid value for \"recursive\""),
    ("GET /a?sorted=tRUE", "209 invalid value for \"sorted\""),
    ("GET /a?wait=yes", "209 invalid value for \"wait\""),
    ("DELETE /a?dir=no", "209 invalid value for \"dir\""),
    ("HEAD /a?quorum=no", "209 invalid value for \"quorum\""),
    ("GET /a?wait=true&progress=soon", "209 invalid value for \"progress\""),
    ("GET /a?stream=zzz", "209 invalid value for \"stream\""),
    ("HEAD /a?wait=true", "209 \"wait\" can only be used with GET requests"),
    (
        "PUT /a?wait=true&prevValue= value=1",
        "209 \"wait\" can only be used with GET requests",
    ),
    (
        "DELETE /a?prevValue=&noValueOnSuccess=x",
        "201 \"prevValue\" cannot be empty",
    ),
    (
        "GET /a?noValueOnSuccess=maybe&ttl=x",
        "209 invalid value for \"noValueOnSuccess\"",
    ),
    ("PUT /a?ttl=5 ttl=x", "202 invalid value for \"ttl\""),
    ("PUT /a ttl=-1", "202 invalid value for \"ttl\""),
    ("PUT /a ttl=9223372037", "202 invalid value for \"ttl\""),
    ("PUT /a prevExist=yes", "209 invalid value for prevExist"),
    ("PUT /a refresh=maybe", "209 invalid value for refresh"),
    ("PUT /a refresh=true&value=x", "211 A value was provided on a refresh"),
    ("PUT /a refresh=true&ttl=", "212 No TTL value set"),
];

#[test]
fn errors_are_reported_in_etcd_order() {
    for (line, expected) in INVALID_REQUESTS {
        assert_eq!(parse_line(line), *expected, "{line}");
    }
}

#[test]
fn key_exceeding_limits_is_rejected() {
    let deep = "/a".repeat(berth_store::MAX_DEPTH + 1);
    assert!(
        parse_line(&format!("GET {deep}")).starts_with("209 "),
        "{}",
        parse_line(&format!("GET {deep}"))
    );
    let fits = "/a".repeat(berth_store::MAX_DEPTH);
    assert!(parse_line(&format!("GET {fits}")).starts_with("Get"));
}
