//! Every test program of the workspace: built by one call of cargo, then run side by side.

use std::collections::VecDeque;
use std::fs::{self, File};
use std::num::NonZero;
use std::path::{Path, PathBuf};
use std::process::{Command, ExitStatus, Stdio};
use std::sync::{Mutex, PoisonError};
use std::thread;
use std::time::Instant;

use anyhow::{Context, bail};
use serde_json::Value;

use crate::cargo;
use crate::failures::Failures;

/// How many tests of a program run at a time.
const THREADS: &str = "RUST_TEST_THREADS";

/// How many programs run at a time. Most tests wait most of the time, for time-outs and for the kernel.
const PROGRAMS_AT_ONCE: usize = 2;

/// The long ones begin first, so that none of them runs alone at the end.
const LONG: &[&str] = &[
    "docker_api",
    "cluster",
    "swarm",
    "etcd_api",
    "runtime",
    "faults",
    "clients",
    "cli",
    "discovery",
    "seeds",
    "model",
];

/// A program that takes longer hangs: it is ended, and what it has said is shown. Long tests that run whole have more.
const LONGEST: &str = "40m";
const LONGEST_OF_ALL: &str = "150m";

/// What a crate's own tests are called after the crate.
const UNITS: &str = " (units)";

/// A test program, and where cargo would start it.
#[derive(Debug, Clone, PartialEq, Eq)]
struct Program {
    name: String,
    path: PathBuf,
    directory: PathBuf,
}

impl Program {
    /// Whether it is meant by `name`: by its own, or by that of the crate whose units it tests.
    fn is(&self, name: &str) -> bool {
        self.name == name || self.name.strip_suffix(UNITS) == Some(name)
    }
}

/// How a program ended.
#[derive(Debug)]
struct Ended {
    name: String,
    seconds: f32,
    succeeded: bool,
}

/// Builds all test programs and runs them, or those that are `wanted`. What failed is said again at the end: there is a
/// lot between.
pub(crate) fn run(wanted: &[String]) -> anyhow::Result<()> {
    let mut programs = build()?;
    if let Some(unknown) = wanted
        .iter()
        .find(|name| !programs.iter().any(|program| program.is(name)))
    {
        let known: Vec<&str> = programs.iter().map(|program| program.name.as_str()).collect();
        bail!(
            "there is no test program {unknown}; there are: {}",
            known.join(", ")
        );
    }
    programs.retain(|program| wanted.is_empty() || wanted.iter().any(|name| program.is(name)));
    let place = |program: &Program| LONG.iter().position(|name| *name == program.name);
    programs.sort_by_key(|program| place(program).unwrap_or(LONG.len()));
    // `target/debug/deps/PROGRAM`, wherever the target folder is.
    let target = programs
        .first()
        .and_then(|program| program.path.ancestors().nth(3));
    let logs = target
        .context("a test program without a folder")?
        .join("test-logs");
    // Those of earlier builds have other names.
    drop(fs::remove_dir_all(&logs));
    fs::create_dir_all(&logs).with_context(|| format!("cannot make {}", logs.display()))?;
    println!("\n== {} test programs", programs.len());
    let started = Instant::now();
    let waiting = Mutex::new(VecDeque::from(programs));
    let shown = Mutex::new((Failures::default(), Vec::new()));
    thread::scope(|scope| {
        let worker = || -> anyhow::Result<()> {
            while let Some(program) = next(&waiting) {
                // Two crates may have a suite of the same name.
                let file = program.path.file_name().unwrap_or_default();
                let log = logs.join(file).with_extension("log");
                let (status, seconds) = play(&program, &log)?;
                let mut shown = shown.lock().unwrap_or_else(PoisonError::into_inner);
                show(&program.name, &log, &mut shown.0)?;
                println!("== {}: {status} after {seconds:.0} s", program.name);
                shown.1.push(Ended {
                    name: program.name,
                    seconds,
                    succeeded: status.success(),
                });
            }
            Ok(())
        };
        let workers: Vec<_> = (0..PROGRAMS_AT_ONCE).map(|_| scope.spawn(worker)).collect();
        workers.into_iter().try_for_each(|worker| {
            worker
                .join()
                .unwrap_or_else(|_| bail!("a worker ended by a panic"))
        })
    })?;
    let (failures, mut ended) = shown.into_inner().unwrap_or_else(PoisonError::into_inner);
    ended.sort_by(|one, other| other.seconds.total_cmp(&one.seconds));
    println!("\n== seconds of each program");
    for program in &ended {
        println!("{:>7.1}  {}", program.seconds, program.name);
    }
    for said in failures.lines() {
        println!("== {said}");
    }
    println!("== tests: {} s", started.elapsed().as_secs());
    let failed: Vec<&str> = ended
        .iter()
        .filter(|program| !program.succeeded)
        .map(|program| program.name.as_str())
        .collect();
    if !failed.is_empty() {
        bail!("failed: {}", failed.join(", "));
    }
    Ok(())
}

fn next(waiting: &Mutex<VecDeque<Program>>) -> Option<Program> {
    waiting.lock().unwrap_or_else(PoisonError::into_inner).pop_front()
}

fn build() -> anyhow::Result<Vec<Program>> {
    let programs: Vec<Program> = cargo::built(&["test", "--workspace", "--no-run"])?
        .iter()
        .filter_map(program)
        .collect();
    if programs.is_empty() {
        bail!("cargo built no test program");
    }
    Ok(programs)
}

/// The test program that a message of cargo is about.
fn program(message: &Value) -> Option<Program> {
    if message["profile"]["test"] != true {
        return None;
    }
    let path = PathBuf::from(message["executable"].as_str()?);
    let directory = Path::new(message["manifest_path"].as_str()?)
        .parent()?
        .to_path_buf();
    let target = &message["target"];
    let name = target["name"].as_str()?.replace('_', "-");
    // A crate's own tests and a suite of the same name are two.
    let suite = target["kind"][0] == "test";
    Some(Program {
        name: if suite {
            name.replace('-', "_")
        } else {
            format!("{name}{UNITS}")
        },
        path,
        directory,
    })
}

/// Runs a program to its end as cargo would, with all that it says in `log`.
fn play(program: &Program, log: &Path) -> anyhow::Result<(ExitStatus, f32)> {
    let output = File::create(log).with_context(|| format!("cannot write {}", log.display()))?;
    let mut command = Command::new("timeout");
    let is_full = std::env::var_os(crate::FULL).is_some();
    let limit = if is_full { LONGEST_OF_ALL } else { LONGEST };
    command
        .args(["--foreground", "--signal=KILL", limit])
        .arg(&program.path)
        .current_dir(&program.directory)
        .env("CARGO_MANIFEST_DIR", &program.directory)
        .stdin(Stdio::null())
        .stdout(output.try_clone()?)
        .stderr(output);
    if std::env::var_os(THREADS).is_none() {
        command.env(THREADS, tests_at_once().to_string());
    }
    let started = Instant::now();
    let status = command
        .status()
        .with_context(|| format!("could not start {}", program.path.display()))?;
    Ok((status, started.elapsed().as_secs_f32()))
}

/// Half as many again as there are processors.
fn tests_at_once() -> usize {
    let processors = thread::available_parallelism().map_or(1, NonZero::get);
    processors + processors.div_ceil(2)
}

fn show(name: &str, log: &Path, failures: &mut Failures) -> anyhow::Result<()> {
    let said = fs::read(log).with_context(|| format!("cannot read {}", log.display()))?;
    println!("\n== {name}");
    for line in String::from_utf8_lossy(&said).lines() {
        println!("{line}");
        failures.read(line);
    }
    Ok(())
}

#[cfg(test)]
mod tests {
    use std::path::PathBuf;

    use serde_json::json;

    use super::{Program, program};

    #[test]
    fn test_programs_are_read_from_cargos_messages() {
        let message = |kind: &str, test: bool, executable: Option<&str>| {
            json!({
                "manifest_path": "/here/crate/Cargo.toml",
                "target": {"kind": [kind], "name": "berth_store"},
                "profile": {"test": test},
                "executable": executable,
            })
        };
        let found = |name: &str| {
            Some(Program {
                name: name.to_owned(),
                path: PathBuf::from("/here/x"),
                directory: PathBuf::from("/here/crate"),
            })
        };
        let built = Some("/here/x");
        assert_eq!(
            program(&message("lib", true, built)),
            found("berth-store (units)")
        );
        assert_eq!(program(&message("test", true, built)), found("berth_store"));
        assert_eq!(program(&message("lib", false, None)), None);
        assert_eq!(program(&message("bin", false, built)), None);
    }
}
