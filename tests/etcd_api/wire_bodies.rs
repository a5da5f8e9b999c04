//! Request bodies on the wire: with `Content-Length`, chunked, truncated and oversized.

use std::net::Shutdown;

use berth_harness::request;

use crate::wire::{
    FORM_CONTENT_TYPE_LINE, RawConnection, check_raw_http_cases, expect_connection_close, keep_alive_case,
    raw_get_request,
};
use crate::{ServerProcess, run_against_etcd_and_berth};

#[test]
fn unused_request_bodies_are_drained() {
    let next_request = raw_get_request("/v2/keys/none");
    let with_body = |line: &str, body: &str| {
        let length = body.len();
        format!(
            "{line} HTTP/1.1\r\nHost: a\r\n{FORM_CONTENT_TYPE_LINE}Content-Length: {length}\r\n\r\n{body}{next_request}"
        )
    };
    let not_found = ("GET", "404 {\"errorCode\":100…");
    check_raw_http_cases(&[
        keep_alive_case(
            "of GET",
            with_body("GET /v2/keys", "recursive=bad"),
            &[("GET", "200 …"), not_found],
        ),
        keep_alive_case(
            "of DELETE",
            with_body("DELETE /v2/keys/x", "recursive=bad"),
            &[("DELETE", "404 …"), not_found],
        ),
        keep_alive_case(
            "of HEAD",
            with_body("HEAD /v2/keys", "recursive=bad"),
            &[("HEAD", "200"), not_found],
        ),
        keep_alive_case(
            "of a redirect",
            with_body("PUT /v2/keys//x", "value=1"),
            &[("PUT", "301"), not_found],
        ),
        keep_alive_case(
            "of an unsupported method",
            with_body("PATCH /v2/keys/x", "value=1"),
            &[("PATCH", "405 …"), not_found],
        ),
        keep_alive_case(
            "of an unknown route",
            with_body("PUT /nothing", "value=1"),
            &[("PUT", "404 …"), not_found],
        ),
        keep_alive_case(
            "of OPTIONS",
            with_body("OPTIONS /v2/keys/x", "value=1"),
            &[("OPTIONS", "200"), not_found],
        ),
        keep_alive_case(
            "of an invalid form",
            with_body("PUT /v2/keys/x?ttl=bad", "value=%zz"),
            &[("PUT", "400 …"), not_found],
        ),
    ]);
}

/// A server that closes with unread input resets the connection, and the client may lose the response.
#[test]
fn body_that_arrives_after_the_response_causes_no_reset() {
    const BODY_BYTES: usize = 16 << 10;
    run_against_etcd_and_berth(|member| {
        if matches!(member.program, ServerProcess::Etcd(_)) {
            return;
        }
        let mut connection = RawConnection::open(member);
        connection.send(format!(
            "GET /version HTTP/1.1\r\nHost: a\r\nConnection: close\r\nContent-Length: {BODY_BYTES}\r\n\r\n"
        ));
        assert_eq!(connection.read_response("GET").unwrap().status, 200);
        assert!(connection.read_response("GET").is_none());
        // After a reset, a write fails.
        for chunk in vec![b'x'; BODY_BYTES].chunks(1 << 10) {
            connection.send(chunk);
        }
    });
}

fn chunked_put_request(headers: &str, body: &str) -> String {
    format!(
        "PUT /v2/keys/c HTTP/1.1\r\nHost: a\r\n{FORM_CONTENT_TYPE_LINE}Transfer-Encoding: chunked\r\n{headers}\r\n{body}"
    )
}

#[test]
fn chunked_bodies_are_decoded() {
    check_raw_http_cases(&[
        keep_alive_case(
            "one chunk",
            chunked_put_request("", "7\r\nvalue=1\r\n0\r\n\r\n"),
            &[("PUT", "201 …\"value\":\"1\"…")],
        ),
        keep_alive_case(
            "many chunks",
            chunked_put_request("", "1\r\nv\r\n2\r\nal\r\n3\r\nue=\r\n00A\r\n0123456789\r\n0\r\n\r\n"),
            &[("PUT", "200 …\"value\":\"0123456789\"…")],
        ),
        keep_alive_case(
            "with extensions and trailers",
            chunked_put_request("Trailer: X-Sum\r\n", "7;name=text\r\nvalue=3\r\n0\r\nX-Sum: 1\r\n\r\n"),
            &[("PUT", "200 …\"value\":\"3\"…")],
        ),
        keep_alive_case(
            "no chunks",
            chunked_put_request("", "0\r\n\r\n"),
            &[("PUT", "200 …\"value\":\"\"…")],
        ),
        keep_alive_case(
            "followed by a pipelined request",
            chunked_put_request("", "7\r\nvalue=4\r\n0\r\n\r\n") + &raw_get_request("/v2/keys/c"),
            &[("PUT", "200 …"), ("GET", "200 …\"value\":\"4\"…")],
        ),
        expect_connection_close(keep_alive_case(
            "invalid chunk size",
            chunked_put_request("", "zz\r\nvalue=1\r\n0\r\n\r\n"),
            &[("PUT", "400 …")],
        )),
    ]);
}

#[test]
fn content_length_is_validated() {
    let put_with = |length: &str, body: &str| {
        format!("PUT /v2/keys/k HTTP/1.1\r\nHost: a\r\n{FORM_CONTENT_TYPE_LINE}{length}\r\n{body}")
    };
    check_raw_http_cases(&[
        keep_alive_case(
            "with 100 Continue",
            put_with("Content-Length: 7\r\nExpect: 100-continue\r\n", "value=5"),
            &[("PUT", "100"), ("PUT", "201 …\"value\":\"5\"…")],
        ),
        keep_alive_case(
            "no body and no length",
            "PUT /v2/keys/none HTTP/1.1\r\nHost: a\r\n\r\n",
            &[("PUT", "201 …\"value\":\"\"…")],
        ),
        keep_alive_case(
            "form content type without a body",
            put_with("", ""),
            &[("PUT", "200 …\"value\":\"\"…")],
        ),
        keep_alive_case(
            "lower-case names and unusual whitespace",
            "PUT /v2/keys/t HTTP/1.1\r\nhost:a\r\ncontent-type:   application/x-www-form-urlencoded   \r\n\
             content-length: 7\r\n\r\nvalue=1",
            &[("PUT", "201 …\"value\":\"1\"…")],
        ),
        keep_alive_case(
            "leading zeros",
            put_with("Content-Length: 0000000000007\r\n", "value=6"),
            &[("PUT", "200 …\"6\"…")],
        ),
        expect_connection_close(keep_alive_case(
            "not a number",
            put_with("Content-Length: seven\r\n", "value=1"),
            &[("PUT", "400…")],
        )),
        expect_connection_close(keep_alive_case(
            "negative",
            put_with("Content-Length: -7\r\n", "value=1"),
            &[("PUT", "400…")],
        )),
        expect_connection_close(keep_alive_case(
            "with a sign",
            put_with("Content-Length: +7\r\n", "value=1"),
            &[("PUT", "400…")],
        )),
        expect_connection_close(keep_alive_case(
            "conflicting lengths",
            put_with("Content-Length: 7\r\nContent-Length: 8\r\n", "value=1x"),
            &[("PUT", "400…")],
        )),
    ]);
}

#[test]
fn sends_100_continue_before_reading_the_body() {
    run_against_etcd_and_berth(|member| {
        let mut connection = RawConnection::open(member);
        connection.send(format!(
            "PUT /v2/keys/k HTTP/1.1\r\nHost: a\r\n{FORM_CONTENT_TYPE_LINE}Content-Length: 7\r\nExpect: 100-continue\r\n\r\n"
        ));
        assert_eq!(connection.read_response("PUT").unwrap().status, 100);
        connection.send("value=1");
        assert_eq!(connection.read_response("PUT").unwrap().status, 201);
    });
}

#[test]
fn truncated_body_is_rejected() {
    run_against_etcd_and_berth(|member| {
        let mut connection = RawConnection::open(member);
        connection.send(format!(
            "PUT /v2/keys/k HTTP/1.1\r\nHost: a\r\n{FORM_CONTENT_TYPE_LINE}Content-Length: 100\r\n\r\nvalue=1"
        ));
        connection.0.get_mut().shutdown(Shutdown::Write).unwrap();
        // The server need not respond to the truncated request, but it must not write the key.
        if let Some(response) = connection.read_response("PUT") {
            assert_eq!(response.status, 400);
            assert!(
                response.body.is_empty() || response.text().contains("unexpected EOF"),
                "{}",
                response.text()
            );
        }
        assert_eq!(member.request("GET", "/v2/keys/k", "").status, 404);
    });
}

/// etcd accepts forms of up to 10 MiB. Berth accepts 1.5 MiB and returns 413 above that.
#[test]
fn form_size_limit_is_exact() {
    run_against_etcd_and_berth(|member| {
        let (limit, status) = match member.program {
            ServerProcess::Etcd(_) => (10 << 20, 400),
            ServerProcess::Berth(_) => (3 << 19, 413),
        };
        let form = |size: usize| {
            let headers = [("Content-Type", "application/x-www-form-urlencoded")];
            let body = "value=".to_owned() + &"v".repeat(size - 6);
            request(
                member.address(),
                "PUT",
                "/v2/keys/large?noValueOnSuccess=true",
                &headers,
                body.as_bytes(),
            )
        };
        assert_eq!(form(limit - 1).unwrap().status, 201);
        assert_eq!(form(limit).unwrap().status, 200);
        // The server may close before the body has been sent.
        if let Ok(response) = form(limit + 1) {
            assert_eq!(response.status, status);
            assert_eq!(response.json()["errorCode"], 210);
            assert_eq!(response.json()["cause"], "http: POST too large");
        } else {
            assert!(
                matches!(member.program, ServerProcess::Etcd(_)),
                "Berth must deliver its response before closing"
            );
        }
        let stored = member.request("GET", "/v2/keys/large", "").json();
        assert_eq!(stored["node"]["value"].as_str().unwrap().len(), limit - 6);
    });
}
