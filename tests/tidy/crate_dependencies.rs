//! Checks the dependencies between crates, read from `cargo metadata`, against an allowlist.

use std::collections::{BTreeMap, BTreeSet};
use std::path::Path;
use std::process::Command;

use serde_json::Value;

use crate::{assert_no_violations, read_repository_file, repository_root};

/// The workspace crates that each workspace crate may depend on. Every crate must be listed.
const ALLOWED_DEPENDENCIES: &[(&str, &[&str])] = &[
    ("berth-wire", &[]),
    ("berth-upgrade", &["berth-wire"]),
    ("berth-access", &["berth-linux", "berth-wire"]),
    ("berth-tls", &["berth-futures", "berth-wire"]),
    (
        "berth-sdk",
        &[
            "berth-etcd3",
            "berth-futures",
            "berth-tls",
            "berth-upgrade",
            "berth-wire",
        ],
    ),
    ("berth-compose", &["berth-wire"]),
    ("berth-archive", &["berth-linux", "berth-wire"]),
    ("berth-dns-protocol", &["berth-wire"]),
    ("berth-grpc", &[]),
    ("berth-test-hooks", &[]),
    ("berth-futures", &[]),
    ("berth-http2", &["berth-grpc"]),
    ("berth-etcd3", &[]),
    ("berth-linux", &[]),
    ("berth-spawn", &[]),
    ("berth-history", &["berth-futures", "berth-wire"]),
    ("berth-usage", &["berth-wire"]),
    ("berth-https", &["berth-futures"]),
    ("berth-probe", &["berth-grpc", "berth-tls"]),
    ("berth-relay", &["berth-dns-protocol", "berth-futures"]),
    (
        "berth-services",
        &[
            "berth-dns-protocol",
            "berth-etcd3",
            "berth-futures",
            "berth-linux",
            "berth-relay",
            "berth-sdk",
            "berth-upgrade",
            "berth-wire",
        ],
    ),
    (
        "berth-keys-socket",
        &[
            "berth-access",
            "berth-etcd3",
            "berth-grpc",
            "berth-services",
            "berth-probe",
            "berth-sdk",
            "berth-futures",
            "berth-tls",
            "berth-upgrade",
            "berth-wire",
        ],
    ),
    ("berth-mvcc", &["berth-etcd3"]),
    ("berth-bolt", &["berth-etcd3"]),
    ("berth-store", &["berth-etcd3", "berth-mvcc"]),
    ("berth-replica", &["berth-store"]),
    ("protobuf", &[]),
    ("raft-proto", &[]),
    ("berth-checker", &[]),
    (
        "berth-sim",
        &[
            "berth-checker",
            "berth-etcd3",
            "berth-mvcc",
            "berth-replica",
            "berth-store",
        ],
    ),
    (
        "berth-node",
        &[
            "berth-access",
            "berth-bolt",
            "berth-dns-protocol",
            "berth-etcd3",
            "berth-futures",
            "berth-grpc",
            "berth-http2",
            "berth-mvcc",
            "berth-replica",
            "berth-store",
            "berth-test-hooks",
            "berth-tls",
            "berth-ui",
            "berth-wire",
        ],
    ),
    ("berth-plan", &["berth-wire"]),
    (
        "berth-exec",
        &["berth-linux", "berth-plan", "berth-spawn", "berth-wire"],
    ),
    ("berth-volumes", &["berth-test-hooks", "berth-futures", "berth-wire"]),
    ("berth-images", &["berth-archive", "berth-upgrade", "berth-wire"]),
    ("berth-registry", &["berth-futures", "berth-tls", "berth-wire"]),
    (
        "berth-engine",
        &[
            "berth-access",
            "berth-dns-protocol",
            "berth-exec",
            "berth-test-hooks",
            "berth-images",
            "berth-plan",
            "berth-probe",
            "berth-registry",
            "berth-relay",
            "berth-futures",
            "berth-upgrade",
            "berth-wire",
        ],
    ),
    (
        "berth-access-port",
        &["berth-access", "berth-futures", "berth-tls", "berth-wire"],
    ),
    (
        "berth-buildkit",
        &["berth-engine", "berth-grpc", "berth-futures", "berth-wire"],
    ),
    (
        "berth-docker-api",
        &[
            "berth-access",
            "berth-access-port",
            "berth-buildkit",
            "berth-dns-protocol",
            "berth-engine",
            "berth-exec",
            "berth-plan",
            "berth-futures",
            "berth-tls",
            "berth-upgrade",
            "berth-wire",
        ],
    ),
    ("berth-cluster-model", &["berth-plan", "berth-upgrade", "berth-wire"]),
    (
        "berth-cluster-sim",
        &["berth-cluster-model", "berth-futures", "berth-store", "berth-wire"],
    ),
    (
        "berth-cluster",
        &[
            "berth-access",
            "berth-access-port",
            "berth-dns-protocol",
            "berth-etcd3",
            "berth-exec",
            "berth-futures",
            "berth-history",
            "berth-https",
            "berth-linux",
            "berth-cluster-model",
            "berth-sdk",
            "berth-services",
            "berth-test-hooks",
            "berth-tls",
            "berth-usage",
            "berth-volumes",
            "berth-upgrade",
            "berth-wire",
        ],
    ),
    (
        "berth-cli",
        &[
            "berth-archive",
            "berth-compose",
            "berth-dns-protocol",
            "berth-etcd3",
            "berth-futures",
            "berth-linux",
            "berth-registry",
            "berth-relay",
            "berth-sdk",
            "berth-services",
            "berth-spawn",
            "berth-tls",
            "berth-upgrade",
            "berth-wire",
        ],
    ),
    (
        "berth",
        &[
            "berth-access",
            "berth-cli",
            "berth-cluster",
            "berth-dns",
            "berth-dns-protocol",
            "berth-docker-api",
            "berth-engine",
            "berth-exec",
            "berth-futures",
            "berth-history",
            "berth-keys-socket",
            "berth-linux",
            "berth-node",
            "berth-relay",
            "berth-sdk",
            "berth-services",
            "berth-test-hooks",
            "berth-usage",
            "berth-wire",
        ],
    ),
    ("berth-harness", &["berth-sdk", "berth-wire"]),
    (
        "berth-bench",
        &[
            "berth-etcd3",
            "berth-grpc",
            "berth-harness",
            "berth-cluster-model",
            "berth-sdk",
            "berth-usage",
            "berth-wire",
        ],
    ),
    ("berth-ui", &["berth-wire"]),
    (
        "berth-dns",
        &[
            "berth-dns-protocol",
            "berth-futures",
            "berth-sdk",
            "berth-services",
            "berth-wire",
        ],
    ),
    ("xtask", &[]),
];

/// Further dependencies that only tests may have, as (crate, dependency).
const TEST_DEPENDENCIES: &[(&str, &str)] = &[
    ("berth", "berth-checker"),
    ("berth", "berth-compose"),
    ("berth", "berth-etcd3"),
    ("berth", "berth-harness"),
    // Tests its private parts against a real store.
    ("berth-services", "berth-node"),
    // Compares its lookups with those of DNS.
    ("berth-keys-socket", "berth-dns"),
    ("berth-keys-socket", "berth-dns-protocol"),
];

/// Third-party crates that only the listed workspace crates may depend on.
const RESTRICTED_DEPENDENCIES: &[(&str, &[&str])] = &[
    ("raft", &["berth-replica"]),
    ("sled", &["berth-node", "berth-engine", "berth-history"]),
    (
        "nix",
        &[
            "xtask",
            "berth-access",
            "berth-exec",
            "berth-images",
            "berth-engine",
            "berth-docker-api",
            "berth",
            "berth-cli",
            "berth-harness",
            "berth-bench",
            "berth-dns-protocol",
            "berth-linux",
            "berth-spawn",
            "berth-relay",
            "berth-services",
            "berth-cluster",
            "berth-volumes",
            "berth-dns",
        ],
    ),
    ("clap", &["berth-cli"]),
    (
        "anyhow",
        &[
            "berth",
            "berth-cli",
            "berth-services",
            "xtask",
            "berth-bench",
            "berth-dns",
        ],
    ),
    ("axum", &["berth-node", "berth-docker-api", "berth-cluster"]),
];

/// Crates that must be free of side effects. Each has its own `clippy.toml` that bans I/O, clocks and threads.
const PURE_CRATES: &[&str] = &[
    "client/wire",
    "client/compose",
    "client/etcd3",
    "server/store/mvcc",
    "server/store/core",
    "server/store/replica",
    "runtime/engine/plan",
    "runtime/cluster/model",
];

/// What `cargo metadata` reports about each workspace crate.
fn packages() -> Vec<Value> {
    let output = Command::new(env!("CARGO"))
        .args(["metadata", "--no-deps", "--format-version", "1", "--offline"])
        .current_dir(repository_root())
        .output()
        .unwrap();
    assert!(output.status.success(), "{}", String::from_utf8_lossy(&output.stderr));
    let metadata: Value = serde_json::from_slice(&output.stdout).unwrap();
    metadata["packages"].as_array().unwrap().clone()
}

/// Dependencies by package: (name, is a development dependency).
fn dependencies_by_package() -> BTreeMap<String, Vec<(String, bool)>> {
    packages()
        .iter()
        .map(|package| {
            let name = package["name"].as_str().unwrap().to_owned();
            let deps = package["dependencies"].as_array().unwrap();
            let deps = deps
                .iter()
                .map(|dep| {
                    (
                        dep["name"].as_str().unwrap().to_owned(),
                        dep["kind"].as_str() == Some("dev"),
                    )
                })
                .collect();
            (name, deps)
        })
        .collect()
}

#[test]
fn workspace_dependencies_match_the_allowlist() {
    let packages = dependencies_by_package();
    let workspace_crates: BTreeSet<&str> = packages.keys().map(String::as_str).collect();
    let mut violations = Vec::new();
    for (package, deps) in &packages {
        let Some((_, allowed)) = ALLOWED_DEPENDENCIES.iter().find(|(name, _)| name == package) else {
            violations.push(format!("{package} is missing from the dependency allowlist"));
            continue;
        };
        for (dep, is_dev) in deps {
            let is_test_dependency = *is_dev && TEST_DEPENDENCIES.contains(&(package.as_str(), dep.as_str()));
            if workspace_crates.contains(dep.as_str()) && !allowed.contains(&dep.as_str()) && !is_test_dependency {
                violations.push(format!("{package} must not depend on {dep}"));
            }
        }
    }
    assert_no_violations("forbidden crate dependencies", &violations);
}

/// The folders that a folder's crates must not use in shipped code. The first match counts, and the daemon has none.
const FORBIDDEN_ARROWS: &[(&str, &[&str])] = &[
    ("client", &["server", "runtime"]),
    ("server/store", &["server/discovery", "runtime"]),
    ("server", &["server/store", "runtime"]),
    ("runtime/engine", &["server/store", "runtime/cluster"]),
    ("runtime/cluster", &["server/store"]),
];

/// The exceptions, as (crate, dependency).
const ALLOWED_ARROWS: &[(&str, &str)] = &[
    // The engine's API is what the cluster's access port serves.
    ("berth-docker-api", "berth-access-port"),
    // It is not shipped.
    ("berth-cluster-sim", "berth-store"),
];

#[test]
fn arrows_between_folders_point_one_way() {
    let root = repository_root().canonicalize().unwrap();
    let is_in = |path: &Value, dir: &str| {
        path.as_str()
            .is_some_and(|path| Path::new(path).canonicalize().unwrap().starts_with(root.join(dir)))
    };

    let (mut violations, mut folders) = (Vec::new(), BTreeSet::new());
    for package in packages() {
        let mut rules = FORBIDDEN_ARROWS.iter();
        let Some((folder, forbidden)) = rules.find(|(dir, _)| is_in(&package["manifest_path"], dir)) else {
            continue;
        };
        folders.insert(folder);

        for dep in package["dependencies"].as_array().unwrap() {
            // The root package is the daemon.
            let is_forbidden = dep["name"] == "berth" || forbidden.iter().any(|dir| is_in(&dep["path"], dir));
            let arrow = (package["name"].as_str().unwrap(), dep["name"].as_str().unwrap());
            if is_forbidden && dep["kind"] != "dev" && !ALLOWED_ARROWS.contains(&arrow) {
                violations.push(format!("{} depends on {}", package["name"], dep["name"]));
            }
        }
    }
    assert_eq!(folders.len(), FORBIDDEN_ARROWS.len(), "a folder has no crate");
    assert_no_violations("dependencies against the direction of the folders", &violations);
}

#[test]
fn restricted_third_party_crates_are_used_only_where_allowed() {
    let mut violations = Vec::new();
    for (package, deps) in dependencies_by_package() {
        for (dep, is_dev) in deps {
            let Some((_, allowed_users)) = RESTRICTED_DEPENDENCIES.iter().find(|(name, _)| *name == dep) else {
                continue;
            };
            if !is_dev && !allowed_users.contains(&package.as_str()) {
                violations.push(format!("{package} must not depend on {dep}"));
            }
        }
    }
    assert_no_violations("restricted third-party crates", &violations);
}

#[test]
fn pure_crates_ban_impure_apis() {
    let mut violations = Vec::new();
    for dir in PURE_CRATES {
        let rules = read_repository_file(&Path::new(dir).join("clippy.toml"));
        for ban in [
            "std::time::Instant",
            "std::time::SystemTime",
            "std::collections::HashMap",
            "std::sync::Mutex",
            "std::fs",
            "std::net",
            "std::thread",
        ] {
            if !rules.contains(ban) {
                violations.push(format!("{dir}/clippy.toml does not ban {ban}"));
            }
        }
        for root_setting in read_repository_file(Path::new("clippy.toml"))
            .lines()
            .filter(|line| line.contains('='))
        {
            if !rules.contains(root_setting) {
                violations.push(format!(
                    "{dir}/clippy.toml replaces the root's and lacks: {root_setting}"
                ));
            }
        }
    }
    assert_no_violations("pure crates", &violations);
}
