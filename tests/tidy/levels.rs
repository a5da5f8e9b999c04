//! Inside a crate: who may know whom. Read from the paths that begin with `crate::`, tests not counted.

use std::collections::{BTreeMap, BTreeSet};
use std::path::Path;

use crate::{expect_none, files, read};

/// The levels of the engine, from below. Each knows itself and what is below it.
const LEVELS: [&str; 4] = ["model", "host", "service", "builder"];

/// Crates whose modules know each other in one direction only, and how many names make a module there.
const WITHOUT_CIRCLES: [(&str, usize); 6] = [
    ("client/cli", 1),
    ("runtime/cluster/src", 1),
    ("runtime/engine/src", 2),
    ("runtime/buildkit/src", 1),
    ("runtime/docker-api/src", 1),
    ("server/node/src", 1),
];

/// The modules that each module names.
type Known = BTreeMap<String, BTreeSet<String>>;

/// The first names of every path behind `crate::`, lists taken apart.
fn named(text: &str, names: usize) -> Vec<String> {
    let mut found = Vec::new();
    for rest in text.split("crate::").skip(1) {
        if let Some(list) = rest.strip_prefix('{') {
            let list = list.split('}').next().unwrap_or_default();
            found.extend(list.split(',').map(|item| first(item.trim(), names)));
        } else {
            found.push(first(rest, names));
        }
    }
    found
}

fn first(path: &str, names: usize) -> String {
    let end = path
        .find(|letter: char| !letter.is_alphanumeric() && !"_:".contains(letter))
        .unwrap_or(path.len());
    let parts = path[..end].split("::").filter(|part| !part.is_empty());
    parts.take(names).collect::<Vec<_>>().join("::")
}

fn known(folder: &str, names: usize) -> Known {
    let mut known = Known::new();
    let mut texts = Vec::new();
    for path in files() {
        let Ok(inside) = path.strip_prefix(folder) else {
            continue;
        };
        if path.ends_with("lib.rs") || path.ends_with("tests.rs") {
            continue;
        }
        let module = inside.with_extension("");
        let module: Vec<_> = module
            .iter()
            .take(names)
            .map(|part| part.to_string_lossy())
            .collect();
        let text: String = read(Path::new(&path))
            .lines()
            .take_while(|line| line.trim() != "#[cfg(test)]")
            .filter(|line| !line.trim_start().starts_with("//"))
            .map(|line| format!("{line}\n"))
            .collect();
        texts.push((module.join("::"), text));
    }
    let modules: BTreeSet<String> = texts.iter().map(|(module, _)| module.clone()).collect();
    for (module, text) in texts {
        let others = named(&text, names).into_iter();
        let others = others.filter(|other| modules.contains(other) && *other != module);
        known.entry(module.clone()).or_default().extend(others);
    }
    assert!(known.len() > 8, "{folder} has {} modules", known.len());
    known
}

#[test]
fn levels_of_the_engine_know_what_is_below_them() {
    let rank = |module: &str| {
        let level = module.split("::").next().unwrap_or_default();
        LEVELS.iter().position(|known| *known == level)
    };
    let mut findings = Vec::new();
    for (module, others) in known("runtime/engine/src", 2) {
        let above = others.into_iter().filter(|other| rank(other) > rank(&module));
        findings.extend(above.map(|other| format!("{module} names {other}")));
    }
    expect_none("modules that know a level above theirs", &findings);
}

#[test]
fn modules_do_not_know_each_other_in_a_circle() {
    let mut findings = Vec::new();
    for (folder, names) in WITHOUT_CIRCLES {
        let mut left = known(folder, names);
        // Whoever knows nobody that is left is in no circle, nor is whoever knows only such.
        loop {
            let free: BTreeSet<String> = left
                .iter()
                .filter(|(_, others)| others.iter().all(|other| !left.contains_key(other)))
                .map(|(module, _)| module.clone())
                .collect();
            if free.is_empty() {
                break;
            }
            left.retain(|module, _| !free.contains(module));
        }
        for (module, others) in &left {
            let others: Vec<&str> = others
                .iter()
                .filter(|other| left.contains_key(*other))
                .map(String::as_str)
                .collect();
            findings.push(format!("{folder}: {module} knows {}", others.join(", ")));
        }
    }
    expect_none("modules in a circle, or above one", &findings);
}

/// Files of the command line that may name the crates of servers, besides those that start them: the hidden modes, and settings.
const KNOW_SERVERS: [&str; 4] = ["main.rs", "discover.rs", "args/servers.rs", "args/v3.rs"];

#[test]
fn only_daemons_start_servers() {
    let mut findings = Vec::new();
    let mut daemons = 0;
    for path in files() {
        let Ok(inside) = path.strip_prefix("client/cli") else {
            continue;
        };
        let text = read(Path::new(&path));
        if !["berth_node::", "berth_docker_api::"]
            .iter()
            .any(|name| text.contains(name))
        {
            continue;
        }
        if inside.starts_with("daemon") {
            daemons += 1;
        } else if !KNOW_SERVERS.iter().any(|known| inside == Path::new(known)) {
            findings.push(path.display().to_string());
        }
    }
    assert!(daemons > 0, "client/cli/daemon names no server");
    expect_none("servers known outside of client/cli/daemon", &findings);
}
