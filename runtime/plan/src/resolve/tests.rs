//! Tables for what the plans in `tests/` do not show.

use std::path::PathBuf;

use berth_wire::docker::{ContainerConfig, CreateRequest, ImageConfig, Words};

use super::*;
use crate::facts::{Architecture, CgroupLayout};

fn facts() -> Facts {
    Facts {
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

fn spec(request: &str, facts: &Facts) -> Result<Spec, PlanError> {
    let mut request: CreateRequest = serde_json::from_str(request).unwrap();
    request.config.cmd = Some(Words(vec!["true".to_owned()]));
    resolve(&request, &ImageConfig::default(), "abcdef", "name", facts)
}

fn error(request: &str, facts: &Facts) -> String {
    spec(request, facts).unwrap_err().to_string()
}

#[test]
fn what_the_host_lacks_is_refused() {
    let facts = facts();
    for (request, wanted) in [
        (
            r#"{"HostConfig":{"Memory":10000000}}"#,
            "the kernel has no memory cgroup controller, or it is not mounted",
        ),
        (
            r#"{"HostConfig":{"Memory":10000000,"MemorySwap":20000000}}"#,
            "MemorySwap cannot be set: the kernel does not count swap, or the cgroup is not mounted",
        ),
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
        assert_eq!(error(request, &facts), wanted, "{request}");
    }
    assert_eq!(
        spec(r#"{"HostConfig":{"PidsLimit":7}}"#, &facts)
            .unwrap()
            .limits
            .pids,
        Some(7)
    );
}

#[test]
fn a_container_without_a_filter_has_to_be_asked_for() {
    for facts in [
        Facts {
            seccomp: false,
            ..facts()
        },
        Facts {
            architecture: None,
            ..facts()
        },
    ] {
        assert_eq!(error("{}", &facts), PlanError::NoSeccomp.to_string());
        let open = r#"{"HostConfig":{"SecurityOpt":["seccomp:unconfined"]}}"#;
        assert!(!spec(open, &facts).unwrap().seccomp);
    }
}

#[test]
fn capabilities_are_limited_by_the_daemon_and_the_kernel() {
    let set = |request: &str, facts: &Facts| spec(request, facts).unwrap().capabilities;
    let all = r#"{"HostConfig":{"CapAdd":["all"]}}"#;
    assert_eq!(set("{}", &facts()), 0xa804_25fb);
    assert_eq!(set(all, &facts()), 0x1ff_ffff_ffff);
    let old = Facts {
        last_capability: 37,
        ..facts()
    };
    assert_eq!(set(all, &old), 0x3f_ffff_ffff);
    assert_eq!(
        error(r#"{"HostConfig":{"CapAdd":["BPF"]}}"#, &old),
        "capability CAP_BPF cannot be added: the daemon itself does not have it"
    );
    let poor = Facts {
        bounding: 1,
        ..facts()
    };
    assert_eq!(set("{}", &poor), 1);
    let highest = Facts {
        last_capability: 255,
        ..facts()
    };
    assert_eq!(set(all, &highest), u64::MAX);
    // What is both added and dropped is added; all that is added is what is not dropped.
    assert_eq!(
        set(
            r#"{"HostConfig":{"CapAdd":["CHOWN"],"CapDrop":["CHOWN"]}}"#,
            &facts()
        ) & 1,
        1
    );
    assert_eq!(
        set(
            r#"{"HostConfig":{"CapAdd":["ALL"],"CapDrop":["CHOWN"]}}"#,
            &facts()
        ) & 1,
        0
    );
    assert_eq!(
        set(r#"{"HostConfig":{"CapAdd":["ALL"],"CapDrop":["ALL"]}}"#, &facts()),
        0x1ff_ffff_ffff
    );
}

#[test]
fn signals() {
    let signal = |text: &str| {
        let config = ContainerConfig {
            stop_signal: text.to_owned(),
            ..ContainerConfig::default()
        };
        process::stop_signal(&config, &ImageConfig::default()).ok()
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
fn the_image_fills_what_the_request_leaves_open() {
    let request: CreateRequest = serde_json::from_str(r#"{"HostConfig":{"NetworkMode":"host"}}"#).unwrap();
    let image: ImageConfig = serde_json::from_str(
        r#"{"Cmd":["a"],"User":"web","StopSignal":"SIGINT","WorkingDir":"/w","Env":["A=1"]}"#,
    )
    .unwrap();
    let spec = resolve(&request, &image, "abcdef", "name", &facts()).unwrap();
    assert_eq!((spec.user.as_str(), spec.stop_signal), ("web", 2));
    assert_eq!(spec.working_dir, PathBuf::from("/w"));
    assert_eq!(spec.command, ["a"]);
    assert_eq!(spec.hostname, "abcdef", "the host has no name");
    assert!(spec.env.contains(&"A=1".to_owned()));
}

#[test]
fn paths_are_cleaned() {
    for (text, wanted) in [
        ("/", Some("/")),
        ("/a/", Some("/a")),
        ("//a//b", Some("/a/b")),
        ("/a/./b/../c", Some("/a/c")),
        ("/../..", Some("/")),
        ("", None),
        ("a", None),
        ("/a\0", None),
    ] {
        assert_eq!(mounts::clean(text), wanted.map(PathBuf::from), "{text:?}");
    }
}

#[test]
fn bounds() {
    let facts = facts();
    let list =
        |count: usize, one: &dyn Fn(usize) -> String| (0..count).map(one).collect::<Vec<_>>().join(",");
    let mounts = list(257, &|index| format!("\"/h:/m{index}\""));
    assert_eq!(
        error(&format!(r#"{{"HostConfig":{{"Binds":[{mounts}]}}}}"#), &facts),
        "too many mounts: the limit is 256"
    );
    let hosts = list(1025, &|index| format!("\"h{index}:1.2.3.4\""));
    assert_eq!(
        error(&format!(r#"{{"HostConfig":{{"ExtraHosts":[{hosts}]}}}}"#), &facts),
        "too many entries for names: the limit is 1024"
    );
    let ports = r#"{"ExposedPorts":{"1-65535/tcp":{}},"HostConfig":{"PublishAllPorts":true}}"#;
    assert_eq!(
        error(ports, &facts),
        "too many published ports: the limit is 4096, and 131070 for ranges that have as many ports of the host"
    );
}

#[test]
fn many_ports_become_rows() {
    let binding = |port: u32, host: u32| format!(r#""{port}/udp":[{{"HostPort":"{host}"}}]"#);
    let published = |bindings: Vec<String>| {
        let request = format!(
            r#"{{"HostConfig":{{"PortBindings":{{{}}}}}}}"#,
            bindings.join(",")
        );
        let rows = spec(&request, &facts()).expect("understood").published;
        let rows = rows.into_iter().filter(|row| row.host_ip.is_ipv4());
        rows.map(|row| (row.container_port, row.host_port, row.more))
            .collect::<Vec<_>>()
    };
    // As many as sockets can hold stay by themselves.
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
fn parents_of_control_groups_are_plain_and_short() {
    let facts = facts();
    let parent = |path: &str| {
        let request = format!(r#"{{"HostConfig":{{"CgroupParent":"{path}"}}}}"#);
        spec(&request, &facts).map(|spec| spec.cgroup_parent)
    };
    let name = "a".repeat(255);
    let longest = format!("/{name}/{name}");
    for (path, wanted) in [
        ("", None),
        ("/", Some("")),
        ("/a", Some("a")),
        ("a/b.slice", Some("a/b.slice")),
        ("/user@1000.service/..a", Some("user@1000.service/..a")),
        (&longest, Some(&longest[1..])),
    ] {
        assert_eq!(parent(path), Ok(wanted.map(ToOwned::to_owned)), "{path}");
    }
    for (path, reason) in [
        (format!("/{name}a"), "a name in it is longer than 255 bytes"),
        (format!("{longest}a"), "longer than 512 bytes"),
        (
            "/a/.".to_owned(),
            "an empty name, '.' and '..' are not allowed in it",
        ),
    ] {
        let refused = parent(&path).unwrap_err().to_string();
        assert_eq!(refused, format!("invalid CgroupParent: {path:?}: {reason}"));
    }
}

#[test]
fn calls_that_a_profile_forbids_in_vain_are_named() {
    let facts = facts();
    for (profile, named) in [
        (
            r#"{"defaultAction":"SCMP_ACT_ALLOW","syscalls":[
                {"names":["ptrce","mkdir"],"action":"SCMP_ACT_ERRNO"},
                {"name":"Mount","action":"SCMP_ACT_KILL"},
                {"names":["opnat"],"action":"SCMP_ACT_ALLOW"},
                {"names":["vm86","arm_fadvise64_64"],"action":"SCMP_ACT_ERRNO"},
                {"names":["s390_runtime_instr"],"action":"SCMP_ACT_ERRNO","includes":{"arches":["s390x"]}}]}"#,
            vec!["Mount", "ptrce"],
        ),
        // What is not named is forbidden anyway.
        (
            r#"{"defaultAction":"SCMP_ACT_ERRNO","syscalls":[{"names":["ptrce"],"action":"SCMP_ACT_KILL"}]}"#,
            vec![],
        ),
    ] {
        let option = serde_json::json!({ "HostConfig": { "SecurityOpt": [format!("seccomp={profile}")] } });
        let spec = spec(&option.to_string(), &facts).unwrap();
        assert_eq!(crate::unknown_calls(&spec, &facts), named);
    }
}
