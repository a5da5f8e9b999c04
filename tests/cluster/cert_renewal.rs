//! Automatic certificate renewal, tested by advancing the clock by months and years.

use std::fs::{self, File, Permissions};
use std::os::unix::fs::{FileExt as _, PermissionsExt as _};
use std::process::Command;

use berth_harness::{Berth, Hosts, Scratch, is_full_run, need_root, run, until};

use crate::{TIMEOUT, berth, cluster_docker_cli, expect_key, expect_voters, host_list, put_key};

/// A fake wall clock shared by all hosts.
pub(crate) struct FakeClock {
    offset: File,
    scratch: Scratch,
}

impl FakeClock {
    pub(crate) fn new() -> Self {
        let scratch = Scratch::new();
        let offset = File::create_new(scratch.join("offset")).unwrap();
        let clock = Self { offset, scratch };
        clock.go_to_day(0);
        clock
    }

    pub(crate) fn go_to_day(&self, day: i64) {
        self.offset.write_all_at(&(day * 86_400).to_ne_bytes(), 0).unwrap();
    }

    /// A wrapper around the berth binary that uses this clock through `LD_PRELOAD`.
    pub(crate) fn wrap_berth_binary(&self) -> Berth {
        let dir = self.scratch.path().display();
        let mut compiler = Command::new("cc");
        compiler
            .args(["-shared", "-fPIC", "-o", &format!("{dir}/clock.so")])
            .arg(format!("-DOFFSET=\"{dir}/offset\""))
            .arg(concat!(env!("CARGO_MANIFEST_DIR"), "/tests/docker_api/shifted_clock.c"));
        run(&mut compiler, TIMEOUT).ok();
        let (path, real) = (self.scratch.join("berth"), berth());
        let script = format!(
            "#!/bin/sh\nLD_PRELOAD={dir}/clock.so exec {} \"$@\"\n",
            real.program().display()
        );
        fs::write(&path, script).unwrap();
        fs::set_permissions(&path, Permissions::from_mode(0o755)).unwrap();
        Berth::new(path)
    }
}

fn read_cluster_file(hosts: &Hosts, host_index: u8, name: &str) -> String {
    fs::read_to_string(hosts.path(host_index, &format!("data/cluster/{name}"))).unwrap()
}

/// Starts a cluster of three store members plus `host3`, which only proxies to the store (a gateway). A fifth
/// host, if any, stays standalone.
fn start_cluster_with_clock(clock: &FakeClock, count: u8) -> Hosts {
    need_root();
    let hosts = Hosts::start(&clock.wrap_berth_binary(), count);
    (1..4).for_each(|host_index| join_cluster(&hosts, host_index, 0));
    expect_voters(&hosts, 3);
    hosts
}

fn join_cluster(hosts: &Hosts, host_index: u8, via: u8) {
    let line = hosts.join_command(via).ok().to_owned();
    hosts
        .run_berth(host_index, &line.split_whitespace().skip(1).collect::<Vec<_>>())
        .ok();
}

/// Checks that each of the four hosts can write to the store, holds its lease, and is reachable from the next host.
fn expect_healthy(hosts: &Hosts, label: &str) {
    for host_index in 0..4 {
        let next = (host_index + 1) % 4;
        put_key(hosts, host_index, &format!("from{host_index}"), label);
        expect_key(hosts, next, &format!("from{host_index}"), label);
        let name = format!("{label}{host_index}");
        hosts.docker(host_index)[0].ok(&["create", "--name", &name, "app", "true"]);
        until(&format!("{name} from host {next}"), TIMEOUT, || {
            (cluster_docker_cli(hosts, next).run(&["logs", &name]).code == 0).then_some(())
        });
    }
    until("all leases", TIMEOUT, || {
        host_list(hosts, 0)
            .iter()
            .all(|row| row["silent"].is_null())
            .then_some(())
    });
}

/// Keeps the `offline` hosts down while the clock advances through `days`; the others renew their
/// certificates at each step.
fn advance_with_hosts_offline(hosts: &mut Hosts, clock: &FakeClock, offline: &[u8], days: &[i64]) {
    offline.iter().for_each(|host_index| hosts.process(*host_index).kill());
    let online: Vec<u8> = (0..4).filter(|host_index| !offline.contains(host_index)).collect();
    for day in days {
        let before: Vec<String> = online
            .iter()
            .map(|host_index| read_cluster_file(hosts, *host_index, "host.pem"))
            .collect();
        clock.go_to_day(*day);
        for (host_index, before) in online.iter().zip(before) {
            until(
                &format!("a new certificate of host {host_index} on day {day}"),
                TIMEOUT,
                || (read_cluster_file(hosts, *host_index, "host.pem") != before).then_some(()),
            );
        }
    }
    offline
        .iter()
        .for_each(|host_index| hosts.start_host(*host_index, &format!("host{host_index}")));
}

/// Waits until all four hosts have the same CA certificate, different from `old`.
fn expect_new_ca_cert(hosts: &Hosts, old: &str) -> String {
    until("the same new CA certificate on all hosts", TIMEOUT, || {
        let new = read_cluster_file(hosts, 0, "ca.pem");
        let has_new_cert = |host_index| {
            read_cluster_file(hosts, host_index, "ca.pem") == new
                && read_cluster_file(hosts, host_index, "host.pem").ends_with(&new)
        };
        (new != old && (0..4).all(has_new_cert)).then_some(new)
    })
}

/// A host certificate is valid for 30 days.
#[test]
fn hosts_offline_for_sixty_days_recover_automatically() {
    let clock = FakeClock::new();
    let mut hosts = start_cluster_with_clock(&clock, 4);
    if is_full_run() {
        advance_with_hosts_offline(&mut hosts, &clock, &[2, 3], &[21, 42, 63]);
        expect_healthy(&hosts, "two");
    }
    advance_with_hosts_offline(&mut hosts, &clock, &[0, 1, 2, 3], &[123]);
    expect_healthy(&hosts, "all");
}

/// The CA certificate is valid for ten years.
#[test]
fn ca_certificate_is_renewed_even_while_hosts_are_offline() {
    let clock = FakeClock::new();
    let mut hosts = start_cluster_with_clock(&clock, 5);
    let mut ca_cert = read_cluster_file(&hosts, 0, "ca.pem");
    if is_full_run() {
        advance_with_hosts_offline(&mut hosts, &clock, &[], &[6 * 365]);
        ca_cert = expect_new_ca_cert(&hosts, &ca_cert);
        expect_healthy(&hosts, "early");
    }
    advance_with_hosts_offline(&mut hosts, &clock, &[2, 3], &[17 * 365]);
    expect_new_ca_cert(&hosts, &ca_cert);
    expect_healthy(&hosts, "late");
    // Join with a token printed by the non-member host3: the token must identify that host's CA certificate
    // and list the store members.
    join_cluster(&hosts, 4, 3);
}
