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
mod selection;

use std::ffi::OsString;
use std::path::{Path, PathBuf};
use std::time::Instant;
use std::{env, fs, thread};

use anyhow::{Context, anyhow, ensure};

use crate::architecture::Architecture;
use crate::package::ReleaseArtifacts;
use crate::{packages, servers};
use machine::ResourceSnapshot;
use report::TestRunReport;
pub(crate) use selection::TestSelection;

/// Cargo's profile for lints and tests.
pub(crate) const CARGO_PROFILE: &str = "checked";

/// Builds and lints the test programs, and runs the selected tests.
pub(crate) fn run(selection: &TestSelection) -> anyhow::Result<()> {
    ensure!(
        nix::unistd::geteuid().is_root(),
        "the tests create namespaces, mounts and cgroups: run them as root, or only the unit tests with \
         cargo test --workspace"
    );
    // This program is `TARGET/debug/xtask`.
    let xtask = env::current_exe()?;
    let target = xtask.ancestors().nth(2).context("xtask is in no target directory")?;
    // Installing mostly waits for the network and the disk.
    let (servers, listed) = thread::scope(|scope| {
        let installer = scope.spawn(|| install_programs(selection, target));
        let listed = catalog::build_and_list_tests(selection, target);
        (installer.join(), listed)
    });
    let servers = servers.map_err(|_| anyhow!("the installation panicked"))??;
    let artifacts = ReleaseArtifacts::given(Architecture::Native)?;
    let (setup, mut tests) = selection.select(listed?)?;
    if crate::is_full_run() {
        catalog::optimize_simulator(&mut tests)?;
    }
    let logs = target.join("test-logs");
    drop(fs::remove_dir_all(&logs));
    fs::create_dir_all(&logs).with_context(|| format!("cannot create {}", logs.display()))?;

    let binary = target.join(CARGO_PROFILE).join("berth");
    rewrite_for_fast_startup(&binary)?;
    let shared = runner::RunContext {
        cache: logs.join("cache"),
        path: search_path()?,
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

/// Installs what the selected tests need. Returns the directories to overlay on `/usr`.
fn install_programs(selection: &TestSelection, target: &Path) -> anyhow::Result<Vec<PathBuf>> {
    let mut required = packages::FIRST_TIER_PACKAGES.to_vec();
    if selection.has_second_tier() {
        required.extend(packages::SECOND_TIER_PACKAGES);
    }
    if crate::is_full_run() {
        required.extend(packages::FULL_RUN_PACKAGES);
    }
    packages::install(&required)?;
    servers::unpack(target, selection.has_second_tier())
}

/// Writes a binary again with a single call, which makes it start 25% faster. A linker or `tar` leaves it in the page
/// cache as individual pages.
pub(crate) fn rewrite_for_fast_startup(binary: &Path) -> anyhow::Result<()> {
    let rewrite = || {
        let copy = binary.with_extension("new");
        fs::write(&copy, fs::read(binary)?)?;
        fs::set_permissions(&copy, fs::metadata(binary)?.permissions())?;
        fs::rename(copy, binary)
    };
    rewrite().with_context(|| format!("cannot rewrite {}", binary.display()))
}

/// The tests' `PATH`: xtask's programs, Debian's and the toolchain. The user's own could have any version.
fn search_path() -> anyhow::Result<OsString> {
    let mut dirs = vec![Path::new(servers::PROGRAMS_DIR).join("bin")];
    dirs.extend(["/usr/sbin", "/usr/bin", "/sbin", "/bin"].map(PathBuf::from));
    dirs.extend(Path::new(env!("CARGO")).parent().map(Path::to_owned));
    Ok(env::join_paths(dirs)?)
}
