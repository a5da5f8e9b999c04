//! Months and years pass: certificates end, and hosts get new ones by themselves.

use std::fs::{self, File, Permissions};
use std::os::unix::fs::{FileExt as _, PermissionsExt as _};
use std::process::Command;

use berth_harness::{Berth, Hosts, Scratch, full, need_root, run, until};

use crate::{PATIENCE, berth, door, expect_key, expect_voters, listed, put};

/// The wall clock of all hosts.
struct Calendar {
    offset: File,
    scratch: Scratch,
}

impl Calendar {
    fn new() -> Self {
        let scratch = Scratch::new();
        let offset = File::create_new(scratch.join("offset")).unwrap();
        let calendar = Self { offset, scratch };
        calendar.go_to_day(0);
        calendar
    }

    fn go_to_day(&self, day: i64) {
        self.offset
            .write_all_at(&(day * 86_400).to_ne_bytes(), 0)
            .unwrap();
    }

    /// The binary with this clock.
    fn berth(&self) -> Berth {
        let place = self.scratch.path().display();
        let mut compiler = Command::new("cc");
        compiler
            .args(["-shared", "-fPIC", "-o", &format!("{place}/clock.so")])
            .arg(format!("-DOFFSET=\"{place}/offset\""))
            .arg(concat!(
                env!("CARGO_MANIFEST_DIR"),
                "/tests/docker_api/shifted_clock.c"
            ));
        run(&mut compiler, PATIENCE).ok();
        let (path, real) = (self.scratch.join("berth"), berth());
        let script = format!(
            "#!/bin/sh\nLD_PRELOAD={place}/clock.so exec {} \"$@\"\n",
            real.program().display()
        );
        fs::write(&path, script).unwrap();
        fs::set_permissions(&path, Permissions::from_mode(0o755)).unwrap();
        Berth::new(path)
    }
}

fn file(hosts: &Hosts, at: u8, name: &str) -> String {
    fs::read_to_string(hosts.path(at, &format!("data/cluster/{name}"))).unwrap()
}

/// Three members and the gateway `host3`; a fifth host stays alone.
fn cluster(calendar: &Calendar, count: u8) -> Hosts {
    need_root();
    let hosts = Hosts::start(&calendar.berth(), count);
    (1..4).for_each(|at| join(&hosts, at, 0));
    expect_voters(&hosts, 3);
    hosts
}

fn join(hosts: &Hosts, at: u8, asked: u8) {
    let line = hosts.berth(asked, &["up"]).ok().to_owned();
    hosts
        .berth(at, &line.split_whitespace().skip(1).collect::<Vec<_>>())
        .ok();
}

/// Each of the four writes to the store, has its lease, and is reached by the next one.
fn expect_whole(hosts: &Hosts, word: &str) {
    for at in 0..4 {
        let next = (at + 1) % 4;
        put(hosts, at, &format!("from{at}"), word);
        expect_key(hosts, next, &format!("from{at}"), word);
        let name = format!("{word}{at}");
        hosts.docker(at)[0].ok(&["create", "--name", &name, "app", "true"]);
        until(&format!("{name} from host {next}"), PATIENCE, || {
            (door(hosts, next).run(&["logs", &name]).code == 0).then_some(())
        });
    }
    until("all leases", PATIENCE, || {
        listed(hosts, 0)
            .iter()
            .all(|row| row["silent"].is_null())
            .then_some(())
    });
}

/// Some hosts are off from today until that day; the others see the days in between.
fn away(hosts: &mut Hosts, calendar: &Calendar, off: &[u8], days: &[i64]) {
    off.iter().for_each(|at| hosts.process(*at).kill());
    let on: Vec<u8> = (0..4).filter(|at| !off.contains(at)).collect();
    for day in days {
        let before: Vec<String> = on.iter().map(|at| file(hosts, *at, "host.pem")).collect();
        calendar.go_to_day(*day);
        for (at, before) in on.iter().zip(before) {
            until(
                &format!("a new certificate of host {at} on day {day}"),
                PATIENCE,
                || (file(hosts, *at, "host.pem") != before).then_some(()),
            );
        }
    }
    off.iter().for_each(|at| hosts.begin(*at, &format!("host{at}")));
}

/// Waits until all four have one certificate of the authority, which is not this one.
fn expect_new_authority(hosts: &Hosts, old: &str) -> String {
    until("one new certificate of the authority", PATIENCE, || {
        let new = file(hosts, 0, "ca.pem");
        let has_it = |at| file(hosts, at, "ca.pem") == new && file(hosts, at, "host.pem").ends_with(&new);
        (new != old && (0..4).all(has_it)).then_some(new)
    })
}

/// A certificate holds for 30 days.
#[test]
fn hosts_that_were_away_for_sixty_days_come_back_by_themselves() {
    let calendar = Calendar::new();
    let mut hosts = cluster(&calendar, 4);
    if full() {
        away(&mut hosts, &calendar, &[2, 3], &[21, 42, 63]);
        expect_whole(&hosts, "two");
    }
    away(&mut hosts, &calendar, &[0, 1, 2, 3], &[123]);
    expect_whole(&hosts, "all");
}

/// The authority's certificate holds for ten years.
#[test]
fn the_authority_is_renewed_also_while_hosts_are_away() {
    let calendar = Calendar::new();
    let mut hosts = cluster(&calendar, 5);
    let mut authority = file(&hosts, 0, "ca.pem");
    if full() {
        away(&mut hosts, &calendar, &[], &[6 * 365]);
        authority = expect_new_authority(&hosts, &authority);
        expect_whole(&hosts, "early");
    }
    away(&mut hosts, &calendar, &[2, 3], &[17 * 365]);
    expect_new_authority(&hosts, &authority);
    expect_whole(&hosts, "late");
    // The gateway's token names its own certificate of the authority, and the members.
    join(&hosts, 4, 3);
}
