//! What the loader refuses: settings that nothing would obey, and small files that expand without end.

use std::collections::BTreeMap;
use std::io;
use std::path::{Path, PathBuf};

use berth_compose::{ExistingResources, LoadEnvironment, LoadOptions, Project, UpOptions};

#[derive(Default)]
struct Files(BTreeMap<PathBuf, String>);

impl LoadEnvironment for Files {
    fn variable(&self, _name: &str) -> Option<String> {
        None
    }

    fn read(&self, path: &Path) -> io::Result<String> {
        self.0.get(path).cloned().ok_or_else(|| io::ErrorKind::NotFound.into())
    }
}

impl Files {
    fn with(mut self, name: &str, text: impl Into<String>) -> Self {
        self.0.insert(Path::new("/srv/shop").join(name), text.into());
        self
    }

    fn load(&self, tolerates_mistakes: bool) -> Result<Project, String> {
        let options = LoadOptions {
            current_dir: "/srv/shop".into(),
            tolerates_mistakes,
            ..LoadOptions::default()
        };
        Project::load(&options, self).map_err(|error| error.to_string())
    }

    /// Why `up` with these options would fail; empty if it would not.
    fn error_of_up(&self, options: &UpOptions) -> String {
        let plan = self.load(false).and_then(|project| {
            let plan = project.plan_up(&ExistingResources::default(), options);
            plan.map_err(|error| error.to_string())
        });
        plan.err().unwrap_or_default()
    }
}

fn compose(text: impl Into<String>) -> Files {
    Files::default().with("compose.yaml", text)
}

/// A project with one service, and the top-level keys in `rest`.
fn web(keys: &str, rest: &str) -> Files {
    compose(format!("services: {{web: {{image: app, {keys}}}}}\n{rest}"))
}

/// `count` copies of `item`, with its number for each `#`.
fn numbered(item: &str, count: usize, separator: &str) -> String {
    Vec::from_iter((0..count).map(|number| item.replace('#', &number.to_string()))).join(separator)
}

/// Keys of a service, and a part of their error.
const MISTAKES_IN_A_SERVICE: &[(&str, &str)] = &[
    ("volume: ['/a:/a']", "web.volume: unknown key: did you mean volumes?"),
    ("Restart: always", "web.Restart: unknown key: did you mean restart?"),
    ("zzz: null", "web.zzz: unknown key: check its indentation"),
    ("profiles: [off], prots: [80]", "did you mean ports?"),
    ("build: {contxt: .}", "build.contxt: unknown key: did you mean context?"),
    ("ports: [{target: 80, hostip: 127.0.0.1}]", "did you mean host_ip?"),
    (
        "volumes: [{type: bind, source: /a, target: /a, readonly: true}]",
        "did you mean read_only?",
    ),
    (
        "ulimits: {nofile: {soft: 1, hrad: 2}}",
        "nofile.hrad: unknown key: did you mean hard?",
    ),
    ("networks: {default: {alias: [a]}}", "did you mean aliases?"),
    ("deploy: {update_config: {oder: stop-first}}", "did you mean order?"),
    ("deploy: {placement: {constraint: []}}", "did you mean constraints?"),
    ("develop: {watch: [{path: ., acton: sync}]}", "did you mean action?"),
    (
        "labels: [berth.singel=true]",
        "web.labels: unknown label berth.singel: did you mean berth.single?",
    ),
    (
        "deploy: {labels: {berth.https.user: a}}",
        "did you mean berth.https.users?",
    ),
    ("build: {labels: {berth.chek.tcp: 80}}", "did you mean berth.check.tcp?"),
    (
        "volumes: [{type: bind, source: /a, target: /a, volume: {subpath: b}}]",
        "would not limit a bind",
    ),
    ("umask: 0077", "web.umask: not supported"),
    (
        "networks: {default: {use_service_name_alias: false}}",
        "use_service_name_alias: not supported",
    ),
    ("volumes: ['/a:/a:readonly']", "\"readonly\" would not limit the access"),
    ("volumes: ['/a:/a:z,RO']", "\"RO\" would not limit the access"),
    ("volumes: ['/a:/a:z:ro']", "\"ro\" would not limit the access"),
    ("volumes: ['/a:/a:ro,noexec']", "\"noexec\" would not limit the access"),
];

#[test]
fn a_setting_that_nothing_obeys_is_an_error_or_for_down_a_warning() {
    let other_file = "services: {db: {image: db, tyy: true}}";
    let elsewhere = [
        (
            web("", "volume: {}"),
            "line 2: volume: unknown key: did you mean volumes?",
        ),
        (web("", "volumes: {a: {extenal: true}}"), "did you mean external?"),
        (
            web("", "networks: {a: {ipam: {config: [{subnets: a}]}}}"),
            "did you mean subnet?",
        ),
        (
            web("", "volumes: {a: {labels: [berth.backup=no]}}"),
            "unknown label berth.backup",
        ),
        (
            web("label_file: l", "").with("l", "berth.key=off"),
            "did you mean berth.keys?",
        ),
        (
            web("", "").with("compose.override.yaml", other_file),
            "compose.override.yaml line 1: services.db.tyy",
        ),
        (
            web("", "include: [a]").with("a", other_file),
            "a line 1: services.db.tyy",
        ),
        (
            web("extends: {file: a, service: db}", "").with("a", other_file),
            "a line 1: services.db.tyy",
        ),
    ];

    let in_service = MISTAKES_IN_A_SERVICE
        .iter()
        .map(|(keys, expected)| (web(keys, ""), *expected));
    for (files, expected) in in_service.chain(elsewhere) {
        let error = files.load(false).err().unwrap_or_default();
        assert!(error.contains(expected), "{expected}: {error}");

        let tolerated = files.load(true).expect(expected).mistakes;
        assert_eq!(Vec::from_iter(tolerated.iter().map(|mistake| mistake.text())), [error]);
    }
}

#[test]
fn known_keys_without_an_effect_and_extensions_are_harmless() {
    let base = "shared: {a: b}\nservices: {db: {image: db}, unused: {tyy: true}}";
    for files in [
        web(
            "x-a: {b: c}, deploy: {x-d: e, placement: {constraints: [a==b]}}",
            "x-f: {volume: g}",
        ),
        web("develop: {watch: [{path: ., action: rebuild}]}", "version: '3'"),
        web(
            "pull_refresh_after: 1h, build: {no_cache_filter: a, cache_from: [b]}",
            "jobs: {a: {image: b}}",
        ),
        web(
            "volumes: ['/a:/a:cached', '/b:/b:ro,Z', {type: bind, source: /c, target: /c, volume: {}}]",
            "",
        ),
        web(
            "labels: [berth.deadline=1m, berth.host=a, my.berth.x=1], environment: [berth.x=1]",
            "",
        ),
        web("logging: {options: {any: thing}}, sysctls: {any: 1}, umask: null", ""),
        web("extends: {file: base, service: db}", "").with("base", base),
    ] {
        assert_eq!(files.error_of_up(&UpOptions::default()), "");
    }
}

/// 99 services with these keys.
fn services(keys: &str) -> String {
    let service = format!("s#: {{image: a, {keys}}}");
    format!("services: {{{}}}\n", numbered(&service, 99, ","))
}

#[track_caller]
fn assert_exceeds(files: &Files, limit: &str) {
    let error = files.error_of_up(&UpOptions::default());
    assert!(error.contains(&format!("limit of {limit}")), "{error:.200}");
}

#[test]
fn text_does_not_expand_without_end() {
    let (long, limit) = ("x".repeat(1 << 20), "32 MiB of text");
    let doubling = format!("A=x\n{}", "A=$A$A\n".repeat(60));
    assert_exceeds(&web("", "").with(".env", doubling), limit);

    for keys in [
        "user: $A",
        "environment: [A]",
        "build: {args: [A]}",
        "env_file: .env",
        "label_file: .env",
    ] {
        assert_exceeds(&compose(services(keys)).with(".env", format!("A={long}")), limit);
    }
    let content = format!("configs: {{c: {{content: {long}}}}}");
    assert_exceeds(&compose(services("configs: [c]") + &content), limit);

    let open_braces = format!("x-a: {}", "${A:-{}".repeat(99_999));
    let aliases = format!("x-a: &a {long}\nx-b: [{}]", "*a,".repeat(99));
    let nested_anchors = format!("x-a: {}{long}{}", numbered("&a# [", 90, ""), "]".repeat(90));
    for rest in [open_braces, aliases, nested_anchors] {
        assert_exceeds(&web("", &rest), limit);
    }

    let hosts = format!("extra_hosts: {{{long:.999}: [{}]}}", "a,".repeat(40_000));
    assert_exceeds(&web(&hosts, ""), limit);

    for rest in ["? x-LONG\n: a", "name: LONG", "volumes: {a: {name: LONG}}"] {
        assert_exceeds(&web("", &rest.replace("LONG", &long)), "1024 bytes");
    }
}

#[test]
fn merges_extends_and_include_do_not_expand_without_end() {
    let many_keys = numbered("k#: v", 5_000, ",");
    let merges = format!("x-a: &a {{{many_keys}}}\n{}", services("labels: {<<: *a}"));
    assert_exceeds(&compose(merges), "200000 values");

    let base = format!("services: {{base: {{environment: {{{many_keys}}}}}}}");
    let extending = compose(services("extends: {file: b, service: base}"));
    assert_exceeds(&extending.with("b", base), "200000 values");

    let mut includes = compose("include: [f0]").with("f15", "services: {}");
    for level in 0..15 {
        includes = includes.with(&format!("f{level}"), format!("include: [f{0}, f{0}, f{0}]", level + 1));
    }
    assert_exceeds(&includes, "10000 files");
}

#[test]
fn ports_and_replicas_are_limited() {
    assert_exceeds(&compose(services("ports: [1-65535]")), "150000 ports");
    assert_exceeds(&compose(services("expose: [1-65535]")), "150000 ports");

    assert_exceeds(&web("scale: 100000000", ""), "5000");
    assert_exceeds(&compose(services("deploy: {replicas: 500}")), "5000");
    let options = UpOptions {
        scale: BTreeMap::from([("web".to_owned(), u32::MAX)]),
        ..UpOptions::default()
    };
    assert!(web("", "").error_of_up(&options).contains("limit of 5000"));

    let linked = "services: {a: {image: a, scale: 2000}, b: {image: b, scale: 2000, links: [a]}}";
    assert_exceeds(&compose(linked), "32 MiB for the settings");
    assert_exceeds(&web("scale: 500, expose: [1-65535]", ""), "32 MiB for the settings");
}

#[test]
fn the_limits_leave_space_for_large_projects() {
    let shared = format!("x-a: &a {{{}}}\n", numbered("VARIABLE_#: some value", 20, ","));
    let service = format!(
        "s@: {{image: a, environment: *a, labels: {{{}}}}}",
        numbered("label.#: v", 10, ",")
    );
    let services = numbered(&service.replace('@', "#"), 1_000, ",");

    for files in [
        compose(format!("{shared}services: {{{services}}}")),
        web("ports: ['49152-65535:49152-65535/udp', '49152-65535:49152-65535']", ""),
        web("scale: 500, env_file: e", "").with("e", numbered("VARIABLE_#=some value", 500, "\n")),
    ] {
        assert_eq!(files.error_of_up(&UpOptions::default()), "");
    }
}
