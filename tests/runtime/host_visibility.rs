//! What a container can see of the host: masked paths, read-only paths, mounts and devices.

use std::collections::BTreeMap;
use std::path::Path;

use crate::Fixture;

/// Paths that are masked if they exist on the host.
const MASKED_PATHS: &[&str] = &[
    "/proc/acpi",
    "/proc/asound",
    "/proc/interrupts",
    "/proc/kcore",
    "/proc/keys",
    "/proc/latency_stats",
    "/proc/sched_debug",
    "/proc/scsi",
    "/proc/timer_list",
    "/proc/timer_stats",
    "/sys/devices/virtual/powercap",
    "/sys/firmware",
];

/// Paths that Berth masks in containers but dockerd 20.10 does not.
const MASKED_AFTER_DOCKER_20_10: &[&str] = &["/proc/interrupts", "/sys/devices/virtual/powercap"];

/// Paths that are mounted read-only.
const READ_ONLY_PATHS: &[&str] = &["/proc/bus", "/proc/fs", "/proc/irq", "/proc/sys", "/proc/sysrq-trigger"];

/// Parses `mountinfo` into a map from mount point to (mount options, type, superblock options). The topmost mount wins.
fn parse_mountinfo(text: &str) -> BTreeMap<String, (String, String, String)> {
    let mount = |line: &str| {
        let (mount_fields, fs_fields) = line.split_once(" - ")?;
        let mount_fields: Vec<&str> = mount_fields.split(' ').collect();
        let mut fs_fields = fs_fields.split(' ');
        let kind = fs_fields.next()?.to_owned();
        let options = fs_fields.next_back()?.to_owned();
        Some((
            (*mount_fields.get(4)?).to_owned(),
            ((*mount_fields.get(5)?).to_owned(), kind, options),
        ))
    };
    text.lines().filter_map(mount).collect()
}

#[test]
fn masked_paths_appear_empty() {
    let fixture = Fixture::new();
    let is_reference = fixture
        .engine
        .skip_if_reference_differs("newer daemons hide more than 20.10");
    let mut checked = 0;
    let throttles = (0..64)
        .map(|number| format!("/sys/devices/system/cpu/cpu{number}/thermal_throttle"))
        .filter(|_| !is_reference);
    let paths = MASKED_PATHS
        .iter()
        .filter(|path| !(is_reference && MASKED_AFTER_DOCKER_20_10.contains(path)))
        .map(|path| (*path).to_owned());
    for path in paths.chain(throttles).filter(|path| Path::new(path).exists()) {
        checked += 1;
        let script = if Path::new(&path).is_dir() {
            // A masked directory is empty and not writable.
            format!("ls -A {path} | wc -l 2>/dev/null || ls -A {path}; touch {path}/x 2>/dev/null && echo made; true")
        } else {
            format!("head -c 1 {path}; true")
        };
        let output = fixture.run_script(&[], &script);
        assert!(["", "0"].contains(&output.as_str()), "{path}: {output}");
        let mount_table = parse_mountinfo(&fixture.run_script(&[], "cat /proc/self/mountinfo"));
        assert!(mount_table.contains_key(&path), "{path} is not masked");
    }
    assert!(checked >= 3, "this host has too few of the paths to mask");
    // Control case: with `systempaths=unconfined` the paths are not masked.
    let unconfined = fixture.run_script(
        &["--security-opt", "systempaths=unconfined"],
        "cat /proc/self/mountinfo",
    );
    assert!(!parse_mountinfo(&unconfined).contains_key("/proc/keys"), "{unconfined}");
    fixture.finish();
}

#[test]
fn read_only_paths_reject_writes() {
    let fixture = Fixture::new();
    let mount_table = parse_mountinfo(&fixture.run_script(&[], "cat /proc/self/mountinfo"));
    for path in READ_ONLY_PATHS {
        if !Path::new(path).exists() {
            continue;
        }
        let (options, _, _) = mount_table
            .get(*path)
            .unwrap_or_else(|| panic!("{path} is not a separate mount"));
        for option in ["ro", "nosuid", "nodev", "noexec"] {
            assert!(
                options.split(',').any(|actual| actual == option),
                "{path}: no {option} in {options}"
            );
        }
    }
    // Try each kind of write: changing a setting, `mkdir` and `chmod`.
    for script in [
        "echo x > /proc/sys/kernel/core_pattern",
        "echo 1 > /proc/sys/vm/drop_caches",
        "echo x > /proc/sys/kernel/modprobe",
        "echo 1 > /proc/sys/net/ipv4/ip_forward",
        "echo h > /proc/sysrq-trigger",
        "echo 1 > /proc/irq/default_smp_affinity",
        "chmod 777 /proc/sys/kernel",
        "echo x > /sys/kernel/uevent_helper",
        "echo 0 > /sys/kernel/profiling",
        "mkdir /sys/fs/cgroup/x",
        "chmod 777 /sys",
    ] {
        let output = fixture.run_script(&[], &format!("({script}) 2>/dev/null && echo done; true"));
        let is_exempt = script.contains("cgroup")
            && fixture
                .engine
                .skip_if_reference_differs("runc leaves the tmpfs above writable");
        assert!(output.is_empty() || is_exempt, "{script}: {output}");
    }
    fixture.finish();
}

#[test]
fn no_control_group_can_be_changed_from_inside() {
    let fixture = Fixture::new();
    // In every cgroup hierarchy, try to create a cgroup, move a task, lift a limit and set a release agent.
    let script = "find_all() { ls -d /sys/fs/cgroup/* /sys/fs/cgroup/*/docker /sys/fs/cgroup 2>/dev/null; }
        for dir in $(find_all); do
            mkdir $dir/escape && echo made $dir
            for file in release_agent notify_on_release tasks cgroup.procs memory.limit_in_bytes devices.allow memory.max; do
                if test -e $dir/$file; then (echo 0 > $dir/$file) && echo wrote $dir/$file; fi
            done
        done 2>/dev/null; true";
    let output = fixture.run_script(&[], script);
    let succeeded: Vec<&str> = output
        .lines()
        .filter(|line| *line != "made /sys/fs/cgroup" || !fixture.engine.is_reference())
        .collect();
    assert!(succeeded.is_empty(), "{succeeded:?}");
    let mount_table = parse_mountinfo(&fixture.run_script(&[], "cat /proc/self/mountinfo"));
    for (mount_point, (options, kind, _)) in mount_table {
        if kind.starts_with("cgroup") {
            assert!(options.starts_with("ro,"), "{mount_point}: {options}");
        }
    }
    fixture.finish();
}

#[test]
fn container_has_exactly_the_expected_mounts() {
    let fixture = Fixture::new();
    let mount_table = parse_mountinfo(&fixture.run_script(&[], "cat /proc/self/mountinfo"));
    let expected: &[(&str, &str, &[&str], &[&str])] = &[
        ("/", "overlay", &["rw", "relatime"], &[]),
        ("/proc", "proc", &["rw", "nosuid", "nodev", "noexec"], &[]),
        ("/dev", "tmpfs", &["rw", "nosuid"], &["mode=755", "size=65536k"]),
        (
            "/dev/pts",
            "devpts",
            &["rw", "nosuid", "noexec"],
            &["gid=5", "mode=620", "ptmxmode=666"],
        ),
        ("/dev/mqueue", "mqueue", &["rw", "nosuid", "nodev", "noexec"], &[]),
        (
            "/dev/shm",
            "tmpfs",
            &["rw", "nosuid", "nodev", "noexec"],
            &["size=65536k"],
        ),
        ("/sys", "sysfs", &["ro", "nosuid", "nodev", "noexec"], &[]),
    ];
    for (mount_point, kind, flags, fs_options) in expected {
        let mount = mount_table
            .get(*mount_point)
            .unwrap_or_else(|| panic!("nothing is mounted on {mount_point}"));
        assert_eq!(mount.1, *kind, "{mount_point}");
        for (have, want) in [(&mount.0, flags), (&mount.2, fs_options)] {
            for option in *want {
                assert!(
                    have.split(',').any(|actual| actual == *option),
                    "{mount_point}: {option} is missing in {have}"
                );
            }
        }
    }
    // The only other mounts allowed are masked and read-only paths, `/etc/hosts`, `/etc/hostname`,
    // `/etc/resolv.conf`, cgroups and the test's probe program.
    let known = |mount_point: &str| {
        expected.iter().any(|(known, ..)| mount_point == *known)
            || MASKED_PATHS.contains(&mount_point)
            || READ_ONLY_PATHS.contains(&mount_point)
            || mount_point.ends_with("/thermal_throttle")
            || mount_point.starts_with("/sys/fs/cgroup")
            || ["/etc/hosts", "/etc/hostname", "/etc/resolv.conf", "/probe"].contains(&mount_point)
    };
    let others: Vec<&String> = mount_table.keys().filter(|mount_point| !known(mount_point)).collect();
    assert!(others.is_empty(), "{others:?}");
    // No mount has shared propagation back to the host.
    let shared = fixture.run_script(&[], "grep -c shared: /proc/self/mountinfo; true");
    assert_eq!(shared, "0");
    fixture.finish();
}

/// Lists everything in `/dev` with its type, mode, owner, and device numbers or link target.
fn list_container_devices(fixture: &Fixture, flags: &[&str]) -> Vec<String> {
    let output = fixture.run_script(flags, "ls -ln /dev").replace('\r', "");
    let mut entries: Vec<String> = output
        .lines()
        .filter(|line| !line.starts_with("total"))
        .map(|line| {
            let fields: Vec<&str> = line.split_whitespace().collect();
            let (mode, owner) = (fields[0], fields[2]);
            match mode.chars().next() {
                Some('c' | 'b') => format!("{} {mode} {owner} {}{}", fields[fields.len() - 1], fields[4], fields[5]),
                Some('l') => format!("{} -> {}", fields[fields.len() - 3], fields[fields.len() - 1]),
                _ => format!("{} {}", fields[fields.len() - 1], &mode[..1]),
            }
        })
        // Ignore the link to the masked `/proc/kcore`, which only some kernels have.
        .filter(|line| line != "core -> /proc/kcore")
        .collect();
    entries.sort();
    entries
}

#[test]
fn container_has_exactly_the_expected_devices() {
    let fixture = Fixture::new();
    let expected = [
        "fd -> /proc/self/fd",
        "full crw-rw-rw- 0 1,7",
        "mqueue d",
        "null crw-rw-rw- 0 1,3",
        "ptmx -> pts/ptmx",
        "pts d",
        "random crw-rw-rw- 0 1,8",
        "shm d",
        "stderr -> /proc/self/fd/2",
        "stdin -> /proc/self/fd/0",
        "stdout -> /proc/self/fd/1",
        "tty crw-rw-rw- 0 5,0",
        "urandom crw-rw-rw- 0 1,9",
        "zero crw-rw-rw- 0 1,5",
    ];
    assert_eq!(list_container_devices(&fixture, &[]), expected);
    let terminal = list_container_devices(&fixture, &["-t"]);
    let console: Vec<&String> = terminal
        .iter()
        .filter(|line| !expected.contains(&line.as_str()))
        .collect();
    assert_eq!(console.len(), 1, "{console:?}");
    // `/dev/console` is the container's pty (major 136), not the host's console.
    assert!(
        console[0].starts_with("console c") && console[0].contains(" 136,"),
        "{console:?}"
    );
    fixture.finish();
}

#[test]
fn device_access_is_filtered_by_major_and_minor() {
    let fixture = Fixture::new();
    // `mknod` works for any device number, but opening is denied: disks, memory, I/O ports, loop devices, FUSE, KVM.
    for (kind, major, minor) in [
        ('b', 8, 0),
        ('b', 7, 0),
        ('b', 254, 0),
        ('b', 259, 0),
        ('c', 1, 1),
        ('c', 1, 2),
        ('c', 1, 4),
        ('c', 1, 11),
        ('c', 10, 237),
        ('c', 10, 229),
        ('c', 10, 232),
        ('c', 5, 3),
        ('c', 4, 1),
        ('c', 29, 0),
    ] {
        let script = format!(
            "mknod /n {kind} {major} {minor} && echo made; (head -c 1 /n > /dev/null) 2>&1 | grep -q 'not permitted' && echo refused; true"
        );
        let output = fixture.run_script(&[], &script);
        assert_eq!(output, "made\nrefused", "{kind} {major}:{minor}");
    }
    // Nodes for the default devices can be created and opened.
    for (minor, name) in [(3, "null"), (5, "zero"), (8, "random"), (9, "urandom")] {
        let script = format!("mknod /n c 1 {minor} && head -c 0 /n && echo opened");
        assert_eq!(fixture.run_script(&[], &script), "opened", "{name}");
    }
    fixture.finish();
}

#[test]
fn ipv6_router_advertisements_are_ignored() {
    let fixture = Fixture::new();
    if !Path::new("/proc/sys/net/ipv6").exists() {
        // If the kernel has no IPv6, router advertisements cannot occur, so only check that the container has
        // no IPv6 either.
        let output = fixture.run_script(&[], "ls /proc/sys/net");
        assert!(!output.contains("ipv6"), "{output}");
        return fixture.finish();
    }
    let settings = "/proc/sys/net/ipv6/conf/eth0";
    let off = fixture.run_script(&[], &format!("cat {settings}/disable_ipv6"));
    assert_eq!(off, "1", "IPv6 is disabled on an IPv4-only network");
    if !fixture
        .engine
        .skip_if_reference_differs("dockerd keeps the kernel default, which accepts router advertisements")
    {
        let docker = &fixture.docker;
        docker.ok(&["network", "create", "--ipv6", "--subnet", "fd00:b0a7::/64", "six"]);
        let script = format!("cat {settings}/disable_ipv6 {settings}/accept_ra");
        assert_eq!(fixture.run_script(&["--network", "six"], &script), "0\n0");
        docker.ok(&["network", "rm", "six"]);
    }
    fixture.finish();
}
