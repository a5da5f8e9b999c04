//! Build script: finds the commit that the binary names, and chooses how it is linked.
#![allow(clippy::print_stdout, reason = "cargo reads it")]

use std::path::{self, Path, PathBuf};
use std::process::Command;
use std::{env, fs};

/// `git archive` writes the commit into this file.
const EXPORT_FILE: &str = "runtime/daemon/version/commit.txt";

/// Fixed, because git's own abbreviation differs between clones.
const COMMIT_DIGITS: usize = 12;

/// Many instances of generic code differ only in their types' names. lld can merge them, but GNU ld cannot.
const FOLD_IDENTICAL_CODE: &str = "-Wl,--icf=all";

/// A release aborts on a panic, and has no symbols for a backtrace. Its unwind tables would be a seventh of the file.
const DISCARD_UNWIND_TABLES: &str = "SECTIONS { /DISCARD/ : { *(.eh_frame) } } INSERT AFTER .text;";

fn main() {
    println!("cargo::rerun-if-changed=build.rs");
    let is_linux = env::var("CARGO_CFG_TARGET_OS").is_ok_and(|system| system == "linux");
    // The tests start the unoptimized binary thousands of times, and applying its 300,000 relocations is a quarter of
    // a short command's time. Optimized builds stay position-independent.
    if is_linux && env::var("PROFILE").is_ok_and(|profile| profile == "debug") {
        println!("cargo::rustc-link-arg-bins=-no-pie");
    }
    if is_linux && env::var("PROFILE").is_ok_and(|profile| profile == "release") {
        shrink_binary();
    }
    let commit = if env::var_os("DEP_BERTH_TEST_HOOKS_ENABLED").is_some() {
        // Otherwise each commit would rebuild all test programs.
        None
    } else if Path::new(".git").exists() {
        checked_out_commit().or_else(|| {
            watch(".git");
            None
        })
    } else {
        watch(EXPORT_FILE);
        fs::read_to_string(EXPORT_FILE).ok().and_then(|text| abbreviate(&text))
    };
    println!(
        "cargo::rustc-env=BUILD_COMMIT={}",
        commit.as_deref().unwrap_or("unknown")
    );
}

/// Passes the linker those options for a smaller file that it accepts.
fn shrink_binary() {
    let dir = PathBuf::from(env::var_os("OUT_DIR").expect("cargo sets it"));
    let mut arguments = vec![FOLD_IDENTICAL_CODE.to_owned()];
    // A build with debug information is for a debugger or a profiler, which need the tables.
    if env::var("DEBUG").is_ok_and(|debug| debug == "false") {
        let script = dir.join("discard.ld");
        fs::write(&script, DISCARD_UNWIND_TABLES).expect("the output directory is writable");
        arguments.push(format!("-Wl,--no-eh-frame-hdr,-T,{}", script.display()));
    }
    for argument in arguments.iter().filter(|argument| links_with(argument, &dir)) {
        println!("cargo::rustc-link-arg-bins={argument}");
    }
}

/// Whether this build's linker accepts the argument.
fn links_with(argument: &str, dir: &Path) -> bool {
    let try_link = || {
        let source = dir.join("probe.rs");
        fs::write(&source, "fn main() {}").ok()?;
        let mut rustc = Command::new(env::var_os("RUSTC")?);
        rustc.arg(&source).arg("-o").arg(source.with_extension(""));
        rustc.args(["--target", &env::var("TARGET").ok()?, &format!("-Clink-arg={argument}")]);
        rustc.args(env::var("RUSTC_LINKER").map(|linker| format!("-Clinker={linker}")));
        rustc.args(env::var("CARGO_ENCODED_RUSTFLAGS").ok()?.split_terminator('\x1f'));
        rustc.output().ok()
    };
    try_link().is_some_and(|output| output.status.success())
}

fn abbreviate(hash: &str) -> Option<String> {
    let digits = hash.get(..COMMIT_DIGITS)?;
    digits
        .bytes()
        .all(|byte| byte.is_ascii_hexdigit())
        .then(|| digits.to_owned())
}

/// `HEAD`, with `-modified` if a tracked file differs from it.
fn checked_out_commit() -> Option<String> {
    let commit = abbreviate(&git(&["rev-parse", "--verify", "HEAD"])?)?;
    watch_head()?;
    // The index is not watched, since even `git status` rewrites it.
    git(&["ls-files", "-z", "--with-tree=HEAD"])?
        .split_terminator('\0')
        .for_each(watch);
    let changes = git(&["status", "--porcelain", "--untracked-files=no"])?;
    Some(if changes.is_empty() {
        commit
    } else {
        commit + "-modified"
    })
}

/// Watches the files that say which commit `HEAD` is.
fn watch_head() -> Option<()> {
    // They differ in a linked worktree.
    let own = git(&["rev-parse", "--git-dir"])?;
    let shared = git(&["rev-parse", "--git-common-dir"])?;
    let (own, shared) = (Path::new(&own), Path::new(&shared));
    watch(own.join("HEAD"));
    if own.join("reftable").exists() {
        watch(own.join("reftable"));
        watch(shared.join("reftable"));
    } else if let Some(branch) = git(&["symbolic-ref", "HEAD"]) {
        // A packed branch has no file until it moves.
        watch(shared.join(branch).ancestors().find(|path| path.exists())?);
    }
    Some(())
}

/// Makes cargo run this script again when the path changes. With absolute paths it also does for another checkout
/// that shares the target directory.
fn watch(path: impl AsRef<Path>) {
    let path = path::absolute(path).expect("the package's directory exists");
    println!("cargo::rerun-if-changed={}", path.display());
}

/// Runs git without writing to the repository. Given its directory, git searches for no enclosing one, and accepts
/// that of another user, whose code this build runs anyway.
fn git(arguments: &[&str]) -> Option<String> {
    let mut command = Command::new("git");
    command.args(["--git-dir=.git", "--work-tree=.", "--no-optional-locks"]);
    // In a git hook, these may describe another repository.
    for name in ["GIT_COMMON_DIR", "GIT_INDEX_FILE", "GIT_OBJECT_DIRECTORY"] {
        command.env_remove(name);
    }
    let output = command.args(arguments).output().ok()?;
    let text = String::from_utf8_lossy(&output.stdout);
    output.status.success().then(|| text.trim_end().to_owned())
}
