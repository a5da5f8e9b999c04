//! Tests build contexts other than directories: archives and Dockerfiles from stdin or a URL, with both the
//! Docker CLI and berth.

use std::fs::{self, File};
use std::process::{Command, Stdio};
use std::time::Duration;

use berth_harness::{enter_new_netns, run};

use crate::corpus::server::Server;
use crate::{TestBench, berth, skip_on_reference};

/// Timeout per command.
const TIMEOUT: Duration = Duration::from_secs(60);

const STANDALONE_DOCKERFILE: &str = "FROM app\nRUN echo alone > /seen\n";
const COPY_DOCKERFILE: &str = "FROM app\nCOPY seen /\n";

/// A build command for either berth or the Docker CLI.
fn build_command(bench: &TestBench, use_berth: bool, arguments: &[&str]) -> Command {
    let host = bench.engine.socket_url();
    let mut command = if use_berth {
        berth().command(&["-H", &host, "build", "-t", "built"])
    } else {
        bench.docker.command(&["build", "-t", "built"])
    };
    command
        .args(arguments)
        .env("DOCKER_BUILDKIT", "0")
        .current_dir(bench.scratch.path());
    command
}

/// Writes a context directory and an archive of it in each compression format. Returns (URL path, content)
/// pairs for the HTTP server.
fn write_contexts(bench: &TestBench) -> Vec<(String, Vec<u8>)> {
    let dir = bench.scratch.join("files");
    fs::create_dir(&dir).unwrap();
    fs::write(dir.join("Dockerfile"), COPY_DOCKERFILE).unwrap();
    fs::write(dir.join("other"), "FROM app\nCOPY seen /\nRUN echo other >> /seen\n").unwrap();
    fs::write(dir.join("seen"), "from a file\n").unwrap();
    fs::write(bench.scratch.join("alone"), STANDALONE_DOCKERFILE).unwrap();
    let mut served = vec![("/alone".to_owned(), STANDALONE_DOCKERFILE.as_bytes().to_vec())];
    for (name, flag) in [
        ("tar", "-cf"),
        ("tar.gz", "-czf"),
        ("tar.bz2", "-cjf"),
        ("tar.xz", "-cJf"),
    ] {
        let archive = bench.scratch.join(name);
        let mut tar = Command::new("tar");
        tar.arg(flag).arg(&archive).arg("-C").arg(&dir).arg(".");
        assert_eq!(run(&mut tar, TIMEOUT).code, 0);
        served.push((format!("/{name}"), fs::read(&archive).unwrap()));
    }
    served
}

#[test]
fn builds_from_archives_and_dockerfiles_on_stdin_or_at_urls() {
    enter_new_netns();
    let bench = TestBench::new();
    let served = write_contexts(&bench);
    let url = format!("http://{}", Server::start(served).address());
    for use_berth in [false, true] {
        if use_berth && skip_on_reference("our own client") {
            continue;
        }
        let check = |mut command: Command, input: Option<&str>, expected: &str| {
            bench.docker.run(&["rmi", "-f", "built"]);
            let input = input.map(|name| File::open(bench.scratch.join(name)).unwrap());
            // Use `Command::output`, because the test harness's `run` helper cannot supply stdin.
            let output = command
                .stdin(input.map_or(Stdio::null(), Stdio::from))
                .output()
                .unwrap();
            let said = String::from_utf8_lossy(&output.stderr);
            assert!(output.status.success(), "{command:?}: {said}");
            let seen = bench.docker.ok(&["run", "--rm", "built", "cat", "/seen"]);
            assert_eq!(seen, expected, "{command:?}");
        };
        check(build_command(&bench, use_berth, &["-"]), Some("alone"), "alone");
        for name in ["tar", "tar.gz", "tar.bz2", "tar.xz"] {
            check(build_command(&bench, use_berth, &["-"]), Some(name), "from a file");
            check(
                build_command(&bench, use_berth, &[&format!("{url}/{name}")]),
                None,
                "from a file",
            );
        }
        check(
            build_command(&bench, use_berth, &["-f", "other", "-"]),
            Some("tar.gz"),
            "from a file\nother",
        );
        check(
            build_command(&bench, use_berth, &["-f", "-", "files"]),
            Some("files/other"),
            "from a file\nother",
        );
        check(
            build_command(&bench, use_berth, &[&format!("{url}/alone")]),
            None,
            "alone",
        );
        let missing = run(
            &mut build_command(&bench, use_berth, &[&format!("{url}/none")]),
            TIMEOUT,
        );
        assert!(
            missing.code != 0 && missing.stderr.contains("404"),
            "{}",
            missing.stderr
        );
    }
    if !skip_on_reference("our own client") {
        let repository = run(
            &mut build_command(&bench, true, &[&format!("{url}/a.git#main")]),
            TIMEOUT,
        );
        assert!(repository.stderr.contains("clone it"), "{}", repository.stderr);
    }
    bench.finish();
}

#[test]
fn wildcard_may_match_more_files_than_the_engine_may_open() {
    if skip_on_reference("limits Berth's own process") {
        return;
    }
    let bench = TestBench::new();
    let dir = bench.scratch.join("many");
    fs::create_dir(&dir).unwrap();
    for number in 0..300 {
        fs::write(dir.join(format!("{number}.js")), "x").unwrap();
    }
    let dockerfile = "FROM app\nCOPY *.js /js/\nRUN test $(ls /js | wc -l) = 300\n";
    fs::write(dir.join("Dockerfile"), dockerfile).unwrap();

    let pid = bench.engine.id().to_string();
    run(Command::new("prlimit").args(["--pid", &pid, "--nofile=200:"]), TIMEOUT).ok();
    run(&mut build_command(&bench, true, &["many"]), TIMEOUT).ok();
    bench.finish();
}
