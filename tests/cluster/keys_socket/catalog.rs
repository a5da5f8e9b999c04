//! An address is listed only while it serves, and a restart of Berth fails no lookup.

use std::io::{Read, Write};
use std::net::{TcpStream, UdpSocket};

use berth_harness::{DockerCli, Hosts, eventually};
use berth_wire::access::KEYS_HOST;
use nix::sys::signal::{Signal, kill};
use nix::unistd::Pid;

use super::{App, SOCKET, docker_ok, next_event};
use crate::{
    TIMEOUT, berth, cluster_docker_cli, expect_berth_why_contains, registered_addresses, run_shell_on_host,
    start_cluster,
};

/// Asks for the A records of `web.berth`.
const QUESTION: &[u8] = b"\0\x01\x01\0\0\x01\0\0\0\0\0\0\x03web\x05berth\0\0\x01\0\x01";

/// Waits until DNS, v2 and Consul's API all give the container `client` these addresses.
fn expect_found(docker: &DockerCli, name: &str, expected: &[&str]) {
    let client = App::find(docker, "client");
    let mut expected = expected.to_vec();
    expected.sort_unstable();
    eventually(&format!("{name} at {expected:?}"), TIMEOUT, || {
        let listing = client.request("GET", &format!("services/{name}"), "").json();
        let keys = listing["node"]["nodes"].as_array()?.iter();
        let by_v2 = keys.map(|node| node["value"].as_str().unwrap().to_owned());
        let records = docker
            .run(&[
                "exec",
                "client",
                "busybox",
                "nslookup",
                "-type=a",
                &format!("{name}.berth"),
            ])
            .stdout;
        let by_dns = records
            .lines()
            .filter_map(|line| Some(format!("{}:80", line.strip_prefix("Address: ")?)));
        let mut all = [by_v2.collect(), by_dns.collect(), client.listed(name)];
        all.iter_mut().for_each(|found| found.sort_unstable());
        all.iter().all(|found| *found == expected).then_some(())
    });
}

#[test]
fn lookups_omit_a_host_that_does_not_serve() {
    let hosts = start_cluster(3);
    let docker = hosts.docker(0).remove(0);
    let client = App::run(&docker, "client", "");
    let [near, far] = [0, 2].map(|host| {
        App::run(
            &hosts.docker(host)[0],
            &format!("web{host}"),
            "-l berth.service=web --expose 80",
        );
        client.expect_reachable(&format!("services/web{host}/80-tcp"))
    });
    let nearest = docker_ok(&docker, "exec client busybox nslookup -type=a near.web.berth");
    let has = |address: &str| nearest.split_whitespace().any(|ip| address == format!("{ip}:80"));
    assert!(has(&near) && !has(&far), "{nearest}");

    // The host keeps its lease in both cases.
    let forwarding = [0, 1].map(|value| format!("echo {value} > /proc/sys/net/ipv4/ip_forward"));
    let probes = ["-I", "-D"].map(|action| format!("iptables {action} INPUT -p udp -j DROP"));
    for [fault, repair] in [forwarding, probes] {
        expect_found(&docker, "web", &[&near, &far]);
        run_shell_on_host(&hosts, 2, &fault);
        expect_found(&docker, "web", &[&near]);
        assert_eq!(registered_addresses(&hosts, 0, "web").len(), 2);
        expect_berth_why_contains(&hosts, 0, "web", "other hosts omit host2");
        // Nothing else would remain.
        expect_found(&docker, "web2", &[&far]);
        run_shell_on_host(&hosts, 2, &repair);
    }
    expect_found(&docker, "web", &[&near, &far]);

    let cluster = cluster_docker_cli(&hosts, 0);
    docker_ok(&cluster, "network create -d overlay private");
    docker_ok(
        &cluster,
        "service create -d --name shop --network private -p 8000:80 --stop-signal KILL app httpd -f",
    );
    assert!(client.expect_reachable("services/shop/80-tcp").ends_with(":8000"));
}

#[test]
fn lookups_wait_while_berth_restarts() {
    berth_harness::need_root();
    let mut hosts = Hosts::start(&berth(), 1);
    let docker = hosts.docker(0).remove(0);
    docker_ok(&docker, "network create shop");
    let web = App::run(&docker, "web", "--expose 80 -p 80:80");
    let clients = ["shop", "bridge"].map(|network| {
        let client = App::run(&docker, network, &format!("--network {network}"));
        client.expect_reachable("services/web/80-tcp");
        let servers = docker_ok(&docker, &format!("exec {network} cat /etc/resolv.conf"));
        let server = servers
            .lines()
            .find_map(|line| line.strip_prefix("nameserver "))
            .unwrap()
            .to_owned();
        (client, server)
    });
    let mut watch = web.watch("services/web", "recursive=true&stream=true");
    web.put("services/web/8080-tcp", "ttl=600");
    assert_eq!(next_event(&mut watch)["node"]["key"], "/services/web/8080-tcp");
    for is_killed in [false, true] {
        if is_killed {
            hosts.process(0).kill();
        } else {
            assert!(hosts.process(0).stop().success());
        }
        let waiting = clients.each_ref().map(|(client, server)| {
            client.inside(|| {
                let (dns, mut http) = (
                    UdpSocket::bind("0.0.0.0:0").unwrap(),
                    TcpStream::connect(SOCKET).unwrap(),
                );
                dns.send_to(QUESTION, (&**server, 53)).unwrap();
                write!(http, "GET /v2/keys/services/web HTTP/1.0\r\nHost: {KEYS_HOST}\r\n\r\n").unwrap();
                (dns, http)
            })
        });
        hosts.start_host(0, "host0");
        for (dns, mut http) in waiting {
            dns.set_read_timeout(Some(TIMEOUT)).unwrap();
            http.set_read_timeout(Some(TIMEOUT)).unwrap();
            let (mut answer, mut response) = ([0; 512], String::new());
            dns.recv(&mut answer).unwrap();
            assert_eq!(
                (answer[3] & 0xf, answer[7]),
                (0, 1),
                "the response's code, and its records"
            );
            http.read_to_string(&mut response).unwrap();
            assert!(response.contains("/services/web/80-tcp"), "{response}");
        }
    }
}

#[test]
fn a_watch_learns_of_a_container_that_ended_during_a_restart() {
    berth_harness::need_root();
    let mut hosts = Hosts::start(&berth(), 1);
    let docker = hosts.docker(0).remove(0);
    let client = App::run(&docker, "client", "");
    for name in ["one", "two", "three"] {
        let app = App::run(&docker, name, "--expose 80");
        client.expect_reachable(&format!("services/{name}/80-tcp"));
        let listing = client.request("GET", &format!("services/{name}"), "");
        let since = listing.header("x-etcd-index").unwrap().parse::<u64>().unwrap() + 1;
        assert!(hosts.process(0).stop().success());
        kill(Pid::from_raw(app.pid.parse().unwrap()), Signal::SIGKILL).unwrap();
        let query = format!("services/{name}?wait=true&recursive=true&waitIndex={since}");
        std::thread::scope(|scope| {
            let watch = scope.spawn(|| client.request("GET", &query, "").json());
            hosts.start_host(0, "host0");
            let event = watch.join().unwrap();
            assert!(event["errorCode"] == 401 || event["action"] == "delete", "{event}");
        });
    }
}
