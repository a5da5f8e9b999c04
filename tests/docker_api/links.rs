//! Legacy `--link` on the default network: `/etc/hosts` entries, environment variables, and updates after a restart.

use std::time::Duration;

use berth_harness::{CommandOutput, DockerCli, until};

use crate::{TestBench, with_each_client};

const TIMEOUT: Duration = Duration::from_secs(30);

#[test]
fn link_adds_hosts_entry_and_environment_variables() {
    with_each_client(&[], |bench| {
        let docker = &bench.docker;
        docker.ok(&[
            "run",
            "-d",
            "--name",
            "db",
            "-h",
            "data",
            "-e",
            "SECRET=x=y",
            "--expose",
            "5432",
            "--expose",
            "53/udp",
            "app",
            "httpd",
            "-f",
            "-p",
            "5432",
            "-h",
            "/www",
        ]);
        docker.ok(&[
            "run",
            "-d",
            "--name",
            "web",
            "--link",
            "db:my-db",
            "-e",
            "MY_DB_ENV_SECRET2=own",
            "app",
            "sleep",
            "1000",
        ]);
        let address = bench.container_address("db");
        let hosts = docker.ok(&["exec", "web", "cat", "/etc/hosts"]);
        assert!(
            hosts.lines().any(|line| line == format!("{address}\tmy-db data db")),
            "{hosts}"
        );
        assert_link_variables(bench, &address);
        assert!(fetch_via_link(docker, "my-db").stdout.contains("hello"));
        assert_eq!(
            docker.ok(&["inspect", "-f", "{{.HostConfig.Links}}", "web"]),
            "[/db:/web/my-db]"
        );
        let names = docker.ok(&["ps", "--filter", "name=db", "--no-trunc", "--format", "{{.Names}}"]);
        assert!(names.contains("web/my-db"), "{names}");
        assert_link_follows_restart(bench, &address);
    });
}

fn fetch_via_link(docker: &DockerCli, name: &str) -> CommandOutput {
    let address = format!("http://{name}:5432/index.html");
    let args = ["exec", "web", "busybox", "timeout", "5", "wget", "-q", "-O", "-"];
    docker.run(&[&args[..], &[&address]].concat())
}

fn assert_link_variables(bench: &TestBench, address: &str) {
    let docker = &bench.docker;
    let environment = docker.ok(&["exec", "web", "sh", "-c", "tr '\\0' '\\n' < /proc/1/environ"]);
    let mut link_variables: Vec<&str> = environment.lines().filter(|line| line.starts_with("MY_DB_")).collect();
    // Sort the user's own environment variable first, because its position among the variables added by
    // `--link` is unspecified.
    link_variables.sort_unstable_by_key(|line| !line.contains("SECRET2"));
    assert_eq!(
        link_variables,
        [
            "MY_DB_ENV_SECRET2=own",
            &format!("MY_DB_PORT=udp://{address}:53"),
            &format!("MY_DB_PORT_53_UDP=udp://{address}:53"),
            &format!("MY_DB_PORT_53_UDP_ADDR={address}"),
            "MY_DB_PORT_53_UDP_PORT=53",
            "MY_DB_PORT_53_UDP_PROTO=udp",
            &format!("MY_DB_PORT_5432_TCP=tcp://{address}:5432"),
            &format!("MY_DB_PORT_5432_TCP_ADDR={address}"),
            "MY_DB_PORT_5432_TCP_PORT=5432",
            "MY_DB_PORT_5432_TCP_PROTO=tcp",
            "MY_DB_NAME=/web/my-db",
            "MY_DB_ENV_SECRET=x=y",
        ]
    );
    let added = docker.ok(&["exec", "web", "env"]);
    assert!(added.contains("MY_DB_NAME=/web/my-db"), "{added}");
}

fn assert_link_follows_restart(bench: &TestBench, address: &str) {
    let docker = &bench.docker;
    // A restart assigns a new IP address, and `/etc/hosts` is updated.
    docker.ok(&["restart", "-t", "0", "db"]);
    let second = bench.container_address("db");
    if bench
        .engine
        .skip_if_reference_differs("dockerd may give the same address again")
    {
        return;
    }
    assert_ne!(*address, second);
    until("the new address in the hosts file", TIMEOUT, || {
        let hosts = docker.ok(&["exec", "web", "cat", "/etc/hosts"]);
        (hosts.contains(&format!("{second}\tmy-db")) && !hosts.contains(&format!("{address}\t"))).then_some(())
    });
    assert!(fetch_via_link(docker, "db").stdout.contains("hello"));
    docker.ok(&["rm", "--link", "/web/my-db"]);
    assert_eq!(docker.ok(&["inspect", "-f", "{{.HostConfig.Links}}", "web"]), "[]");
    assert_eq!(docker.ok(&["ps", "-q"]).lines().count(), 2, "both are still there");
}

#[test]
fn a_link_needs_a_running_container() {
    let bench = TestBench::new();
    let docker = &bench.docker;
    let refused = |args: &[&str], message: &str| {
        let finished = docker.run(args);
        assert_ne!(finished.code, 0);
        assert!(finished.stderr.contains(message), "{}", finished.stderr);
    };
    refused(
        &["run", "--link", "nothing:x", "app", "true"],
        "could not get container for nothing: No such container: nothing",
    );
    docker.ok(&["create", "--name", "db", "app", "sleep", "1000"]);
    refused(
        &["run", "--name", "web", "--link", "db", "app", "true"],
        "Cannot link to a non running container: /db AS /web/db",
    );
    docker.ok(&["start", "db"]);
    docker.ok(&["start", "-a", "web"]);
    refused(&["run", "--network", "host", "--link", "db", "app", "true"], "links");
    bench.finish();
}

#[test]
fn link_in_user_defined_network_is_a_private_alias() {
    let bench = TestBench::new();
    let docker = &bench.docker;
    let subnet = crate::networks::unique_subnet(&bench, 1);
    docker.ok(&["network", "create", "--subnet", &subnet, "net"]);
    docker.ok(&[
        "run",
        "-d",
        "--name",
        "db",
        "--network",
        "net",
        "app",
        "httpd",
        "-f",
        "-p",
        "80",
        "-h",
        "/www",
    ]);
    docker.ok(&[
        "run",
        "-d",
        "--name",
        "web",
        "--network",
        "net",
        "--link",
        "db:data",
        "app",
        "sleep",
        "1000",
    ]);
    docker.ok(&[
        "run",
        "-d",
        "--name",
        "other",
        "--network",
        "net",
        "app",
        "sleep",
        "1000",
    ]);
    let fetch = |from: &str| {
        docker
            .run(&[
                "exec",
                from,
                "busybox",
                "timeout",
                "2",
                "wget",
                "-q",
                "-O",
                "-",
                "http://data/index.html",
            ])
            .stdout
    };
    until("the alias", TIMEOUT, || fetch("web").contains("hello").then_some(()));
    assert_eq!(fetch("other"), "", "the alias is private to the linking container");
    bench.finish();
}
