//! Published ports lead only to live tasks of their own service, also on hosts that cannot read the store.

use std::net::UdpSocket;

use super::*;
use crate::network::sockets::Namespace;

const SERVICES: [(&str, u16); 2] = [("one", 8081), ("two", 8082)];

/// Waits until many requests in a row succeed, and checks meanwhile that no other service responds.
#[track_caller]
fn expect_only(cluster: &Fixture, index: u8, (name, port): (&str, u16)) {
    let succeeds = || {
        let page = cluster.fetch(index, port);
        assert!(page == name || is_error(&page, port), "{name} responds with {page:?}");
        page == name
    };
    expect_eq(|| (0..20).all(|_| succeeds()), true);
}

fn is_error(page: &str, port: u16) -> bool {
    page.contains(&format!(":{port}: "))
}

/// The reply fits the links, but not the tunnel.
fn assert_first_large_reply_arrives(cluster: &Fixture, task: &Task) {
    let bind = |port: u16| {
        let socket = UdpSocket::bind(("0.0.0.0", port)).unwrap();
        socket.set_read_timeout(Some(TIMEOUT)).unwrap();
        socket
    };
    let server = Namespace::of_process("task", task.pid).unwrap().enter(|| bind(53));
    let client = cluster.swarm.lan().run_in_bridge_netns(|| bind(0));
    client.send_to(b"?", (cluster.swarm.address(0), 5353)).unwrap();
    let (_, sender) = server.recv_from(&mut [0]).unwrap();
    server.send_to(&[0; 1_400], sender).unwrap();
    assert_eq!(client.recv(&mut [0; 2_000]).unwrap(), 1_400);
}

fn address_of(cluster: &Fixture, container: &str) -> String {
    cluster
        .swarm
        .docker(2)
        .inspect(container, "/NetworkSettings/Networks/bridge/IPAddress")
}

#[test]
fn host_that_reboots_without_quorum_serves_from_its_own_healthy_tasks() {
    let mut cluster = Fixture::start_berth();
    let tasks = SERVICES.map(|(name, port)| {
        cluster.swarm.build_app(name, name);
        let check = "--health-cmd 'test ! -e /sick' --health-interval 1s --health-retries 1";
        cluster
            .run_service(name, 3, &format!("--mode global {check} -p {port}:80 {name}"))
            .remove(2)
            .container
    });
    let addresses = tasks.each_ref().map(|task| address_of(&cluster, task));
    let saved = cluster.swarm.path(2, "data/engine/network/state.jsonl");
    let is_saved = |text: &String| {
        let mut lists = text
            .split(r#""endpoints":["#)
            .skip(1)
            .filter_map(|rest| rest.split(']').next());
        lists.any(|list| list.contains(&addresses[1]))
    };
    expect_that(|| std::fs::read_to_string(&saved).unwrap(), is_saved);

    cluster.swarm.power_off(2);
    cluster.swarm.hosts().start_host(2, "host2");
    cluster.docker_on(2, "run -d --name stranger two").ok();
    assert!(!addresses.contains(&address_of(&cluster, "stranger")));
    for service in SERVICES {
        expect_only(&cluster, 2, service);
    }
    assert_eq!(tasks.each_ref().map(|task| address_of(&cluster, task)), addresses);

    cluster.docker_on(2, &format!("exec {} touch /sick", tasks[0])).ok();
    expect_that(|| cluster.fetch(2, 8081), |page| is_error(page, 8081));
    expect_only(&cluster, 2, SERVICES[1]);
    cluster
        .docker_on(2, &format!("exec {} busybox rm /sick", tasks[0]))
        .ok();
    expect_only(&cluster, 2, SERVICES[0]);
}

#[test]
fn outdated_host_reaches_no_other_service_and_a_shutdown_is_announced() {
    let mut cluster = Fixture::start_berth();
    for (name, _) in SERVICES {
        cluster.swarm.build_app(name, name);
    }
    let old = cluster
        .run_service(
            "one",
            1,
            "--constraint node.hostname==host2 -p 8081:80 -p 5353:53/udp one",
        )
        .remove(0);
    let address = address_of(&cluster, &old.container);
    cluster.expect_page(8081, "one");
    assert_first_large_reply_arrives(&cluster, &old);
    assert!(cluster.swarm.hosts().process(1).stop().success());
    cluster.docker("service rm one").ok();
    expect_eq(|| cluster.docker_on(2, "ps -aq").stdout, "");
    // A new engine starts at the first address of its block.
    assert!(cluster.swarm.hosts().process(2).stop().success());
    cluster
        .swarm
        .hosts()
        .start_host_with(2, "host2", &["--stop-containers"]);
    crate::put_key(cluster.hosts(), 2, "restarted", "yes");
    let flags = "--replicas 2 --replicas-max-per-node 1 --constraint node.hostname!=host1 -p 8082:80 two";
    let new = cluster
        .run_service("two", 2, flags)
        .into_iter()
        .find(|task| task.host == Some(2))
        .unwrap();
    assert_ne!(address_of(&cluster, &new.container), address);
    expect_only(&cluster, 2, SERVICES[1]);
    assert!(is_error(&cluster.fetch(1, 8081), 8081));

    cluster.swarm.hosts().start_host(1, "host1");
    cluster.expect_page(8082, "two");
    assert!(cluster.swarm.hosts().process(2).stop().success());
    let tunnels = || crate::network::stored_documents(cluster.hosts(), "tunnels");
    expect_that(tunnels, |all| {
        all.iter().any(|tunnel| tunnel["is_shutting_down"] == true)
    });
    expect_only(&cluster, 0, SERVICES[1]);
}

#[test]
fn hosts_without_quorum_learn_of_failed_tasks_from_each_other() {
    let mut cluster = Fixture::start_berth();
    let check = "--health-cmd 'test ! -e /sick' --health-interval 1s --health-retries 1";
    let flags = "--mode global --constraint node.hostname!=host0 -p 8081:80";
    cluster.swarm.build_app("one", "one");
    let tasks = cluster.run_service("one", 2, &format!("{flags} {check} one"));
    let on = |index: u8| tasks.iter().find(|task| task.host == Some(index)).unwrap();
    std::fs::write(on(2).path("/www/index.html"), "two").unwrap();
    let expect_pages = |cluster: &Fixture, expected: &[&str]| {
        for index in [1, 2] {
            let pages = || {
                let mut pages: Vec<String> = (0..20).map(|_| cluster.fetch(index, 8081)).collect();
                pages.sort();
                pages.dedup();
                pages.join(" ")
            };
            expect_eq(pages, expected.join(" "));
        }
    };
    expect_pages(&cluster, &["one", "two"]);

    // Then host1 has an outdated view, and host2 has none.
    cluster.swarm.power_off(0);
    crate::run_shell_on_host(cluster.hosts(), 1, crate::BLOCK_PEER_PORT_SCRIPT);
    assert!(cluster.swarm.hosts().process(2).stop().success());
    cluster.swarm.hosts().start_host(2, "host2");
    for (sick, page) in [(2, "one"), (1, "two")] {
        std::fs::write(on(sick).path("/sick"), "").unwrap();
        expect_pages(&cluster, &[page]);
        std::fs::remove_file(on(sick).path("/sick")).unwrap();
        expect_pages(&cluster, &["one", "two"]);
    }
}

#[test]
fn deploy_names_a_taken_port_and_scaling_down_waits_for_the_exit() {
    let cluster = Fixture::start_berth();
    cluster
        .docker_on(1, "run -d --network host --stop-signal KILL app httpd -f -p 8080")
        .ok();
    expect_that(|| cluster.fetch(1, 8080), |page| !is_error(page, 8080));
    let created = cluster.create("slow", "-p 8080:80 --stop-grace-period 4s app sleep 10000");
    assert_prints(&created, 0, &["holds port 8080/tcp on host1"]);
    assert_eq!(created.stderr.matches("holds port").count(), 1);
    let task = cluster.expect_running("slow", 1).remove(0);
    cluster.docker("service scale slow=0").ok();
    assert!(!task.is_alive());
}
