//! Clients at the socket of a cluster: each works there as on one host, whichever host it asks.

use std::fs;
use std::os::unix::fs::symlink;
use std::process::Command;

use berth_harness::{Berth, Hosts, Scratch, busybox_rootfs, need_root, run};

use crate::debian13::programs;
use crate::docker_py::newest;
use crate::programs::{LONG, clean, need, source};

const PROJECT: &str = "
services:
  web:
    image: app
    command: sh -c 'echo from web; exec sleep 1000'
    depends_on: [db]
    stop_signal: SIGKILL
  db:
    image: app
    command: sh -c 'echo it is me > /data/index.html; exec httpd -f -h /data'
    volumes: ['data:/data']
    stop_signal: SIGKILL
volumes:
  data:
";

fn cluster(count: u8) -> Hosts {
    need_root();
    let hosts = Hosts::start(&Berth::new(env!("CARGO_BIN_EXE_berth")), count);
    hosts.join_all();
    hosts
}

fn socket(hosts: &Hosts, at: u8) -> String {
    format!("unix://{}", hosts.path(at, "cluster.sock").display())
}

#[test]
fn the_newest_docker_py_works_at_the_socket_of_a_cluster() {
    let hosts = cluster(2);
    let scratch = Scratch::new();
    let mut python = clean("/usr/bin/python3", scratch.path());
    python
        .env("PYTHONPATH", newest())
        .env("PYTHONDONTWRITEBYTECODE", "1")
        .arg(source("python/docker_containers.py"))
        .arg(socket(&hosts, 1))
        .arg(busybox_rootfs(scratch.path()))
        .arg("host1");
    run(&mut python, LONG).ok();
}

/// One host is asked to start a project, and the other one for everything else.
#[test]
fn projects_are_the_same_from_every_host_with_each_client() {
    need("/usr/bin/docker-compose", "docker-compose");
    let hosts = cluster(2);
    // The image is on one of them, as after a build.
    hosts.docker(0)[0].ok(&["rmi", "app"]);
    let scratch = Scratch::new();
    let project = scratch.join("project");
    fs::create_dir(&project).unwrap();
    fs::write(project.join("compose.yaml"), PROJECT).unwrap();
    let plugins = scratch.join("docker/cli-plugins");
    fs::create_dir_all(&plugins).unwrap();
    let plugin = "usr/libexec/docker/cli-plugins/docker-compose";
    symlink(programs().join(plugin), plugins.join("docker-compose")).unwrap();
    let compose = |client: usize, at: u8, words: &[&str]| {
        let mut command: Command = match client {
            0 => clean("/usr/bin/docker-compose", scratch.path()),
            1 => clean(programs().join("usr/bin/docker"), scratch.path()),
            _ => clean(env!("CARGO_BIN_EXE_berth"), scratch.path()),
        };
        command
            .env("DOCKER_CONFIG", scratch.join("docker"))
            .env("DOCKER_HOST", socket(&hosts, at))
            .env("BERTH_HOST", socket(&hosts, at))
            .current_dir(&project);
        command.args((client > 0).then_some("compose")).args(words);
        let done = run(&mut command, LONG);
        assert_eq!(done.code, 0, "client {client} at host {at}, {words:?}: {done:?}");
        done.stdout
    };
    for client in 0..3 {
        compose(client, 1, &["up", "-d"]);
        let page = compose(client, 0, &["exec", "-T", "web", "wget", "-qO-", "http://db/"]);
        assert_eq!(page, "it is me\n");
        assert!(compose(client, 0, &["logs", "web"]).contains("from web"));
        assert_eq!(
            compose(client, 0, &["ps", "-q"]).lines().count(),
            2,
            "client {client}"
        );
        // What is the same already stays.
        let before = hosts.docker(1)[0].ok(&["ps", "-q"]);
        compose(client, 0, &["up", "-d"]);
        assert_eq!(hosts.docker(1)[0].ok(&["ps", "-q"]), before, "client {client}");
        compose(client, 0, &["down", "-v"]);
        for at in 0..2 {
            let docker = &hosts.docker(at)[0];
            for words in [
                &["ps", "-aq"][..],
                &["volume", "ls", "-q"],
                &["network", "ls", "-q", "--filter", "type=custom"],
            ] {
                assert_eq!(docker.ok(words), "", "client {client}, host {at}, {words:?}");
            }
        }
    }
}
