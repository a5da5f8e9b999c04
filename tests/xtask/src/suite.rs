//! The test runner: each test runs as a process in its own namespaces, scheduled by its resource needs
//! (`docs/adr/0023-one-process-for-each-test.md`).

mod catalog;
mod incremental;
mod load;
mod machine;
mod report;
mod runner;
pub(crate) mod sandbox;
mod schedule;

use std::ffi::OsString;
use std::os::fd::AsRawFd as _;
use std::path::{Path, PathBuf};
use std::time::Instant;
use std::{env, fs};

use anyhow::{Context, ensure};

use crate::package::ReleaseArtifacts;
use crate::{packages, servers};
use catalog::Test;
use machine::ResourceSnapshot;
use report::TestRunReport;

/// Cargo's profile for lints and tests.
pub(crate) const CARGO_PROFILE: &str = "checked";

/// Which tests to run.
#[derive(Debug)]
pub(crate) enum TestSelection {
    All,
    /// The tests that `cargo xtask check` runs.
    Quick,
    /// The tests whose full name contains one of `wanted`, if there are any, and none of `excluded`.
    Named {
        wanted: Vec<String>,
        excluded: Vec<String>,
    },
}

impl TestSelection {
    /// Parses `[NAME..] [--except NAME..]`.
    pub(crate) fn named(arguments: &[String]) -> Self {
        let mut groups = arguments.split(|argument| argument == "--except");
        Self::Named {
            wanted: groups.next().unwrap_or_default().to_vec(),
            excluded: groups.flatten().cloned().collect(),
        }
    }
}

/// Builds and lints the test programs, and runs the selected tests.
pub(crate) fn run(selection: &TestSelection) -> anyhow::Result<()> {
    ensure!(
        nix::unistd::geteuid().is_root(),
        "the tests create namespaces, mounts and cgroups: run them as root"
    );
    let is_quick = matches!(selection, TestSelection::Quick);
    packages::install(if is_quick {
        packages::CHECK_PACKAGES
    } else {
        packages::TEST_PACKAGES
    })?;
    if crate::is_full_run() {
        packages::install(packages::FULL_RUN_PACKAGES)?;
    }
    let artifacts = ReleaseArtifacts::given()?;
    let (setup, mut tests) = select_tests(catalog::build_and_list_tests(selection)?, selection)?;
    if crate::is_full_run() {
        catalog::optimize_simulator(&mut tests)?;
    }
    // Derive the target directory from a test binary's path, `TARGET/PROFILE/deps/PROGRAM`.
    let target = tests.first().and_then(|test| test.program.path.ancestors().nth(3));
    let target = target.context("no test is selected")?.to_owned();
    let servers = servers::unpack(&target)?;
    let logs = target.join("test-logs");
    drop(fs::remove_dir_all(&logs));
    fs::create_dir_all(&logs).with_context(|| format!("cannot create {}", logs.display()))?;

    let binary = target.join(CARGO_PROFILE).join("berth");
    copy_for_fast_startup(&binary, &binary).with_context(|| format!("cannot rewrite {}", binary.display()))?;
    let sealed = sandbox::copy_to_sealed_memfd(&binary)?;
    let shared = runner::RunContext {
        sealed_copy: format!("/proc/{}/fd/{}", std::process::id(), sealed.as_raw_fd()),
        cache: logs.join("cache"),
        path: path_with_docker(&logs.join("bin"))?,
        logs: logs.clone(),
        packaged_binary: artifacts.as_ref().map(|artifacts| sandbox::BindMount {
            source: artifacts.binary(),
            target: binary,
        }),
    };
    fs::create_dir(&shared.cache)?;

    let before = ResourceSnapshot::capture()?;
    println!("\n== {} tests, with their output in {}", tests.len(), logs.display());
    let started = Instant::now();
    let mut report = TestRunReport::default();
    let mut leftovers = sandbox::with_server_packages_mounted(&servers, || {
        runner::run_setup_steps(&setup)?;
        runner::run(tests, &shared, &mut report)
    })?;
    leftovers.extend(ResourceSnapshot::capture()?.changes_since(&before));
    report.finish(&leftovers, started.elapsed())
}

/// Copies a binary with a single write, which makes the copy start 25% faster. The linker writes through
/// `mmap`, which leaves the original in the page cache as individual pages.
fn copy_for_fast_startup(binary: &Path, to: &Path) -> std::io::Result<()> {
    let copy = to.with_extension("new");
    fs::write(&copy, fs::read(binary)?)?;
    fs::set_permissions(&copy, fs::metadata(binary)?.permissions())?;
    fs::rename(copy, to)
}

/// Returns `PATH` with a faster-starting copy of the docker CLI (see `copy_for_fast_startup`) in front. A
/// test run starts the CLI thousands of times.
fn path_with_docker(dir: &Path) -> anyhow::Result<OsString> {
    let mut dirs: Vec<PathBuf> = env::split_paths(&env::var_os("PATH").unwrap_or_default()).collect();
    let docker = dirs.iter().map(|dir| dir.join("docker")).find(|path| path.exists());
    // Do not copy `docker` if it is a symlink: it may point to a launcher that only works from its own location.
    if let Some(docker) = docker.filter(|path| !path.is_symlink()) {
        fs::create_dir(dir)?;
        copy_for_fast_startup(&docker, &dir.join("docker"))?;
        dirs.insert(0, dir.to_owned());
    }
    Ok(env::join_paths(dirs)?)
}

/// Returns the required setup steps and the selected tests.
fn select_tests(all: Vec<Test>, selection: &TestSelection) -> anyhow::Result<(Vec<Test>, Vec<Test>)> {
    let (mut setup, mut tests): (Vec<Test>, Vec<Test>) = all.into_iter().partition(Test::is_setup);
    match selection {
        TestSelection::All => schedule::check_rules(&tests)?,
        TestSelection::Quick => tests.retain(|test| schedule::is_in_section("quick", test)),
        TestSelection::Named { wanted, excluded } => {
            let names: Vec<String> = tests.iter().map(Test::full_name).collect();
            for part in wanted.iter().chain(excluded) {
                ensure!(
                    names.iter().any(|name| name.contains(part)),
                    "no test has {part:?} in its name"
                );
            }
            tests.retain(|test| {
                let name = test.full_name();
                let has_any = |parts: &[String]| parts.iter().any(|part| name.contains(part));
                (wanted.is_empty() || has_any(wanted)) && !has_any(excluded)
            });
        }
    }
    setup.retain(|step| tests.iter().any(|test| test.program == step.program));
    Ok((setup, tests))
}

#[cfg(test)]
mod tests {
    use super::*;

    fn select(line: &str) -> anyhow::Result<String> {
        let arguments: Vec<String> = line.split(' ').map(str::to_owned).collect();
        let all = ["cli", "clients", "swarm"].map(Test::example).into();
        let (_, tests) = select_tests(all, &TestSelection::named(&arguments))?;
        Ok(Vec::from_iter(tests.iter().map(|test| &*test.program.name)).join(" "))
    }

    #[test]
    fn a_part_and_its_exception_cover_all_tests() -> anyhow::Result<()> {
        assert_eq!(select("cli")?, "cli clients");
        assert_eq!(select("--except cli")?, "swarm");
        assert_eq!(select("cli --except clients swarm")?, "cli");
        assert!(select("typo").is_err() && select("--except typo").is_err());
        Ok(())
    }
}
