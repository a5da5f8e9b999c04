//! Runs the commands that a recovery and a restore advise, as they are printed.

use berth_harness::Project;

use super::*;
use crate::procedures::advice::follow;

const SHOP: &str = "volumes: {data: }
services:
  db: {image: app, command: sleep 10000, stop_signal: SIGKILL, volumes: ['data:/data'], deploy: {replicas: 1}}";

#[test]
fn the_advice_of_a_recovery_brings_everything_back() {
    berth_harness::need_root();
    let mut site = Site::start(2);
    site.berth_on(0, "drain host1").ok();
    Project::new(&site.hosts, "shop", SHOP).compose("up -d").ok();
    site.write(0, "shop_data", "file", "saved");
    site.docker("service create -d --name web --stop-signal KILL app sleep 10000")
        .ok();
    site.docker("node demote host1").ok();
    site.berth("hosts label host0 team=R&D").ok();
    site.berth("volume backup").ok();

    let new = site.hosts.add_host();
    site.hosts.install_restic(new);
    let arguments = site.repository.arguments();
    let recovered = site.berth_on(new, &format!("recover {arguments} --stopped"));
    recovered.ok();
    let values = [
        ("HOST", "host2"),
        ("NAME", "web"),
        ("PROJECT", "shop"),
        ("--lost", "--lost --yes"),
        (
            "--backup-to LOCATION --backup-key FILE",
            &format!("--backup-to {arguments}"),
        ),
    ];
    let run = |message: &CommandOutput, start: &str| follow(&site.hosts, new, message, start, &values);
    run(&recovered, "berth hosts label").ok();
    run(&recovered, "docker service update --force").ok();
    run(&recovered, "berth cluster set --backup-to").ok();

    let unknown = site.berth_on(new, "volume restore shop_data --snapshot ffffffff --yes");
    assert!(run(&unknown, "berth volume snapshots").ok().lines().count() > 1);
    run(&recovered, "berth volume restore").ok();
    run(&recovered, "berth compose start").ok();
    assert_eq!(site.read(new, "shop_data", "file"), "saved");

    // The only manager cannot be demoted.
    let worker = site.hosts.add_host();
    let token = site.berth_on(new, "cluster token");
    site.berth_on(worker, token.ok().trim_start_matches("berth ")).ok();
    follow(&site.hosts, new, &recovered, "docker node demote", &[("HOST", "host3")]).ok();
}
