//! Resource usage, processes and limit changes: `stats`, `top`, `update` and Prometheus metrics.

use std::io::{BufRead, BufReader};
use std::process::Stdio;
use std::time::Duration;

use berth_harness::{request_unix, until};
use serde_json::Value;

use crate::{TestBench, skip_on_reference, with_each_client};

/// Timeout for a container to make progress or change state.
const TIMEOUT: Duration = Duration::from_secs(30);

fn get_json(bench: &TestBench, target: &str) -> Value {
    let response = request_unix(&bench.engine.socket(), "GET", target, &[], b"").unwrap();
    assert_eq!(response.status, 200, "{target}: {}", response.text());
    serde_json::from_str(&response.text()).unwrap()
}

#[test]
fn stats_report_resource_usage() {
    with_each_client(&[], |bench| {
        let docker = &bench.docker;
        let busy = "while :; do :; done & dd if=/dev/zero of=/file bs=64k count=16 2>/dev/null; sync; sleep 1000";
        docker.ok(&[
            "run",
            "-d",
            "--name",
            "busy",
            "-m",
            "64m",
            "--pids-limit",
            "50",
            "app",
            "sh",
            "-c",
            busy,
        ]);
        docker.ok(&[
            "run",
            "-d",
            "--name",
            "idle",
            "--network",
            "none",
            "app",
            "sleep",
            "1000",
        ]);
        docker.ok(&["create", "--name", "never", "app", "true"]);
        let stats = until("CPU time", TIMEOUT, || {
            let stats = get_json(bench, "/containers/busy/stats?stream=0");
            let total = stats["cpu_stats"]["cpu_usage"]["total_usage"].as_u64()?;
            let before = stats["precpu_stats"]["cpu_usage"]["total_usage"].as_u64()?;
            (total > before && before > 0).then_some(stats)
        });
        assert_eq!(stats["name"], "/busy");
        assert_eq!(stats["memory_stats"]["limit"], 64 * 1024 * 1024);
        assert!(stats["memory_stats"]["usage"].as_u64().unwrap() > 4096, "{stats}");
        assert_eq!(stats["pids_stats"]["limit"], 50);
        assert!(stats["pids_stats"]["current"].as_u64().unwrap() >= 2, "{stats}");
        assert!(stats["cpu_stats"]["online_cpus"].as_u64().unwrap() > 0);
        let host = |key: &str| stats[key]["system_cpu_usage"].as_u64().unwrap();
        assert!(host("cpu_stats") > host("precpu_stats"), "{stats}");
        assert!(stats["networks"]["eth0"]["rx_bytes"].is_u64(), "{stats}");
        let one_shot = get_json(bench, "/containers/idle/stats?stream=0&one-shot=1");
        assert!(
            one_shot["networks"].is_null() && one_shot["precpu_stats"]["system_cpu_usage"].is_null(),
            "{one_shot}"
        );
        let never_started = get_json(bench, "/containers/never/stats?stream=0");
        assert_eq!(never_started["read"], "0001-01-01T00:00:00Z");
        assert_eq!(never_started["pids_stats"], serde_json::json!({}));
        let format = "{{.Name}} {{.MemUsage}} {{.PIDs}}";
        let shown = docker.ok(&["stats", "--no-stream", "--format", format, "busy"]);
        assert!(shown.starts_with("busy ") && shown.contains("/ 64MiB"), "{shown}");
        let all = docker.ok(&["stats", "--no-stream", "--format", "{{.Name}}"]);
        let mut names: Vec<&str> = all.lines().collect();
        names.sort_unstable();
        assert_eq!(names, ["busy", "idle"]);
        let missing = docker.run(&["stats", "--no-stream", "nobody"]);
        assert!(missing.stderr.contains("No such container: nobody"), "{missing:?}");
        check_stats_while_paused(bench, "busy");
        check_stats_stream(bench, "idle");
        docker.ok(&["rm", "-f", "busy", "idle", "never"]);
    });
}

fn check_stats_while_paused(bench: &TestBench, name: &str) {
    bench.docker.ok(&["pause", name]);
    let paused = get_json(bench, &format!("/containers/{name}/stats?stream=0&one-shot=1"));
    let used = &paused["cpu_stats"]["cpu_usage"]["total_usage"];
    assert!(used.as_u64().unwrap() > 0, "{paused}");
}

/// The stats stream sends one JSON object per second until the container is removed.
fn check_stats_stream(bench: &TestBench, name: &str) {
    let mut command = std::process::Command::new("curl");
    command
        .args(["-sN", "--max-time", "60", "--unix-socket"])
        .arg(bench.engine.socket());
    command.arg(format!("http://docker/containers/{name}/stats"));
    let mut child = command.stdout(Stdio::piped()).spawn().unwrap();
    let mut lines = BufReader::new(child.stdout.take().unwrap()).lines();
    let mut next = || serde_json::from_str::<Value>(&lines.next().unwrap().unwrap()).unwrap();
    let (first, second) = (next(), next());
    assert!(first["precpu_stats"]["system_cpu_usage"].is_null(), "{first}");
    assert_eq!(first["read"], second["preread"]);
    bench.docker.ok(&["kill", name]);
    until("an empty stats sample", TIMEOUT, || {
        (next()["read"] == "0001-01-01T00:00:00Z").then_some(())
    });
    bench.docker.ok(&["rm", "-f", name]);
    assert!(child.wait().unwrap().success(), "the stream ends with its container");
    bench.docker.ok(&["create", "--name", name, "app", "true"]);
}

#[test]
fn top_lists_container_processes() {
    with_each_client(&[], |bench| {
        let docker = &bench.docker;
        docker.ok(&[
            "run",
            "-d",
            "--name",
            "box",
            "-u",
            "12345",
            "app",
            "sh",
            "-c",
            "sleep 999 & sleep 1000; true",
        ]);
        let shown = until("three processes", TIMEOUT, || {
            let shown = docker.ok(&["top", "box"]);
            (shown.lines().count() == 4).then_some(shown)
        });
        let mut lines = shown.lines();
        let titles: Vec<&str> = lines.next().unwrap().split_whitespace().collect();
        assert_eq!(titles, ["UID", "PID", "PPID", "C", "STIME", "TTY", "TIME", "CMD"]);
        let first: Vec<&str> = lines.next().unwrap().split_whitespace().collect();
        let pid = docker.inspect("box", "/State/Pid");
        assert_eq!((first[0], first[1], first[5]), ("12345", pid.as_str(), "?"));
        assert!(shown.contains("sleep 999") && shown.contains("sleep 1000"), "{shown}");
        let chosen = docker.ok(&["top", "box", "-o", "pid,comm"]);
        assert_eq!(
            chosen.lines().next().unwrap().split_whitespace().collect::<Vec<_>>(),
            ["PID", "COMMAND"]
        );
        assert!(docker.ok(&["top", "box", "aux"]).contains("%MEM"));
        for (arguments, expected) in [
            (vec!["top", "box", "-o", "pid,nonsense"], "nonsense"),
            (vec!["top", "box", "-o", "comm"], "Couldn't find PID field in ps output"),
            (vec!["top", "nobody"], "No such container"),
        ] {
            let refused = docker.run(&arguments);
            assert!(
                refused.code == 1 && refused.stderr.contains(expected),
                "{arguments:?} {refused:?}"
            );
        }
        docker.ok(&["kill", "box"]);
        let refused = until("the container to exit", TIMEOUT, || {
            let refused = docker.run(&["top", "box"]);
            (refused.code != 0).then_some(refused)
        });
        assert!(refused.stderr.contains("is not running"), "{refused:?}");
        docker.ok(&["rm", "box"]);
    });
}

#[test]
fn update_changes_limits_and_restart_policy() {
    with_each_client(&[], |bench| {
        let docker = &bench.docker;
        docker.ok(&["run", "-d", "--name", "box", "-m", "64m", "app", "sleep", "1000"]);
        let inspect = |format: &str| docker.ok(&["inspect", "--format", format, "box"]);
        // Test both raising and lowering: the kernel needs the memory and swap limits written in a different
        // order for each.
        for (memory, swap) in [("128m", "256m"), ("32m", "48m")] {
            let shown = docker.ok(&["update", "--memory", memory, "--memory-swap", swap, "box"]);
            assert_eq!(shown, "box");
            let limit = get_json(bench, "/containers/box/stats?stream=0&one-shot=1")["memory_stats"]["limit"].clone();
            let bytes = memory.trim_end_matches('m').parse::<u64>().unwrap() * 1024 * 1024;
            assert_eq!(limit, bytes);
            assert_eq!(inspect("{{.HostConfig.Memory}}"), bytes.to_string());
        }
        docker.ok(&[
            "update",
            "--cpus",
            "0.5",
            "--cpu-shares",
            "512",
            "--cpuset-cpus",
            "0",
            "--pids-limit",
            "77",
            "box",
        ]);
        assert_eq!(
            inspect(
                "{{.HostConfig.NanoCpus}} {{.HostConfig.CpuShares}} {{.HostConfig.CpusetCpus}} {{.HostConfig.PidsLimit}}"
            ),
            "500000000 512 0 77"
        );
        let allowed = docker.ok(&["exec", "box", "grep", "Cpus_allowed_list", "/proc/self/status"]);
        assert_eq!(allowed.split_whitespace().last(), Some("0"));
        let pids = || get_json(bench, "/containers/box/stats?stream=0&one-shot=1")["pids_stats"]["limit"].clone();
        assert_eq!(pids(), 77);
        docker.ok(&["update", "--pids-limit", "-1", "box"]);
        assert_eq!(pids(), Value::Null);
        docker.ok(&["update", "--restart", "on-failure:3", "box"]);
        assert_eq!(
            inspect("{{.HostConfig.RestartPolicy.Name}} {{.HostConfig.RestartPolicy.MaximumRetryCount}}"),
            "on-failure 3"
        );
        assert_eq!(
            inspect("{{.HostConfig.Memory}}"),
            (32 * 1024 * 1024).to_string(),
            "other settings are unchanged"
        );
        for (flags, expected) in [
            (vec!["--memory", "1m"], "Minimum memory limit allowed is 6MB"),
            (vec!["--memory", "64m"], "update the memoryswap at the same time"),
            (vec!["--cpu-quota", "5000"], "NanoCPUs has already been set"),
        ] {
            let refused = docker.run(&[&["update"], flags.as_slice(), &["box"]].concat());
            assert!(
                refused.code == 1 && refused.stderr.contains(expected),
                "{flags:?} {refused:?}"
            );
        }
        let missing = docker.run(&["update", "--memory", "64m", "nobody"]);
        assert!(missing.stderr.contains("No such container"), "{missing:?}");
        // An update to a stopped container takes effect at its next start.
        docker.ok(&["stop", "-t", "0", "box"]);
        docker.ok(&["update", "--memory", "40m", "--memory-swap", "80m", "box"]);
        docker.ok(&["start", "box"]);
        let limit = get_json(bench, "/containers/box/stats?stream=0&one-shot=1")["memory_stats"]["limit"].clone();
        assert_eq!(limit, 40 * 1024 * 1024);
        docker.ok(&["update", "--restart", "always", "box"]);
        docker.ok(&["exec", "-d", "box", "sh", "-c", "kill -9 -1"]);
        docker.ok(&["rm", "-f", "box"]);
    });
}

#[test]
fn updated_restart_policy_takes_effect() {
    let bench = TestBench::new();
    let docker = &bench.docker;
    docker.ok(&[
        "run",
        "-d",
        "--name",
        "box",
        "app",
        "sh",
        "-c",
        "until test -e /go; do sleep 0.1; done; exit 3",
    ]);
    docker.ok(&["update", "--restart", "on-failure:1", "box"]);
    docker.ok(&["exec", "-d", "box", "touch", "/go"]);
    until("the restart", TIMEOUT, || {
        let state = docker.ok(&["inspect", "--format", "{{.State.Status}} {{.RestartCount}}", "box"]);
        (state == "exited 1").then_some(())
    });
    docker.ok(&["rm", "-f", "box"]);
    bench.finish();
}

#[test]
fn engine_exposes_prometheus_metrics() {
    if skip_on_reference("Berth's Prometheus metrics") {
        return;
    }
    let bench = TestBench::new();
    bench.docker.ok(&["run", "-d", "--name", "box", "app", "sleep", "1000"]);
    let response = request_unix(&bench.engine.socket(), "GET", "/metrics", &[], b"").unwrap();
    let text = response.text();
    for line in [
        "berth_engine_containers{state=\"running\"} 1",
        "berth_engine_containers{state=\"paused\"} 0",
        "# TYPE berth_container_cpu_nanoseconds_total counter",
        "berth_container_pids{name=\"box\",id=\"",
    ] {
        assert!(text.contains(line), "{line} in {text}");
    }
    bench.docker.ok(&["rm", "-f", "box"]);
    bench.finish();
}
