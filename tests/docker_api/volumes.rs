//! Named, anonymous and image volumes, `--volumes-from`, bind mounts and their options, and `--mount`.

use std::fs;
use std::path::Path;
use std::process::Command;

use crate::{TestBench, with_each_client};

fn list_volume_names(bench: &TestBench) -> Vec<String> {
    let list = bench.docker.ok(&["volume", "ls", "-q"]);
    list.lines().map(ToOwned::to_owned).collect()
}

/// Runs a script in a new container and returns its output.
fn run_shell_script(bench: &TestBench, flags: &[&str], script: &str) -> String {
    bench
        .docker
        .ok(&[&["run", "--rm"], flags, &["app", "sh", "-c", script]].concat())
}

pub(crate) fn assert_fails(bench: &TestBench, arguments: &[&str], expected: &str) {
    let finished = bench.docker.run(arguments);
    assert_ne!(finished.code, 0, "{arguments:?}");
    assert!(
        berth_harness::mentions(&finished.stderr, expected),
        "{expected} is missing in {}",
        finished.stderr
    );
}

#[test]
fn volumes_are_created_listed_and_removed() {
    with_each_client(&[], |bench| {
        let docker = &bench.docker;
        assert_eq!(docker.ok(&["volume", "create", "--label", "tier=db", "data"]), "data");
        assert_eq!(docker.ok(&["volume", "create", "data"]), "data");
        docker.ok(&["volume", "create", "other"]);
        let anonymous = docker.ok(&["volume", "create"]);
        assert_eq!(anonymous.len(), 64, "{anonymous}");
        assert_eq!(list_volume_names(bench).len(), 3);
        for (filter, expected) in [("label=tier", "data"), ("label=tier=db", "data"), ("name=oth", "other")] {
            assert_eq!(
                docker.ok(&["volume", "ls", "-q", "--filter", filter]),
                expected,
                "{filter}"
            );
        }
        let format = "{{.Name}} {{.Driver}} {{.Scope}} {{.Labels.tier}} {{.Mountpoint}}";
        let shown = docker.ok(&["volume", "inspect", "--format", format, "data"]);
        assert!(
            shown.starts_with("data local local db /") && shown.ends_with("/data/_data"),
            "{shown}"
        );
        assert_fails(bench, &["volume", "inspect", "nothing"], "o such volume");
        assert_fails(bench, &["volume", "rm", "nothing"], "o such volume");
        docker.ok(&["volume", "rm", "-f", "nothing"]);
        assert_fails(
            bench,
            &["volume", "create", "a b"],
            "only \"[a-zA-Z0-9][a-zA-Z0-9_.-]\" are allowed",
        );
        docker.ok(&["create", "--name", "user", "-v", "data:/data", "app", "true"]);
        assert_fails(bench, &["volume", "rm", "data"], "volume is in use - [");
        assert_eq!(docker.ok(&["volume", "ls", "-q", "--filter", "dangling=false"]), "data");
        docker.ok(&["volume", "prune", "-f"]);
        assert!(!list_volume_names(bench).contains(&anonymous));
        docker.ok(&["rm", "-v", "user"]);
        assert!(
            list_volume_names(bench).contains(&"data".to_owned()),
            "a named volume stays"
        );
        docker.ok(&["volume", "rm", "data"]);
        docker.ok(&["volume", "rm", "-f", "other"]);
        assert_eq!(list_volume_names(bench), [""; 0]);
    });
}

#[test]
fn volume_is_populated_from_image_and_outlives_container() {
    let bench = TestBench::new();
    let docker = &bench.docker;
    let copied = run_shell_script(
        &bench,
        &["-v", "web:/www"],
        "cat /www/index.html; echo more > /www/more",
    );
    assert_eq!(copied, "hello from the container");
    assert_eq!(
        run_shell_script(&bench, &["-v", "web:/srv"], "ls /srv"),
        "index.html\nmore"
    );
    // Existing volume contents are not overwritten, and `nocopy` disables the copy from the image.
    run_shell_script(&bench, &["-v", "own:/x"], "echo own > /x/index.html");
    assert_eq!(
        run_shell_script(&bench, &["-v", "own:/www"], "cat /www/index.html"),
        "own"
    );
    assert_eq!(run_shell_script(&bench, &["-v", "bare:/www:nocopy"], "ls /www"), "");
    assert_eq!(
        run_shell_script(
            &bench,
            &["-v", "web:/www:ro"],
            "touch /www/x 2>/dev/null || echo refused"
        ),
        "refused"
    );
    // The volume inherits the owner and mode of the image's directory.
    assert_eq!(
        run_shell_script(&bench, &["-v", "tmp:/tmp"], "ls -ld /tmp | head -c 10"),
        "drwxrwxrwt"
    );
    for name in ["web", "own", "bare", "tmp"] {
        docker.ok(&["volume", "rm", name]);
    }
    bench.finish();
}

#[test]
fn anonymous_volumes_are_removed_with_container_only_on_request() {
    let bench = TestBench::new();
    let docker = &bench.docker;
    run_shell_script(&bench, &["-v", "/data"], "touch /data/x");
    assert_eq!(list_volume_names(&bench), [""; 0], "--rm removes anonymous volumes");
    docker.ok(&["run", "--name", "keeps", "-v", "/data", "app", "touch", "/data/x"]);
    assert_eq!(list_volume_names(&bench).len(), 1);
    // Restarting the container reuses its anonymous volume.
    docker.ok(&["start", "-a", "keeps"]);
    let format = "{{range .Mounts}}{{.Type}} {{.Name}} {{.Destination}} {{.RW}}{{end}}";
    let shown = docker.ok(&["inspect", "--format", format, "keeps"]);
    assert_eq!(shown, format!("volume {} /data true", list_volume_names(&bench)[0]));
    docker.ok(&["rm", "keeps"]);
    assert_eq!(list_volume_names(&bench).len(), 1, "a plain removal leaves them");
    docker.ok(&["volume", "prune", "-f"]);
    assert_eq!(list_volume_names(&bench), [""; 0]);
    docker.ok(&["create", "--name", "gone", "-v", "/data", "app", "true"]);
    docker.ok(&["rm", "-v", "gone"]);
    assert_eq!(list_volume_names(&bench), [""; 0]);
    bench.finish();
}

#[test]
fn image_volumes_and_volumes_from_are_mounted() {
    let bench = TestBench::new();
    let docker = &bench.docker;
    let rootfs = bench.scratch.join("rootfs.tar");
    docker.ok(&["import", "-c", "VOLUME /www", &rootfs.to_string_lossy(), "vol"]);
    docker.ok(&[
        "run",
        "--name",
        "one",
        "-v",
        "shared:/shared",
        "vol",
        "sh",
        "-c",
        "echo 1 > /www/one; echo 2 > /shared/two",
    ]);
    assert_eq!(list_volume_names(&bench).len(), 2);
    let script = "cat /www/one /shared/two; touch /shared/x 2>/dev/null || echo refused";
    assert_eq!(
        run_shell_script(&bench, &["--volumes-from", "one:ro"], script),
        "1\n2\nrefused"
    );
    assert_eq!(
        run_shell_script(
            &bench,
            &["--volumes-from", "one", "-v", "mine:/shared"],
            "ls /shared; cat /www/one"
        ),
        "1"
    );
    assert_fails(
        &bench,
        &["create", "--volumes-from", "nobody", "app", "true"],
        "No such container: nobody",
    );
    assert_fails(
        &bench,
        &["create", "--volumes-from", "one:xx", "app", "true"],
        "invalid mode: xx",
    );
    docker.ok(&["rm", "-v", "one"]);
    docker.ok(&["volume", "rm", "shared", "mine"]);
    assert_eq!(list_volume_names(&bench), [""; 0]);
    bench.finish();
}

#[test]
fn bind_volume_and_tmpfs_mount_options_work() {
    let bench = TestBench::new();
    let missing = bench.scratch.join("missing/dir");
    let missing = missing.to_string_lossy();
    assert_fails(
        &bench,
        &[
            "create",
            "--mount",
            &format!("type=bind,src={missing},dst=/a"),
            "app",
            "true",
        ],
        "bind source path does not exist",
    );
    run_shell_script(&bench, &["-v", &format!("{missing}:/a:z")], "touch /a/made");
    assert!(Path::new(&*missing).join("made").exists());
    let mount = |text: &str| format!("{text},dst=/a");
    assert_eq!(
        run_shell_script(
            &bench,
            &["--mount", &mount(&format!("type=bind,src={missing},readonly"))],
            "touch /a/x 2>/dev/null || ls /a"
        ),
        "made"
    );
    run_shell_script(&bench, &["--mount", &mount("type=volume,src=vol1")], "touch /a/x");
    assert_eq!(run_shell_script(&bench, &["-v", "vol1:/b"], "ls /b"), "x");
    let memory = run_shell_script(
        &bench,
        &["--mount", &mount("type=tmpfs,tmpfs-size=1m,tmpfs-mode=700")],
        "grep ' /a ' /proc/mounts; ls -ld /a",
    );
    assert!(
        memory.contains("size=1024k") && memory.contains("drwx------"),
        "{memory}"
    );
    let memory = run_shell_script(&bench, &["--tmpfs", "/t:size=2m,exec"], "grep ' /t ' /proc/mounts");
    assert!(
        memory.contains("nosuid,nodev,relatime") && memory.contains("size=2048k"),
        "{memory}"
    );
    for (text, expected) in [
        ("type=bind,src=rel,dst=/a", "mount path must be absolute"),
        ("type=tmpfs,src=/x,dst=/a", "field Source must not be specified"),
        ("type=volume,src=a b,dst=/a", "are allowed"),
    ] {
        assert_fails(&bench, &["create", "--mount", text, "app", "true"], expected);
    }
    assert_fails(
        &bench,
        &["create", "-v", "/:/a:sideways", "app", "true"],
        "invalid mode: sideways",
    );
    assert_fails(
        &bench,
        &["create", "-v", "one:/a", "-v", "two:/a", "app", "true"],
        "Duplicate mount point",
    );
    // A bind mount over a protected path such as `/proc/sys` is rejected.
    assert_fails(&bench, &["run", "--rm", "-v", "/tmp:/proc/sys", "app", "true"], "/proc");
    bench.docker.ok(&["volume", "rm", "vol1"]);
    bench.finish();
}

/// A tmpfs mounted on a host directory with shared propagation.
struct SharedMount<'a>(&'a Path);

impl<'a> SharedMount<'a> {
    fn new(path: &'a Path) -> Self {
        fs::create_dir_all(path).unwrap();
        run_mount(&["-t", "tmpfs", "shared", &path.to_string_lossy()]);
        let shared = Self(path);
        run_mount(&["--make-shared", &path.to_string_lossy()]);
        shared
    }
}

impl Drop for SharedMount<'_> {
    fn drop(&mut self) {
        // Unmount recursively, including submounts.
        drop(Command::new("umount").arg("-R").arg(self.0).status());
    }
}

pub(crate) fn run_mount(arguments: &[&str]) {
    assert!(
        Command::new("mount").args(arguments).status().unwrap().success(),
        "{arguments:?}"
    );
}

#[test]
fn mount_propagation_follows_the_requested_mode() {
    let bench = TestBench::new();
    let path = bench.scratch.join("travel");
    let shared = SharedMount::new(&path);
    let bind = |mode: &str| format!("{}:/a:{mode}", path.display());
    for (name, mode) in [("slave", "rslave"), ("private", "rprivate")] {
        bench
            .docker
            .ok(&["run", "-d", "--name", name, "-v", &bind(mode), "app", "sleep", "1000"]);
    }
    let mount_flags = ["--cap-add", "SYS_ADMIN", "--security-opt", "seccomp=unconfined"];
    let shares = ["-v", &bind("rshared"), "app", "sleep", "1000"];
    let line = [&["run", "-d", "--name", "shared"][..], &mount_flags, &shares].concat();
    bench.docker.ok(&line);
    fs::create_dir(path.join("sub")).unwrap();
    run_mount(&["-t", "tmpfs", "late", &path.join("sub").to_string_lossy()]);
    fs::write(path.join("sub/file"), "").unwrap();
    let list_submount = |name: &str| bench.docker.ok(&["exec", name, "ls", "/a/sub"]);
    assert_eq!(
        (
            list_submount("slave").as_str(),
            list_submount("private").as_str(),
            list_submount("shared").as_str()
        ),
        ("file", "", "file")
    );
    // Only `rshared` propagates mounts back to the host.
    bench.docker.ok(&["exec", "shared", "mkdir", "/a/back"]);
    bench
        .docker
        .ok(&["exec", "shared", "mount", "-t", "tmpfs", "none", "/a/back"]);
    bench.docker.ok(&["exec", "shared", "touch", "/a/back/here"]);
    assert!(path.join("back/here").exists());
    bench.docker.ok(&["rm", "-f", "slave", "private", "shared"]);
    drop(shared);
    let alone = bench.scratch.join("alone");
    fs::create_dir(&alone).unwrap();
    run_mount(&["-t", "tmpfs", "alone", &alone.to_string_lossy()]);
    let alone = UnmountGuard(alone);
    run_mount(&["--make-private", &alone.0.to_string_lossy()]);
    assert_fails(
        &bench,
        &[
            "run",
            "--rm",
            "-v",
            &format!("{}:/a:rshared", alone.0.display()),
            "app",
            "true",
        ],
        "but it is not a shared mount",
    );
    drop(alone);
    bench.finish();
}

/// Unmounts a path on drop.
struct UnmountGuard(std::path::PathBuf);

impl Drop for UnmountGuard {
    fn drop(&mut self) {
        drop(Command::new("umount").arg("-R").arg(&self.0).status());
    }
}

#[test]
fn ps_filters_by_volume_and_missing_volumes_can_be_removed() {
    let bench = TestBench::new();
    let docker = &bench.docker;
    let dir = bench.scratch.join("films").to_string_lossy().into_owned();
    let create = ["create", "--name", "player", "-v", "data:/data", "-v"];
    docker.ok(&[&create[..], &[&format!("{dir}:/films"), "app", "true"]].concat());
    docker.ok(&["create", "--name", "other", "app", "true"]);
    for (volume, expected) in [
        (dir.as_str(), "player"),
        ("/films", "player"),
        ("data", "player"),
        ("/data", "player"),
        ("/", ""),
    ] {
        let filter = format!("volume={volume}");
        let list = ["ps", "-a", "--format", "{{.Names}}", "--filter", &filter];
        assert_eq!(docker.ok(&list), expected, "{volume}");
    }
    docker.ok(&["rm", "player", "other"]);
    for (name, remove_parent) in [("data", true), ("more", false)] {
        docker.ok(&["volume", "create", name]);
        let data = docker.ok(&["volume", "inspect", "--format", "{{.Mountpoint}}", name]);
        let data = Path::new(&data);
        fs::remove_dir_all(if remove_parent { data.parent().unwrap() } else { data }).unwrap();
        docker.ok(&["volume", "rm", "-f", name]);
    }
    assert_eq!(list_volume_names(&bench), [""; 0]);
    bench.finish();
}
