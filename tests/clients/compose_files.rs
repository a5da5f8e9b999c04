//! Differential test of Compose file parsing. For each case in `client/compose/tests/projects`, Berth must
//! make the same engine calls from the original files as from the output of `docker compose config`.
//!
//! Uses Debian 13's Compose, and with `BERTH_TEST_FULL=1` also conda-forge's.

#[path = "../../client/compose/tests/projects/case.rs"]
mod case;

use std::fs;
use std::path::{Path, PathBuf};

use berth_harness::{Scratch, is_full_run, run};

use crate::debian13::DockerClients;
use crate::programs::{SHORT_TIMEOUT, command_with_clean_env};
use case::{Case, PROJECT_DIR};

/// Number of cases checked in parallel.
const CONCURRENCY: usize = 4;

/// Maps the path of a test case's file into the temporary directory `root`.
fn path_under_root(root: &Path, path: &Path) -> PathBuf {
    root.join(path.strip_prefix("/").unwrap_or(path))
}

/// The output of `docker compose config` for a test case, with the temporary root stripped from paths.
fn compose_config(program: &Path, case: &Case) -> Result<String, String> {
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
    let finished = run(compose.args(["config", "--format=json"]).args(services), SHORT_TIMEOUT);
    match finished.code {
        0 => Ok(finished.stdout.replace(&*root.to_string_lossy(), "")),
        _ => Err(finished.stderr),
    }
}

/// Describes how Berth and Compose differ on a test case, or `None` if they agree.
fn describe_compose_mismatch(program: &Path, case: &Case) -> Option<String> {
    let ours = case
        .load_project()
        .and_then(|project| case.planned_engine_calls(&project));
    let theirs = match (compose_config(program, case), &ours) {
        (Err(_), Err(_)) => return None,
        (Err(refused), Ok(_)) => return Some(format!("Compose refuses it: {refused}")),
        (Ok(text), _) => case.with_config_output(text),
    };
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

fn compare_with_docker_compose(program: &Path) {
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
            let found = describe_compose_mismatch(program, &case).filter(|_| !case.differs)?;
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
    compare_with_docker_compose(&DockerClients::debian13().compose);
    if is_full_run() {
        compare_with_docker_compose(&DockerClients::for_this_run().compose);
    }
}
