//! Checks that every known container escape in `escapes.txt` lists tests, and that those tests exist.

use std::fs;
use std::path::{Path, PathBuf};

/// All Rust files below a directory.
fn rust_files(dir: &Path) -> Vec<PathBuf> {
    let mut files = Vec::new();
    for entry in fs::read_dir(dir).unwrap().flatten() {
        let path = entry.path();
        if path.is_dir() && path.file_name().is_some_and(|name| name != "target") {
            files.extend(rust_files(&path));
        } else if path.extension().is_some_and(|extension| extension == "rs") {
            files.push(path);
        }
    }
    files
}

#[test]
fn every_known_escape_has_its_test() {
    let root = Path::new(env!("CARGO_MANIFEST_DIR"));
    let text: String = ["tests", "runtime"]
        .iter()
        .flat_map(|dir| rust_files(&root.join(dir)))
        .map(|path| fs::read_to_string(path).unwrap())
        .map(|source| source.replace("#[ignore = \"needs root\"]\n", ""))
        .collect();
    let text = Vec::from_iter(text.split_whitespace()).join(" ");
    let table = fs::read_to_string(root.join("tests/runtime/escapes.txt")).unwrap();
    let mut rows = 0;
    for line in table.lines().filter(|line| !line.starts_with('#')) {
        let (case, tests) = line.split_once(" | ").unwrap_or_else(|| panic!("{line}"));
        assert!(!tests.trim().is_empty(), "{case} has no test");
        for name in tests.split_whitespace() {
            assert!(
                text.contains(&format!("#[test] fn {name}()")),
                "{case}: there is no test {name}"
            );
        }
        rows += 1;
    }
    assert!(rows > 30, "{rows} rows");
}
