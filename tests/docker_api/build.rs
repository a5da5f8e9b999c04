//! Tests `docker build`, and `berth build` for features that Docker's legacy builder lacks.

use std::fs;
use std::path::{Path, PathBuf};
use std::process::Command;
use std::time::Duration;

use berth_harness::{Process, request_unix, run, until};

use crate::{TestBench, berth, skip_on_reference};

/// Timeout per command.
const TIMEOUT: Duration = Duration::from_secs(60);

/// Creates a build context directory with these files. Names may include subdirectories.
fn create_build_context(bench: &TestBench, name: &str, files: &[(&str, &str)]) -> PathBuf {
    let dir = bench.scratch.join(name);
    for (path, text) in files {
        let path = dir.join(path);
        fs::create_dir_all(path.parent().unwrap()).unwrap();
        fs::write(path, text).unwrap();
    }
    dir
}

fn path_string(path: &Path) -> String {
    path.to_string_lossy().into_owned()
}

const TYPICAL_DOCKERFILE: &str = r#"# what many have
ARG BASE=app
FROM $BASE
ARG WHO=world
ENV GREETING="hello $WHO" PLACE=/srv
WORKDIR $PLACE/shop
COPY --chown=1000:1000 files/ ./
COPY o*.txt two.txt /opt/
ADD more.tar.gz /opt/more/
RUN echo "$GREETING" > greeting \
    # with a comment in between
    && chmod 600 greeting
RUN ["sh", "-c", "ln -s greeting link; rm /etc/group"]
LABEL maker="a test" empty=
EXPOSE 80 53/udp
VOLUME /data
STOPSIGNAL SIGUSR1
ENTRYPOINT ["sh", "-c"]
CMD ["cat greeting; stat -c '%u %n' a; cat /opt/one.txt /opt/more/inside"]
"#;

/// Creates a build context with a typical Dockerfile.
fn create_typical_context(bench: &TestBench) -> PathBuf {
    let files = [
        ("Dockerfile", TYPICAL_DOCKERFILE),
        (".dockerignore", "*.log\r\nsecret\r\n"),
        ("files/a", "a\n"),
        ("files/b/c", "c\n"),
        ("one.txt", "1\n"),
        ("two.txt", "2\n"),
        ("secret", "not to be sent"),
        ("inside", "unpacked\n"),
    ];
    let dir = create_build_context(bench, "usual", &files);
    let mut tar = Command::new("tar");
    tar.arg("-C")
        .arg(&dir)
        .args(["-czf", &path_string(&dir.join("more.tar.gz")), "inside"]);
    run(&mut tar, TIMEOUT).ok();
    dir
}

#[test]
fn builds_a_typical_dockerfile() {
    let bench = TestBench::new();
    let docker = &bench.docker;
    let dir = path_string(&create_typical_context(&bench));
    let output = docker.ok(&["build", "-t", "shop:1", &dir]);
    for message in [
        "Step 1/16 : ARG BASE=app",
        "Successfully built ",
        "Successfully tagged shop:1",
    ] {
        assert!(output.contains(message), "{message}: {output}");
    }
    let printed = docker.ok(&["run", "--rm", "shop:1"]);
    assert_eq!(printed, "hello world\n1000 a\n1\nunpacked");
    let config = "{{json .Config.ExposedPorts}} {{json .Config.Volumes}} {{json .Config.Labels}} {{.Config.StopSignal}} {{.Config.WorkingDir}}";
    assert_eq!(
        docker.ok(&["image", "inspect", "--format", config, "shop:1"]),
        r#"{"53/udp":{},"80/tcp":{}} {"/data":{}} {"empty":"","maker":"a test"} SIGUSR1 /srv/shop"#
    );
    let script = "ls -a /srv/shop; ls /opt; test ! -e /etc/group && stat -c %a /srv/shop/greeting";
    let found = docker.ok(&["run", "--rm", "shop:1", script]);
    assert_eq!(found, ".\n..\na\nb\ngreeting\nlink\nmore\none.txt\ntwo.txt\n600");
    // A rebuild is fully cached, and a changed build arg reruns the steps that depend on it.
    let again = docker.ok(&["build", "-t", "shop:2", &dir]);
    assert!(!again.contains("Running in"), "{again}");
    let id = |name| docker.ok(&["image", "inspect", "--format", "{{.Id}}", name]);
    assert_eq!(id("shop:1"), id("shop:2"));
    docker.ok(&["build", "-q", "-t", "shop:3", "--build-arg", "WHO=you", &dir]);
    assert!(docker.ok(&["run", "--rm", "shop:3"]).starts_with("hello you\n"));
    // Changing a file's content invalidates the cache; changing its mtime does not.
    fs::write(Path::new(&dir).join("one.txt"), "uno\n").unwrap();
    docker.ok(&["build", "-q", "-t", "shop:4", &dir]);
    assert!(docker.ok(&["run", "--rm", "shop:4"]).contains("\nuno\n"));
    assert_eq!(docker.ok(&["ps", "-aq"]), "", "no container is left");
    bench.finish();
}

#[test]
fn multi_stage_build_copies_between_stages() {
    let bench = TestBench::new();
    let docker = &bench.docker;
    let dockerfile = "FROM app AS tools\nRUN echo tool > /tool\nFROM app AS unused\nRUN exit 9\nFROM app AS maker\n\
                      COPY --from=tools /tool /t\nRUN cat /t /t > /made\nFROM scratch\nCOPY --from=maker /bin /bin\n\
                      COPY --from=2 /made /\nCOPY --from=app /etc/passwd /etc/\nONBUILD RUN cp /made /later\nCMD [\"cat\", \"/made\"]\n";
    let dir = create_build_context(&bench, "stages", &[("build/Dockerfile", dockerfile)]);
    let file = path_string(&dir.join("build/Dockerfile"));
    if !skip_on_reference("only Berth skips unused stages") {
        docker.ok(&["build", "-t", "made", "-f", &file, &path_string(&dir)]);
        assert_eq!(docker.ok(&["run", "--rm", "made"]), "tool\ntool");
        let child = dir.join("child");
        fs::create_dir_all(&child).unwrap();
        fs::write(child.join("Dockerfile"), "FROM made\nCMD [\"cat\", \"/later\"]").unwrap();
        docker.ok(&["build", "-t", "child", &path_string(&child)]);
        assert_eq!(docker.ok(&["run", "--rm", "child"]), "tool\ntool");
    }
    docker.ok(&[
        "build",
        "-t",
        "tools",
        "--target",
        "tools",
        "--label",
        "a=b $c",
        "-f",
        &file,
        &path_string(&dir),
    ]);
    assert_eq!(docker.ok(&["run", "--rm", "tools", "cat", "/tool"]), "tool");
    assert_eq!(
        docker.ok(&["image", "inspect", "--format", "{{json .Config.Labels}}", "tools"]),
        r#"{"a":"b $c"}"#
    );
    bench.finish();
}

#[test]
fn failed_build_reports_error_and_cleans_up() {
    let bench = TestBench::new();
    let docker = &bench.docker;
    for (dockerfile, code, message) in [
        ("FROM app\nRUN exit 3", 3, "returned a non-zero code: 3"),
        (
            "FROM app\nCOPY none /",
            1,
            "file not found in build context or excluded by .dockerignore: stat none: file does not exist",
        ),
        ("FROM app\nBOGUS x", 1, "unknown instruction: BOGUS"),
        ("FROM app\nCOPY --from=127.0.0.1:1/nowhere a b", 1, "nowhere"),
        ("FROM app\nRUN [\"/no/such/program\"]", 1, "/no/such/program"),
        ("FROM app\nCOPY ../../../etc/shadow /x", 1, "etc/shadow"),
    ] {
        let dir = create_build_context(&bench, "fails", &[("Dockerfile", dockerfile)]);
        let failed = docker.run(&["build", "-t", "failed", &path_string(&dir)]);
        let output = format!("{}{}", failed.stdout, failed.stderr);
        assert!(output.contains(message), "{dockerfile}: {output}");
        if !skip_on_reference("docker's exit codes differ") {
            assert_eq!(failed.code, code, "{dockerfile}: {output}");
        }
        assert_ne!(docker.run(&["image", "inspect", "failed"]).code, 0);
    }
    if !skip_on_reference("dockerd keeps the containers of failed steps") {
        assert_eq!(docker.ok(&["ps", "-aq"]), "");
    }
    bench.finish();
}

/// An invalid `.dockerignore` must fail the build: otherwise files that it was meant to exclude, possibly
/// secrets, could end up in the image.
#[test]
fn invalid_dockerignore_is_rejected_by_all_builders() {
    let bench = TestBench::new();
    let files = [
        ("Dockerfile", "FROM app\nCOPY . /all"),
        (".dockerignore", "# keys\n[secret.txt\n"),
        ("secret.txt", "not to be sent"),
    ];
    let dir = path_string(&create_build_context(&bench, "secret", &files));
    assert_ne!(bench.docker.run(&["build", "-t", "leaky", &dir]).code, 0);
    if !skip_on_reference("needs the `berth` CLI and Berth's error messages") {
        let message = r#".dockerignore: line 2: "[secret.txt" is not a valid pattern: unclosed ["#;
        let host = bench.engine.socket_url();
        let mut own = berth().command(&["--host", &host, "build", "-t", "leaky", &dir]);
        run(&mut own, TIMEOUT).assert_fails(message);
        // If the client uploads the unfiltered context, the engine parses `.dockerignore`.
        let mut archive = Command::new("tar");
        archive.args(["-C", &dir, "-c", "."]);
        let archive = archive.output().unwrap().stdout;
        let tar = [("content-type", "application/x-tar")];
        let socket = bench.engine.socket();
        let response = request_unix(&socket, "POST", "/build?t=leaky", &tar, &archive).unwrap();
        let output = response.text().replace('\\', "");
        assert!(output.contains(message), "{output}");
    }
    assert_ne!(bench.docker.run(&["image", "inspect", "leaky"]).code, 0);
    bench.finish();
}

#[test]
fn build_is_cleaned_up_after_engine_is_killed() {
    if skip_on_reference("a killed engine") {
        return;
    }
    let mut bench = TestBench::new();
    let dockerfile = "FROM app\nRUN echo one > /one\nRUN echo begun && sleep 1000";
    let dir = create_build_context(&bench, "killed", &[("Dockerfile", dockerfile)]);
    let mut build = bench.docker.command(&["build", "-t", "killed", &path_string(&dir)]);
    let mut build = Process::start(&mut build, &bench.scratch.join("build.log"));
    until("the last command to run", TIMEOUT, || {
        build.output().contains("\nbegun").then_some(())
    });
    bench.engine.kill();
    build.wait(TIMEOUT);
    bench.engine.restart();
    until("its container to be gone", TIMEOUT, || {
        bench.docker.ok(&["ps", "-aq"]).is_empty().then_some(())
    });
    fs::write(dir.join("Dockerfile"), "FROM app\nRUN echo one > /one").unwrap();
    bench.docker.ok(&["build", "-t", "killed", &path_string(&dir)]);
    assert_eq!(bench.docker.ok(&["run", "--rm", "killed", "cat", "/one"]), "one");
    bench.finish();
}

#[test]
fn bind_mount_contents_are_part_of_cache_key() {
    if skip_on_reference("docker's old builder has no mounts") {
        return;
    }
    let bench = TestBench::new();
    let dockerfile = "FROM app AS tools\nCOPY tool /tool\nFROM app\nRUN --mount=type=bind,source=list,target=/list cat /list > /one\n\
                      RUN --mount=type=bind,from=tools,target=/tools cat /tools/tool > /two\n";
    let build = |list: &str, tool: &str| {
        let files = [("Dockerfile", dockerfile), ("list", list), ("tool", tool)];
        let dir = create_build_context(&bench, "seen", &files);
        let output = bench.docker.ok(&["build", "-t", "seen", &path_string(&dir)]);
        let seen = bench.docker.ok(&["run", "--rm", "seen", "cat", "/one", "/two"]);
        (output.matches("Running in").count(), seen)
    };
    assert_eq!(build("a\n", "b\n"), (2, "a\nb".to_owned()));
    assert_eq!(build("a\n", "b\n"), (0, "a\nb".to_owned()));
    assert_eq!(build("a\n", "c\n"), (1, "a\nc".to_owned()));
    assert_eq!(build("d\n", "c\n"), (2, "d\nc".to_owned()));
    bench.finish();
}

const BUILDKIT_DOCKERFILE: &str = r#"# syntax=docker/dockerfile:1
FROM app
RUN <<EOF
echo one > /a
echo two >> /a
EOF
RUN cat <<'X' > /b && cat <<Y >> /b
$HOME
X
last
Y
COPY <<config.ini <<more /etc/shop/
[a]
path=$PATH
config.ini
and more
more
COPY --chmod=4750 tool /bin/
RUN --mount=type=cache,target=/cache echo x >> /cache/count; wc -l < /cache/count > /count
RUN --mount=type=secret,id=key --mount=type=secret,target=/etc/key busybox cmp /etc/key /run/secrets/key && cat /etc/key | wc -c > /length
RUN --mount=type=bind,source=tool,target=/mnt/tool --mount=type=tmpfs,target=/scratch cp /mnt/tool /scratch/x && cp /scratch/x /copied
RUN --network=none ip link > /links
"#;

#[test]
fn supports_heredocs_and_run_mounts() {
    if skip_on_reference("Docker's legacy builder lacks these features") {
        return;
    }
    let bench = TestBench::new();
    let dir = create_build_context(
        &bench,
        "newer",
        &[("Dockerfile", BUILDKIT_DOCKERFILE), ("tool", "#!/bin/sh\n")],
    );
    let host = format!("unix://{}", bench.engine.socket().display());
    let key = bench.scratch.join("key");
    fs::write(&key, "12345").unwrap();
    let secret = format!("id=key,src={}", key.display());
    let build = |tag: &str| {
        let args = [
            "-H",
            &host,
            "build",
            "-q",
            "--no-cache",
            "-t",
            tag,
            "--secret",
            &secret,
            &path_string(&dir),
        ];
        berth().run(&args).ok().to_owned()
    };
    assert!(build("newer:1").starts_with("sha256:"));
    build("newer:2");
    let script = "cat /a /b /etc/shop/*; stat -c %a /bin/tool; cat /count /length /copied; ls /mnt /scratch /run /cache 2>&1; grep -c : /links";
    let printed = bench.docker.ok(&["run", "--rm", "newer:2", "sh", "-c", script]);
    let expected = "one\ntwo\n$HOME\nlast\n[a]\npath=/usr/local/sbin:/usr/local/bin:/usr/sbin:/usr/bin:/sbin:/bin\nand more\n4750\n2\n5\n#!/bin/sh";
    assert!(printed.starts_with(expected), "{printed}");
    // Neither the mounted files nor the mount points end up in the image.
    for path in ["/mnt", "/scratch", "/run", "/cache"] {
        let missing = format!("ls: {path}: No such file");
        assert!(printed.contains(&missing), "{path}: {printed}");
    }
    let cache = || {
        let shown = bench
            .docker
            .ok(&["system", "df", "--format", "{{.Type}} {{.TotalCount}}"]);
        let line = shown.lines().find(|line| line.starts_with("Build Cache "));
        line.unwrap_or_default().replace("Build Cache ", "")
    };
    let entries = cache();
    assert_ne!(entries, "0");
    for keeps_all in ["--filter=until=24h", "--keep-storage=10GB"] {
        bench.docker.ok(&["builder", "prune", "-f", keeps_all]);
        assert_eq!(cache(), entries, "{keeps_all}");
    }
    let left = bench.docker.ok(&["builder", "prune", "-f"]);
    assert_eq!(cache(), "0");
    assert!(left.contains("Total"), "{left}");
    bench.finish();
}
