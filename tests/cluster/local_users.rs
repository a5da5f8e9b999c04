//! What a host's users and web pages get at its ports, with real clients, on a member and on a gateway.

use std::process::Command;

use berth_harness::{Hosts, Process, need_root, run, until};

use crate::{TIMEOUT, berth, put_key, run_shell_on_host};

const ROOT: u32 = 0;
/// Debian's user `daemon`, whose group gets the engine's socket.
const GROUP_MEMBER: u32 = 1;
const NOBODY: u32 = 65_534;

/// Commands, and whether an ordinary user's succeed. `$OWN` is the host's address in its network.
const COMMANDS: [(&str, bool); 19] = [
    ("curl -f -XPUT localhost:2379/v2/keys/message -d value=1", true),
    ("curl -f localhost:2379/v2/keys/message", true),
    ("curl -f localhost:2379/v2/members", true),
    ("curl -f localhost:2379/berth/problems", true),
    ("curl -f localhost:8500/v1/catalog/services", true),
    ("etcdctl put /open 1", true),
    ("etcdctl lock /lock true", true),
    ("etcdctl endpoint health", true),
    ("etcdctl get --prefix / | grep /open", true),
    ("etcdctl get --prefix / | grep hunter2", false),
    ("curl -f 'localhost:2379/v2/keys/?recursive=true' | grep hunter2", false),
    ("curl -f localhost:2379/v2/keys/projects/shop/token", false),
    ("curl -f $OWN:2379/v2/keys/projects/shop/token", false),
    ("curl -f '[::1]:2379/v2/keys/projects/shop/token'", false),
    ("curl -f localhost:2379/berth/hosts", false),
    ("curl -f localhost:2379/berth/backup -o /dev/null", false),
    ("etcdctl del --prefix /projects/blog/", false),
    ("etcdctl user list", false),
    ("etcdctl defrag", false),
];

/// The first host is the only member, and the second a gateway.
fn start_member_and_gateway() -> Hosts {
    need_root();
    let flags = "--socket-group daemon --listen-client [::]:2379 --consul-addr 127.0.0.1:8500";
    let flags: Vec<&str> = flags.split(' ').collect();
    let hosts = Hosts::start_with(&berth(), &[&flags, &flags]);
    hosts.join_all();

    put_key(&hosts, 0, "projects/shop/token", "hunter2");
    run_shell_on_host(&hosts, 0, "ETCDCTL_API=3 etcdctl put /projects/shop/token hunter2");
    hosts
}

fn succeeds(hosts: &Hosts, host: u8, uid: u32, script: &str) -> bool {
    let mut command = Command::new("setpriv");
    command
        .args([format!("--reuid={uid}"), format!("--regid={uid}")])
        .args(["--clear-groups", "sh", "-c", script])
        .env("ETCDCTL_API", "3")
        .env("OWN", hosts.lan.address(host).to_string())
        .current_dir("/");
    hosts.lan.on_host(host, || run(&mut command, TIMEOUT)).code == 0
}

#[test]
fn ordinary_users_get_all_keys_but_those_of_projects() {
    let hosts = start_member_and_gateway();

    for (host, (script, is_open)) in [0, 1]
        .into_iter()
        .flat_map(|host| COMMANDS.map(|command| (host, command)))
    {
        let results = [ROOT, GROUP_MEMBER, NOBODY].map(|uid| succeeds(&hosts, host, uid, script));
        assert_eq!(results, [true, true, is_open], "host {host}: {script}");
    }

    // The port's own settings have admitted another machine, whose users it cannot know.
    for (from, to) in [(0, 1), (1, 0)] {
        let script = format!("curl -f {}:2379/v2/keys/projects/shop/token", hosts.lan.address(to));
        assert!(succeeds(&hosts, from, NOBODY, &script), "{script}");
    }
}

#[test]
fn pages_of_other_sites_get_nothing() {
    let hosts = start_member_and_gateway();
    let urls = [
        "localhost:2379/v2/keys/",
        "localhost:2379/ui",
        "localhost:8500/v1/catalog/services",
    ];

    for (host, url) in [0, 1].into_iter().flat_map(|host| urls.map(|url| (host, url))) {
        for (headers, is_served) in [
            ("-H 'Origin: http://other.example'".to_owned(), false),
            ("-H 'Sec-Fetch-Site: cross-site'".to_owned(), false),
            ("-H 'Host: other.example'".to_owned(), false),
            (format!("-H 'Host: host{host}.other.example'"), false),
            (format!("-H 'Host: host{host}.local'"), true),
            ("-H 'Host: keys.berth.internal:2379'".to_owned(), true),
            (
                "-H 'Sec-Fetch-Site: cross-site' -H 'Sec-Fetch-Mode: navigate'".to_owned(),
                true,
            ),
        ] {
            let script = format!("curl -f {headers} {url}");
            assert_eq!(
                succeeds(&hosts, host, ROOT, &script),
                is_served,
                "host {host}: {script}"
            );
        }
    }
}

#[test]
fn ambassador_of_root_lends_its_clients_no_rights() {
    let hosts = start_member_and_gateway();
    let register = "curl -f -XPUT localhost:2379/v2/keys/services/store/2379-tcp -d value=127.0.0.1:2379";
    assert!(succeeds(&hosts, 0, NOBODY, register));

    for host in [0, 1] {
        let mut command = berth().command(&["ambassador", "store", "--listen", "127.0.0.1:7000"]);
        let _ambassador = hosts
            .lan
            .on_host(host, || Process::start(&mut command, &hosts.path(host, "ambassador")));
        let reads = |key: &str| succeeds(&hosts, host, NOBODY, &format!("curl -f 127.0.0.1:7000/v2/keys/{key}"));

        until("the ambassador", TIMEOUT, || reads("services").then_some(()));
        assert!(!reads("projects/shop/token"), "host {host}");
    }
}
