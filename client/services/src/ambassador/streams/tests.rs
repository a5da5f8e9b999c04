//! Tests the ambassador's TCP proxying from a local port to service instances, on loopback.

use std::net::SocketAddr;
use std::time::Duration;

use berth_relay::RelaySlots;
use serde_json::json;
use tokio::io::{AsyncReadExt as _, AsyncWriteExt as _};
use tokio::net::TcpSocket;
use tokio::task::JoinHandle;
use tokio::time::timeout;

use super::*;
use crate::ambassador::balancer::{PortRule, TargetService};
use crate::ambassador::route::RouteTimeouts;
use crate::registrations::SharedServiceCache;

/// A generous timeout that passing tests never reach.
const TIMEOUT: Duration = Duration::from_secs(30);

struct Fixture {
    services: SharedServiceCache,
    at: SocketAddr,
    stop: watch::Sender<bool>,
    task: JoinHandle<()>,
}

impl Fixture {
    async fn new(connect_timeout: Duration) -> Self {
        let services = SharedServiceCache::new("/services");
        let target = TargetService {
            service: "db".to_owned(),
            port: PortRule::Exactly(1),
            protocol: "tcp",
            container: None,
        };
        let timeouts = RouteTimeouts {
            connect: connect_timeout,
            drain: TIMEOUT,
        };
        let route = Route::new(
            services.clone(),
            target,
            String::new(),
            timeouts,
            RelaySlots::from_rlimit().tcp,
        );
        let listener = TcpListener::bind("127.0.0.1:0").await.expect("bound");
        let at = listener.local_addr().expect("an address");
        let (stop, stopped) = watch::channel(false);
        let task = tokio::spawn(serve(listener, Arc::new(route), stopped));
        Self {
            services,
            at,
            stop,
            task,
        }
    }

    fn register(&self, instances: &[SocketAddr]) {
        let nodes: Vec<_> = instances
            .iter()
            .enumerate()
            .map(|(at, address)| json!({"key": format!("/services/db/1-tcp.{at}"), "value": address.to_string()}))
            .collect();
        let directory = json!({"key": "/services", "dir": true, "nodes": [
            {"key": "/services/db", "dir": true, "nodes": nodes},
        ]});
        let directory = serde_json::from_value(directory).expect("a node");
        self.services.replace_from_listing(Some(&directory));
    }

    async fn client(&self) -> TcpStream {
        TcpStream::connect(self.at).await.expect("connected")
    }
}

async fn bind_backend() -> (TcpListener, SocketAddr) {
    let listener = TcpListener::bind("127.0.0.1:0").await.expect("bound");
    let at = listener.local_addr().expect("an address");
    (listener, at)
}

/// An address that refuses connections for as long as the returned socket is held.
fn closed_port() -> (TcpSocket, SocketAddr) {
    let socket = TcpSocket::new_v4().expect("a socket");
    socket.bind("127.0.0.1:0".parse().expect("an address")).expect("bound");
    let at = socket.local_addr().expect("an address");
    (socket, at)
}

async fn read_all_text(stream: &mut TcpStream) -> String {
    let mut text = String::new();
    let read = timeout(TIMEOUT, stream.read_to_string(&mut text)).await;
    read.expect("in time").expect("read");
    text
}

#[tokio::test]
async fn half_closed_connections_keep_relaying_and_shutdown_waits() {
    let fixture = Fixture::new(TIMEOUT).await;
    let (listener, at) = bind_backend().await;
    fixture.register(&[at]);
    let mut client = fixture.client().await;
    let request = "question".repeat(100_000);
    let (mut service, _) = listener.accept().await.expect("accepted");
    let send = async {
        client.write_all(request.as_bytes()).await.expect("written");
        client.shutdown().await.expect("closed");
    };
    let (received, ()) = tokio::join!(read_all_text(&mut service), send);
    assert!(received == request, "{} bytes", received.len());
    fixture.stop.send_replace(true);
    service.write_all(b"answer").await.expect("still open");
    drop(service);
    assert_eq!(read_all_text(&mut client).await, "answer");
    timeout(TIMEOUT, fixture.task).await.expect("in time").expect("ended");
}

#[tokio::test]
async fn client_fails_over_to_working_instance() {
    let fixture = Fixture::new(TIMEOUT).await;
    let (_socket, refuses) = closed_port();
    let ((silent, hangs_up), (listener, talks)) = (bind_backend().await, bind_backend().await);
    fixture.register(&[refuses, hangs_up]);
    let mut client = fixture.client().await;
    let accepted = timeout(TIMEOUT, silent.accept()).await.expect("in time");
    fixture.register(&[refuses, hangs_up, talks]);
    drop(accepted);
    let accepted = timeout(TIMEOUT, listener.accept()).await.expect("in time");
    let (mut service, _) = accepted.expect("accepted");
    service.write_all(b"welcome").await.expect("written");
    drop(service);
    assert_eq!(read_all_text(&mut client).await, "welcome");
    fixture.task.abort();
}

#[tokio::test]
async fn client_is_disconnected_when_no_instance_accepts() {
    let fixture = Fixture::new(Duration::from_millis(50)).await;
    let (_socket, at) = closed_port();
    for instances in [&[][..], &[at]] {
        fixture.register(instances);
        assert_eq!(read_all_text(&mut fixture.client().await).await, "");
    }
    fixture.task.abort();
}
