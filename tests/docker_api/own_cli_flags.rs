//! What `berth create FLAGS` and `docker create FLAGS` ask for: the engine holds the same container after either.
//!
//! The table has a line for each flag or pair of flags. `DIR` stands for a directory with the files that they name, `~` for
//! a blank. A line that begins with `!` is refused by both.

use std::fs;

use berth_harness::{Finished, run};
use serde_json::Value;

use crate::kills::Api;
use crate::typed::PATIENCE;
use crate::{Bench, berth, skipped};

const TABLE: &str = include_str!("cases/run_flags.txt");

/// Drops what says nothing: the clients write the same default in different ways.
fn shrink(value: Value) -> Value {
    match value {
        Value::Object(map) => map
            .into_iter()
            // Chosen for each container, or by the terminal of the client.
            .filter(|(key, _)| !["Created", "ConsoleSize"].contains(&key.as_str()))
            .map(|(key, value)| (key, shrink(value)))
            .filter(|(_, value)| match value {
                Value::Null => false,
                Value::Bool(flag) => *flag,
                Value::Number(number) => number.as_i64() != Some(0),
                Value::String(text) => !text.is_empty(),
                Value::Array(list) => !list.is_empty(),
                Value::Object(map) => !map.is_empty(),
            })
            .collect(),
        Value::Array(list) => list.into_iter().map(shrink).collect(),
        other @ (Value::Null | Value::Bool(_) | Value::Number(_) | Value::String(_)) => other,
    }
}

/// The document of a container that is removed then, without what is its own.
fn document(bench: &Bench, id: &str) -> String {
    let api = Api::of(bench);
    let mut found = api.must("GET", &format!("/containers/{id}/json"), "", 200).json();
    api.must("DELETE", &format!("/containers/{id}"), "", 204);
    // The docker client has been seen to send variables in another order than it was given them.
    if let Some(variables) = found["Config"]["Env"].as_array_mut() {
        variables.sort_by(|one, other| one.as_str().cmp(&other.as_str()));
    }
    let text = serde_json::to_string_pretty(&shrink(found)).unwrap();
    text.replace(id, "ID").replace(&id[..12], "ID")
}

fn create(bench: &Bench, own: bool, words: &[&str]) -> Finished {
    let words = [&["create", "--name", "one"], words, &["app", "true"]].concat();
    if own {
        let mut command = berth().command(&["--host", &bench.engine.host()]);
        run(command.args(words), PATIENCE)
    } else {
        bench.docker.run(&words)
    }
}

#[test]
fn berth_and_docker_ask_for_the_same_containers() {
    if skipped("the command `berth`") {
        return;
    }
    // The newest client: the older one does not know all flags.
    let bench = Bench::start(&[], |clients| clients.into_iter().next().unwrap());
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
    let subnet = crate::networks::subnet(&bench, 1);
    bench
        .docker
        .ok(&["network", "create", "--subnet", &subnet, "net"]);
    let fixed = crate::networks::at(&subnet, 77);
    let mut wrong = Vec::new();
    for line in TABLE
        .lines()
        .filter(|line| !line.is_empty() && !line.starts_with('#'))
    {
        let (refused, flags) = line
            .strip_prefix('!')
            .map_or((false, line), |flags| (true, flags));
        let fill = |word: &str| {
            word.replace('~', " ")
                .replace("DIR", &dir.to_string_lossy())
                .replace("ADDRESS", &fixed)
        };
        let words: Vec<String> = flags.split_whitespace().map(fill).collect();
        let words: Vec<&str> = words.iter().map(String::as_str).collect();
        let answers = [false, true].map(|own| {
            let finished = create(&bench, own, &words);
            match finished.code {
                0 => document(&bench, finished.stdout.trim()),
                _ => format!("refused: {}", finished.stderr),
            }
        });
        let both = answers.iter().filter(|text| text.starts_with("refused")).count();
        let alike = if refused {
            both == 2
        } else {
            both == 0 && answers[0] == answers[1]
        };
        if !alike {
            wrong.push(format!(
                "{line}\n--- docker\n{}\n--- berth\n{}",
                answers[0], answers[1]
            ));
        }
    }
    assert!(wrong.is_empty(), "{}", wrong.join("\n=====\n"));
    bench.finish();
}
