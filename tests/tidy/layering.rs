//! Layering rules for the modules within a crate, checked from `crate::` paths in non-test code.

use std::collections::{BTreeMap, BTreeSet};
use std::path::Path;

use crate::{assert_no_violations, read_repository_file, repository_files};

/// The engine's layers, lowest first. Each may depend only on itself and lower layers.
const ENGINE_LAYERS: [&str; 4] = ["model", "host", "service", "builder"];

/// The layers of the cluster's model, lowest first.
const CLUSTER_MODEL_LAYERS: [&[&str]; 12] = [
    &["causes"],
    &["schema"],
    &["network"],
    &["placement"],
    &["containers", "services"],
    &["volumes", "grants", "restore"],
    &["scheduler", "recovery"],
    &["report"],
    &["deployers"],
    &["submit"],
    &["problems", "alerts"],
    &["tests"],
];

/// Crates whose module dependencies must be acyclic, each with the module depth to check (1 means top-level modules).
const ACYCLIC_CRATES: [(&str, usize); 8] = [
    ("client/cli/src", 1),
    ("client/compose/src", 1),
    ("runtime/cluster/core/src", 1),
    ("runtime/engine/core/src", 2),
    ("runtime/engine/buildkit/src", 1),
    ("runtime/engine/docker-api/src", 1),
    ("runtime/cluster/model/src", 1),
    ("server/store/node/src", 1),
];

/// These only sort modules, so theirs count as top-level ones.
const FOLDERS: [&str; 2] = ["client/cli/src/commands", "client/cli/src/plumbing"];

/// Maps each module to the modules that it references.
type ModuleGraph = BTreeMap<String, BTreeSet<String>>;

/// The first `depth` segments of every `crate::` path, with `{a, b}` groups expanded.
fn referenced_modules(text: &str, depth: usize) -> Vec<String> {
    let mut modules = Vec::new();
    for rest in text.split("crate::").skip(1) {
        if let Some(list) = rest.strip_prefix('{') {
            let list = list.split('}').next().unwrap_or_default();
            modules.extend(list.split(',').map(|item| path_prefix(item.trim(), depth)));
        } else {
            modules.push(path_prefix(rest, depth));
        }
    }
    modules
}

fn path_prefix(path: &str, depth: usize) -> String {
    let end = path
        .find(|letter: char| !letter.is_alphanumeric() && !"_:".contains(letter))
        .unwrap_or(path.len());
    let parts = path[..end].split("::").filter(|part| !part.is_empty());
    parts.take(depth).collect::<Vec<_>>().join("::")
}

fn module_graph(dir: &str, depth: usize) -> ModuleGraph {
    let mut known = ModuleGraph::new();
    let mut texts = Vec::new();
    for path in repository_files() {
        let Ok(relative) = path.strip_prefix(dir) else {
            continue;
        };
        if path.ends_with("lib.rs") || path.ends_with("tests.rs") {
            continue;
        }
        let folder = FOLDERS.iter().find_map(|folder| path.strip_prefix(folder).ok());
        let module = folder.unwrap_or(relative).with_extension("");
        let module: Vec<_> = module.iter().take(depth).map(|part| part.to_string_lossy()).collect();
        let text: String = read_repository_file(Path::new(&path))
            .lines()
            .take_while(|line| line.trim() != "#[cfg(test)]")
            .filter(|line| !line.trim_start().starts_with("//"))
            .map(|line| format!("{line}\n"))
            .collect();
        let text = text
            .replace("crate::commands::", "crate::")
            .replace("crate::plumbing::", "crate::");
        texts.push((module.join("::"), text));
    }
    let modules: BTreeSet<String> = texts.iter().map(|(module, _)| module.clone()).collect();
    for (module, text) in texts {
        let deps = referenced_modules(&text, depth).into_iter();
        let deps = deps.filter(|dep| modules.contains(dep) && *dep != module);
        known.entry(module.clone()).or_default().extend(deps);
    }
    assert!(known.len() > 8, "{dir} has {} modules", known.len());
    known
}

#[test]
fn engine_layers_depend_only_on_lower_layers() {
    let rank = |module: &str| {
        let level = module.split("::").next().unwrap_or_default();
        ENGINE_LAYERS.iter().position(|layer| *layer == level)
    };
    let mut violations = Vec::new();
    for (module, deps) in module_graph("runtime/engine/core/src", 2) {
        let above = deps.into_iter().filter(|dep| rank(dep) > rank(&module));
        violations.extend(above.map(|dep| format!("{module} depends on {dep}")));
    }
    assert_no_violations("modules that depend on a higher layer", &violations);
}

#[test]
fn cluster_model_layers_depend_only_on_lower_layers() {
    let rank = |module: &str| {
        let layer = CLUSTER_MODEL_LAYERS.iter().position(|layer| layer.contains(&module));
        layer.unwrap_or_else(|| panic!("{module} is in no layer"))
    };
    let mut violations = Vec::new();
    for (module, deps) in module_graph("runtime/cluster/model/src", 1) {
        let above = deps.into_iter().filter(|dep| rank(dep) >= rank(&module));
        violations.extend(above.map(|dep| format!("{module} depends on {dep}")));
    }
    assert_no_violations("modules that depend on their own or a higher layer", &violations);
}

#[test]
fn modules_have_no_dependency_cycles() {
    let mut violations = Vec::new();
    for (dir, depth) in ACYCLIC_CRATES {
        let mut remaining = module_graph(dir, depth);
        // Repeatedly remove modules with no remaining dependencies; the rest are in a cycle or depend on one.
        loop {
            let leaves: BTreeSet<String> = remaining
                .iter()
                .filter(|(_, deps)| deps.iter().all(|dep| !remaining.contains_key(dep)))
                .map(|(module, _)| module.clone())
                .collect();
            if leaves.is_empty() {
                break;
            }
            remaining.retain(|module, _| !leaves.contains(module));
        }
        for (module, deps) in &remaining {
            let deps: Vec<&str> = deps
                .iter()
                .filter(|dep| remaining.contains_key(*dep))
                .map(String::as_str)
                .collect();
            violations.push(format!("{dir}: {module} depends on {}", deps.join(", ")));
        }
    }
    assert_no_violations("modules that are in a cycle or depend on one", &violations);
}

/// The daemon's modules that may read flags: its commands, and the conversion of flags into configurations.
const DAEMON_MODULES_WITH_FLAGS: [&str; 5] = ["backup", "commands", "config", "demo", "etcd"];

#[test]
fn servers_take_configurations_instead_of_flags() {
    let mut violations = Vec::new();
    let mut readers = 0;
    for path in repository_files() {
        let Ok(module) = path.strip_prefix("runtime/daemon").map(|file| file.with_extension("")) else {
            continue;
        };
        let text = read_repository_file(&path);
        let shipped = text.split("#[cfg(test)]").next().unwrap_or_default();
        if !shipped.contains("args::") {
            continue;
        }
        readers += 1;
        if !DAEMON_MODULES_WITH_FLAGS.iter().any(|name| module.starts_with(name)) {
            violations.push(path.display().to_string());
        }
    }
    assert!(readers > 0, "runtime/daemon reads no flags");
    assert_no_violations("flags used by a module that runs servers", &violations);
}
