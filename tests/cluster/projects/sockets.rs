//! Proxies and agents that mount the engine's socket or Docker's data directory.

use std::collections::BTreeSet;
use std::io::{BufRead as _, BufReader, Write as _};
use std::os::unix::net::UnixStream;
use std::path::Path;

use berth_harness::request_unix;
use serde_json::Value;

use super::*;

/// The hosts of a test have their sockets at different paths, so `SOCKET` works only on the first.
const STACK: &str = "
x-idle: &idle {image: app, command: sleep 600, stop_signal: SIGKILL}
x-first: &first {placement: {constraints: [node.hostname==host0]}, update_config: {monitor: 500ms}}
services:
  proxy: {<<: *idle, volumes: ['SOCKET:/docker.sock:ro'], deploy: *first}
  shipper: {<<: *idle, volumes: ['SOCKET:/docker.sock'], deploy: *first, labels: [berth.socket=host]}
  agent: {<<: *idle, volumes: ['SOCKET:/docker.sock'], deploy: {<<: *first, mode: global}}
  edge: {<<: *idle, volumes: ['SOCKET:/docker.sock'], deploy: {<<: *first, mode: global}, ports: ['443:443']}
  web:
    <<: *idle
    command: sh -c 'echo backend > /index.html; exec httpd -f -h /'
    labels: [routed=yes]
    deploy:
      replicas: 3
      placement: {preferences: [spread: node.id], max_replicas_per_node: 1}
      update_config: {monitor: 500ms, parallelism: 0}
";

const PLAIN: &str = "
x-idle: &idle {image: app, command: sleep 600, stop_signal: SIGKILL}
services:
  proxy: {<<: *idle, volumes: ['SOCKET:/docker.sock'], environment: ['constraint:node==host0']}
  web: {<<: *idle, labels: [routed=yes], environment: ['constraint:node==host1']}
";

fn deploy(cluster: &Fixture, name: &str, file: &str) -> Project {
    let socket = cluster.hosts().path(0, "berth.sock").display().to_string();
    let project = Project::new(cluster.hosts(), name, &file.replace("SOCKET", &socket));
    assert_up(&project, 0, &[]);
    project
}

fn get(socket: &str, target: &str) -> Option<Value> {
    Some(request_unix(Path::new(socket), "GET", target, &[], b"").ok()?.json())
}

fn exec(socket: &str, container: &str, line: &str) -> String {
    let mut command = std::process::Command::new(env!("CARGO_BIN_EXE_berth"));
    command.args(["-H", &format!("unix://{socket}"), "exec", container]);
    berth_harness::run(command.args(line.split(' ')), TIMEOUT)
        .ok()
        .to_owned()
}

/// The IDs of the running backends at a socket.
fn backends(socket: &str) -> BTreeSet<String> {
    let list = get(socket, "/containers/json").unwrap_or_default();
    let routed = list
        .as_array()
        .into_iter()
        .flatten()
        .filter(|row| row["Labels"]["routed"] == "yes");
    routed.map(|row| row["Id"].as_str().unwrap().to_owned()).collect()
}

/// Subscribes, and returns the events as `ACTION ID`.
fn follow_events(socket: &str) -> impl Iterator<Item = String> + use<> {
    let mut stream = UnixStream::connect(socket).unwrap();
    stream.set_read_timeout(Some(TIMEOUT)).unwrap();
    stream
        .write_all(b"GET /events HTTP/1.1\r\nHost: docker\r\n\r\n")
        .unwrap();
    let mut lines = BufReader::new(stream).lines().map(Result::unwrap);
    assert_eq!(lines.next().unwrap(), "HTTP/1.1 200 OK");
    lines.filter_map(|line| {
        let event: Value = serde_json::from_str(&line).ok()?;
        Some(format!(
            "{} {}",
            event["Action"].as_str()?,
            event["Actor"]["ID"].as_str()?
        ))
    })
}

#[test]
fn proxy_finds_its_project_on_all_hosts_and_agent_only_its_host() {
    let mut cluster = Fixture::start_berth();
    let (stack, plain) = (deploy(&cluster, "site", STACK), deploy(&cluster, "blog", PLAIN));
    let sockets = ["proxy", "edge", "agent", "shipper"]
        .map(|name| cluster.expect_running(&format!("site_{name}"), 1)[0].path("/docker.sock"));
    let (proxy, counts) = (&sockets[0], || sockets.each_ref().map(|socket| backends(socket).len()));
    expect_eq(counts, [3, 3, 1, 1]);
    for id in backends(proxy) {
        let found = get(proxy, &format!("/containers/{id}/json")).unwrap();
        let address = found["NetworkSettings"]["Networks"]["site_default"]["IPAddress"]
            .as_str()
            .unwrap();
        let fetch = format!("exec -T proxy wget -qO- {address}");
        expect_eq(|| stack.compose(&fetch).stdout, "backend\n");
    }

    let pid = cluster.hosts().docker(0)[0].inspect("blog-proxy-1", "/State/Pid");
    let other_proxy = format!("/proc/{pid}/root/docker.sock");
    let other_web = plain.compose("ps -q web").ok().to_owned();
    expect_that(
        || backends(&other_proxy),
        |ids| ids.len() == 2 && ids.contains(&other_web),
    );
    for (socket, method, action, status) in [
        (&other_proxy, "GET", "logs?stdout=1", 200),
        (&other_proxy, "POST", "kill?signal=CONT", 204),
        (&other_proxy, "POST", "restart", 204),
        (proxy, "POST", "kill", 404),
        (proxy, "GET", "json", 404),
    ] {
        let target = format!("/containers/{other_web}/{action}");
        assert_eq!(
            request_unix(Path::new(socket), method, &target, &[], b"")
                .unwrap()
                .status,
            status,
            "{action}"
        );
    }
    for id in backends(proxy) {
        assert!(exec(proxy, &id, "cat /index.html").contains("backend"));
    }

    assert!(cluster.swarm.hosts().process(0).stop().success());
    cluster.swarm.hosts().start_host(0, "host0");
    crate::put_key(cluster.hosts(), 0, "restarted", "yes");
    expect_eq(counts, [3, 3, 1, 1]);

    let (old, mut events) = (cluster.expect_running("site_web", 3), follow_events(proxy));
    stack.compose("restart web").ok();
    let new = cluster.expect_replaced("site_web", &old);
    expect_eq(
        || backends(proxy),
        new.iter().map(|task| task.container.clone()).collect::<BTreeSet<_>>(),
    );
    let last = &new.iter().find(|task| task.host == Some(2)).unwrap().container;
    assert!(events.any(|event| event == format!("start {last}")));

    cluster.swarm.hosts().power_off(2);
    assert!(events.any(|event| event == format!("die {last}")));
    expect_that(|| backends(proxy), |ids| ids.len() == 2 && !ids.contains(last));
    check_loss_of_quorum(&mut cluster, proxy, &other_proxy, &other_web);
}

/// Of the containers on the second host, only the `sole` one of its service stays listed.
fn check_loss_of_quorum(cluster: &mut Fixture, proxy: &str, other_proxy: &str, sole: &str) {
    let finds = || {
        let found = get(other_proxy, &format!("/containers/{sole}/json")).unwrap_or_default();
        found["Id"] == sole && backends(other_proxy).contains(sole)
    };
    expect_eq(finds, true);
    cluster.swarm.hosts().power_off(1);
    expect_eq(|| backends(proxy).len(), 1);
    expect_eq(finds, true);
}

#[test]
fn binds_of_dockers_data_show_the_engines_or_name_its_path() {
    if Path::new("/var/lib/docker").exists() {
        // Only this thread and its children lose sight of the machine's dockerd.
        nix::sched::unshare(nix::sched::CloneFlags::CLONE_NEWNS).unwrap();
        let script = "mount --make-rslave / && mount -t tmpfs tmpfs /var/lib/docker";
        berth_harness::run(std::process::Command::new("sh").args(["-c", script]), TIMEOUT).ok();
    }
    let cluster = Fixture::start_berth();
    let file = "volumes: {data: {}}\n\
                services: {agent: {image: app, command: sh -c 'echo note | tee /data/note; sleep 600', \
                stop_signal: SIGKILL, deploy: {mode: global, update_config: {monitor: 500ms}, \
                placement: {preferences: [spread: node.role]}}, \
                volumes: ['data:/data', '/var/lib/docker/volumes:/volumes', '/var/lib/docker/:/docker:ro']}}";
    let project = Project::new(cluster.hosts(), "tools", file);
    assert_up(&project, 0, &["spread=node.role has no effect"]);
    for task in cluster.expect_running("tools_agent", 3) {
        let log = format!("/docker/containers/{0}/{0}-json.log", task.container);
        for path in ["/volumes/tools_data/_data/note", &log] {
            expect_that(
                || std::fs::read_to_string(task.path(path)).unwrap_or_default(),
                |text| text.contains("note"),
            );
        }
    }

    let (source, advice) = ("/var/lib/docker/volumes/other/_data", "/engine/volumes/other/_data");
    project.write("compose.yaml", &file.replace("/var/lib/docker/volumes", source));
    assert_up(&project, 1, &[advice]);
    cluster
        .create("backup", &format!("--mount type=bind,src={source},dst=/data app"))
        .assert_fails(advice);
    cluster
        .docker(&format!("run -v {source}:/data app true"))
        .assert_fails(advice);
}
