//! Hosts that differ from the defaults: only IPv6, other peer ports, user namespaces, an HTTP proxy.

use std::net::TcpListener;

use berth_harness::{CommandOutput, DockerCli, Hosts, eventually, need_root, run};
use serde_json::json;

use crate::{TIMEOUT, berth, cluster_docker_cli, expect_key, expect_voters, put_key, run_shell_on_host};

fn run_line(docker: &DockerCli, line: &str) -> CommandOutput {
    docker.run(&line.split_whitespace().collect::<Vec<_>>())
}

fn expect_output(expected: &str, command: impl Fn() -> CommandOutput) {
    eventually(expected, TIMEOUT, || command().stdout.contains(expected).then_some(()));
}

#[test]
fn cluster_works_without_ipv4_and_with_other_peer_ports() {
    need_root();
    let flags: [&[&str]; 4] = [
        &["--listen-peer=0.0.0.0:12380"],
        &["--listen-peer=127.0.0.1:12381"],
        &[],
        &["--listen-peer=[::]:12383"],
    ];
    let hosts = Hosts::start_with(&berth(), &flags);
    let _taken = [0, 1, 3].map(|host| hosts.lan.on_host(host, || TcpListener::bind("[::]:2380").unwrap()));
    for host in 0..4 {
        // The kernel adds a temporary address, and prefers it as a source.
        let script = format!(
            "cd /proc/sys/net/ipv6/conf/eth0; echo 2 >use_tempaddr; echo 0 >accept_dad; ip -4 addr flush dev eth0
             ip addr add 2001:db8::1{host}/64 dev eth0 nodad mngtmpaddr"
        );
        run_shell_on_host(&hosts, host, &script);
    }
    hosts.join_all();
    expect_voters(&hosts, 3);
    put_key(&hosts, 3, "from", "gateway");
    expect_key(&hosts, 1, "from", "gateway");

    let docker = cluster_docker_cli(&hosts, 3);
    let serve = "run -d --name web --stop-signal KILL -e constraint:node==host1 -p 80:80 app httpd -f -h /etc";
    run_line(&docker, serve).ok();
    expect_output("[2001:db8::11]:80", || {
        hosts.run_berth(3, &["get", "/services/web/80-tcp"])
    });
    hosts.run_berth(3, &["lookup", "web"]).ok();
    let fetch = "run --rm -e constraint:node==host3 app wget -qO- http://web.berth/hosts";
    expect_output("localhost", || run_line(&docker, fetch));
    run_line(&docker, "service create -d --no-resolve-image -p 12383:80 app true").assert_fails("Berth's store");

    hosts.run_berth(2, &["leave"]).ok();
    expect_output("name=host3 peerURLs=https://[2001:db8::13]:12383", || {
        hosts.run_berth(0, &["member", "list"])
    });
    expect_voters(&hosts, 3);
}

#[test]
fn private_secrets_and_configs_have_their_owner_in_a_user_namespace() {
    need_root();
    let hosts = Hosts::start_with(&berth(), &[&["--userns-range", "200000+65536"]]);
    hosts.join_all();
    let (docker, file) = (cluster_docker_cli(&hosts, 0), hosts.path(0, "key"));
    std::fs::write(&file, "private;").unwrap();
    for kind in ["secret", "config"] {
        docker.ok(&[kind, "create", "key", file.to_str().unwrap()]);
    }
    let unmapped = r#"--container-label berth.options={"UsernsMode":"host"}"#;
    for (name, uid, flags) in [
        ("mapped", 999, ""),
        ("unmapped", 999, unmapped),
        ("outside", 70_000, ""),
    ] {
        let create = format!(
            "service create -d --no-resolve-image --name {name} --stop-signal KILL --user 999:7 {flags} \
             --secret source=key,uid={uid},mode=0400 --config source=key,gid=7,mode=0040 app sleep 999"
        );
        run_line(&docker, &create).ok();
    }
    for task in ["mapped.1", "unmapped.1"] {
        expect_output("private;private;", || {
            docker.run(&["exec", task, "cat", "/run/secrets/key", "/key"])
        });
    }
    run_line(&docker, "exec -u 998 mapped.1 cat /run/secrets/key").assert_fails("Permission denied");
    expect_output("outside the ID range", || {
        run_line(&docker, "service ps --no-trunc outside")
    });
    hosts.run_berth(0, &["leave"]).ok();
}

#[test]
fn proxies_of_the_docker_config_reach_builds_and_containers() {
    need_root();
    let hosts = Hosts::start(&berth(), 1);
    let project = hosts.path(0, "shop");
    std::fs::create_dir(&project).unwrap();
    let write = |name: &str, text: &str| std::fs::write(project.join(name), text).unwrap();
    let output = |line: &str| {
        let mut command = hosts.command(0, "berth.sock", &line.split(' ').collect::<Vec<_>>());
        run(command.current_dir(&project).env("DOCKER_CONFIG", &project), TIMEOUT)
            .ok()
            .to_owned()
    };
    let mut config = json!({ "proxies": { "default": { "httpProxy": "http://p", "noProxy": "lan" } } });
    write("config.json", &config.to_string());
    write(
        "Dockerfile",
        "FROM app\nRUN echo $http_proxy >/built\nCMD echo \"$(cat /built),$HTTP_PROXY,$no_proxy\"",
    );
    write("compose.yaml", "services: {web: {build: ., image: web}}");
    for line in ["compose up", "compose run --rm -T web", "run --rm web"] {
        let text = output(line);
        assert!(
            text.contains("http://p,http://p,lan,keys.berth.internal"),
            "{line}: {text}"
        );
    }
    assert!(!output("image inspect web").contains("http://p"));
    output("build --no-cache -t own --build-arg http_proxy=mine .");
    assert_eq!(
        output("run --rm -e HTTP_PROXY= -e no_proxy=x own"),
        "mine,,x,keys.berth.internal"
    );
    config["proxies"][format!("unix://{}", hosts.path(0, "berth.sock").display())] = json!({ "httpProxy": "q" });
    write("config.json", &config.to_string());
    assert_eq!(output("run --rm own"), "mine,q,keys.berth.internal");
    output("run -d --name main --stop-signal KILL app sleep 1000");
    assert_eq!(
        output("run --rm --network container:main own"),
        "mine,q,keys.berth.internal"
    );
    assert!(output("exec main cat /proc/self/environ").contains("no_proxy=keys.berth.internal"));
    output("rm -f main");
    output("compose down");
}
