//! Each subcommand of `berth compose` on a stack, and the keys that `docker stack deploy` drops.

use std::fs;
use std::os::unix::fs::FileTypeExt as _;

use berth_harness::Process;
use nix::sys::signal::Signal;

use super::*;

const SITE: &str = r#"
x-app: &app {image: app, stop_signal: SIGKILL}
secrets:
  token: {file: ./token}
configs:
  page: {content: "${PAGE}"}
services:
  setup: {<<: *app, command: echo prepared}
  web:
    <<: *app
    command: [sh, -c, "echo serving on $$HOSTNAME; exec httpd -f -h /www"]
    environment: {FORMAT: "{{level}}"}
    ports: ["8080:80"]
    volumes: [/cache]
    secrets: [token]
    configs: [{source: page, target: /www/index.html}]
    depends_on:
      setup: {condition: service_completed_successfully}
    deploy: {replicas: 2, update_config: {monitor: 500ms, parallelism: 0}}
"#;

/// Continues [`SITE`].
const TOOL: &str = r#"
  tool:
    <<: *app
    command: sleep 10000
    container_name: toolbox
    privileged: true
    shm_size: 8m
    devices: ["/dev/null:/dev/sink"]
    volumes: ["./token:/token:ro"]
    deploy: {update_config: {monitor: 500ms}}
"#;

#[test]
fn subcommands_and_options_work_on_a_stack() {
    let cluster = Fixture::start_berth();
    let site = Project::new(cluster.hosts(), "site", &format!("{SITE}{TOOL}"));
    site.write(".env", "PAGE=one");
    site.write("token", "sesame");
    assert_up(&site, 0, &["Service site_web Running 2/2"]);
    cluster.expect_page(8080, "one");
    check_options(&cluster);
    check_lists(&site);
    check_sessions(&cluster, &site);
    check_rejected_commands(&cluster, &site);
    check_restart_and_streams(&cluster, &site);
    check_changes(&cluster, &site);

    let down = site.compose("down -v");
    down.ok();
    assert_nothing_is_deployed(&cluster);
    assert_eq!(all_volumes(&cluster), [""; 0], "{down:?}");
    check_remaining_copies(&cluster);
    check_orphans_volume_is_not_reported(&cluster);
    check_docker_stack_is_refused(&cluster, &site);
}

#[test]
fn unchanged_up_fails_without_a_quorum() {
    let cluster = Fixture::start_berth();
    let file = "services: {idle: {image: app, command: sleep 600, deploy: {update_config: {monitor: 500ms}}}}";
    let site = Project::new(cluster.hosts(), "site", file);
    assert_up(&site, 0, &["Service site_idle Running 1/1"]);
    cluster.swarm.lan().isolate(0);
    assert_up(&site, 1, &["does not reach a majority"]);
    let polled = cluster.get("/berth/stacks/site?quorum=1");
    assert_eq!(polled.status, 503, "a deploy must not wait on an outdated view");
    cluster.swarm.lan().heal();
}

#[test]
fn network_removal_does_not_wait_for_tasks_without_a_quorum() {
    let cluster = Fixture::start_berth();
    // As PID 1, `sleep` ignores SIGTERM, so the task keeps its address.
    let file = "services: {idle: {image: app, command: sleep 600, stop_grace_period: 20s, \
                deploy: {update_config: {monitor: 500ms}}}}";
    let site = Project::new(cluster.hosts(), "site", file);
    assert_up(&site, 0, &["Service site_idle Running 1/1"]);
    let docker = cluster_docker_cli(cluster.hosts(), 0);
    docker.run(&["service", "rm", "site_idle"]).ok();
    cluster.swarm.lan().isolate(0);
    // A wait for the tasks on the outdated view would outlast the timeout of this command.
    let removal = docker.run(&["network", "rm", "site_default"]);
    removal.assert_fails("does not reach a majority");
    cluster.swarm.lan().heal();
}

fn check_options(cluster: &Fixture) {
    let tool = cluster.expect_running("site_tool", 1).remove(0);
    assert_eq!(tool.host, Some(0), "its paths are those of the host that was asked");
    assert_eq!(tool.read("/token"), "sesame");
    // moby/moby#25303: services had no devices, no privileged mode and no size of /dev/shm.
    assert!(
        fs::metadata(tool.path("/dev/sink"))
            .unwrap()
            .file_type()
            .is_char_device()
    );
    let docker = cluster_docker_cli(cluster.hosts(), 0);
    assert_eq!(docker.inspect("toolbox", "/HostConfig/Privileged"), "true");
    docker
        .run(&["create", "--name=toolbox", "app", "true"])
        .assert_fails("already in use");
    assert_prints(
        &docker.run(&["exec", "toolbox", "grep", "/dev/shm", "/proc/mounts"]),
        0,
        &["size=8192k"],
    );
}

fn check_lists(site: &Project) {
    let names = site.compose("ps --format {{.Name}}");
    assert_eq!(sorted_lines(names.ok()), ["site-web-1", "site-web-2", "toolbox"]);
    for (line, fragments) in [
        ("ps", ["site-web-2", "8080->80/tcp"]),
        ("ps -a", ["site-setup-1", "Exited (0)"]),
        ("ls", ["site", "running(3)"]),
        ("port web 80", ["0.0.0.0", ":8080"]),
        ("images", ["site-web-2", "app"]),
        ("top web", ["web", "httpd"]),
        ("stats --no-stream web", ["site-web-1", "site-web-2"]),
        ("logs setup", ["setup-1", "prepared"]),
        ("wait setup", ["site-setup-1", "status code 0"]),
    ] {
        assert_prints(&site.compose(line), 0, &fragments);
    }
}

fn check_sessions(cluster: &Fixture, site: &Project) {
    let web = cluster.expect_running("site_web", 2);
    assert_eq!(
        site.compose("exec -T --index 2 web hostname").ok(),
        web[1].read("/etc/hostname").trim()
    );
    assert_prints(&site.compose("exec -T web env"), 0, &["FORMAT={{level}}"]);
    site.compose("cp --index 2 token web:/tmp/copy").ok();
    assert_eq!(web[1].read("/tmp/copy"), "sesame");
    assert_eq!(site.compose("run --rm -T setup wget -qO- http://web/").ok(), "one");
}

fn check_rejected_commands(cluster: &Fixture, site: &Project) {
    let web = cluster.expect_running("site_web", 2);
    for command in ["create", "rm"] {
        site.compose(command)
            .assert_fails(&format!("compose {command} does not work on a stack."));
    }
    for flag in ["--no-start", "--no-recreate", "--abort-on-container-exit"] {
        site.compose(&format!("up {flag}")).assert_fails(flag);
    }
    site.compose("--dry-run down").assert_fails("--dry-run");
    site.write("compose.yaml", &format!("{SITE}{TOOL}    volumes_from: [web]\n"));
    site.compose("up -d --force-recreate").assert_fails("volumes_from");
    site.write("compose.yaml", &format!("{SITE}{TOOL}"));
    assert_eq!(cluster.expect_running("site_web", 2), web);
}

fn check_restart_and_streams(cluster: &Fixture, site: &Project) {
    let start = |line: &str, file: &str| Process::start(&mut site.command(line), &site.path(file));
    let count_starts = |log: &str| log.matches("serving on").count();
    let (events, logs) = (start("events web", "events.out"), start("logs -f web", "logs.out"));
    let mut attached = start("up", "up.out");
    expect_eq(|| count_starts(&logs.output()), 2_usize);
    expect_that(
        || attached.output(),
        |output| output.contains("Service site_web Unchanged"),
    );

    let old = cluster.expect_running("site_web", 2);
    site.compose("restart web").ok();
    let new = cluster.expect_replaced("site_web", &old);
    expect_eq(|| count_starts(&logs.output()), 4_usize);
    assert_eq!(count_starts(site.compose("logs web").ok()), 4);
    expect_that(
        || events.output(),
        |output| output.contains(&format!("start {}", new[1].container)),
    );
    expect_that(
        || attached.output(),
        |output| output.contains(new[1].read("/etc/hostname").trim()),
    );

    attached.signal(Signal::SIGINT);
    attached.wait(TIMEOUT);
    assert_up(site, 0, &["Service site_web Unchanged"]);
    assert_eq!(cluster.expect_running("site_web", 2), new, "Ctrl-C only detaches");
}

fn check_changes(cluster: &Fixture, site: &Project) {
    let web = cluster.expect_running("site_web", 2);
    assert_prints(&site.compose("scale web=3"), 0, &["Service site_web Running 3/3"]);
    assert_eq!(cluster.expect_running("site_web", 3)[..2], web);

    site.write("compose.yaml", SITE);
    let plan = ["keep site_setup", "scale site_web on host", "remove site_tool"];
    assert_prints(&site.compose("up --dry-run --remove-orphans"), 0, &plan);
    assert_eq!(cluster.get("/services/site_tool").status, 200);

    site.write(".env", "PAGE=two");
    site.write("token", "changed");
    let progress = ["Service site_setup Unchanged", "Service site_tool Removed"];
    assert_prints(&site.compose("up -d --remove-orphans"), 0, &progress);
    assert_eq!(
        cluster.expect_replaced("site_web", &web)[0].read("/run/secrets/token"),
        "changed"
    );
    cluster.expect_page(8080, "two");
}

fn check_remaining_copies(cluster: &Fixture) {
    let file = "volumes: {data: {}}
services: {agent: {image: app, command: 'true', volumes: ['data:/data'], deploy: {mode: global-job}}}";
    let logs = Project::new(cluster.hosts(), "logs", file);
    logs.compose("up -d").ok();
    let stderr = logs.compose("run --rm -T agent").stderr;
    assert!(stderr.contains("this container gets that of"), "{stderr}");
    let stderr = logs.compose("down -v").stderr;
    assert!(stderr.contains("volume logs_data still exists"), "{stderr}");
}

fn check_orphans_volume_is_not_reported(cluster: &Fixture) {
    let file = "volumes: {data: {}}
services:
  old: {image: app, command: 'true', network_mode: host, volumes: ['data:/data'], deploy: {mode: replicated-job}}";
    let tools = Project::new(cluster.hosts(), "tools", file);
    tools.compose("up -d").ok();
    tools.write("compose.yaml", "services: {new: {image: app}}");
    let down = tools.compose("down -v");
    down.ok();
    assert!(!down.stderr.contains("volume rm"), "{down:?}");
}

fn check_docker_stack_is_refused(cluster: &Fixture, site: &Project) {
    let arguments = "--replicas 0 --label com.docker.stack.namespace=site app true";
    cluster.create("site_web", arguments).ok();
    for command in ["up -d", "ps", "stop", "restart", "down -v"] {
        site.compose(command).assert_fails("docker stack rm site");
    }
}
