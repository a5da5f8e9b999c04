//! The fast path must respond exactly like hyper, and a connection must be able to switch between them.

use crate::client::{Client, HttpResponse, Server};

/// A header whose only effect is to bypass the fast path.
const FORCE_HYPER: &str = "TE: trailers\r\n";

fn request(method: &str, target: &str, extra: &str, form: &str) -> String {
    let length = form.len();
    format!(
        "{method} {target} HTTP/1.1\r\nHost: test\r\nContent-Type: application/x-www-form-urlencoded\r\n\
         {extra}Content-Length: {length}\r\n\r\n{form}"
    )
}

/// The sorted response header lines, without those that vary between runs.
fn stable_headers(response: &HttpResponse) -> Vec<String> {
    let mut lines: Vec<String> = response
        .head
        .lines()
        .filter(|line| !["Date: ", "X-Raft-Index: "].iter().any(|name| line.starts_with(name)))
        .map(str::to_owned)
        .collect();
    lines.sort();
    lines
}

#[test]
fn fast_path_and_hyper_responses_match() {
    let requests = [
        ("PUT", "/v2/keys/a", "value=1"),
        ("PUT", "/v2/keys/a?prevExist=false", "value=2"),
        ("PUT", "/v2/keys/a?prevValue=1", "value=2&ttl=100"),
        ("POST", "/v2/keys/queue", "value=%25+x"),
        ("GET", "/v2/keys/a", ""),
        ("GET", "/v2/keys/a?quorum=true", ""),
        ("GET", "/v2/keys/?recursive=true&sorted=true", ""),
        ("GET", "/v2/keys", ""),
        ("GET", "/v2/keys/missing", ""),
        ("GET", "/v2/keys/a%20b%2Fc?recursive=x", ""),
        ("GET", "/v2/keys/a//b", ""),
        ("GET", "/v2/keysx", ""),
        ("PUT", "/v2/keys/a", "value=%zz"),
        ("PUT", "/v2/keys/a/b", "value=1"),
        ("PUT", "/v2/keys/big", &format!("value={}", "x".repeat(20_000))),
        ("DELETE", "/v2/keys/a", ""),
        ("DELETE", "/v2/keys/queue?dir=true", ""),
        ("DELETE", "/v2/keys/queue?recursive=true", ""),
    ]
    .map(|(method, target, form)| (method, target, form.to_owned()));
    let run = |extra: &str| {
        let server = Server::start();
        let responses = requests.each_ref().map(|(method, target, form)| {
            let mut client = server.client();
            client.send(request(method, target, extra, form).as_bytes());
            let response = client.read_response(false);
            let lines = stable_headers(&response).into_iter();
            // Ignore `Content-Length` if the body has an expiration time: timestamps omit trailing zeros, so
            // their length varies.
            let timed = response.body.contains("\"expiration\"");
            let stable = lines.filter(|line| {
                let is_run_specific = line.starts_with("X-Etcd-Cluster-Id: ");
                !(is_run_specific || timed && line.starts_with("Content-Length: "))
            });
            let body = response.body.split("\"expiration\"").next().unwrap_or_default();
            (stable.collect::<Vec<_>>(), body.to_owned())
        });
        server.stop();
        responses
    };
    let (fast, hyper) = (run(""), run(FORCE_HYPER));
    for (request, (fast, hyper)) in requests.iter().zip(fast.into_iter().zip(hyper)) {
        assert_eq!(fast, hyper, "{} {}", request.0, request.1);
    }
}

fn read_statuses(client: &mut Client, count: usize) -> Vec<u16> {
    (0..count).map(|_| client.read_response(false).status).collect()
}

#[test]
fn pipelined_responses_arrive_in_order() {
    let server = Server::start();
    let mut client = server.client();
    let pipeline: String = [
        request("GET", "/v2/keys/k", "", ""),
        request("PUT", "/v2/keys/k", "", "value=1"),
        request("GET", "/v2/keys/k", "", ""),
        request("PUT", "/v2/keys/k", "", "value=2"),
        request("GET", "/v2/keys/k", FORCE_HYPER, ""),
        request("GET", "/v2/keys/k", "", ""),
    ]
    .concat();
    client.send(pipeline.as_bytes());
    assert_eq!(read_statuses(&mut client, 6), [404, 201, 200, 200, 200, 200]);
}

#[test]
fn request_may_arrive_byte_by_byte() {
    let server = Server::start();
    let mut client = server.client();
    let whole = request("PUT", "/v2/keys/k", "", "value=pieces");
    client.reader.get_mut().set_nodelay(true).unwrap();
    for byte in whole.as_bytes().chunks(1) {
        client.send(byte);
    }
    assert_eq!(client.read_response(false).json()["node"]["value"], "pieces");
}

#[test]
fn connection_is_reusable_after_long_poll() {
    let server = Server::start();
    let mut client = server.client();
    client.send(request("GET", "/v2/keys/w?wait=true&waitIndex=5", "", "").as_bytes());
    let next = request("GET", "/v2/keys/w", "", "");
    client.send(next.as_bytes());
    assert_eq!(server.request("PUT", "/v2/keys/w", "value=1").status, 201);
    assert_eq!(server.request("PUT", "/v2/keys/w", "value=2").status, 200);
    let event = client.read_response(false);
    assert!(event.body.contains("\"value\":\"2\""), "{event:?}");
    assert_eq!(client.read_response(false).json()["node"]["value"], "2");
}
