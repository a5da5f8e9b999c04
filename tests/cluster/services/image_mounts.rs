//! Mounted images follow tasks, jobs and placed containers to any host.

use berth_harness::{Hosts, Swarm, need_root};

use super::*;
use crate::{
    berth, cluster_docker_cli, expect_berth_why_contains, expect_reported_running, expect_voters, run_sleep_container,
    schedule_only_on,
};

/// The host that gets the uploads, and then loses power.
const ORIGIN: u8 = 2;
const MOUNT: &str = "--mount type=image,src=site,dst=/site";

/// Makes an image like that of a copied bind, but for another architecture. It takes the name `site` from the last.
fn upload(cluster: &Fixture, text: &str) -> String {
    let (file, archive) = (cluster.write_file("page", text), cluster.swarm.path(0, "page.tar"));
    let mut tar = std::process::Command::new("tar");
    tar.arg("-cf")
        .arg(&archive)
        .args(["-C", file.trim_end_matches("page"), "page"]);
    berth_harness::run(&mut tar, TIMEOUT).ok();
    let flags = "--platform linux/s390x -c 'LABEL berth.compose.copy=true'";
    let imported = cluster.docker_on(ORIGIN, &format!("import {flags} {} site", archive.display()));
    imported.ok().trim().to_owned()
}

/// Lists the images, since an inspect would keep a copy.
fn has_image(cluster: &Fixture, host: u8, id: &str) -> bool {
    cluster.docker_on(host, "images -aq --no-trunc").ok().contains(id)
}

fn standby_of(cluster: &Fixture, id: &str) -> Option<u8> {
    (0..ORIGIN).find(|host| has_image(cluster, *host, id))
}

#[test]
fn mounted_images_outlive_their_first_host_and_go_with_their_last_user() {
    need_root();
    let hosts = Hosts::start(&berth().with_env("BERTH_TEST_COPY_TTL_MS", "6000"), 3);
    hosts.join_all();
    expect_voters(&hosts, 3);
    let mut cluster = Fixture::new(Swarm::berth(hosts));
    let (docker, idle) = (cluster_docker_cli(cluster.hosts(), 0), format!("{MOUNT} {IDLE}"));
    cluster.create("web", &idle).assert_fails("No such image: site");
    let (images, tasks) = schedule_only_on(cluster.hosts(), ORIGIN, || {
        let placed = upload(&cluster, "placed");
        run_sleep_container(&docker, "placed", &format!("--restart always {MOUNT}")).ok();
        let job = upload(&cluster, "job");
        let flags = format!("--mode replicated-job {MOUNT} app grep job /site/page");
        cluster
            .docker(&format!("service create -d --no-resolve-image --name job {flags}"))
            .ok();
        cluster.expect_tasks("job", |tasks| tasks.iter().any(|task| task.state == "complete"));
        (
            [placed, job, upload(&cluster, "web")],
            cluster.run_service("web", 1, &idle),
        )
    });
    let standbys = images
        .each_ref()
        .map(|id| until("a second holder", TIMEOUT, || standby_of(&cluster, id)));
    for command in ["rmi", "image inspect"] {
        cluster.docker_on(standbys[2], &format!("{command} {}", images[2])).ok();
    }
    expect_berth_why_contains(cluster.hosts(), 0, "placed", "keeps its image ready");
    expect_reported_running(cluster.hosts(), 0, ORIGIN, 2);

    cluster.swarm.power_off(ORIGIN);
    assert_eq!(cluster.expect_replaced("web", &tasks)[0].read("/site/page"), "web");
    expect_eq(|| docker.run(&["exec", "placed", "cat", "/site/page"]).stdout, "placed");
    cluster.update("job", "-d --force").ok();
    cluster.expect_tasks("job", |tasks| {
        tasks
            .iter()
            .any(|task| task.state == "complete" && task.host != Some(ORIGIN))
    });

    cluster.docker("service rm web job").ok();
    docker.ok(&["rm", "-f", "placed"]);
    expect_that(
        || images.iter().find_map(|id| standby_of(&cluster, id)),
        Option::is_none,
    );
}
