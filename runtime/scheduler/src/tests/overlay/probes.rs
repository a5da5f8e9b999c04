//! Host a probes a path to b that fails or shrinks.

use std::time::Duration;

use serde_json::json;

use crate::keys;
use crate::network::Prober;
use crate::tests::cluster::Cluster;

/// Probes up to `seconds`. The path to b drops packets above `limit`, and every seventh packet if `is_lossy`.
fn probe_until(prober: &mut Prober, seconds: u64, limit: u32, is_lossy: bool) {
    while let Some(now) = prober.next_tick().filter(|due| *due <= Duration::from_secs(seconds)) {
        let probes = prober.tick(now);
        assert!(probes.iter().all(|probe| probe.size <= prober.device_mtu()));
        for probe in probes {
            if probe.peer != 2 || probe.size <= limit && !(is_lossy && probe.sequence % 7 == 0) {
                prober.on_reply(probe, now);
            }
        }
    }
}

fn started(cluster: &Cluster) -> Prober {
    let mut prober = Prober::new(1390, 0, [].into());
    prober.set_peers(&cluster.state, "a", Duration::ZERO);
    probe_until(&mut prober, 0, 1390, false);
    prober
}

#[test]
fn silent_peer_is_down_soon_and_delisted_only_while_it_has_a_lease() {
    for has_lease in [true, false] {
        let mut cluster = Cluster::with_network(&[]);
        cluster.put_json(
            &keys::document_key("balancers", "web"),
            &json!({"tasks": [{"host": "b", "is_endpoint": true}]}),
        );
        cluster.put(&keys::document_key("leases", "b"), has_lease.then_some("1"));
        let mut prober = started(&cluster);
        for (seconds, limit, is_down, is_listed) in [
            (2, 0, false, true),
            (3, 0, true, true),
            (10, 0, true, true),
            (11, 0, true, !has_lease),
            (12, 1390, false, true),
        ] {
            probe_until(&mut prober, seconds, limit, false);
            let found = (
                prober.down().contains(&2),
                prober.reachable().contains(&2),
                prober.mtu(),
            );
            assert_eq!(found, (is_down, is_listed, 1390), "at {seconds} s");
        }
    }
}

#[test]
fn every_smaller_mtu_is_found_within_ten_seconds() {
    let cluster = Cluster::with_network(&[]);
    for limit in 570..=1390 {
        let mut prober = started(&cluster);
        probe_until(&mut prober, 9, limit, false);
        assert_eq!(prober.mtu(), limit.max(576));
    }
}

#[test]
fn mtu_rises_again_after_ten_minutes_despite_lost_packets() {
    let mut prober = started(&Cluster::with_network(&[]));
    for (seconds, limit, mtu) in [
        (100, 1390, 1390),
        (800, 1170, 1170),
        (1200, 1300, 1170),
        (1400, 1300, 1300),
        (2000, 1500, 1390),
    ] {
        probe_until(&mut prober, seconds, limit, true);
        assert_eq!((prober.mtu(), prober.device_mtu()), (mtu, mtu), "at {seconds} s");
    }
}
