//! No join, leave or restart lowers the protection of keys, or splits the registrations, in silence.

use berth_harness::{CommandOutput, Hosts, eventually, need_root};

use crate::{TIMEOUT, berth, expect_key, host_list, put_key, store_request};

fn run_line(hosts: &Hosts, host: u8, line: &str) -> CommandOutput {
    hosts.run_berth(host, &line.split_whitespace().collect::<Vec<_>>())
}

/// Runs a command that must succeed, and returns its messages.
fn messages(hosts: &Hosts, host: u8, line: &str) -> String {
    let output = run_line(hosts, host, line);
    output.ok();
    berth_harness::without_targets(&output.stderr)
}

fn assert_warns(hosts: &Hosts, host: u8, line: &str, expected: &str) {
    let text = messages(hosts, host, line);
    assert!(berth_harness::mentions(&text, expected), "{line}: {text}");
}

fn restart(hosts: &mut Hosts, host: u8, flags: &[&str]) {
    assert!(hosts.process(host).stop().success());
    hosts.start_host_with(host, &format!("host{host}"), flags);
}

#[test]
fn join_and_leave_compare_authentication() {
    need_root();
    let hosts = Hosts::start(&berth(), 3);
    let token = hosts.join_command(0).ok().replace("berth join ", "");
    let join = format!("join --keep-keys {token}");
    let assert_rejected = |reason: &str| {
        run_line(&hosts, 1, &join).assert_fails(reason);
        assert!(host_list(&hosts, 1).is_empty());
        assert_eq!(store_request(&hosts, 1, "GET", "/v2/keys/private", ""), None);
        eventually("one host", TIMEOUT, || (host_list(&hosts, 0).len() == 1).then_some(()));
    };
    for line in [
        "user add root:pw",
        "role add guest",
        "role grant guest --path /open/* --read",
    ] {
        messages(&hosts, 1, line);
    }
    assert_warns(&hosts, 1, "auth enable", "anonymous clients can still read /open/*,");
    let docker_join = hosts.docker(1)[0].run(&["swarm", "join", "--token", &token, &hosts.lan.address(0).to_string()]);
    docker_join.assert_fails("this host requires authentication and the cluster does not");
    messages(&hosts, 1, "-u root:pw set /private 1");
    assert_rejected("enable it there first");

    messages(&hosts, 0, "user add root:pw");
    messages(&hosts, 0, "auth enable");
    messages(&hosts, 0, "-u root:pw role grant guest --path /* --readwrite");
    assert_rejected("requires authentication to write /*");
    assert!(!hosts.log(0).contains("a host has joined"));
    // This role does not fit in the request, so the joining host compares the stores.
    for number in 0..9 {
        messages(
            &hosts,
            1,
            &format!("-u root:pw role grant guest --read --path /{number:01000}"),
        );
    }
    assert_rejected("requires authentication to write /*");
    assert!(hosts.log(0).contains("a host has joined"));

    messages(&hosts, 0, "-u root:pw role remove guest");
    messages(&hosts, 1, &join);
    assert_eq!(run_line(&hosts, 0, "-u root:pw get /private").ok(), "1");
    assert_warns(&hosts, 1, "leave --force", "lets anonymous clients read /");
    messages(&hosts, 2, &join);
    let docker_leave = hosts.docker(2)[0].run(&["swarm", "leave"]);
    docker_leave.assert_fails("this node has left the swarm, but authentication is disabled");
    assert!(host_list(&hosts, 2).is_empty());
    assert!(
        !messages(&hosts, 0, "leave").contains("warning"),
        "the last host keeps the users"
    );
}

#[test]
fn join_compares_prefix_client_certificates_and_container_access() {
    need_root();
    let mut hosts = Hosts::start(&berth(), 2);
    let mut certify = berth().command(&["cert", "peer", "--name", "host", "--hosts", "127.0.0.1"]);
    berth_harness::run(certify.current_dir(hosts.path(0, "")), TIMEOUT).ok();
    let strict = format!(
        "--prefix /apps --listen-client https://0.0.0.0:2379 --client-cert-auth --cert-file {0}/host.pem \
         --key-file {0}/host-key.pem --trusted-ca-file {0}/ca.pem",
        hosts.path(0, "").display()
    );
    restart(&mut hosts, 0, &strict.split(' ').collect::<Vec<_>>());
    let join = hosts.join_command(0).ok().replace("berth join", "join --keep-keys");
    run_line(&hosts, 1, &join).assert_fails("this host has --prefix /services and the cluster /apps");
    restart(&mut hosts, 1, &["--prefix=apps/", "--listen-client=0.0.0.0:2379"]);
    run_line(&hosts, 1, &join).assert_fails("would serve the same keys to the network");

    restart(&mut hosts, 1, &["--prefix=/apps"]);
    messages(&hosts, 1, "access containers off");
    put_key(&hosts, 1, "projects/shop/password", "x");
    run_line(&hosts, 1, &join).assert_fails("containers could read 1 existing keys");
    let joined = messages(&hosts, 1, &join.replace("--keep-keys", "--drop-keys"));
    for expected in ["requires client certificates", "container access to the keys API is on"] {
        assert!(joined.contains(expected), "{joined}");
    }

    restart(&mut hosts, 1, &["--listen-client=0.0.0.0:2379"]);
    for expected in [
        "--prefix (/apps on host0; /services on host1)",
        "to the network without them",
    ] {
        eventually(expected, TIMEOUT, || {
            (hosts.log(1).contains(expected) && messages(&hosts, 0, "hosts").contains(expected)).then_some(())
        });
    }
    assert_warns(&hosts, 1, "leave", "container access to the keys API is off");
    expect_key(&hosts, 1, "projects/shop/password", "x");
}
