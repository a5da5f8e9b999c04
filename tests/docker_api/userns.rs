//! User namespaces: which host user container root maps to, and what it cannot do on the host.

use std::collections::BTreeMap;
use std::fs;
use std::os::unix::fs::{MetadataExt, PermissionsExt};
use std::path::{Path, PathBuf};
use std::process::Stdio;
use std::time::Duration;

use berth_harness::{Scratch, free_port, until};
use nix::sys::signal::{Signal, kill};
use nix::unistd::Pid;

use crate::ports::wait_for_http;
use crate::{TestBench, skip_on_reference};

pub(crate) const FIRST_REMAPPED_ID: u32 = 1_000_000;
const ID_RANGE: &str = "1000000+65536";

/// The data subdirectory, named `UID.GID` after the remapped root user, that holds images, containers and volumes.
const REMAPPED_DATA_DIR: &str = "1000000.1000000";

pub(crate) const TIMEOUT: Duration = Duration::from_secs(30);

/// These tests cannot run on the reference dockerd, which is started without user namespace remapping.
pub(crate) const SKIP_REASON: &str = "user namespaces are a daemon setting";

pub(crate) fn start_with_userns() -> TestBench {
    TestBench::start(&["--userns-range", ID_RANGE], |clients| {
        clients.into_iter().next().unwrap()
    })
}

/// Runs `docker` with space-separated arguments and returns its output. Appends `sh -c script` unless
/// `script` is empty.
pub(crate) fn run_docker(bench: &TestBench, args: &str, script: &str) -> String {
    let mut args: Vec<&str> = args.split_whitespace().collect();
    if !script.is_empty() {
        args.extend(["sh", "-c", script]);
    }
    bench.docker.ok(&args)
}

fn assert_run_fails(bench: &TestBench, flags: &str, expected: &str) {
    let line = format!("run --rm {flags} app true");
    let finished = bench.docker.run(&line.split_whitespace().collect::<Vec<_>>());
    assert_ne!(finished.code, 0, "{flags:?}");
    assert!(
        finished.stderr.contains(expected),
        "{expected} is missing in {}",
        finished.stderr
    );
}

pub(crate) fn file_uid_and_gid(path: &Path) -> (u32, u32) {
    let metadata = fs::symlink_metadata(path).unwrap_or_else(|error| panic!("{}: {error}", path.display()));
    (metadata.uid(), metadata.gid())
}

fn container_pid(bench: &TestBench, name: &str) -> String {
    run_docker(bench, &format!("inspect -f {{{{.State.Pid}}}} {name}"), "")
}

/// Host path of the container's overlay upper directory.
pub(crate) fn upper_dir(bench: &TestBench, name: &str) -> PathBuf {
    let format = "{{.GraphDriver.Data.UpperDir}}";
    PathBuf::from(bench.docker.ok(&["inspect", "-f", format, name]))
}

/// Waits until a container has written a file.
pub(crate) fn wait_for_file(bench: &TestBench, name: &str, file: &str) -> PathBuf {
    let path = upper_dir(bench, name).join(file);
    until(file, TIMEOUT, || path.exists().then_some(()));
    path
}

fn assert_ids_mapped(pid: &str) {
    for map in ["uid_map", "gid_map"] {
        let text = fs::read_to_string(format!("/proc/{pid}/{map}")).unwrap();
        let fields: Vec<&str> = text.split_whitespace().collect();
        assert_eq!(fields, ["0", "1000000", "65536"], "{map}");
    }
}

fn process_namespace_id(pid: &str, kind: &str) -> PathBuf {
    fs::read_link(format!("/proc/{pid}/ns/{kind}")).unwrap()
}

fn status_field(pid: &str, field: &str) -> String {
    let text = fs::read_to_string(format!("/proc/{pid}/status")).unwrap();
    let line = text.lines().find_map(|line| line.strip_prefix(field));
    line.unwrap_or_else(|| panic!("{field} in {text}")).trim().to_owned()
}

/// Recursively collects the UID, GID and mode of everything under a directory.
fn collect_owners(dir: &Path, owners: &mut BTreeMap<PathBuf, (u32, u32, u32)>) {
    for entry in fs::read_dir(dir).unwrap() {
        let path = entry.unwrap().path();
        let metadata = fs::symlink_metadata(&path).unwrap();
        owners.insert(path.clone(), (metadata.uid(), metadata.gid(), metadata.mode()));
        if metadata.is_dir() {
            collect_owners(&path, owners);
        }
    }
}

#[test]
fn container_root_maps_to_unprivileged_host_user() {
    if skip_on_reference(SKIP_REASON) {
        return;
    }
    let bench = start_with_userns();
    let data_dir = bench.data_dir();
    assert_eq!(data_dir, bench.scratch.join("engine").join(REMAPPED_DATA_DIR));
    let (mut before, mut after) = (BTreeMap::new(), BTreeMap::new());
    collect_owners(&data_dir.join("images"), &mut before);
    assert!(before.keys().any(|path| path.ends_with("bin/busybox")), "{before:?}");
    let id = run_docker(&bench, "run -d --name box app", "echo x > /written; sleep 1000");
    let process = container_pid(&bench, "box");
    assert_ids_mapped(&process);
    for field in ["Uid:", "Gid:"] {
        assert_eq!(status_field(&process, field), "1000000\t1000000\t1000000\t1000000");
    }
    assert_eq!(status_field(&process, "Groups:"), "1000000");
    assert_eq!(status_field(&process, "CapEff:"), "00000000a80425fb");
    let setgroups = fs::read_to_string(format!("/proc/{process}/setgroups")).unwrap();
    assert_eq!(setgroups.trim(), "allow");
    for kind in ["user", "mnt", "pid", "net", "ipc", "uts", "cgroup"] {
        assert_ne!(
            process_namespace_id(&process, kind),
            process_namespace_id("self", kind),
            "{kind}"
        );
    }
    assert_eq!(
        file_uid_and_gid(&wait_for_file(&bench, "box", "written")),
        (FIRST_REMAPPED_ID, FIRST_REMAPPED_ID)
    );
    assert_eq!(
        file_uid_and_gid(&upper_dir(&bench, "box")),
        (FIRST_REMAPPED_ID, FIRST_REMAPPED_ID)
    );
    // Inside the container, the files still appear to be owned by root.
    let script = "ls -ln /written /bin/busybox /etc/hosts | busybox awk '{print $3\":\"$4}'";
    assert_eq!(run_docker(&bench, "exec box", script), "0:0\n0:0\n0:0");
    let container_dir = data_dir.join("containers").join(&id);
    for name in ["hosts", "hostname", "resolv.conf"] {
        assert_eq!(
            file_uid_and_gid(&container_dir.join(name)),
            (FIRST_REMAPPED_ID, FIRST_REMAPPED_ID),
            "{name}"
        );
    }
    assert_eq!(file_uid_and_gid(&container_dir.join(format!("{id}-json.log"))), (0, 0));
    // A second container gets the same ID mapping in a separate user namespace.
    run_docker(&bench, "run -d --name next app sleep 1000", "");
    assert_ne!(
        process_namespace_id(&process, "user"),
        process_namespace_id(&container_pid(&bench, "next"), "user")
    );
    run_docker(&bench, "rm -f box next", "");
    collect_owners(&data_dir.join("images"), &mut after);
    assert_eq!(before, after, "layers stay as they are");
    let security_options = run_docker(&bench, "info -f {{.SecurityOptions}}", "");
    assert!(security_options.contains("name=userns"), "{security_options}");
    bench.finish();
}

/// Privileged operations, attempted with all capabilities and no seccomp filter, so that only the user
/// namespace stops them.
const PRIVILEGED_OPERATIONS_SCRIPT: &str = "cat /host/open; \
    try() { if \"$@\" > /tmp/out 2>&1; then echo DONE \"$@\"; fi; }; \
    try cat /host/secret; \
    try sh -c 'echo x > /host/new'; \
    try busybox chown 0:0 /host/open; \
    try chmod 777 /host/secret; \
    try busybox rm -f /host/open; \
    try mknod /tmp/disk b 254 0; \
    try mknod /tmp/null c 1 3; \
    try sh -c 'mount -o remount,rw /proc/sys; echo 1 > /proc/sys/kernel/panic'; \
    try sh -c 'echo 1 > /proc/sys/vm/drop_caches'; \
    try busybox dmesg -c; \
    try sh -c 'ulimit -n 1048577'; \
    try sh -c 'echo -1000 > /proc/self/oom_score_adj'; \
    try sh -c 'mount -o remount,rw /sys/fs/cgroup/pids; echo 9 > /sys/fs/cgroup/pids/pids.max'; \
    try busybox chroot /proc/1/root cat /host/secret; \
    touch /host/shared/file && echo made";

#[test]
fn container_capabilities_do_not_apply_to_the_host() {
    if skip_on_reference(SKIP_REASON) {
        return;
    }
    let bench = start_with_userns();
    let host = bench.scratch.join("of-the-host");
    fs::create_dir(&host).unwrap();
    let mode = |name: &str, mode| {
        fs::set_permissions(host.join(name), fs::Permissions::from_mode(mode)).unwrap();
    };
    fs::write(host.join("secret"), "of root").unwrap();
    mode("secret", 0o600);
    fs::write(host.join("open"), "of all").unwrap();
    fs::create_dir(host.join("shared")).unwrap();
    mode("shared", 0o777);
    let panic = fs::read_to_string("/proc/sys/kernel/panic").unwrap();
    let bind = format!("run --rm -v {}:/host", host.display());
    let all = format!("{bind} --cap-add ALL --security-opt seccomp=unconfined app");
    assert_eq!(run_docker(&bench, &all, PRIVILEGED_OPERATIONS_SCRIPT), "of allmade");
    assert_eq!(fs::read_to_string("/proc/sys/kernel/panic").unwrap(), panic);
    assert_eq!(fs::read_to_string(host.join("secret")).unwrap(), "of root");
    assert_eq!(file_uid_and_gid(&host.join("open")), (0, 0));
    assert_eq!(file_uid_and_gid(&host), (0, 0), "a bind mount keeps its host owner");
    assert_eq!(
        file_uid_and_gid(&host.join("shared/file")),
        (FIRST_REMAPPED_ID, FIRST_REMAPPED_ID)
    );
    // Control case: with `--userns host`, reading the secret and `mknod` succeed, which shows that the user
    // namespace blocked them above.
    let script = "cat /host/secret && mknod /tmp/null c 1 3 && echo ' made'";
    let output = run_docker(&bench, &format!("{bind} --userns host app"), script);
    assert_eq!(output, "of root made");
    bench.finish();
}

#[test]
fn exec_joins_the_user_namespace() {
    if skip_on_reference(SKIP_REASON) {
        return;
    }
    let bench = start_with_userns();
    let limits = "--ulimit nofile=1234:2345 --oom-score-adj 321";
    run_docker(&bench, &format!("run -d --name box {limits} app sleep 1000"), "");
    let script = "id -u; cat /proc/self/uid_map; ulimit -n; cat /proc/self/oom_score_adj; echo out > /dev/stdout; \
        users() { busybox readlink /proc/$1/ns/user; }; [ $(users self) = $(users 1) ] && echo same";
    let output = run_docker(&bench, "exec box", script);
    let fields: Vec<&str> = output.split_whitespace().collect();
    assert_eq!(fields, ["0", "0", "1000000", "65536", "1234", "321", "out", "same"]);
    let script = "id; echo out > /dev/stdout; touch /tmp/file";
    assert_eq!(
        run_docker(&bench, "exec -u app box", script),
        "uid=1000(app) gid=1000(app) groups=1000(app),2000(extra)\nout"
    );
    let file = upper_dir(&bench, "box").join("tmp/file");
    assert_eq!(
        file_uid_and_gid(&file),
        (FIRST_REMAPPED_ID + 1000, FIRST_REMAPPED_ID + 1000)
    );
    let script = "mknod /tmp/n c 1 3 2>/dev/null; ls /tmp";
    assert_eq!(run_docker(&bench, "exec --privileged box", script), "file");
    // Check TTY ownership for both `run` and `exec`.
    for user in ["0", "1000"] {
        let script = "busybox tty; ls -ln /dev/pts/0 | busybox awk '{print $3\":\"$4}'; echo x > /dev/tty";
        let expected = format!("/dev/pts/0\n{user}:5\nx");
        for args in ["run --rm -t -u USER app", "exec -t -u USER box"] {
            let output = run_docker(&bench, &args.replace("USER", user), script);
            assert_eq!(output.replace('\r', ""), expected, "{args}");
        }
    }
    let mut child = bench
        .docker
        .command(&["exec", "-i", "box", "sh", "-c", "cat; exit 7"])
        .stdin(Stdio::piped())
        .stdout(Stdio::piped())
        .spawn()
        .unwrap();
    std::io::Write::write_all(&mut child.stdin.take().unwrap(), b"in").unwrap();
    let done = child.wait_with_output().unwrap();
    assert_eq!((done.status.code(), done.stdout.as_slice()), (Some(7), &b"in"[..]));
    run_docker(&bench, "rm -f box", "");
    bench.finish();
}

#[test]
fn userns_host_disables_remapping() {
    if skip_on_reference(SKIP_REASON) {
        return;
    }
    let bench = start_with_userns();
    run_docker(
        &bench,
        "run -d --name host --userns host app",
        "echo x > /written; sleep 1000",
    );
    assert_eq!(
        process_namespace_id(&container_pid(&bench, "host"), "user"),
        process_namespace_id("self", "user")
    );
    assert_eq!(file_uid_and_gid(&wait_for_file(&bench, "host", "written")), (0, 0));
    let mode = run_docker(&bench, "inspect -f {{.HostConfig.UsernsMode}} host", "");
    assert_eq!(mode, "host");
    let script = "busybox awk '{print $2, $3}' /proc/self/uid_map";
    assert_eq!(run_docker(&bench, "exec host", script), "0 4294967295");
    for flags in ["--privileged", "--network host", "--pid host", "--ipc host"] {
        assert_run_fails(&bench, flags, "user namespaces");
        let with = format!("run --rm --userns host {flags} app id -u");
        assert_eq!(run_docker(&bench, &with, ""), "0", "{flags:?}");
    }
    assert_run_fails(&bench, "--network container:host", "in the host's user namespace");
    run_docker(&bench, "run -d --name own app sleep 1000", "");
    assert_run_fails(&bench, "--pid container:own", "without its network");
    run_docker(&bench, "rm -f host own", "");
    bench.finish();
}

/// Asserts that an engine restarted with a different user namespace ID range, or none, fails and reports the
/// running containers without touching them.
fn assert_other_id_ranges_rejected(bench: &TestBench) {
    let path = |name: &str| bench.scratch.join(name).to_string_lossy().into_owned();
    let (data, run, socket) = (path("engine"), path("run"), path("other.sock"));
    let (name, subnet) = (bench.scratch.name(), bench.scratch.subnet());
    let line = format!(
        "engine --data-dir {data} --run-dir {run} --socket {socket} --bridge {name} --table {name} \
         --cgroup-parent {name} --subnet {subnet}"
    );
    for userns_flags in [&[][..], &["--userns-range", "2000000+65536"]] {
        let args = line.split_whitespace().chain(userns_flags.iter().copied());
        let finished = crate::berth().run(&args.collect::<Vec<_>>());
        assert_ne!(finished.code, 0, "{userns_flags:?}");
        assert!(
            finished.stderr.contains("still runs") && finished.stderr.contains(REMAPPED_DATA_DIR),
            "{}",
            finished.stderr
        );
    }
}

#[test]
fn containers_survive_restart_and_id_range_change_is_rejected() {
    if skip_on_reference(SKIP_REASON) {
        return;
    }
    let mut bench = start_with_userns();
    let port = free_port();
    let address = format!("127.0.0.1:{port}");
    let server = format!("run -d --name web -p {address}:80 app httpd -f -p 80 -h /www");
    run_docker(&bench, &server, "");
    let script = "echo x >> /times; sleep 1000";
    run_docker(&bench, "run -d --name again --restart always app", script);
    let process = container_pid(&bench, "web");
    bench.engine.kill();
    assert_other_id_ranges_rejected(&bench);
    bench.engine.restart();
    assert_eq!(container_pid(&bench, "web"), process);
    wait_for_http(&address);
    let script = "id -u; busybox awk '{print $2}' /proc/self/uid_map";
    assert_eq!(run_docker(&bench, "exec web", script), "0\n1000000");
    run_docker(&bench, "restart -t 0 web again", "");
    wait_for_http(&address);
    assert_ids_mapped(&container_pid(&bench, "web"));
    until("the second line", TIMEOUT, || {
        (run_docker(&bench, "exec again cat /times", "") == "x\nx").then_some(())
    });
    assert_eq!(
        file_uid_and_gid(&upper_dir(&bench, "again").join("times")),
        (FIRST_REMAPPED_ID, FIRST_REMAPPED_ID)
    );
    // Kill the container's PID 1; the restart policy restarts it.
    let before = container_pid(&bench, "again");
    kill(Pid::from_raw(before.parse().unwrap()), Signal::SIGKILL).unwrap();
    until("another process", TIMEOUT, || {
        let now = container_pid(&bench, "again");
        (now != before && now != "0").then_some(())
    });
    run_docker(&bench, "rm -f web again", "");
    bench.finish();
}

#[test]
fn invalid_userns_flags_fail_before_any_change() {
    if skip_on_reference("the command `berth`") {
        return;
    }
    let scratch = Scratch::new();
    let data = scratch.join("data");
    let unknown_uid = (u32::MAX - 7).to_string();
    let remap = |user: &str| format!("--userns-remap {user}");
    let missing = |user: &str| vec![user.to_owned(), "/etc/subuid".to_owned()];
    let message = |message: &str| vec![message.to_owned()];
    for (flags, expected) in [
        (remap("there-is-no-such-user"), missing("there-is-no-such-user")),
        (remap(&unknown_uid), missing(&unknown_uid)),
        ("--userns-range 0+65536".to_owned(), message("the host's root id")),
        ("--userns-range 100000+10".to_owned(), message("65536")),
        ("--userns-range 100000:65536".to_owned(), message("FIRST+COUNT")),
        (
            "--userns-range 1+65536 --userns-remap x".to_owned(),
            message("cannot be used with"),
        ),
    ] {
        let line = format!("engine --data-dir {} {flags}", data.display());
        let finished = crate::berth().run(&line.split_whitespace().collect::<Vec<_>>());
        assert_ne!(finished.code, 0, "{flags}");
        for fragment in expected {
            assert!(finished.stderr.contains(&fragment), "{fragment}: {}", finished.stderr);
        }
    }
    assert!(!data.exists(), "nothing was created");
}
