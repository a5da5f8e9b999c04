//! A gateway leaves a member that is cut off from the others.

use std::io::{Read as _, Write as _};
use std::net::TcpStream;

use berth_harness::until;

use crate::{PATIENCE, cluster, keys, listed, put};

#[test]
fn a_gateway_and_its_open_connections_leave_a_member_that_is_cut_off() {
    let hosts = cluster(4);
    let used = until("the member in use", PATIENCE, || {
        keys(&hosts, 3, "GET", "/v2/stats/self", "")
    });
    let used: u8 = used["name"]
        .as_str()
        .unwrap()
        .trim_start_matches("host")
        .parse()
        .unwrap();
    let mut watch = hosts.lan.on(3, || TcpStream::connect("127.0.0.1:2379").unwrap());
    watch.set_read_timeout(Some(PATIENCE)).unwrap();
    watch
        .write_all(b"GET /v2/keys/never?wait=true HTTP/1.1\r\nHost: localhost\r\n\r\n")
        .unwrap();
    for other in (0..3).filter(|other| *other != used) {
        hosts.lan.cut(used, other);
        hosts.lan.cut(other, used);
    }
    put(&hosts, 3, "through", "another");
    watch.read_to_end(&mut Vec::new()).unwrap();
    until("the gateway to be ready", PATIENCE, || {
        listed(&hosts, (used + 1) % 3)[3]["silent"]
            .is_null()
            .then_some(())
    });
}
