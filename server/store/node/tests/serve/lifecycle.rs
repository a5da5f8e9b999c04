//! Startup, shutdown and restart.

use crate::client::{Server, TIMEOUT, config, runtime, wait_until};
use berth_node::{DiskError, Node, NodeError};

#[test]
fn acknowledged_writes_survive_restart() {
    let server = Server::start_with_config(|config| config.snapshot_count = 50);
    let mut client = server.client();
    for number in 0..120 {
        client.request("PUT", &format!("/v2/keys/k{number}"), &format!("value={number}"));
    }
    client.request("PUT", "/v2/keys/leased", "value=x&ttl=300");
    let index = client
        .request("GET", "/v2/keys/", "")
        .header("X-Etcd-Index")
        .unwrap()
        .to_owned();
    let cluster = client
        .request("GET", "/v2/keys/", "")
        .header("X-Etcd-Cluster-Id")
        .unwrap()
        .to_owned();
    drop(client);
    let dir = server.stop();
    let mut config = config(dir.path());
    config.snapshot_count = 50;
    let server = Server::start_in(dir, config).unwrap();
    let response = server.request("GET", "/v2/keys/k119", "");
    assert_eq!(response.json()["node"]["value"], "119");
    assert_eq!(response.header("X-Etcd-Index"), Some(index.as_str()));
    assert_eq!(response.header("X-Etcd-Cluster-Id"), Some(cluster.as_str()));
    let ttl = server.request("GET", "/v2/keys/leased", "").json()["node"]["ttl"]
        .as_i64()
        .unwrap();
    assert!((290..=300).contains(&ttl), "{ttl}");
    let past = server
        .request("GET", "/v2/keys/?wait=true&recursive=true&waitIndex=100", "")
        .json();
    assert_eq!(past["node"]["modifiedIndex"], 100);
    assert_eq!(server.request("PUT", "/v2/keys/new", "value=1").status, 201);
    server.stop();
}

#[test]
fn startup_errors_identify_locked_directory_and_busy_port() {
    let server = Server::start();
    let runtime = runtime();
    let second = runtime.block_on(Node::start(config(server.dir.path())));
    match second {
        Err(NodeError::Disk(DiskError::InUse { path, .. })) => assert_eq!(path, server.dir.path()),
        other => panic!("{other:?}"),
    }
    let other = tempfile::tempdir().unwrap();
    let mut config = config(other.path());
    config.client_listen = vec![server.address()];
    let error = runtime.block_on(Node::start(config)).unwrap_err();
    let expected = format!(
        "--listen-client {}: in use by process {} (",
        server.address(),
        std::process::id()
    );
    assert!(error.to_string().starts_with(&expected), "{error}");
    assert_eq!(
        other.path().read_dir().unwrap().count(),
        0,
        "nothing is created before the ports are bound"
    );
}

#[test]
fn shutdown_does_not_wait_for_watchers() {
    let mut server = Server::start();
    let mut poll = server.client();
    poll.send(b"GET /v2/keys/w?wait=true HTTP/1.1\r\nHost: t\r\n\r\n");
    poll.read_headers();
    let mut idle = server.client();
    idle.request("GET", "/v2/keys", "");
    let address = server.address();
    let shutdown = server.start_shutdown();
    assert!(poll.read_event().is_none(), "the watch ends without an event");
    assert!(poll.is_closed_within(TIMEOUT) && idle.is_closed_within(TIMEOUT));
    wait_until("shutdown", || shutdown.is_finished().then_some(()));
    assert!(std::net::TcpStream::connect(address).is_err());
}

#[test]
fn serves_multiple_addresses_and_peer_port_rejects_clients() {
    let server = Server::start_with_config(|config| {
        config.client_listen = ["127.0.0.1:0", "[::1]:0"].map(|text| text.parse().unwrap()).to_vec();
        config.peer_listen = vec!["127.0.0.1:0".parse().unwrap()];
    });
    for address in server.node().client_addrs() {
        assert_eq!(
            crate::client::Client::connect(*address)
                .request("GET", "/v2/keys", "")
                .status,
            200
        );
    }
    let peer = server.node().peer_addr().unwrap();
    let response = crate::client::Client::connect(peer).request("GET", "/v2/keys", "");
    assert_eq!(response.status, 501);
    assert!(response.body.contains("protocol of the members"), "{response:?}");
}

#[test]
fn damaged_last_write_is_reported_after_a_clean_stop() {
    let server = Server::start();
    assert_eq!(server.request("PUT", "/v2/keys/k", "value=acknowledged").status, 201);
    let dir = server.stop();

    let settings = config(dir.path());
    let segment = settings.data_dir.join("log/0000000000000001.wal");
    let mut bytes = std::fs::read(&segment).unwrap();
    let offset = bytes.windows(12).position(|window| window == b"acknowledged").unwrap();
    bytes[offset] ^= 1;
    std::fs::write(&segment, bytes).unwrap();

    let error = Server::start_in(dir, settings).err().expect("the start fails");
    assert!(format!("{error:?}").contains("was synced"), "{error:?}");
}
