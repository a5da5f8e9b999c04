//! A host that proxies to the store (a gateway) switches to another member when its upstream member is
//! partitioned from the rest.

use std::io::{Read as _, Write as _};
use std::net::TcpStream;

use berth_harness::until;
use berth_wire::cluster::HOSTS_KEY;
use nix::sys::resource::{Resource, getrlimit, setrlimit};

use crate::{TIMEOUT, host_list, put_key, start_cluster, store_request};

#[test]
fn gateway_switches_from_a_partitioned_member_and_closes_its_connections() {
    let hosts = start_cluster(4);
    let upstream = until("the member in use", TIMEOUT, || {
        store_request(&hosts, 3, "GET", "/v2/stats/self", "")
    });
    let upstream: u8 = upstream["name"]
        .as_str()
        .unwrap()
        .trim_start_matches("host")
        .parse()
        .unwrap();
    let mut watch = hosts.lan.on_host(3, || TcpStream::connect("127.0.0.1:2379").unwrap());
    watch.set_read_timeout(Some(TIMEOUT)).unwrap();
    watch
        .write_all(b"GET /v2/keys/never?wait=true HTTP/1.1\r\nHost: localhost\r\n\r\n")
        .unwrap();
    for other in (0..3).filter(|other| *other != upstream) {
        hosts.lan.cut_link(upstream, other);
        hosts.lan.cut_link(other, upstream);
    }
    put_key(&hosts, 3, "through", "another");
    watch.read_to_end(&mut Vec::new()).unwrap();
    until("the gateway to be ready", TIMEOUT, || {
        host_list(&hosts, (upstream + 1) % 3)[3]["silent"]
            .is_null()
            .then_some(())
    });
}

#[test]
fn host_requests_pass_while_applications_use_all_connections_to_a_member() {
    let (_, max_files) = getrlimit(Resource::RLIMIT_NOFILE).unwrap();
    setrlimit(Resource::RLIMIT_NOFILE, max_files, max_files).unwrap();
    let hosts = start_cluster(4);
    put_key(&hosts, 3, "key", "value");
    let config = std::fs::read(hosts.path(3, "data/cluster/host.json")).unwrap();
    let config: serde_json::Value = serde_json::from_slice(&config).unwrap();
    let open_watch = |headers: &str| {
        let mut watch = TcpStream::connect("127.0.0.1:2379").ok()?;
        watch.set_read_timeout(Some(TIMEOUT)).unwrap();
        let request = format!("GET /v2/keys/never?wait=true HTTP/1.1\r\nHost: localhost\r\n{headers}\r\n");
        watch.write_all(request.as_bytes()).ok()?;
        let mut status = [0; 12];
        watch.read_exact(&mut status).ok()?;
        status.ends_with(b"200").then_some(watch)
    };
    hosts.lan.on_host(3, || {
        let watches: Vec<TcpStream> = (0..4_200).map_while(|_| open_watch("")).collect();
        assert!((4_000..=4_096).contains(&watches.len()), "{}", watches.len());
        assert!(open_watch(&format!("{HOSTS_KEY}: {}\r\n", config["key"].as_str().unwrap())).is_some());
    });
}
