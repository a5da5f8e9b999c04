//! API versions 1.13 to 1.16, called with curl as 2014-era scripts do.

use std::process::{Command, Stdio};

use berth_harness::{CommandOutput, run};
use serde_json::Value;

use crate::TestBench;
use crate::terminal::TIMEOUT;

/// Sends a request with curl and returns the status and body. curl prints the status as its last line.
fn curl(bench: &TestBench, method: &str, path: &str, body: Option<&str>) -> (u16, String) {
    let mut command = Command::new("curl");
    command
        .args(["-sS", "--max-time", "50", "-X", method, "-w", "\n%{http_code}"])
        .arg("--unix-socket")
        .arg(bench.engine.socket())
        .arg(format!("http://localhost{path}"))
        .stdin(Stdio::null());
    if let Some(body) = body {
        command.args(["-H", "Content-Type: application/json", "-d", body]);
    }
    let CommandOutput { code, stdout, stderr } = run(&mut command, TIMEOUT);
    assert_eq!(code, 0, "{path}: {stderr}");
    let (text, status) = stdout.rsplit_once('\n').unwrap();
    (status.parse().unwrap(), text.to_owned())
}

fn parse_json(text: &str) -> Value {
    serde_json::from_str(text).unwrap_or_else(|error| panic!("{error}: {text}"))
}

/// Returns the container names in a list response, newest first.
fn parse_container_names(text: &str) -> Vec<String> {
    let rows = parse_json(text);
    let name = |row: &Value| row["Names"][0].as_str().unwrap().trim_start_matches('/').to_owned();
    rows.as_array().unwrap().iter().map(name).collect()
}

/// Asserts that limits set at create time survive a `HostConfig` sent with the start request.
fn assert_limits_kept(bench: &TestBench, document: &serde_json::Value) {
    if !bench
        .engine
        .skip_if_reference_differs("dockerd drops create-time limits when start has a body")
    {
        assert_eq!(document["HostConfig"]["Memory"], 67_108_864, "{document}");
        assert_eq!(document["HostConfig"]["CpuShares"], 512);
    }
}

#[test]
fn legacy_api_versions_support_container_lifecycle() {
    let bench = TestBench::new();
    for version in ["1.13", "1.14", "1.15", "1.16"] {
        let call =
            |method: &str, path: &str, body: Option<&str>| curl(&bench, method, &format!("/v{version}{path}"), body);
        assert_eq!(call("GET", "/_ping", None), (200, "OK".to_owned()));
        assert!(parse_json(&call("GET", "/version", None).1)["ApiVersion"].is_string());
        assert!(parse_json(&call("GET", "/info", None).1)["Containers"].is_number());
        // In these API versions, resource limits are top-level fields and there is no `HostConfig`.
        let config = r#"{"Image":"app","Cmd":["sh","-c","echo $A; cat /given/file; sleep 1000"],"Env":["A=1"],
            "Memory":67108864,"MemorySwap":-1,"CpuShares":512,"Tty":false,"Volumes":{"/anon":{}}}"#;
        let (status, created) = call("POST", "/containers/create?name=old", Some(config));
        assert_eq!(status, 201, "{created}");
        let id = parse_json(&created)["Id"].as_str().unwrap().to_owned();
        let given = bench.scratch.join("given");
        std::fs::create_dir_all(&given).unwrap();
        std::fs::write(given.join("file"), "from the host\n").unwrap();
        let host = format!(
            r#"{{"Binds":["{}:/given:ro"],"PublishAllPorts":true,"Dns":["127.0.0.1"]}}"#,
            given.display()
        );
        assert_eq!(call("POST", "/containers/old/start", Some(&host)).0, 204);
        assert_eq!(call("POST", "/containers/old/start", None).0, 304);
        berth_harness::until("the log", TIMEOUT, || {
            let logs = call("GET", "/containers/old/logs?stdout=1&tail=all", None).1;
            (logs.contains("1\n") && logs.contains("from the host")).then_some(())
        });
        let document = parse_json(&call("GET", "/containers/old/json", None).1);
        assert_limits_kept(&bench, &document);
        assert_eq!(document["Id"], id.as_str());
        assert_eq!(call("POST", "/containers/old/stop?t=0", None).0, 204);
        assert_eq!(
            parse_json(&call("POST", "/containers/old/wait", None).1)["StatusCode"],
            137
        );
        let (status, committed) = call(
            "POST",
            "/commit?container=old&repo=kept&tag=1&m=remark&author=me",
            Some("{}"),
        );
        assert_eq!(status, 201, "{committed}");
        let image = parse_json(&call("GET", "/images/kept:1/json", None).1);
        assert_eq!(image["Author"], "me");
        if !bench
            .engine
            .skip_if_reference_differs("dockerd reads only the newer comment parameter")
        {
            assert_eq!(image["Comment"], "remark");
        }
        let listed = call("GET", "/images/json?filter=kept", None).1;
        assert_eq!(parse_json(&listed).as_array().unwrap().len(), 1, "{listed}");
        assert_eq!(call("DELETE", "/images/kept:1", None).0, 200);
        assert_eq!(call("DELETE", "/containers/old?v=1&force=1", None).0, 204);
        assert_eq!(call("GET", "/containers/old/json", None).0, 404);
    }
    bench.docker.ok(&["create", "--name", "body", "app", "true"]);
    // Since API 1.24 the start request must not have a body.
    let body = curl(&bench, "POST", "/v1.24/containers/body/start", Some(r#"{"Binds":[]}"#));
    assert!(
        body.0 == 400 && body.1.contains("deprecated since API v1.22"),
        "{body:?}"
    );
    bench.finish();
}

#[test]
fn container_list_supports_limit_before_and_since() {
    let bench = TestBench::new();
    for name in ["one", "two", "three"] {
        bench.docker.ok(&["create", "--name", name, "app", "true"]);
    }
    let list =
        |query: &str| parse_container_names(&curl(&bench, "GET", &format!("/v1.14/containers/json?{query}"), None).1);
    assert_eq!(list("all=1"), ["three", "two", "one"]);
    assert_eq!(list("all=1&limit=1"), ["three"]);
    assert_eq!(list("limit=2"), ["three", "two"]);
    assert_eq!(list("all=0"), [""; 0]);
    if bench
        .engine
        .skip_if_reference_differs("dockerd 20.10 no longer supports since and before")
    {
        return;
    }
    assert_eq!(list("all=1&since=one"), ["three", "two"]);
    assert_eq!(list("all=1&before=three"), ["two", "one"]);
    assert_eq!(list("all=1&before=three&since=one"), ["two"]);
    bench.finish();
}

/// Minimal clients put unescaped JSON in the query string. A malformed request gets a 400 with a body.
#[test]
fn unescaped_json_in_query_string_is_accepted() {
    use std::io::{Read as _, Write as _};
    let bench = TestBench::new();
    let send = |requests: &str| {
        let mut stream = std::os::unix::net::UnixStream::connect(bench.engine.socket()).unwrap();
        stream.write_all(requests.as_bytes()).unwrap();
        let mut responses = String::new();
        stream.read_to_string(&mut responses).unwrap();
        responses
    };
    bench
        .docker
        .ok(&["create", "--name", "box", "--label", "a=<b>", "app", "true"]);
    let list =
        |label: &str| format!("GET /containers/json?all=1&filters={{\"label\":[\"{label}\"]}} HTTP/1.1\r\nHost: e\r\n");
    let both = send(&format!(
        "{}\r\n{}Connection: close\r\n\r\n",
        list("a=<b>"),
        list("other")
    ));
    let bodies: Vec<&str> = both.lines().filter(|line| line.starts_with('[')).collect();
    assert!(
        bodies.len() == 2 && bodies[0].contains("/box") && bodies[1].starts_with("[]"),
        "{both}"
    );
    let refused = send("nonsense\r\n\r\n");
    assert!(
        refused.starts_with("HTTP/1.1 400 ") && refused.ends_with("\r\n\r\n400 Bad Request"),
        "{refused}"
    );
    bench.docker.ok(&["rm", "box"]);
    bench.finish();
}
