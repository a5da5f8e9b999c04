//! Tests of compiled seccomp filters, run in a BPF interpreter.

mod front;

use super::*;

const X86_64: u32 = 0xc000_003e;
const I386: u32 = 0x4000_0003;
const AARCH64: u32 = 0xc000_00b7;
const ARM: u32 = 0x4000_0028;

const SYS_ADMIN: u64 = 1 << 21;

#[derive(Debug, Clone, Copy, PartialEq, Eq)]
enum Verdict {
    Allow,
    Errno(u32),
    Kill,
}

const EPERM_VERDICT: Verdict = Verdict::Errno(1);
const ENOSYS_VERDICT: Verdict = Verdict::Errno(38);

/// Evaluates the filter. Returns the verdict and the number of instructions executed.
fn evaluate_filter(program: &[u64], abi: u32, number: u32, arguments: [u64; 6]) -> (Verdict, usize) {
    let call = Syscall { abi, number, arguments };
    let (return_value, steps) = run_bpf_filter(program, call).expect("valid BPF program");
    let verdict = match return_value & 0xffff_0000 {
        0x7fff_0000 => Verdict::Allow,
        0x0005_0000 => Verdict::Errno(return_value & 0xffff),
        0x8000_0000 => Verdict::Kill,
        other => panic!("no such action: {other:#x}"),
    };
    (verdict, steps)
}

struct Filter {
    program: Vec<u64>,
    architecture: Architecture,
}

impl Filter {
    fn new(architecture: Architecture, capabilities: u64) -> Self {
        Self {
            program: default_filter(architecture, capabilities).unwrap(),
            architecture,
        }
    }

    fn number(&self, abi: u32, name: &str) -> u32 {
        let table = tables::for_architecture(self.architecture)
            .iter()
            .find(|table| table.audit == abi)
            .unwrap();
        table.numbers[name]
    }

    fn verdict_for(&self, abi: u32, name: &str, arguments: &[u64]) -> Verdict {
        let mut six = [0; 6];
        six[..arguments.len()].copy_from_slice(arguments);
        evaluate_filter(&self.program, abi, self.number(abi, name), six).0
    }
}

fn default_x86_64_filter() -> Filter {
    Filter::new(Architecture::X86_64, capabilities::DEFAULT_CAPABILITIES)
}

#[test]
fn ordinary_calls_are_allowed_and_dangerous_ones_are_not() {
    let filter = default_x86_64_filter();
    for name in [
        "read",
        "write",
        "openat",
        "execve",
        "exit_group",
        "futex",
        "chroot",
        "ptrace",
        "arch_prctl",
    ] {
        assert_eq!(filter.verdict_for(X86_64, name, &[]), Verdict::Allow, "{name}");
    }
    for name in [
        "mount",
        "umount2",
        "unshare",
        "setns",
        "bpf",
        "keyctl",
        "add_key",
        "io_uring_setup",
        "userfaultfd",
        "kexec_load",
        "pivot_root",
        "open_by_handle_at",
        "init_module",
        "reboot",
        "perf_event_open",
        "settimeofday",
    ] {
        assert_eq!(filter.verdict_for(X86_64, name, &[]), EPERM_VERDICT, "{name}");
    }
}

#[test]
fn creating_namespaces_requires_cap_sys_admin() {
    const CLONE_THREAD: u64 = 0x003d_0f00;
    let filter = default_x86_64_filter();
    assert_eq!(filter.verdict_for(X86_64, "clone", &[CLONE_THREAD]), Verdict::Allow);
    assert_eq!(filter.verdict_for(X86_64, "clone", &[17]), Verdict::Allow);
    for flag in [
        0x0002_0000,
        0x0200_0000,
        0x0400_0000,
        0x0800_0000,
        0x1000_0000,
        0x2000_0000,
        0x4000_0000,
    ] {
        assert_eq!(
            filter.verdict_for(X86_64, "clone", &[flag | 17]),
            EPERM_VERDICT,
            "{flag:#x}"
        );
        assert_eq!(
            filter.verdict_for(I386, "clone", &[flag | 17]),
            EPERM_VERDICT,
            "{flag:#x}"
        );
    }
    assert_eq!(filter.verdict_for(X86_64, "clone3", &[]), ENOSYS_VERDICT);
    let filter = Filter::new(Architecture::X86_64, capabilities::DEFAULT_CAPABILITIES | SYS_ADMIN);
    assert_eq!(filter.verdict_for(X86_64, "clone", &[0x1000_0011]), Verdict::Allow);
    for name in ["clone3", "mount", "unshare", "setns", "bpf", "fsopen"] {
        assert_eq!(filter.verdict_for(X86_64, name, &[]), Verdict::Allow, "{name}");
    }
    for name in ["init_module", "keyctl", "pivot_root", "open_by_handle_at"] {
        assert_eq!(filter.verdict_for(X86_64, name, &[]), EPERM_VERDICT, "{name}");
    }
}

#[test]
fn personality_and_socket_are_filtered_by_argument() {
    let filter = default_x86_64_filter();
    for (argument, verdict) in [
        (0, Verdict::Allow),
        (8, Verdict::Allow),
        (0x20000, Verdict::Allow),
        (0x20008, Verdict::Allow),
        (0xffff_ffff, Verdict::Allow),
        (1, EPERM_VERDICT),
        (0x004_0000, EPERM_VERDICT),
        (0x1_0004_0000, EPERM_VERDICT),
    ] {
        assert_eq!(
            filter.verdict_for(X86_64, "personality", &[argument]),
            verdict,
            "{argument:#x}"
        );
    }
    for (family, verdict) in [
        (1, Verdict::Allow),
        (2, Verdict::Allow),
        (10, Verdict::Allow),
        (16, Verdict::Allow),
        (38, EPERM_VERDICT),
        (40, EPERM_VERDICT),
        // The kernel reads the socket family as a 32-bit int, so setting the high bits must not bypass the filter.
        (0x1_0000_0026, EPERM_VERDICT),
        (0xffff_ffff_0000_0028, EPERM_VERDICT),
    ] {
        assert_eq!(filter.verdict_for(X86_64, "socket", &[family]), verdict, "{family:#x}");
        assert_eq!(filter.verdict_for(I386, "socket", &[family]), verdict, "{family:#x}");
    }
}

#[test]
fn unknown_syscalls_fail_and_foreign_abis_kill() {
    let filter = default_x86_64_filter();
    let verdict = |abi, number| evaluate_filter(&filter.program, abi, number, [0; 6]).0;
    // Unassigned syscall numbers below the newest known one get `EPERM`. Higher numbers may belong to future
    // syscalls, so they get `ENOSYS`.
    assert_eq!(verdict(X86_64, 400), EPERM_VERDICT);
    assert_eq!(verdict(X86_64, NEWEST_KNOWN_SYSCALL), EPERM_VERDICT);
    for number in [NEWEST_KNOWN_SYSCALL + 1, 1000, u32::MAX] {
        assert_eq!(verdict(X86_64, number), ENOSYS_VERDICT, "{number}");
        assert_eq!(verdict(I386, number), ENOSYS_VERDICT, "{number}");
    }
    // Syscalls of the x32 ABI fail with `ENOSYS`.
    assert_eq!(verdict(X86_64, 0x4000_0000), ENOSYS_VERDICT);
    assert_eq!(verdict(X86_64, 0x4000_0000 + 520), ENOSYS_VERDICT);
    for abi in [AARCH64, ARM, 0, u32::MAX] {
        assert_eq!(verdict(abi, 0), Verdict::Kill, "{abi:#x}");
    }
}

#[test]
fn i386_compat_syscalls_are_filtered() {
    let filter = default_x86_64_filter();
    for name in [
        "read",
        "mmap2",
        "fstat64",
        "clock_gettime64",
        "set_thread_area",
        "modify_ldt",
        "socketcall",
    ] {
        assert_eq!(filter.verdict_for(I386, name, &[]), Verdict::Allow, "{name}");
    }
    for name in ["mount", "umount", "vm86", "keyctl", "clock_settime64"] {
        assert_eq!(filter.verdict_for(I386, name, &[]), EPERM_VERDICT, "{name}");
    }
}

#[test]
fn aarch64_and_arm_syscalls_are_filtered() {
    let filter = Filter::new(Architecture::Aarch64, capabilities::DEFAULT_CAPABILITIES);
    for (abi, name, verdict) in [
        (AARCH64, "read", Verdict::Allow),
        (AARCH64, "openat", Verdict::Allow),
        (AARCH64, "clone3", ENOSYS_VERDICT),
        (AARCH64, "mount", EPERM_VERDICT),
        (ARM, "open", Verdict::Allow),
        (ARM, "cacheflush", Verdict::Allow),
        (ARM, "set_tls", Verdict::Allow),
        (ARM, "mount", EPERM_VERDICT),
    ] {
        assert_eq!(filter.verdict_for(abi, name, &[]), verdict, "{abi:#x} {name}");
    }
    assert_eq!(evaluate_filter(&filter.program, ARM, 983_043, [0; 6]).0, ENOSYS_VERDICT);
    assert_eq!(evaluate_filter(&filter.program, X86_64, 0, [0; 6]).0, Verdict::Kill);
}

/// Checks the compiled program against the profile for every syscall, ABI and single capability.
#[test]
fn compiled_program_matches_the_profile() {
    for architecture in [Architecture::X86_64, Architecture::Aarch64] {
        for capability in 0..41 {
            let set = 1 << capability;
            let filter = Filter::new(architecture, set);
            for table in tables::for_architecture(architecture) {
                let actions = actions_by_syscall(&DEFAULT_PROFILE, table, set);
                for number in 0..=NEWEST_KNOWN_SYSCALL + 1 {
                    let found = evaluate_filter(&filter.program, table.audit, number, [0; 6]).0;
                    let expected = match actions.get(&number) {
                        // All arguments are 0 here, which passes every argument test.
                        Some(Action::Allow | Action::Check { .. }) => Verdict::Allow,
                        Some(Action::Fail(errno)) => Verdict::Errno(u32::from(*errno)),
                        Some(Action::Return(_) | Action::Rules { .. }) => {
                            panic!("the default profile has no rules of its own")
                        }
                        None if number > NEWEST_KNOWN_SYSCALL => ENOSYS_VERDICT,
                        None => EPERM_VERDICT,
                    };
                    assert_eq!(found, expected, "{:#x} {number} with {set:#x}", table.audit);
                }
            }
        }
    }
}

#[test]
fn compiled_filters_are_small_and_execute_few_instructions() {
    for capabilities in [0, capabilities::DEFAULT_CAPABILITIES, u64::MAX] {
        for architecture in [Architecture::X86_64, Architecture::Aarch64] {
            let filter = Filter::new(architecture, capabilities);
            assert!(filter.program.len() < 1500, "{} instructions", filter.program.len());
            for table in tables::for_architecture(architecture) {
                for number in 0..=NEWEST_KNOWN_SYSCALL {
                    let steps = evaluate_filter(&filter.program, table.audit, number, [0; 6]).1;
                    assert!(steps < 32, "{number} takes {steps}");
                }
            }
        }
    }
}

/// Large search trees need jumps beyond the 8-bit conditional offset.
#[test]
fn large_filter_works_with_jumps_beyond_8_bit_offsets() {
    let actions: BTreeMap<u32, Action> = (0..2000).step_by(2).map(|number| (number, Action::Allow)).collect();
    let program = program::compile(&[(X86_64, actions)], 3000);
    for number in 0..2000 {
        let expected = if number % 2 == 0 { Verdict::Allow } else { EPERM_VERDICT };
        assert_eq!(
            evaluate_filter(&program, X86_64, number, [0; 6]).0,
            expected,
            "{number}"
        );
    }
    assert_eq!(evaluate_filter(&program, X86_64, 3001, [0; 6]).0, ENOSYS_VERDICT);
    assert_eq!(evaluate_filter(&program, I386, 0, [0; 6]).0, Verdict::Kill);
}

#[test]
fn syscall_tables_and_profile_are_consistent() {
    let profile: serde_json::Value = serde_json::from_str(DEFAULT_PROFILE_JSON).unwrap();
    assert_eq!(
        profile["newest_known"]["x86_64"],
        format!("file_setattr({NEWEST_KNOWN_SYSCALL})")
    );
    assert_eq!(profile["default_action"]["errno"], "EPERM");
    for text in [
        include_str!("x86_64.txt"),
        include_str!("i386.txt"),
        include_str!("aarch64.txt"),
        include_str!("arm.txt"),
    ] {
        let mut numbers = BTreeMap::new();
        for line in text.lines() {
            let (name, number) = line.split_once(' ').unwrap();
            let number: u32 = number.parse().unwrap();
            assert!(
                numbers.insert(number, name).is_none_or(|other| {
                    // Syscall numbers must be unique, except for this ARM syscall with two names.
                    other == "arm_sync_file_range" && name == "sync_file_range2"
                }),
                "{line}"
            );
        }
        assert_eq!(numbers[&NEWEST_KNOWN_SYSCALL], "file_setattr");
    }
    for capability in DEFAULT_PROFILE.allow_with_cap.keys() {
        assert!(capabilities::capability_bit(capability).is_some(), "{capability}");
    }
}

fn test_host_features() -> HostFeatures {
    HostFeatures {
        cgroup: crate::host_features::CgroupLayout::V2 {
            mount: "/cg".into(),
            controllers: Vec::new(),
        },
        swap_limit: false,
        cpu_quota: false,
        io_weight: None,
        cpus: 1,
        cpu_list: String::new(),
        node_list: String::new(),
        memory_total: 0,
        last_capability: 40,
        bounding: u64::MAX,
        seccomp: true,
        apparmor: None,
        selinux: None,
        architecture: Some(Architecture::X86_64),
        kcore: false,
        ipv6: false,
        thermal_throttle: Vec::new(),
        users: None,
        kernel_release: "6.18.0-x".to_owned(),
        hostname: String::new(),
        data_dir: std::path::PathBuf::new(),
    }
}

fn custom_filter(profile: &str, capabilities: u64) -> Filter {
    Filter {
        program: compile_custom(profile, Architecture::X86_64, capabilities, &test_host_features()).unwrap(),
        architecture: Architecture::X86_64,
    }
}

#[test]
fn custom_profile_rules_are_applied() {
    let profile = r#"{"defaultAction":"SCMP_ACT_ERRNO","defaultErrnoRet":38,
        "archMap":[{"architecture":"SCMP_ARCH_X86_64","subArchitectures":["SCMP_ARCH_X86","SCMP_ARCH_X32"]}],
        "syscalls":[
        {"names":["read","nosuchcall"],"action":"SCMP_ACT_ALLOW","args":null,"comment":"","includes":{},"excludes":{}},
        {"names":["mkdir"],"action":"SCMP_ACT_ERRNO","errnoRet":28},
        {"names":["mount"],"action":"SCMP_ACT_ALLOW","includes":{"caps":["CAP_SYS_ADMIN"]}},
        {"names":["chmod"],"action":"SCMP_ACT_ALLOW","excludes":{"caps":["CAP_SYS_ADMIN"]}},
        {"names":["ptrace"],"action":"SCMP_ACT_ALLOW","includes":{"minKernel":"4.8"}},
        {"names":["bpf"],"action":"SCMP_ACT_ALLOW","includes":{"minKernel":"99.1"}},
        {"names":["sync"],"action":"SCMP_ACT_ALLOW","includes":{"arches":["arm64"]}}]}"#;
    for (abi, capabilities, name, expected) in [
        (X86_64, 0, "read", Verdict::Allow),
        (I386, 0, "read", Verdict::Allow),
        (X86_64, 0, "write", ENOSYS_VERDICT),
        (X86_64, 0, "mkdir", Verdict::Errno(28)),
        (X86_64, 0, "mount", ENOSYS_VERDICT),
        (X86_64, SYS_ADMIN, "mount", Verdict::Allow),
        (X86_64, 0, "chmod", Verdict::Allow),
        (X86_64, SYS_ADMIN, "chmod", ENOSYS_VERDICT),
        (X86_64, 0, "ptrace", Verdict::Allow),
        (X86_64, 0, "bpf", ENOSYS_VERDICT),
        (X86_64, 0, "sync", ENOSYS_VERDICT),
    ] {
        let filter = custom_filter(profile, capabilities);
        assert_eq!(filter.verdict_for(abi, name, &[]), expected, "{name}");
    }
    // An ABI that the profile does not list kills the process.
    let native_only = custom_filter(r#"{"defaultAction":"SCMP_ACT_ALLOW"}"#, 0);
    assert_eq!(native_only.verdict_for(X86_64, "write", &[]), Verdict::Allow);
    assert_eq!(native_only.verdict_for(I386, "write", &[]), Verdict::Kill);
    // x32 syscalls cannot bypass a denylist.
    assert_eq!(
        evaluate_filter(&native_only.program, X86_64, 0x4000_0001, [0; 6]).0,
        ENOSYS_VERDICT
    );
}

#[test]
fn arguments_are_compared_as_64_bit_values() {
    const ABOVE_32_BITS: u64 = 0x1_0000_0005;
    for (op, value, two, argument, is_match) in [
        ("EQ", 5_u64, 0_u64, 5_u64, true),
        ("EQ", 5, 0, ABOVE_32_BITS, false),
        ("EQ", ABOVE_32_BITS, 0, ABOVE_32_BITS, true),
        ("NE", 5, 0, 5, false),
        ("NE", 5, 0, ABOVE_32_BITS, true),
        ("GT", 5, 0, 5, false),
        ("GT", 5, 0, 6, true),
        ("GT", 6, 0, ABOVE_32_BITS, true),
        ("GT", ABOVE_32_BITS, 0, 6, false),
        ("GE", 5, 0, 5, true),
        ("GE", ABOVE_32_BITS, 0, ABOVE_32_BITS, true),
        ("GE", ABOVE_32_BITS, 0, ABOVE_32_BITS - 1, false),
        ("LT", 5, 0, 5, false),
        ("LT", 5, 0, 4, true),
        ("LT", ABOVE_32_BITS, 0, 7, true),
        ("LT", 7, 0, ABOVE_32_BITS, false),
        ("LE", 5, 0, 5, true),
        ("LE", 5, 0, 6, false),
        ("LE", 7, 0, ABOVE_32_BITS, false),
        ("MASKED_EQ", 0xf0, 0x10, 0x1f, true),
        ("MASKED_EQ", 0xf0, 0x10, 0x2f, false),
        ("MASKED_EQ", 0xf_0000_0000_u64, 0x1_0000_0000_u64, ABOVE_32_BITS, true),
    ] {
        let profile = format!(
            r#"{{"defaultAction":"SCMP_ACT_ERRNO","syscalls":[{{"names":["lseek"],"action":"SCMP_ACT_ALLOW",
            "args":[{{"index":1,"value":{value},"valueTwo":{two},"op":"SCMP_CMP_{op}"}}]}}]}}"#
        );
        let expected = if is_match { Verdict::Allow } else { EPERM_VERDICT };
        let found = custom_filter(&profile, 0).verdict_for(X86_64, "lseek", &[0, argument]);
        assert_eq!(found, expected, "{argument:#x} {op} {value:#x}");
    }
    // Conditions within a rule are ANDed; separate rules are ORed.
    let profile = r#"{"defaultAction":"SCMP_ACT_ERRNO","syscalls":[
        {"names":["lseek"],"action":"SCMP_ACT_ALLOW","args":[{"index":0,"value":1,"op":"SCMP_CMP_EQ"},
        {"index":2,"value":2,"op":"SCMP_CMP_GE"}]},
        {"names":["lseek"],"action":"SCMP_ACT_ALLOW","args":[{"index":0,"value":9,"op":"SCMP_CMP_EQ"}]}]}"#;
    let filter = custom_filter(profile, 0);
    for (arguments, expected) in [
        ([1, 0, 2], Verdict::Allow),
        ([1, 0, 1], EPERM_VERDICT),
        ([2, 0, 2], EPERM_VERDICT),
        ([9, 0, 0], Verdict::Allow),
    ] {
        assert_eq!(
            filter.verdict_for(X86_64, "lseek", &arguments),
            expected,
            "{arguments:?}"
        );
    }
}

#[test]
fn malformed_profiles_are_rejected_without_panic() {
    let good = r#"{"defaultAction":"SCMP_ACT_ERRNO","syscalls":[{"names":["lseek"],"action":"SCMP_ACT_ALLOW","args":[{"index":1,"value":1,"op":"SCMP_CMP_EQ"}]}]}"#;
    for cut in 0..good.len() {
        let result = compile_custom(&good[..cut], Architecture::X86_64, 0, &test_host_features());
        assert!(result.is_err(), "{cut}");
    }
    for bad in [
        r#"{"defaultAction":"SCMP_ACT_ERRNO","defaultErrnoRet":5000}"#,
        r#"{"defaultAction":"SCMP_ACT_ERRNO","syscalls":[{"names":["read"],"action":"x"}]}"#,
        r#"{"defaultAction":"SCMP_ACT_ERRNO","syscalls":[{"names":["read"],"action":"SCMP_ACT_ALLOW","args":[{"index":6,"value":1,"op":"SCMP_CMP_EQ"}]}]}"#,
        r#"{"defaultAction":"SCMP_ACT_ERRNO","syscalls":[{"names":["read"],"action":"SCMP_ACT_ALLOW","args":[{"index":0,"value":-1,"op":"SCMP_CMP_EQ"}]}]}"#,
        r#"{"defaultAction":"SCMP_ACT_ALLOW","listenerPath":"/x"}"#,
    ] {
        let result = compile_custom(bad, Architecture::X86_64, 0, &test_host_features()).unwrap_err();
        assert!(matches!(result, PlanError::Profile(_)), "{result}");
    }
    let many = |count: usize| {
        let one = r#"{"index":1,"value":1,"op":"SCMP_CMP_EQ"}"#;
        let list = vec![one; count].join(",");
        format!(
            r#"{{"defaultAction":"SCMP_ACT_ERRNO","syscalls":[{{"names":["read"],"action":"SCMP_ACT_ALLOW","args":[{list}]}}]}}"#
        )
    };
    let result = compile_custom(&many(1000), Architecture::X86_64, 0, &test_host_features()).unwrap_err();
    assert!(matches!(result, PlanError::FilterTooLong(_)), "{result}");
}
