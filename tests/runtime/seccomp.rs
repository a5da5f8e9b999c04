//! Seccomp tests: tries every forbidden system call from inside a container, through both the 64-bit and the
//! 32-bit ABI.

use nix::libc;

use crate::Fixture;

/// How the in-container probe program prints a failed system call: `E` followed by the errno.
const EPERM: &str = "E1";
const ENOSYS: &str = "E38";

/// Blocked system calls as (name, number, expected errno). The kernel's own checks would allow some of them,
/// but all are harmless with zero arguments.
const BLOCKED_SYSCALLS: &[(&str, i64, &str)] = &[
    // The kernel keyring is not namespaced.
    ("add_key", libc::SYS_add_key, EPERM),
    ("request_key", libc::SYS_request_key, EPERM),
    ("keyctl", libc::SYS_keyctl, EPERM),
    // `io_uring` submits operations that bypass seccomp.
    ("io_uring_setup", libc::SYS_io_uring_setup, EPERM),
    ("io_uring_enter", libc::SYS_io_uring_enter, EPERM),
    ("io_uring_register", libc::SYS_io_uring_register, EPERM),
    ("userfaultfd", libc::SYS_userfaultfd, EPERM),
    // Loading another kernel or code into the kernel.
    ("kexec_load", libc::SYS_kexec_load, EPERM),
    ("kexec_file_load", libc::SYS_kexec_file_load, EPERM),
    ("init_module", libc::SYS_init_module, EPERM),
    ("finit_module", libc::SYS_finit_module, EPERM),
    ("delete_module", libc::SYS_delete_module, EPERM),
    ("bpf", libc::SYS_bpf, EPERM),
    ("perf_event_open", libc::SYS_perf_event_open, EPERM),
    ("syslog", libc::SYS_syslog, EPERM),
    // System calls that affect the host's memory, clock, power state and process accounting.
    ("swapon", libc::SYS_swapon, EPERM),
    ("swapoff", libc::SYS_swapoff, EPERM),
    ("reboot", libc::SYS_reboot, EPERM),
    ("acct", libc::SYS_acct, EPERM),
    ("settimeofday", libc::SYS_settimeofday, EPERM),
    ("clock_settime", libc::SYS_clock_settime, EPERM),
    ("quotactl", libc::SYS_quotactl, EPERM),
    ("quotactl_fd", libc::SYS_quotactl_fd, EPERM),
    ("vhangup", libc::SYS_vhangup, EPERM),
    ("sethostname", libc::SYS_sethostname, EPERM),
    ("setdomainname", libc::SYS_setdomainname, EPERM),
    ("get_mempolicy", libc::SYS_get_mempolicy, EPERM),
    ("set_mempolicy", libc::SYS_set_mempolicy, EPERM),
    ("mbind", libc::SYS_mbind, EPERM),
    ("move_pages", libc::SYS_move_pages, EPERM),
    ("migrate_pages", libc::SYS_migrate_pages, EPERM),
    // Mounts and namespaces, through the old and the new APIs.
    ("mount", libc::SYS_mount, EPERM),
    ("umount2", libc::SYS_umount2, EPERM),
    ("pivot_root", libc::SYS_pivot_root, EPERM),
    ("fsopen", libc::SYS_fsopen, EPERM),
    ("fsconfig", libc::SYS_fsconfig, EPERM),
    ("fsmount", libc::SYS_fsmount, EPERM),
    ("fspick", libc::SYS_fspick, EPERM),
    ("open_tree", libc::SYS_open_tree, EPERM),
    ("move_mount", libc::SYS_move_mount, EPERM),
    ("mount_setattr", libc::SYS_mount_setattr, EPERM),
    ("setns", libc::SYS_setns, EPERM),
    ("unshare", libc::SYS_unshare, EPERM),
    ("clone3", libc::SYS_clone3, ENOSYS),
    // Opening files by handle instead of path: the 2014 Shocker escape.
    ("open_by_handle_at", libc::SYS_open_by_handle_at, EPERM),
    ("fanotify_init", libc::SYS_fanotify_init, EPERM),
    // System calls that access other processes.
    ("kcmp", libc::SYS_kcmp, EPERM),
    ("pidfd_getfd", libc::SYS_pidfd_getfd, EPERM),
    ("process_madvise", libc::SYS_process_madvise, EPERM),
    // Obsolete system calls.
    ("lookup_dcookie", libc::SYS_lookup_dcookie, EPERM),
    ("nfsservctl", libc::SYS_nfsservctl, EPERM),
    // An unassigned system call number.
    ("number 999", 999, ENOSYS),
    // What only x86-64 has: more obsolete calls, and the x32 ABI.
    #[cfg(target_arch = "x86_64")]
    ("uselib", libc::SYS_uselib, EPERM),
    #[cfg(target_arch = "x86_64")]
    ("ustat", libc::SYS_ustat, EPERM),
    #[cfg(target_arch = "x86_64")]
    ("sysfs", libc::SYS_sysfs, EPERM),
    #[cfg(target_arch = "x86_64")]
    ("create_module", 174, EPERM),
    #[cfg(target_arch = "x86_64")]
    ("get_kernel_syms", 177, EPERM),
    #[cfg(target_arch = "x86_64")]
    ("query_module", 178, EPERM),
    #[cfg(target_arch = "x86_64")]
    ("vserver", libc::SYS_vserver, EPERM),
    #[cfg(target_arch = "x86_64")]
    ("_sysctl", libc::SYS__sysctl, EPERM),
    #[cfg(target_arch = "x86_64")]
    ("getpid of x32", 0x4000_0000 + libc::SYS_getpid, ENOSYS),
];

/// Blocked system calls of the i386 ABI, which has its own numbering.
#[cfg(target_arch = "x86_64")]
const BLOCKED_SYSCALLS_I386: &[(&str, u32, &str)] = &[
    ("mount", 21, EPERM),
    ("umount2", 52, EPERM),
    ("reboot", 88, EPERM),
    ("swapon", 87, EPERM),
    ("settimeofday", 79, EPERM),
    ("init_module", 128, EPERM),
    ("delete_module", 129, EPERM),
    ("pivot_root", 217, EPERM),
    ("kexec_load", 283, EPERM),
    ("add_key", 286, EPERM),
    ("request_key", 287, EPERM),
    ("keyctl", 288, EPERM),
    ("unshare", 310, EPERM),
    ("perf_event_open", 336, EPERM),
    ("open_by_handle_at", 342, EPERM),
    ("setns", 346, EPERM),
    ("finit_module", 350, EPERM),
    ("bpf", 357, EPERM),
    ("userfaultfd", 374, EPERM),
    ("io_uring_setup", 425, EPERM),
    ("open_tree", 428, EPERM),
    ("fsopen", 430, EPERM),
    ("clone3", 435, ENOSYS),
    ("vm86", 166, EPERM),
    ("vm86old", 113, EPERM),
];

/// Blocked system calls of the 32-bit ARM ABI, with the numbers of Linux's `unistd-eabi.h`.
#[cfg(target_arch = "aarch64")]
const BLOCKED_SYSCALLS_ARM32: &[(&str, u32, &str)] = &[
    ("mount", 21, EPERM),
    ("umount2", 52, EPERM),
    ("reboot", 88, EPERM),
    ("swapon", 87, EPERM),
    ("settimeofday", 79, EPERM),
    ("init_module", 128, EPERM),
    ("delete_module", 129, EPERM),
    ("pivot_root", 218, EPERM),
    ("kexec_load", 347, EPERM),
    ("add_key", 309, EPERM),
    ("request_key", 310, EPERM),
    ("keyctl", 311, EPERM),
    ("unshare", 337, EPERM),
    ("perf_event_open", 364, EPERM),
    ("open_by_handle_at", 371, EPERM),
    ("setns", 375, EPERM),
    ("finit_module", 379, EPERM),
    ("bpf", 386, EPERM),
    ("userfaultfd", 388, EPERM),
    ("io_uring_setup", 425, EPERM),
    ("open_tree", 428, EPERM),
    ("fsopen", 430, EPERM),
    ("clone3", 435, ENOSYS),
];

/// System calls that are allowed or blocked depending on their arguments.
const ARGUMENT_FILTERED_SYSCALLS: &[(&str, i64, &str, &str)] = &[
    ("a TCP socket", libc::SYS_socket, "2,1,0", "OK"),
    ("a Unix socket", libc::SYS_socket, "1,1,0", "OK"),
    ("a netlink socket", libc::SYS_socket, "16,3,0", "OK"),
    ("AF_ALG", libc::SYS_socket, "38,5,0", EPERM),
    ("AF_VSOCK", libc::SYS_socket, "40,1,0", EPERM),
    ("personality query", libc::SYS_personality, "0xffffffff", "OK"),
    ("PER_LINUX", libc::SYS_personality, "0", "OK"),
    ("ADDR_NO_RANDOMIZE", libc::SYS_personality, "0x0040000", EPERM),
    ("READ_IMPLIES_EXEC", libc::SYS_personality, "0x0400000", EPERM),
    ("a fork", libc::SYS_clone, "17", "OK"),
    ("a mount namespace", libc::SYS_clone, "0x00020011", EPERM),
    ("a cgroup namespace", libc::SYS_clone, "0x02000011", EPERM),
    ("a UTS namespace", libc::SYS_clone, "0x04000011", EPERM),
    ("an IPC namespace", libc::SYS_clone, "0x08000011", EPERM),
    ("a user namespace", libc::SYS_clone, "0x10000011", EPERM),
    ("a PID namespace", libc::SYS_clone, "0x20000011", EPERM),
    ("a network namespace", libc::SYS_clone, "0x40000011", EPERM),
];

/// Makes the system calls in one container and returns the result of each.
fn try_syscalls(fixture: &Fixture, flags: &[&str], calls: &[String]) -> Vec<String> {
    let command: Vec<&str> = ["/probe", "calls"]
        .into_iter()
        .chain(calls.iter().map(String::as_str))
        .collect();
    let output = fixture.run_in_container(flags, &command);
    let results: Vec<String> = output.lines().map(ToOwned::to_owned).collect();
    assert_eq!(results.len(), calls.len(), "{output}");
    results
}

/// Asserts the expected results, reporting all mismatches at once.
fn assert_results<'a>(
    results: &[String],
    expected: impl Iterator<Item = (&'a str, &'a str)>,
    is_ignored: impl Fn(&str) -> bool,
) {
    let mismatches: Vec<String> = results
        .iter()
        .zip(expected)
        .filter(|(actual, (name, expected))| actual != expected && !is_ignored(name))
        .map(|(actual, (name, expected))| format!("{name}: {actual}, not {expected}"))
        .collect();
    assert!(mismatches.is_empty(), "{}", mismatches.join("\n"));
}

/// Cases to ignore on the reference daemon, because dockerd 20.10 does not block them in the same way.
fn ignored_on_reference(fixture: &Fixture) -> &'static [&'static str] {
    let differs = fixture.engine.skip_if_reference_differs(
        "dockerd 20.10 allows io_uring and vsock, and Debian's returns EPERM where newer ones return ENOSYS",
    );
    if differs {
        &[
            "io_uring_setup",
            "io_uring_enter",
            "io_uring_register",
            "AF_VSOCK",
            "AF_ALG",
            "number 999",
            "getpid of x32",
        ]
    } else {
        &[]
    }
}

#[test]
fn seccomp_blocks_every_forbidden_syscall() {
    let fixture = Fixture::new();
    let ignored = ignored_on_reference(&fixture);
    let calls: Vec<String> = BLOCKED_SYSCALLS
        .iter()
        .map(|(_, number, _)| number.to_string())
        .collect();
    // The same filter applies to root, to other users, and after an exec.
    for flags in [&[][..], &["-u", "app"], &["--cap-drop", "ALL"], &["--init"]] {
        let results = try_syscalls(&fixture, flags, &calls);
        assert_results(
            &results,
            BLOCKED_SYSCALLS.iter().map(|(name, _, expected)| (*name, *expected)),
            |name| ignored.contains(&name),
        );
    }
    // Control case: without seccomp the results differ, so the test would detect a missing filter.
    let unconfined = try_syscalls(&fixture, &["--security-opt", "seccomp=unconfined"], &calls);
    let passed = unconfined
        .iter()
        .zip(BLOCKED_SYSCALLS)
        .filter(|(actual, (_, _, expected))| *actual != expected);
    assert!(passed.count() > 10, "{unconfined:?}");
    fixture.finish();
}

#[cfg(target_arch = "x86_64")]
#[test]
fn i386_abi_does_not_bypass_seccomp() {
    let fixture = Fixture::new();
    let ignored = ignored_on_reference(&fixture);
    let calls: Vec<String> = BLOCKED_SYSCALLS_I386
        .iter()
        .map(|(_, number, _)| format!("i{number}"))
        .chain(["i20".to_owned()])
        .collect();
    let results = try_syscalls(&fixture, &[], &calls);
    let ordinary = [("getpid", "OK")];
    let expected = BLOCKED_SYSCALLS_I386
        .iter()
        .map(|(name, _, expected)| (*name, *expected));
    assert_results(&results, expected.chain(ordinary), |name| ignored.contains(&name));
    fixture.finish();
}

/// Unlike on x86-64, only a 32-bit program can use the 32-bit ABI.
#[cfg(target_arch = "aarch64")]
#[test]
fn arm32_abi_does_not_bypass_seccomp() {
    let Ok(program) = std::env::var("BERTH_TEST_PROBE_32") else {
        return berth_harness::report_skip("32-bit programs, without BERTH_TEST_PROBE_32");
    };
    let mut fixture = Fixture::new();
    fixture.probe_mount = format!("{program}:/probe:ro");

    let cases = [BLOCKED_SYSCALLS_ARM32, &[("getpid", 20, "OK")]].concat();
    let calls: Vec<String> = cases.iter().map(|(_, number, _)| number.to_string()).collect();
    let results = try_syscalls(&fixture, &[], &calls);
    let expected = cases.iter().map(|(name, _, expected)| (*name, *expected));
    assert_results(&results, expected, |_| false);
    fixture.finish();
}

#[test]
fn seccomp_filters_by_syscall_arguments() {
    let fixture = Fixture::new();
    let ignored = ignored_on_reference(&fixture);
    let calls: Vec<String> = ARGUMENT_FILTERED_SYSCALLS
        .iter()
        .map(|(_, number, arguments, _)| format!("{number},{arguments}"))
        .collect();
    let results = try_syscalls(&fixture, &[], &calls);
    let expected = ARGUMENT_FILTERED_SYSCALLS
        .iter()
        .map(|(name, _, _, expected)| (*name, *expected));
    assert_results(&results, expected, |name| ignored.contains(&name));
    fixture.finish();
}

#[test]
fn added_capability_allows_only_its_own_syscalls() {
    let fixture = Fixture::new();
    // Each case: a capability, a syscall that it allows, and one that stays blocked. With zero arguments, an
    // allowed call returns something other than the filter's `EPERM`.
    for (capability, allowed, blocked) in [
        ("SYS_ADMIN", libc::SYS_unshare, libc::SYS_keyctl),
        ("SYS_ADMIN", libc::SYS_fsopen, libc::SYS_kexec_load),
        ("SYS_PTRACE", libc::SYS_kcmp, libc::SYS_unshare),
        ("SYS_NICE", libc::SYS_get_mempolicy, libc::SYS_move_pages),
        ("DAC_READ_SEARCH", libc::SYS_open_by_handle_at, libc::SYS_bpf),
    ] {
        let calls = [allowed.to_string(), blocked.to_string()];
        let results = try_syscalls(&fixture, &["--cap-add", capability], &calls);
        assert_ne!(results[0], EPERM, "{capability} allows {allowed}");
        assert_eq!(results[1], EPERM, "{capability} does not allow {blocked}");
        assert_eq!(try_syscalls(&fixture, &[], &calls[..1])[0], EPERM, "{allowed}");
    }
    fixture.finish();
}

#[test]
fn seccomp_also_applies_to_exec_processes() {
    let fixture = Fixture::new();
    let ignored = ignored_on_reference(&fixture);
    let args = [
        &["run", "-d", "--name", "box", "-v", &fixture.probe_mount][..],
        &["app", "sleep", "1000"],
    ];
    fixture.docker.ok(&args.concat());
    let numbers: Vec<String> = BLOCKED_SYSCALLS
        .iter()
        .map(|(_, number, _)| number.to_string())
        .collect();
    for flags in [&["exec"][..], &["exec", "-u", "app"]] {
        let command = ["box", "/probe", "calls"].into_iter();
        let args: Vec<&str> = flags
            .iter()
            .copied()
            .chain(command)
            .chain(numbers.iter().map(String::as_str))
            .collect();
        let output = fixture.docker.ok(&args);
        let results: Vec<String> = output.lines().map(ToOwned::to_owned).collect();
        assert_results(
            &results,
            BLOCKED_SYSCALLS.iter().map(|(name, _, expected)| (*name, *expected)),
            |name| ignored.contains(&name),
        );
    }
    fixture.docker.ok(&["rm", "-f", "box"]);
    fixture.finish();
}
