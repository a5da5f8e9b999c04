//! Locates third-party clients, installs them from package registries into the target directory, and runs
//! them in a clean environment.

use std::fs;
use std::path::{Path, PathBuf};
use std::process::Command;
use std::time::Duration;

use berth_harness::{CommandOutput, is_full_run, report_skip, run};

/// Timeout for an installation, including download and a full build on a busy machine.
const INSTALL_TIMEOUT: Duration = Duration::from_secs(400);
/// Timeout for a client command that does not block.
pub(crate) const SHORT_TIMEOUT: Duration = Duration::from_secs(20);
/// Timeout for a client command that waits for TTLs or other clients.
pub(crate) const LONG_TIMEOUT: Duration = Duration::from_secs(60);

pub(crate) const GO: &str = "/usr/bin/go";
/// Location of Debian's etcd sources.
pub(crate) const ETCD_SOURCES: &str = "/usr/share/gocode/src/go.etcd.io/etcd";

/// The path of a file in `tests/clients`.
pub(crate) fn source_path(name: &str) -> PathBuf {
    Path::new(env!("CARGO_MANIFEST_DIR")).join("tests/clients").join(name)
}

/// A cache directory under `target` that persists across test runs.
pub(crate) fn cache_dir(name: &str) -> PathBuf {
    let dir = Path::new(env!("CARGO_TARGET_TMPDIR")).join("clients").join(name);
    fs::create_dir_all(&dir).unwrap();
    dir
}

/// Fails the test if `file` from the given Debian package is missing.
pub(crate) fn require_package(file: &str, package: &str) {
    assert!(
        Path::new(file).exists(),
        "{file} is missing: this test needs the Debian package {package}, which `cargo xtask test` installs"
    );
}

/// Whether `BERTH_TEST_FULL=1` is set. If not, reports the test as skipped.
pub(crate) fn is_full_run_or_skip(what: &str) -> bool {
    if !is_full_run() {
        report_skip(&format!("{what}, without BERTH_TEST_FULL=1"));
    }
    is_full_run()
}

/// Takes a file lock that excludes other test processes until the file is dropped.
fn acquire_file_lock(name: &str) -> fs::File {
    let file = fs::File::create(cache_dir("locks").join(name)).unwrap();
    file.lock().unwrap();
    file
}

/// A command with a clean environment: it inherits no proxies, endpoints or credentials.
pub(crate) fn command_with_clean_env(program: impl AsRef<std::ffi::OsStr>, home: &Path) -> Command {
    let mut command = Command::new(program);
    command
        .env_clear()
        .env("PATH", "/usr/sbin:/usr/bin:/sbin:/bin")
        .env("LC_ALL", "C.UTF-8")
        .env("HOME", home)
        .envs(
            std::env::vars()
                .filter(|(name, _)| ["GOGC", "GOMAXPROCS", "SETUPTOOLS_USE_DISTUTILS"].contains(&name.as_str())),
        )
        .current_dir(home)
        .stdin(std::process::Stdio::null());
    command
}

/// Runs an installation step with the inherited environment, which configures the package registries.
pub(crate) fn install(what: &str, command: &mut Command) -> CommandOutput {
    // Serialize installations, because they share package manager caches.
    let _lock = acquire_file_lock("installing");
    let finished = run(command.stdin(std::process::Stdio::null()), INSTALL_TIMEOUT);
    assert_eq!(
        finished.code, 0,
        "cannot install {what}, so its tests cannot run:\n{}{}",
        finished.stdout, finished.stderr
    );
    finished
}

/// Builds the Go tests of `package` into one program, from Debian's sources, without network or C compiler.
pub(crate) fn build_go_tests(name: &str, package: &Path, flags: &[&str]) -> PathBuf {
    require_package(GO, "golang-go");
    let suite = cache_dir(name).join("suite");
    let mut go = Command::new(GO);
    go.args(["test", "-c", "-o"])
        .arg(&suite)
        .args(flags)
        .current_dir(package)
        .env("GO111MODULE", "off")
        .env("CGO_ENABLED", "0")
        .env("GOPATH", "/usr/share/gocode")
        .env("GOCACHE", cache_dir("go-cache"))
        .env_remove("GOFLAGS");
    install(name, &mut go);
    suite
}

/// Returns the cache directory `name`, running `command` to populate it on first use.
///
/// `name` includes the versions. The directory is renamed into place when complete, so a partial install is
/// never visible.
pub(crate) fn install_once(name: &str, command: impl FnOnce(&Path) -> Command) -> PathBuf {
    let _lock = acquire_file_lock(name);
    let parent = cache_dir("installed");
    let complete = parent.join(name);
    if complete.exists() {
        return complete;
    }
    let partial = parent.join(format!("{name}.partial"));
    let _ = fs::remove_dir_all(&partial);
    fs::create_dir_all(&partial).unwrap();
    install(name, &mut command(&partial));
    fs::rename(&partial, &complete).unwrap();
    complete
}

/// Installs the newest version of conda-forge packages on first use, and returns the directory of their programs.
pub(crate) fn install_from_conda_forge(packages: &[&str]) -> PathBuf {
    let dir = install_once(&format!("conda-{}", packages.join("-")), |dir| {
        assert!(
            Command::new("micromamba").arg("--version").output().is_ok(),
            "micromamba is not in PATH: the full run needs it to install {packages:?} from conda-forge"
        );
        let mut command = Command::new("micromamba");
        command.args(["create", "-y", "--override-channels", "-c", "conda-forge", "-p"]);
        command.arg(dir.join("env")).args(packages);
        command
    });
    dir.join("env/bin")
}
