//! Handing the listeners to a successor.

use std::sync::Arc;
use std::sync::atomic::{AtomicBool, AtomicUsize, Ordering::SeqCst};

use berth_https::{Limits, Protocol};
use tokio::io::{AsyncReadExt, AsyncWriteExt};
use tokio::task::JoinHandle;

use crate::fixture::*;
use crate::task::Task;

fn drain(ingress: &Ingress) -> JoinHandle<()> {
    let proxy = ingress.proxy.clone();
    tokio::spawn(async move { proxy.drain().await })
}

/// https://github.com/basecamp/kamal/issues/1055
#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn upgrades_under_load_lose_and_repeat_no_request() {
    let tasks = [Task::http1(1), Task::start(2, Protocol::H2c)];
    let shared = listener();
    let table = site(&tasks.each_ref().map(|task| task.endpoint));
    let start = || Ingress::on(Limits::default(), Some(table.clone()), shared.try_clone().unwrap());
    let mut current = start();
    let (address, served, is_over) = (
        current.https,
        Arc::new(AtomicUsize::new(0)),
        Arc::new(AtomicBool::new(false)),
    );
    let load = |(served, is_over): (Arc<AtomicUsize>, Arc<AtomicBool>)| async move {
        while !is_over.load(SeqCst) {
            let mut client = Client::over(handshake(connect(address).await, "a.example", H1).await.unwrap()).await;
            let mut is_open = true;
            while is_open && !is_over.load(SeqCst) {
                let mut response = client.send(request("POST", "/", &[], full("body"))).await;
                assert_eq!(collect(response.body_mut()).await, "body");
                served.fetch_add(1, SeqCst);
                is_open = !response.headers().contains_key("connection");
            }
        }
    };
    let clients: Vec<_> = (0..8)
        .map(|_| tokio::spawn(load((served.clone(), is_over.clone()))))
        .collect();
    for _ in 0..10 {
        let goal = served.load(SeqCst) + 50;
        until(|| served.load(SeqCst) >= goal).await;
        // In between, connections wait in the backlog.
        soon(current.proxy.drain()).await;
        current = start();
    }
    is_over.store(true, SeqCst);
    for client in clients {
        client.await.unwrap();
    }
    assert_eq!(tasks[0].requests() + tasks[1].requests(), served.load(SeqCst));
}

#[tokio::test]
async fn streams_continue_while_idle_connections_close() {
    let mut task = Task::http1(1);
    let ingress = Ingress::limited(limits(|limits| limits.drain_idle = SHORT), site(&[task.endpoint]));
    let (mut websocket, mut server) = task.websocket(&ingress).await;
    let mut streaming = ingress.client(H2).await;
    let (events, body) = pipe();
    let (mut response, ()) = tokio::join!(streaming.send(get("/manual")), async {
        task.call().await.respond(body)
    });
    let mut silent = connect(ingress.https).await;
    let mut idle = ingress.client(H1).await;
    assert_eq!(idle.get("/").await, "task 1");

    let draining = drain(&ingress);
    until(|| idle.is_closed() && task.open() == 1).await;
    assert_eq!(read_to_end(&mut silent).await, "");
    let Client::Http2(sender) = &mut streaming else {
        unreachable!()
    };
    assert!(soon(sender.send_request(get("/"))).await.is_err(), "no GOAWAY");
    events.send(data("event")).await.unwrap();
    drop(events);
    assert_eq!(collect(response.body_mut()).await, "event");
    websocket.write_u8(1).await.unwrap();
    assert_eq!(soon(server.read_u8()).await.unwrap(), 1);
    assert!(!draining.is_finished());
    drop((websocket, server));
    soon(draining).await.unwrap();
    until(|| task.open() == 0).await;
}

#[tokio::test]
async fn a_connection_that_was_accepted_is_served() {
    for alpn in [H1, H2] {
        let task = Task::http1(1);
        let listener = listener();
        let successor = tokio::net::TcpListener::from_std(listener.try_clone().unwrap()).unwrap();
        let limits = limits(|limits| limits.drain_idle = limits.idle);
        let ingress = Ingress::on(limits, Some(site(&[task.endpoint])), listener);
        let stream = connect(ingress.https).await;
        until(|| ingress.proxy.report().connections == 1).await;
        let draining = drain(&ingress);
        let mut client = Client::over(handshake(stream, "a.example", alpn).await.unwrap()).await;
        let _later = connect(ingress.https).await;
        let response = client.send(get("/")).await;
        assert_eq!(response.status(), 200);
        assert_eq!(response.headers().contains_key("connection"), alpn == H1);
        drop((response, client));
        soon(draining).await.unwrap();
        soon(successor.accept()).await.unwrap();
    }
}

#[tokio::test]
async fn the_drain_cuts_off_what_outlasts_it() {
    let mut task = Task::http1(1);
    let ingress = Ingress::limited(limits(|limits| limits.drain = SHORT), site(&[task.endpoint]));
    let (mut websocket, _server) = task.websocket(&ingress).await;
    soon(ingress.proxy.drain()).await;
    assert_eq!(read_to_end(&mut websocket).await, "");
}
