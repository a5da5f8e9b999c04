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

#[test]
fn a_setting_that_nothing_obeys_is_an_error_or_for_down_a_warning() {
    let in_service = [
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

    let in_service = in_service.map(|(keys, expected)| (web(keys, ""), expected));
    for (files, expected) in in_service.into_iter().chain(elsewhere) {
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

#[test]
fn small_files_do_not_expand_without_end() {
    let (values, text, ports) = (
        "limit of 200000 values",
        "limit of 32 MiB of text",
        "limit of 150000 ports",
    );
    let long = "x".repeat(1 << 20);
    let large_variable = format!("A={long}");
    let services = |keys: &str| {
        format!(
            "services: {{{}}}\n",
            numbered(&format!("s#: {{image: a, {keys}}}"), 99, ",")
        )
    };
    let many_keys = numbered("k#: v", 5_000, ",");

    let mut includes = compose("include: [f0]").with("f15", "services: {}");
    for level in 0..15 {
        includes = includes.with(&format!("f{level}"), format!("include: [f{0}, f{0}, f{0}]", level + 1));
    }
    let nested_anchors = format!("x-a: {}{long}{}", numbered("&a# [", 90, ""), "]".repeat(90));
    let extended = format!("services: {{base: {{environment: {{{many_keys}}}}}}}");
    let content = format!("configs: {{c: {{content: {long}}}}}");
    let linked = "services: {a: {image: a, scale: 2000}, b: {image: b, scale: 2000, links: [a]}}";

    for (what, files, limit) in [
        (
            ".env",
            web("", "").with(".env", format!("A=x\n{}", "A=$A$A\n".repeat(60))),
            text,
        ),
        (
            "variables",
            web("", &format!("x-a: {}", "$A".repeat(99))).with(".env", &large_variable),
            text,
        ),
        (
            "bare names",
            compose(services("environment: [A]")).with(".env", &large_variable),
            text,
        ),
        (
            "build arguments",
            compose(services("build: {args: [A]}")).with(".env", &large_variable),
            text,
        ),
        (
            "env files",
            compose(services("env_file: e")).with("e", &large_variable),
            text,
        ),
        (
            "label files",
            compose(services("label_file: e")).with("e", &large_variable),
            text,
        ),
        (
            "open braces",
            web("", &format!("x-a: {}", "${A:-{}".repeat(99_999))),
            text,
        ),
        ("configs", compose(services("configs: [c]") + &content), text),
        (
            "aliases",
            web("", &format!("x-a: &a {long}\nx-b: [{}]", "*a,".repeat(99))),
            text,
        ),
        ("anchors", web("", &nested_anchors), text),
        (
            "merges",
            compose(format!("x-a: &a {{{many_keys}}}\n{}", services("labels: {<<: *a}"))),
            values,
        ),
        ("include", includes, "limit of 10000 files"),
        (
            "extends",
            compose(services("extends: {file: b, service: base}")).with("b", extended),
            values,
        ),
        ("long key", web("", &format!("? x-{long}\n: a")), "limit of 1024 bytes"),
        ("long name", web("", &format!("name: {long}")), "limit of 1024 bytes"),
        (
            "long volume",
            web("", &format!("volumes: {{a: {{name: {long}}}}}")),
            "limit of 1024 bytes",
        ),
        (
            "hosts",
            web(&format!("extra_hosts: {{{long:.999}: [{}]}}", "a,".repeat(40_000)), ""),
            text,
        ),
        ("ports", compose(services("ports: [1-65535]")), ports),
        ("expose", compose(services("expose: [1-65535]")), ports),
        ("scale", web("scale: 100000000", ""), "limit of 5000"),
        (
            "replicas",
            compose(services("deploy: {replicas: 500}")),
            "limit of 5000",
        ),
        (
            "large replicas",
            web("scale: 500, expose: [1-65535]", ""),
            "limit of 32 MiB for the settings",
        ),
        ("links", compose(linked), "limit of 32 MiB for the settings"),
    ] {
        let error = files.error_of_up(&UpOptions::default());
        assert!(error.contains(limit), "{what}: {error:.200}");
    }

    let options = UpOptions {
        scale: BTreeMap::from([("web".to_owned(), u32::MAX)]),
        ..UpOptions::default()
    };
    assert!(web("", "").error_of_up(&options).contains("limit of 5000"));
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
