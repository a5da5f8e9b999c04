//! Differential test of Compose file parsing. For each case in `client/compose/tests/projects`, Berth must
//! make the same engine calls from the original files as from the output of `docker compose config`, and its own
//! `config` must print the same document.
//!
//! Uses Debian 13's Compose, and with `BERTH_TEST_FULL=1` also conda-forge's.

#[path = "../../client/compose/tests/projects/case.rs"]
mod case;

use std::collections::BTreeSet;
use std::fs;
use std::path::{Path, PathBuf};

use berth_harness::{Scratch, is_full_run, run};
use serde_json::{Value, json};

use crate::debian13::DockerClients;
use crate::programs::{SHORT_TIMEOUT, command_with_clean_env};
use case::{Case, PROJECT_DIR};

type Object = serde_json::Map<String, Value>;

/// Number of cases checked in parallel.
const CONCURRENCY: usize = 4;

/// Maps the path of a test case's file into the temporary directory `root`.
fn path_under_root(root: &Path, path: &Path) -> PathBuf {
    root.join(path.strip_prefix("/").unwrap_or(path))
}

/// The output of `docker compose config` for a test case, with the temporary root stripped from paths.
fn compose_config(program: &Path, case: &Case, format: &str) -> Result<String, String> {
    let scratch = Scratch::new();
    let root = scratch.path();
    let dir = path_under_root(root, Path::new(PROJECT_DIR));
    fs::create_dir_all(&dir).unwrap();
    for (path, text) in &case.files {
        let place = path_under_root(root, path);
        fs::create_dir_all(place.parent().unwrap()).unwrap();
        fs::write(place, text).unwrap();
    }
    let mut compose = command_with_clean_env(program, root);
    compose.current_dir(&dir);
    for (name, value) in &case.variables {
        let is_home = name == "HOME";
        let value = if is_home {
            path_under_root(root, Path::new(value)).to_string_lossy().into_owned()
        } else {
            value.clone()
        };
        compose.env(name, value);
    }
    let mut services = Vec::new();
    let mut args = case.flags.iter();
    while let Some(arg) = args.next() {
        if arg.starts_with('-') {
            compose.arg(arg).args(args.next());
        } else {
            services.push(arg);
        }
    }
    let finished = run(
        compose.args(["config", "--format", format]).args(services),
        SHORT_TIMEOUT,
    );
    match finished.code {
        0 => Ok(finished.stdout.replace(&*root.to_string_lossy(), "")),
        _ => Err(finished.stderr),
    }
}

/// The release of Docker Compose with which a case is compared.
#[derive(Clone, Copy, PartialEq, Eq)]
enum Release {
    Debian13,
    /// The one that Berth follows.
    Current,
}

/// Removes what the two programs print differently, though it means the same.
fn remove_quirks(document: &mut Value, release: Release) {
    let services = document["services"]
        .as_object_mut()
        .into_iter()
        .flat_map(|all| all.values_mut());
    for service in services.filter_map(Value::as_object_mut) {
        // Compose keeps a duplicate if one `published` is a number, and the other a string.
        if let Some(Value::Array(ports)) = service.get_mut("ports") {
            ports.dedup();
        }
        // It has this for the short syntax, except after a merge.
        for mount in objects_in(service, "volumes") {
            mount.retain(|key, value| key != "volume" || *value != json!({}));
        }
        if release == Release::Debian13 {
            modernize(service);
        }
    }
}

/// Rewrites what the Compose of Debian 13 prints differently from later releases.
fn modernize(service: &mut Object) {
    service.remove("label_file");
    for bind in objects_in(service, "volumes").filter_map(|mount| mount.get_mut("bind")?.as_object_mut()) {
        bind.retain(|key, value| key != "create_host_path" || *value != true);
    }
    for key in ["secrets", "configs"] {
        for mode in objects_in(service, key).filter_map(|file| file.get_mut("mode")) {
            if let Some(bits) = mode.as_u64() {
                *mode = json!(format!("0{bits:o}"));
            }
        }
    }
}

fn objects_in<'a>(service: &'a mut Object, key: &str) -> impl Iterator<Item = &'a mut Object> + use<'a> {
    let list = service.get_mut(key).and_then(Value::as_array_mut);
    list.into_iter().flatten().filter_map(Value::as_object_mut)
}

/// Parses YAML as the value of an extension, which `config` prints as it is.
fn yaml_to_json(case: &Case, yaml: &str) -> Value {
    let wrapped = case.with_config_output(format!("x-all:\n  {}\n", yaml.replace('\n', "\n  ")));
    wrapped.load_project().unwrap().to_json()["x-all"].take()
}

/// Adds the path and the values of each difference between two documents to `found`.
fn list_differences(path: &str, ours: &Value, theirs: &Value, found: &mut Vec<String>) {
    match (ours, theirs) {
        (Value::Object(one), Value::Object(other)) => {
            let absent = json!("(absent)");
            for key in BTreeSet::from_iter(one.keys().chain(other.keys())) {
                let [ours, theirs] = [one, other].map(|object| object.get(key).unwrap_or(&absent));
                list_differences(&format!("{path}.{key}"), ours, theirs, found);
            }
        }
        _ if ours == theirs => {}
        _ => found.push(format!("{path}\n  berth:   {ours}\n  Compose: {theirs}")),
    }
}

/// Describes how Berth's `config` differs from Compose's, whose JSON is `printed`. `None` if it does not.
fn describe_config_mismatch(program: &Path, release: Release, case: &Case, printed: &str) -> Option<String> {
    let mut project = case.load_project().ok()?;
    let no_deps = false;
    let selected = project.with_dependencies(&case.options.services, no_deps).unwrap();
    project.services.retain(|name, _| selected.contains(name));

    let json = [project.to_json(), serde_json::from_slice(printed.as_bytes()).unwrap()];
    let yaml = [project.to_yaml(), compose_config(program, case, "yaml").unwrap()];
    let mut found = Vec::new();
    for (format, [mut ours, mut theirs]) in [("json", json), ("yaml", yaml.map(|text| yaml_to_json(case, &text)))] {
        remove_quirks(&mut ours, release);
        remove_quirks(&mut theirs, release);
        list_differences(format, &ours, &theirs, &mut found);
    }
    (!found.is_empty()).then(|| found.join("\n"))
}

/// Describes how Berth and Compose differ on a test case, or `None` if they agree.
fn describe_compose_mismatch(program: &Path, release: Release, case: &Case) -> Option<String> {
    let ours = case
        .load_project()
        .and_then(|project| case.planned_engine_calls(&project));
    let printed = match (compose_config(program, case, "json"), &ours) {
        (Err(_), Err(_)) => return None,
        (Err(refused), Ok(_)) => return Some(format!("Compose refuses it: {refused}")),
        (Ok(text), _) => text,
    };
    if let Some(mismatch) = describe_config_mismatch(program, release, case, &printed) {
        return Some(mismatch);
    }

    let theirs = case.with_config_output(printed);
    let theirs = theirs
        .load_project()
        .and_then(|project| theirs.planned_engine_calls(&project));
    // Compare only the last part of each error message, because the line numbers before it may differ.
    let reason = |error: &String| error.rsplit(": ").next().unwrap_or_default().to_owned();
    match (&ours, &theirs) {
        (Ok(ours), Ok(theirs)) if ours == theirs => None,
        (Err(ours), Err(theirs)) if reason(ours) == reason(theirs) => None,
        _ => Some(format!("berth:   {ours:#?}\nCompose: {theirs:#?}")),
    }
}

fn compare_with_docker_compose(program: &Path, release: Release) {
    let dir = Path::new(env!("CARGO_MANIFEST_DIR")).join("client/compose/tests/projects");
    let texts = fs::read_dir(dir).unwrap().map(|entry| entry.unwrap().path());
    let texts = texts.filter(|path| path.extension().is_some_and(|end| end == "txt"));
    let texts: Vec<String> = texts.map(|path| fs::read_to_string(path).unwrap()).collect();
    let cases: Vec<&str> = texts
        .iter()
        .flat_map(|text| text.split("\n## "))
        .map(|case| case.split("\n=>").next().unwrap_or(case))
        .filter(|case| !case.trim().is_empty())
        .collect();
    assert!(cases.len() >= 150, "only {} cases were found", cases.len());
    let check_cases = |cases: &[&str]| -> Vec<String> {
        let found = cases.iter().filter_map(|text| {
            let case = Case::read(text);
            let found = (!case.differs).then(|| describe_compose_mismatch(program, release, &case))??;
            Some(format!("{}\n{found}", text.lines().next().unwrap_or_default()))
        });
        found.collect()
    };
    let differences: Vec<String> = std::thread::scope(|scope| {
        let parts = cases.chunks(cases.len().div_ceil(CONCURRENCY));
        let threads: Vec<_> = parts.map(|part| scope.spawn(|| check_cases(part))).collect();
        let found = threads.into_iter().flat_map(|thread| thread.join().unwrap());
        found.collect()
    });
    assert!(differences.is_empty(), "{}", differences.join("\n\n"));
}

#[test]
fn parsing_matches_docker_compose() {
    compare_with_docker_compose(&DockerClients::debian13().compose, Release::Debian13);
    if is_full_run() {
        compare_with_docker_compose(&DockerClients::for_this_run().compose, Release::Current);
    }
}
