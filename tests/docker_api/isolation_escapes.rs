//! Container escapes known from other runtimes: images and containers that tamper with `/proc`, `/sys`,
//! `/dev` or their own files. Each attempt must be contained or rejected.

use std::fs;
use std::os::unix::fs::MetadataExt;
use std::path::Path;

use crate::{TestBench, skip_on_reference};

fn run_shell_script(bench: &TestBench, flags: &[&str], script: &str) -> String {
    bench
        .docker
        .ok(&[&["run", "--rm"], flags, &["app", "sh", "-c", script]].concat())
}

/// Creates an image by running a script in the `app` image and committing the result.
fn commit_image(bench: &TestBench, name: &str, script: &str) {
    let docker = &bench.docker;
    docker.ok(&["run", "--name", "builder", "app", "sh", "-c", script]);
    docker.ok(&["commit", "builder", name]);
    docker.ok(&["rm", "-v", "builder"]);
}

#[test]
fn symlinked_mount_points_in_image_cannot_escape() {
    let bench = TestBench::new();
    let outside = bench.scratch.join("outside");
    fs::create_dir(&outside).unwrap();
    let target = outside.to_string_lossy();
    // Build the image from a tar archive, because a running container could not replace mount points such as
    // `/proc` with symlinks.
    let tar = bench.scratch.join("links.tar");
    let rootfs = bench.scratch.join("links");
    fs::create_dir_all(rootfs.join("bin")).unwrap();
    fs::copy("/bin/busybox", rootfs.join("bin/sh")).unwrap();
    for name in ["proc", "sys", "dev", "etc", "there", "vol"] {
        std::os::unix::fs::symlink(&*target, rootfs.join(name)).unwrap();
    }
    let packed = std::process::Command::new("tar")
        .arg("-cf")
        .arg(&tar)
        .arg("-C")
        .arg(&rootfs)
        .arg(".")
        .status();
    assert!(packed.unwrap().success());
    bench
        .docker
        .ok(&["import", "-c", "VOLUME /vol/deep", &tar.to_string_lossy(), "links"]);
    for flags in [
        &["run", "--rm"][..],
        &["run", "--rm", "-w", "/there/new"],
        &["run", "--rm", "-v", "/vol/more"],
        &["run", "--rm", "--tmpfs", "/there/tmp"],
        &["run", "--rm", "-t"],
        &["run", "--rm", "--device", "/dev/zero:/there/zero"],
    ] {
        // `docker run` may fail, or resolve the symlink inside the container. Either is fine as long as the
        // host directory is untouched.
        bench.docker.run(&[flags, &["links", "/bin/sh", "-c", "true"]].concat());
        assert_eq!(fs::read_dir(&outside).unwrap().count(), 0, "{flags:?}");
    }
    bench.docker.ok(&["rmi", "links"]);
    bench.finish();
}

#[test]
fn working_directory_cannot_resolve_to_the_host() {
    let bench = TestBench::new();
    for number in 3..12 {
        let path = format!("/proc/self/fd/{number}");
        let finished = bench.docker.run(&[
            "run",
            "--rm",
            "-w",
            &path,
            "app",
            "sh",
            "-c",
            "ls ../../../../etc/shadow",
        ]);
        assert_ne!(finished.code, 0, "{path}: {}", finished.stdout);
    }
    commit_image(
        &bench,
        "cwd",
        "/bin/busybox ln -s /proc/self/fd/4 /out; /bin/busybox ln -s /proc/1/cwd /up",
    );
    for path in ["/out", "/up", "/up/.."] {
        let finished = bench
            .docker
            .run(&["run", "--rm", "-w", path, "cwd", "ls", "etc/shadow"]);
        assert_ne!(finished.code, 0, "{path}: {}", finished.stdout);
    }
    bench.docker.ok(&["rmi", "cwd"]);
    bench.finish();
}

#[test]
fn runtime_binary_cannot_be_overwritten() {
    if skip_on_reference("Berth's runtime binary") {
        return;
    }
    let bench = TestBench::new();
    let program = Path::new(env!("CARGO_BIN_EXE_berth"));
    let before = fs::metadata(program).unwrap();
    bench.docker.ok(&[
        "run",
        "-d",
        "--name",
        "waits",
        "app",
        "sh",
        "-c",
        "while true; do for p in /proc/[0-9]*; do echo x 2>/dev/null > $p/exe; done; done 2>/dev/null",
    ]);
    for _ in 0..10 {
        bench.docker.ok(&["exec", "waits", "true"]);
    }
    bench.docker.ok(&["rm", "-f", "waits"]);
    // The init binary is visible in the container but read-only.
    assert_eq!(
        run_shell_script(
            &bench,
            &["--init"],
            "[ -x /sbin/.berth-init/run ] && ! (echo x > /sbin/.berth-init/run) 2>/dev/null && echo refused"
        ),
        "refused"
    );
    let after = fs::metadata(program).unwrap();
    assert_eq!(
        (before.len(), before.ino(), before.mtime()),
        (after.len(), after.ino(), after.mtime())
    );
    bench.finish();
}

#[test]
fn sensitive_kernel_interfaces_are_masked_or_read_only() {
    let bench = TestBench::new();
    for (script, expected) in [
        // Host-wide settings are read-only and host-only information is masked.
        (
            "(echo x > /proc/sys/kernel/core_pattern) 2>/dev/null || echo refused",
            "refused",
        ),
        ("(echo b > /proc/sysrq-trigger) 2>/dev/null || echo refused", "refused"),
        (
            "cat /proc/keys /proc/timer_list /proc/kcore 2>/dev/null | head -c 1; echo",
            "",
        ),
        (
            "ls /sys/firmware /sys/devices/virtual/powercap 2>/dev/null | grep -v : | grep . ; true",
            "",
        ),
        // Creating or mounting cgroups must fail, which also blocks the `release_agent` container escape.
        ("(mkdir /sys/fs/cgroup/new) 2>/dev/null || echo refused", "refused"),
        (
            "(mount -t cgroup -o memory none /tmp) 2>/dev/null || echo refused",
            "refused",
        ),
        // No file descriptor leaks from the host.
        (
            "ls -l /proc/self/fd 2>/dev/null | grep -- '->' | grep -v -e pipe: -e /dev/null -e '> /proc/'; true",
            "",
        ),
    ] {
        if script.contains("cgroup/new")
            && bench
                .engine
                .skip_if_reference_differs("the parent directory of dockerd's cgroups is writable")
        {
            continue;
        }
        assert_eq!(run_shell_script(&bench, &[], script), expected, "{script}");
    }
    // The runtime leaks no environment variables into the container.
    let environment = run_shell_script(&bench, &[], "env");
    assert!(
        !environment.contains("BERTH") && !environment.contains("LISTEN_"),
        "{environment}"
    );
    // The host's abstract Unix sockets are scoped to its network namespace, so the container sees none.
    assert_eq!(run_shell_script(&bench, &[], "grep -c @ /proc/net/unix; true"), "0");
    bench.finish();
}

#[test]
fn container_files_are_inaccessible_to_host_users() {
    let bench = TestBench::new();
    bench.docker.ok(&[
        "run",
        "-d",
        "--name",
        "suid",
        "-v",
        "data:/data",
        "app",
        "sleep",
        "1000",
    ]);
    bench.docker.ok(&[
        "exec",
        "suid",
        "sh",
        "-c",
        "/bin/busybox cp /bin/busybox /data/tool; chmod 4755 /data/tool",
    ]);
    let path = bench
        .docker
        .ok(&["volume", "inspect", "--format", "{{.Mountpoint}}", "data"]);
    let tool = Path::new(&path).join("tool");
    assert_eq!(fs::metadata(&tool).unwrap().mode() & 0o7777, 0o4755);
    // Host users must not reach the setuid file, so at least one directory above it must be closed to
    // everyone but root.
    let restricted = tool
        .ancestors()
        .skip(1)
        .any(|ancestor| fs::metadata(ancestor).unwrap().mode() & 0o001 == 0);
    assert!(restricted, "{path} is world-accessible");
    bench.docker.ok(&["rm", "-f", "suid"]);
    bench.docker.ok(&["volume", "rm", "data"]);
    bench.finish();
}
