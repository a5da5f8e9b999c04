//! The cluster socket behaves like a host's own, and names work as they did before `berth up`.

use std::io::{Read as _, Write as _};
use std::os::unix::net::UnixStream;

use berth_harness::{Hosts, Process, need_root, until};

use crate::{PATIENCE, at_cluster, berth, cluster, door, only_on, sleeper};

#[test]
fn one_connection_takes_several_requests_and_every_response_has_the_version() {
    let hosts = cluster(2);
    only_on(&hosts, 1, || sleeper(&door(&hosts, 0), "web", "")).ok();
    let requests = [
        ("HEAD /_ping", ""),
        ("GET /containers/json", ""),
        ("GET /containers/missing/json", ""),
        ("GET /containers/web/logs?stdout=1", ""),
        ("POST /containers/web/exec", r#"{"Cmd":["true"]}"#),
        ("POST /containers/web/pause", ""),
    ];
    let mut client = UnixStream::connect(hosts.path(0, "cluster.sock")).unwrap();
    client.set_read_timeout(Some(PATIENCE)).unwrap();
    for (line, body) in requests {
        let length = body.len();
        write!(client, "{line} HTTP/1.1\r\nHost: docker\r\nContent-Type: application/json\r\nContent-Length: {length}\r\n\r\n{body}").unwrap();
    }
    client
        .write_all(b"GET /version HTTP/1.1\r\nHost: docker\r\nConnection: close\r\n\r\n")
        .unwrap();
    let mut text = String::new();
    client.read_to_string(&mut text).unwrap();
    let statuses: Vec<&str> = text
        .split("HTTP/1.1 ")
        .skip(1)
        .map(|response| &response[..3])
        .collect();
    assert_eq!(
        statuses,
        ["200", "200", "404", "200", "201", "204", "200"],
        "{text}"
    );
    for (header, count) in [
        ("api-version: ", 7),
        ("server: berth/", 7),
        ("ostype: linux", 7),
        ("connection: close", 1),
    ] {
        assert_eq!(
            text.to_lowercase().matches(header).count(),
            count,
            "{header}: {text}"
        );
    }
}

#[test]
fn a_build_begins_with_the_image_that_got_its_tag_last_on_any_host() {
    let hosts = cluster(2);
    let build = |at: u8, tag: &str, dockerfile: &str| {
        let context = hosts.path(at, tag);
        std::fs::create_dir_all(&context).unwrap();
        std::fs::write(context.join("Dockerfile"), dockerfile).unwrap();
        at_cluster(
            &hosts,
            at,
            &["build", "-q", "-t", tag, &context.to_string_lossy()],
        )
    };
    for (at, version) in [(0, "old"), (1, "new")] {
        build(at, "base", &format!("FROM app\nRUN echo {version} > /version")).ok();
    }
    build(1, "tools", "FROM app\nRUN echo tool > /tool").ok();
    until("a build from the new base", PATIENCE, || {
        (build(
            0,
            "site",
            "FROM base\nCOPY --from=tools /tool /tool\nRUN grep new /version",
        )
        .code
            == 0)
            .then_some(())
    });
}

#[test]
fn a_name_leads_to_the_containers_own_address_on_its_host() {
    need_root();
    let hosts = Hosts::start(&berth(), 2);
    let serve = "run -d --name web --stop-signal KILL -p 8000:80 app httpd -f -h /www";
    hosts.docker(0)[0].ok(&serve.split(' ').collect::<Vec<_>>());
    hosts.join_all();
    until("the published address", PATIENCE, || {
        (crate::registered(&hosts, 1, "web") == ["192.0.2.1:8000"]).then_some(())
    });
    for (at, url) in [(0, "http://web.berth/"), (1, "http://web.berth:8000/")] {
        until(url, PATIENCE, || {
            let fetched = hosts.docker(at)[0].run(&["run", "--rm", "app", "wget", "-qO-", url]);
            fetched.stdout.contains("hello").then_some(())
        });
    }
}

#[test]
fn a_container_that_mounts_the_sockets_keeps_them_when_berth_restarts() {
    let mut hosts = cluster(1);
    let (own, shared) = (hosts.path(0, "berth.sock"), hosts.path(0, "cluster.sock"));
    let flags = format!(
        "-v {}:/own.sock:ro -v {}:/tmp/cluster.sock",
        own.display(),
        shared.display()
    );
    sleeper(&hosts.docker(0)[0], "traefik", &flags).ok();
    let pid = hosts.docker(0)[0].inspect("traefik", "/State/Pid");
    for _ in 0..2 {
        assert!(hosts.process(0).stop().success());
        hosts.begin(0, "host0");
        for name in ["own.sock", "tmp/cluster.sock"] {
            let path = std::path::PathBuf::from(format!("/proc/{pid}/root/{name}"));
            until(name, PATIENCE, || {
                berth_harness::request_unix(&path, "GET", "/_ping", &[], b"").ok()
            });
        }
    }
    until("a read-only mount", PATIENCE, || {
        (hosts.docker(0)[0]
            .run(&["exec", "traefik", "touch", "/own.sock"])
            .code
            != 0)
            .then_some(())
    });
}

#[test]
fn a_range_of_events_that_ends_before_it_begins_is_refused() {
    let hosts = cluster(1);
    door(&hosts, 0)
        .run(&["events", "--since", "1h", "--until", "2h"])
        .refused("cannot be after `until` time");
}

#[test]
fn clients_that_leave_a_silent_container_hold_no_connection() {
    let mut hosts = cluster(1);
    let docker = door(&hosts, 0);
    sleeper(&docker, "web", "").ok();
    let pid = hosts.process(0).id();
    let descriptors = || std::fs::read_dir(format!("/proc/{pid}/fd")).unwrap().count();
    let before = descriptors();
    let attach = |number: u8| {
        let log = hosts.path(0, &format!("attach{number}"));
        Process::start(&mut docker.command(&["attach", "--no-stdin", "web"]), &log)
    };
    let mut clients: Vec<_> = (0..10).map(attach).collect();
    let attached = [
        "events",
        "--since",
        "1",
        "--until",
        "0s",
        "--filter",
        "event=attach",
    ];
    until("ten clients", PATIENCE, || {
        (hosts.docker(0)[0].ok(&attached).lines().count() == 10).then_some(())
    });
    clients.iter_mut().for_each(Process::kill);
    until("their connections to close", PATIENCE, || {
        (descriptors() < before + 10).then_some(())
    });
}
