//! What moves: every kind of file and attribute, and every kind of volume with the containers that use it.

use std::os::unix::fs::MetadataExt as _;
use std::path::Path;

use rustix::fs::{XattrFlags, getxattr, setxattr};

use super::*;
use crate::{container_host_index, start_cluster};

/// `$0` is a directory outside the volume.
const CREATE_SCRIPT: &str = r#"
    mkdir -p deep/er empty sticky becomes-link
    seq 100000 | tee rewritten shrunk punched renamed removed becomes-link/file > deep/er/file
    echo program > setuid; chown 1000:2000 setuid; chmod 6755 setuid
    echo odd > "$(printf 'new\nline \377')"; : > nothing; chmod 0 nothing
    ln deep/er/file hard-link
    ln -s missing dangling; ln -s "$0/file" outside; chown -h 1000:1000 outside
    truncate -s 8M sparse; echo middle >> sparse; truncate -s 16M sparse
    mkfifo fifo; mknod device c 1 3
    chmod 1777 sticky; chown 1000:2000 . deep; chmod 2750 .
    touch -h -d '2001-02-03 04:05:06.123456789' rewritten deep/er outside"#;

/// Runs after the live passes. `rewritten` keeps its size and modification time.
const CHANGE_SCRIPT: &str = r#"
    printf changed | dd of=rewritten bs=1 seek=300000 conv=notrunc
    touch -d '2001-02-03 04:05:06.123456789' rewritten
    truncate -s 10000 shrunk; fallocate -p -o 64K -l 128K punched
    mv renamed deep/renamed; rm removed; echo new > added; echo more >> hard-link
    rm -r becomes-link; ln -s "$0" becomes-link"#;

const DESCRIBE_SCRIPT: &str = r"
    find . -printf '%p %y %m %U:%G %n %T@ %l\n' | sort
    find . -type c -exec stat -c '%n %t:%T' {} +
    find . -type f -exec md5sum {} + | sort";

/// Files with an extended attribute. A change of the owner would clear the capability, which is `CAP_NET_RAW`.
const ATTRIBUTES: [(&str, &str, &[u8]); 3] = [
    (".", "trusted.colour", b"red"),
    ("hard-link", "trusted.bytes", b"\0\xff"),
    (
        "setuid",
        "security.capability",
        &[1, 0, 0, 2, 0, 32, 0, 0, 0, 0, 0, 0, 0, 0, 0, 0, 0, 0, 0, 0],
    ),
];

fn run_script(hosts: &Hosts, directory: &Path, script: &str) -> String {
    let mut shell = Command::new("sh");
    shell.args(["-ec", script]).arg(hosts.path(0, "outside"));
    run(shell.current_dir(directory).env("LC_ALL", "C"), TIMEOUT)
        .ok()
        .to_owned()
}

/// Starts the containers `first` and `second`, and leaves `stopped`. All use `data`; `first` also has an anonymous
/// volume. Nothing uses `spare`.
fn create_volumes(hosts: &Hosts) {
    docker_on(hosts, 1, "volume create --label colour=red spare").ok();
    fs::write(volume_path(hosts, 1, "spare").join("log"), "unused").unwrap();
    let lines = [
        "first -v data:/data -v /cache",
        "second -v data:/data:ro",
        "stopped -v data:/data",
    ]
    .map(|flags| format!("run -d --stop-signal KILL --name {flags} app sleep 10000"));
    start_on_host1(hosts, &lines.each_ref().map(String::as_str));
    docker(hosts, "stop stopped").ok();
    docker(hosts, "exec first touch /cache/entry").ok();
    let data = volume_path(hosts, 1, "data");
    run_script(hosts, &data, CREATE_SCRIPT);
    for (file, name, value) in ATTRIBUTES {
        setxattr(data.join(file), name, value, XattrFlags::empty()).unwrap();
    }
}

/// Checks that everything from [`create_volumes`] is on this host, and `data` has this description.
fn assert_arrived(hosts: &Hosts, index: u8, description: &str) {
    let data = volume_path(hosts, index, "data");
    assert_eq!(run_script(hosts, &data, DESCRIBE_SCRIPT), description);
    for (file, name, value) in ATTRIBUTES {
        let mut buffer = [0_u8; 64];
        let length = getxattr(data.join(file), name, &mut buffer[..]).unwrap();
        assert_eq!(&buffer[..length], value, "{name}");
    }
    let allocated = fs::metadata(data.join("sparse")).unwrap().blocks() * 512;
    assert!(allocated < 4 << 20, "the holes take {allocated} bytes");

    assert_eq!(containers_running_on(hosts, index), ["first", "second"]);
    assert_eq!(container_host_index(&cluster_docker_cli(hosts, 0), "stopped"), index);
    assert_eq!(docker(hosts, "exec first ls /cache").ok(), "entry");
    assert_eq!(docker(hosts, "exec second cat /data/added").ok(), "new");
    docker(hosts, "exec second touch /data/added").assert_fails("Read-only");
    assert_eq!(read_log(hosts, index, "spare"), "unused");
    assert_eq!(
        docker_on(hosts, index, "volume inspect -f {{.Labels.colour}} spare").ok(),
        "red"
    );
}

#[test]
fn shared_anonymous_and_unused_volumes_move_and_return_with_every_attribute() {
    let hosts = start_cluster(3);
    let describe = |directory: &Path| run_script(&hosts, directory, DESCRIBE_SCRIPT);
    let outside = hosts.path(0, "outside");
    fs::create_dir(&outside).unwrap();
    fs::write(outside.join("file"), "not in the volume").unwrap();
    let untouched = describe(&outside);
    create_volumes(&hosts);

    let (mut client, pause) = drain_until(&hosts, 1, "copied");
    expect_that(|| client.output(), |output| output.contains(": copying to host2, "));
    assert_eq!(
        containers_running_on(&hosts, 1),
        ["first", "second"],
        "the first copy needs no stop"
    );
    let data = volume_path(&hosts, 1, "data");
    run_script(&hosts, &data, CHANGE_SCRIPT);
    let description = describe(&data);
    drop(pause);
    assert_exits_with(&mut client, 0);
    assert_arrived(&hosts, 2, &description);
    let old_copy = expect_old_copy(&hosts, "data", 1, 2);
    let moved = format!("volume data moved to host2; its old copy stays on host1 as {old_copy}");
    for line in [moved.as_str(), "volume spare moved to host2", "first moved to host2"] {
        assert!(
            client.output().contains(line),
            "{line:?} is missing in:\n{}",
            client.output()
        );
    }

    docker(&hosts, "exec first touch /data/later").ok();
    let later = describe(&volume_path(&hosts, 2, "data"));
    undo_drain(&hosts, 1);
    drain(&hosts, 2).ok();
    assert_arrived(&hosts, 1, &later);
    assert_eq!(describe(&volume_path(&hosts, 1, &old_copy)), description);
    assert_eq!(describe(&outside), untouched, "a symbolic link was followed");
}
