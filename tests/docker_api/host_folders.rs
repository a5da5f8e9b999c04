//! What a container has of its host when it is told so: folders in place of its own, mounts that come later, names.

use std::fs;
use std::os::unix::fs::MetadataExt;

use nix::sched::{CloneFlags, unshare};

use crate::Bench;
use crate::volumes::{mount, refused};

#[test]
fn devices_settings_and_processes_of_the_host_take_the_place_of_the_containers() {
    let bench = Bench::new();
    for place in ["/dev", "/sys", "/proc"] {
        let here = fs::metadata(place).unwrap();
        let bind = format!("{place}:{place}");
        let run = ["run", "--rm", "-v", &bind, "app", "busybox"];
        let seen = bench
            .docker
            .ok(&[&run[..], &["stat", "-c", "%d %i", place]].concat());
        assert_eq!(seen, format!("{} {}", here.dev(), here.ino()), "{place}");
        let own = bench
            .docker
            .ok(&["run", "--rm", "app", "busybox", "stat", "-c", "%d %i", place]);
        assert_ne!(seen, own, "{place}");
    }
    // With a terminal, and what every program needs.
    let script = "test -t 0 && echo x > /dev/null && busybox head -c 4 /dev/urandom | busybox wc -c";
    let run = ["run", "-d", "-t", "--name", "tool", "-v", "/dev:/dev"];
    bench
        .docker
        .ok(&[&run[..], &["app", "sh", "-c", script]].concat());
    bench.docker.ok(&["wait", "tool"]);
    assert_eq!(bench.docker.ok(&["logs", "tool"]).trim(), "4");
    bench.docker.ok(&["rm", "tool"]);
    let bind = ["--mount", "type=bind,src=/sys,dst=/sys,readonly"];
    let script = "ls /sys/class > /dev/null && echo x 2> /dev/null > /sys/kernel/notes || echo refused";
    let run = [&["run", "--rm"], &bind[..], &["app", "sh", "-c", script]].concat();
    assert_eq!(bench.docker.ok(&run), "refused");
    refused(
        &bench,
        &["run", "--rm", "-v", "/tmp:/proc", "app", "true"],
        "/proc",
    );
    bench.finish();
}

/// Moves the calling thread, and what it will start, into mounts of its own, which travel among each other and not to the host.
fn own_mounts() {
    unshare(CloneFlags::CLONE_NEWNS).unwrap();
    mount(&["--make-rslave", "/"]);
    mount(&["--make-rshared", "/"]);
}

#[test]
fn disks_that_are_mounted_later_appear_in_the_hosts_folder() {
    own_mounts();
    let bench = Bench::new();
    let run = ["run", "-d", "--name", "files", "-v", "/:/host"];
    bench.docker.ok(&[&run[..], &["app", "sleep", "1000"]].concat());
    let format = "{{range .Mounts}}{{.Propagation}}{{end}}";
    assert_eq!(
        bench.docker.ok(&["inspect", "--format", format, "files"]),
        "rslave"
    );
    let disk = bench.scratch.join("disk");
    let shown = disk.to_string_lossy().into_owned();
    fs::create_dir(&disk).unwrap();
    mount(&["-t", "tmpfs", "disk", &shown]);
    fs::write(disk.join("film"), "").unwrap();
    let seen = bench
        .docker
        .ok(&["exec", "files", "ls", &format!("/host{shown}")]);
    nix::mount::umount(&disk).unwrap();
    assert_eq!(seen, "film");
    assert_eq!(
        bench
            .docker
            .ok(&["exec", "files", "ls", &format!("/host{shown}")]),
        ""
    );
    bench.docker.ok(&["rm", "-f", "files"]);
    // Any other folder stays as it was at the start.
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
    assert_eq!(
        bench.docker.ok(&["inspect", "--format", format, "other"]),
        "rprivate"
    );
    bench.docker.ok(&["rm", "other"]);
    bench.finish();
}

#[test]
fn the_hosts_network_comes_with_its_names() {
    let bench = Bench::new();
    let names = |words: &[&str]| {
        let run = [
            &["run", "--rm", "--network", "host"],
            words,
            &["app", "cat", "/etc/hosts"],
        ];
        bench.docker.ok(&run.concat())
    };
    let here = fs::read_to_string("/etc/hosts").unwrap();
    assert_eq!(names(&[]).trim(), here.trim());
    // Names of its own go before that, as with dockerd.
    assert!(names(&["--add-host", "nas:10.1.1.9"]).contains("10.1.1.9\tnas"));
    bench.finish();
}

#[test]
fn a_whole_host_name_also_gives_the_short_one() {
    let bench = Bench::new();
    let line = |words: &[&str]| {
        let hosts = bench
            .docker
            .ok(&[&["run", "--rm"], words, &["app", "cat", "/etc/hosts"]].concat());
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
