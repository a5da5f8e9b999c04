//! Tests Patroni's `etcd3` backend, which uses the JSON gateway at `/v3/`. The leader key is attached to a
//! lease, and the replica watches for its deletion.

use std::fs;
use std::os::unix::fs::PermissionsExt;
use std::time::{Duration, Instant};

use berth_harness::until;

use crate::etcdctl3::{Etcdctl, etcdctl_3_4_path, wait_for_output};
use crate::network::run_in_new_netns;
use crate::patroni::{
    FAILOVER_MARGIN, LEADER_KEY_TTL_SECS, LOOP_WAIT_SECS, assert_patronictl_roles, expect_promotion_and_rejoin,
    postgresql_bin_dir, start_leader_and_replica,
};
use crate::programs::SHORT_TIMEOUT;
use crate::server::Server;

const LEADER_KEY: &str = "/service/demo/leader";

#[test]
fn patroni_with_etcd3_fails_over_when_the_leader_dies() {
    let (programs, etcdctl) = (postgresql_bin_dir(), etcdctl_3_4_path());
    run_in_new_netns(|| {
        let server = Server::start();
        let etcdctl = Etcdctl::new(&etcdctl, &server.url(), server.dir());
        // PostgreSQL's unprivileged user must be able to traverse this directory.
        fs::set_permissions(server.dir(), fs::Permissions::from_mode(0o755)).unwrap();
        let (mut first, mut second) = start_leader_and_replica(&server, &programs, "etcd3");
        until("both members' keys", SHORT_TIMEOUT, || {
            let listed = etcdctl.run_ok("get /service/demo/members/ --prefix --keys-only");
            (listed == "/service/demo/members/pg0\n\n/service/demo/members/pg1").then_some(())
        });
        assert_eq!(server.request("GET", "/v2/keys/service", "").status, 404);

        let lock = &etcdctl.json(&format!("get {LEADER_KEY}"))["kvs"][0];
        let lease = format!("lease timetolive {:x}", lock["lease"].as_u64().unwrap());
        let left = || etcdctl.json(&lease)["ttl"].as_u64().unwrap();
        let mut before = left();
        until(
            "a renewal of the leader's lease",
            Duration::from_secs(LEADER_KEY_TTL_SECS),
            || (std::mem::replace(&mut before, left()) < before).then_some(()),
        );
        let watch = etcdctl.start("watch", &format!("watch {LEADER_KEY} --rev {}", lock["mod_revision"]));
        let (killed, left) = (Instant::now(), left());
        first.process.kill();
        let limit = Duration::from_secs(LEADER_KEY_TTL_SECS + LOOP_WAIT_SECS) + FAILOVER_MARGIN;
        until("the leader key to expire", limit, || {
            watch.output().contains("DELETE").then_some(())
        });
        let took = killed.elapsed();
        assert!(
            took.as_secs() >= left,
            "the key expired after {took:?} though it had {left} s left"
        );
        wait_for_output(
            &watch,
            &format!("PUT\n{LEADER_KEY}\npg0\nDELETE\n{LEADER_KEY}\n\nPUT\n{LEADER_KEY}\npg1\n"),
        );

        expect_promotion_and_rejoin(&programs, &mut first, &mut second);
        assert_patronictl_roles(&server, &first, &second);
    });
}
