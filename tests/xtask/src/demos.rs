//! Runs both demos with the binaries that users install, where those cannot see their sources.

use std::env;
use std::path::Path;
use std::process::{Command, Stdio};

use anyhow::{bail, ensure};

use crate::architecture::Architecture;
use crate::directories::Scratch;
use crate::package::{self, ReleaseArtifacts};
use crate::suite::sandbox;
use crate::{cargo, packages};

/// Hides the checkout `$0` and cargo's clones. A demo that hangs is stopped after ten minutes.
const SCRIPT: &str = r#"for sources in "$0" "${CARGO_HOME:-$HOME/.cargo}/git"; do
    [ ! -d "$sources" ] || mount -t tmpfs tmpfs "$sources"
done
for arguments in --version demo "demo --cluster"; do
    env -i PATH=/usr/sbin:/usr/bin:/sbin:/bin timeout --foreground 600 berth $arguments
done"#;

/// Tests the Debian package, `cargo install` with any further arguments, or by default both.
pub(crate) fn run(arguments: &[String]) -> anyhow::Result<()> {
    match arguments {
        [] => from_package().and_then(|()| from_cargo(&[])),
        [part] if part == "package" => from_package(),
        [part, flags @ ..] if part == "cargo" => from_cargo(flags),
        _ => bail!("usage: cargo xtask demos [package | cargo [FLAG..]]"),
    }
}

fn from_package() -> anyhow::Result<()> {
    run_demos(ReleaseArtifacts::given_or_built(Architecture::Native)?.unpacked.path())
}

fn from_cargo(flags: &[String]) -> anyhow::Result<()> {
    let root = Scratch::new()?;
    let mut install = cargo::command_without_cargo_env(&env::var_os("CARGO").unwrap_or_else(|| "cargo".into()));
    install
        .args(["install", "--locked", "berth", "--git"])
        .arg(format!("file://{}", cargo::repository_root().display()))
        .args(["--rev", &package::git(&["rev-parse", "HEAD"])?, "--root"])
        .arg(root.path().join("usr"))
        .args(flags);
    package::run_checked(&mut install)?;
    run_demos(root.path())
}

/// Runs the demos in new namespaces, where the files in `root/usr` appear installed.
fn run_demos(root: &Path) -> anyhow::Result<()> {
    package::check_no_test_hooks(&root.join("usr/bin/berth"))?;
    packages::install(packages::DEMO_PACKAGES)?;
    let mut demos = Command::new("sh");
    demos.args(["-ec", SCRIPT]).arg(cargo::repository_root());
    demos.current_dir("/").stdin(Stdio::null());
    let status = sandbox::with_server_packages_mounted(&[root.to_owned()], || {
        Ok(sandbox::spawn_isolated(&mut demos, None)?.wait()?)
    })?;
    ensure!(status.success(), "a demo failed: {status}");
    println!("\n== both demos passed");
    Ok(())
}
