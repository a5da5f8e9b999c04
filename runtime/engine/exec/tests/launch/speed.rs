//! How long a start takes, and where the time goes: `launch --measure`.

use std::time::{Duration, Instant};

use berth_exec::netlink;
use berth_plan::{HostStep, Plan};

use crate::fixture::LaunchFixture;

const ROUNDS: u8 = 50;

pub(crate) fn benchmark_start_latency() {
    let world = LaunchFixture::new();
    world.set_up();
    let (started, ended): (Vec<_>, Vec<_>) = crate::exec_processes::measure_exec_latency(&world, ROUNDS)
        .into_iter()
        .unzip();
    println!("exec: start {:?}, end {:?}", median(&started), median(&ended));
    world.tear_down();
    for network in [false, true] {
        let world = LaunchFixture::new();
        world.set_up();
        let mut connect = vec![];
        let (mut root, mut start, mut end, mut clean) = (vec![], vec![], vec![], vec![]);
        for round in 0..ROUNDS {
            let mut plan = world.plan(&format!("speed{round}"), &["true"]);
            if network {
                world.add_bridge_endpoint(&mut plan, round + 2, None);
            }
            let start_time = Instant::now();
            let mounted = world.mount_rootfs(&plan.id);
            root.push(start_time.elapsed());
            if network {
                connect.push(time_network(&plan));
            }
            let start_time = Instant::now();
            world
                .with_launcher(|launcher| launcher.start(&plan, mounted, None))
                .unwrap();
            start.push(start_time.elapsed());
            let start_time = Instant::now();
            world.wait_for_exit(&plan.id);
            end.push(start_time.elapsed());
            let start_time = Instant::now();
            world.with_launcher(|launcher| {
                launcher.cleanup(&plan).unwrap();
                launcher.forget_container(&plan.id).unwrap();
            });
            clean.push(start_time.elapsed());
        }
        println!("network: {network}, medians of {ROUNDS}");
        if !network {
            connect.push(Duration::ZERO);
        }
        for (what, times) in [
            ("root", root),
            ("network", connect),
            ("start", start),
            ("exit", end),
            ("cleanup", clean),
        ] {
            println!(
                "  {what:8} {:?} (least {:?})",
                median(&times),
                times.iter().min().unwrap()
            );
        }
        world.tear_down();
    }
}

/// Measures network setup on its own, using a copy of the launch plan's bridge endpoint.
fn time_network(plan: &Plan) -> Duration {
    let endpoint = plan.host.iter().find_map(|step| {
        if let HostStep::Network { endpoint } = step {
            Some(endpoint)
        } else {
            None
        }
    });
    let endpoint = endpoint.unwrap();
    let endpoint = netlink::Endpoint {
        bridge: endpoint.bridge.clone(),
        host_interface: format!("{}x", endpoint.host_interface),
        address: endpoint.address,
        prefix_len: endpoint.prefix_len,
        gateway: endpoint.gateway,
        mac: endpoint.mac,
        interface: "eth0".to_owned(),
        routed: true,
        isolated: false,
        ipv6: None,
        link_local: Vec::new(),
        cluster_route: None,
    };
    let start_time = Instant::now();
    let namespace = netlink::create_bridged_namespace(&endpoint).unwrap();
    let time = start_time.elapsed();
    drop(namespace);
    time
}

fn median(times: &[Duration]) -> Duration {
    let mut sorted = times.to_vec();
    sorted.sort_unstable();
    sorted[sorted.len() / 2]
}
