//! Bodies, trailers and upgrades.

use berth_https::Protocol;
use http::HeaderMap;
use http_body::Frame;
use http_body_util::BodyExt;
use tokio::io::{AsyncReadExt, AsyncWriteExt};

use crate::fixture::*;
use crate::task::{Port, Task};

#[tokio::test]
async fn trailers_pass_both_ways() {
    for (alpn, protocol) in PAIRS {
        let mut task = Task::start(1, protocol);
        let ingress = Ingress::start(site(&[task.endpoint]));
        let declared = [("te", "trailers"), ("trailer", "grpc-status, x-real-ip")];
        let message = || {
            let (sender, body) = pipe();
            let fields = ["grpc-status", "x-real-ip"].map(|name| (name.parse().unwrap(), 7.into()));
            tokio::spawn(async move {
                sender.send(data("message")).await.unwrap();
                sender
                    .send(Frame::trailers(HeaderMap::from_iter(fields)))
                    .await
                    .unwrap();
            });
            body
        };
        let response = ingress
            .begin(alpn, request("POST", "/manual", &declared, message()))
            .await;
        let mut call = task.call().await;
        assert_eq!(call.header("te"), "trailers");
        let upload = soon(call.request.body_mut().collect()).await.unwrap();
        assert!(!upload.trailers().unwrap().contains_key("x-real-ip"));
        call.respond_with(200, &declared[1..], message());
        for body in [upload, soon(response.await.unwrap().collect()).await.unwrap()] {
            assert_eq!(body.trailers().unwrap()["grpc-status"], "7", "{alpn} {protocol:?}");
            assert_eq!(body.to_bytes(), "message");
        }
    }
}

/// https://github.com/basecamp/kamal-proxy/issues/46
#[tokio::test]
async fn events_are_not_buffered_and_end_with_their_client() {
    for (alpn, protocol) in PAIRS {
        let mut task = Task::start(1, protocol);
        let ingress = Ingress::start(site(&[task.endpoint]));
        let response = ingress.begin(alpn, get("/manual")).await;
        let (events, body) = pipe();
        task.call()
            .await
            .respond_with(200, &[("content-type", "text/event-stream")], body);
        let mut response = response.await.unwrap();
        for event in ["data: 1\n\n", "data: 2\n\n"] {
            events.send(data(event)).await.unwrap();
            assert_eq!(next_data(response.body_mut()).await, event);
        }
        drop(response);
        soon(events.closed()).await;
    }
}

/// https://github.com/coollabsio/coolify/issues/5358
#[tokio::test]
async fn a_large_upload_may_outlast_every_limit() {
    let second = std::time::Duration::from_secs(1);
    let limits =
        limits(|limits| (limits.header, limits.stall, limits.idle, limits.hold) = (second, second, second, second));
    let upload = |(alpn, protocol)| async move {
        let ingress = Ingress::limited(limits, site(&[Task::start(1, protocol).endpoint]));
        let (sender, body) = pipe();
        let response = ingress.begin(alpn, request("PUT", "/", &[], body)).await;
        tokio::spawn(async move {
            for index in 0..32 {
                sender.send(data(vec![index; 1 << 17])).await.unwrap();
                tokio::time::sleep(second / 16).await;
            }
        });
        let echo = collect(response.await.unwrap().body_mut()).await;
        assert_eq!(echo.len(), 32 << 17);
        assert!(
            echo.chunks(1 << 17)
                .zip(0..)
                .all(|(chunk, index)| chunk == vec![index; 1 << 17])
        );
    };
    for running in PAIRS.map(|pair| tokio::spawn(upload(pair))) {
        running.await.unwrap();
    }
}

/// Invariant 7.
#[tokio::test]
async fn a_receiver_that_does_not_read_stops_the_sender() {
    /// More than the buffers of two TCP connections, and of the test's own client and task.
    const MAX_MEGABYTES: usize = 64;
    let check = |(alpn, protocol)| async move {
        let mut task = Task::start(1, protocol);
        let ingress = Ingress::start(site(&[task.endpoint]));
        let ((upload, request_body), (download, response_body)) = (pipe(), pipe());
        let _unread_response = ingress.begin(alpn, get("/manual")).await;
        task.call().await.respond(response_body);
        let _open = ingress.begin(alpn, request("PUT", "/manual", &[], request_body)).await;
        let _unread_request = task.call().await;
        for sender in [upload, download] {
            let mut megabytes = 0;
            while let Ok(sent) = tokio::time::timeout(SHORT, sender.send(data(vec![0; 1 << 20]))).await {
                sent.unwrap();
                megabytes += 1;
                assert!(megabytes < MAX_MEGABYTES, "{alpn} {protocol:?}");
            }
        }
    };
    for running in PAIRS.map(|pair| tokio::spawn(check(pair))) {
        running.await.unwrap();
    }
}

#[tokio::test]
async fn a_client_that_expects_100_gets_it() {
    for protocol in PROTOCOLS {
        let ingress = Ingress::start(site(&[Task::start(1, protocol).endpoint]));
        let mut stream = ingress.tls(H1).await;
        let head =
            "PUT / HTTP/1.1\r\nHost: a.example\r\nExpect: 100-continue\r\nContent-Length: 4\r\nConnection: close";
        stream.write_all(format!("{head}\r\n\r\n").as_bytes()).await.unwrap();
        assert_eq!(status(&read_head(&mut stream).await), "100");
        stream.write_all(b"body").await.unwrap();
        let response = read_to_end(&mut stream).await;
        assert!(status(&response) == "200" && response.ends_with("body"), "{response}");
    }
}

#[tokio::test]
async fn a_client_that_reads_only_after_its_upload_gets_the_error() {
    let ingress = Ingress::start(table(&[("a.example/app", &[])]));
    let mut stream = ingress.tls(H1).await;
    stream
        .write_all(b"PUT / HTTP/1.1\r\nHost: a.example\r\nContent-Length: 16000000\r\n\r\n")
        .await
        .unwrap();
    soon(stream.write_all(&vec![0; 16_000_000])).await.unwrap();
    assert_eq!(status(&read_head(&mut stream).await), "404");
}

/// Invariant 1, and https://github.com/coollabsio/coolify/issues/7942
#[tokio::test]
async fn a_websocket_outlives_other_services_changes() {
    let (mut task, other) = (Task::http1(1), Task::http1(2));
    let ingress = Ingress::start(site(&[task.endpoint]));
    let (mut client, mut server) = task.websocket(&ingress).await;
    let mut pooled = ingress.client(H2).await;
    for endpoints in [&[other.endpoint][..], &[], &[task.endpoint], &[]] {
        ingress
            .proxy
            .set_table(table(&[("a.example", &[task.endpoint]), ("b.example", endpoints)]));
        client.write_u8(1).await.unwrap();
        assert_eq!(soon(server.read_u8()).await.unwrap(), 1);
        server.write_u8(2).await.unwrap();
        assert_eq!(soon(client.read_u8()).await.unwrap(), 2);
        assert_eq!(pooled.get("/").await, "task 1");
    }
    assert_eq!(task.accepted(), 2);
    client.shutdown().await.unwrap();
    assert_eq!(read_to_end(&mut server).await, "");
    server.write_all(b"last").await.unwrap();
    drop(server);
    assert_eq!(read_to_end(&mut client).await, "last");
    until(|| ingress.proxy.report().connections == 1).await;
}

#[tokio::test]
async fn a_declined_upgrade_opens_no_tunnel() {
    let ingress = Ingress::start(site(&[Task::http1(1).endpoint]));
    let mut client = ingress.client(H1).await;
    let offer = [("connection", "upgrade"), ("upgrade", "websocket")];
    assert_eq!(
        outcome(client.send(request("GET", "/", &offer, full(""))).await).await,
        "task 1"
    );
    assert_eq!(client.get("c.example/").await, "421");
}

#[tokio::test]
async fn a_tasks_response_is_reframed_or_rejected() {
    let Port { endpoint, socket } = Port::new(1, Protocol::Http1);
    let listener = socket.listen(8).unwrap();
    let ingress = Ingress::start(site(&[endpoint]));
    let (switch, offer) = (
        "HTTP/1.1 101 \r\nConnection: upgrade\r\nUpgrade:",
        [("connection", "upgrade"), ("upgrade", "a")],
    );
    for (headers, raw, expected) in [
        (&[][..], "HTTP/1.0 200 OK\r\n\r\nok".to_owned(), Some("ok")),
        (&[], "HTTP/1.1 103 \r\n\r\nHTTP/1.1 200 \r\nConnection: close\r\nContent-Length: 2\r\n\r\nok".into(), Some("ok")),
        (&[], "HTTP/1.1 200 \r\nConnection: close\r\nContent-Length: 1\r\nTransfer-Encoding: chunked\r\n\r\n2\r\nok\r\n0\r\n\r\n".into(), Some("ok")),
        (&[], "HTTP/1.1 200 \r\nTransfer-Encoding: chunked\r\n\r\n2\r\nok\r\n".into(), None),
        (&[], "HTTP/1.1 200 \r\nTransfer-Encoding: gzip\r\n\r\nok".into(), Some("502 Bad Gateway\n")),
        (&[], "nonsense\r\n\r\n".into(), Some("502 Bad Gateway\n")),
        (&[], format!("{switch} a\r\n\r\n"), Some("502 Bad Gateway\n")),
        (&offer, format!("{switch} h2c\r\n\r\n"), Some("502 Bad Gateway\n")),
    ] {
        let response = ingress.begin(H1, request("POST", "/", headers, full(""))).await;
        let (mut stream, _) = soon(listener.accept()).await.unwrap();
        read_head(&mut stream).await;
        stream.write_all(raw.as_bytes()).await.unwrap();
        let response = response.await.unwrap();
        drop(stream);
        let body = soon(response.collect()).await.ok().map(|body| body.to_bytes());
        assert_eq!(body.as_deref(), expected.map(str::as_bytes), "{raw}");
    }
}

#[tokio::test]
async fn a_reset_without_error_does_not_complete_a_response() {
    let Port { endpoint, socket } = Port::new(1, Protocol::H2c);
    let listener = socket.listen(8).unwrap();
    let ingress = Ingress::start(site(&[endpoint]));
    let response = ingress.begin(H1, get("/")).await;
    let mut connection = h2::server::handshake(soon(listener.accept()).await.unwrap().0)
        .await
        .unwrap();
    let (_, mut responder) = soon(connection.accept()).await.unwrap().unwrap();
    tokio::spawn(async move { connection.accept().await });
    let mut stream = responder.send_response(http::Response::new(()), false).unwrap();
    let response = response.await.unwrap();
    stream.send_reset(h2::Reason::NO_ERROR);
    assert!(soon(response.collect()).await.is_err());
}
