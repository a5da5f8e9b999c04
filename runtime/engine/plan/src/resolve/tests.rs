//! Table-driven tests for cases that the golden plans in `tests/` do not cover.

use std::path::PathBuf;

use berth_wire::docker::{ContainerConfig, CreateRequest, ImageConfig, Words};

use super::*;
use crate::host_features::{Architecture, CgroupLayout};

fn test_host_features() -> HostFeatures {
    HostFeatures {
        cgroup: CgroupLayout::V2 {
            mount: PathBuf::from("/cg"),
            controllers: vec!["pids".to_owned()],
        },
        swap_limit: false,
        cpu_quota: false,
        io_weight: None,
        cpus: 4,
        cpu_list: String::new(),
        node_list: String::new(),
        memory_total: 0,
        last_capability: 40,
        bounding: u64::MAX,
        seccomp: true,
        apparmor: None,
        selinux: Some(crate::Selinux::default()),
        architecture: Some(Architecture::X86_64),
        kcore: false,
        ipv6: false,
        thermal_throttle: Vec::new(),
        users: None,
        kernel_release: String::new(),
        hostname: String::new(),
        data_dir: std::path::PathBuf::new(),
    }
}

fn resolve_request_json(request: &str, features: &HostFeatures) -> Result<Spec, PlanError> {
    let mut request: CreateRequest = serde_json::from_str(request).unwrap();
    request.config.cmd = Some(Words(vec!["true".to_owned()]));
    resolve(&request, &ImageConfig::default(), "abcdef", "name", features)
}

fn resolve_error_message(request: &str, features: &HostFeatures) -> String {
    resolve_request_json(request, features).unwrap_err().to_string()
}

#[test]
fn options_unsupported_by_the_host_are_rejected() {
    let features = test_host_features();
    let with_swap = r#"{"HostConfig":{"Memory":10000000,"MemorySwap":20000000}}"#;
    let no_memory = "the kernel has no memory cgroup controller, or it is not mounted: add cgroup_enable=memory to \
                     the kernel's command line, and reboot";
    let without_swap_accounting = HostFeatures {
        cgroup: CgroupLayout::V2 {
            mount: PathBuf::from("/cg"),
            controllers: vec!["memory".to_owned()],
        },
        ..test_host_features()
    };
    assert_eq!(
        resolve_error_message(with_swap, &without_swap_accounting),
        "MemorySwap cannot be set: the kernel has no swap accounting, or the cgroup is not mounted"
    );

    for (request, expected) in [
        (r#"{"HostConfig":{"Memory":10000000}}"#, no_memory),
        (with_swap, no_memory),
        (
            r#"{"HostConfig":{"CpuShares":5}}"#,
            "the kernel has no cpu cgroup controller, or it is not mounted",
        ),
        (
            r#"{"HostConfig":{"NanoCpus":1000000000}}"#,
            "CPU time cannot be limited: the kernel does not support it",
        ),
        (
            r#"{"HostConfig":{"Binds":["/usr/:/b:z"]}}"#,
            "SELinux relabeling of /usr is not allowed",
        ),
    ] {
        assert_eq!(resolve_error_message(request, &features), expected, "{request}");
    }
    assert_eq!(
        resolve_request_json(r#"{"HostConfig":{"PidsLimit":7}}"#, &features)
            .unwrap()
            .limits
            .pids,
        Some(7)
    );
}

#[test]
fn host_without_seccomp_requires_unconfined() {
    for features in [
        HostFeatures {
            seccomp: false,
            ..test_host_features()
        },
        HostFeatures {
            architecture: None,
            ..test_host_features()
        },
    ] {
        assert_eq!(resolve_error_message("{}", &features), PlanError::NoSeccomp.to_string());
        let open = r#"{"HostConfig":{"SecurityOpt":["seccomp:unconfined"]}}"#;
        assert!(!resolve_request_json(open, &features).unwrap().seccomp);
    }
}

#[test]
fn capabilities_are_limited_by_the_daemon_and_the_kernel() {
    let set = |request: &str, features: &HostFeatures| resolve_request_json(request, features).unwrap().capabilities;
    let all = r#"{"HostConfig":{"CapAdd":["all"]}}"#;
    assert_eq!(set("{}", &test_host_features()), 0xa804_25fb);
    assert_eq!(set(all, &test_host_features()), 0x1ff_ffff_ffff);
    let old = HostFeatures {
        last_capability: 37,
        ..test_host_features()
    };
    assert_eq!(set(all, &old), 0x3f_ffff_ffff);
    assert_eq!(
        resolve_error_message(r#"{"HostConfig":{"CapAdd":["BPF"]}}"#, &old),
        "capability CAP_BPF cannot be added: the daemon itself does not have it"
    );
    let restricted = HostFeatures {
        bounding: 1,
        ..test_host_features()
    };
    assert_eq!(set("{}", &restricted), 1);
    let highest = HostFeatures {
        last_capability: 255,
        ..test_host_features()
    };
    assert_eq!(set(all, &highest), u64::MAX);
    // A capability that is both added and dropped is kept. Adding `ALL` grants all but those dropped by name.
    assert_eq!(
        set(
            r#"{"HostConfig":{"CapAdd":["CHOWN"],"CapDrop":["CHOWN"]}}"#,
            &test_host_features()
        ) & 1,
        1
    );
    assert_eq!(
        set(
            r#"{"HostConfig":{"CapAdd":["ALL"],"CapDrop":["CHOWN"]}}"#,
            &test_host_features()
        ) & 1,
        0
    );
    assert_eq!(
        set(
            r#"{"HostConfig":{"CapAdd":["ALL"],"CapDrop":["ALL"]}}"#,
            &test_host_features()
        ),
        0x1ff_ffff_ffff
    );
}

#[test]
fn parses_stop_signals() {
    let signal = |text: &str| {
        let config = ContainerConfig {
            stop_signal: text.to_owned(),
            ..ContainerConfig::default()
        };
        process::resolve_stop_signal(&config, &ImageConfig::default()).ok()
    };
    for (text, number) in [
        ("", Some(0)),
        ("SIGTERM", Some(15)),
        ("term", Some(15)),
        ("9", Some(9)),
        ("64", Some(64)),
        ("SIGRTMIN+3", Some(37)),
        ("RTMAX-1", Some(63)),
        ("RTMIN", Some(34)),
        ("0", None),
        ("65", None),
        ("-1", None),
        ("300", None),
        ("RTMIN+31", None),
        ("RTMAX+1", None),
        ("SIGSIGTERM", None),
        ("SIG", None),
    ] {
        assert_eq!(signal(text), number, "{text:?}");
    }
}

#[test]
fn image_config_supplies_defaults() {
    let request: CreateRequest = serde_json::from_str(r#"{"HostConfig":{"NetworkMode":"host"}}"#).unwrap();
    let image: ImageConfig =
        serde_json::from_str(r#"{"Cmd":["a"],"User":"web","StopSignal":"SIGINT","WorkingDir":"/w","Env":["A=1"]}"#)
            .unwrap();
    let spec = resolve(&request, &image, "abcdef", "name", &test_host_features()).unwrap();
    assert_eq!((spec.user.as_str(), spec.stop_signal), ("web", 2));
    assert_eq!(spec.working_dir, PathBuf::from("/w"));
    assert_eq!(spec.command, ["a"]);
    assert_eq!(spec.hostname, "abcdef", "the host has no name");
    assert!(spec.env.contains(&"A=1".to_owned()));
}

#[test]
fn paths_are_cleaned() {
    for (text, expected) in [
        ("/", Some("/")),
        ("/a/", Some("/a")),
        ("//a//b", Some("/a/b")),
        ("/a/./b/../c", Some("/a/c")),
        ("/../..", Some("/")),
        ("", None),
        ("a", None),
        ("/a\0", None),
    ] {
        assert_eq!(
            mounts::normalize_absolute_path(text),
            expected.map(PathBuf::from),
            "{text:?}"
        );
    }
}

#[test]
fn mount_host_and_port_counts_are_limited() {
    let features = test_host_features();
    let list = |count: usize, one: &dyn Fn(usize) -> String| (0..count).map(one).collect::<Vec<_>>().join(",");
    let mounts = list(257, &|index| format!("\"/h:/m{index}\""));
    assert_eq!(
        resolve_error_message(&format!(r#"{{"HostConfig":{{"Binds":[{mounts}]}}}}"#), &features),
        "too many mounts: the limit is 256"
    );
    let hosts = list(1025, &|index| format!("\"h{index}:1.2.3.4\""));
    assert_eq!(
        resolve_error_message(&format!(r#"{{"HostConfig":{{"ExtraHosts":[{hosts}]}}}}"#), &features),
        "too many DNS or extra host entries: the limit is 1024"
    );
    let ports = r#"{"ExposedPorts":{"1-65535/tcp":{}},"HostConfig":{"PublishAllPorts":true}}"#;
    assert_eq!(
        resolve_error_message(ports, &features),
        "too many published ports: the limit is 4096, and 131070 for ranges mapped to host ranges of the same size"
    );
}

#[test]
fn many_ports_are_merged_into_ranges() {
    let binding = |port: u32, host: u32| format!(r#""{port}/udp":[{{"HostPort":"{host}"}}]"#);
    let published = |bindings: Vec<String>| {
        let request = format!(r#"{{"HostConfig":{{"PortBindings":{{{}}}}}}}"#, bindings.join(","));
        let ranges = resolve_request_json(&request, &test_host_features())
            .expect("valid request")
            .published;
        let ranges = ranges.into_iter().filter(|row| row.host_ip.is_ipv4());
        ranges
            .map(|row| (row.container_port, row.host_port, row.more))
            .collect::<Vec<_>>()
    };
    // Up to 4096 ports, each is reserved with its own socket and none are merged into ranges.
    let few = published((1..=4096).map(|port| binding(port, port)).collect());
    assert_eq!((few.len(), few[0]), (4096, (1, 1, 0)));
    let all = published((1..=65_535).map(|port| binding(port, port)).collect());
    assert_eq!(all, [(1, 1, 65_534)]);
    let single = binding(5060, 15_060);
    let range = (10_000..=20_000).map(|port| binding(port, port + 10_000));
    let gap = range.filter(|text| !text.starts_with(r#""15000/"#));
    assert_eq!(
        published(gap.chain([single]).collect()),
        [(5060, 15_060, 0), (10_000, 20_000, 4999), (15_001, 25_001, 4999)]
    );
}

#[test]
fn cgroup_parent_is_validated() {
    let features = test_host_features();
    let parent = |path: &str| {
        let request = format!(r#"{{"HostConfig":{{"CgroupParent":"{path}"}}}}"#);
        resolve_request_json(&request, &features).map(|spec| spec.cgroup_parent)
    };
    let name = "a".repeat(255);
    let longest = format!("/{name}/{name}");
    for (path, expected) in [
        ("", None),
        ("/", Some("")),
        ("/a", Some("a")),
        ("a/b.slice", Some("a/b.slice")),
        ("/user@1000.service/..a", Some("user@1000.service/..a")),
        (&longest, Some(&longest[1..])),
    ] {
        assert_eq!(parent(path), Ok(expected.map(ToOwned::to_owned)), "{path}");
    }
    for (path, reason) in [
        (format!("/{name}a"), "a name in it is longer than 255 bytes"),
        (format!("{longest}a"), "longer than 512 bytes"),
        ("/a/.".to_owned(), "an empty name, '.' and '..' are not allowed in it"),
    ] {
        let message = parent(&path).unwrap_err().to_string();
        assert_eq!(message, format!("invalid CgroupParent: {path:?}: {reason}"));
    }
}

#[test]
fn unknown_syscalls_in_deny_rules_are_reported() {
    let features = test_host_features();
    for (profile, expected) in [
        (
            r#"{"defaultAction":"SCMP_ACT_ALLOW","syscalls":[
                {"names":["ptrce","mkdir"],"action":"SCMP_ACT_ERRNO"},
                {"name":"Mount","action":"SCMP_ACT_KILL"},
                {"names":["opnat"],"action":"SCMP_ACT_ALLOW"},
                {"names":["vm86","arm_fadvise64_64"],"action":"SCMP_ACT_ERRNO"},
                {"names":["s390_runtime_instr"],"action":"SCMP_ACT_ERRNO","includes":{"arches":["s390x"]}}]}"#,
            vec!["Mount", "ptrce"],
        ),
        // A misspelled syscall is not reported for a default-deny profile, which blocks the real one anyway.
        (
            r#"{"defaultAction":"SCMP_ACT_ERRNO","syscalls":[{"names":["ptrce"],"action":"SCMP_ACT_KILL"}]}"#,
            vec![],
        ),
    ] {
        let option = serde_json::json!({ "HostConfig": { "SecurityOpt": [format!("seccomp={profile}")] } });
        let spec = resolve_request_json(&option.to_string(), &features).unwrap();
        assert_eq!(crate::unknown_syscalls(&spec, &features), expected);
    }
}
