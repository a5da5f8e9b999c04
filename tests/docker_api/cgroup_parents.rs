//! Tests `--cgroup-parent`: every operation finds the container's cgroup, even after an engine restart, and
//! the parent is left unchanged.

use std::fs;
use std::path::{Path, PathBuf};
use std::time::Duration;

use berth_harness::until;

use crate::{TestBench, skip_on_reference, with_each_client};

/// Timeout for container operations.
const TIMEOUT: Duration = Duration::from_secs(30);

/// A per-test parent cgroup, removed on drop. Create it before the engine so that it is dropped after the containers.
struct ParentCgroup {
    name: String,
}

impl ParentCgroup {
    fn new(test: &str) -> Self {
        Self {
            name: format!("berth-test-parent-{}-{test}", std::process::id()),
        }
    }

    /// The cgroup path, two levels below the root of each hierarchy.
    fn path(&self) -> String {
        format!("/{}/inner", self.name)
    }

    /// The `--cgroup-parent` flag for `docker run`.
    fn flag(&self) -> String {
        format!("--cgroup-parent={}", self.path())
    }

    /// This cgroup's directory in each hierarchy.
    fn directories(&self) -> Vec<PathBuf> {
        cgroup_directories(&self.name)
    }

    /// The child cgroups.
    fn children(&self) -> Vec<PathBuf> {
        let dirs = self.directories().into_iter().map(|dir| dir.join("inner"));
        let entries = dirs.flat_map(|dir| fs::read_dir(dir).unwrap());
        let entries = entries.map(|entry| entry.unwrap().path());
        entries.filter(|entry| entry.is_dir()).collect()
    }

    /// Removes the cgroup. Panics if it is already gone or not empty.
    fn remove(&self) {
        let dirs = self.directories();
        assert!(!dirs.is_empty(), "the parent cgroup must remain, as with Docker");
        for dir in dirs {
            fs::remove_dir(dir.join("inner")).unwrap();
            fs::remove_dir(dir).unwrap();
        }
    }
}

impl Drop for ParentCgroup {
    fn drop(&mut self) {
        for dir in self.directories() {
            drop(fs::remove_dir(dir.join("inner")));
            drop(fs::remove_dir(dir));
        }
    }
}

/// The named cgroup's directory in each hierarchy.
fn cgroup_directories(name: &str) -> Vec<PathBuf> {
    let root = Path::new("/sys/fs/cgroup");
    let entries = fs::read_dir(root).unwrap().map(|entry| entry.unwrap().path());
    let dirs = entries.chain([root.to_owned()]).map(|tree| tree.join(name));
    dirs.filter(|dir| dir.is_dir()).collect()
}

/// Parses `/proc/PID/cgroup` into the cgroup v1 paths if there are any, otherwise the v2 path.
fn cgroup_paths(list: &str) -> Vec<String> {
    let paths = |is_v2: bool| {
        let lines = list.lines().filter(move |line| line.starts_with("0::") == is_v2);
        lines.map(|line| line.splitn(3, ':').nth(2).unwrap().to_owned())
    };
    let v1_paths: Vec<String> = paths(false).collect();
    if v1_paths.is_empty() {
        paths(true).collect()
    } else {
        v1_paths
    }
}

fn inspect_container(bench: &TestBench, format: &str) -> String {
    bench.docker.ok(&["inspect", "--format", format, "box"])
}

/// Starts a sleeping container and checks that it is under the parent cgroup.
fn start_container_under_parent(bench: &TestBench, parent: &ParentCgroup) {
    bench
        .docker
        .ok(&["run", "-d", "--name", "box", &parent.flag(), "app", "sleep", "1000"]);
    assert_eq!(inspect_container(bench, "{{.HostConfig.CgroupParent}}"), parent.path());
    let pid = inspect_container(bench, "{{.State.Pid}}");
    let list = fs::read_to_string(format!("/proc/{pid}/cgroup")).unwrap();
    let expected = format!("{}/{}", parent.path(), inspect_container(bench, "{{.Id}}"));
    let found = cgroup_paths(&list);
    assert!(
        !found.is_empty() && found.iter().all(|group| *group == expected),
        "{list}"
    );
}

/// Checks that exec, top, stats, update and pause find the container's cgroups.
fn assert_cgroup_operations_work(bench: &TestBench, parent: &ParentCgroup, memory: &str) {
    let docker = &bench.docker;
    docker.ok(&["exec", "-d", "box", "sleep", "2000"]);
    until("two processes", TIMEOUT, || {
        let shown = docker.ok(&["top", "box"]);
        (shown.lines().count() == 3 && shown.contains("sleep 2000")).then_some(())
    });
    let shown = docker.ok(&["stats", "--no-stream", "--format", "{{.Name}} {{.PIDs}}", "box"]);
    assert_eq!(shown, "box 2");
    docker.ok(&["update", "--memory", memory, "--memory-swap", memory, "box"]);
    let limits: Vec<String> = parent
        .children()
        .iter()
        .flat_map(|group| ["memory.limit_in_bytes", "memory.max"].map(|name| group.join(name)))
        .filter_map(|file| fs::read_to_string(file).ok())
        .collect();
    assert_eq!(limits, [format!("{memory}\n")]);
    docker.ok(&["pause", "box"]);
    assert_eq!(inspect_container(bench, "{{.State.Status}}"), "paused");
    let refused = docker.run(&["exec", "box", "true"]);
    assert!(refused.stderr.contains("is paused"), "{refused:?}");
    docker.ok(&["unpause", "box"]);
    docker.ok(&["exec", "box", "sh", "-c", "kill -9 -1"]);
    until("one process", TIMEOUT, || {
        (docker.ok(&["top", "box"]).lines().count() == 2).then_some(())
    });
}

fn assert_container_removed(bench: &TestBench, parent: &ParentCgroup) {
    assert_eq!(bench.docker.ok(&["ps", "-aq"]), "");
    until("the container's cgroups to be removed", TIMEOUT, || {
        parent.children().is_empty().then_some(())
    });
}

#[test]
fn container_runs_under_requested_cgroup_parent() {
    let parent = ParentCgroup::new("asked");
    with_each_client(&[], |bench| {
        start_container_under_parent(bench, &parent);
        assert_cgroup_operations_work(bench, &parent, "33554432");
        bench.docker.ok(&["restart", "-t", "0", "box"]);
        bench.docker.ok(&["pause", "box"]);
        bench.docker.ok(&["rm", "-f", "box"]);
        assert_container_removed(bench, &parent);
        let path = parent.path();
        let mut spellings = vec![path.as_str()];
        if !bench
            .engine
            .skip_if_reference_differs("dockerd resolves a relative path against its own cgroup")
        {
            spellings.push(&path[1..]);
        }
        for spelling in spellings {
            let command = ["app", "cat", "/proc/self/cgroup"];
            let flags = ["run", "--rm", "--cgroupns", "host", "--cgroup-parent", spelling];
            let seen = cgroup_paths(&bench.docker.ok(&[&flags[..], &command].concat()));
            let below = |group: &String| group.starts_with(&format!("{path}/"));
            assert!(!seen.is_empty() && seen.iter().all(below), "{spelling}: {seen:?}");
        }
        assert_container_removed(bench, &parent);
        parent.remove();
    });
}

#[test]
fn restarted_engine_finds_container_under_cgroup_parent() {
    if skip_on_reference("a killed engine") {
        return;
    }
    let parent = ParentCgroup::new("found");
    let mut bench = TestBench::new();
    start_container_under_parent(&bench, &parent);
    bench.docker.ok(&["pause", "box"]);
    bench.engine.kill();
    bench.engine.restart();
    assert_eq!(inspect_container(&bench, "{{.State.Status}}"), "paused");
    bench.docker.ok(&["unpause", "box"]);
    assert_cgroup_operations_work(&bench, &parent, "67108864");
    bench.docker.ok(&["rm", "-f", "box"]);
    assert_container_removed(&bench, &parent);
    // Engine teardown also stops paused containers that use a custom `--cgroup-parent`.
    start_container_under_parent(&bench, &parent);
    bench.docker.ok(&["pause", "box"]);
    bench.engine.teardown();
    assert_eq!(parent.children(), [] as [PathBuf; 0]);
    parent.remove();
    bench.finish();
}

#[test]
fn cgroup_parent_may_be_inside_engine_cgroup() {
    if skip_on_reference("the engine's own cgroup") {
        return;
    }
    let mut bench = TestBench::new();
    let name = bench.scratch.name();
    let flag = format!("--cgroup-parent=/{name}/batch");
    bench.docker.ok(&["run", "--rm", &flag, "app", "true"]);
    // The engine exits cleanly even though its cgroup still contains the child cgroup `batch`.
    bench.engine.stop();
    for dir in cgroup_directories(&name) {
        fs::remove_dir(dir.join("batch")).unwrap();
        fs::remove_dir(dir).unwrap();
    }
    bench.finish();
}
