//! Request size limits and timeouts.

use crate::client::{Server, TIMEOUT};
use std::io::Write;
use std::time::{Duration, Instant};

const MAX_FORM_BYTES: usize = 3 << 19;

#[test]
fn form_limit_is_one_and_a_half_mib() {
    let server = Server::start();
    let mut client = server.client();
    let form = |bytes: usize| format!("value={}", "x".repeat(bytes - 6));
    assert_eq!(
        client.request("PUT", "/v2/keys/k", &form(MAX_FORM_BYTES - 1)).status,
        201
    );
    assert_eq!(client.request("PUT", "/v2/keys/k", &form(MAX_FORM_BYTES)).status, 200);
    let response = client.request("PUT", "/v2/keys/k", &form(MAX_FORM_BYTES + 1));
    assert_eq!(
        (response.status, response.json()["errorCode"].as_u64()),
        (413, Some(210))
    );
    let index = server
        .request("GET", "/v2/keys/k", "")
        .header("X-Etcd-Index")
        .unwrap()
        .to_owned();
    assert_eq!(index, "5", "nothing was written");
    let mut chunked = server.client();
    chunked.send(
        b"PUT /v2/keys/k HTTP/1.1\r\nHost: t\r\nContent-Type: application/x-www-form-urlencoded\r\n\
          Transfer-Encoding: chunked\r\n\r\n",
    );
    for _ in 0..7 {
        chunked.send(format!("40000\r\n{}\r\n", "x".repeat(0x40000)).as_bytes());
    }
    chunked.send(b"0\r\n\r\n");
    assert_eq!(chunked.read_response(false).status, 413);
    let mut expecting = server.client();
    expecting.send(
        b"PUT /v2/keys/k HTTP/1.1\r\nHost: t\r\nContent-Type: application/x-www-form-urlencoded\r\n\
          Content-Length: 99999999\r\nExpect: 100-continue\r\n\r\n",
    );
    assert_eq!(
        expecting.read_response(false).status,
        413,
        "rejected without 100 Continue"
    );
}

#[test]
fn client_sending_oversized_body_still_receives_413() {
    let server = Server::start();
    let mut client = server.client();
    let megabytes = 64;
    client.send(
        format!(
            "PUT /v2/keys/k HTTP/1.1\r\nHost: t\r\nContent-Type: application/x-www-form-urlencoded\r\n\
             Content-Length: {}\r\n\r\n",
            megabytes << 20
        )
        .as_bytes(),
    );
    // Send the whole body before reading the response, as many clients do.
    let chunk = vec![b'x'; 1 << 20];
    for _ in 0..megabytes {
        client.send(&chunk);
    }
    assert_eq!(client.read_response(false).status, 413);
    assert_eq!(
        client.request("GET", "/v2/keys", "").status,
        200,
        "the connection is reusable"
    );
}

#[test]
fn listings_of_any_size_are_complete() {
    let server = Server::start();
    let mut client = server.client();
    for number in 0..258 {
        let key = format!("/v2/keys/d/{number:03}");
        assert_eq!(client.request("PUT", &key, "value=x").status, 201);
        if number >= 254 {
            let listed = client.request("GET", "/v2/keys/d?recursive=true", "").json();
            let nodes = listed["node"]["nodes"].as_array().unwrap();
            assert_eq!(nodes.len(), number + 1);
            assert_eq!(nodes[number]["key"], format!("/d/{number:03}"));
        }
    }
    // A listing large enough to be written in chunks, with another request pipelined after it.
    let value = format!("value={}", "x".repeat(300_000));
    assert_eq!(client.request("PUT", "/v2/keys/d/long", &value).status, 201);
    let request = "GET /v2/keys/d HTTP/1.1\r\nHost: t\r\n\r\n";
    client.send(request.repeat(2).as_bytes());
    for _ in 0..2 {
        let listed = client.read_response(false).json();
        assert_eq!(listed["node"]["nodes"].as_array().unwrap().len(), 259);
    }
}

#[test]
fn request_target_limit_is_8_kib() {
    let server = Server::start();
    let target = |bytes: usize| {
        let start = "/v2/keys/k?x=";
        format!("{start}{}", "y".repeat(bytes - start.len()))
    };
    assert_eq!(server.request("GET", &target((8 << 10) - 1), "").status, 404);
    assert_eq!(server.request("GET", &target(8 << 10), "").status, 404);
    assert_eq!(server.request("GET", &target((8 << 10) + 1), "").status, 414);
}

#[test]
fn header_limit_is_40_kib() {
    let server = Server::start();
    let status_for = |bytes: usize| {
        let mut client = server.client();
        let head = format!(
            "GET /v2/keys HTTP/1.1\r\nHost: t\r\nX-Filler: {}\r\n\r\n",
            "y".repeat(bytes)
        );
        client.send(head.as_bytes());
        client.read_response(false).status
    };
    assert_eq!(status_for(30 << 10), 200);
    assert_eq!(status_for(50 << 10), 431);
}

#[test]
fn slow_headers_time_out_without_blocking_other_clients() {
    let server = Server::start();
    let started = Instant::now();
    let mut slow = server.client();
    slow.send(b"GET /v2/keys HTTP/1.1\r\nHost: t\r\nX-Slow: ");
    let mut silent = server.client();
    let mut late = server.client();
    assert_eq!(late.request("GET", "/v2/keys", "").status, 200);
    late.send(b"GET");
    let dripping = slow.reader.get_ref().try_clone().unwrap();
    let drip = std::thread::spawn(move || {
        let mut socket = dripping;
        // This never ends by itself, so a timeout that each byte restarts would never close the connection.
        while socket.write_all(b"x").is_ok() {
            std::thread::sleep(Duration::from_millis(200));
        }
    });
    assert!(slow.is_closed_within(TIMEOUT));
    let closed_after = started.elapsed();
    assert!(closed_after >= Duration::from_millis(4_900), "{closed_after:?}");
    assert!(silent.is_closed_within(TIMEOUT) && late.is_closed_within(TIMEOUT));
    assert_eq!(server.request("GET", "/v2/keys", "").status, 200);
    drip.join().unwrap();
}

#[test]
fn pipelined_responses_arrive_in_order() {
    let server = Server::start();
    let mut client = server.client();
    client.send(
        b"PUT /v2/keys/a?value=1 HTTP/1.1\r\nHost: t\r\n\r\nGET /v2/keys/a HTTP/1.1\r\nHost: t\r\n\r\n\
          DELETE /v2/keys/a HTTP/1.1\r\nHost: t\r\n\r\nGET /v2/keys/a HTTP/1.1\r\nHost: t\r\n\r\n",
    );
    let statuses: Vec<u16> = (0..4).map(|_| client.read_response(false).status).collect();
    assert_eq!(statuses, [201, 200, 200, 404]);
}
