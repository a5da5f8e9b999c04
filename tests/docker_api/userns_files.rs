//! User namespaces: file ownership on disk and in archives, plus volumes, devices and networks.

use std::fs;
use std::path::{Path, PathBuf};
use std::process::Command;

use berth_harness::free_port;

use crate::ports::wait_for_http;
use crate::userns::{
    FIRST_REMAPPED_ID, SKIP_REASON, file_uid_and_gid, run_docker, start_with_userns, upper_dir, wait_for_file,
};
use crate::{TestBench, skip_on_reference};

/// Runs a `docker` command that writes a tar archive to stdout, and returns `owner/group name` for each entry.
fn tar_listing(bench: &TestBench, tokens: &str) -> Vec<String> {
    let tokens: Vec<&str> = tokens.split_whitespace().collect();
    let output = bench.docker.command(&tokens).output().unwrap();
    assert!(output.status.success(), "{}", String::from_utf8_lossy(&output.stderr));
    let path = bench.scratch.join("listed.tar");
    fs::write(&path, output.stdout).unwrap();
    let mut tar = Command::new("tar");
    let listed = tar.args(["--numeric-owner", "-tvf"]).arg(&path).output().unwrap();
    let text = String::from_utf8(listed.stdout).unwrap();
    let line = |line: &str| {
        let tokens: Vec<&str> = line.split_whitespace().collect();
        format!("{} {}", tokens[1], tokens[5])
    };
    text.lines().map(line).collect()
}

/// Asserts that `cp` in both directions, `export`, `diff` and `commit` use the IDs seen inside the container.
fn assert_container_side_owners(bench: &TestBench, name: &str, host_dir: &Path) {
    let owners = tar_listing(bench, &format!("cp {name}:/own -"));
    assert_eq!(owners, ["0/0 own/", "1000/2000 own/app", "0/0 own/root"], "{name}");
    run_docker(bench, &format!("cp -a {}/tree {name}:/in", host_dir.display()), "");
    run_docker(bench, &format!("cp {}/tree/. {name}:/data", host_dir.display()), "");
    let copied = upper_dir(bench, name).join("in/file");
    assert_eq!(
        file_uid_and_gid(&copied),
        (FIRST_REMAPPED_ID + 1000, FIRST_REMAPPED_ID + 2000),
        "{name}"
    );
    assert_eq!(fs::read_to_string(copied).unwrap(), "content");
    let exported = tar_listing(bench, &format!("export {name}"));
    assert!(exported.contains(&"1000/2000 own/app".to_owned()), "{exported:?}");
    let foreign = exported
        .iter()
        .find(|line| !line.starts_with("0/0 ") && !line.starts_with("1000/2000 "));
    assert_eq!(foreign, None);
    let changes = run_docker(bench, &format!("diff {name}"), "");
    for line in ["A /own", "A /own/app", "A /in/file", "D /www/index.html"] {
        assert!(changes.lines().any(|found| found == line), "{line} in {changes}");
    }
    run_docker(bench, &format!("commit {name} made-{name}"), "");
    let script = "ls -ln /own/app /own/root /in/file | busybox awk '{print $3\":\"$4}'; ls /www";
    for userns_flag in ["", "--userns host"] {
        let output = run_docker(bench, &format!("run --rm {userns_flag} made-{name}"), script);
        assert_eq!(output, "1000:2000\n1000:2000\n0:0", "{userns_flag:?}");
    }
}

#[test]
fn files_have_the_owners_that_the_container_sees() {
    if skip_on_reference(SKIP_REASON) {
        return;
    }
    let bench = start_with_userns();
    let host_dir = bench.scratch.join("here");
    fs::create_dir_all(host_dir.join("tree")).unwrap();
    fs::write(host_dir.join("tree/file"), "content").unwrap();
    std::os::unix::fs::chown(host_dir.join("tree/file"), Some(1000), Some(2000)).unwrap();
    let setup = "mkdir /own; echo x > /own/root; echo x > /own/app; busybox chown 1000:2000 /own/app; \
        busybox rm /www/index.html; touch /ready; sleep 1000";
    for name in ["runs", "still"] {
        run_docker(&bench, &format!("run -d --name {name} -v {name}:/data app"), setup);
        wait_for_file(&bench, name, "ready");
    }
    run_docker(&bench, "kill still", "");
    run_docker(&bench, "wait still", "");
    for name in ["runs", "still"] {
        assert_container_side_owners(&bench, name, &host_dir);
    }
    run_docker(&bench, "start still", "");
    let script = "cat /in/file /data/file; ls -ln /in/file | busybox awk '{print $3\":\"$4}'";
    assert_eq!(run_docker(&bench, "exec still", script), "contentcontent1000:2000");
    // With `--userns host`, IDs are not shifted on disk.
    run_docker(&bench, "run -d --name host --userns host app", setup);
    assert_eq!(
        file_uid_and_gid(&wait_for_file(&bench, "host", "own/app")),
        (1000, 2000)
    );
    wait_for_file(&bench, "host", "ready");
    assert_eq!(
        tar_listing(&bench, "cp host:/own -"),
        ["0/0 own/", "1000/2000 own/app", "0/0 own/root"]
    );
    run_docker(&bench, "rm -f runs still host", "");
    bench.finish();
}

/// A file capability applies only inside the user namespace, and survives `cp` and `commit`.
#[test]
fn file_capabilities_survive_copy_and_commit() {
    if skip_on_reference(SKIP_REASON) {
        return;
    }
    let bench = start_with_userns();
    let tree = bench.scratch.join("tree");
    fs::create_dir(&tree).unwrap();
    fs::copy("/bin/busybox", tree.join("busybox")).unwrap();
    // `setcap` comes from Debian's libcap2-bin package.
    let mut setcap = Command::new("/sbin/setcap");
    let set = setcap.arg("cap_net_raw=ep").arg(tree.join("busybox")).status();
    assert!(set.unwrap().success());
    let archive = bench.scratch.join("tree.tar");
    let mut tar = Command::new("tar");
    tar.args(["--xattrs", "--xattrs-include=security.capability", "-C"]);
    assert!(
        tar.arg(&tree)
            .arg("-cf")
            .arg(&archive)
            .arg("busybox")
            .status()
            .unwrap()
            .success()
    );
    run_docker(&bench, "run -d --name box app sleep 1000", "");
    let mut command = bench.docker.command(&["cp", "-", "box:/root"]);
    let input = fs::File::open(&archive).unwrap();
    assert!(command.stdin(input).status().unwrap().success());
    let script = "/root/busybox grep CapEff /proc/self/status";
    let expected = "CapEff:\t0000000000002000";
    assert_eq!(run_docker(&bench, "exec -u app box", script), expected);
    run_docker(&bench, "commit box made", "");
    for userns_flag in ["", "--userns host"] {
        let output = run_docker(&bench, &format!("run --rm -u app {userns_flag} made"), script);
        assert_eq!(output, expected, "{userns_flag:?}");
    }
    run_docker(&bench, "rm -f box", "");
    bench.finish();
}

#[test]
fn volumes_and_devices_work_with_userns() {
    if skip_on_reference(SKIP_REASON) {
        return;
    }
    let bench = start_with_userns();
    let data = |name: &str| {
        let format = "volume inspect -f {{.Mountpoint}}";
        PathBuf::from(run_docker(&bench, &format!("{format} {name}"), ""))
    };
    run_docker(&bench, "volume create empty", "");
    assert_eq!(file_uid_and_gid(&data("empty")), (FIRST_REMAPPED_ID, FIRST_REMAPPED_ID));
    let script = "echo x > /v/x && cat /www/index.html";
    let output = run_docker(&bench, "run --rm -v empty:/v -v filled:/www app", script);
    assert_eq!(output, "hello from the container");
    for path in [
        data("empty").join("x"),
        data("filled"),
        data("filled").join("index.html"),
    ] {
        assert_eq!(
            file_uid_and_gid(&path),
            (FIRST_REMAPPED_ID, FIRST_REMAPPED_ID),
            "{}",
            path.display()
        );
    }
    let script = "ls -ln /w/index.html | busybox awk '{print $3}'; touch /w/x 2>/dev/null || echo no";
    assert_eq!(run_docker(&bench, "run --rm -v filled:/w:ro app", script), "0\nno");
    let script = "head -c 3 /dev/deep/nought | busybox wc -c; echo x > /dev/null; ls -l /dev/void | busybox cut -c1; \
        (mknod /tmp/x c 1 3 || echo refused) 2>/dev/null";
    let devices = "--device /dev/zero:/dev/deep/nought --device /dev/null:/dev/void:r";
    let output = run_docker(&bench, &format!("run --rm {devices} app"), script);
    assert_eq!(output, "3\nc\nrefused");
    let flags = "--init --read-only --tmpfs /t:uid=1000,mode=700 --sysctl kernel.shmmax=10000 \
        --sysctl net.ipv4.ip_forward=1 --shm-size 1m -h name -w /tmp";
    let script = "hostname; cat /proc/sys/kernel/shmmax /proc/sys/net/ipv4/ip_forward; \
        ls -ldn /t | busybox awk '{print $3}'; (touch /x || echo no) 2>/dev/null; \
        (cat /proc/kcore || echo hidden) 2>/dev/null; cat /proc/keys | busybox wc -c";
    let output = run_docker(&bench, &format!("run --rm {flags} app"), script);
    assert_eq!(output, "name\n10000\n1\n1000\nno\nhidden\n0");
    // A missing bind mount source is created and owned by the remapped root.
    let created = bench.scratch.join("made/for/it");
    let bind = format!("run --rm -v {}:/v app touch /v/x", created.display());
    run_docker(&bench, &bind, "");
    for path in [&created, &bench.scratch.join("made"), &created.join("x")] {
        assert_eq!(
            file_uid_and_gid(path),
            (FIRST_REMAPPED_ID, FIRST_REMAPPED_ID),
            "{}",
            path.display()
        );
    }
    // A user-supplied file can be bind-mounted over a procfs entry.
    let fake_uptime = bench.scratch.join("uptime");
    fs::write(&fake_uptime, "made up\n").unwrap();
    let bind = format!(
        "run --rm -v {}:/proc/uptime app cat /proc/uptime",
        fake_uptime.display()
    );
    assert_eq!(run_docker(&bench, &bind, ""), "made up");
    bench.finish();
}

#[test]
fn networking_works_with_userns() {
    if skip_on_reference(SKIP_REASON) {
        return;
    }
    let bench = start_with_userns();
    let hello = "hello from the container";
    let address = format!("127.0.0.1:{}", free_port());
    let server = "app httpd -f -p 80 -h /www";
    let flags = format!("run -d --name web --ipc shareable -p {address}:80 {server}");
    run_docker(&bench, &flags, "");
    wait_for_http(&address);
    // Reach the container by name over a user-defined network that it joined while running.
    run_docker(&bench, "network create net", "");
    run_docker(&bench, "network connect net web", "");
    let script = "wget -q -O - http://web/index.html";
    assert_eq!(run_docker(&bench, "run --rm --network net app", script), hello);
    let shared = "--network container:web --ipc container:web --pid container:web";
    let script = "wget -q -O - http://127.0.0.1/index.html; ps | grep -c '[h]ttpd -f'";
    let output = run_docker(&bench, &format!("run --rm {shared} app"), script);
    assert_eq!(output, format!("{hello}\n1"));
    let gateway = run_docker(&bench, "inspect -f {{.NetworkSettings.Gateway}} web", "");
    let script =
        format!("ping -c 1 -W 5 {gateway} > /dev/null && echo pinged; ip addr add 10.9.9.9/32 dev lo || echo no");
    let output = run_docker(&bench, "run --rm --cap-add NET_ADMIN app", &script);
    assert_eq!(output, "pinged");
    run_docker(&bench, "rm -f web", "");
    run_docker(&bench, "network rm net", "");
    bench.finish();
}
