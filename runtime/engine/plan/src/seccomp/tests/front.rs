//! Tests for the seccomp filters of the API front-end and the HTTPS proxy.

use super::*;

#[test]
fn frontend_filter_allows_socket_io_and_denies_the_rest() {
    let filter = Filter {
        program: api_listener_filter(Architecture::X86_64),
        architecture: Architecture::X86_64,
    };
    let call = |name: &str, arguments: &[u64]| filter.verdict_for(X86_64, name, arguments);
    for name in ["read", "sendmsg", "accept4", "futex", "exit_group"] {
        assert_eq!(call(name, &[]), Verdict::Allow, "{name}");
    }
    let denied = "openat open stat socket connect bind listen ioctl dup2 pwrite64 lseek ftruncate clone3 setrlimit \
                   tgkill shmat memfd_create pkey_mprotect msgget";
    for name in denied.split_whitespace() {
        assert_ne!(call(name, &[]), Verdict::Allow, "{name}");
    }
    for name in "execve ptrace clone fork vfork bpf mount io_uring_setup".split_whitespace() {
        assert_eq!(call(name, &[]), Verdict::Kill, "{name}");
    }
    let raw = |abi, number| evaluate_filter(&filter.program, abi, number, [0; 6]).0;
    assert_eq!(raw(X86_64, NEWEST_KNOWN_SYSCALL + 1), ENOSYS_VERDICT);
    for (abi, number) in [(I386, 3), (AARCH64, 63), (X86_64, 0x4000_0000)] {
        assert_eq!(raw(abi, number), Verdict::Kill, "{abi:#x} {number}");
    }
}

#[test]
fn frontend_filter_restricts_syscall_arguments() {
    let filter = Filter {
        program: api_listener_filter(Architecture::X86_64),
        architecture: Architecture::X86_64,
    };
    let call = |name: &str, arguments: &[u64]| filter.verdict_for(X86_64, name, arguments);
    // Memory: readable and writable, never executable.
    assert_eq!(call("mmap", &[0, 4096, 3]), Verdict::Allow);
    assert_eq!(call("mmap", &[0, 4096, 7]), EPERM_VERDICT);
    assert_eq!(call("mprotect", &[0, 4096, 5]), EPERM_VERDICT);
    // Only non-blocking Unix stream socket pairs are allowed.
    assert_eq!(call("socketpair", &[1, 0x8_0801]), Verdict::Allow);
    for (domain, kind) in [(1, 0x8_0001), (1, 0x8_0802), (2, 0x8_0801), (1 << 32 | 1, 0x8_0801)] {
        assert_eq!(call("socketpair", &[domain, kind]), EPERM_VERDICT, "{domain} {kind:#x}");
    }
    assert_eq!(call("sendto", &[3, 1, 1, 0, 0]), Verdict::Allow);
    assert_eq!(call("sendto", &[3, 1, 1, 0, 1]), EPERM_VERDICT);
    assert_eq!(call("setsockopt", &[3, 6, 1]), Verdict::Allow);
    // Socket options that attach BPF programs are denied.
    for option in [26, 50, 52] {
        assert_eq!(call("setsockopt", &[3, 1, option]), EPERM_VERDICT, "{option}");
    }
    // `SO_ERROR` is allowed, but `SO_PEERPIDFD` is not.
    assert_eq!(call("getsockopt", &[3, 1, 4]), Verdict::Allow);
    assert_eq!(call("getsockopt", &[3, 1, 77]), EPERM_VERDICT);
    assert_eq!(call("fcntl", &[3, 1030]), Verdict::Allow);
    assert_eq!(call("fcntl", &[3, 4, 0]), EPERM_VERDICT);
    assert_eq!(call("prlimit64", &[0, 7, 0, 1]), Verdict::Allow);
    assert_eq!(call("prlimit64", &[0, 7, 1, 0]), EPERM_VERDICT);
}

#[test]
fn proxy_filter_adds_only_tcp_connections() {
    let filter = Filter {
        program: https_proxy_filter(Architecture::X86_64),
        architecture: Architecture::X86_64,
    };
    let call = |name: &str, arguments: &[u64]| filter.verdict_for(X86_64, name, arguments);
    for protocol in [0, 6] {
        assert_eq!(call("socket", &[2, 0x8_0801, protocol]), Verdict::Allow);
    }
    // Blocking, UDP, MPTCP, IPv6 and Unix sockets.
    for arguments in [[2, 1, 0], [2, 0x802, 0], [2, 0x801, 262], [10, 0x801, 0], [1, 0x801, 0]] {
        assert_eq!(call("socket", &arguments), EPERM_VERDICT, "{arguments:?}");
    }
    assert_eq!(call("connect", &[3, 1, 16]), Verdict::Allow);
    for name in ["bind", "listen", "socketpair", "sendmmsg", "openat"] {
        assert_eq!(call(name, &[1, 0x801]), EPERM_VERDICT, "{name}");
    }
    // TCP Fast Open, by flag and by option.
    assert_eq!(call("sendmsg", &[3, 1, 0x4000]), Verdict::Allow);
    assert_eq!(call("sendmsg", &[3, 1, 0x2000_0000]), EPERM_VERDICT);
    assert_eq!(call("setsockopt", &[3, 6, 30]), EPERM_VERDICT);
    assert_eq!(call("execve", &[]), Verdict::Kill);
}

#[test]
fn frontend_filter_uses_valid_syscall_names() {
    let [native, _] = tables::for_architecture(Architecture::X86_64);
    for name in super::super::front::syscall_names() {
        assert!(native.numbers.contains_key(name), "{name}");
    }
    let other = api_listener_filter(Architecture::Aarch64);
    let [native, _] = tables::for_architecture(Architecture::Aarch64);
    let call = |name| evaluate_filter(&other, AARCH64, native.numbers[name], [0; 6]).0;
    assert_eq!(
        [call("read"), call("epoll_pwait"), call("openat"), call("execve")],
        [Verdict::Allow, Verdict::Allow, EPERM_VERDICT, Verdict::Kill]
    );
}
