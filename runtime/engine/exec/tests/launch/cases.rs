//! The launcher's integration test cases.

use std::fs;
use std::io::{Read, Write};
use std::net::{Shutdown, TcpListener, TcpStream};
use std::path::PathBuf;
use std::thread;
use std::time::Duration;

use berth_exec::{ExecError, LaunchError};
use berth_plan::{
    Credentials, DeviceKind, DeviceRule, DeviceRuleBackend, HostMount, HostStep, MountFlags, Plan, StageStep, StdinMode,
};

use crate::exec_processes;
use crate::fixture::{LaunchFixture, TIMEOUT, list_host_resources, test_subnet_address, wait_for};
use crate::recovery;
use crate::start_scaling;

type Case = fn(&LaunchFixture);

pub(crate) const TEST_CASES: [(&str, Case); 33] = [
    ("output_reaches_the_log", output_reaches_the_log),
    (
        "exit_codes_and_signals_are_reported",
        exit_codes_and_signals_are_reported,
    ),
    ("container_has_own_namespaces", container_has_own_namespaces),
    ("kernel_paths_are_masked", kernel_paths_are_masked),
    ("no_host_fds_are_inherited", no_host_fds_are_inherited),
    (
        "credentials_and_capabilities_are_applied",
        credentials_and_capabilities_are_applied,
    ),
    ("seccomp_filter_blocks_syscall", seccomp_filter_blocks_syscall),
    (
        "cgroup_v2_filters_devices_and_kills",
        cgroup_v2_filters_devices_and_kills,
    ),
    ("bind_mounts_expose_host_files", bind_mounts_expose_host_files),
    (
        "sysctl_bypasses_mount_over_proc_sys",
        sysctl_bypasses_mount_over_proc_sys,
    ),
    ("account_files_cannot_escape_root", account_files_cannot_escape_root),
    (
        "missing_or_non_executable_command_fails",
        missing_or_non_executable_command_fails,
    ),
    (
        "failed_step_is_reported_and_rolled_back",
        failed_step_is_reported_and_rolled_back,
    ),
    (
        "stdin_once_closes_with_first_client",
        stdin_once_closes_with_first_client,
    ),
    ("input_stays_open", input_stays_open),
    (
        "slow_reader_blocks_only_its_container",
        slow_reader_blocks_only_its_container,
    ),
    (
        "stalled_reader_blocks_output_without_loss",
        stalled_reader_blocks_output_without_loss,
    ),
    ("attach_before_start", attach_before_start),
    ("keeper_outlives_daemon", keeper_outlives_daemon),
    ("dead_keeper_is_replaced", dead_keeper_is_replaced),
    ("container_reaches_host_over_bridge", container_reaches_host_over_bridge),
    ("published_port_is_reachable", published_port_is_reachable),
    (
        "reconnects_after_keeper_socket_is_deleted",
        recovery::reconnects_after_keeper_socket_is_deleted,
    ),
    (
        "cluster_rules_are_repaired_and_removed",
        crate::cluster_rules::are_repaired_and_removed,
    ),
    ("deleted_network_is_restored", recovery::deleted_network_is_restored),
    (
        "container_setup_waits_for_network_interface",
        start_scaling::container_setup_waits_for_network_interface,
    ),
    (
        "no_command_runs_without_its_network",
        start_scaling::no_command_runs_without_its_network,
    ),
    (
        "fork_does_not_copy_other_containers_fds",
        start_scaling::fork_does_not_copy_other_containers_fds,
    ),
    ("oom_kill_is_reported", oom_kill_is_reported),
    (
        "tty_supports_input_and_resize",
        exec_processes::tty_supports_input_and_resize,
    ),
    ("exec_runs_inside_container", exec_processes::exec_runs_inside_container),
    ("every_exec_gets_a_response", exec_processes::every_exec_gets_a_response),
    (
        "exec_dies_with_its_container",
        exec_processes::exec_dies_with_its_container,
    ),
];

fn output_reaches_the_log(world: &LaunchFixture) {
    let (exit, log) = world.run("echo", &["echo", "hi"]);
    assert_eq!((exit.code, exit.signal, exit.oom_killed), (0, None, false));
    assert_eq!(log, "hi\n");
    let (_, log) = world.run("both", &["sh", "-c", "echo out; echo err >&2; printf end"]);
    assert_eq!(log.len(), "out\nerr\nend".len());
    // Output written just before exit must be logged in full, even if it exceeds the pipe's capacity.
    let (_, log) = world.run(
        "much",
        &[
            "sh",
            "-c",
            "i=0; while [ $i -lt 20000 ]; do echo line $i; i=$((i+1)); done",
        ],
    );
    assert!(
        log.starts_with("line 0\n") && log.ends_with("line 19999\n"),
        "{} bytes",
        log.len()
    );
}

fn exit_codes_and_signals_are_reported(world: &LaunchFixture) {
    assert_eq!(world.run("seven", &["sh", "-c", "exit 7"]).0.code, 7);
    let plan = world.plan("sleeper", &["sleep", "100"]);
    let started = world.start(&plan).unwrap();
    assert!(started.pid > 1);
    // The `SIGTERM` has no effect, because PID 1 ignores signals for which it has no handler.
    world.with_launcher(|launcher| launcher.signal("sleeper", 15)).unwrap();
    world.with_launcher(|launcher| launcher.signal("sleeper", 9)).unwrap();
    let exit = world.wait_for_exit("sleeper");
    assert_eq!((exit.code, exit.signal), (137, Some(9)));
    let error = world
        .with_launcher(|launcher| launcher.signal("sleeper", 9))
        .unwrap_err();
    assert!(matches!(error, ExecError::NotRunning { .. }), "{error}");
    world.clean_up_container(&plan);
}

fn container_has_own_namespaces(world: &LaunchFixture) {
    let kinds = ["mnt", "pid", "uts", "ipc", "net", "cgroup"];
    let script = kinds.map(|kind| format!("readlink /proc/self/ns/{kind}")).join(";")
        + "; hostname; echo $$; readlink /proc/self; cat /proc/self/oom_score_adj; cat /proc/self/cgroup";
    let (_, log) = world.run("own", &["sh", "-c", &script]);
    let mut lines = log.lines();
    for kind in kinds {
        let host = fs::read_link(format!("/proc/self/ns/{kind}")).unwrap();
        assert_ne!(lines.next().unwrap(), host.to_str().unwrap(), "{kind}");
    }
    assert_eq!(lines.next(), Some("host-own"));
    assert_eq!(lines.next(), Some("1"));
    assert!(lines.next().unwrap().parse::<u32>().unwrap() < 20);
    assert_eq!(lines.next(), Some("7"));
    let joined: Vec<_> = lines.collect();
    for (name, _) in &world.trees {
        assert!(
            joined
                .iter()
                .any(|line| line.contains(&format!("{name}:/")) && line.ends_with(":/")),
            "{name} in {joined:?}"
        );
    }
}

fn kernel_paths_are_masked(world: &LaunchFixture) {
    let script = "cat /proc/timer_list /proc/keys; ls /sys/firmware /proc/scsi; echo 1 > /proc/sys/net/ipv4/ip_forward; \
        echo x > /sys/x; cat /proc/sys/net/ipv4/ip_unprivileged_port_start; cat /dev/zero | echo zero; \
        cat /proc/mounts | grep -c overlay; ls /home; pwd; ls /dev";
    let (_, log) = world.run("covered", &["sh", "-c", script]);
    assert!(log.contains("Read-only file system"), "{log}");
    let plain: Vec<_> = log
        .lines()
        .filter(|line| {
            !line.starts_with("sh:") && !line.starts_with("ls:") && !line.starts_with('/') || *line == "/home/here"
        })
        .collect();
    assert_eq!(
        plain,
        ["0", "zero", "1", "here", "/home/here", "fd", "mqueue", "null", "zero"],
        "{log}"
    );
}

fn no_host_fds_are_inherited(world: &LaunchFixture) {
    let (_, log) = world.run("fds", &["sh", "-c", "for f in /proc/self/fd/*; do echo $f $(readlink $f); done; ls /proc/1/fd; cat /proc/1/status | grep -E 'SigIgn|SigBlk'"]);
    // Only the standard streams and the shell's own descriptors may be open.
    for line in log.lines().filter(|line| line.starts_with("/proc")) {
        let what = line.split(' ').nth(1).unwrap_or_default();
        assert!(
            what.is_empty() || what.starts_with("pipe:") || what == "/dev/null" || what.starts_with("/proc"),
            "{log}"
        );
    }
    assert!(log.contains("SigBlk:\t0000000000000000"), "{log}");
    assert!(log.contains("\n0\n1\n2\n"), "{log}");
}

fn credentials_and_capabilities_are_applied(world: &LaunchFixture) {
    let show = [
        "sh",
        "-c",
        "cat /proc/self/status | grep -E '^(Uid|Gid|Groups|Cap|NoNewPrivs)'",
    ];
    let (_, log) = world.run("root", &show);
    for wanted in [
        "CapInh:\t0000000000000000",
        "CapPrm:\t00000000a80425fb",
        "CapEff:\t00000000a80425fb",
        "CapBnd:\t00000000a80425fb",
        "CapAmb:\t0000000000000000",
        "Groups:\t0 10 \n",
    ] {
        assert!(log.contains(wanted), "{wanted:?} in {log}");
    }
    let mut plan = world.plan(
        "user",
        &[
            "sh",
            "-c",
            "id -u; id -g; cat /proc/self/status | grep Cap; echo ok > /proc/self/fd/1",
        ],
    );
    for step in &mut plan.stage {
        if let StageStep::Credentials(credentials) = step {
            *credentials = Credentials {
                uid: 1000,
                gid: 1001,
                groups: vec![],
            };
        } else if let StageStep::Capabilities { permitted, effective } = step {
            (*permitted, *effective) = (0, 0);
        }
    }
    let index = plan.stage.len() - 4;
    plan.stage.insert(index, StageStep::NoNewPrivileges);
    let (_, log) = world.run_plan(&plan);
    assert!(
        log.starts_with("1000\n1001\n") && log.contains("CapEff:\t0000000000000000"),
        "{log}"
    );
    assert!(log.ends_with("ok\n"), "{log}");
}

fn seccomp_filter_blocks_syscall(world: &LaunchFixture) {
    // The number of `mkdir`, or of `mkdirat` where that is missing.
    let mkdir = if cfg!(target_arch = "x86_64") { 83 } else { 34 };

    // Load the syscall number; `mkdir` gets `EPERM`, everything else is allowed.
    let instruction = |code: u64, jt: u64, jf: u64, k: u64| code | jt << 16 | jf << 24 | k << 32;
    let program = vec![
        instruction(0x20, 0, 0, 0),
        instruction(0x15, 0, 1, mkdir),
        instruction(0x06, 0, 0, 0x0005_0001),
        instruction(0x06, 0, 0, 0x7fff_0000),
    ];
    let mut plan = world.plan(
        "filter",
        &["sh", "-c", "mkdir /tmp/a; cat /proc/self/status | grep Seccomp:"],
    );
    let index = plan.stage.len() - 4;
    plan.stage.insert(index, StageStep::Seccomp { program });
    let (_, log) = world.run_plan(&plan);
    assert!(
        log.contains("Operation not permitted") && log.contains("Seccomp:\t2"),
        "{log}"
    );
}

/// The cgroup v2 mount point, on a unified or hybrid host.
fn cgroup2_mount_point() -> Option<std::path::PathBuf> {
    let mounts = fs::read_to_string("/proc/self/mountinfo").unwrap();
    let line = mounts.lines().find(|line| line.contains(" - cgroup2 "))?;
    line.split(' ').nth(4).map(Into::into)
}

/// Tests cgroup v2 support: `CLONE_INTO_CGROUP`, the BPF device filter and `cgroup.kill`.
fn cgroup_v2_filters_devices_and_kills(world: &LaunchFixture) {
    let Some(unified) = cgroup2_mount_point() else {
        println!("skipped: this test needs cgroup2 to be mounted");
        return;
    };
    let own = unified.join(format!("{}-two", world.tag));
    let mut plan = world.plan(
        "two",
        &[
            "sh",
            "-c",
            "cat /dev/null; cat /dev/zero; cat /proc/self/cgroup; sleep 100",
        ],
    );
    plan.host.push(HostStep::MakeCgroup {
        path: own.clone(),
        shared: false,
    });
    plan.host.push(HostStep::DeviceRules {
        path: own.clone(),
        by: DeviceRuleBackend::V2Program,
        rules: vec![DeviceRule {
            kind: DeviceKind::Character,
            major: Some(1),
            minor: Some(3),
            read: true,
            write: true,
            mknod: false,
        }],
    });
    plan.born_in = Some(own.clone());
    // The container setup process creates device nodes from inside the cgroup, so the device filter must
    // allow `mknod` too.
    let nodes = |step: &StageStep| matches!(step, StageStep::MakeNode(_));
    let HostStep::DeviceRules { rules, .. } = plan.host.last_mut().unwrap() else {
        panic!("the last step");
    };
    assert!(plan.stage.iter().any(nodes));
    rules.push(DeviceRule {
        kind: DeviceKind::Character,
        major: None,
        minor: None,
        read: false,
        write: false,
        mknod: true,
    });
    world.start(&plan).unwrap();
    wait_for("the container's output", || world.log("two").contains("0::/\n"));
    let log = world.log("two");
    assert!(
        log.contains("/dev/zero: Operation not permitted") || log.contains("'/dev/zero': Operation not permitted"),
        "{log}"
    );
    assert!(!log.contains("/dev/null"), "{log}");
    let list = fs::read_to_string(own.join("cgroup.procs")).unwrap();
    assert!(list.lines().count() > 0, "the process started in the cgroup");
    world.with_launcher(|launcher| launcher.cleanup(&plan)).unwrap();
    assert!(!own.exists());
    assert_eq!(world.wait_for_exit("two").code, 137);
    world.clean_up_container(&plan);
}

fn bind_mount_step(source: PathBuf, target: &str, read_only: bool) -> StageStep {
    StageStep::Bind(HostMount {
        source,
        target: target.into(),
        recursive: true,
        flags: MountFlags {
            read_only,
            ..MountFlags::default()
        },
        propagation: berth_plan::Propagation::Private,
        top_only: false,
    })
}

fn bind_mounts_expose_host_files(world: &LaunchFixture) {
    let source = world.directory.join("volume");
    fs::create_dir(&source).unwrap();
    fs::write(source.join("file"), "content").unwrap();
    let mut plan = world.plan(
        "binds",
        &[
            "sh",
            "-c",
            "cat /mnt/a/file /etc/one; echo x > /mnt/a/new; echo x > /etc/one",
        ],
    );
    let index = plan
        .stage
        .iter()
        .position(|step| *step == StageStep::PivotRoot)
        .unwrap();
    plan.stage
        .insert(index, bind_mount_step(source.join("file"), "/etc/one", false));
    plan.stage
        .insert(index, bind_mount_step(source.clone(), "/mnt/a", true));
    let (_, log) = world.run_plan(&plan);
    assert!(
        log.contains("contentcontent") && log.contains("Read-only file system"),
        "{log}"
    );
    assert_eq!(fs::read_to_string(source.join("file")).unwrap(), "x\n");
    assert!(!source.join("new").exists());
}

/// A sysctl reaches the kernel even if a volume is mounted over `/proc/sys`.
fn sysctl_bypasses_mount_over_proc_sys(world: &LaunchFixture) {
    let volume = world.directory.join("settings");
    fs::create_dir_all(volume.join("net/ipv4")).unwrap();
    let file = volume.join("net/ipv4/ip_default_ttl");
    fs::write(&file, "hidden").unwrap();
    let mut plan = world.plan("settings", &["sleep", "100"]);
    for step in &mut plan.stage {
        if let StageStep::Sysctl { name, value } = step {
            (*name, *value) = ("net/ipv4/ip_default_ttl".to_owned(), "77".to_owned());
        }
    }
    let pivot = plan.stage.iter().position(|step| *step == StageStep::PivotRoot);
    plan.stage
        .insert(pivot.unwrap(), bind_mount_step(volume, "/proc/sys", false));
    let started = world.start(&plan).unwrap();
    let seen = thread::spawn(move || {
        let network = fs::File::open(format!("/proc/{}/ns/net", started.pid)).unwrap();
        // `setns` affects only this thread.
        nix::sched::setns(network, nix::sched::CloneFlags::CLONE_NEWNET).unwrap();
        fs::read_to_string("/proc/sys/net/ipv4/ip_default_ttl").unwrap()
    });
    assert_eq!(seen.join().unwrap(), "77\n");
    assert_eq!(fs::read_to_string(&file).unwrap(), "hidden");
    world.with_launcher(|launcher| launcher.signal("settings", 9)).unwrap();
    world.wait_for_exit("settings");
    world.clean_up_container(&plan);
}

fn account_files_cannot_escape_root(world: &LaunchFixture) {
    let root = world.mount_rootfs("accounts");
    let accounts = root.account_files().unwrap();
    assert_eq!(
        (accounts.passwd.as_str(), accounts.group.as_str()),
        ("root:x:0:0::/:/bin/sh\n", "")
    );
}

fn missing_or_non_executable_command_fails(world: &LaunchFixture) {
    let start = |command: &str| {
        let plan = world.plan("never", &[command]);
        let error = world.start(&plan).unwrap_err();
        world.clean_up_container(&plan);
        error
    };
    let error = start("nope");
    assert!(matches!(error, LaunchError::NotFound(_)));
    assert_eq!(error.to_string(), "exec: \"nope\": executable file not found in $PATH");
    let error = start("/nope");
    assert_eq!(
        error.to_string(),
        "exec: \"/nope\": stat /nope: no such file or directory"
    );
    for command in ["/etc/passwd", "/etc"] {
        let error = start(command);
        assert!(matches!(error, LaunchError::PermissionDenied(_)));
        assert_eq!(error.to_string(), format!("exec: {command:?}: permission denied"));
    }
}

fn failed_step_is_reported_and_rolled_back(world: &LaunchFixture) {
    world.run("before", &["true"]);
    let before = list_host_resources();
    let fail = |change: fn(&mut Plan)| {
        let mut plan = world.plan("fails", &["true"]);
        world.add_bridge_endpoint(&mut plan, 9, Some((39_471, 80)));
        change(&mut plan);
        let error = world.start(&plan).unwrap_err();
        let table = berth_exec::nft::list_published(&world.tag).unwrap();
        assert!(table.is_empty(), "{table:?}");
        TcpListener::bind("0.0.0.0:39471").expect("the port is free again");
        wait_for("mounts, cgroups and interfaces to be gone", || {
            list_host_resources() == before
        });
        error
    };
    let error = fail(|plan| {
        let index = plan.stage.len() - 5;
        let sysctl = StageStep::Sysctl {
            name: "net/not/there".to_owned(),
            value: "1".to_owned(),
        };
        plan.stage.insert(index, sysctl);
    });
    assert!(matches!(error, LaunchError::Stage { .. }), "{error:?}");
    assert_eq!(error.to_string(), "set net/not/there to \"1\"");
    let error = fail(|plan| {
        plan.host.push(HostStep::WriteCgroup {
            path: "/nowhere".into(),
            value: "1".to_owned(),
        });
    });
    assert!(matches!(error, LaunchError::Host { .. }), "{error:?}");
    assert_eq!(error.to_string(), "write \"1\" to /nowhere");
    let error = fail(|plan| drop(plan.stage.pop()));
    assert!(matches!(error, LaunchError::Malformed { .. }), "{error:?}");
    let error = fail(|plan| {
        plan.stage.insert(
            0,
            StageStep::MaskPath {
                path: "../up".into(),
                label: None,
            },
        );
    });
    assert_eq!(error.to_string(), "hide ../up: the path is not absolute and clean");
    // Applying an unknown AppArmor profile fails whether or not the host has AppArmor.
    let error = fail(|plan| {
        let index = plan.stage.len() - 5;
        let profile = "no-such-profile".to_owned();
        plan.stage.insert(index, StageStep::AppArmorProfile { profile });
    });
    assert!(matches!(error, LaunchError::Stage { .. }), "{error:?}");
    assert_eq!(
        error.to_string(),
        "apply the AppArmor profile \"no-such-profile\", which has to be loaded"
    );
    // A sysctl name cannot escape `/proc/sys`.
    let error = fail(|plan| {
        let index = plan.stage.len() - 5;
        plan.stage.insert(
            index,
            StageStep::Sysctl {
                name: "../1/oom_score_adj".to_owned(),
                value: "1".to_owned(),
            },
        );
    });
    assert!(matches!(error, LaunchError::Malformed { .. }), "{error:?}");
}

fn launch_plan_with_stdin(world: &LaunchFixture, id: &str, stdin: StdinMode, command: &[&str]) -> Plan {
    let mut plan = world.plan(id, command);
    plan.stdin = stdin;
    plan.stage.retain(|step| *step != StageStep::NullInput);
    plan
}

/// Reads one frame of Docker's multiplexed attach stream; returns its stream number and content.
fn read_frame(socket: &mut impl Read) -> Option<(u8, String)> {
    let mut header = [0; 8];
    socket.read_exact(&mut header).ok()?;
    let [stream, 0, 0, 0, length @ ..] = header else {
        panic!("no frame: {header:?}");
    };
    let mut content = vec![0; usize::try_from(u32::from_be_bytes(length)).unwrap()];
    socket.read_exact(&mut content).unwrap();
    Some((stream, String::from_utf8(content).unwrap()))
}

fn stdin_once_closes_with_first_client(world: &LaunchFixture) {
    let plan = launch_plan_with_stdin(world, "once", StdinMode::Once, &["cat"]);
    world.start(&plan).unwrap();
    let mut client = world.attach("once", true);
    client.write_all(b"hello\n").unwrap();
    assert_eq!(read_frame(&mut client), Some((1, "hello\n".to_owned())));
    client.shutdown(Shutdown::Write).unwrap();
    assert_eq!(read_frame(&mut client), None);
    assert_eq!(world.wait_for_exit("once").code, 0);
    world.clean_up_container(&plan);
    // Stream far more data than the pipe and socket buffers hold, through stdin and stdout at once.
    let plan = launch_plan_with_stdin(world, "much", StdinMode::Once, &["cat"]);
    world.start(&plan).unwrap();
    let mut client = world.attach("much", true);
    let mut writer = client.try_clone().unwrap();
    let wanted = 3_000_000;
    let feeder = thread::spawn(move || {
        writer.write_all(&b"x".repeat(wanted)).unwrap();
        writer.shutdown(Shutdown::Write).unwrap();
    });
    let mut got = 0;
    while let Some((_, content)) = read_frame(&mut client) {
        got += content.len();
    }
    feeder.join().unwrap();
    assert_eq!(got, wanted);
    assert_eq!(world.wait_for_exit("much").code, 0);
    world.clean_up_container(&plan);
}

fn input_stays_open(world: &LaunchFixture) {
    let plan = launch_plan_with_stdin(world, "open", StdinMode::Open, &["cat"]);
    world.start(&plan).unwrap();
    let mut first = world.attach("open", true);
    first.write_all(b"a\n").unwrap();
    assert_eq!(read_frame(&mut first), Some((1, "a\n".to_owned())));
    drop(first);
    let mut second = world.attach("open", true);
    // Wait longer than the delay after which a half-close would close stdin, to show that the first client's
    // disconnect did not.
    thread::sleep(Duration::from_millis(300));
    second.write_all(b"b\n").unwrap();
    assert_eq!(read_frame(&mut second), Some((1, "b\n".to_owned())));
    second.shutdown(Shutdown::Write).unwrap();
    assert_eq!(read_frame(&mut second), None);
    assert_eq!(world.wait_for_exit("open").code, 0);
    world.clean_up_container(&plan);
}

fn slow_reader_blocks_only_its_container(world: &LaunchFixture) {
    let script = "i=0; while [ $i -lt 100000 ]; do echo 0123456789 0123456789 0123456789; i=$((i+1)); done";
    let plan = world.plan("flood", &["sh", "-c", script]);
    world.start(&plan).unwrap();
    let mut client = world.attach("flood", false);
    // A client that does not read blocks only the container it is attached to; others still run.
    assert_eq!(world.run("other", &["echo", "quick"]).1, "quick\n");
    let mut got = 0;
    while let Some((_, content)) = read_frame(&mut client) {
        got += content.len();
    }
    assert!(got > 1_000_000, "{got}");
    assert_eq!(world.wait_for_exit("flood").code, 0);
    world.clean_up_container(&plan);
    assert_eq!(world.log("flood").len(), 33 * 100_000);
}

/// Number of lines printed by `noisy_script`, which floods a container's output.
const NOISE_LINES: usize = 40_000;

fn noisy_script(then: &str) -> String {
    format!("i=0; while [ $i -lt {NOISE_LINES} ]; do echo 0123456789 0123456789 0123456789; i=$((i+1)); done; {then}")
}

/// Waits until backpressure blocks the container's output. Returns the bytes logged so far.
fn wait_until_blocked(world: &LaunchFixture, id: &str) -> usize {
    let mut logged = 0;
    wait_for("the output to stall", || {
        let before = logged;
        thread::sleep(Duration::from_millis(300));
        logged = world.log(id).len();
        logged > 0 && logged == before
    });
    assert!(logged < 33 * NOISE_LINES);
    logged
}

fn stalled_reader_blocks_output_without_loss(world: &LaunchFixture) {
    let plan = world.plan("held", &["sh", "-c", &noisy_script("exec sleep 1000")]);
    world.start(&plan).unwrap();
    let client = world.attach("held", false);
    wait_until_blocked(world, "held");
    // Output resumes when the slow client disconnects.
    drop(client);
    wait_for("the rest of the output", || world.log("held").len() == 33 * NOISE_LINES);
    world.with_launcher(|launcher| launcher.signal("held", 9)).unwrap();
    world.wait_for_exit("held");
    world.clean_up_container(&plan);
    // A slow client still gets all output after the process has exited and its state has been discarded.
    let plan = world.plan("killed", &["sh", "-c", &noisy_script("true")]);
    // Attach before the start, to receive the first line too.
    let mut client = world.attach("killed", false);
    world.start(&plan).unwrap();
    wait_until_blocked(world, "killed");
    world.with_launcher(|launcher| launcher.signal("killed", 9)).unwrap();
    world.wait_for_exit("killed");
    let logged = world.log("killed").len();
    world.clean_up_container(&plan);
    world
        .with_launcher(|launcher| launcher.forget_container("killed"))
        .unwrap();
    // A client still attached to the exited process does not block a new process with the same ID.
    world.start(&plan).unwrap();
    assert_eq!(world.wait_for_exit("killed").code, 0);
    let mut got = 0;
    while let Some((_, content)) = read_frame(&mut client) {
        got += content.len();
    }
    assert_eq!(got, logged);
    world.clean_up_container(&plan);
}

fn attach_before_start(world: &LaunchFixture) {
    let mut client = world.attach("later", false);
    let plan = world.plan("later", &["echo", "hi"]);
    world.start(&plan).unwrap();
    assert_eq!(read_frame(&mut client), Some((1, "hi\n".to_owned())));
    assert_eq!(read_frame(&mut client), None);
    world.wait_for_exit("later");
    world.clean_up_container(&plan);
    let mut never = world.attach("never", false);
    world
        .with_launcher(|launcher| launcher.forget_container("never"))
        .unwrap();
    assert_eq!(read_frame(&mut never), None);
}

fn keeper_outlives_daemon(world: &LaunchFixture) {
    let (runs, ends) = (
        world.plan("runs", &["sh", "-c", "while true; do echo on; sleep 0.1; done"]),
        world.plan("ends", &["sh", "-c", "sleep 0.3; exit 5"]),
    );
    let started = world.start(&runs).unwrap();
    world.start(&ends).unwrap();
    world.simulate_daemon_crash();
    let size = || world.log("runs").len();
    let before = size();
    wait_for("the log to grow without a daemon", || size() > before + 12);
    let mut adopted = world.open_launcher();
    wait_for("the exit to be known", || {
        if adopted.iter().all(|one| one.id != "ends" || one.exit.is_none()) {
            world.simulate_daemon_crash();
            adopted = world.open_launcher();
        }
        adopted.iter().any(|one| one.id == "ends" && one.exit.is_some())
    });
    assert_eq!(adopted.len(), 2);
    for one in &adopted {
        match &one.exit {
            Some(exit) => assert_eq!((one.id.as_str(), exit.code), ("ends", 5)),
            None => assert_eq!(
                (one.id.as_str(), one.pid, one.started_at),
                ("runs", started.pid, started.started_at)
            ),
        }
    }
    world.with_launcher(|launcher| launcher.restore_ports(&runs)).unwrap();
    world.clean_up_container(&ends);
    world.with_launcher(|launcher| launcher.signal("runs", 9)).unwrap();
    assert_eq!(world.wait_for_exit("runs").code, 137);
    // The exit was not acknowledged with `forget_container`, so a restarted daemon receives it again.
    world.simulate_daemon_crash();
    let adopted = world.open_launcher();
    assert!(adopted.len() == 1 && adopted[0].exit.as_ref().unwrap().code == 137);
    world.clean_up_container(&runs);
    world.simulate_daemon_crash();
    assert!(world.open_launcher().is_empty());
}

fn dead_keeper_is_replaced(world: &LaunchFixture) {
    let plan = world.plan("orphan", &["sleep", "100"]);
    let started = world.start(&plan).unwrap();
    let status = fs::read_to_string(format!("/proc/{}/status", started.pid)).unwrap();
    let parent = status.lines().find_map(|line| line.strip_prefix("PPid:\t")).unwrap();
    let program = fs::read_link(format!("/proc/{parent}/exe")).unwrap();
    assert_eq!(program.as_os_str(), "/", "the root of a mount of its own");
    assert_eq!(fs::read(format!("/proc/{parent}/environ")).unwrap(), b"");
    let pid = nix::unistd::Pid::from_raw(parent.parse().unwrap());
    nix::sys::signal::kill(pid, nix::sys::signal::Signal::SIGKILL).unwrap();
    // With the keeper dead, the exit status is unknown (255). Cleanup kills the container
    // before its record is dropped.
    assert_eq!(world.wait_for_exit("orphan").code, 255);
    world.clean_up_container(&plan);
    // Accept a zombie: the orphaned container process may not have been reaped by its new parent yet.
    let status = fs::read_to_string(format!("/proc/{}/status", started.pid)).unwrap_or_default();
    assert!(status.is_empty() || status.contains("State:\tZ"), "{status}");
    assert_eq!(world.run("next", &["echo", "on"]).1, "on\n");
}

fn container_reaches_host_over_bridge(world: &LaunchFixture) {
    let gateway = test_subnet_address(1);
    let listener = TcpListener::bind((gateway, 0)).unwrap();
    listener.set_nonblocking(true).unwrap();
    let port = listener.local_addr().unwrap().port();
    let script = format!("ping -c 1 -W 5 {gateway} && echo question | nc -w 5 {gateway} {port}");
    let mut plan = world.plan("net", &["sh", "-c", &script]);
    let address = world.add_bridge_endpoint(&mut plan, 2, None);
    world.start(&plan).unwrap();
    let mut accepted = None;
    wait_for("the container's connection", || {
        accepted = listener.accept().ok();
        accepted.is_some()
    });
    let (mut stream, peer) = accepted.unwrap();
    assert_eq!(peer.ip(), address);
    stream.set_nonblocking(false).unwrap();
    let mut text = [0; 9];
    stream.set_read_timeout(Some(TIMEOUT)).unwrap();
    stream.read_exact(&mut text).unwrap();
    assert_eq!(&text, b"question\n");
    stream.write_all(b"answer\n").unwrap();
    drop(stream);
    assert_eq!(world.wait_for_exit("net").code, 0);
    assert!(world.log("net").contains(" 0% packet loss"), "{}", world.log("net"));
    world.clean_up_container(&plan);
}

fn published_port_is_reachable(world: &LaunchFixture) {
    let port = TcpListener::bind("127.0.0.1:0").unwrap().local_addr().unwrap().port();
    let plan = {
        let mut plan = world.plan("web", &["sh", "-c", "while true; do echo served | nc -l -p 80; done"]);
        world.add_bridge_endpoint(&mut plan, 3, Some((port, 80)));
        plan
    };
    world.start(&plan).unwrap();
    let fetch = || {
        let mut text = String::new();
        let mut stream = TcpStream::connect(("127.0.0.1", port)).ok()?;
        stream.set_read_timeout(Some(Duration::from_secs(2))).ok()?;
        stream.shutdown(Shutdown::Write).ok()?;
        stream.read_to_string(&mut text).ok()?;
        Some(text)
    };
    wait_for("a response", || fetch().as_deref() == Some("served\n"));
    let mut second = world.plan("second", &["true"]);
    world.add_bridge_endpoint(&mut second, 4, Some((port, 80)));
    let error = world.start(&second).unwrap_err();
    let cause = std::error::Error::source(&error).unwrap().to_string();
    assert!(cause.ends_with("failed: port is already allocated"), "{cause}");
    // The published port still works after a daemon restart.
    world.simulate_daemon_crash();
    assert_eq!(world.open_launcher().len(), 1);
    world.with_launcher(|launcher| launcher.restore_ports(&plan)).unwrap();
    TcpListener::bind(("0.0.0.0", port)).unwrap_err();
    wait_for("a response", || fetch().as_deref() == Some("served\n"));
    // Clean up without stopping the container first.
    world.clean_up_container(&plan);
    assert_eq!(world.wait_for_exit("web").code, 137);
    assert!(TcpStream::connect(("127.0.0.1", port)).is_err());
}

fn oom_kill_is_reported(world: &LaunchFixture) {
    let Some(tree) = world.engine_cgroup_dir("memory") else {
        println!("skipped: this test needs the memory controller of version 1");
        return;
    };
    let mut plan = world.plan("oom", &["sh", "-c", "x=0123456789; while true; do x=$x$x; done"]);
    let index = plan.host.len() - 1;
    let limit = HostStep::WriteCgroup {
        path: tree.join("oom/memory.limit_in_bytes"),
        value: (16 << 20).to_string(),
    };
    plan.host.insert(index, limit);
    let (exit, _) = world.run_plan(&plan);
    assert_eq!((exit.code, exit.signal, exit.oom_killed), (137, Some(9), true));
    // A plain `SIGKILL` is not reported as an OOM kill.
    let plan = world.plan("killed", &["sh", "-c", "kill -9 $$; sleep 100"]);
    world.start(&plan).unwrap();
    world.with_launcher(|launcher| launcher.signal("killed", 9)).unwrap();
    let exit = world.wait_for_exit("killed");
    assert!(exit.code == 137 && !exit.oom_killed);
    world.clean_up_container(&plan);
}
