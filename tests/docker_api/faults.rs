//! Bad input and failures: errors name the offending object and have the right status, and nothing is lost or leaked.

use std::io::{Read, Write};
use std::net::TcpListener;
use std::os::unix::fs::PermissionsExt;
use std::os::unix::net::UnixStream;
use std::time::Duration;

use berth_harness::{Engine, Scratch, request_unix};

use crate::{TestBench, berth, skip_on_reference};

fn assert_fails(bench: &TestBench, arguments: &[&str], code: i32, expected: &str) {
    let finished = bench.docker.run(arguments);
    assert_eq!(
        finished.code, code,
        "{arguments:?}: {}{}",
        finished.stdout, finished.stderr
    );
    assert!(
        berth_harness::mentions(&finished.stderr, expected),
        "{arguments:?}: {expected:?} is missing in {}",
        finished.stderr
    );
}

#[test]
fn not_found_errors_name_the_object() {
    let bench = TestBench::new();
    assert_fails(&bench, &["run", "--pull", "never", "nosuch:1", "true"], 125, "nosuch:1");
    for command in ["start", "stop", "restart", "logs", "wait", "inspect", "rm"] {
        assert_fails(&bench, &[command, "ghost"], 1, "ghost");
    }
    assert_fails(&bench, &["rmi", "nosuch"], 1, "nosuch");
    bench.finish();
}

#[test]
fn name_and_port_conflicts_are_reported() {
    let bench = TestBench::new();
    bench.docker.ok(&[
        "run",
        "-d",
        "--name",
        "old-web",
        "-p",
        "127.0.0.1::80",
        "app",
        "sleep",
        "1000",
    ]);
    let port = bench.docker.ok(&["port", "old-web", "80"]);
    assert_fails(&bench, &["run", "--name", "old-web", "app", "true"], 125, "/old-web");
    let taken = format!("{port}:80");
    assert_fails(
        &bench,
        &["run", "--name", "second", "-p", &taken, "app", "true"],
        125,
        "port is already allocated",
    );
    let other = TcpListener::bind(("127.0.0.1", 0)).unwrap();
    let held = format!("{}:80", other.local_addr().unwrap());
    // If a non-container process holds the port, dockerd reports "address already in use".
    assert_fails(
        &bench,
        &["run", "--name", "third", "-p", &held, "app", "true"],
        125,
        "already",
    );
    assert_fails(&bench, &["rm", "old-web"], 1, "running container");
    assert_eq!(
        bench.docker.ok(&["ps", "--format", "{{.Names}}"]),
        "old-web",
        "the first one is unharmed"
    );
    bench.finish();
}

#[test]
fn unsupported_options_are_rejected_by_name() {
    let bench = TestBench::new();
    for (flags, expected) in [
        (&["--volumes-from", "nobody"][..], "nobody"),
        (&["--device", "/dev/not-there"][..], "/dev/not-there"),
        (&["--runtime", "other"][..], "runtime"),
        (&["--cap-add", "NONSENSE"][..], "NONSENSE"),
        (&["--security-opt", "foo=bar"][..], "foo=bar"),
        (&["--log-driver", "nonsense"][..], "nonsense"),
        (&["--sysctl", "kernel.core_pattern=x"][..], "kernel.core_pattern"),
        (&["--workdir", "relative"][..], "relative"),
        (&["--user", "nobody-here"][..], "nobody-here"),
        (&["--network", "nosuch"][..], "nosuch"),
    ] {
        let line = [&["run", "--rm"], flags, &["app", "true"]].concat();
        let finished = bench.docker.run(&line);
        // The Docker CLI derives its exit code from the error text: a missing file gives 127.
        let code = if flags[0] == "--device" { 127 } else { 125 };
        assert_eq!(finished.code, code, "{flags:?}: {}", finished.stderr);
        assert!(
            finished.stderr.to_lowercase().contains(&expected.to_lowercase()),
            "{flags:?}: {}",
            finished.stderr
        );
    }
    assert_eq!(bench.docker.ok(&["ps", "-aq"]), "");
    if !bench
        .engine
        .skip_if_reference_differs("dockerd accepts any string as cgroup parent")
    {
        assert_fails(
            &bench,
            &["create", "--cgroup-parent", "/x/../y", "app", "true"],
            1,
            "CgroupParent",
        );
    }
    bench.finish();
}

#[test]
fn malformed_requests_get_json_error_responses() {
    let bench = TestBench::new();
    let socket = bench.engine.socket();
    let json = [("Content-Type", "application/json")];
    for (method, target, body, status) in [
        ("POST", "/v1.41/containers/create", &b"{not json"[..], 400),
        ("POST", "/v1.41/containers/create", b"{}", 400),
        (
            "POST",
            "/v1.41/containers/create?name=a",
            b"{\"Image\":\"app\",\"Cmd\":[\"true\"]}",
            400,
        ),
        (
            "POST",
            "/v1.41/containers/create?name=../x",
            b"{\"Image\":\"app\",\"Cmd\":[\"true\"]}",
            400,
        ),
        ("GET", "/v1.99/containers/json", b"", 400),
        ("GET", "/v1.41/containers/json?filters=nonsense", b"", 400),
        ("GET", "/v1.41/nosuch", b"", 404),
        ("GET", "/v1.41/containers/x%00y/json", b"", 404),
        ("POST", "/v1.41/images/create?fromSrc=-&repo=Bad!Name", b"junk", 400),
    ] {
        let response = request_unix(&socket, method, target, &json, body).unwrap();
        let unclassified = response.status == 500
            && bench
                .engine
                .skip_if_reference_differs("dockerd returns 500 for malformed requests");
        assert!(
            response.status == status || unclassified,
            "{method} {target}: {} {}",
            response.status,
            response.text()
        );
        assert_eq!(
            response.header("content-type"),
            Some("application/json"),
            "{method} {target}"
        );
        assert!(
            !response.json()["message"].as_str().unwrap().is_empty(),
            "{method} {target}"
        );
    }
    bench.finish();
}

#[test]
fn containers_logs_and_exit_codes_survive_engine_kill() {
    if skip_on_reference("a killed engine") {
        return;
    }
    let mut bench = TestBench::new();
    bench.docker.ok(&[
        "run",
        "-d",
        "--name",
        "counter",
        "app",
        "sh",
        "-c",
        "for i in 1 2 3 4 5 6 7 8; do echo $i; sleep 0.25; done; exit 7",
    ]);
    bench
        .docker
        .ok(&["run", "-d", "--name", "stays", "app", "sleep", "1000"]);
    bench.engine.kill();
    bench.engine.restart();
    assert_eq!(bench.docker.ok(&["wait", "counter"]), "7");
    assert_eq!(bench.docker.ok(&["logs", "counter"]), "1\n2\n3\n4\n5\n6\n7\n8");
    assert_eq!(bench.docker.ok(&["ps", "--format", "{{.Names}}"]), "stays");
    bench.engine.kill();
    bench.engine.restart();
    assert_eq!(bench.docker.ok(&["stop", "-t", "1", "stays"]), "stays");
    bench.finish();
}

#[test]
fn socket_is_restricted_to_root_and_its_group() {
    if skip_on_reference("the command `berth`") {
        return;
    }
    let bench = TestBench::new();
    let mode = std::fs::metadata(bench.engine.socket()).unwrap().permissions().mode();
    assert_eq!(mode & 0o777, 0o660);
    let denied = berth_harness::run(
        std::process::Command::new("setpriv")
            .args(["--reuid=65534", "--regid=65534", "--clear-groups"])
            .arg(berth().program())
            .args(["--host", &bench.engine.socket_url(), "ps"]),
        Duration::from_secs(20),
    );
    assert_ne!(denied.code, 0);
    assert!(
        denied.stderr.to_lowercase().contains("permission denied"),
        "{}",
        denied.stderr
    );
    bench.finish();
}

/// Starts a second engine with the given data and run directories and the first engine's bridge. Expects it
/// to fail and returns its stderr.
fn engine_start_error(bench: &TestBench, data: &str, run: &str) -> String {
    let (path, name) = (bench.scratch.path(), bench.scratch.name());
    let at = |part: &str| path.join(part).to_string_lossy().into_owned();
    let mut args = vec!["engine".to_owned()];
    for (flag, value) in [
        ("--data-dir", at(data)),
        ("--run-dir", at(run)),
        ("--socket", at("second.sock")),
        ("--bridge", name.clone()),
        ("--table", name.clone()),
        ("--cgroup-parent", name),
        ("--subnet", bench.scratch.subnet()),
    ] {
        args.extend([flag.to_owned(), value]);
    }
    let finished = berth().run(&args.iter().map(String::as_str).collect::<Vec<_>>());
    assert_ne!(finished.code, 0, "{}", finished.stderr);
    finished.stderr
}

#[test]
fn second_engine_cannot_take_over_directories_in_use() {
    if skip_on_reference("Berth's directories") {
        return;
    }
    let mut bench = TestBench::new();
    let pid = |bench: &TestBench| bench.docker.inspect("stays", "/State/Pid");
    bench
        .docker
        .ok(&["run", "-d", "--name", "stays", "app", "sleep", "1000"]);
    let before = pid(&bench);
    for (data, run) in [("engine", "run2"), ("engine2", "run")] {
        let output = engine_start_error(&bench, data, run);
        assert!(output.contains("in use by another berth"), "{output}");
    }
    // Restarting the engine with a mistyped data directory must not lose any container.
    bench.engine.kill();
    let output = engine_start_error(&bench, "engine2", "run");
    assert!(
        output.contains("still runs, and belongs to the data directory"),
        "{output}"
    );
    bench.engine.restart();
    assert_eq!(pid(&bench), before);
    bench.docker.ok(&["kill", "stays"]);
    bench.finish();
}

#[test]
fn engine_reports_that_it_needs_root() {
    if skip_on_reference("the command `berth`") {
        return;
    }
    let scratch = Scratch::new();
    let data = scratch.join("engine");
    let mut command = std::process::Command::new("setpriv");
    command
        .args(["--reuid=65534", "--regid=65534", "--clear-groups"])
        .arg(berth().program());
    command.args(["engine", "--data-dir", &data.to_string_lossy()]);
    let finished = berth_harness::run(&mut command, Duration::from_secs(20));
    assert_ne!(finished.code, 0);
    assert!(finished.stderr.contains("root"), "{}", finished.stderr);
}

#[test]
fn unknown_data_directory_version_is_rejected() {
    if skip_on_reference("Berth's data directory") {
        return;
    }
    let scratch = Scratch::new();
    let mut engine = Engine::start(&berth(), &scratch, &[]);
    engine.stop();
    let version = scratch.join("engine").join("version");
    assert!(version.exists(), "the engine's data directory has a version file");
    std::fs::write(&version, "99\n").unwrap();
    let finished = berth().run(&[
        "engine",
        "--data-dir",
        &scratch.join("engine").to_string_lossy(),
        "--run-dir",
        &scratch.join("run").to_string_lossy(),
        "--socket",
        &scratch.join("s.sock").to_string_lossy(),
    ]);
    assert_ne!(finished.code, 0);
    assert!(finished.stderr.contains("99"), "{}", finished.stderr);
}

/// When the engine responds early, it still drains the request body, so a client that reads only after
/// sending everything gets the response.
#[test]
fn early_response_reaches_client_that_is_still_sending() {
    const REQUEST_BODY_BYTES: usize = 4 * 1024 * 1024;
    const EARLY_RESPONSE_REQUESTS: [(&str, &str); 3] = [
        ("POST", "/images/load"),
        ("POST", "/no/such/page"),
        ("PUT", "/containers/ghost/archive?path=/"),
    ];
    if skip_on_reference("Berth's handling of unread request bodies") {
        return;
    }
    for options in [&[][..], &["--privilege-split"]] {
        let bench = TestBench::start(options, |clients| clients.into_iter().next().unwrap());
        for (method, path) in EARLY_RESPONSE_REQUESTS {
            let mut stream = UnixStream::connect(bench.engine.socket()).unwrap();
            let headers = format!("{method} {path} HTTP/1.1\r\nHost: d\r\nContent-Length: {REQUEST_BODY_BYTES}\r\n");
            stream.write_all(headers.as_bytes()).unwrap();
            stream.write_all(b"Connection: close\r\n\r\n").unwrap();
            for _ in 0..REQUEST_BODY_BYTES / 4096 {
                stream.write_all(&[0; 4096]).unwrap();
            }
            let mut response = String::new();
            stream.read_to_string(&mut response).unwrap();
            assert!(response.contains("{\"message\":"), "{options:?} {path}: {response}");
        }
        bench.finish();
    }
}
