//! Decides whether the tests are built incrementally. That pays only from the second edit on: a first build takes
//! longer, and its programs are slower (`tests/rustc.sh`). A change of mode compiles the whole workspace again.

use std::fs;
use std::path::Path;
use std::process::Command;

/// Whether to build incrementally, given what the profile's `output` directory has of the sources in `root`.
pub(super) fn is_worthwhile(is_whole_run: bool, root: &Path, output: &Path) -> bool {
    let has_cache = fs::read_dir(output.join("incremental")).is_ok_and(|mut entries| entries.next().is_some());
    has_cache || !(is_whole_run || is_newer_than_sources(&output.join("berth"), root))
}

fn is_newer_than_sources(binary: &Path, root: &Path) -> bool {
    let mut find = Command::new("find");
    find.current_dir(root)
        .args([".", "-name", "target", "-prune", "-o", "-name", "*.rs", "-newer"]);
    let edited = find.arg(binary).args(["-print", "-quit"]).output();
    edited.is_ok_and(|edited| edited.status.success() && edited.stdout.is_empty())
}

#[cfg(test)]
mod tests {
    use std::time::{Duration, SystemTime};

    use super::*;

    #[test]
    fn builds_become_incremental_when_some_tests_run_after_an_edit() {
        let root = std::env::temp_dir().join(format!("berth-incremental-{}", std::process::id()));
        let output = root.join("target");
        fs::create_dir_all(output.join("incremental")).unwrap();
        let modes_after = |file: &str, second: u64| {
            let time = SystemTime::UNIX_EPOCH + Duration::from_secs(second);
            fs::File::create(root.join(file)).unwrap().set_modified(time).unwrap();
            [true, false].map(|is_whole_run| is_worthwhile(is_whole_run, &root, &output))
        };
        assert_eq!(modes_after("main.rs", 1), [false, true]);
        assert_eq!(modes_after("target/berth", 2), [false, false]);
        assert_eq!(modes_after("target/generated.rs", 3), [false, false]);
        assert_eq!(modes_after("README.md", 4), [false, false]);
        assert_eq!(modes_after("main.rs", 5), [false, true]);
        assert_eq!(modes_after("target/incremental/berth", 6), [true, true]);
        assert_eq!(modes_after("target/berth", 7), [true, true]);
        fs::remove_dir_all(root).unwrap();
    }
}
