//! Tasks that retire, refuse, break or lose their host.

use std::time::{Duration, Instant};

use berth_https::{Protocol, Table};
use http_body_util::BodyExt;

use crate::fixture::*;
use crate::task::{Port, Task};

#[tokio::test]
async fn a_retired_task_keeps_only_its_open_requests() {
    for protocol in PROTOCOLS {
        let (mut old, new) = (Task::start(1, protocol), Task::start(2, protocol));
        let ingress = Ingress::start(site(&[old.endpoint]));
        let open = ingress.begin(H2, get("/manual")).await;
        let call = old.call().await;
        let mut client = ingress.client(H1).await;
        assert_eq!(client.get("/").await, "task 1");
        ingress.proxy.set_table(site(&[new.endpoint]));
        until(|| old.open() == 1).await;
        assert_eq!(client.get("/").await, "task 2");
        call.respond(full("late"));
        assert_eq!(collect(open.await.unwrap().body_mut()).await, "late");
        until(|| old.open() == 0).await;
        ingress.proxy.set_table(site(&[]));
        until(|| new.open() == 0).await;
    }
}

#[tokio::test]
async fn a_request_is_held_until_a_task_appears_or_listens() {
    let port = Port::new(1, Protocol::Http1);
    let ingress = Ingress::start(site(&[port.endpoint]));
    let mut held = ingress.begin(H1, request("POST", "/", &[], full("body"))).await;
    stays_pending(SHORT, &mut held).await;
    let task = port.serve();
    assert_eq!(collect(held.await.unwrap().body_mut()).await, "body");

    ingress.proxy.set_table(site(&[]));
    let mut held = ingress.begin(H2, request("POST", "/", &[], full("body"))).await;
    stays_pending(SHORT, &mut held).await;
    ingress.proxy.set_table(site(&[task.endpoint]));
    assert_eq!(collect(held.await.unwrap().body_mut()).await, "body");
}

#[tokio::test]
async fn the_hold_ends_with_503() {
    let refusing = Port::new(1, Protocol::Http1);
    for endpoints in [&[][..], &[refusing.endpoint]] {
        let ingress = Ingress::limited(limits(|limits| limits.hold = SHORT), site(endpoints));
        let start = Instant::now();
        assert_eq!(ingress.client(H1).await.get("/").await, "503");
        assert!(start.elapsed() >= SHORT);
    }
}

#[tokio::test]
async fn any_request_passes_over_tasks_that_refuse_or_are_silent() {
    let (refusing, silent, task) = (
        Port::new(1, Protocol::Http1),
        Port::new(2, Protocol::H2c),
        Task::http1(3),
    );
    // A full backlog drops further connection attempts.
    let _listener = silent.socket.listen(0).unwrap();
    let _queued = connect(silent.endpoint.address.into()).await;
    let table = site(&[refusing.endpoint, silent.endpoint, task.endpoint]);
    let ingress = Ingress::limited(limits(|limits| limits.connect = SHORT), table);
    let mut client = ingress.client(H1).await;
    for _ in 0..6 {
        let mut response = client.send(request("POST", "/", &[], full("body"))).await;
        assert_eq!(collect(response.body_mut()).await, "body");
    }
    assert_eq!(task.requests(), 6);
}

/// Invariant 2.
#[tokio::test]
async fn only_small_idempotent_requests_are_repeated() {
    for (alpn, protocol) in PAIRS {
        for (method, size, attempts) in [
            ("GET", 0, 3),
            ("PUT", 65_536, 3),
            ("PUT", 65_537, 1),
            ("POST", 0, 1),
            ("PATCH", 9, 1),
            ("LOCK", 0, 1),
        ] {
            let mut task = Task::start(1, protocol);
            let ingress = Ingress::start(site(&[task.endpoint]));
            let body: Vec<u8> = (0..=250).cycle().take(size).collect();
            let response = ingress
                .begin(alpn, request(method, "/manual", &[], full(body.clone())))
                .await;
            for _ in 0..attempts {
                assert!(collect(task.call().await.request.body_mut()).await == body);
            }
            assert_eq!(response.await.unwrap().status(), 502);
            assert_eq!(task.requests(), attempts, "{alpn} {protocol:?} {method} {size}");
        }
    }
}

#[tokio::test]
async fn a_half_sent_body_starts_again_at_another_task() {
    for (alpn, protocol) in PAIRS {
        let (mut first, mut second) = (Task::start(1, protocol), Task::start(2, protocol));
        let ingress = Ingress::start(site(&[first.endpoint]));
        let (sender, body) = pipe();
        let response = ingress.begin(alpn, request("PUT", "/manual", &[], body)).await;
        sender.send(data("one ")).await.unwrap();
        let mut call = first.call().await;
        assert_eq!(next_data(call.request.body_mut()).await, "one ");
        ingress.proxy.set_table(site(&[first.endpoint, second.endpoint]));
        drop(call);
        let mut call = second.call().await;
        sender.send(data("two")).await.unwrap();
        drop(sender);
        assert_eq!(collect(call.request.body_mut()).await, "one two");
        call.respond(full(""));
        assert_eq!(outcome(response.await.unwrap()).await, "task 2");
    }
}

#[tokio::test]
async fn a_get_leaves_a_down_host_once_there_is_another_and_a_post_waits_until_it_is_lost() {
    for protocol in PROTOCOLS {
        let (mut dead, mut live) = (Task::start(1, protocol), Task::start(2, protocol));
        let ingress = Ingress::start(site(&[dead.endpoint]));
        assert_eq!(ingress.client(H1).await.get("/").await, "task 1");
        let getting = ingress.begin(H1, get("/manual")).await;
        let mut got = dead.call().await;
        let mut posting = ingress.begin(H1, request("POST", "/manual", &[], full(""))).await;
        let _posted = dead.call().await;

        ingress.proxy.set_table(Table {
            down_hosts: [1].into(),
            ..site(&[dead.endpoint])
        });
        stays_pending(SHORT, got.canceled()).await;
        let mut table = Table {
            down_hosts: [1].into(),
            ..site(&[dead.endpoint, live.endpoint])
        };
        ingress.proxy.set_table(table.clone());
        live.call().await.respond(full(""));
        assert_eq!(outcome(getting.await.unwrap()).await, "task 2");
        got.canceled().await;
        for _ in 0..3 {
            assert_eq!(ingress.client(H1).await.get("/").await, "task 2");
        }

        stays_pending(SHORT, &mut posting).await;
        table.lost_hosts.insert(1);
        ingress.proxy.set_table(table);
        assert_eq!(posting.await.unwrap().status(), 502);
        assert_eq!((dead.requests(), live.requests()), (3, 4));
    }
}

#[tokio::test]
async fn streams_end_with_their_host_even_after_their_task_retired() {
    let (mut http1, mut h2c) = (Task::http1(1), Task::start(1, Protocol::H2c));
    let ingress = Ingress::start(table(&[
        ("a.example", &[http1.endpoint]),
        ("b.example", &[h2c.endpoint]),
    ]));
    let (mut websocket, _server) = http1.websocket(&ingress).await;
    let mut streams = Vec::new();
    for (task, url) in [(&mut http1, "/manual"), (&mut h2c, "b.example/manual")] {
        let response = ingress.begin(H2, get(url)).await;
        let (sender, body) = pipe();
        task.call().await.respond(body);
        streams.push((sender, response.await.unwrap()));
    }
    ingress.proxy.set_table(site(&[]));
    ingress.proxy.set_table(Table {
        lost_hosts: [1].into(),
        ..site(&[])
    });
    assert_eq!(read_to_end(&mut websocket).await, "");
    for (_sender, response) in streams {
        assert!(soon(response.collect()).await.is_err());
    }
}

#[tokio::test]
async fn dead_idle_connections_do_not_use_up_the_attempts() {
    let mut task = Task::http1(1);
    let ingress = Ingress::start(site(&[task.endpoint]));
    let mut open = Vec::new();
    for _ in 0..4 {
        open.push((ingress.begin(H1, get("/manual")).await, task.call().await));
    }
    for (response, call) in open {
        call.respond(full(""));
        response.await.unwrap();
    }
    let response = ingress.begin(H1, get("/manual")).await;
    drop(task.call().await);
    task.call().await.respond(full(""));
    assert_eq!(response.await.unwrap().status(), 200);
    assert_eq!(task.accepted(), 5);
}

#[tokio::test]
async fn only_a_repeatable_request_uses_an_old_connection() {
    for protocol in PROTOCOLS {
        for (method, fresh, connections) in [("GET", 0, 1), ("POST", 0, 3), ("POST", 60, 1)] {
            let task = Task::start(1, protocol);
            let limits = limits(|limits| limits.fresh = Duration::from_secs(fresh));
            let ingress = Ingress::limited(limits, site(&[task.endpoint]));
            let mut client = ingress.client(H1).await;
            for _ in 0..3 {
                assert_eq!(
                    outcome(client.send(request(method, "/", &[], full(""))).await).await,
                    "task 1"
                );
            }
            assert_eq!(task.accepted(), connections, "{protocol:?} {method} {fresh}");
            until(|| task.open() == 1).await;
        }
    }
}

#[tokio::test]
async fn a_full_h2c_connection_does_not_block_further_requests() {
    let mut task = Task::start(1, Protocol::H2c);
    let ingress = Ingress::start(site(&[task.endpoint]));
    let mut open = Vec::new();
    for _ in 0..101 {
        open.push((ingress.begin(H1, get("/manual")).await, task.call().await));
    }
    assert_eq!(task.accepted(), 2);
}
