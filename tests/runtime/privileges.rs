//! The initial state of a container process: capabilities, groups, keyring, file descriptors and environment.

use crate::Fixture;

/// Extracts the capability sets from `/proc/<pid>/status`, in the kernel's order: inheritable, permitted,
/// effective, bounding, ambient.
fn capability_sets(status: &str) -> String {
    let line = |name: &str| {
        let line = status.lines().find_map(|line| line.strip_prefix(&format!("{name}:\t")));
        line.unwrap_or_else(|| panic!("no {name} in {status}"))
            .trim_start_matches('0')
            .to_owned()
    };
    let sets = ["CapInh", "CapPrm", "CapEff", "CapBnd", "CapAmb"].map(line);
    sets.map(|set| if set.is_empty() { "0".to_owned() } else { set })
        .join(" ")
}

/// `docker run` flags, and the expected inheritable, permitted, effective, bounding and ambient capability
/// masks. The default mask, `a80425fb`, is `CHOWN DAC_OVERRIDE FOWNER FSETID KILL SETGID SETUID SETPCAP
/// NET_BIND_SERVICE NET_RAW SYS_CHROOT MKNOD AUDIT_WRITE SETFCAP`.
const CAPABILITY_CASES: &[(&[&str], &str)] = &[
    (&[], "0 a80425fb a80425fb a80425fb 0"),
    (&["-u", "app"], "0 0 0 a80425fb 0"),
    (&["-u", "1234:5678"], "0 0 0 a80425fb 0"),
    (&["--cap-drop", "ALL"], "0 0 0 0 0"),
    (&["--cap-drop", "ALL", "--cap-add", "KILL"], "0 20 20 20 0"),
    (&["--cap-drop", "ALL", "--cap-add", "KILL", "-u", "app"], "0 0 0 20 0"),
    (
        &["--cap-drop", "MKNOD", "--cap-drop", "NET_RAW"],
        "0 a00405fb a00405fb a00405fb 0",
    ),
    (&["--cap-add", "SYS_PTRACE"], "0 a80c25fb a80c25fb a80c25fb 0"),
    (
        &["--security-opt", "no-new-privileges"],
        "0 a80425fb a80425fb a80425fb 0",
    ),
    (&["--init"], "0 a80425fb a80425fb a80425fb 0"),
    (&["--network", "host"], "0 a80425fb a80425fb a80425fb 0"),
    (&["--pid", "host"], "0 a80425fb a80425fb a80425fb 0"),
    (&["-t"], "0 a80425fb a80425fb a80425fb 0"),
];

#[test]
fn capability_sets_are_exact() {
    let fixture = Fixture::new();
    for (flags, expected) in CAPABILITY_CASES {
        // Also check a child process, which must have the same capability sets after `exec`.
        let status = fixture.run_script(flags, "cat /proc/$$/status; cat /proc/self/status");
        let status = status.replace('\r', "");
        let second = status.rfind("Name:").unwrap();
        assert_eq!(capability_sets(&status), *expected, "{flags:?}");
        assert_eq!(capability_sets(&status[second..]), *expected, "{flags:?}, a child");
    }
    fixture.finish();
}

#[test]
fn capability_sets_of_exec_processes_are_exact() {
    let fixture = Fixture::new();
    for (flags, exec, expected) in [
        (&[][..], &[][..], "0 a80425fb a80425fb a80425fb 0"),
        (&[], &["-u", "app"], "0 0 0 a80425fb 0"),
        (&["-u", "app"], &[], "0 0 0 a80425fb 0"),
        (&["-u", "app"], &["-u", "root"], "0 a80425fb a80425fb a80425fb 0"),
        (&["--cap-drop", "ALL"], &[], "0 0 0 0 0"),
        (
            &["--cap-drop", "ALL", "--cap-add", "KILL"],
            &["-u", "0"],
            "0 20 20 20 0",
        ),
    ] {
        let docker = &fixture.docker;
        let run = [&["run", "-d", "--name", "box"], flags, &["app", "sleep", "1000"]];
        docker.ok(&run.concat());
        let status = docker.ok(&[&["exec"], exec, &["box", "cat", "/proc/self/status"]].concat());
        assert_eq!(capability_sets(&status), expected, "{flags:?} {exec:?}");
        docker.ok(&["rm", "-f", "box"]);
    }
    fixture.finish();
}

#[test]
fn supplementary_groups_come_only_from_the_container() {
    let fixture = Fixture::new();
    for (flags, expected) in [
        (&[][..], "0 "),
        (&["-u", "app"], "1000 2000 "),
        (&["-u", "app:root"], "0 "),
        (&["-u", "1234"], "0 "),
        (&["-u", "app", "--group-add", "77"], "77 1000 2000 "),
    ] {
        let line = fixture.run_script(flags, "grep Groups: /proc/self/status");
        let mut groups: Vec<u32> = line
            .trim_start_matches("Groups:")
            .split_whitespace()
            .map(|id| id.parse().unwrap())
            .collect();
        groups.sort_unstable();
        let output: String = groups.iter().map(|group| format!("{group} ")).collect();
        let empty = output.is_empty() && expected == "0 ";
        assert!(output == expected || empty, "{flags:?}: {line}");
    }
    fixture.finish();
}

#[test]
fn only_stdio_descriptors_are_inherited() {
    let fixture = Fixture::new();
    let probe = ["/probe", "descriptors"];
    for flags in [
        &[][..],
        &["-i"],
        &["-t"],
        &["--init"],
        &["--network", "host"],
        &["-u", "app"],
    ] {
        assert_eq!(fixture.run_in_container(flags, &probe), "", "{flags:?}");
    }
    // Control case: the probe does detect an extra file descriptor.
    let open = fixture.run_script(&[], "exec 7< /etc/passwd; exec /probe descriptors");
    assert_eq!(open, "own descriptor 7 is /etc/passwd");
    let run = [
        "run",
        "-d",
        "--name",
        "box",
        "-v",
        &fixture.probe_mount,
        "app",
        "sleep",
        "1000",
    ];
    fixture.docker.ok(&run);
    for flags in [&["exec"][..], &["exec", "-u", "app"], &["exec", "-i"]] {
        let line = [flags, &["box"], &probe].concat();
        assert_eq!(fixture.docker.ok(&line), "", "{flags:?}");
    }
    // Check PID 1's descriptors from an exec process.
    let links = fixture
        .docker
        .ok(&["exec", "box", "ls", "-l", "/proc/1/fd"])
        .lines()
        .filter(|line| line.contains("->"))
        .count();
    assert_eq!(links, 3);
    fixture.docker.ok(&["rm", "-f", "box"]);
    fixture.finish();
}

/// The probe command that describes the session keyring; seccomp must allow `keyctl`.
const KEYRING_COMMAND: [&str; 2] = ["/probe", "keyring"];

#[test]
fn each_container_has_its_own_session_keyring() {
    let fixture = Fixture::new();
    let unconfined = ["--security-opt", "seccomp=unconfined"];
    let docker = &fixture.docker;
    let serial = |output: &str| output.split(' ').next().unwrap().to_owned();
    let mut keyrings = Vec::new();
    for name in ["one", "two"] {
        let run = [
            &["run", "-d", "--name", name, "-v", &fixture.probe_mount],
            &unconfined[..],
            &["app", "sh", "-c", "/probe keyring; exec sleep 1000"],
        ];
        let id = docker.ok(&run.concat());
        let output = berth_harness::until("the name of the keyring", crate::TIMEOUT, || {
            let log = docker.ok(&["logs", name]);
            (!log.is_empty()).then_some(log)
        });
        // The keyring's name contains the container ID, so that it can be identified on the host.
        assert!(output.contains(&id), "{id}: {output}");
        let again = docker.ok(&[&["exec", name], &KEYRING_COMMAND[..]].concat());
        if !fixture
            .engine
            .skip_if_reference_differs("runc creates a new keyring for each exec")
        {
            assert_eq!(serial(&output), serial(&again), "an exec joins the container's keyring");
        }
        keyrings.push(serial(&output));
        keyrings.push(serial(&again));
    }
    keyrings.sort();
    keyrings.dedup();
    assert!(keyrings.len() >= 2, "{keyrings:?}");
    // No container uses a host user's keyring.
    let host_keys = std::fs::read_to_string("/proc/keys").unwrap_or_default();
    for ring in &keyrings {
        let hex = format!("{:08x}", ring.parse::<u32>().unwrap());
        let uid_ring = host_keys
            .lines()
            .any(|line| line.starts_with(&hex) && line.contains("_uid"));
        assert!(!uid_ring, "{ring} is a host user's keyring");
    }
    docker.ok(&["rm", "-f", "one", "two"]);
    fixture.finish();
}

#[test]
fn environment_has_exactly_the_specified_variables() {
    let fixture = Fixture::new();
    let path = "PATH=/usr/local/sbin:/usr/local/bin:/usr/sbin:/usr/bin:/sbin:/bin";
    for (flags, expected) in [
        (&["-h", "box"][..], vec!["HOME=/root", "HOSTNAME=box", path]),
        (
            &["-h", "box", "-u", "app", "-e", "A=1"],
            vec!["A=1", "HOME=/tmp", "HOSTNAME=box", path],
        ),
        (
            &["-h", "box", "-e", "PATH=/bin", "-e", "HOME=/x"],
            vec!["HOME=/x", "HOSTNAME=box", "PATH=/bin"],
        ),
        (
            &["-h", "box", "-t"],
            vec!["HOME=/root", "HOSTNAME=box", path, "TERM=xterm"],
        ),
    ] {
        let output = fixture.run_in_container(flags, &["env"]).replace('\r', "");
        let mut lines: Vec<&str> = output.lines().collect();
        lines.sort_unstable();
        assert_eq!(lines, expected, "{flags:?}");
    }
    fixture.finish();
}

#[test]
fn nproc_limit_of_two_allows_one_exec() {
    let fixture = Fixture::new();
    let user = "47110815";
    // `RLIMIT_NPROC` counts the user's processes host-wide, so a limit of 2 allows the container's main
    // process and one exec.
    for limit in ["2:2", "2:4"] {
        let line = ["run", "-d", "--name", "box", "-u", user, "--ulimit"];
        let limit = format!("nproc={limit}");
        let line = [&line[..], &[&limit, "app", "sleep", "1000"]].concat();
        fixture.docker.ok(&line);
        let limits = fixture.docker.ok(&["exec", "box", "cat", "/proc/self/limits"]);
        let output = limits.lines().find(|line| line.starts_with("Max processes"));
        let output: Vec<&str> = output.unwrap().split_whitespace().skip(2).take(2).collect();
        assert_eq!(format!("nproc={}", output.join(":")), limit);
        let script = "sleep 1 & wait; echo $?";
        let refused = fixture.docker.run(&["exec", "box", "sh", "-c", script]);
        let forked = refused.code == 0 && refused.stdout.starts_with('0');
        assert!(!forked, "{limit}: a third process: {}", refused.stdout);
        fixture.docker.ok(&["rm", "-f", "box"]);
    }
    fixture.finish();
}

#[test]
fn main_process_is_fully_set_up_in_a_shared_pid_namespace() {
    let fixture = Fixture::new();
    let line = [
        "run",
        "-d",
        "--name",
        "box",
        "--ipc",
        "shareable",
        "app",
        "sleep",
        "1000",
    ];
    fixture.docker.ok(&line);
    let line = [
        "run",
        "--rm",
        "-t",
        "--pid",
        "container:box",
        "--ipc",
        "container:box",
        "app",
    ];
    let script = "sed 's/.*) //' /proc/self/stat | cut -d' ' -f2-4; tr '\\0' ' ' < /proc/1/cmdline; echo; tty; \
        echo x > /proc/sys/kernel/domainname; ls -d /proc/[0-9]* | wc -l";
    let output = fixture.docker.ok(&[&line[..], &["sh", "-c", script]].concat());
    let lines: Vec<&str> = output.lines().map(|line| line.trim_end_matches('\r')).collect();
    let [ids, pid1_command, terminal, write_error, count] = lines[..] else {
        panic!("{lines:?}");
    };
    // The container's main process leads its own process group and session. Its parent is outside the PID namespace.
    let ids: Vec<u32> = ids.split(' ').map(|number| number.parse().unwrap()).collect();
    assert!(ids.iter().all(|number| *number == ids[0]), "{lines:?}");
    assert_eq!(
        (pid1_command.trim(), terminal),
        ("sleep 1000", "/dev/pts/0"),
        "{lines:?}"
    );
    assert!(write_error.contains("Read-only"), "{lines:?}");
    assert!(count.parse::<u32>().unwrap() < 8, "{lines:?}");
    fixture.docker.ok(&["rm", "-f", "box"]);
    fixture.finish();
}
