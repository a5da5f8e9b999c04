//! Tests for which requests qualify for the fast path.

use super::{HeadParseResult, parse};

const SAMPLE_PUT_REQUEST: &str = "PUT /v2/keys/a/b%20c?prevExist=true HTTP/1.1\r\nHost: x:1\r\ncontent-type:  text/plain \r\n\
                   Content-Length: 7\r\nConnection: Keep-Alive\r\nX-A:\r\n\r\n";

fn parse_outcome_name(text: &[u8]) -> &'static str {
    match parse(text) {
        HeadParseResult::Complete(_) => "whole",
        HeadParseResult::Partial => "part",
        HeadParseResult::Other => "other",
    }
}

#[test]
fn parses_simple_request() {
    let bytes = [SAMPLE_PUT_REQUEST.as_bytes(), b"value=xGET /v2"].concat();
    let HeadParseResult::Complete(head) = parse(&bytes) else {
        panic!("{:?}", parse(&bytes));
    };
    assert_eq!(head.method, http::Method::PUT);
    assert_eq!((head.path, head.query), ("/v2/keys/a/b%20c", &b"prevExist=true"[..]));
    assert_eq!(head.content_type, Some(&b"text/plain"[..]));
    assert_eq!((head.body_length, head.length), (7, SAMPLE_PUT_REQUEST.len()));
}

#[test]
fn every_prefix_of_a_request_is_partial() {
    for end in 0..SAMPLE_PUT_REQUEST.len() {
        assert_eq!(
            parse_outcome_name(&SAMPLE_PUT_REQUEST.as_bytes()[..end]),
            "part",
            "{end}"
        );
    }
    assert_eq!(parse_outcome_name(SAMPLE_PUT_REQUEST.as_bytes()), "whole");
}

#[test]
fn other_http_features_fall_back_to_hyper() {
    let with = |header: &str| format!("PUT /v2/keys/a HTTP/1.1\r\nHost: x\r\n{header}\r\n\r\n");
    let mut cases: Vec<String> = [
        "Transfer-Encoding: chunked",
        "transfer-encoding:identity",
        "Expect: 100-continue",
        "Upgrade: h2c",
        "Connection: close",
        "Connection: keep-alive, upgrade",
        "Authorization: Basic cm9vdDpyb290",
        "Origin: http://page",
        "Sec-Fetch-Site: cross-site",
        "Host: x",
        "TE: trailers",
        "Trailer: x",
        "Content-Length: 1\r\nContent-Length: 1",
        "Content-Length: 1, 1",
        "Content-Length: +1",
        "Content-Length: ",
        "Content-Length: 0000000001",
        "Content-Length: 0x1",
        "Content-Type: a/b\r\nContent-Type: a/b",
        "Content-Length : 1",
        " folded: 1",
        "\tfolded",
        "no colon",
        ": nothing",
        "X-A: \x01",
        "X-A: \u{e9}",
        "X-A: a\rb",
    ]
    .map(with)
    .to_vec();
    cases.push(with(&["X-A: 1"; 40].join("\r\n")));
    for text in [
        "GET /v2/keys HTTP/1.0\r\nHost: x\r\n\r\n",
        "GET /v2/keys HTTP/1.1\r\n\r\n",
        "GET /v2/keys HTTP/1.1\n\n",
        "GET /v2/keys  HTTP/1.1\r\nHost: x\r\n\r\n",
        "GET /v2/keys#x HTTP/1.1\r\n\r\n",
        "GET /v2/keys/\u{e9} HTTP/1.1\r\n\r\n",
        "GET /v2/keys/\" HTTP/1.1\r\n\r\n",
        "GET http://x/v2/keys HTTP/1.1\r\n\r\n",
        "GET /version HTTP/1.1\r\n\r\n",
        "HEAD /v2/keys HTTP/1.1\r\n\r\n",
        "OPTIONS /v2/keys HTTP/1.1\r\n\r\n",
        "get /v2/keys HTTP/1.1\r\n\r\n",
        "\r\nGET /v2/keys HTTP/1.1\r\n\r\n",
        "PRI * HTTP/2.0\r\n\r\n",
        "\x16\x03\x01\x02",
    ] {
        cases.push(text.to_owned());
    }
    for text in cases {
        assert_eq!(parse_outcome_name(text.as_bytes()), "other", "{text:?}");
    }
}

/// Under random mutation, the parser never panics, lengths stay in bounds, and trailing bytes never change the result.
#[test]
fn mutated_heads_are_parsed_safely() {
    let mut random = fastrand::Rng::with_seed(1);
    let letters = b"\r\n :?/%\0\xff0aG-\t";
    for _ in 0..50_000 {
        let mut bytes = SAMPLE_PUT_REQUEST.as_bytes().to_vec();
        for _ in 0..=random.u8(..4) {
            let at = random.usize(..bytes.len());
            match random.u8(..3) {
                0 => bytes[at] = letters[random.usize(..letters.len())],
                1 => bytes.insert(at, letters[random.usize(..letters.len())]),
                _ => drop(bytes.remove(at)),
            }
        }
        let HeadParseResult::Complete(head) = parse(&bytes) else {
            continue;
        };
        assert!(head.length <= bytes.len() && bytes[..head.length].ends_with(b"\r\n\r\n"));
        assert_eq!(parse_outcome_name(&bytes[..head.length - 1]), "part");
        let longer = [&bytes[..], b"GET / HTTP/1.1\r\n\r\n"].concat();
        assert_eq!(parse(&longer), HeadParseResult::Complete(head));
    }
}
