//! Compose files as docker's own Compose reads them. The cases are those of `client/compose/tests/projects`, which say what Berth
//! asks the engine for: it must ask for the same when it reads what Compose prints of each.
//!
//! Compose of Debian 13 reads them, with `BERTH_TEST_FULL=1` also that of Debian sid.

#[path = "../../client/compose/tests/projects/case.rs"]
mod case;

use std::fs;
use std::path::{Path, PathBuf};

use berth_harness::{Scratch, full, run};

use crate::debian13::{current_programs, programs};
use crate::programs::{SHORT, clean};
use case::{Case, FOLDER};

/// Cases that are read at once.
const AT_ONCE: usize = 4;

/// The place of a file of a case below a folder of the test.
fn below(root: &Path, path: &Path) -> PathBuf {
    root.join(path.strip_prefix("/").unwrap_or(path))
}

/// What Compose prints of a case, with the paths of the case in it.
fn printed(programs: &Path, case: &Case) -> Result<String, String> {
    let scratch = Scratch::new();
    let root = scratch.path();
    let folder = below(root, Path::new(FOLDER));
    fs::create_dir_all(&folder).unwrap();
    for (path, text) in &case.files {
        let place = below(root, path);
        fs::create_dir_all(place.parent().unwrap()).unwrap();
        fs::write(place, text).unwrap();
    }
    let mut compose = clean(
        programs.join("usr/libexec/docker/cli-plugins/docker-compose"),
        root,
    );
    compose.current_dir(&folder);
    for (name, value) in &case.variables {
        let is_home = name == "HOME";
        let value = if is_home {
            below(root, Path::new(value)).to_string_lossy().into_owned()
        } else {
            value.clone()
        };
        compose.env(name, value);
    }
    let mut services = Vec::new();
    let mut words = case.flags.iter();
    while let Some(word) = words.next() {
        if word.starts_with('-') {
            compose.arg(word).args(words.next());
        } else {
            services.push(word);
        }
    }
    let finished = run(compose.args(["config", "--format=json"]).args(services), SHORT);
    match finished.code {
        0 => Ok(finished.stdout.replace(&*root.to_string_lossy(), "")),
        _ => Err(finished.stderr),
    }
}

/// What is different, if anything is.
fn difference(programs: &Path, case: &Case) -> Option<String> {
    let ours = case.project().and_then(|project| case.calls(&project));
    let theirs = match (printed(programs, case), &ours) {
        (Err(_), Err(_)) => return None,
        (Err(refused), Ok(_)) => return Some(format!("Compose refuses it: {refused}")),
        (Ok(text), _) => case.printed(text),
    };
    let theirs = theirs.project().and_then(|project| theirs.calls(&project));
    // An error may name another line.
    let reason = |error: &String| error.rsplit(": ").next().unwrap_or_default().to_owned();
    match (&ours, &theirs) {
        (Ok(ours), Ok(theirs)) if ours == theirs => None,
        (Err(ours), Err(theirs)) if reason(ours) == reason(theirs) => None,
        _ => Some(format!("berth:   {ours:#?}\nCompose: {theirs:#?}")),
    }
}

fn compare(programs: &Path) {
    let folder = Path::new(env!("CARGO_MANIFEST_DIR")).join("client/compose/tests/projects");
    let texts = fs::read_dir(folder).unwrap().map(|entry| entry.unwrap().path());
    let texts = texts.filter(|path| path.extension().is_some_and(|end| end == "txt"));
    let texts: Vec<String> = texts.map(|path| fs::read_to_string(path).unwrap()).collect();
    let cases: Vec<&str> = texts
        .iter()
        .flat_map(|text| text.split("\n## "))
        .map(|case| case.split("\n=>").next().unwrap_or(case))
        .filter(|case| !case.trim().is_empty())
        .collect();
    assert!(cases.len() >= 150, "only {} cases were found", cases.len());
    let look = |cases: &[&str]| -> Vec<String> {
        let found = cases.iter().filter_map(|text| {
            let case = Case::read(text);
            let found = difference(programs, &case).filter(|_| !case.differs)?;
            Some(format!("{}\n{found}", text.lines().next().unwrap_or_default()))
        });
        found.collect()
    };
    let differences: Vec<String> = std::thread::scope(|scope| {
        let parts = cases.chunks(cases.len().div_ceil(AT_ONCE));
        let threads: Vec<_> = parts.map(|part| scope.spawn(|| look(part))).collect();
        let found = threads.into_iter().flat_map(|thread| thread.join().unwrap());
        found.collect()
    });
    assert!(differences.is_empty(), "{}", differences.join("\n\n"));
}

#[test]
fn compose_reads_the_same() {
    compare(&programs());
    if full() {
        compare(&current_programs());
    }
}
