//! An unknown `berth.` label or Compose key is refused wherever a user gives it, and nowhere else.

use berth_harness::{CommandOutput, DockerCli};

use crate::{cluster_docker_cli, start_cluster};

const SUGGESTION: &str = "unknown label berth.statless: did you mean berth.stateless?";

fn run_line(docker: &DockerCli, line: &str) -> CommandOutput {
    docker.run(&line.split(' ').collect::<Vec<_>>())
}

#[test]
fn unknown_labels_and_keys_are_refused_where_they_are_given() {
    let hosts = start_cluster(1);
    let (local, cluster) = (&hosts.docker(0).remove(0), &cluster_docker_cli(&hosts, 0));

    run_line(cluster, "service create -d --name web --replicas 0 app true").ok();
    for (docker, line) in [
        (local, "create -l LABEL app true"),
        (cluster, "create -l LABEL app true"),
        (cluster, "service create -d -l LABEL app true"),
        (cluster, "service create -d --container-label LABEL app true"),
        (cluster, "service update -d --label-add LABEL web"),
        (cluster, "service update -d --container-label-add LABEL web"),
    ] {
        run_line(docker, &line.replace("LABEL", "berth.statless=true")).assert_fails(SUGGESTION);
    }

    // A client that copies a container sends the labels of its image too.
    run_line(local, "create --name base app true").ok();
    local.ok(&["commit", "-c", "LABEL berth.statless=true", "base", "labelled"]);
    for docker in [local, cluster] {
        run_line(docker, "create labelled true").ok();
        run_line(docker, "create -l berth.statless=true -l berth.host=a labelled true").ok();
    }

    let file = hosts.path(0, "compose.yaml");
    let compose = |keys: &str, command: &str| {
        let text = format!("services: {{db: {{image: app, command: sleep 10000, stop_signal: KILL, {keys}}}}}");
        std::fs::write(&file, text).unwrap();
        let line = format!("compose -p shop -f {} {command}", file.display());
        hosts.run_berth(0, &line.split(' ').collect::<Vec<_>>())
    };
    compose("", "up -d").ok();
    for command in ["up -d", "run db true", "config -q"] {
        compose("volume: []", command).assert_fails("did you mean volumes?");
        compose("labels: [berth.statless=true]", command).assert_fails(SUGGESTION);
    }
    for command in ["ps", "restart", "stop", "down"] {
        let output = compose("volume: []", command);
        output.ok();
        assert!(output.stderr.contains("did you mean volumes?"), "{command}: {output:?}");
    }
    assert_eq!(local.ok(&["ps", "-aq", "-f", "name=shop"]), "");
}
