//! `berth create FLAGS` and `docker create FLAGS` must produce the same container configuration.
//!
//! `cases/run_flags.txt` has one test case per line, each a flag or pair of flags. `DIR` stands for the
//! directory of input files and `~` for a space. Both clients must reject a line that starts with `!`.

use std::collections::BTreeSet;
use std::fs;

use berth_harness::{CommandOutput, run};
use serde_json::Value;

use crate::kills::RawApiClient;
use crate::terminal::TIMEOUT;
use crate::{TestBench, berth, skip_on_reference};

const FLAG_CASES: &str = include_str!("cases/run_flags.txt");

/// Removes null, zero and empty values, because the clients encode the same default differently.
fn strip_defaults(value: Value) -> Value {
    match value {
        Value::Object(map) => map
            .into_iter()
            // Drop `Created` and `ConsoleSize`, which differ between containers and between terminals.
            .filter(|(key, _)| !["Created", "ConsoleSize"].contains(&key.as_str()))
            .map(|(key, value)| (key, strip_defaults(value)))
            .filter(|(_, value)| match value {
                Value::Null => false,
                Value::Bool(flag) => *flag,
                Value::Number(number) => number.as_i64() != Some(0),
                Value::String(text) => !text.is_empty(),
                Value::Array(list) => !list.is_empty(),
                Value::Object(map) => !map.is_empty(),
            })
            .collect(),
        Value::Array(list) => list.into_iter().map(strip_defaults).collect(),
        other @ (Value::Null | Value::Bool(_) | Value::Number(_) | Value::String(_)) => other,
    }
}

/// Writes capabilities as Docker 28's client and Berth's do. The client of the tests sends them as typed.
fn normalize_capabilities(host_config: &mut Value) {
    let normalize = |name: &Value| match name.as_str().unwrap().to_uppercase() {
        name if name == "ALL" || name.starts_with("CAP_") => name,
        name => format!("CAP_{name}"),
    };
    for field in ["CapAdd", "CapDrop"] {
        if let Some(names) = host_config[field].as_array_mut() {
            let sorted: BTreeSet<String> = names.iter().map(normalize).collect();
            *names = sorted.into_iter().map(Value::from).collect();
        }
    }
}

/// Returns a container's normalized inspect JSON with its ID masked, and removes the container.
fn inspect_and_remove(bench: &TestBench, id: &str, use_berth: bool) -> String {
    let api = RawApiClient::new(bench);
    let mut found = api
        .expect_status("GET", &format!("/containers/{id}/json"), "", 200)
        .json();
    api.expect_status("DELETE", &format!("/containers/{id}"), "", 204);
    // Sort the environment variables, because the Docker CLI sometimes reorders them.
    if let Some(variables) = found["Config"]["Env"].as_array_mut() {
        variables.sort_by(|one, other| one.as_str().cmp(&other.as_str()));
    }
    if !use_berth {
        normalize_capabilities(&mut found["HostConfig"]);
    }
    let text = serde_json::to_string_pretty(&strip_defaults(found)).unwrap();
    text.replace(id, "ID").replace(&id[..12], "ID")
}

fn create_container(bench: &TestBench, use_berth: bool, args: &[&str]) -> CommandOutput {
    let args = [&["create", "--name", "one"], args, &["app", "true"]].concat();
    if use_berth {
        let mut command = berth().command(&["--host", &bench.engine.socket_url()]);
        run(command.args(args), TIMEOUT)
    } else {
        bench.docker.run(&args)
    }
}

#[test]
fn berth_and_docker_create_identical_containers() {
    if skip_on_reference("the command `berth`") {
        return;
    }
    // Use the newest Docker CLI, because the older one does not support all the flags under test.
    let bench = TestBench::start(&[], |clients| clients.into_iter().next().unwrap());
    let dir = bench.scratch.join("files");
    fs::create_dir(&dir).unwrap();
    for (name, text) in [
        ("vars", "# remark\nA=1\nB=x y\n"),
        ("labels", "# remark\na=b\nbare\n"),
        ("seccomp.json", "{\"defaultAction\": \"SCMP_ACT_ALLOW\"}"),
    ] {
        fs::write(dir.join(name), text).unwrap();
    }
    bench.docker.ok(&["create", "--name", "other", "app", "true"]);
    let subnet = crate::networks::unique_subnet(&bench, 1);
    bench.docker.ok(&["network", "create", "--subnet", &subnet, "net"]);
    let fixed = crate::networks::subnet_address(&subnet, 77);
    let mut mismatches = Vec::new();
    for line in FLAG_CASES
        .lines()
        .filter(|line| !line.is_empty() && !line.starts_with('#'))
    {
        let (refused, flags) = line.strip_prefix('!').map_or((false, line), |flags| (true, flags));
        let fill = |arg: &str| {
            arg.replace('~', " ")
                .replace("DIR", &dir.to_string_lossy())
                .replace("ADDRESS", &fixed)
        };
        let args: Vec<String> = flags.split_whitespace().map(fill).collect();
        let args: Vec<&str> = args.iter().map(String::as_str).collect();
        let results = [false, true].map(|use_berth| {
            let finished = create_container(&bench, use_berth, &args);
            match finished.code {
                0 => inspect_and_remove(&bench, finished.stdout.trim(), use_berth),
                _ => format!("refused: {}", finished.stderr),
            }
        });
        let rejections = results.iter().filter(|text| text.starts_with("refused")).count();
        let agree = if refused {
            rejections == 2
        } else {
            rejections == 0 && results[0] == results[1]
        };
        if !agree {
            mismatches.push(format!("{line}\n--- docker\n{}\n--- berth\n{}", results[0], results[1]));
        }
    }
    assert!(mismatches.is_empty(), "{}", mismatches.join("\n=====\n"));
    bench.finish();
}
