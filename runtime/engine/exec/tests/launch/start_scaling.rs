//! Tests the mechanisms that keep start time independent of the container count: parallel network setup, and
//! forking without other containers' descriptors.

use std::fs;
use std::net::Ipv4Addr;

use berth_exec::LaunchError;
use berth_plan::{HostStep, StageStep};

use crate::fixture::{LaunchFixture, list_host_resources, wait_for};

/// The container's network interface must exist even if the command uses it immediately.
pub(crate) fn container_setup_waits_for_network_interface(world: &LaunchFixture) {
    for last in 2..12 {
        let command = ["cat", "/proc/sys/net/ipv4/conf/eth0/arp_ignore"];
        let mut plan = world.plan(&format!("gated{last}"), &command);
        world.add_bridge_endpoint(&mut plan, last, None);
        for step in &mut plan.stage {
            if let StageStep::Sysctl { name, value } = step {
                (*name, *value) = ("net/ipv4/conf/eth0/arp_ignore".to_owned(), "1".to_owned());
            }
        }
        assert_eq!(world.run_plan(&plan).1, "1\n");
    }
}

/// The command must not run if the last network setup step (adding the default route) fails after the start
/// request was sent to the keeper.
pub(crate) fn no_command_runs_without_its_network(world: &LaunchFixture) {
    world.run("before", &["true"]);
    let before = list_host_resources();
    let mut plan = world.plan("astray", &["echo", "ran"]);
    world.add_bridge_endpoint(&mut plan, 2, None);
    plan.stage.retain(|step| !matches!(step, StageStep::Sysctl { .. }));
    for step in &mut plan.host {
        if let HostStep::Network { endpoint } = step {
            endpoint.gateway = Ipv4Addr::new(203, 0, 113, 1);
        }
    }
    let error = world.start(&plan).unwrap_err();
    let LaunchError::Host { source, .. } = &error else {
        panic!("{error:?}");
    };
    assert!(source.to_string().starts_with("changing the default route"), "{source}");
    assert_eq!(world.log("astray"), "");
    wait_for("mounts, cgroups and interfaces to be gone", || {
        list_host_resources() == before
    });
}

/// Reads `FDSize` from `/proc/PID/status` to see how many descriptors the fork copied, since a descriptor
/// table never shrinks.
pub(crate) fn fork_does_not_copy_other_containers_fds(world: &LaunchFixture) {
    let plans: Vec<_> = (0..20)
        .map(|number| world.plan(&format!("other{number}"), &["sleep", "100"]))
        .collect();
    for plan in &plans {
        let pid = world.start(plan).unwrap().pid;
        let status = fs::read_to_string(format!("/proc/{pid}/status")).unwrap();
        assert!(status.contains("FDSize:\t64\n"), "{status}");
    }
    for plan in &plans {
        world.with_launcher(|launcher| launcher.signal(&plan.id, 9)).unwrap();
        assert_eq!(world.wait_for_exit(&plan.id).code, 137);
        world.clean_up_container(plan);
    }
}
