//! Docker's command line with buildx, and Compose, as Debian 13 has them: they build by BuildKit's API. Base images are imported
//! or come from a registry of the test, so nothing is asked of Docker Hub.

use std::fs;
use std::path::Path;
use std::process::{Command, Stdio};

use berth_harness::{Finished, Gate, Registry, Rules, full, run};

use crate::debian13::Bench;
use crate::programs::{LONG, clean, need};

fn contains(text: &str, words: &[&str]) {
    for word in words {
        assert!(text.contains(word), "{word:?} is missing in:\n{text}");
    }
}

const APP: &str = "\
# syntax=docker/dockerfile:1
FROM base AS tools
RUN echo tool > /tool

FROM base AS unused
RUN false

FROM base
ARG VERSION=0
COPY --from=tools /tool /tool
COPY . /app/
RUN --mount=type=secret,id=token cat /run/secrets/token > /length && echo secret has $(cat /length | head -c 3)
RUN --network=none echo \"version $VERSION\" > /version
ENV KIND=app
CMD [\"cat\", \"/tool\", \"/version\", \"/app/kept\"]
";

#[test]
fn buildx_builds_a_folder() {
    let bench = Bench::new();
    let folder = bench.folder(
        "app",
        &[
            ("Dockerfile", APP),
            (".dockerignore", "# what stays here\n*.log\nbig/\n!big/needed\n"),
            ("kept", "kept\n"),
            ("no.log", "x"),
            ("big/a", "x"),
            ("big/needed", "x"),
            ("many/ümlaut", "x"),
        ],
    );
    let token = bench.folder("secrets", &[("token", "abcdef")]);
    let (id, metadata) = (bench.scratch.join("id"), bench.scratch.join("metadata"));
    let secret = format!("id=token,src={token}/token");
    let build = [
        "buildx",
        "build",
        "--progress=plain",
        "--secret",
        &secret,
        "--build-arg=VERSION=7",
        "--label=by=buildx",
        "--iidfile",
        id.to_str().unwrap(),
        "--metadata-file",
        metadata.to_str().unwrap(),
        "--add-host=some.host:10.9.8.7",
        "--add-host=outside:host-gateway",
        "-t=app",
        "-t=other:2",
        &folder,
    ];
    let first = bench.docker(&build);
    first.ok();
    contains(
        &first.stderr,
        &[
            "COPY . /app/",
            "secret has abc",
            "exporting to image",
            "naming to",
        ],
    );
    assert!(!first.stderr.contains("CACHED"), "{}", first.stderr);
    let output = bench.docker(&["run", "--rm", "app"]);
    assert_eq!(output.ok(), "tool\nversion 7\nkept");
    let files = bench.docker(&["run", "--rm", "other:2", "ls", "/app", "/app/big"]);
    assert_eq!(
        files.ok(),
        "/app:\nDockerfile\nbig\nkept\nmany\n\n/app/big:\nneeded"
    );
    let named = bench.docker(&["run", "--rm", "other:2", "cat", "/app/many/ümlaut"]);
    assert_eq!(named.ok(), "x");
    let labels = bench.docker(&["inspect", "--format={{.Id}} {{.Config.Labels.by}}", "app"]);
    let made = fs::read_to_string(&id).unwrap();
    assert_eq!(labels.ok(), format!("{made} buildx"));
    contains(
        &fs::read_to_string(&metadata).unwrap(),
        &["containerimage.digest", &made],
    );

    let second = bench.docker(&build);
    second.ok();
    contains(&second.stderr, &["CACHED"]);
    assert!(!second.stderr.contains("secret has abc"), "{}", second.stderr);
    assert_eq!(fs::read_to_string(&id).unwrap(), made);
    bench.finish();
}

#[test]
fn a_quiet_build_says_the_id_of_the_image() {
    let bench = Bench::new();
    let folder = bench.folder("quiet", &[("Dockerfile", APP)]);
    let built = bench.docker(&["build", "-q", "--target=tools", "--no-cache", &folder]);
    let output = bench.docker(&["run", "--rm", built.ok(), "cat", "/tool"]);
    assert_eq!(output.ok(), "tool");
    bench.finish();
}

#[test]
fn a_failed_step_is_shown_with_its_line() {
    let bench = Bench::new();
    let folder = bench.folder(
        "broken",
        &[("Dockerfile", "FROM base\nENV A=1\nRUN echo it breaks && exit 3\n")],
    );
    need("/usr/bin/script", "bsdutils");
    let plain = bench.docker(&["build", "--progress=plain", &folder]);
    let terminal = bench.command(&[]);
    let line = format!("{} build {folder}", terminal.get_program().display());
    let mut script = Command::new("/usr/bin/script");
    script.args(["-qec", &line, "/dev/null"]).stdin(Stdio::null());
    for (name, value) in terminal.get_envs() {
        script.env(name, value.unwrap_or_default());
    }
    let on_terminal = run(&mut script, LONG);
    for (failed, shown) in [(&plain, &plain.stderr), (&on_terminal, &on_terminal.stdout)] {
        assert_ne!(failed.code, 0);
        contains(
            shown,
            &[
                "it breaks",
                "Dockerfile:3",
                ">>> RUN echo it breaks && exit 3",
                "did not complete successfully: exit code: 3",
            ],
        );
    }
    let other = bench.folder("other", &[("Dockerfile", "# syntax=some/frontend\nFROM base\n")]);
    let refused = bench.docker(&["build", &other]);
    assert_ne!(refused.code, 0);
    contains(
        &refused.stderr,
        &["some/frontend", "only docker/dockerfile is understood"],
    );
    let secret = bench.folder(
        "secret",
        &[
            ("Dockerfile", "FROM base\nCOPY . /all\n"),
            (".dockerignore", "*.log\n[secret.txt\n"),
            ("secret.txt", "not to be sent"),
        ],
    );
    let refused = bench.docker(&["build", &secret]);
    assert_ne!(refused.code, 0);
    contains(
        &refused.stderr,
        &[r#".dockerignore: line 2: "[secret.txt" is no pattern"#],
    );
    let missing = bench.docker(&["build", "-f", "nothing", &folder]);
    assert_ne!(missing.code, 0);
    bench.finish();
}

const CONTEXTS: &str = "\
FROM nowhere.invalid/image AS made
RUN false

FROM tool:3
COPY --from=source . /source/
COPY --from=made /etc/passwd /made
RUN --mount=type=bind,from=source,target=/m cat /m/a > /mounted
CMD [\"cat\", \"/source/a\", \"/mounted\"]
";

#[test]
fn further_contexts_are_folders_and_images() {
    let bench = Bench::new();
    let source = [
        ("a", "from a folder\n"),
        ("left", "x"),
        (".dockerignore", "left\n"),
    ];
    let source = bench.folder("source", &source);
    let folder = bench.folder("contexts", &[("Dockerfile", CONTEXTS), ("a", "another one\n")]);
    let contexts = [
        format!("--build-context=source={source}"),
        "--build-context=tool:3=docker-image://base".to_owned(),
        "--build-context=made=docker-image://base".to_owned(),
    ];
    let contexts = contexts.each_ref().map(String::as_str);
    bench
        .docker(&[&["build", "-t", "first"], &contexts[..], &[&folder]].concat())
        .ok();
    let mut berth = clean(env!("CARGO_BIN_EXE_berth"), bench.scratch.path());
    berth.env("BERTH_HOST", bench.engine.host());
    run(
        berth.args(["build", "-t", "second"]).args(contexts).arg(&folder),
        LONG,
    )
    .ok();
    for image in ["first", "second"] {
        assert_eq!(
            bench.docker(&["run", "--rm", image]).ok(),
            "from a folder\nfrom a folder",
            "{image}"
        );
        let files = bench.docker(&["run", "--rm", image, "ls", "-A", "/source"]);
        assert_eq!(files.ok(), ".dockerignore\na", "{image}");
    }
    bench.finish();
}

const SHARED: &str = "\
services:
  one:
    build: {context: ., target: one, additional_contexts: {source: ./more}}
    command: cat /word /a
  two:
    build: {context: ., target: two}
    command: cat /word
";

/// Compose has both built at once, and newer versions send the folder once for both.
#[test]
fn two_services_share_a_folder() {
    let bench = if full() { Bench::of_today() } else { Bench::new() };
    let text = "FROM base AS one\nCOPY word /\nCOPY --from=source a /\nFROM base AS two\nCOPY word /\n";
    let files = [
        ("compose.yaml", SHARED),
        ("Dockerfile", text),
        ("word", "shared\n"),
        ("more/a", "further\n"),
    ];
    let folder = bench.folder("shared", &files);
    let compose = |arguments: &[&str]| {
        let project = ["compose", "--project-directory", &folder];
        bench.docker(&[&project, arguments].concat())
    };
    let up = compose(&["up", "--build"]);
    contains(
        up.ok(),
        &["one-1  | shared", "one-1  | further", "two-1  | shared"],
    );
    compose(&["down", "-t", "0"]).ok();
    bench.finish();
}

/// Runs it with this file as its input.
fn with_input(mut command: Command, file: &Path) -> Finished {
    run(command.stdin(Stdio::from(fs::File::open(file).unwrap())), LONG)
}

#[test]
fn a_build_from_standard_input() {
    let bench = Bench::new();
    let folder = bench.folder(
        "input",
        &[
            ("Dockerfile", "FROM base\nCOPY file /\nCMD [\"cat\", \"/file\"]\n"),
            ("file", "from an archive\n"),
        ],
    );
    let archive = bench.scratch.join("context.tar.gz");
    let mut tar = Command::new("tar");
    tar.arg("-czf").arg(&archive).args(["-C", &folder, "."]);
    run(&mut tar, LONG).ok();
    with_input(bench.command(&["build", "-t", "archive", "-"]), &archive).ok();
    assert_eq!(bench.docker(&["run", "--rm", "archive"]).ok(), "from an archive");

    let alone =
        Path::new(&bench.folder("alone", &[("text", "FROM base\nCMD [\"echo\", \"alone\"]\n")])).join("text");
    with_input(bench.command(&["build", "-t", "alone", "-"]), &alone).ok();
    assert_eq!(bench.docker(&["run", "--rm", "alone"]).ok(), "alone");
    let outside = with_input(
        bench.command(&["build", "-t", "outside", "-f", "-", &folder]),
        &alone,
    );
    outside.ok();
    assert_eq!(bench.docker(&["run", "--rm", "outside"]).ok(), "alone");
    bench.finish();
}

#[test]
fn files_instead_of_an_image() {
    let bench = Bench::new();
    let text = "FROM base AS made\nRUN mkdir /out && echo built > /out/file && ln /out/file /out/same && ln -s file /out/link\n\
                FROM scratch\nCOPY --from=made /out /\n";
    let folder = bench.folder("files", &[("Dockerfile", text), ("never/needed", "x")]);
    let (to, archive) = (bench.scratch.join("to"), bench.scratch.join("to.tar"));
    let before = bench.docker(&["images", "-aq"]);
    bench
        .docker(&["build", "--output", to.to_str().unwrap(), &folder])
        .ok();
    for name in ["file", "same", "link"] {
        assert_eq!(fs::read_to_string(to.join(name)).unwrap(), "built\n", "{name}");
    }
    assert!(fs::symlink_metadata(to.join("link")).unwrap().is_symlink());
    let output = format!("type=tar,dest={}", archive.display());
    bench.docker(&["build", "--output", &output, &folder]).ok();
    let mut tar = Command::new("tar");
    let listed = run(tar.arg("-tf").arg(&archive), LONG);
    contains(listed.ok(), &["file", "same", "link"]);
    let whole = bench.folder("whole", &[("Dockerfile", "FROM base\n")]);
    bench.docker(&["build", "--output", &output, &whole]).ok();
    let mut tar = Command::new("tar");
    let listed = run(tar.arg("-tf").arg(&archive), LONG);
    contains(listed.ok(), &["bin/busybox", "etc/passwd"]);
    assert_eq!(bench.docker(&["images", "-aq"]).ok(), before.ok());

    contains(bench.docker(&["buildx", "du"]).ok(), &["steps"]);
    bench.docker(&["buildx", "prune", "-f"]).ok();
    assert!(!bench.docker(&["buildx", "du"]).ok().contains("steps"));
    bench.finish();
}

#[test]
fn logins_reach_the_registry_of_a_base_image() {
    let bench = Bench::new();
    let registry = Registry::start(&bench.scratch);
    let rules = Rules {
        token: Some(Some(("ann".to_owned(), "secret".to_owned()))),
        ..Rules::default()
    };
    let gate = Gate::open(registry.address(), rules);
    let host = gate.address().to_string();
    let (base, app) = (format!("{host}/team/base"), format!("{host}/team/app:1"));
    bench.docker(&["login", "-u", "ann", "-p", "secret", &host]).ok();
    bench.docker(&["tag", "base", &base]).ok();
    bench.docker(&["push", &base]).ok();
    bench.docker(&["rmi", &base]).ok();
    let text = format!("FROM {base}\nRUN echo private > /file\n");
    let folder = bench.folder("private", &[("Dockerfile", &text)]);
    bench
        .docker(&["buildx", "build", "--push", "-t", &app, &folder])
        .ok();
    bench.docker(&["rmi", &app, &base]).ok();
    assert_eq!(
        bench.docker(&["run", "--rm", &app, "cat", "/file"]).ok(),
        "private"
    );

    bench.docker(&["logout", &host]).ok();
    let refused = bench.docker(&["build", "--pull", &folder]);
    assert_ne!(refused.code, 0);
    contains(&refused.stderr, &["Dockerfile:1", "denied"]);
    drop((gate, registry));
    bench.finish();
}

/// Docker Desktop leaves its name in the file when it goes.
#[test]
fn a_missing_program_for_passwords_is_no_harm() {
    let bench = Bench::new();
    let registry = Registry::start(&bench.scratch);
    let name = format!("{}/team/base", registry.address());
    bench.docker(&["tag", "base", &name]).ok();
    bench.docker(&["push", &name]).ok();
    bench.docker(&["rmi", &name]).ok();
    let config = r#"{"auths": {"registry.example.org": {}}, "credsStore": "desktop"}"#;
    for place in ["docker", ".docker"] {
        let place = bench.scratch.join(place);
        fs::create_dir_all(&place).unwrap();
        fs::write(place.join("config.json"), config).unwrap();
    }
    let local = bench.folder("local", &[("Dockerfile", "FROM base\nRUN echo local\n")]);
    let remote = format!("FROM {name}\nRUN echo remote\n");
    let remote = bench.folder("remote", &[("Dockerfile", &remote)]);
    let built = bench.docker(&["build", "--progress=plain", "--no-cache", &local]);
    built.ok();
    assert!(!built.stderr.contains("without a login"), "{}", built.stderr);
    let built = bench.docker(&["build", "--progress=plain", "--no-cache", &remote]);
    built.ok();
    contains(
        &built.stderr,
        &["going on without a login", "docker-credential-desktop"],
    );
    bench.docker(&["rmi", "-f", &name]).ok();
    let berth = |arguments: &[&str]| {
        let mut berth = clean(env!("CARGO_BIN_EXE_berth"), bench.scratch.path());
        run(berth.env("BERTH_HOST", bench.engine.host()).args(arguments), LONG)
    };
    for arguments in [&["pull", &name][..], &["build", &local], &["push", &name]] {
        let done = berth(arguments);
        done.ok();
        let warned = done.stderr.matches("going on without a login").count();
        assert_eq!(warned, 1, "{}", done.stderr);
    }
    berth(&[
        "login",
        "-u",
        "ann",
        "-p",
        "secret",
        &registry.address().to_string(),
    ])
    .refused("docker-credential-desktop");
    drop(registry);
    bench.finish();
}

const OF_SERVICES: &str = "\
services:
  app:
    build:
      context: .
      additional_contexts: {tools: \"service:tools\"}
    command: cat /word /tools
  tools:
    build: {context: tools}
    command: cat /word
";

const OF_TARGETS: &str = r#"
group "default" { targets = ["app"] }
target "tools" { context = "tools" }
target "app" {
  contexts = { tools = "target:tools" }
  tags = ["baked"]
}
"#;

/// What one build makes is the context of another one: of buildx's bake, of Compose, and of `berth compose`.
#[test]
fn an_image_that_is_built_is_the_context_of_another_one() {
    let bench = if full() { Bench::of_today() } else { Bench::new() };
    let text = "FROM tools\nRUN echo app > /word\nCOPY --from=tools /word /tools\nCMD cat /word /tools\n";
    let files = [
        ("compose.yaml", OF_SERVICES),
        ("docker-bake.hcl", OF_TARGETS),
        ("Dockerfile", text),
        ("tools/Dockerfile", "FROM base\nRUN echo tools > /word\n"),
    ];
    let folder = bench.folder("linked", &files);
    let mut bake = bench.command(&["buildx", "bake", "--progress=plain"]);
    run(bake.current_dir(&folder), LONG).ok();
    assert_eq!(bench.docker(&["run", "--rm", "baked"]).ok(), "app\ntools");
    let has = |shown: &Finished| {
        let text = shown.ok().split_whitespace().collect::<Vec<_>>().join(" ");
        contains(&text, &["app-1 | app", "app-1 | tools", "tools-1 | tools"]);
    };
    let project = ["compose", "--project-directory", &folder];
    let (up, down) = (["up", "--build"], ["down", "-t", "0", "--rmi", "all"]);
    // Compose of Debian 13 does not know contexts of services.
    if full() {
        has(&bench.docker(&[&project[..], &up].concat()));
        bench.docker(&[&project[..], &down].concat()).ok();
    }
    let berth = |words: &[&str]| {
        let mut berth = clean(env!("CARGO_BIN_EXE_berth"), bench.scratch.path());
        berth.env("BERTH_HOST", bench.engine.host());
        run(berth.current_dir(&folder).arg("compose").args(words), LONG)
    };
    has(&berth(&up));
    let images = || {
        bench
            .docker(&["images", "-q", "--filter", "reference=linked*"])
            .ok()
            .lines()
            .count()
    };
    assert_eq!(images(), 2);
    let down = || berth(&["down", "-t", "0", "--rmi", "local"]);
    down().ok();
    assert_eq!(images(), 0);
    assert!(!down().stderr.contains("Removed"));
    bench.finish();
}

const PROJECT: &str = "\
services:
  web:
    build:
      context: web
      args:
        WORD: one
    command: sleep 1000
  job:
    build:
      context: .
      dockerfile_inline: |
        FROM base
        RUN echo inline > /made
    image: project-job:3
    command: sleep 1000
";

#[test]
fn compose_builds_a_project() {
    let bench = Bench::new();
    let folder = bench.folder(
        "project",
        &[
            ("compose.yaml", PROJECT),
            (
                "web/Dockerfile",
                "FROM base\nARG WORD\nRUN echo $WORD > /word\nCOPY page /\n",
            ),
            ("web/page", "first\n"),
        ],
    );
    let compose = |arguments: &[&str]| {
        let project = ["compose", "--project-directory", &folder];
        bench.docker(&[&project, arguments].concat())
    };
    compose(&["build"]).ok();
    contains(bench.docker(&["images"]).ok(), &["project-web", "project-job"]);
    compose(&["up", "-d", "--build"]).ok();
    let seen = compose(&["exec", "-T", "web", "cat", "/word", "/page"]);
    assert_eq!(seen.ok(), "one\nfirst");
    assert_eq!(compose(&["exec", "-T", "job", "cat", "/made"]).ok(), "inline");

    fs::write(Path::new(&folder).join("web/page"), "second\n").unwrap();
    compose(&["up", "-d", "--build"]).ok();
    assert_eq!(compose(&["exec", "-T", "web", "cat", "/page"]).ok(), "second");
    compose(&["down", "-t", "0"]).ok();
    bench.finish();
}

#[test]
fn dockers_own_client_of_buildkit_builds() {
    need("/usr/bin/docker", "docker.io");
    let bench = Bench::new();
    let folder = bench.folder(
        "older",
        &[("Dockerfile", APP), ("kept", "kept\n"), ("token", "abcdef")],
    );
    let build = |arguments: &[&str]| {
        let mut docker = clean("/usr/bin/docker", bench.scratch.path());
        docker
            .env("DOCKER_HOST", bench.engine.host())
            .env("DOCKER_BUILDKIT", "1")
            .args(["build", "--progress=plain"])
            .args(arguments);
        run(&mut docker, LONG)
    };
    let secret = format!("id=token,src={folder}/token");
    let built = build(&[
        "--secret",
        &secret,
        "--build-arg=VERSION=3",
        "-t",
        "older",
        &folder,
    ]);
    built.ok();
    contains(&built.stderr, &["secret has abc", "exporting to image"]);
    let output = bench.docker(&["run", "--rm", "older"]);
    assert_eq!(output.ok(), "tool\nversion 3\nkept");
    let failed = build(&["--target=unused", &folder]);
    assert_ne!(failed.code, 0);
    contains(&failed.stderr, &["Dockerfile:6", "exit code: 1"]);
    bench.finish();
}
