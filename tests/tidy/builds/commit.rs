//! The build script names the right commit in each kind of source tree, and runs again when that changes.

use std::path::Path;
use std::process::Command;

use super::{instructions, rustc, scratch, stdout};
use crate::repository_root;

/// A directory with the compiled build script, and source trees below it.
struct Trees<'a>(&'a Path);

impl Trees<'_> {
    fn shell(&self, tree: &str, script: &str) -> String {
        let mut command = Command::new("sh");
        command.current_dir(self.0.join(tree)).args(["-ec", script]).env_clear();
        command.env("PATH", std::env::var_os("PATH").unwrap());
        stdout(command.env("HOME", self.0).env("SOURCE", repository_root()))
    }

    fn head(&self, tree: &str) -> String {
        self.shell(tree, "git rev-parse HEAD")[..12].to_owned()
    }

    fn expect(&self, tree: &str, variables: &str, commit: &str) {
        let output = self.shell(tree, &format!("{variables} ~/script"));
        assert_eq!(
            instructions(&output, "rustc-env"),
            [format!("BUILD_COMMIT={commit}")],
            "{tree} {variables}"
        );
    }

    /// Makes a change, and applies cargo's rule: something at or below a watched path is newer or missing.
    fn reruns_after(&self, tree: &str, change: &str) -> bool {
        let output = self.shell(tree, "find ~ -exec touch -d 2001-01-01 {} +; ~/script");
        self.shell(tree, change);
        let mut find = Command::new("find");
        find.current_dir(self.0.join(tree))
            .args(instructions(&output, "rerun-if-changed"));
        let newer = find.args(["-newermt", "2002-01-01"]).output().unwrap();
        !newer.status.success() || !newer.stdout.is_empty()
    }

    fn follows_changes(&self, tree: &str) {
        for (change, suffix) in [
            ("echo more >> file", "-modified"),
            ("git commit -am edit; git pack-refs --all", ""),
            ("git commit --allow-empty -m empty", ""),
            ("git checkout --detach HEAD~", ""),
            ("git rm file", "-modified"),
            ("git checkout HEAD file", ""),
        ] {
            assert!(self.reruns_after(tree, change), "{tree}: {change}");
            self.expect(tree, "", &(self.head(tree) + suffix));
        }
        // `cargo install --git` adds this file.
        assert!(!self.reruns_after(tree, "touch .cargo-ok; git status"), "{tree}");
        self.expect(tree, "", &self.head(tree));
    }
}

#[test]
fn a_build_names_its_own_commit_or_none() {
    if Command::new("git").arg("--version").output().is_err() {
        return berth_harness::report_skip("it needs git");
    }
    let dir = scratch();
    let trees = Trees(dir.path());
    stdout(&mut rustc("build.rs", &dir.path().join("script")));
    let setup = r#"git config --global user.name Test; git config --global user.email test@berth.invalid
        git init --template= main
        (cd "$SOURCE"; cp --parents build.rs .gitattributes runtime/daemon/version/commit.txt ~/main)
        cd main; touch file; echo '$Format:%H$' > runtime/daemon/version/commit.txt
        git add .; git commit -m first; git worktree add -b topic/one ../linked
        git archive --prefix=export/ HEAD | tar -x; git checkout-index -a --prefix=copy/"#;
    trees.shell("", setup);
    let first = trees.head("main");
    trees.follows_changes("main");
    trees.follows_changes("linked");

    trees.expect("main/export", "", &first);
    trees.expect("main/copy", "", "unknown");
    trees.expect("main/copy", "mkdir .git;", "unknown");
    trees.expect("main", "PATH=/missing", "unknown");
    let head = trees.head("main");
    trees.expect("main", "GIT_DIR=/missing GIT_INDEX_FILE=/missing", &head);

    let test_build = trees.shell("main", "DEP_BERTH_TEST_HOOKS_ENABLED=1 ~/script");
    assert_eq!(instructions(&test_build, "rerun-if-changed"), ["build.rs"]);

    if trees.shell("", "id -u") != "0\n" {
        return berth_harness::report_skip("another user's checkout needs root");
    }
    trees.expect("main", "touch file; chown -R 65534 .;", &head);
    assert_eq!(trees.shell("main", "find . -user 0"), "");
}
