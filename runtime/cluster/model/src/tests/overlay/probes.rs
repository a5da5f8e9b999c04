//! Host a probes a path to b that fails or shrinks.

use std::time::Duration;

use berth_wire::cluster::HostDocument;
use berth_wire::network::Probe;
use serde_json::json;

use super::tunnel_of;
use crate::keys;
use crate::network::Prober;
use crate::tests::cluster::Cluster;
use crate::tests::host_id;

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
    prober.set_peers(&cluster.state, &host_id("a"), Duration::ZERO);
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

#[test]
fn mtu_rises_soon_after_congestion() {
    for (congested, recovered) in [(10, 30), (60, 140)] {
        let mut prober = started(&Cluster::with_network(&[]));
        probe_until(&mut prober, congested, 100, false);
        assert_eq!(prober.mtu(), 576);
        probe_until(&mut prober, recovered, 1390, false);
        assert_eq!(prober.mtu(), 1390);
    }
}

/// Adds a host that runs an endpoint.
fn join(cluster: &mut Cluster, number: u8) {
    let id = format!("h{number}");
    let host = HostDocument {
        id: id.clone(),
        ..HostDocument::default()
    };
    cluster.put_json(&keys::document_key("hosts", &id), &host);
    cluster.put(&keys::document_key("leases", &id), Some("1"));
    cluster.put_json(&keys::tunnel(number), &tunnel_of(&id));
    let balancer = json!({"tasks": [{"host": id, "is_endpoint": true}]});
    cluster.put_json(&keys::document_key("balancers", &id), &balancer);
}

/// Probes up to `seconds` while all peers but `dead` reply, and returns the number of pings.
fn count_pings(prober: &mut Prober, seconds: u64, dead: u8) -> usize {
    let mut count = 0;
    while let Some(now) = prober.next_tick().filter(|due| *due <= Duration::from_secs(seconds)) {
        for probe in prober.tick(now) {
            count += 1;
            if probe.peer != dead {
                prober.on_reply(probe, now);
            }
        }
    }
    count
}

/// Host a, which has number 1, among this many hosts.
fn started_among(hosts: u8) -> Prober {
    let mut cluster = Cluster::with_network(&[]);
    (5..=hosts).for_each(|number| join(&mut cluster, number));
    started(&cluster)
}

#[test]
fn pings_are_bounded_and_only_a_large_cluster_notices_a_dead_host_later() {
    for (hosts, max_pings, seconds) in [(21, 2_800, 3), (40, 2_800, 4), (100, 1_400, 11)] {
        let mut prober = started_among(hosts);
        assert!(count_pings(&mut prober, 100, 0) <= max_pings && !prober.needs_reply());
        count_pings(&mut prober, 100 + seconds, 9);
        assert_eq!(prober.down(), [9].into(), "{hosts}");
        assert_eq!(prober.needs_reply(), hosts == 21);
    }
}

#[test]
fn alarm_of_its_watcher_makes_all_hosts_notice_a_dead_one_within_seven_seconds() {
    let mut cluster = Cluster::with_network(&[]);
    (5..=100).for_each(|number| join(&mut cluster, number));

    // Host 8 watches host 9, which dies at this step.
    for death in 40..60 {
        let mut probers = [(1, "a"), (8, "h8"), (50, "h50")].map(|(number, id)| {
            let mut prober = Prober::new(1390, 0, [].into());
            prober.set_peers(&cluster.state, &host_id(id), Duration::ZERO);
            (number, prober)
        });

        for step in 0..=death + 2 * 7 {
            let now = Duration::from_millis(500 * step);
            let mut pings = Vec::new();
            for (sender, prober) in &mut probers {
                let delivered = prober.tick(now).into_iter();
                for probe in delivered.filter(|probe| probe.peer != 9 || step < death) {
                    prober.on_reply(probe, now);
                    pings.push((probe.peer, Probe { peer: *sender, ..probe }));
                }
            }
            for (number, prober) in &mut probers {
                let own = pings.iter().filter(|(receiver, _)| receiver == number);
                own.for_each(|(_, ping)| prober.on_ping(*ping, now));
            }
        }

        for (number, prober) in &probers {
            assert_eq!(prober.down(), [9].into(), "host {number}, step {death}");
        }
    }
}

#[test]
fn host_that_gets_no_reply_bounds_its_retries_and_raises_no_alarm() {
    let mut prober = started_among(100);
    count_pings(&mut prober, 100, 0);

    let mut counts = Vec::new();
    while let Some(now) = prober.next_tick().filter(|due| *due <= Duration::from_secs(130)) {
        counts.push(prober.tick(now).len());
    }

    assert!(counts[30..].iter().all(|count| *count <= 25), "{counts:?}");
    assert_eq!(prober.down().len(), 99);
    count_pings(&mut prober, 134, 0);
    assert_eq!(prober.down().len(), 0);
}

#[test]
fn regular_pings_of_a_peer_replace_the_own_ones_until_they_end_or_are_retries() {
    // From second 36 on, host 9 gets no ping or reply. It pings every nine seconds, and from then on at this interval.
    for (case, half_seconds) in [("dead", u64::MAX), ("cut off in one direction", 1)] {
        let mut prober = started_among(100);
        let mut sent = Vec::new();

        for step in 1..=2 * 48 {
            let now = Duration::from_millis(500 * step);
            let is_broken = step > 2 * 36;
            if step % if is_broken { half_seconds } else { 18 } == 0 {
                let (peer, sequence, size) = (9, 0, 64);
                prober.on_ping(Probe { peer, sequence, size }, now);
            }
            for probe in prober.tick(now) {
                sent.extend((probe.peer == 9).then_some(now.as_secs()));
                if probe.peer != 9 || !is_broken {
                    prober.on_reply(probe, now);
                }
            }
        }

        assert_eq!(sent.iter().find(|second| **second > 9), Some(&46), "{case}");
        assert_eq!(prober.down(), [9].into(), "{case}");
    }
}

#[test]
fn host_of_a_large_cluster_soon_notices_that_its_link_has_shrunk() {
    let mut cluster = Cluster::with_network(&[]);
    (5..=100).for_each(|number| join(&mut cluster, number));
    let mut prober = started(&cluster);
    count_pings(&mut prober, 10, 0);

    while let Some(now) = prober.next_tick().filter(|due| *due <= Duration::from_secs(25)) {
        for probe in prober.tick(now).into_iter().filter(|probe| probe.size <= 1200) {
            prober.on_reply(probe, now);
        }
    }
    assert_eq!(prober.mtu(), 1200);
}

#[test]
fn join_changes_what_a_host_of_a_large_cluster_publishes_only_if_the_path_is_broken() {
    let mut cluster = Cluster::with_network(&[]);
    (5..=30).for_each(|number| join(&mut cluster, number));
    let mut prober = started(&cluster);
    let before = prober.listed();
    (31..=32).for_each(|number| join(&mut cluster, number));
    assert_eq!(
        [(); 2].map(|()| prober.set_peers(&cluster.state, &host_id("a"), Duration::ZERO)),
        [true, false]
    );
    count_pings(&mut prober, 9, 32);
    assert!(prober.listed() == before && !prober.reachable().contains(&32));
    count_pings(&mut prober, 11, 32);
    assert_eq!(&before ^ &prober.listed(), [32].into());

    let mut newcomer = Prober::new(1390, 0, [].into());
    newcomer.set_peers(&cluster.state, &host_id("h32"), Duration::ZERO);
    assert_eq!(newcomer.listed().first(), Some(&33));
}

#[test]
fn restart_keeps_a_presumed_peer_listed_but_not_reachable() {
    let mut cluster = Cluster::with_network(&[]);
    (5..=30).for_each(|number| join(&mut cluster, number));
    let listed = started(&cluster).listed();
    join(&mut cluster, 31);
    for (number, host, reachable) in [
        (1, "a", listed.clone()),
        (30, "h30", [1].into()),
        (31, "h31", [30].into()),
    ] {
        let mut tunnel = tunnel_of(host);
        tunnel.reachable = reachable;
        cluster.put_json(&keys::tunnel(number), &tunnel);
    }
    let mut prober = Prober::new(1390, 0, Prober::confirmed_peers(&cluster.state, &host_id("a")));
    prober.keep_listed(&listed);
    prober.set_peers(&cluster.state, &host_id("a"), Duration::ZERO);
    assert_eq!(prober.listed(), listed);
    assert_eq!([30, 31].map(|peer| prober.reachable().contains(&peer)), [true, false]);
}
