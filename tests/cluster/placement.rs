//! Placement of new containers on a suitable host.

use berth_harness::{CommandOutput, DockerCli, Hosts, need_root, until};

use crate::{
    TIMEOUT, berth, cluster_docker_cli, container_host_index, containers_running_on, expect_berth_why_contains,
    host_list, run_sleep_container, wait_until_ps_contains,
};

fn expect_rejected(output: &CommandOutput, expected: &str) {
    assert!(
        output.code == 125 && output.stderr.contains(expected),
        "{expected:?} in {output:?}"
    );
}

/// Reproduces the `storage=ssd` constraint example from the classic Docker Swarm manual.
#[test]
fn constraints_select_the_host_and_errors_give_the_reason() {
    need_root();
    let disk = ["--label", "storage=disk"];
    let hosts = Hosts::start_with(&berth(), &[&disk, &disk, &["--label", "storage=ssd"]]);
    hosts.join_all();
    // Only the host that receives the request has this image.
    hosts.docker(0)[0].ok(&["create", "--name", "base", "--expose", "3306", "app", "sleep", "10000"]);
    hosts.docker(0)[0].ok(&["commit", "base", "mysql"]);
    for docker in hosts.cluster_docker_clis(0) {
        let id = docker.ok(&[
            "run",
            "-d",
            "-P",
            "-e",
            "constraint:storage==ssd",
            "--name",
            "db",
            "mysql",
        ]);
        assert_eq!(containers_running_on(&hosts, 2), ["db"]);
        wait_until_ps_contains(
            &docker,
            &["--format", "{{.Image}} {{.Status}} {{.Ports}}"],
            &["mysql Up ", " on host2 192.0.2.3:"],
        );
        assert_eq!(docker.ok(&["inspect", "-f", "{{.Id}}", "db"]), id);
        assert!(!docker.ok(&["exec", "db", "env"]).contains("constraint"));
        let info = docker.ok(&["info"]);
        assert!(
            info.contains("Strategy: spread") && info.contains("Labels: storage=ssd"),
            "{info}"
        );
        expect_berth_why_contains(
            &hosts,
            1,
            "db",
            "db is placed on host2\n  storage==ssd: not host0, host1\n",
        );
        // The name can be reused as soon as `rm` returns.
        docker.ok(&["rm", "-f", "db"]);
    }
    let docker = cluster_docker_cli(&hosts, 1);
    docker.ok(&["rmi", "mysql"]);
    assert_eq!(
        docker.ok(&["images", "-q", "mysql"]),
        "",
        "the image is removed from host2 too"
    );
    expect_placement_errors(&hosts, &docker);
    expect_labels(&hosts, &docker);
}

fn expect_placement_errors(hosts: &Hosts, docker: &DockerCli) {
    let reason = "no host fits: storage==tape: not host0, host1, host2";
    expect_rejected(
        &run_sleep_container(docker, "archive", "-e constraint:storage==tape"),
        reason,
    );
    expect_berth_why_contains(hosts, 2, "archive", &format!("archive was refused: {reason}"));
    let too_large = run_sleep_container(docker, "large", "-e constraint:storage=ssd -m 100000g");
    expect_rejected(&too_large, "storage=ssd: not host0, host1; 100000 GiB free: not host2");
    expect_rejected(
        &run_sleep_container(docker, "odd", "-e constraint:ssd"),
        "write KEY==VALUE",
    );
    expect_rejected(
        &run_sleep_container(docker, "odd", "-e constraint:node==host2 --cap-add NONSENSE"),
        "NONSENSE",
    );
    until("a list without the rejected containers", TIMEOUT, || {
        (docker.ok(&["ps", "-a", "--format", "{{.Names}}"]) == "base").then_some(())
    });
}

fn expect_labels(hosts: &Hosts, docker: &DockerCli) {
    run_sleep_container(docker, "soft", "-e constraint:storage==~tape").ok();
    hosts
        .run_berth(2, &["hosts", "label", "host0", "storage=tape", "zone=a"])
        .ok();
    run_sleep_container(docker, "archive", "-e constraint:storage==t*").ok();
    assert_eq!(container_host_index(docker, "archive"), 0);
    hosts.run_berth(2, &["hosts", "label", "host0", "storage-"]).ok();
    assert!(hosts.run_berth(2, &["hosts"]).ok().contains("storage=disk,zone=a"));
    assert!(
        hosts
            .run_berth(2, &["hosts", "label", "host0", "a b=c"])
            .stderr
            .contains("letters, digits")
    );
    docker.ok(&[
        "node",
        "update",
        "--label-add",
        "zone=b",
        "--availability",
        "pause",
        "host1",
    ]);
    expect_rejected(
        &run_sleep_container(docker, "paused", "-e constraint:zone==b"),
        "neither drained nor paused: not host1",
    );
    let output = docker.ok(&["run", "--rm", "-e", "constraint:node!=/host[01]/", "app", "echo", "far"]);
    assert_eq!(output, "far");
}

#[test]
fn placement_respects_ports_reservations_and_affinities() {
    need_root();
    let hosts = Hosts::start(&berth(), 3);
    run_sleep_container(&hosts.docker(0)[0], "own", "-p 8080:80").ok();
    hosts.join_all();
    until("the containers of host0", TIMEOUT, || {
        (host_list(&hosts, 1)[0]["running"] == 1).then_some(())
    });
    let docker = cluster_docker_cli(&hosts, 0);
    let schedule = |name: &str, flags: &str| {
        run_sleep_container(&docker, name, flags).ok();
        container_host_index(&docker, name)
    };
    assert_eq!([schedule("web1", "-p 8080:80"), schedule("web2", "-p 8080:80")], [1, 2]);
    expect_rejected(
        &run_sleep_container(&docker, "web3", "-p 8080:80"),
        "port 8080/tcp free: not host0, host1, host2",
    );
    docker.ok(&["stop", "web1"]);
    assert_eq!(
        schedule("web3", "-p 8080:80"),
        1,
        "a stopped container reserves no port"
    );
    assert_eq!(schedule("beside", "-e affinity:container==web2"), 2);
    assert_eq!(schedule("apart", "-e affinity:container!=web*"), 0);
    assert_eq!(schedule("linked", "--link web3"), 1);
    let id = docker.ok(&["inspect", "-f", "{{.Id}}", "web3"]);
    let (service, first) = (&id[..10], "-e constraint:node==host0");
    schedule("instance", &format!("{first} --expose 80 -l berth.service={service}"));
    until(
        "a link to a service that is named like another host's ID",
        TIMEOUT,
        || {
            let output = run_sleep_container(&docker, "client", &format!("{first} --link {service}"));
            (output.code == 0).then_some(())
        },
    );
    assert_eq!(schedule("sharing", "--network container:web2 --volumes-from beside"), 2);
    expect_rejected(
        &run_sleep_container(&docker, "torn", "--link web3 --link web2"),
        "container web2: not host1",
    );
    let all_cpus = format!("--cpus {}", host_list(&hosts, 0)[0]["host"]["cpus"]);
    let mut full = ["full1", "full2", "full3"].map(|name| schedule(name, &all_cpus));
    full.sort_unstable();
    assert_eq!(full, [0, 1, 2]);
    expect_rejected(
        &run_sleep_container(&docker, "more", "--cpus 0.5"),
        "0.5 CPUs free: not host0, host1, host2",
    );
    docker.ok(&["rm", "-f", "full1", "full2", "full3"]);
    hosts.run_berth(0, &["cluster", "set", "--strategy", "binpack"]).ok();
    assert_eq!(schedule("first", "-m 64m -e constraint:node==host1"), 1);
    assert_eq!([schedule("second", "-m 64m"), schedule("third", "")], [1, 1]);
}

/// moby/swarmkit#2373: a database was started on another node, with an empty volume.
#[test]
fn containers_are_placed_on_the_host_with_their_data() {
    need_root();
    let hosts = Hosts::start(&berth(), 2);
    hosts.join_all();
    let docker = cluster_docker_cli(&hosts, 0);
    let run = |flags: &str, script: &str| {
        let mut args: Vec<&str> = ["run", "--rm"].into_iter().chain(flags.split_whitespace()).collect();
        args.extend(["app", "sh", "-c", script]);
        docker.run(&args)
    };
    // An unused volume or network is not bound to a host: it follows the first container that uses it.
    docker.ok(&["volume", "create", "--label", "kept=yes", "data"]);
    let network = docker.ok(&["network", "create", "project"]);
    run(
        "-e constraint:node==host1 -v data:/data --network project",
        "echo kept > /data/file",
    )
    .ok();
    assert_eq!(
        hosts.docker(1)[0].ok(&["volume", "ls", "-q", "--filter", "label=kept=yes"]),
        "data"
    );
    assert_eq!(hosts.docker(0)[0].ok(&["volume", "ls", "-q"]), "");
    assert_eq!(
        docker.ok(&["network", "ls", "-q", "--no-trunc", "--filter", "name=project"]),
        network
    );
    assert_eq!(run("-v data:/data", "cat /data/file").ok(), "kept");
    expect_rejected(
        &run("-e constraint:node==host0 -v data:/data", "true"),
        "volume data: not host0",
    );
    // A volume with data stays on its host, even if no container uses it.
    hosts.docker(0)[0].ok(&["run", "--rm", "-v", "here:/data", "app", "touch", "/data/file"]);
    expect_rejected(
        &run("-e constraint:node==host1 -v here:/data", "true"),
        "volume here: not host1",
    );
    run_sleep_container(&docker, "busy", "-e constraint:node==host0").ok();
    let bind = format!("-v {}:/host", hosts.path(0, "shared").display());
    run_sleep_container(&docker, "bound", &bind).ok();
    assert_eq!(
        container_host_index(&docker, "bound"),
        0,
        "a bind mount refers to the host that received the request"
    );
    expect_berth_why_contains(
        &hosts,
        1,
        "bound",
        "if its host is lost, it waits for that host: path /",
    );
    docker.ok(&["network", "create", "later"]);
    run_sleep_container(&docker, "member", "--network project").ok();
    docker.ok(&["network", "connect", "later", "member"]);
    let networks = docker.ok(&[
        "inspect",
        "-f",
        "{{len .NetworkSettings.Networks}} {{.Node.Name}}",
        "member",
    ]);
    assert_eq!(networks, "2 host1");
}
