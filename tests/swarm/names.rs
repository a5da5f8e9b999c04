//! The name of a volume or an image means one thing on all hosts.

use berth_harness::{DockerCli, Finished, Registry, Scratch, until};

use crate::{PATIENCE, cluster, door, expect_lost, expect_why, host_of, sleeper};

fn with_data(docker: &DockerCli, flags: &[&str], script: &str) -> Finished {
    docker.run(
        &[
            &["run", "--rm", "-v", "data:/data"],
            flags,
            &["app", "sh", "-c", script],
        ]
        .concat(),
    )
}

#[test]
fn a_volume_name_leads_to_its_data_from_every_host() {
    let mut hosts = cluster(3);
    let [first, second, last] = [0, 1, 2].map(|at| door(&hosts, at));
    last.ok(&["volume", "create", "data"]);
    with_data(
        &last,
        &["-e", "constraint:node==host2"],
        "echo rows > /data/table",
    )
    .ok();
    first.ok(&["volume", "create", "data"]);
    assert_eq!(hosts.docker(0)[0].ok(&["volume", "ls", "-q"]), "");
    assert_eq!(with_data(&first, &[], "cat /data/table").ok(), "rows");
    // An empty twin, as older versions made them.
    hosts.docker(0)[0].ok(&["volume", "create", "data"]);
    for docker in [&second, &first] {
        assert_eq!(with_data(docker, &[], "cat /data/table").ok(), "rows");
    }
    first.ok(&["volume", "rm", "data"]);
    assert_eq!(with_data(&first, &[], "cat /data/table").ok(), "rows");
    let on_host1 = ["-e", "constraint:node==host1"];
    with_data(&first, &on_host1, "true").refused("no host fits: volume data");
    // One for each host, on request.
    let cached = |docker: &DockerCli, host: &str| {
        docker.ok(&["volume", "create", "cache"]);
        let constraint = format!("constraint:node=={host}");
        docker.run(&[
            "run",
            "--rm",
            "-v",
            "cache:/cache",
            "-e",
            &constraint,
            "app",
            "touch",
            "/cache/x",
        ])
    };
    cached(&first, "host0").ok();
    let twin = cached(&first, "host2");
    assert!(twin.code == 0 && twin.stderr.contains("a new one"), "{twin:?}");
    second
        .run(&["volume", "rm", "cache"])
        .refused("has a volume cache");
    hosts.power_off(2);
    expect_lost(&hosts, 0, 2);
    first
        .run(&["volume", "create", "data"])
        .refused("volume data is on host2");
    with_data(&first, &[], "true").refused("no host fits");
}

#[test]
fn an_inherited_volume_keeps_its_container_on_its_host() {
    let hosts = cluster(2);
    let docker = door(&hosts, 0);
    docker.ok(&[
        "create",
        "--name",
        "data",
        "-e",
        "constraint:node==host1",
        "-v",
        "shop:/data",
        "app",
        "true",
    ]);
    sleeper(&docker, "web", "--restart always --volumes-from data").ok();
    docker.ok(&["rm", "data"]);
    expect_why(&hosts, 0, "web", "it waits for that host: volume shop");
    assert_eq!(hosts.berth(0, &["drain", "host1"]).code, 1);
    assert_eq!(host_of(&docker, "web"), 1);
}

#[test]
fn a_tag_means_the_image_that_got_it_last() {
    let hosts = cluster(2);
    let (first, second) = (door(&hosts, 0), door(&hosts, 1));
    let own = hosts.docker(0).remove(0);
    let version = |docker: &DockerCli| {
        docker.ok(&[
            "run",
            "--rm",
            "-e",
            "constraint:node==host1",
            "site",
            "sh",
            "-c",
            "echo $VERSION",
        ])
    };
    own.ok(&["create", "--name", "base", "app", "true"]);
    let build = |number: u8| own.ok(&["commit", "-c", &format!("ENV VERSION={number}"), "base", "site"]);
    let old = build(1);
    assert_eq!(version(&first), "1");
    let new = build(2);
    // The other hosts hear of a new image within a moment.
    let expect_image = |id: &str| {
        until("the tag to move", PATIENCE, || {
            let means = |docker: &DockerCli| docker.ok(&["image", "inspect", "-f", "{{.Id}}", "site"]) == id;
            (means(&first) && means(&second)).then_some(())
        });
    };
    expect_image(&new);
    // Another name for the old image changes nothing.
    second.ok(&["tag", &old, "site:previous"]);
    assert_eq!(version(&second), "2");
    second.ok(&["tag", &old, "site"]);
    expect_image(&old);
    own.ok(&["tag", &new, "site"]);
    expect_image(&new);
    own.ok(&["tag", &old, "site"]);
    expect_image(&old);
    assert_eq!(version(&first), "1");
    // A host that keeps the name for an older image must not make that the current one.
    hosts.docker(1)[0].ok(&["create", "site", "true"]);
    hosts.docker(1)[0].ok(&["rmi", "site:previous"]);
    own.ok(&["tag", &new, "site"]);
    expect_image(&new);
    first.run(&["rmi", "site"]).refused("(on host1)");
    expect_image(&new);
}

#[test]
fn an_empty_twin_never_wins_and_a_host_that_is_cut_off_makes_none() {
    let hosts = cluster(3);
    hosts.docker(1)[0].ok(&["volume", "create", "data"]);
    with_data(&hosts.docker(2)[0], &[], "echo rows > /data/table").ok();
    assert_eq!(with_data(&door(&hosts, 0), &[], "cat /data/table").ok(), "rows");
    hosts.lan.isolate(0);
    door(&hosts, 0)
        .run(&["volume", "create", "other"])
        .refused("majority");
    // As after an attempt that the store has not recorded.
    hosts.docker(0)[0].ok(&["volume", "create", "other"]);
    door(&hosts, 0)
        .run(&["volume", "create", "other"])
        .refused("has not recorded");
    until("the warning of why", PATIENCE, || {
        hosts
            .berth(0, &["why", "web"])
            .stderr
            .contains("may be out of date")
            .then_some(())
    });
}

#[test]
fn a_project_goes_to_its_data_whichever_container_comes_first() {
    let hosts = cluster(2);
    let (docker, other) = (door(&hosts, 0), hosts.docker(1).remove(0));
    let network = [
        "network",
        "create",
        "--label",
        "com.docker.compose.project=shop",
        "shop_default",
    ];
    // What a `compose down` leaves on a host that is off.
    other.ok(&network);
    // The name of this project's volume only looks alike.
    docker.ok(&[
        "volume",
        "create",
        "--label",
        "com.docker.compose.project=shop_a",
        "shop_a_data",
    ]);
    hosts.docker(0)[0].ok(&[
        "run",
        "--rm",
        "-v",
        "shop_a_data:/data",
        "app",
        "touch",
        "/data/table",
    ]);
    other.ok(&[
        "run",
        "--rm",
        "-v",
        "shop_data:/data",
        "app",
        "touch",
        "/data/table",
    ]);
    // The host's report of its container has the volume too.
    sleeper(&other, "marker", "").ok();
    until("the report of host1", PATIENCE, || {
        (crate::listed(&hosts, 0)[1]["running"] == 1).then_some(())
    });
    docker.ok(&network);
    sleeper(&docker, "cache", "--network shop_default").ok();
    sleeper(&docker, "db", "--network shop_default -v shop_data:/data").ok();
    assert_eq!(
        docker
            .ok(&["network", "ls", "-qf", "name=shop_default"])
            .lines()
            .count(),
        1
    );
}

#[test]
fn an_image_that_a_host_has_without_a_name_counts_for_moves_and_removals() {
    let hosts = cluster(2);
    let (docker, [first, second]) = (door(&hosts, 0), [0, 1].map(|at| hosts.docker(at).remove(0)));
    // On host1 the image is only the parent of another one.
    second.ok(&["create", "--name", "base", "app", "true"]);
    second.ok(&["commit", "base", "child"]);
    second.ok(&["rm", "base"]);
    second.ok(&["rmi", "app"]);
    crate::only_on(&hosts, 0, || sleeper(&docker, "web", "--restart always")).ok();
    hosts.berth(0, &["drain", "host0"]).ok();
    // The name stays with the older image of host1, so its copy of the newer one gets none.
    second.ok(&["tag", "child", "site"]);
    first.ok(&["create", "--name", "base", "app", "true"]);
    let new = first.ok(&["commit", "-c", "ENV NEW=1", "base", "site"]);
    docker.ok(&["run", "--rm", "site", "true"]);
    until("a removal on both hosts", PATIENCE, || {
        let is_reported = crate::listed(&hosts, 0)[1]["containers"] == 1;
        is_reported.then_some(())
    });
    docker.ok(&["rmi", "site"]);
    assert_ne!(second.run(&["image", "inspect", &new]).code, 0);
    // Only the copy of host0 goes.
    let kept = first.ok(&["commit", "-c", "ENV NEW=2", "base", "old-name"]);
    docker.ok(&["node", "update", "--availability", "active", "host0"]);
    docker.ok(&["run", "--rm", "-e", "constraint:node==host1", "old-name", "true"]);
    second.ok(&["tag", &kept, "new-name"]);
    assert!(
        !docker
            .ok(&["rmi", "old-name"])
            .contains(&format!("Deleted: {kept}"))
    );
}

#[test]
fn images_are_saved_together_only_if_one_host_has_them_all() {
    let hosts = cluster(2);
    let docker = door(&hosts, 0);
    for (at, name) in [(0, "one"), (1, "two")] {
        let own = hosts.docker(at).remove(0);
        own.ok(&["create", "--name", "base", "app", "true"]);
        own.ok(&["commit", "-c", &format!("ENV NAME={name}"), "base", name]);
    }
    let directory = tempfile::tempdir().unwrap();
    let file = directory.path().join("images.tar");
    let save = |images: &[&str]| docker.run(&[&["save", "-o", file.to_str().unwrap()], images].concat());
    let refused = save(&["one", "two"]);
    assert!(
        refused.stderr.contains("one is on host0, two is on host1"),
        "{refused:?}"
    );
    assert!(save(&["two", "missing"]).stderr.contains("missing"));
    hosts.docker(1)[0].ok(&["tag", "two", "three"]);
    save(&["two", "three"]).ok();
}

#[test]
fn a_service_directory_goes_when_its_keys_have_expired_in_an_outage() {
    let mut hosts = cluster(2);
    let docker = door(&hosts, 0);
    crate::only_on(&hosts, 1, || sleeper(&docker, "web", "-p 80")).ok();
    let has = |hosts: &berth_harness::Hosts, key: &str| {
        crate::keys(hosts, 0, "GET", &format!("/v2/keys/services/{key}"), "").is_some()
    };
    until("the key", PATIENCE, || has(&hosts, "web/80-tcp").then_some(()));
    hosts.power_off(1);
    until("its expiry", 2 * PATIENCE, || {
        (!has(&hosts, "web/80-tcp")).then_some(())
    });
    hosts.lan.heal();
    hosts.begin(1, "host1");
    until("no directory", PATIENCE, || (!has(&hosts, "web")).then_some(()));
}

#[test]
fn a_volume_is_known_to_the_cluster_when_its_creation_is_confirmed() {
    let mut hosts = cluster(2);
    door(&hosts, 1).ok(&["volume", "create", "data"]);
    hosts.process(1).kill();
    let refused = door(&hosts, 0).run(&[
        "run",
        "--rm",
        "-v",
        "data:/data",
        "-e",
        "constraint:node==host0",
        "app",
        "true",
    ]);
    assert!(
        refused.code != 0 && refused.stderr.contains("volume data"),
        "{refused:?}"
    );
    assert_eq!(hosts.docker(0)[0].ok(&["volume", "ls", "-q"]), "");
}

#[test]
fn an_empty_twin_of_its_network_does_not_split_a_project() {
    let hosts = cluster(3);
    let create = |at: u8, kind: &str, name: &str| {
        hosts.docker(at)[0].ok(&[kind, "create", "--label", "com.docker.compose.project=shop", name]);
    };
    let has_network = |at: u8| hosts.docker(at)[0].run(&["network", "inspect", "shop"]).code == 0;
    // On host0 and host2 it is what an `up` leaves while host1 is silent.
    for at in [1, 0, 2] {
        create(at, "network", "shop");
    }
    for at in [0, 1] {
        create(at, "network", "twins");
    }
    door(&hosts, 2)
        .run(&["network", "rm", "twins"])
        .refused("has a network twins");
    sleeper(
        &door(&hosts, 1),
        "api",
        "--network shop -e constraint:node==host1",
    )
    .ok();
    // Its status has the network when it has the volume.
    door(&hosts, 1).ok(&["volume", "create", "later"]);
    let docker = door(&hosts, 0);
    sleeper(&docker, "refused", "--network shop -e constraint:node==none").refused("no host fits");
    assert!(has_network(0));
    for name in ["web", "worker"] {
        sleeper(&docker, name, "--network shop").ok();
        assert_eq!(host_of(&docker, name), 1);
        assert!(!has_network(0));
    }
    let elsewhere = "run --rm --network shop -e constraint:node==host2 app true";
    door(&hosts, 2).ok(&elsewhere.split(' ').collect::<Vec<_>>());
    hosts.docker(2)[0].ok(&[
        "run",
        "--rm",
        "--volume=external:/data",
        "app",
        "sh",
        "-c",
        ": > /data/file",
    ]);
    let with_data = "run --rm --network shop -v external:/data app cat /data/file";
    door(&hosts, 2).ok(&with_data.split(' ').collect::<Vec<_>>());
    // An empty volume keeps no container on its host.
    create(0, "network", "shop");
    hosts.docker(0)[0].ok(&["volume", "create", "empty"]);
    sleeper(&docker, "cache", "--network shop -v empty:/data").ok();
    assert_eq!(host_of(&docker, "cache"), 1);
    // With a volume, host2 has a project of its own.
    create(2, "volume", "shop_data");
    sleeper(&door(&hosts, 2), "job", "--network shop -v shop_data:/data").ok();
    assert_eq!(host_of(&docker, "job"), 2);
}

#[test]
fn a_twin_of_a_volume_has_its_options() {
    let hosts = cluster(2);
    let docker = door(&hosts, 0);
    docker.ok(&[
        "volume",
        "create",
        "--opt=type=tmpfs",
        "--opt=device=tmpfs",
        "data",
    ]);
    let mounts = with_data(&docker, &["-e", "constraint:node==host1"], "cat /proc/mounts");
    assert!(mounts.ok().contains(" /data tmpfs "), "{mounts:?}");
}

#[test]
fn a_volume_that_a_host_could_not_report_gets_no_twin() {
    let hosts = cluster(3);
    crate::shell(&hosts, 1, crate::CUT_FROM_STORE);
    expect_lost(&hosts, 0, 1);
    hosts.docker(1)[0].ok(&["volume", "create", "data"]);
    let docker = door(&hosts, 0);
    until("the volume of host1", PATIENCE, || {
        (docker.run(&["volume", "inspect", "data"]).code == 0).then_some(())
    });
    with_data(&docker, &[], "true").refused("no host fits");
}

#[test]
fn a_name_on_any_host_wins_over_a_short_id() {
    let hosts = cluster(2);
    let (docker, here, there) = (door(&hosts, 0), &hosts.docker(0)[0], &hosts.docker(1)[0]);

    let id = sleeper(here, "kept", "").ok().to_owned();
    sleeper(there, &id[..8], "").ok();
    docker.ok(&["rm", "-f", &id[..8]]);
    assert_eq!(there.ok(&["ps", "-aq"]), "");
    assert_eq!(door(&hosts, 1).ok(&["inspect", "-f", "{{.Id}}", &id[..8]]), id);

    let id = here.ok(&["network", "create", "kept"]);
    there.ok(&["network", "create", &id[..8]]);
    docker.ok(&["network", "rm", &id[..8]]);
    assert_eq!(
        door(&hosts, 1).ok(&["network", "inspect", "-f", "{{.Id}}", &id[..8]]),
        id
    );

    let id = here.ok(&["commit", "kept"]);
    let short = &id["sha256:".len()..][..8];
    there.ok(&["tag", "app", short]);
    assert_ne!(docker.ok(&["image", "inspect", "-f", "{{.Id}}", short]), id);
    docker.ok(&["rmi", short]);
    assert_eq!(
        door(&hosts, 1).ok(&["image", "inspect", "-f", "{{.Id}}", short]),
        id
    );
}

#[test]
fn a_move_brings_no_removed_image_name_back() {
    let hosts = cluster(2);
    let docker = door(&hosts, 0);
    hosts.docker(0)[0].ok(&["tag", "app", "old"]);
    crate::only_on(&hosts, 0, || {
        docker.ok(&["run", "-d", "--stop-signal", "KILL", "old", "sleep", "1000"])
    });
    docker.ok(&["rmi", "old"]);
    // This returns once the host's status is in the store.
    docker.ok(&["volume", "create", "later"]);
    hosts.berth(0, &["drain", "host0"]).ok();
    docker.run(&["image", "inspect", "old"]).refused("No such image");
}

#[test]
fn a_push_goes_to_the_host_whose_image_got_the_tag_last() {
    let (hosts, scratch) = (cluster(2), Scratch::new());
    // Only the second host reaches it.
    let registry = hosts.lan.on(1, || Registry::start(&scratch));
    let repository = format!("{}/app", registry.address());
    let (name, there) = (format!("{repository}:prod"), &hosts.docker(1)[0]);
    hosts.docker(0)[0].ok(&["tag", "app", &name]);
    let id = there.ok(&["commit", sleeper(there, "changed", "").ok(), &name]);
    let docker = door(&hosts, 0);
    until("the new image", PATIENCE, || {
        (docker.ok(&["image", "inspect", "-f", "{{.Id}}", &name]) == id).then_some(())
    });
    docker.ok(&["push", &name]);
    docker.ok(&["push", "--all-tags", &repository]);
}

#[test]
fn a_renamed_container_stays_with_the_one_that_shares_its_volume() {
    let hosts = cluster(2);
    let (docker, own) = (door(&hosts, 0), &hosts.docker(0)[0]);
    crate::only_on(&hosts, 0, || sleeper(&docker, "web", "-v /data")).ok();
    sleeper(own, "side", "--volumes-from web").ok();
    docker.ok(&["rename", "web", "renamed"]);
    own.ok(&["restart", "side"]);
    let drained = hosts.berth(0, &["drain", "host0"]);
    assert!(
        drained.stdout.contains("renamed stays: container side"),
        "{drained:?}"
    );
}

#[test]
fn neither_a_refused_container_nor_an_anonymous_volume_gets_a_twin() {
    let mut hosts = cluster(2);
    let (docker, other) = (door(&hosts, 0), hosts.docker(1).remove(0));
    docker.ok(&["volume", "create", "data"]);
    docker
        .run(&[
            "create",
            "-e",
            "constraint:node==host1",
            "-v",
            "data:/data",
            "app",
        ])
        .refused("command");
    assert_eq!(other.ok(&["volume", "ls", "-q"]), "");
    let anonymous = other.ok(&["volume", "create"]);
    hosts.process(1).kill();
    sleeper(&docker, "db", &format!("-v {anonymous}:/data")).refused("host1 may have a volume");
}

#[test]
fn a_filtered_list_names_nothing_that_leads_to_something_else() {
    let mut hosts = cluster(2);
    let (docker, other) = (door(&hosts, 0), hosts.docker(1).remove(0));
    sleeper(&docker, "web", "-e constraint:node==host0").ok();
    let archive = hosts.path(0, "app.tar").display().to_string();
    let image = hosts.docker(0)[0].ok(&["inspect", "-f", "{{.Id}}", "app"]);
    hosts.docker(0)[0].ok(&["save", "-o", &archive, &image]);
    other.ok(&["load", "-i", &archive]);
    assert_ne!(other.ok(&["images", "-qf", "dangling=true"]), "");
    assert_eq!(docker.ok(&["images", "-qf", "dangling=true"]), "");

    other.ok(&["run", "--name", "web", "app", "true"]);
    for filter in ["status=exited", "node=host1"] {
        assert_eq!(
            docker.ok(&["ps", "-af", filter, "--format", "{{.Names}}"]),
            "web.host1"
        );
    }
    docker.ok(&["create", "--name", "web.host1", "app", "true"]);
    let listed = docker.ok(&["ps", "-af", "status=exited", "--format", "{{.Names}}"]);
    assert_eq!(listed, other.inspect("web", "/Id")[..12]);

    docker.ok(&["volume", "create", "data"]);
    other.ok(&["volume", "create", "--label", "scratch", "data"]);
    assert_eq!(docker.ok(&["volume", "ls", "-qf", "label=scratch"]), "");

    docker.ok(&[
        "create",
        "--name",
        "last",
        "-e",
        "constraint:node==host1",
        "app",
        "true",
    ]);
    hosts.process(1).kill();
    assert!(docker.ok(&["ps", "-n", "4"]).contains("last"));
}
