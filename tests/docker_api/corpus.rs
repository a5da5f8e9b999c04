//! A corpus of Dockerfiles typical of public projects. Each is built with the stock Docker CLI and must yield
//! the same image as dockerd: file modes, owners, contents and config. `cases/builds/` holds the cases and
//! dockerd's results, `corpus/cases.rs` describes the format, and `REFERENCE` and `RECORD` work as in
//! `differential.rs`.

mod cases;
pub(crate) mod server;

use std::collections::BTreeMap;
use std::fmt::Write as _;
use std::path::{Path, PathBuf};
use std::process::Command;
use std::sync::atomic::{AtomicUsize, Ordering};
use std::time::Duration;

use berth_harness::{SavedImage, SavedImages, enter_new_netns, is_full_run, run, write_stub_tools_rootfs};
use serde_json::{Value, json};

use crate::TestBench;
use cases::{Builder, Case, MISSING_REASON_PLACEHOLDER, case_file_path, format_case_file, parse, write_context};
use server::Server;

/// Timeout per build.
const BUILD_TIMEOUT: Duration = Duration::from_secs(120);

/// Number of parallel builds.
const PARALLEL_BUILDS: usize = 4;

/// Without `BERTH_TEST_FULL`, only one in this many Dockerfile cases is built.
const QUICK_RUN_CASE_STRIDE: usize = 3;

/// The case files in `cases/builds/`.
const CASE_FILES: [&str; 16] = [
    "languages",
    "servers",
    "stages",
    "arguments",
    "commands",
    "copies",
    "writing",
    "newer",
    "lines",
    "scopes",
    "places",
    "ignored",
    "parents",
    "settings",
    "mounting",
    "mistakes",
];

/// A stub script that stands in for compilers and package managers, and the names it is installed under.
const TOOL_STUB_SCRIPT: &str = include_str!("corpus/tools.sh");
const STUBBED_TOOL_NAMES: [&str; 40] = [
    "addgroup",
    "adduser",
    "apk",
    "apt-get",
    "bash",
    "bundle",
    "cargo",
    "composer",
    "corepack",
    "curl",
    "docker-entrypoint.sh",
    "docker-php-ext-install",
    "dotnet",
    "gem",
    "git",
    "go",
    "gradle",
    "groupadd",
    "gunicorn",
    "install",
    "java",
    "javac",
    "make",
    "mvn",
    "nginx",
    "node",
    "npm",
    "npx",
    "php",
    "pip",
    "pnpm",
    "poetry",
    "python",
    "python3",
    "ruby",
    "rustup",
    "tini",
    "update-ca-certificates",
    "useradd",
    "yarn",
];

/// The base images that the cases use.
const BASE_IMAGE_DEFINITIONS: &str = include_str!("cases/builds/bases.txt");

/// Mount points that BuildKit creates for `RUN` and leaves in the image.
const BUILDKIT_MOUNT_POINTS: [&str; 3] = [
    "/dev directory 0755 0:0",
    "/proc directory 0755 0:0",
    "/sys directory 0755 0:0",
];

/// The image config fields that are compared.
const COMPARED_CONFIG_FIELDS: [&str; 12] = [
    "Cmd",
    "Entrypoint",
    "Env",
    "ExposedPorts",
    "Healthcheck",
    "Labels",
    "OnBuild",
    "Shell",
    "StopSignal",
    "User",
    "Volumes",
    "WorkingDir",
];

/// Writes a `docker load` archive of the base images.
fn write_base_images(bench: &TestBench) -> PathBuf {
    let dir = bench.scratch.join("bases");
    std::fs::create_dir(&dir).unwrap();
    std::fs::rename(
        write_stub_tools_rootfs(bench.scratch.path(), TOOL_STUB_SCRIPT, &STUBBED_TOOL_NAMES),
        dir.join("layer.tar"),
    )
    .unwrap();
    let sum = run(Command::new("sha256sum").arg(dir.join("layer.tar")), BUILD_TIMEOUT);
    let layer = format!("sha256:{}", sum.stdout.split(' ').next().unwrap());
    let mut manifest = Vec::new();
    for (number, line) in BASE_IMAGE_DEFINITIONS
        .lines()
        .filter(|line| !line.starts_with('#'))
        .enumerate()
    {
        let (names, config) = line.split_once(" | ").unwrap();
        let names: Vec<&str> = names.split(' ').collect();
        let config: Value = serde_json::from_str(config).unwrap();
        let document = json!({
            "architecture": host_oci_architecture(),
            "os": "linux",
            "created": "2024-01-01T00:00:00Z",
            "config": config,
            "rootfs": { "type": "layers", "diff_ids": [layer] },
            "history": [{ "created": "2024-01-01T00:00:00Z", "created_by": names[0] }],
        });
        let file = format!("{number}.json");
        std::fs::write(dir.join(&file), document.to_string()).unwrap();
        manifest.push(json!({ "Config": file, "RepoTags": names, "Layers": ["layer.tar"] }));
    }
    std::fs::write(dir.join("manifest.json"), Value::from(manifest).to_string()).unwrap();
    let archive = bench.scratch.join("bases.tar");
    let mut tar = Command::new("tar");
    let packed = run(tar.arg("-cf").arg(&archive).arg("-C").arg(&dir).arg("."), BUILD_TIMEOUT);
    assert_eq!(packed.code, 0, "{}", packed.stderr);
    archive
}

/// This machine's architecture, by its OCI name.
fn host_oci_architecture() -> &'static str {
    match std::env::consts::ARCH {
        "x86_64" => "amd64",
        "aarch64" => "arm64",
        other => other,
    }
}

/// Whether the client should use BuildKit.
fn use_buildkit() -> bool {
    std::env::var_os("BUILDKIT").is_some()
}

/// Removes a leading `# syntax=docker/dockerfile` line, so BuildKit uses its built-in frontend instead of pulling one.
fn remove_syntax_directive(dockerfile: &Path) {
    let text = std::fs::read_to_string(dockerfile).unwrap_or_default();
    if let Some((first, rest)) = text.split_once('\n')
        && first.contains("syntax=docker/dockerfile")
    {
        std::fs::write(dockerfile, rest).unwrap();
    }
}

/// Builds all cases and returns each one's image description or failure.
fn build_all(bench: &TestBench, server: &Server, cases: &[Case]) -> Vec<String> {
    let next = AtomicUsize::new(0);
    let is_buildkit = bench.engine.is_reference() && use_buildkit();
    let buildkit = if use_buildkit() { "1" } else { "0" };
    let work = || {
        let mut failures = BTreeMap::new();
        while let Some(case) = cases.get(next.fetch_add(1, Ordering::Relaxed)) {
            let dir = bench.scratch.join(&case.name());
            write_context(case, &dir, &server.address());
            if is_buildkit {
                remove_syntax_directive(&dir.join("Dockerfile"));
            }
            let tag = format!("case/{}:1", case.name());
            let mut command = bench.docker.command(&["build", "-t", &tag]);
            command
                .env("DOCKER_BUILDKIT", buildkit)
                .args(case.flags(&server.address()))
                .arg(".")
                .current_dir(&dir);
            let built = run(&mut command, BUILD_TIMEOUT);
            if built.code != 0 {
                let output = built.stderr.replace(&server.address(), "SERVER");
                let output = mask_scratch_paths(&output, &bench.scratch.path().to_string_lossy());
                failures.insert(case.name(), format!("= {}\n{}", built.code, last_line(&output)));
            }
        }
        failures
    };
    let failures: BTreeMap<String, String> = std::thread::scope(|scope| {
        let workers: Vec<_> = (0..PARALLEL_BUILDS).map(|_| scope.spawn(work)).collect();
        workers.into_iter().flat_map(|worker| worker.join().unwrap()).collect()
    });
    let is_built = |case: &&Case| !failures.contains_key(&case.name());
    let tags: Vec<String> = cases
        .iter()
        .filter(is_built)
        .map(|case| format!("case/{}:1", case.name()))
        .collect();
    let archive = bench.scratch.join("built.tar");
    let mut save = bench.docker.command(&["save", "-o", &archive.to_string_lossy()]);
    let saved = run(save.args(&tags).args(["scratch-base:1"]), BUILD_TIMEOUT);
    assert_eq!(saved.code, 0, "{}", saved.stderr);
    let images = SavedImages::read(&archive, &bench.scratch.join("built"));
    let base = images.get("scratch-base:1");
    let mount_points: &[&str] = if is_buildkit { &BUILDKIT_MOUNT_POINTS } else { &[] };
    let result = |case: &Case| match failures.get(&case.name()) {
        Some(failure) => failure.clone(),
        None => {
            let image = images.get(&format!("case/{}:1", case.name()));
            without_lines(&describe_image(image, base), mount_points)
        }
    };
    cases.iter().map(result).collect()
}

/// Replaces every path under the temporary directory with `SCRATCH`, since its name changes between runs.
fn mask_scratch_paths(output: &str, dir: &str) -> String {
    let mut parts = output.split(dir);
    let first = parts.next().unwrap_or_default().to_owned();
    parts.fold(first, |done, part| {
        let end = part.find([' ', ':', '\n']).unwrap_or(part.len());
        done + "SCRATCH" + &part[end..]
    })
}

/// The client's last output line, which holds the error. Earlier lines vary between versions.
fn last_line(output: &str) -> String {
    let line = output.lines().rfind(|line| !line.trim().is_empty()).unwrap_or_default();
    format!("! {line}\n")
}

/// Describes an image as text: its config and the files that differ from the common base image.
fn describe_image(image: &SavedImage, base: &SavedImage) -> String {
    let mut text = String::new();
    for name in COMPARED_CONFIG_FIELDS {
        let value = &image.config["config"][name];
        let is_empty = match value {
            Value::Null => true,
            Value::String(text) => text.is_empty(),
            Value::Array(list) => list.is_empty(),
            Value::Object(fields) => fields.is_empty(),
            Value::Bool(_) | Value::Number(_) => false,
        };
        if !is_empty {
            writeln!(text, "{name} {value}").unwrap();
        }
    }
    if let Some(author) = image.config["author"].as_str().filter(|author| !author.is_empty()) {
        writeln!(text, "Author {author}").unwrap();
    }
    // List only the files that differ from the base image, or all files if the image is not built on it
    // (`FROM scratch`).
    let is_child = image.layers.first() == base.layers.first();
    for (path, shown) in &image.tree {
        if !is_child || base.tree.get(path) != Some(shown) {
            writeln!(text, "{path} {shown}").unwrap();
        }
    }
    for path in base
        .tree
        .keys()
        .filter(|path| is_child && !image.tree.contains_key(*path))
    {
        writeln!(text, "{path} is gone").unwrap();
    }
    text
}

/// Removes the given lines from an image description.
fn without_lines(described: &str, lines: &[&str]) -> String {
    let all = described.split_inclusive('\n');
    all.filter(|line| !lines.contains(&line.trim_end())).collect()
}

/// Compares the results with the recorded ones, and rewrites the recordings if `RECORD` is set.
fn compare_with_recordings(files: &mut BTreeMap<&str, Vec<Case>>, builder: Builder, results: Vec<String>) {
    let record = std::env::var_os("RECORD").is_some();
    let mut mismatches = String::new();
    let cases = files.values_mut().flatten();
    for (case, actual) in cases.zip(results) {
        let expected = case.expected(builder);
        // BuildKit words its errors differently, so if a failure is expected, accept any error message.
        let messages_differ = builder == Builder::Buildkit;
        let both_fail = messages_differ && actual.starts_with("= ") && expected.starts_with("= ");
        if actual == expected || both_fail {
            continue;
        }
        let title = &case.title;
        writeln!(
            mismatches,
            "=== {title}\n--- expected\n{expected}--- {builder:?}\n{actual}"
        )
        .unwrap();
        if record {
            case.record(builder, actual);
        }
    }
    if record {
        for (name, cases) in files.iter_mut() {
            cases.iter_mut().for_each(Case::remove_redundant_results);
            std::fs::write(case_file_path(name), format_case_file(cases)).unwrap();
        }
    }
    for case in files.values().flatten() {
        assert!(
            !case.has_unexplained_difference(),
            "{}: {MISSING_REASON_PLACEHOLDER}",
            case.title
        );
    }
    assert!(mismatches.is_empty() || record, "{mismatches}");
}

#[test]
fn dockerfile_corpus_matches_recorded_images() {
    // Enter a private network namespace for the HTTP server from which the test builds download files.
    enter_new_netns();
    let bench = TestBench::new();
    let archive = write_base_images(&bench);
    bench.docker.ok(&["load", "-q", "-i", &archive.to_string_lossy()]);
    let server = Server::start(Vec::new());
    let read = |name| std::fs::read_to_string(case_file_path(name)).unwrap();
    let mut files: BTreeMap<&str, Vec<Case>> = CASE_FILES.map(|name| (name, parse(&read(name)))).into();
    let mut cases: Vec<Case> = files.values().flatten().cloned().collect();
    if let Ok(only) = std::env::var("CASE") {
        cases.retain(|case| case.title.contains(&only));
        files = BTreeMap::from([("one", cases.clone())]);
    } else if !is_full_run() && std::env::var_os("RECORD").is_none() {
        cases = cases.into_iter().step_by(QUICK_RUN_CASE_STRIDE).collect();
        files = BTreeMap::from([("some", cases.clone())]);
    }
    let results = build_all(&bench, &server, &cases);
    let builder = match (bench.engine.is_reference(), use_buildkit()) {
        (true, true) => Builder::Buildkit,
        (true, false) => Builder::Dockerd,
        (false, _) => Builder::Berth,
    };
    compare_with_recordings(&mut files, builder, results);
    bench.finish();
}

#[test]
fn build_case_files_round_trip() {
    let mut names = Vec::new();
    for name in CASE_FILES {
        let text = std::fs::read_to_string(case_file_path(name)).unwrap();
        let cases = parse(&text);
        assert_eq!(format_case_file(&cases), text, "{name}");
        for case in &cases {
            assert!(case.error_has_line_number(), "{}: the message needs a line", case.title);
        }
        names.extend(cases.iter().map(Case::name));
    }
    let count = names.len();
    names.sort();
    names.dedup();
    assert_eq!(names.len(), count, "two cases have the same name");
}

fn scratch_file(dir: &Path, name: &str) -> PathBuf {
    let path = dir.join(name);
    std::fs::create_dir_all(path.parent().unwrap()).unwrap();
    path
}
