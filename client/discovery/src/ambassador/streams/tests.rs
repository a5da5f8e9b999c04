//! Connections through an ambassador, on loopback.

use std::net::SocketAddr;
use std::time::Duration;

use berth_relay::RelayPlaces;
use serde_json::json;
use tokio::io::{AsyncReadExt as _, AsyncWriteExt as _};
use tokio::net::TcpSocket;
use tokio::task::JoinHandle;
use tokio::time::timeout;

use super::*;
use crate::ambassador::balance::{PortRule, Target};
use crate::ambassador::route::Bounds;
use crate::services::SharedServices;

/// Nothing here takes so long on a machine that works.
const PATIENCE: Duration = Duration::from_secs(30);

struct World {
    services: SharedServices,
    at: SocketAddr,
    stop: watch::Sender<bool>,
    task: JoinHandle<()>,
}

impl World {
    async fn new(patience: Duration) -> Self {
        let services = SharedServices::new("/services");
        let target = Target {
            service: "db".to_owned(),
            port: PortRule::Exactly(1),
            protocol: "tcp",
        };
        let bounds = Bounds {
            patience,
            drain: PATIENCE,
        };
        let route = Route::new(
            services.clone(),
            target,
            String::new(),
            bounds,
            RelayPlaces::of_process().tcp,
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
        self.services.replace(Some(&directory));
    }

    async fn client(&self) -> TcpStream {
        TcpStream::connect(self.at).await.expect("connected")
    }
}

async fn instance() -> (TcpListener, SocketAddr) {
    let listener = TcpListener::bind("127.0.0.1:0").await.expect("bound");
    let at = listener.local_addr().expect("an address");
    (listener, at)
}

/// An address that nobody listens on, as long as the socket is there.
fn nobody() -> (TcpSocket, SocketAddr) {
    let socket = TcpSocket::new_v4().expect("a socket");
    socket
        .bind("127.0.0.1:0".parse().expect("an address"))
        .expect("bound");
    let at = socket.local_addr().expect("an address");
    (socket, at)
}

async fn text(stream: &mut TcpStream) -> String {
    let mut text = String::new();
    let read = timeout(PATIENCE, stream.read_to_string(&mut text)).await;
    read.expect("in time").expect("read");
    text
}

#[tokio::test]
async fn half_closed_connections_go_on_and_the_end_waits_for_them() {
    let world = World::new(PATIENCE).await;
    let (listener, at) = instance().await;
    world.register(&[at]);
    let mut client = world.client().await;
    let question = "question".repeat(100_000);
    let (mut service, _) = listener.accept().await.expect("accepted");
    let ask = async {
        client.write_all(question.as_bytes()).await.expect("written");
        client.shutdown().await.expect("closed");
    };
    let (asked, ()) = tokio::join!(text(&mut service), ask);
    assert!(asked == question, "{} bytes", asked.len());
    world.stop.send_replace(true);
    service.write_all(b"answer").await.expect("still open");
    drop(service);
    assert_eq!(text(&mut client).await, "answer");
    timeout(PATIENCE, world.task)
        .await
        .expect("in time")
        .expect("ended");
}

#[tokio::test]
async fn a_client_gets_the_instance_that_takes_it() {
    let world = World::new(PATIENCE).await;
    let (_socket, refuses) = nobody();
    let ((silent, hangs_up), (listener, talks)) = (instance().await, instance().await);
    world.register(&[refuses, hangs_up]);
    let mut client = world.client().await;
    let accepted = timeout(PATIENCE, silent.accept()).await.expect("in time");
    world.register(&[refuses, hangs_up, talks]);
    drop(accepted);
    let accepted = timeout(PATIENCE, listener.accept()).await.expect("in time");
    let (mut service, _) = accepted.expect("accepted");
    service.write_all(b"welcome").await.expect("written");
    drop(service);
    assert_eq!(text(&mut client).await, "welcome");
    world.task.abort();
}

#[tokio::test]
async fn a_client_is_sent_away_when_nobody_comes() {
    let world = World::new(Duration::from_millis(50)).await;
    let (_socket, at) = nobody();
    for instances in [&[][..], &[at]] {
        world.register(instances);
        assert_eq!(text(&mut world.client().await).await, "");
    }
    world.task.abort();
}
