//! Tests builds over the BuildKit API with the Docker CLI, buildx and Compose. Base images are
//! imported or pulled from a test registry, so Docker Hub is never contacted.

use std::fs;
use std::path::Path;
use std::process::{Command, Stdio};

use berth_harness::{CommandOutput, ProxyRules, Registry, RegistryProxy, is_full_run, run};

use crate::debian13::DockerFixture;
use crate::programs::{LONG_TIMEOUT, command_with_clean_env, require_package};

fn assert_contains_all(text: &str, fragments: &[&str]) {
    for fragment in fragments {
        assert!(text.contains(fragment), "{fragment:?} is missing in:\n{text}");
    }
}

const APP_DOCKERFILE: &str = "\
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
fn buildx_builds_a_directory() {
    let fixture = DockerFixture::new();
    let dir = fixture.dir_with_files(
        "app",
        &[
            ("Dockerfile", APP_DOCKERFILE),
            (".dockerignore", "# what stays here\n*.log\nbig/\n!big/needed\n"),
            ("kept", "kept\n"),
            ("no.log", "x"),
            ("big/a", "x"),
            ("big/needed", "x"),
            ("many/ümlaut", "x"),
        ],
    );
    let token = fixture.dir_with_files("secrets", &[("token", "abcdef")]);
    let (id, metadata) = (fixture.scratch.join("id"), fixture.scratch.join("metadata"));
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
        &dir,
    ];
    let first = fixture.docker(&build);
    first.ok();
    assert_contains_all(
        &first.stderr,
        &["COPY . /app/", "secret has abc", "exporting to image", "naming to"],
    );
    assert!(!first.stderr.contains("CACHED"), "{}", first.stderr);
    let output = fixture.docker(&["run", "--rm", "app"]);
    assert_eq!(output.ok(), "tool\nversion 7\nkept");
    let files = fixture.docker(&["run", "--rm", "other:2", "ls", "/app", "/app/big"]);
    assert_eq!(files.ok(), "/app:\nDockerfile\nbig\nkept\nmany\n\n/app/big:\nneeded");
    let named = fixture.docker(&["run", "--rm", "other:2", "cat", "/app/many/ümlaut"]);
    assert_eq!(named.ok(), "x");
    let labels = fixture.docker(&["inspect", "--format={{.Id}} {{.Config.Labels.by}}", "app"]);
    let image_id = fs::read_to_string(&id).unwrap();
    assert_eq!(labels.ok(), format!("{image_id} buildx"));
    assert_contains_all(
        &fs::read_to_string(&metadata).unwrap(),
        &["containerimage.digest", &image_id],
    );

    let second = fixture.docker(&build);
    second.ok();
    assert_contains_all(&second.stderr, &["CACHED"]);
    assert!(!second.stderr.contains("secret has abc"), "{}", second.stderr);
    assert_eq!(fs::read_to_string(&id).unwrap(), image_id);
    fixture.teardown();
}

#[test]
fn quiet_build_prints_image_id() {
    let fixture = DockerFixture::new();
    let dir = fixture.dir_with_files("quiet", &[("Dockerfile", APP_DOCKERFILE)]);
    let built = fixture.docker(&["build", "-q", "--target=tools", "--no-cache", &dir]);
    let output = fixture.docker(&["run", "--rm", built.ok(), "cat", "/tool"]);
    assert_eq!(output.ok(), "tool");
    fixture.teardown();
}

#[test]
fn a_failed_step_is_shown_with_its_line() {
    let fixture = DockerFixture::new();
    let dir = fixture.dir_with_files(
        "broken",
        &[("Dockerfile", "FROM base\nENV A=1\nRUN echo it breaks && exit 3\n")],
    );
    require_package("/usr/bin/script", "bsdutils");
    let plain = fixture.docker(&["build", "--progress=plain", &dir]);
    let terminal = fixture.command(&[]);
    let line = format!("{} build {dir}", terminal.get_program().display());
    let mut script = Command::new("/usr/bin/script");
    script.args(["-qec", &line, "/dev/null"]).stdin(Stdio::null());
    for (name, value) in terminal.get_envs() {
        script.env(name, value.unwrap_or_default());
    }
    let on_terminal = run(&mut script, LONG_TIMEOUT);
    for (failed, shown) in [(&plain, &plain.stderr), (&on_terminal, &on_terminal.stdout)] {
        assert_ne!(failed.code, 0);
        assert_contains_all(
            shown,
            &[
                "it breaks",
                "Dockerfile:3",
                ">>> RUN echo it breaks && exit 3",
                "did not complete successfully: exit code: 3",
            ],
        );
    }
    let other = fixture.dir_with_files("other", &[("Dockerfile", "# syntax=some/frontend\nFROM base\n")]);
    let refused = fixture.docker(&["build", &other]);
    assert_ne!(refused.code, 0);
    assert_contains_all(
        &refused.stderr,
        &["some/frontend", "only docker/dockerfile is supported"],
    );
    let secret = fixture.dir_with_files(
        "secret",
        &[
            ("Dockerfile", "FROM base\nCOPY . /all\n"),
            (".dockerignore", "*.log\n[secret.txt\n"),
            ("secret.txt", "not to be sent"),
        ],
    );
    let refused = fixture.docker(&["build", &secret]);
    assert_ne!(refused.code, 0);
    assert_contains_all(
        &refused.stderr,
        &[r#".dockerignore: line 2: "[secret.txt" is not a valid pattern"#],
    );
    let missing = fixture.docker(&["build", "-f", "nothing", &dir]);
    assert_ne!(missing.code, 0);
    fixture.teardown();
}

const CONTEXTS_DOCKERFILE: &str = "\
FROM nowhere.invalid/image AS made
RUN false

FROM tool:3
COPY --from=source . /source/
COPY --from=made /etc/passwd /made
RUN --mount=type=bind,from=source,target=/m cat /m/a > /mounted
CMD [\"cat\", \"/source/a\", \"/mounted\"]
";

#[test]
fn additional_build_contexts_can_be_directories_or_images() {
    let fixture = DockerFixture::new();
    let source = [("a", "from a folder\n"), ("left", "x"), (".dockerignore", "left\n")];
    let source = fixture.dir_with_files("source", &source);
    let dir = fixture.dir_with_files(
        "contexts",
        &[("Dockerfile", CONTEXTS_DOCKERFILE), ("a", "another one\n")],
    );
    let contexts = [
        format!("--build-context=source={source}"),
        "--build-context=tool:3=docker-image://base".to_owned(),
        "--build-context=made=docker-image://base".to_owned(),
    ];
    let contexts = contexts.each_ref().map(String::as_str);
    fixture
        .docker(&[&["build", "-t", "first"], &contexts[..], &[&dir]].concat())
        .ok();
    let mut berth = command_with_clean_env(env!("CARGO_BIN_EXE_berth"), fixture.scratch.path());
    berth.env("BERTH_HOST", fixture.engine.socket_url());
    run(
        berth.args(["build", "-t", "second"]).args(contexts).arg(&dir),
        LONG_TIMEOUT,
    )
    .ok();
    for image in ["first", "second"] {
        assert_eq!(
            fixture.docker(&["run", "--rm", image]).ok(),
            "from a folder\nfrom a folder",
            "{image}"
        );
        let files = fixture.docker(&["run", "--rm", image, "ls", "-A", "/source"]);
        assert_eq!(files.ok(), ".dockerignore\na", "{image}");
    }
    fixture.teardown();
}

const SHARED_CONTEXT_COMPOSE: &str = "\
services:
  one:
    build: {context: ., target: one, additional_contexts: {source: ./more}}
    command: cat /word /a
  two:
    build: {context: ., target: two}
    command: cat /word
";

/// Compose builds both services concurrently, and newer Compose versions upload their shared build context
/// only once; both builds must still get it.
#[test]
fn two_services_share_a_build_context() {
    let fixture = DockerFixture::new();
    let text = "FROM base AS one\nCOPY word /\nCOPY --from=source a /\nFROM base AS two\nCOPY word /\n";
    let files = [
        ("compose.yaml", SHARED_CONTEXT_COMPOSE),
        ("Dockerfile", text),
        ("word", "shared\n"),
        ("more/a", "further\n"),
    ];
    let dir = fixture.dir_with_files("shared", &files);
    let compose = |arguments: &[&str]| {
        let project = ["compose", "--project-directory", &dir];
        fixture.docker(&[&project, arguments].concat())
    };
    let up = compose(&["up", "--build"]);
    assert_contains_all(up.ok(), &["one-1  | shared", "one-1  | further", "two-1  | shared"]);
    compose(&["down", "-t", "0"]).ok();
    fixture.teardown();
}

/// Runs the command with `file` as stdin.
fn run_with_stdin(mut command: Command, file: &Path) -> CommandOutput {
    run(command.stdin(Stdio::from(fs::File::open(file).unwrap())), LONG_TIMEOUT)
}

#[test]
fn builds_from_stdin() {
    let fixture = DockerFixture::new();
    let dir = fixture.dir_with_files(
        "input",
        &[
            ("Dockerfile", "FROM base\nCOPY file /\nCMD [\"cat\", \"/file\"]\n"),
            ("file", "from an archive\n"),
        ],
    );
    let archive = fixture.scratch.join("context.tar.gz");
    let mut tar = Command::new("tar");
    tar.arg("-czf").arg(&archive).args(["-C", &dir, "."]);
    run(&mut tar, LONG_TIMEOUT).ok();
    run_with_stdin(fixture.command(&["build", "-t", "archive", "-"]), &archive).ok();
    assert_eq!(fixture.docker(&["run", "--rm", "archive"]).ok(), "from an archive");

    let dockerfile =
        Path::new(&fixture.dir_with_files("alone", &[("text", "FROM base\nCMD [\"echo\", \"alone\"]\n")])).join("text");
    run_with_stdin(fixture.command(&["build", "-t", "alone", "-"]), &dockerfile).ok();
    assert_eq!(fixture.docker(&["run", "--rm", "alone"]).ok(), "alone");
    let outside = run_with_stdin(
        fixture.command(&["build", "-t", "outside", "-f", "-", &dir]),
        &dockerfile,
    );
    outside.ok();
    assert_eq!(fixture.docker(&["run", "--rm", "outside"]).ok(), "alone");
    fixture.teardown();
}

#[test]
fn build_output_exports_files_instead_of_an_image() {
    let fixture = DockerFixture::new();
    let text = "FROM base AS made\nRUN mkdir /out && echo built > /out/file && ln /out/file /out/same && ln -s file /out/link\n\
                FROM scratch\nCOPY --from=made /out /\n";
    let dir = fixture.dir_with_files("files", &[("Dockerfile", text), ("never/needed", "x")]);
    let (to, archive) = (fixture.scratch.join("to"), fixture.scratch.join("to.tar"));
    let before = fixture.docker(&["images", "-aq"]);
    fixture.docker(&["build", "--output", to.to_str().unwrap(), &dir]).ok();
    for name in ["file", "same", "link"] {
        assert_eq!(fs::read_to_string(to.join(name)).unwrap(), "built\n", "{name}");
    }
    assert!(fs::symlink_metadata(to.join("link")).unwrap().is_symlink());
    let output = format!("type=tar,dest={}", archive.display());
    fixture.docker(&["build", "--output", &output, &dir]).ok();
    let mut tar = Command::new("tar");
    let listed = run(tar.arg("-tf").arg(&archive), LONG_TIMEOUT);
    assert_contains_all(listed.ok(), &["file", "same", "link"]);
    let whole = fixture.dir_with_files("whole", &[("Dockerfile", "FROM base\n")]);
    fixture.docker(&["build", "--output", &output, &whole]).ok();
    let mut tar = Command::new("tar");
    let listed = run(tar.arg("-tf").arg(&archive), LONG_TIMEOUT);
    assert_contains_all(listed.ok(), &["bin/busybox", "etc/passwd"]);
    assert_eq!(fixture.docker(&["images", "-aq"]).ok(), before.ok());

    fixture.docker(&["buildx", "prune", "-f", "--filter=until=24h"]).ok();
    assert_contains_all(fixture.docker(&["buildx", "du"]).ok(), &["steps"]);
    fixture.docker(&["buildx", "prune", "-f"]).ok();
    assert!(!fixture.docker(&["buildx", "du"]).ok().contains("steps"));
    fixture.teardown();
}

#[test]
fn build_uses_registry_credentials_for_base_image() {
    let fixture = DockerFixture::new();
    let registry = Registry::start(&fixture.scratch);
    let rules = ProxyRules {
        token: Some(Some(("ann".to_owned(), "secret".to_owned()))),
        ..ProxyRules::default()
    };
    let gate = RegistryProxy::open(registry.address(), rules);
    let host = gate.address().to_string();
    let (base, app) = (format!("{host}/team/base"), format!("{host}/team/app:1"));
    fixture.docker(&["login", "-u", "ann", "-p", "secret", &host]).ok();
    fixture.docker(&["tag", "base", &base]).ok();
    fixture.docker(&["push", &base]).ok();
    fixture.docker(&["rmi", &base]).ok();
    let text = format!("FROM {base}\nRUN echo private > /file\n");
    let dir = fixture.dir_with_files("private", &[("Dockerfile", &text)]);
    fixture.docker(&["buildx", "build", "--push", "-t", &app, &dir]).ok();
    fixture.docker(&["rmi", &app, &base]).ok();
    assert_eq!(fixture.docker(&["run", "--rm", &app, "cat", "/file"]).ok(), "private");

    fixture.docker(&["logout", &host]).ok();
    let refused = fixture.docker(&["build", "--pull", &dir]);
    assert_ne!(refused.code, 0);
    assert_contains_all(&refused.stderr, &["Dockerfile:1", "denied"]);
    drop((gate, registry));
    fixture.teardown();
}

/// A `credsStore` entry in `config.json` that names a missing helper, as left by uninstalling Docker Desktop,
/// must be tolerated.
#[test]
fn missing_credential_helper_is_tolerated() {
    let fixture = DockerFixture::new();
    let registry = Registry::start(&fixture.scratch);
    let name = format!("{}/team/base", registry.address());
    fixture.docker(&["tag", "base", &name]).ok();
    fixture.docker(&["push", &name]).ok();
    fixture.docker(&["rmi", &name]).ok();
    let config = r#"{"auths": {"registry.example.org": {}}, "credsStore": "desktop"}"#;
    for path in ["docker", ".docker"] {
        let path = fixture.scratch.join(path);
        fs::create_dir_all(&path).unwrap();
        fs::write(path.join("config.json"), config).unwrap();
    }
    let local = fixture.dir_with_files("local", &[("Dockerfile", "FROM base\nRUN echo local\n")]);
    let remote = format!("FROM {name}\nRUN echo remote\n");
    let remote = fixture.dir_with_files("remote", &[("Dockerfile", &remote)]);
    let built = fixture.docker(&["build", "--progress=plain", "--no-cache", &local]);
    built.ok();
    assert!(!built.stderr.contains("without a login"), "{}", built.stderr);
    let built = fixture.docker(&["build", "--progress=plain", "--no-cache", &remote]);
    built.ok();
    assert_contains_all(
        &built.stderr,
        &["continuing without a login", "docker-credential-desktop"],
    );
    fixture.docker(&["rmi", "-f", &name]).ok();
    let berth = |arguments: &[&str]| {
        let mut berth = command_with_clean_env(env!("CARGO_BIN_EXE_berth"), fixture.scratch.path());
        run(
            berth.env("BERTH_HOST", fixture.engine.socket_url()).args(arguments),
            LONG_TIMEOUT,
        )
    };
    for arguments in [&["pull", &name][..], &["build", &local], &["push", &name]] {
        let done = berth(arguments);
        done.ok();
        let warned = done.stderr.matches("continuing without a login").count();
        assert_eq!(warned, 1, "{}", done.stderr);
    }
    berth(&["login", "-u", "ann", "-p", "secret", &registry.address().to_string()])
        .assert_fails("docker-credential-desktop");
    drop(registry);
    fixture.teardown();
}

const SERVICE_CONTEXT_COMPOSE: &str = "\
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

const BAKE_FILE: &str = r#"
group "default" { targets = ["app"] }
target "tools" { context = "tools" }
target "app" {
  contexts = { tools = "target:tools" }
  tags = ["baked"]
}
"#;

/// An image from one build can serve as a named build context of another, in `buildx bake`, Compose and
/// `berth compose`.
#[test]
fn built_image_can_be_context_of_another_build() {
    let fixture = DockerFixture::new();
    let text = "FROM tools\nRUN echo app > /word\nCOPY --from=tools /word /tools\nCMD cat /word /tools\n";
    let files = [
        ("compose.yaml", SERVICE_CONTEXT_COMPOSE),
        ("docker-bake.hcl", BAKE_FILE),
        ("Dockerfile", text),
        ("tools/Dockerfile", "FROM base\nRUN echo tools > /word\n"),
    ];
    let dir = fixture.dir_with_files("linked", &files);
    let mut bake = fixture.command(&["buildx", "bake", "--progress=plain"]);
    run(bake.current_dir(&dir), LONG_TIMEOUT).ok();
    assert_eq!(fixture.docker(&["run", "--rm", "baked"]).ok(), "app\ntools");
    let assert_output = |shown: &CommandOutput| {
        let text = shown.ok().split_whitespace().collect::<Vec<_>>().join(" ");
        assert_contains_all(&text, &["app-1 | app", "app-1 | tools", "tools-1 | tools"]);
    };
    let project = ["compose", "--project-directory", &dir];
    let (up, down) = (["up", "--build"], ["down", "-t", "0", "--rmi", "all"]);
    // Debian 13's Compose does not support `service:` contexts.
    if is_full_run() {
        assert_output(&fixture.docker(&[&project[..], &up].concat()));
        fixture.docker(&[&project[..], &down].concat()).ok();
    }
    let berth = |args: &[&str]| {
        let mut berth = command_with_clean_env(env!("CARGO_BIN_EXE_berth"), fixture.scratch.path());
        berth.env("BERTH_HOST", fixture.engine.socket_url());
        run(berth.current_dir(&dir).arg("compose").args(args), LONG_TIMEOUT)
    };
    assert_output(&berth(&up));
    let images = || {
        fixture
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
    fixture.teardown();
}

const COMPOSE_FILE: &str = "\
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
    let fixture = DockerFixture::new();
    let dir = fixture.dir_with_files(
        "project",
        &[
            ("compose.yaml", COMPOSE_FILE),
            (
                "web/Dockerfile",
                "FROM base\nARG WORD\nRUN echo $WORD > /word\nCOPY page /\n",
            ),
            ("web/page", "first\n"),
        ],
    );
    let compose = |arguments: &[&str]| {
        let project = ["compose", "--project-directory", &dir];
        fixture.docker(&[&project, arguments].concat())
    };
    compose(&["build"]).ok();
    assert_contains_all(fixture.docker(&["images"]).ok(), &["project-web", "project-job"]);
    compose(&["up", "-d", "--build"]).ok();
    let seen = compose(&["exec", "-T", "web", "cat", "/word", "/page"]);
    assert_eq!(seen.ok(), "one\nfirst");
    assert_eq!(compose(&["exec", "-T", "job", "cat", "/made"]).ok(), "inline");

    fs::write(Path::new(&dir).join("web/page"), "second\n").unwrap();
    compose(&["up", "-d", "--build"]).ok();
    assert_eq!(compose(&["exec", "-T", "web", "cat", "/page"]).ok(), "second");
    compose(&["down", "-t", "0"]).ok();
    fixture.teardown();
}

#[test]
fn docker_builtin_buildkit_client_builds() {
    require_package("/usr/bin/docker", "docker.io");
    let fixture = DockerFixture::new();
    let dir = fixture.dir_with_files(
        "older",
        &[("Dockerfile", APP_DOCKERFILE), ("kept", "kept\n"), ("token", "abcdef")],
    );
    let build = |arguments: &[&str]| {
        let mut docker = command_with_clean_env("/usr/bin/docker", fixture.scratch.path());
        docker
            .env("DOCKER_HOST", fixture.engine.socket_url())
            .env("DOCKER_BUILDKIT", "1")
            .args(["build", "--progress=plain"])
            .args(arguments);
        run(&mut docker, LONG_TIMEOUT)
    };
    let secret = format!("id=token,src={dir}/token");
    let built = build(&["--secret", &secret, "--build-arg=VERSION=3", "-t", "older", &dir]);
    built.ok();
    assert_contains_all(&built.stderr, &["secret has abc", "exporting to image"]);
    let output = fixture.docker(&["run", "--rm", "older"]);
    assert_eq!(output.ok(), "tool\nversion 3\nkept");
    let failed = build(&["--target=unused", &dir]);
    assert_ne!(failed.code, 0);
    assert_contains_all(&failed.stderr, &["Dockerfile:6", "exit code: 1"]);
    fixture.teardown();
}
