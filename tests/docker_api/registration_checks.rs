//! A container with a health check is registered as a service only while the check passes. The check can be
//! defined by a label, an environment variable or Docker's own health check settings.

use std::time::Duration;

use berth_harness::{Scratch, Store, until};

use crate::registration::{get_keys_recursively, start_store_and_engine};
use crate::{TestBench, skip_on_reference};

const TIMEOUT: Duration = Duration::from_secs(30);

/// A health check configuration, with the commands that make it pass and fail.
struct HealthCheckCase {
    name: &'static str,
    flags: &'static [&'static str],
    make_healthy: &'static str,
    make_unhealthy: &'static str,
}

const HEALTH_CHECK_CASES: [HealthCheckCase; 6] = [
    HealthCheckCase {
        name: "tcp",
        flags: &["-l", "berth.check.tcp=80"],
        make_healthy: "httpd -p 80",
        make_unhealthy: "busybox killall httpd",
    },
    HealthCheckCase {
        name: "http",
        flags: &["-l", "berth.check.http=80/ready.html"],
        make_healthy: "httpd -p 80 -h /www; touch /www/ready.html",
        make_unhealthy: "busybox rm /www/ready.html",
    },
    HealthCheckCase {
        name: "script",
        flags: &["-l", "berth.check.script=echo looked; test -e /well"],
        make_healthy: "touch /well",
        make_unhealthy: "busybox rm /well",
    },
    // A TTL health check fails when the container stops touching its heartbeat file (`/alive`).
    HealthCheckCase {
        name: "ttl",
        flags: &["-l", "berth.check.ttl=3s/alive"],
        make_healthy: "touch /alive",
        make_unhealthy: "true",
    },
    HealthCheckCase {
        name: "variable",
        flags: &["-e", "SERVICE_80_CHECK_HTTP=/index.html"],
        make_healthy: "httpd -p 80 -h /www",
        make_unhealthy: "busybox killall httpd",
    },
    // The check script receives the environment variables `SERVICE_IP` and `SERVICE_PORT`. Both the script
    // and the Docker health check must pass.
    HealthCheckCase {
        name: "both",
        flags: &[
            "-e",
            "SERVICE_CHECK_SCRIPT=busybox wget -q -O /dev/null http://$SERVICE_IP:$SERVICE_PORT/index.html",
            "--health-cmd",
            "test -e /well",
        ],
        make_healthy: "httpd -p 80 -h /www; touch /well",
        make_unhealthy: "busybox rm /well",
    },
];

fn wait_for_registration(bench: &TestBench, store: &Store, name: &str, expected: bool) {
    until(&format!("{name} registered: {expected}"), TIMEOUT, || {
        let found = get_keys_recursively(store, &format!("/services/{name}/80-tcp")).is_some();
        (found == expected).then_some(())
    });
    let status = if expected { "(healthy)" } else { "(unhealthy)" };
    let filter = format!("name={name}");
    let shown = bench.docker.ok(&["ps", "--filter", &filter, "--format", "{{.Status}}"]);
    assert!(shown.ends_with(status), "{name}: {shown}");
}

#[test]
fn only_healthy_containers_are_registered() {
    if skip_on_reference("registration") {
        return;
    }
    let scratch = Scratch::new();
    let (store, bench) = start_store_and_engine(&scratch);
    let docker = &bench.docker;
    let fast_check_flags = ["-l", "berth.check.interval=200ms", "-l", "berth.check.retries=1"];
    for case in &HEALTH_CHECK_CASES {
        let name = case.name;
        let line = ["run", "-d", "--name", name, "--expose", "80"];
        docker.ok(&[&line, &fast_check_flags[..], case.flags, &["app", "sleep", "1000"]].concat());
    }
    // Every container fails its first health probe, so none may be registered yet.
    for name in HEALTH_CHECK_CASES.iter().map(|case| case.name) {
        let log = ["inspect", "-f", "{{len .State.Health.Log}}", name];
        until("the first probe", TIMEOUT, || (docker.ok(&log) != "0").then_some(()));
        assert_eq!(
            get_keys_recursively(&store, &format!("/services/{name}")),
            None,
            "{name}"
        );
    }
    for case in &HEALTH_CHECK_CASES {
        let (name, make_healthy, make_unhealthy) = (case.name, case.make_healthy, case.make_unhealthy);
        docker.ok(&["exec", name, "sh", "-c", make_healthy]);
        wait_for_registration(&bench, &store, name, true);
        docker.ok(&["exec", name, "sh", "-c", make_unhealthy]);
        wait_for_registration(&bench, &store, name, false);
        docker.ok(&["exec", name, "sh", "-c", make_healthy]);
        wait_for_registration(&bench, &store, name, true);
    }
    let log = docker.ok(&["inspect", "-f", "{{range .State.Health.Log}}{{.Output}}{{end}}", "tcp"]);
    assert!(log.contains("refused") || log.contains("connected"), "{log}");
    bench.finish();
}

#[test]
fn invalid_check_labels_are_rejected_by_name() {
    if skip_on_reference("registration") {
        return;
    }
    let bench = TestBench::new();
    for (label, expected) in [
        (
            "berth.check.tcp=http",
            "invalid berth.check.tcp: \"http\": a port is a number",
        ),
        ("berth.check.ftp=21", "unknown label berth.check.ftp: did you mean"),
        ("berth.drain=soon", "invalid berth.drain: \"soon\": expected a duration"),
        ("berth.drain=11m", "invalid berth.drain: \"11m\": expected a duration"),
    ] {
        let refused = bench.docker.run(&["create", "-l", label, "app", "true"]);
        assert_ne!(refused.code, 0, "{label}");
        assert!(refused.stderr.contains(expected), "{}", refused.stderr);
    }
    // An invalid `SERVICE_CHECK_*` environment variable may come from a third-party image, so the engine logs
    // it instead of rejecting the container.
    let variable = "SERVICE_CHECK_INTERVAL=often";
    bench.docker.ok(&[
        "run", "-d", "--name", "web", "--expose", "80", "-e", variable, "app", "sleep", "1000",
    ]);
    let message = "invalid SERVICE_CHECK_INTERVAL: \"often\"";
    until("a line in the log", TIMEOUT, || {
        bench.engine.log().replace('\\', "").contains(message).then_some(())
    });
    bench.finish();
}
