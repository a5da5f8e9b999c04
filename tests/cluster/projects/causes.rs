//! A failure explains itself, in a stack and in a plain project.

use berth_harness::{Process, request};

use super::*;

/// A service's name, its settings, and what every report of its failure must say.
const CAUSES: [(&str, &str, &str); 4] = [
    (
        "check",
        "command: sleep 10000, healthcheck: {test: 'curl localhost', interval: 200ms, retries: 1}",
        "curl: not found",
    ),
    (
        "slow",
        "command: sleep 10000, healthcheck: {test: 'echo a; echo b; sleep 99', interval: 1s, timeout: 1s, retries: 1}",
        "exceeded timeout (1s)",
    ),
    (
        "signal",
        r#"command: [sh, -c, "sh -c 'kill -SEGV $$$$'; exit $$?"], healthcheck: {test: 'false', interval: 1h}"#,
        "signal SIGSEGV",
    ),
    ("typo", "command: [nonesuch]", "executable file not found"),
];

/// The first task leaves a lock, at which five more fail.
const CRASH_LOOP: &str = r#"
volumes: {data: {}}
services:
  worker:
    image: app
    expose: ["80"]
    command: sh -c 'echo -n x >> /data/lock; cat /data/lock; echo; test $$(cat /data/lock) = x && exit 3; exit 1'
    volumes: ["data:/data"]
    deploy: {update_config: {monitor: 1m}, restart_policy: {delay: 100ms, max_attempts: 5}}
"#;

#[test]
fn every_report_names_the_cause() {
    let cluster = Fixture::start_berth();
    let shared = "image: app, stop_signal: SIGKILL, restart: 'no', deploy: {update_config: {monitor: 1m}}";
    let services = CAUSES.map(|(name, settings, _)| format!("  {name}: {{{shared}, {settings}}}\n"));
    let file = format!("services:\n{}", services.concat());
    let [stack, plain] = ["stack", "plain"].map(|name| Project::new(cluster.hosts(), name, &file));
    let causes = CAUSES.map(|(.., cause)| cause);
    assert_up(&stack, 1, &causes);
    for (name, _, cause) in CAUSES {
        plain
            .compose(&format!("up --no-stack --wait {name}"))
            .assert_fails(cause);
        for subject in [format!("stack_{name}"), format!("plain-{name}-1")] {
            expect_that(
                || cluster.hosts().run_berth(0, &["why", &subject]).stdout,
                |text| text.contains(cause),
            );
        }
    }
    for project in [&stack, &plain] {
        expect_that(
            || project.compose("ps -a").stdout,
            |text| causes.iter().all(|cause| text.contains(cause)),
        );
        // A visitor of the web UI gets the cause, but not the check's output.
        for (name, expected) in [("signal", "signal SIGSEGV"), ("check", "(`berth why` has the details)")] {
            let target = format!(
                "/berth/hosts/containers/{}",
                project.compose(&format!("ps -aq {name}")).ok()
            );
            let address = std::net::SocketAddr::from(([127, 0, 0, 1], 2379));
            let read = || request(address, "GET", &target, &[], b"").unwrap().text();
            let page = expect_that(|| cluster.hosts().lan.on_host(0, read), |text| text.contains(expected));
            assert!(!page.contains("curl"), "{page}");
        }
        project.compose("down").ok();
    }
    check_open_health_check(&cluster);
    check_crash_loop(&cluster);
}

fn check_open_health_check(cluster: &Fixture) {
    let file = "services: {web: {image: app, command: sleep 10000, stop_signal: SIGKILL, deploy: {replicas: 1}, \
                healthcheck: {test: 'echo not yet; false', interval: 1s, retries: 1000}}}";
    let late = Project::new(cluster.hosts(), "late", file);
    expect_that(
        || late.compose("up -d --wait-timeout 2").stderr,
        |text| text.contains("not yet"),
    );
    expect_that(
        || cluster.hosts().run_berth(0, &["why", "late_web"]).stdout,
        |text| text.contains("not yet"),
    );
}

fn check_crash_loop(cluster: &Fixture) {
    let shop = Project::new(cluster.hosts(), "shop", CRASH_LOOP);
    assert_up(
        &shop,
        1,
        &["non-zero exit (3). That log is kept: berth compose logs worker"],
    );
    let log = "x\nxxx\nxxxx\nxxxxx\nxxxxxx\n";
    let why = || cluster.hosts().run_berth(0, &["why", "shop_worker"]).stdout;
    let text = expect_that(why, |text| text.contains("is not restarted"));
    assert!(!text.contains("healthy"), "{text}");
    let why = cluster.hosts().run_berth(0, &["why", "shop_worker"]);
    let first = crate::procedures::advice::follow(cluster.hosts(), 0, &why, "berth logs", &[]);
    assert_eq!(first.ok(), "x");
    for flags in ["", "--tail 1"] {
        expect_eq(|| shop.compose(&format!("logs --no-log-prefix {flags}")).stdout, log);
        expect_eq(
            || {
                cluster
                    .docker(&format!("service logs --raw {flags} shop_worker"))
                    .stdout
            },
            log,
        );
    }
    let followed = Process::start(&mut shop.command("logs -f --no-log-prefix"), &shop.path("logs.out"));
    // A log that opens late follows the merged part.
    let sorted = || {
        let mut lines = Vec::from_iter(followed.output().lines().map(|line| format!("{line}\n")));
        lines.sort();
        lines.concat()
    };
    expect_eq(sorted, log);
}
