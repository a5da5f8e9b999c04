//! A volume or image name refers to the same object on all hosts.

use berth_harness::{CommandOutput, DockerCli, Hosts, Registry, Scratch, need_root, until};

use crate::{
    TIMEOUT, berth, cluster_docker_cli, container_host_index, expect_berth_why_contains, run_sleep_container,
    start_cluster, store_request, wait_until_host_is_lost,
};

fn run_with_data_volume(docker: &DockerCli, flags: &[&str], script: &str) -> CommandOutput {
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
fn volume_name_resolves_to_the_same_data_from_every_host() {
    let mut hosts = start_cluster(3);
    let [first, second, last] = [0, 1, 2].map(|host_index| cluster_docker_cli(&hosts, host_index));
    last.ok(&["volume", "create", "data"]);
    run_with_data_volume(&last, &["-e", "constraint:node==host2"], "echo rows > /data/table").ok();
    first.ok(&["volume", "create", "data"]);
    assert_eq!(hosts.docker(0)[0].ok(&["volume", "ls", "-q"]), "");
    assert_eq!(run_with_data_volume(&first, &[], "cat /data/table").ok(), "rows");
    // Create an empty volume with the same name on another host.
    hosts.docker(0)[0].ok(&["volume", "create", "data"]);
    for docker in [&second, &first] {
        assert_eq!(run_with_data_volume(docker, &[], "cat /data/table").ok(), "rows");
    }
    first.ok(&["volume", "rm", "data"]);
    assert_eq!(run_with_data_volume(&first, &[], "cat /data/table").ok(), "rows");
    let on_host1 = ["-e", "constraint:node==host1"];
    run_with_data_volume(&first, &on_host1, "true").assert_fails("no host fits: volume data");
    // With explicit node constraints, each host can have its own volume of the same name.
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
    let duplicate = cached(&first, "host2");
    assert!(
        duplicate.code == 0 && duplicate.stderr.contains("a new one"),
        "{duplicate:?}"
    );
    second
        .run(&["volume", "rm", "cache"])
        .assert_fails("has a volume cache");
    hosts.power_off(2);
    wait_until_host_is_lost(&hosts, 0, 2);
    first
        .run(&["volume", "create", "data"])
        .assert_fails("volume data is on host2");
    run_with_data_volume(&first, &[], "true").assert_fails("no host fits");
}

#[test]
fn simultaneous_creates_make_one_volume() {
    let hosts = start_cluster(2);
    let sockets = [0, 1].map(|host_index| cluster_docker_cli(&hosts, host_index));

    for name in ["one", "two", "three", "four", "five"] {
        std::thread::scope(|scope| {
            for docker in &sockets {
                scope.spawn(move || assert_eq!(docker.ok(&["volume", "create", name]), name));
            }
        });

        let has_volume = |host_index: &u8| hosts.docker(*host_index)[0].run(&["volume", "inspect", name]).code == 0;
        assert_eq!((0..2).filter(has_volume).count(), 1, "{name}");
    }
}

#[test]
fn no_volume_is_created_while_the_store_cannot_reserve_its_name() {
    need_root();
    let hosts = Hosts::start_with_disks(&berth(), 1);
    hosts.join_all();
    let docker = cluster_docker_cli(&hosts, 0);

    // That leaves a few blocks, which would do for a volume.
    hosts.set_free_space(0, 0);
    let value = format!("value={}", "x".repeat(100_000));
    until("a refused write", TIMEOUT, || {
        let response = store_request(&hosts, 0, "PUT", "/v2/keys/large", &value);
        response.is_none().then_some(())
    });
    docker
        .run(&["volume", "create", "data"])
        .assert_fails("volume data is not created");
    assert_eq!(hosts.docker(0)[0].ok(&["volume", "ls", "-q"]), "");

    hosts.set_free_space(0, 4_000);
    until("the volume", TIMEOUT, || {
        (docker.run(&["volume", "create", "data"]).code == 0).then_some(())
    });
}

#[test]
fn an_inherited_volume_keeps_its_container_on_its_host() {
    let hosts = start_cluster(2);
    let docker = cluster_docker_cli(&hosts, 0);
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
    run_sleep_container(&docker, "web", "--restart always --volumes-from data").ok();
    docker.ok(&["rm", "data"]);
    expect_berth_why_contains(&hosts, 0, "web", "it waits for that host: volume shop");
    assert_eq!(hosts.run_berth(0, &["drain", "host1"]).code, 1);
    assert_eq!(container_host_index(&docker, "web"), 1);
}

#[test]
fn tag_resolves_to_the_most_recently_tagged_image() {
    let hosts = start_cluster(2);
    let (first, second) = (cluster_docker_cli(&hosts, 0), cluster_docker_cli(&hosts, 1));
    let local_docker = hosts.docker(0).remove(0);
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
    local_docker.ok(&["create", "--name", "base", "app", "true"]);
    let build = |number: u8| local_docker.ok(&["commit", "-c", &format!("ENV VERSION={number}"), "base", "site"]);
    let old = build(1);
    assert_eq!(version(&first), "1");
    let new = build(2);
    // Poll, because other hosts learn about a new image only after a short delay.
    let expect_image = |id: &str| {
        until("the tag to move", TIMEOUT, || {
            let resolves = |docker: &DockerCli| docker.ok(&["image", "inspect", "-f", "{{.Id}}", "site"]) == id;
            (resolves(&first) && resolves(&second)).then_some(())
        });
    };
    expect_image(&new);
    // Adding another tag to the old image does not change which image the tag `site` refers to.
    second.ok(&["tag", &old, "site:previous"]);
    assert_eq!(version(&second), "2");
    second.ok(&["tag", &old, "site"]);
    expect_image(&old);
    local_docker.ok(&["tag", &new, "site"]);
    expect_image(&new);
    local_docker.ok(&["tag", &old, "site"]);
    expect_image(&old);
    assert_eq!(version(&first), "1");
    // If `rmi site` fails because host1 is using an older image with that tag, `site` must still refer to the
    // newer image.
    hosts.docker(1)[0].ok(&["create", "site", "true"]);
    hosts.docker(1)[0].ok(&["rmi", "site:previous"]);
    local_docker.ok(&["tag", &new, "site"]);
    expect_image(&new);
    first.run(&["rmi", "site"]).assert_fails("(on host1)");
    expect_image(&new);
}

#[test]
fn empty_duplicate_volume_is_ignored_and_partitioned_host_creates_none() {
    let hosts = start_cluster(3);
    hosts.docker(1)[0].ok(&["volume", "create", "data"]);
    run_with_data_volume(&hosts.docker(2)[0], &[], "echo rows > /data/table").ok();
    assert_eq!(
        run_with_data_volume(&cluster_docker_cli(&hosts, 0), &[], "cat /data/table").ok(),
        "rows"
    );
    hosts.lan.isolate(0);
    cluster_docker_cli(&hosts, 0)
        .run(&["volume", "create", "other"])
        .assert_fails("majority");
    // Create the volume on the local engine, to simulate an earlier `volume create` that was never recorded
    // in the cluster store.
    hosts.docker(0)[0].ok(&["volume", "create", "other"]);
    cluster_docker_cli(&hosts, 0)
        .run(&["volume", "create", "other"])
        .assert_fails("has not recorded");
    until("the staleness warning from berth why", TIMEOUT, || {
        hosts
            .run_berth(0, &["why", "web"])
            .stderr
            .contains("may be out of date")
            .then_some(())
    });
}

#[test]
fn compose_project_is_placed_with_its_volume_regardless_of_start_order() {
    let hosts = start_cluster(2);
    let (docker, other) = (cluster_docker_cli(&hosts, 0), hosts.docker(1).remove(0));
    let network = [
        "network",
        "create",
        "--label",
        "com.docker.compose.project=shop",
        "shop_default",
    ];
    // Simulate a leftover Docker network on a host that was offline during `compose down`.
    other.ok(&network);
    // Create a volume of another Compose project, `shop_a`, which must not be mistaken for one of `shop`.
    docker.ok(&[
        "volume",
        "create",
        "--label",
        "com.docker.compose.project=shop_a",
        "shop_a_data",
    ]);
    hosts.docker(0)[0].ok(&["run", "--rm", "-v", "shop_a_data:/data", "app", "touch", "/data/table"]);
    other.ok(&["run", "--rm", "-v", "shop_data:/data", "app", "touch", "/data/table"]);
    // Start a marker container and wait for it to appear in host1's status report, which then also includes
    // the volume created earlier.
    run_sleep_container(&other, "marker", "").ok();
    crate::expect_reported_running(&hosts, 0, 1, 1);
    docker.ok(&network);
    run_sleep_container(&docker, "cache", "--network shop_default").ok();
    run_sleep_container(&docker, "db", "--network shop_default -v shop_data:/data").ok();
    assert_eq!(
        docker
            .ok(&["network", "ls", "-qf", "name=shop_default"])
            .lines()
            .count(),
        1
    );
}

#[test]
fn untagged_images_count_for_moves_and_removals() {
    let hosts = start_cluster(2);
    let (docker, [first, second]) = (
        cluster_docker_cli(&hosts, 0),
        [0, 1].map(|host_index| hosts.docker(host_index).remove(0)),
    );
    // Untag `app` on host1, where it then exists only as the parent of the image `child`.
    second.ok(&["create", "--name", "base", "app", "true"]);
    second.ok(&["commit", "base", "child"]);
    second.ok(&["rm", "base"]);
    second.ok(&["rmi", "app"]);
    crate::schedule_only_on(&hosts, 0, || run_sleep_container(&docker, "web", "--restart always")).ok();
    hosts.run_berth(0, &["drain", "host0"]).ok();
    // Point `site` at an older image on host1, so that host1's copy of the new `site` image stays untagged.
    second.ok(&["tag", "child", "site"]);
    first.ok(&["create", "--name", "base", "app", "true"]);
    let new = first.ok(&["commit", "-c", "ENV NEW=1", "base", "site"]);
    docker.ok(&["run", "--rm", "site", "true"]);
    // The store may still list the container, and may not list host1's copy yet.
    docker.ok(&["rmi", "site"]);
    assert_ne!(second.run(&["image", "inspect", &new]).code, 0);
    // `rmi` deletes only host0's copy of the image, because host1's copy has a second tag.
    let kept = first.ok(&["commit", "-c", "ENV NEW=2", "base", "old-name"]);
    docker.ok(&["node", "update", "--availability", "active", "host0"]);
    docker.ok(&["run", "--rm", "-e", "constraint:node==host1", "old-name", "true"]);
    second.ok(&["tag", &kept, "new-name"]);
    assert!(!docker.ok(&["rmi", "old-name"]).contains(&format!("Deleted: {kept}")));
}

#[test]
fn images_are_saved_together_only_if_one_host_has_them_all() {
    let hosts = start_cluster(2);
    let docker = cluster_docker_cli(&hosts, 0);
    for (host_index, name) in [(0, "one"), (1, "two")] {
        let local_docker = hosts.docker(host_index).remove(0);
        local_docker.ok(&["create", "--name", "base", "app", "true"]);
        local_docker.ok(&["commit", "-c", &format!("ENV NAME={name}"), "base", name]);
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
fn service_directory_is_removed_after_its_keys_expire_in_an_outage() {
    let mut hosts = start_cluster(2);
    let docker = cluster_docker_cli(&hosts, 0);
    crate::schedule_only_on(&hosts, 1, || run_sleep_container(&docker, "web", "-p 80")).ok();
    let has = |hosts: &berth_harness::Hosts, key: &str| {
        crate::store_request(hosts, 0, "GET", &format!("/v2/keys/services/{key}"), "").is_some()
    };
    until("the key", TIMEOUT, || has(&hosts, "web/80-tcp").then_some(()));
    hosts.power_off(1);
    until("the key to expire", 2 * TIMEOUT, || {
        (!has(&hosts, "web/80-tcp")).then_some(())
    });
    hosts.lan.heal();
    hosts.start_host(1, "host1");
    until("no directory", TIMEOUT, || (!has(&hosts, "web")).then_some(()));
}

#[test]
fn a_volume_is_known_to_the_cluster_when_its_creation_is_confirmed() {
    let mut hosts = start_cluster(2);
    cluster_docker_cli(&hosts, 1).ok(&["volume", "create", "data"]);
    hosts.process(1).kill();
    let refused = cluster_docker_cli(&hosts, 0).run(&[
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
fn unused_duplicate_network_does_not_split_a_compose_project() {
    let hosts = start_cluster(3);
    let create = |host_index: u8, kind: &str, name: &str| {
        hosts.docker(host_index)[0].ok(&[kind, "create", "--label", "com.docker.compose.project=shop", name]);
    };
    let has_network = |host_index: u8| hosts.docker(host_index)[0].run(&["network", "inspect", "shop"]).code == 0;
    // The networks on host0 and host2 simulate a `compose up` run while host1 was unreachable.
    for host_index in [1, 0, 2] {
        create(host_index, "network", "shop");
    }
    for host_index in [0, 1] {
        create(host_index, "network", "twins");
    }
    cluster_docker_cli(&hosts, 2)
        .run(&["network", "rm", "twins"])
        .assert_fails("has a network twins");
    run_sleep_container(
        &cluster_docker_cli(&hosts, 1),
        "api",
        "--network shop -e constraint:node==host1",
    )
    .ok();
    // Use `volume create` as a barrier: it waits until host1 has reported its status to the store, and that
    // report includes the network.
    cluster_docker_cli(&hosts, 1).ok(&["volume", "create", "later"]);
    let docker = cluster_docker_cli(&hosts, 0);
    run_sleep_container(&docker, "refused", "--network shop -e constraint:node==none").assert_fails("no host fits");
    assert!(has_network(0));
    for name in ["web", "worker"] {
        run_sleep_container(&docker, name, "--network shop").ok();
        assert_eq!(container_host_index(&docker, name), 1);
        assert!(!has_network(0));
    }
    let elsewhere = "run --rm --network shop -e constraint:node==host2 app true";
    cluster_docker_cli(&hosts, 2).ok(&elsewhere.split(' ').collect::<Vec<_>>());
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
    cluster_docker_cli(&hosts, 2).ok(&with_data.split(' ').collect::<Vec<_>>());
    // An empty volume does not pin a container to its host.
    create(0, "network", "shop");
    hosts.docker(0)[0].ok(&["volume", "create", "empty"]);
    run_sleep_container(&docker, "cache", "--network shop -v empty:/data").ok();
    assert_eq!(container_host_index(&docker, "cache"), 1);
    // Once host2 has a volume of the Compose project, the scheduler treats it as running a separate instance
    // of that project.
    create(2, "volume", "shop_data");
    run_sleep_container(
        &cluster_docker_cli(&hosts, 2),
        "job",
        "--network shop -v shop_data:/data",
    )
    .ok();
    assert_eq!(container_host_index(&docker, "job"), 2);
}

#[test]
fn volume_recreated_on_another_host_keeps_its_options() {
    let hosts = start_cluster(2);
    let docker = cluster_docker_cli(&hosts, 0);
    docker.ok(&["volume", "create", "--opt=type=tmpfs", "--opt=device=tmpfs", "data"]);
    let mounts = run_with_data_volume(&docker, &["-e", "constraint:node==host1"], "cat /proc/mounts");
    assert!(mounts.ok().contains(" /data tmpfs "), "{mounts:?}");
}

#[test]
fn unreported_volume_is_not_duplicated_on_another_host() {
    let hosts = start_cluster(3);
    crate::run_shell_on_host(&hosts, 1, crate::BLOCK_PEER_PORT_SCRIPT);
    wait_until_host_is_lost(&hosts, 0, 1);
    hosts.docker(1)[0].ok(&["volume", "create", "data"]);
    let docker = cluster_docker_cli(&hosts, 0);
    until("the volume of host1", TIMEOUT, || {
        (docker.run(&["volume", "inspect", "data"]).code == 0).then_some(())
    });
    run_with_data_volume(&docker, &[], "true").assert_fails("no host fits");
}

#[test]
fn name_on_any_host_takes_precedence_over_id_prefix() {
    let hosts = start_cluster(2);
    let (docker, docker0, docker1) = (cluster_docker_cli(&hosts, 0), &hosts.docker(0)[0], &hosts.docker(1)[0]);

    let id = run_sleep_container(docker0, "kept", "").ok().to_owned();
    run_sleep_container(docker1, &id[..8], "").ok();
    docker.ok(&["rm", "-f", &id[..8]]);
    assert_eq!(docker1.ok(&["ps", "-aq"]), "");
    assert_eq!(
        cluster_docker_cli(&hosts, 1).ok(&["inspect", "-f", "{{.Id}}", &id[..8]]),
        id
    );

    let id = docker0.ok(&["network", "create", "kept"]);
    docker1.ok(&["network", "create", &id[..8]]);
    docker.ok(&["network", "rm", &id[..8]]);
    assert_eq!(
        cluster_docker_cli(&hosts, 1).ok(&["network", "inspect", "-f", "{{.Id}}", &id[..8]]),
        id
    );

    let id = docker0.ok(&["commit", "kept"]);
    let short = &id["sha256:".len()..][..8];
    docker1.ok(&["tag", "app", short]);
    assert_ne!(docker.ok(&["image", "inspect", "-f", "{{.Id}}", short]), id);
    docker.ok(&["rmi", short]);
    assert_eq!(
        cluster_docker_cli(&hosts, 1).ok(&["image", "inspect", "-f", "{{.Id}}", short]),
        id
    );
}

#[test]
fn move_does_not_restore_a_removed_image_tag() {
    let hosts = start_cluster(2);
    let docker = cluster_docker_cli(&hosts, 0);
    hosts.docker(0)[0].ok(&["tag", "app", "old"]);
    crate::schedule_only_on(&hosts, 0, || {
        docker.ok(&["run", "-d", "--stop-signal", "KILL", "old", "sleep", "1000"])
    });
    docker.ok(&["rmi", "old"]);
    // Use `volume create` as a barrier: it returns only after the host has written its current status to the store.
    docker.ok(&["volume", "create", "later"]);
    hosts.run_berth(0, &["drain", "host0"]).ok();
    docker.run(&["image", "inspect", "old"]).assert_fails("No such image");
}

#[test]
fn a_push_goes_to_the_host_whose_image_got_the_tag_last() {
    let (hosts, scratch) = (start_cluster(2), Scratch::new());
    // Only the second host can reach the registry.
    let registry = hosts.lan.on_host(1, || Registry::start(&scratch));
    let repository = format!("{}/app", registry.address());
    let (name, docker1) = (format!("{repository}:prod"), &hosts.docker(1)[0]);
    hosts.docker(0)[0].ok(&["tag", "app", &name]);
    let id = docker1.ok(&["commit", run_sleep_container(docker1, "changed", "").ok(), &name]);
    let docker = cluster_docker_cli(&hosts, 0);
    until("the new image", TIMEOUT, || {
        (docker.ok(&["image", "inspect", "-f", "{{.Id}}", &name]) == id).then_some(())
    });
    docker.ok(&["push", &name]);
    docker.ok(&["push", "--all-tags", &repository]);
}

#[test]
fn a_renamed_container_stays_with_the_one_that_shares_its_volume() {
    let hosts = start_cluster(2);
    let (docker, local_docker) = (cluster_docker_cli(&hosts, 0), &hosts.docker(0)[0]);
    crate::schedule_only_on(&hosts, 0, || run_sleep_container(&docker, "web", "-v /data")).ok();
    run_sleep_container(local_docker, "side", "--volumes-from web").ok();
    docker.ok(&["rename", "web", "renamed"]);
    local_docker.ok(&["restart", "side"]);
    let drained = hosts.run_berth(0, &["drain", "host0"]);
    assert!(drained.stdout.contains("renamed stays: container side"), "{drained:?}");
}

#[test]
fn no_duplicate_volume_for_a_rejected_container_or_an_anonymous_volume() {
    let mut hosts = start_cluster(2);
    let (docker, other) = (cluster_docker_cli(&hosts, 0), hosts.docker(1).remove(0));
    docker.ok(&["volume", "create", "data"]);
    docker
        .run(&["create", "-e", "constraint:node==host1", "-v", "data:/data", "app"])
        .assert_fails("command");
    assert_eq!(other.ok(&["volume", "ls", "-q"]), "");
    let anonymous = other.ok(&["volume", "create"]);
    hosts.process(1).kill();
    run_sleep_container(&docker, "db", &format!("-v {anonymous}:/data")).assert_fails("host1 may have a volume");
}

#[test]
fn filtered_lists_never_show_names_that_resolve_to_other_objects() {
    let mut hosts = start_cluster(2);
    let (docker, other) = (cluster_docker_cli(&hosts, 0), hosts.docker(1).remove(0));
    run_sleep_container(&docker, "web", "-e constraint:node==host0").ok();
    let archive = hosts.path(0, "app.tar").display().to_string();
    let image = hosts.docker(0)[0].ok(&["inspect", "-f", "{{.Id}}", "app"]);
    hosts.docker(0)[0].ok(&["save", "-o", &archive, &image]);
    other.ok(&["load", "-i", &archive]);
    assert_ne!(other.ok(&["images", "-qf", "dangling=true"]), "");
    assert_eq!(docker.ok(&["images", "-qf", "dangling=true"]), "");

    other.ok(&["run", "--name", "web", "app", "true"]);
    for filter in ["status=exited", "node=host1"] {
        assert_eq!(docker.ok(&["ps", "-af", filter, "--format", "{{.Names}}"]), "web.host1");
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
