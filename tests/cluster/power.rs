//! The two halves of a power cut: no process survives it, and the kernel forgets its network state.

use std::fs;

use berth_harness::{Hosts, unmount_below, until};
use nix::sys::signal::Signal;

use crate::processes::kill_process;
use crate::{TIMEOUT, run_shell_on_host};

pub(crate) const DELETE_POLICY_RULES: &str =
    "ip rule | cut -d: -f1 | grep -vxE '0|3276[67]' | sed 's/^/rule del pref /' | ip -batch -";

/// Kills a host's `berth` and everything in its cgroup. The keeper goes first, so that it records no exit.
pub(crate) fn kill_host(hosts: &mut Hosts, index: u8) {
    hosts.process(index).kill();
    hosts.kill_tunnel(index);
    for part in ["keeper", ""] {
        let cgroup = format!("/{}/{part}", hosts.cgroup(index));
        let member = |entry: fs::DirEntry| -> Option<i32> {
            let pid = entry.file_name().to_str()?.parse().ok()?;
            let read = |name: &str| fs::read_to_string(entry.path().join(name)).ok();
            // A zombie has no command line.
            (read("cgroup")?.contains(&cgroup) && !read("cmdline")?.is_empty()).then_some(pid)
        };
        until("the host's processes to exit", TIMEOUT, || {
            let pids: Vec<i32> = fs::read_dir("/proc").unwrap().flatten().filter_map(member).collect();
            pids.iter().copied().for_each(kill_process);
            pids.is_empty().then_some(())
        });
    }
}

/// Kills a host of [`Hosts::start_on`], whose disk loses whatever was not synced.
pub(crate) fn cut_power(hosts: &mut Hosts, host: u8) {
    // The daemon must not live to see its disk fail.
    hosts.process(host).signal(Signal::SIGSTOP);
    hosts.disk(host).cut_power();
    let cgroups = format!("/sys/fs/cgroup/{0} /sys/fs/cgroup/*/{0}", hosts.cgroup(host));
    // With cgroup v1, a frozen process does not die.
    let thaw = format!("for file in $(find {cgroups} -name freezer.state); do echo THAWED > $file || true; done");
    run_shell_on_host(hosts, host, &thaw);
    kill_host(hosts, host);
    run_shell_on_host(
        hosts,
        host,
        &format!("while find {cgroups} -type d -print -delete | grep .; do :; done"),
    );
    unmount_below(&hosts.path(host, "run"));
    fs::remove_dir_all(hosts.path(host, "run")).unwrap();
    hosts.disk(host).restore_power();
}

/// Starts a killed host without its former interfaces, routing rules and firewall.
pub(crate) fn boot(hosts: &mut Hosts, index: u8) {
    let script = format!(
        "for link in $(ip -br link | grep -oE '^[^ @]+' | grep -vxE 'lo|eth0'); do ip link del $link || true; done
        nft flush ruleset; ip route flush type unreachable || true; {DELETE_POLICY_RULES}"
    );
    run_shell_on_host(hosts, index, &script);
    hosts.start_host(index, &format!("host{index}"));
}
