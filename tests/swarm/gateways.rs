//! A host that proxies to the store (a gateway) switches to another member when its upstream member is
//! partitioned from the rest.

use std::io::{Read as _, Write as _};
use std::net::TcpStream;

use berth_harness::until;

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
