//! Golden tests. Each file in `plans/` holds a request for one option, and the resulting plan. `plain.txt`,
//! `plain-v2.txt` and exec cases show whole plans; the others show a diff against the plain plan of the same
//! cgroup version.
//!
//! On a mismatch, the actual output is written to the target directory for comparison.

use std::fs;
use std::net::Ipv4Addr;
use std::path::{Path, PathBuf};

use berth_plan::{
    AppArmor, Architecture, CgroupLayout, DeviceKind, DeviceRule, Endpoint, ExecPlanInputs, Hierarchy, HostFeatures,
    IdMap, IdRange, IoWeightFile, Network, PlanError, PublishedPort, ResolvedDevice, Selinux, SelinuxContext, Spec,
    StartResources, plan, plan_exec, resolve, resolve_exec,
};
use berth_wire::docker::{CreateRequest, ExecConfig, ExecStart, ImageConfig};
use serde_json::Value;

const CONTAINER_ID: &str = "0123456789abcdef0123456789abcdef0123456789abcdef0123456789abcdef";

const ETC_PASSWD: &str = "root:x:0:0:root:/root:/bin/sh\nweb:x:33:34:web:/srv:/bin/false\n";
const ETC_GROUP: &str = "root:x:0:\nwww:x:34:\nadm:x:4:root,web\ndisk:x:6:other\n";
const ETC_HOSTS: &str = "127.0.0.1 localhost the-host\n10.1.1.9 nas\n";
const RESOLV_CONF: &str = "# made by hand\nnameserver 127.0.0.53\nnameserver 10.1.1.1\nsearch a.example b.example\n\
    options edns0\n";

const UID_RANGE: IdRange = IdRange {
    first: 100_000,
    count: 65_536,
};
const GID_RANGE: IdRange = IdRange {
    first: 200_000,
    count: 65_536,
};

fn test_host_features(v2: bool) -> HostFeatures {
    let hierarchy = |directory: &str, controllers: &[&str], name: Option<&str>| Hierarchy {
        controllers: controllers.iter().map(|name| (*name).to_owned()).collect(),
        name: name.map(ToOwned::to_owned),
        mount: Path::new("/sys/fs/cgroup").join(directory),
    };
    let v1_layout = || CgroupLayout::V1 {
        hierarchies: vec![
            hierarchy("cpu,cpuacct", &["cpu", "cpuacct"], None),
            hierarchy("cpuset", &["cpuset"], None),
            hierarchy("memory", &["memory"], None),
            hierarchy("devices", &["devices"], None),
            hierarchy("pids", &["pids"], None),
            hierarchy("systemd", &[], Some("systemd")),
        ],
    };
    let v2_layout = || CgroupLayout::V2 {
        mount: PathBuf::from("/sys/fs/cgroup"),
        controllers: ["cpuset", "cpu", "io", "memory", "hugetlb", "pids"]
            .map(ToOwned::to_owned)
            .to_vec(),
    };
    HostFeatures {
        cgroup: if v2 { v2_layout() } else { v1_layout() },
        swap_limit: true,
        cpu_quota: true,
        io_weight: v2.then_some(IoWeightFile::Io),
        cpus: 2,
        cpu_list: "0-1".to_owned(),
        node_list: "0".to_owned(),
        memory_total: 1 << 33,
        last_capability: 40,
        // The bounding set has every capability except `CAP_SYS_RESOURCE`.
        bounding: 0x1ff_ffff_ffff & !(1 << 24),
        seccomp: true,
        apparmor: None,
        selinux: None,
        architecture: Some(Architecture::X86_64),
        kcore: true,
        ipv6: true,
        thermal_throttle: vec![0, 1],
        users: None,
        kernel_release: "6.18.0".to_owned(),
        hostname: "the-host".to_owned(),
        data_dir: PathBuf::from("/data"),
    }
}

fn test_selinux_policy(contexts: &str) -> Selinux {
    if contexts == "none" {
        return Selinux::default();
    }
    Selinux {
        process: SelinuxContext::parse("system_u:system_r:container_t:s0"),
        file: SelinuxContext::parse("system_u:object_r:container_file_t:s0"),
    }
}

/// A test case parsed from a golden file.
struct GoldenCase {
    request: CreateRequest,
    image: ImageConfig,
    v2: bool,
    /// The host's security modules: `apparmor=PROFILE,…`, `selinux`, or `selinux=none` for a policy without
    /// container contexts.
    modules: String,
    /// Whether user namespace remapping is enabled.
    users: bool,
    /// If set, the case tests the plan of this exec request.
    exec: Option<ExecConfig>,
}

impl GoldenCase {
    /// Parses a test case file, with the lines `request {…}`, `image {…}`, `exec {…}`, `cgroup v2`, `users`
    /// and `host MODULE…`.
    fn read(text: &str) -> Self {
        let line = |key: &str| text.lines().find_map(|line| line.strip_prefix(key));
        let json = |key: &str| line(key).unwrap_or("{}").to_owned();
        Self {
            request: serde_json::from_str(&json("request ")).expect("a request"),
            image: serde_json::from_str(&json("image ")).expect("an image"),
            v2: text.lines().any(|line| line == "cgroup v2"),
            users: text.lines().any(|line| line == "users"),
            modules: line("host ").map(ToOwned::to_owned).unwrap_or_default(),
            exec: line("exec ").map(|json| serde_json::from_str(json).expect("an exec request")),
        }
    }

    /// The host features for this case, with the security modules from its `host` line.
    fn features(&self) -> HostFeatures {
        let mut features = test_host_features(self.v2);
        features.users = self.users.then_some(IdMap {
            users: UID_RANGE,
            groups: GID_RANGE,
        });
        for module in self.modules.split(' ') {
            match module.split_once('=').unwrap_or((module, "")) {
                ("apparmor", profiles) => {
                    features.apparmor = Some(AppArmor {
                        profiles: profiles.split(',').map(ToOwned::to_owned).collect(),
                    });
                }
                ("selinux", contexts) => features.selinux = Some(test_selinux_policy(contexts)),
                _ => {}
            }
        }
        features
    }

    fn plain(v2: bool) -> Self {
        Self {
            request: serde_json::from_str(r#"{"Cmd":["true"]}"#).expect("a request"),
            image: ImageConfig::default(),
            v2,
            users: false,
            modules: String::new(),
            exec: None,
        }
    }

    fn plan(&self) -> Result<Vec<String>, PlanError> {
        let features = self.features();
        let mut request = self.request.clone();
        if request.config.cmd.is_none() && request.config.entrypoint.is_none() && self.image.entrypoint.is_none() {
            request.config.cmd = Self::plain(self.v2).request.config.cmd;
        }
        let spec = resolve(&request, &self.image, CONTAINER_ID, "name", &features)?;
        if let Some(exec) = &self.exec {
            return exec_plan(exec, &spec, &features);
        }
        let ports = spec.published.iter().zip(32768..).map(|(port, free)| PublishedPort {
            host_port: if port.host_port == 0 { free } else { port.host_port },
            ..port.clone()
        });
        let placement = StartResources {
            container_dir: PathBuf::from("/data/c"),
            passwd: ETC_PASSWD.to_owned(),
            group: ETC_GROUP.to_owned(),
            network: (spec.network == Network::Bridge).then(test_endpoint),
            more_networks: Vec::new(),
            resolver: false,
            keys: None,
            links: Vec::new(),
            services: Vec::new(),
            link_env: Vec::new(),
            host: Ipv4Addr::new(172, 29, 0, 1),
            resolv_conf: RESOLV_CONF.to_owned(),
            hosts: ETC_HOSTS.to_owned(),
            cgroup_parent: "berth".to_owned(),
            ports: ports.collect(),
            devices: resolve_fake_devices(&spec),
            joined_dir: (spec.network == Network::Joined).then(|| PathBuf::from("/data/other")),
            volumes_dir: PathBuf::from("/data/volumes"),
            init_dir: PathBuf::from("/data/init"),
            image_sources: [].into(),
        };
        plan(&spec, &features, &placement).map(|plan| render_plan_lines(&plan))
    }
}

/// Resolves every requested device to a fake node with major number 10.
fn resolve_fake_devices(spec: &Spec) -> Vec<ResolvedDevice> {
    let found = spec.devices.iter().zip(100..).map(|(request, minor)| ResolvedDevice {
        source: request.host.clone(),
        path: request.container.clone(),
        kind: if request.host.ends_with("disk") {
            DeviceKind::Block
        } else {
            DeviceKind::Character
        },
        major: 10,
        minor,
        mode: 0o660,
        uid: 0,
        gid: 6,
        rule: DeviceRule {
            kind: if request.host.ends_with("disk") {
                DeviceKind::Block
            } else {
                DeviceKind::Character
            },
            major: Some(10),
            minor: Some(minor),
            read: request.read,
            write: request.write,
            mknod: request.mknod,
        },
    });
    found.collect()
}

fn exec_plan(exec: &ExecConfig, spec: &Spec, features: &HostFeatures) -> Result<Vec<String>, PlanError> {
    let exec = resolve_exec(exec, &ExecStart::default(), "EXEC", spec)?;
    let placement = ExecPlanInputs {
        passwd: ETC_PASSWD.to_owned(),
        group: ETC_GROUP.to_owned(),
        cgroup_parent: "berth".to_owned(),
    };
    plan_exec(spec, features, &exec, &placement).map(|plan| render_plan_lines(&plan))
}

fn test_endpoint() -> Endpoint {
    Endpoint {
        bridge: "berth0".to_owned(),
        host_interface: "veth01234567890".to_owned(),
        address: Ipv4Addr::new(172, 29, 0, 2),
        prefix_len: 16,
        gateway: Ipv4Addr::new(172, 29, 0, 1),
        mac: [2, 0x42, 172, 29, 0, 2],
        interface: "eth0".to_owned(),
        routed: true,
        isolated: false,
        ipv6: None,
        link_local: Vec::new(),
        cluster_route: None,
    }
}

/// Renders a plan as text, with the container ID shortened.
fn render_plan_lines(plan: &berth_plan::Plan) -> Vec<String> {
    let value = serde_json::to_value(plan).expect("a value");
    let mut lines = Vec::new();
    for key in ["version", "id", "log_path", "stdin", "born_in", "oom_counter"] {
        lines.push(format!("{key} {}", render_value(&value[key])));
    }
    if let Some(limit) = &plan.log_limit {
        let (size, files) = (limit.max_size, limit.max_files);
        lines.push(format!("log_limit max_size={size} max_files={files}"));
    }
    for part in ["host", "stage"] {
        for step in value[part].as_array().expect("a list") {
            lines.push(format!("{part} {}", render_step(step)));
        }
    }
    lines.iter().map(|line| line.replace(CONTAINER_ID, "ID")).collect()
}

fn render_step(step: &Value) -> String {
    let Some((name, fields)) = step.as_object().and_then(|object| object.iter().next()) else {
        return render_value(step);
    };
    if name == "Seccomp" {
        let program = fields["program"].as_array().expect("a program");
        return format!("Seccomp of {} instructions", program.len());
    }
    format!("{name}{}", render_fields(fields))
}

fn render_fields(fields: &Value) -> String {
    let Some(object) = fields.as_object() else {
        return format!(" {}", render_value(fields));
    };
    let field = |(key, value): (&String, &Value)| match value {
        Value::Null | Value::Bool(false) => None,
        Value::Array(list) if list.is_empty() => None,
        Value::Object(_) if key == "endpoint" => Some(render_fields(value)),
        // Print capability masks in hex and modes in octal.
        Value::Number(number) if ["keep", "permitted", "effective"].contains(&key.as_str()) => {
            Some(format!(" {key}={:#x}", number.as_u64().expect("a mask")))
        }
        Value::Number(number) if key == "mode" => Some(format!(" {key}={:o}", number.as_u64().expect("a mode"))),
        Value::Bool(true) => Some(format!(" {key}")),
        Value::Number(_) | Value::String(_) | Value::Array(_) | Value::Object(_) => {
            Some(format!(" {key}={}", render_value(value)))
        }
    };
    object.iter().filter_map(field).collect()
}

/// Renders a value compactly: flags and options as one token, device rules as `c1:3rwm`, and the rest as JSON
/// without needless quotes.
fn render_value(value: &Value) -> String {
    match value {
        Value::String(text) if !text.is_empty() && !text.contains([' ', '\n', '\t', '"']) => text.clone(),
        Value::Object(object) if object.contains_key("kind") => render_device_rule(value),
        Value::Object(object) if object.contains_key("first") => {
            format!("{}+{}", object["first"], object["count"])
        }
        Value::Object(object) if object.contains_key("groups") => {
            format!("{}/{}", render_value(&object["users"]), render_value(&object["groups"]))
        }
        Value::Object(object) if object.contains_key("rows") => {
            format!("{}x{}", object["rows"], object["columns"])
        }
        Value::Object(object) => match (object.get("key"), object.get("value")) {
            (Some(key), Some(Value::Null)) => render_value(key),
            (Some(key), Some(value)) => format!("{}={}", render_value(key), render_value(value)),
            _ => {
                let set = object.iter().filter(|(_, value)| **value == Value::Bool(true));
                let names: Vec<&str> = set.map(|(name, _)| name.as_str()).collect();
                format!("({})", names.join(","))
            }
        },
        Value::Array(list) => format!("[{}]", list.iter().map(render_value).collect::<Vec<_>>().join(" ")),
        Value::Null | Value::Bool(_) | Value::Number(_) | Value::String(_) => value.to_string(),
    }
}

fn render_device_rule(rule: &Value) -> String {
    let number = |key: &str| rule[key].as_u64().map_or("*".to_owned(), |number| number.to_string());
    let kind = rule["kind"].as_str().expect("a kind").to_ascii_lowercase();
    let chars = [("read", 'r'), ("write", 'w'), ("mknod", 'm')];
    let access: String = chars
        .iter()
        .filter(|(key, _)| rule[*key] == Value::Bool(true))
        .map(|(_, ch)| ch)
        .collect();
    format!("{}{}:{}{access}", &kind[..1], number("major"), number("minor"))
}

/// Computes a line diff from `before` to `after`.
fn diff_lines(before: &[String], after: &[String]) -> Vec<String> {
    let (rows, columns) = (before.len(), after.len());
    let mut common = vec![vec![0_usize; columns + 1]; rows + 1];
    for row in (0..rows).rev() {
        for column in (0..columns).rev() {
            common[row][column] = if before[row] == after[column] {
                common[row + 1][column + 1] + 1
            } else {
                common[row + 1][column].max(common[row][column + 1])
            };
        }
    }
    let (mut row, mut column, mut lines) = (0, 0, Vec::new());
    while row < rows || column < columns {
        if row < rows && column < columns && before[row] == after[column] {
            row += 1;
            column += 1;
        } else if row < rows && (column == columns || common[row + 1][column] >= common[row][column + 1]) {
            lines.push(format!("- {}", before[row]));
            row += 1;
        } else {
            lines.push(format!("+ {}", after[column]));
            column += 1;
        }
    }
    lines
}

fn render_golden_file(name: &str, text: &str) -> String {
    let case = GoldenCase::read(text);
    let header = text.split("\n\n").next().unwrap_or_default().trim_end();
    let body = match case.plan() {
        Err(error) => vec![format!("refused: {error}")],
        Ok(lines) if name.starts_with("plain") || case.exec.is_some() => lines,
        // Show a `users-*` case as a diff against a default container with a user namespace, so that their
        // common steps are not repeated.
        Ok(lines) if name.starts_with("users-") => {
            let plain = GoldenCase {
                users: true,
                ..GoldenCase::plain(case.v2)
            };
            diff_lines(&plain.plan().expect("a plan"), &lines)
        }
        Ok(lines) => diff_lines(&GoldenCase::plain(case.v2).plan().expect("a plan"), &lines),
    };
    format!("{header}\n\n{}\n", body.join("\n"))
}

#[allow(clippy::disallowed_methods, reason = "the crate writes no files, its test may")]
fn write_actual(name: &str, text: &str) -> PathBuf {
    let actual_path = Path::new(env!("CARGO_TARGET_TMPDIR")).join(name);
    fs::write(&actual_path, text).expect("the target directory");
    actual_path
}

#[test]
fn plans_match_golden_files() {
    let directory = Path::new(env!("CARGO_MANIFEST_DIR")).join("tests/plans");
    let mut count = 0;
    let mut mismatches = Vec::new();
    for entry in fs::read_dir(directory).expect("the cases") {
        let path = entry.expect("an entry").path();
        let name = path.file_name().expect("a name").to_string_lossy().into_owned();
        let text = fs::read_to_string(&path).expect("a text");
        let rendered = render_golden_file(&name, &text);
        if rendered != text {
            let actual_path = write_actual(&name, &rendered);
            mismatches.push(format!("{name}: now {}\n{rendered}", actual_path.display()));
        }
        count += 1;
    }
    assert!(count >= 30, "only {count} cases were found");
    assert!(mismatches.is_empty(), "{}", mismatches.join("\n"));
}

/// `errors.txt` lists invalid requests, each followed by its expected error.
#[test]
fn invalid_requests_match_golden_errors() {
    let path = Path::new(env!("CARGO_MANIFEST_DIR")).join("tests/errors.txt");
    let text = fs::read_to_string(&path).expect("a text");
    let mut rendered = String::new();
    let lines: Vec<&str> = text.lines().collect();
    for line in lines.iter().filter(|line| !line.starts_with("    ")) {
        rendered.push_str(&format!("{line}\n"));
        if !line.is_empty() && !line.starts_with('#') {
            let (request, v2) = line
                .strip_prefix("v2 ")
                .map_or((*line, false), |request| (request, true));
            let (request, users) = request
                .strip_prefix("users ")
                .map_or((request, false), |request| (request, true));
            let case = GoldenCase {
                v2,
                users,
                ..GoldenCase::read(&format!("request {request}"))
            };
            let result = match case.plan() {
                Ok(_) => "accepted".to_owned(),
                Err(error) => error.to_string(),
            };
            rendered.push_str(&format!("    {result}\n"));
        }
    }
    if rendered != text {
        let actual_path = write_actual("errors.txt", &rendered);
        panic!("now {}\n{rendered}", actual_path.display());
    }
    assert!(!text.contains("    accepted"), "an invalid request was accepted");
}

/// Files in `plans/` with full requests recorded from real clients. They list every option, mostly with default values.
const RECORDED_REQUEST_FILES: [&str; 4] = ["cli-20.10.txt", "cli-28.txt", "docker-py.txt", "from-inspect.txt"];

/// `HostConfig` options that are omitted when unset, and so are missing from the serialized default.
const OMITTED_BY_DEFAULT: [&str; 7] = [
    "Annotations",
    "Init",
    "KernelMemory",
    "KernelMemoryTCP",
    "Mounts",
    "StorageOpt",
    "Sysctls",
];

/// Every `HostConfig` option must have a case that shows its effect on the plan, or its rejection.
#[test]
fn every_option_has_a_case() {
    let tests = Path::new(env!("CARGO_MANIFEST_DIR")).join("tests");
    let read = |path: PathBuf| fs::read_to_string(path).expect("a text");
    let mut cases = read(tests.join("errors.txt"));
    for entry in fs::read_dir(tests.join("plans")).expect("the cases") {
        let path = entry.expect("an entry").path();
        let name = path.file_name().expect("a name").to_string_lossy().into_owned();
        if !RECORDED_REQUEST_FILES.contains(&name.as_str()) {
            cases.push_str(&read(path));
        }
    }
    let document = serde_json::to_value(CreateRequest::default()).expect("a document");
    let host = document["HostConfig"].as_object().expect("the host's part");
    let options = host.keys().map(String::as_str).chain(OMITTED_BY_DEFAULT);
    let untested: Vec<&str> = options
        .filter(|option| !cases.contains(&format!("\"{option}\":")))
        .collect();
    assert!(untested.is_empty(), "options without a case: {untested:?}");
}
