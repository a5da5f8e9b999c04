//! Host resources shared with a container on request: bind mounts over `/dev`, `/sys` and `/proc`, mount
//! propagation and `/etc/hosts`.

use std::fs;
use std::os::unix::fs::MetadataExt;

use nix::sched::{CloneFlags, unshare};

use crate::TestBench;
use crate::volumes::{assert_fails, run_mount};

#[test]
fn host_dev_sys_and_proc_can_be_bind_mounted() {
    let bench = TestBench::new();
    for path in ["/dev", "/sys", "/proc"] {
        let on_host = fs::metadata(path).unwrap();
        let bind = format!("{path}:{path}");
        let run = ["run", "--rm", "-v", &bind, "app", "busybox"];
        let output = bench.docker.ok(&[&run[..], &["stat", "-c", "%d %i", path]].concat());
        assert_eq!(output, format!("{} {}", on_host.dev(), on_host.ino()), "{path}");
        let own = bench
            .docker
            .ok(&["run", "--rm", "app", "busybox", "stat", "-c", "%d %i", path]);
        assert_ne!(output, own, "{path}");
    }
    // With the host's `/dev` mounted, the TTY and the standard devices still work.
    let script = "test -t 0 && echo x > /dev/null && busybox head -c 4 /dev/urandom | busybox wc -c";
    let run = ["run", "-d", "-t", "--name", "tool", "-v", "/dev:/dev"];
    bench.docker.ok(&[&run[..], &["app", "sh", "-c", script]].concat());
    bench.docker.ok(&["wait", "tool"]);
    assert_eq!(bench.docker.ok(&["logs", "tool"]).trim(), "4");
    bench.docker.ok(&["rm", "tool"]);
    let bind = ["--mount", "type=bind,src=/sys,dst=/sys,readonly"];
    let script = "ls /sys/class > /dev/null && echo x 2> /dev/null > /sys/kernel/notes || echo refused";
    let run = [&["run", "--rm"], &bind[..], &["app", "sh", "-c", script]].concat();
    assert_eq!(bench.docker.ok(&run), "refused");
    assert_fails(&bench, &["run", "--rm", "-v", "/tmp:/proc", "app", "true"], "/proc");
    bench.finish();
}

/// Moves the calling thread and its future children into a new mount namespace. Mounts propagate among them
/// but not to the host.
fn unshare_mount_namespace() {
    unshare(CloneFlags::CLONE_NEWNS).unwrap();
    run_mount(&["--make-rslave", "/"]);
    run_mount(&["--make-rshared", "/"]);
}

#[test]
fn later_host_mounts_propagate_into_bind_mount_of_root() {
    unshare_mount_namespace();
    let bench = TestBench::new();
    let run = ["run", "-d", "--name", "files", "-v", "/:/host"];
    bench.docker.ok(&[&run[..], &["app", "sleep", "1000"]].concat());
    let format = "{{range .Mounts}}{{.Propagation}}{{end}}";
    assert_eq!(bench.docker.ok(&["inspect", "--format", format, "files"]), "rslave");
    let disk = bench.scratch.join("disk");
    let disk_path = disk.to_string_lossy().into_owned();
    fs::create_dir(&disk).unwrap();
    run_mount(&["-t", "tmpfs", "disk", &disk_path]);
    fs::write(disk.join("film"), "").unwrap();
    let output = bench.docker.ok(&["exec", "files", "ls", &format!("/host{disk_path}")]);
    nix::mount::umount(&disk).unwrap();
    assert_eq!(output, "film");
    assert_eq!(
        bench.docker.ok(&["exec", "files", "ls", &format!("/host{disk_path}")]),
        ""
    );
    bench.docker.ok(&["rm", "-f", "files"]);
    // Bind mounts of other directories default to `rprivate`.
    let other = bench.scratch.join("other");
    let run = [
        "create",
        "--name",
        "other",
        "-v",
        &format!("{}:/a", other.display()),
        "app",
        "true",
    ];
    bench.docker.ok(&run);
    assert_eq!(bench.docker.ok(&["inspect", "--format", format, "other"]), "rprivate");
    bench.docker.ok(&["rm", "other"]);
    bench.finish();
}

#[test]
fn host_network_uses_the_hosts_etc_hosts() {
    let bench = TestBench::new();
    let names = |args: &[&str]| {
        let run = [
            &["run", "--rm", "--network", "host"],
            args,
            &["app", "cat", "/etc/hosts"],
        ];
        bench.docker.ok(&run.concat())
    };
    let on_host = fs::read_to_string("/etc/hosts").unwrap();
    assert_eq!(names(&[]).trim(), on_host.trim());
    // As in dockerd, `--add-host` entries also apply to a container on the host network.
    assert!(names(&["--add-host", "nas:10.1.1.9"]).contains("10.1.1.9\tnas"));
    bench.finish();
}

#[test]
fn fqdn_adds_short_hostname_to_etc_hosts() {
    let bench = TestBench::new();
    let line = |args: &[&str]| {
        let hosts = bench
            .docker
            .ok(&[&["run", "--rm"], args, &["app", "cat", "/etc/hosts"]].concat());
        let last = hosts.lines().last().unwrap_or_default().to_owned();
        last.split_once('\t').unwrap().1.to_owned()
    };
    assert_eq!(line(&["--hostname", "a.example.com"]), "a.example.com a");
    assert_eq!(
        line(&["--hostname", "a", "--domainname", "example.com"]),
        "a.example.com a"
    );
    assert_eq!(line(&["--hostname", "a"]), "a");
    bench.finish();
}
