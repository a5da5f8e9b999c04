//! Builds the test programs and lists their tests.

use std::path::{Path, PathBuf};
use std::process::{Command, Stdio};
use std::sync::Arc;

use anyhow::{Context, ensure};
use serde_json::Value;

use super::{CARGO_PROFILE, TestSelection, incremental};
use crate::cargo;

/// A test binary and the working directory that cargo would run it in.
#[derive(Debug, PartialEq, Eq)]
pub(super) struct TestBinary {
    /// The test binary's name: for example `cluster` for a black-box suite, `berth-store` for a crate's unit
    /// tests, `berth-store/model` for its integration tests.
    pub(super) name: String,
    pub(super) path: PathBuf,
    pub(super) directory: PathBuf,
}

impl TestBinary {
    /// Parses a test binary from a cargo JSON message; `None` for other messages.
    fn from_cargo_message(message: &Value) -> Option<Self> {
        if message["profile"]["test"] != true {
            return None;
        }
        // The package ID is `path+file:///DIRECTORY#NAME@VERSION`; cargo omits the name if it equals the directory's.
        let (source, version) = message["package_id"].as_str()?.rsplit_once('#')?;
        let package = version.split_once('@').map(|(name, _)| name);
        let package = package.or_else(|| source.rsplit('/').next())?;
        let target = message["target"]["name"].as_str()?;
        let name = match message["target"]["kind"][0].as_str()? {
            "test" if package == "berth" => target.to_owned(),
            "test" => format!("{package}/{target}"),
            _ => package.to_owned(),
        };
        Some(Self {
            name,
            path: message["executable"].as_str()?.into(),
            directory: Path::new(message["manifest_path"].as_str()?).parent()?.into(),
        })
    }

    fn command(&self) -> Command {
        // Reset signal handling with `env --default-signal`. If xtask runs as a shell background job, tests
        // would otherwise inherit ignored SIGINT and SIGQUIT.
        let mut command = Command::new("env");
        command
            .arg("--default-signal")
            .arg(&self.path)
            .current_dir(&self.directory)
            .env("CARGO_MANIFEST_DIR", &self.directory)
            // `cargo run` sets `LD_LIBRARY_PATH`, which would slow down library lookup in every process that
            // a test starts.
            .env_remove("LD_LIBRARY_PATH")
            // `.cargo/config.toml` sets it for rustc, but Redis reads it too.
            .env_remove("MALLOC_CONF")
            .stdin(Stdio::null());
        command
    }

    fn list(self) -> anyhow::Result<Vec<Test>> {
        let output = self.command().args(["--list", "--format", "terse"]).output()?;
        ensure!(output.status.success(), "{} lists no tests: {output:?}", self.name);
        let (text, program) = (String::from_utf8(output.stdout)?, Arc::new(self));
        let names = text.lines().filter_map(|line| line.strip_suffix(": test"));
        let test = |name: &str| Test {
            program: Arc::clone(&program),
            name: name.to_owned(),
        };
        Ok(names.map(test).collect())
    }
}

#[derive(Debug)]
pub(super) struct Test {
    pub(super) program: Arc<TestBinary>,
    pub(super) name: String,
}

impl Test {
    #[cfg(test)]
    pub(super) fn example(program: &str) -> Self {
        Self {
            program: Arc::new(TestBinary {
                name: program.to_owned(),
                path: PathBuf::new(),
                directory: PathBuf::new(),
            }),
            name: "test".to_owned(),
        }
    }

    pub(super) fn full_name(&self) -> String {
        format!("{}::{}", self.program.name, self.name)
    }

    /// Whether this is a setup step: a suite's `setup` module fetches and builds its prerequisites.
    pub(super) fn is_setup(&self) -> bool {
        self.name.starts_with("setup::")
    }

    /// The command that runs this test alone.
    pub(super) fn command(&self) -> Command {
        let mut command = self.program.command();
        // `cargo test` ignores the tests that need root or xtask's programs.
        command.args(["--exact", &self.name, "--nocapture", "--include-ignored"]);
        if !crate::is_full_run() && std::env::var_os("PROPTEST_RNG_SEED").is_none() {
            command.env("PROPTEST_RNG_SEED", "1");
        }
        command
    }
}

/// Builds and lists all tests of the workspace. Every selection builds the same binaries, so that build
/// artifacts are reused.
pub(super) fn build_and_list_tests(selection: &TestSelection, target: &Path) -> anyhow::Result<Vec<Test>> {
    let is_whole_run = !matches!(selection, TestSelection::Quick | TestSelection::Named { .. });
    let is_incremental =
        incremental::is_worthwhile(is_whole_run, &cargo::repository_root(), &target.join(CARGO_PROFILE));
    // `--tests` would leave out the black-box suites, as `cargo test` does.
    let targets = ["--lib", "--bins", "--test", "*"];
    let arguments = [
        &["test", "--workspace", "--no-run", "--profile", CARGO_PROFILE][..],
        &targets,
    ]
    .concat();
    let messages = cargo::run_build_with_lints(&arguments, is_incremental)?;
    let denies_warnings = !matches!(selection, TestSelection::Named { .. });
    // Cargo replays cached warnings, so this also covers crates that were not recompiled.
    let has_warnings = messages.iter().any(|message| message["message"]["level"] == "warning");
    ensure!(!(denies_warnings && has_warnings), "rustc or clippy has warnings");
    let mut tests = Vec::new();
    for program in messages.iter().filter_map(TestBinary::from_cargo_message) {
        tests.extend(program.list().context("cannot list tests")?);
    }
    tests.sort_by_cached_key(Test::full_name);
    Ok(tests)
}

/// Gives the cluster simulator's tests an optimized program. Only the seeds of a full run repay its build.
pub(super) fn optimize_simulator(tests: &mut [Test]) -> anyhow::Result<()> {
    let is_simulated = |test: &Test| test.program.name == "berth-cluster-sim/seeds";
    if !tests.iter().any(is_simulated) {
        return Ok(());
    }
    let arguments = [
        "test",
        "--no-run",
        "--profile=simulator",
        "--package=berth-cluster-sim",
        "--test=seeds",
    ];
    let program = cargo::run_build(&arguments)?
        .iter()
        .find_map(TestBinary::from_cargo_message);
    let program = Arc::new(program.context("cargo built no simulator")?);
    for test in tests.iter_mut().filter(|test| is_simulated(test)) {
        test.program = Arc::clone(&program);
    }
    Ok(())
}

#[cfg(test)]
mod tests {
    use serde_json::json;

    use super::TestBinary;

    #[test]
    fn programs_are_named_after_package_and_target() {
        let name = |package: &str, kind: &str, test: bool| {
            let message = json!({
                "package_id": format!("path+file:///here/{package}"),
                "manifest_path": "/here/crate/Cargo.toml",
                "target": {"kind": [kind], "name": "model"},
                "profile": {"test": test},
                "executable": "/here/x",
            });
            TestBinary::from_cargo_message(&message).map(|program| program.name)
        };
        let store = "store#berth-store@0.1.0";
        assert_eq!(name(store, "lib", true).as_deref(), Some("berth-store"));
        assert_eq!(name(store, "test", true).as_deref(), Some("berth-store/model"));
        assert_eq!(name("berth#0.1.0", "test", true).as_deref(), Some("model"));
        assert_eq!(name(store, "bin", false), None);
    }
}
