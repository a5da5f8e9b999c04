//! The `berth` container commands print the same output as the Docker CLI against the same engine.

use std::fs;
use std::process::{Command, Stdio};

use berth_harness::{CommandOutput, run, until};

use crate::terminal::{PtyClient, TIMEOUT};
use crate::{TestBench, berth, skip_on_reference};

/// Builds a `berth` command that targets the test engine.
fn berth_command(bench: &TestBench, args: &[&str]) -> Command {
    let mut command = berth().command(&["--host", &bench.engine.socket_url()]);
    command.args(args).stdin(Stdio::null());
    command
}

fn run_berth(bench: &TestBench, args: &[&str]) -> CommandOutput {
    run(&mut berth_command(bench, args), TIMEOUT)
}

/// Asserts that `berth` and `docker` print the same output for these arguments.
fn assert_same_output(bench: &TestBench, args: &[&str]) -> String {
    let text = run_berth(bench, args).ok().to_owned();
    assert_eq!(text, bench.docker.ok(args), "{args:?}");
    text
}

#[test]
fn interactive_tty_sessions_work() {
    if skip_on_reference("the command `berth`") {
        return;
    }
    let bench = TestBench::new();
    let spawn_in_pty = |args: &[&str]| PtyClient::start(&berth_command(&bench, args));
    let mut shell = spawn_in_pty(&["run", "-it", "--name", "shell", "app", "sh"]);
    shell.expect_output("#");
    shell.send_keys("echo size: $(busybox stty size)\r");
    shell.expect_output("size: 31 97\r");
    shell.resize(21, 65);
    // The resize reaches the shell asynchronously through the engine, so poll for it.
    shell.send_keys("until test \"$(busybox stty size)\" = '21 65'; do :; done; echo now $((20+1))\r");
    shell.expect_output("\r\nnow 21\r");
    // The child process prints `go` itself, which proves that it is in the foreground. A Ctrl-C sent any
    // earlier would be lost.
    shell.send_keys("sh -c 'echo go; exec sleep 100'\r");
    shell.expect_output("\r\ngo\r");
    shell.send_keys("\u{3}");
    // Wait for the shell prompt after Ctrl-C, because the shell discards any input typed before it.
    shell.expect_output("^C\r\n/ # ");
    shell.send_keys("echo $((40+2))\r");
    shell.expect_output("\r\n42\r");
    shell.send_keys("\u{10}\u{11}");
    assert_eq!(shell.exit_code(), 0);
    let running = ["inspect", "--format", "{{.State.Running}}", "shell"];
    assert_eq!(bench.docker.ok(&running), "true");

    let mut again = spawn_in_pty(&["attach", "--detach-keys", "ctrl-a", "shell"]);
    // With custom detach keys, Ctrl-P Ctrl-Q is ordinary input.
    again.send_keys("echo $((50+4))\r");
    again.expect_output("\r\n54\r");
    again.send_keys("\u{10}\u{11}\u{3}echo $((50+5))\r");
    again.expect_output("\r\n55\r");
    again.send_keys("\u{1}");
    again.expect_output("read escape sequence");
    assert_eq!(again.exit_code(), 1);

    let mut other = spawn_in_pty(&["exec", "-it", "-e", "A=1", "-w", "/www", "-u", "app", "shell", "sh"]);
    other.send_keys("echo $A $(pwd) $(id -un) $((60+6))\r");
    other.expect_output("1 /www app 66\r");
    other.send_keys("exit 9\r");
    assert_eq!(other.exit_code(), 9);

    let mut last = spawn_in_pty(&["attach", "shell"]);
    last.send_keys("exit 3\r");
    assert_eq!(last.exit_code(), 3);
    let mut restarted = spawn_in_pty(&["start", "-ai", "shell"]);
    restarted.send_keys("exit 4\r");
    assert_eq!(restarted.exit_code(), 4);
    bench.finish();
}

#[test]
fn commands_run_in_containers_without_a_terminal() {
    if skip_on_reference("the command `berth`") {
        return;
    }
    let bench = TestBench::new();
    let run_berth = |args: &[&str]| run_berth(&bench, args);
    let tty = run_berth(&["run", "--rm", "-t", "app", "sh", "-c", "test -t 1 && echo tty"]);
    assert_eq!(tty.ok(), "tty\r");
    let refused = run_berth(&["run", "--rm", "-it", "app", "sh"]);
    assert!(
        refused.code == 125 && refused.stderr.contains("the input device is not a TTY"),
        "{refused:?}"
    );
    run_berth(&["run", "-d", "--name", "box", "-e", "A=1", "app", "sleep", "1000"]).ok();
    let both = run_berth(&[
        "exec",
        "-e",
        "B=2",
        "box",
        "sh",
        "-c",
        "echo $A$B; echo err >&2; exit 5",
    ]);
    assert_eq!(
        (both.code, both.stdout.as_str(), both.stderr.as_str()),
        (5, "12\n", "err\n")
    );
    assert_eq!(
        run_berth(&["exec", "box", "nosuch"]).code,
        bench.docker.run(&["exec", "box", "nosuch"]).code
    );
    assert_eq!(run_berth(&["exec", "-d", "box", "touch", "/tmp/made"]).code, 0);
    until("the file", TIMEOUT, || {
        (run_berth(&["exec", "box", "ls", "/tmp/made"]).code == 0).then_some(())
    });
    assert_eq!(run_berth(&["exec", "--privileged", "box", "id", "-u"]).ok(), "0");
    assert_eq!(run_berth(&["exec", "nobody", "true"]).code, 1);
    let line = berth_command(&bench, &["exec", "-i", "box", "sh", "-c", "cat; echo after"]);
    let mut piped = Command::new("sh");
    piped.arg("-c").arg(format!("printf 'one\\ntwo\\n' | {line:?}"));
    assert_eq!(run(&mut piped, TIMEOUT).ok(), "one\ntwo\nafter");

    run_berth(&["create", "--name", "made", "app", "sh", "-c", "echo started; exit 6"]).ok();
    let started = run_berth(&["start", "-a", "made"]);
    assert_eq!((started.code, started.stdout.as_str()), (6, "started\n"));
    assert_eq!(run_berth(&["attach", "made"]).code, 1);
    assert_eq!(run_berth(&["wait", "made"]).ok(), "6");
    bench.finish();
}

/// Commands for which `berth` and `docker` print identical output.
const SAME_OUTPUT_COMMANDS: &[&str] = &[
    "port web 80",
    "port web 81/udp",
    "logs web",
    "logs --tail 2 web",
    "logs --tail -1 web",
    "logs -t web",
    "logs --details web",
    "logs --since 10m web",
    "logs --until 2020-01-01 web",
    "logs --since 2020-01-01T00:00:00Z --until 2100-01-01 web",
    "container logs web",
    "volume ls -q",
    "volume ls -q --filter dangling=true",
    "ps -q --no-trunc",
    "container ls -aq",
    "image ls -q app",
];

#[test]
fn output_matches_docker_cli() {
    if skip_on_reference("the command `berth`") {
        return;
    }
    let bench = TestBench::new();
    let docker = &bench.docker;
    docker.ok(&["volume", "create", "data"]);
    docker.ok(&[
        "run",
        "-d",
        "--name",
        "web",
        "-p",
        "127.0.0.1::80",
        "-p",
        "127.0.0.1::81/udp",
        "-v",
        "data:/data",
        "app",
        "sh",
        "-c",
        "echo one; echo two; echo three; touch /tmp/new; rm /www/index.html; exec sleep 1000",
    ]);
    until("the log", TIMEOUT, || {
        (docker.ok(&["logs", "web"]).lines().count() == 3).then_some(())
    });
    until("the files", TIMEOUT, || {
        docker.ok(&["diff", "web"]).contains("/www/index.html").then_some(())
    });
    for line in SAME_OUTPUT_COMMANDS {
        assert_same_output(&bench, &line.split(' ').collect::<Vec<_>>());
    }
    let sorted = |text: String| {
        let mut lines: Vec<String> = text.lines().map(str::to_owned).collect();
        lines.sort();
        lines
    };
    // The Docker CLI orders these lines differently, so compare them sorted.
    for args in [["diff", "web"], ["port", "web"]] {
        let text = run_berth(&bench, &args).ok().to_owned();
        assert_eq!(sorted(text), sorted(docker.ok(&args)), "{args:?}");
    }
    for (args, expected_error) in [
        (&["port", "web", "99"][..], "no public port"),
        (&["logs", "--since", "yesterday", "web"], "it must be Unix seconds"),
        (&["volume", "inspect", "none"], "no such volume"),
        (&["diff", "nobody"], "No such container"),
    ] {
        let refused = run_berth(&bench, args);
        assert!(
            refused.code == 1 && refused.stderr.contains(expected_error),
            "{args:?}: {refused:?}"
        );
    }
    check_inspect_and_events(&bench);
    bench.finish();
}

fn check_inspect_and_events(bench: &TestBench) {
    let document: serde_json::Value =
        serde_json::from_str(run_berth(bench, &["volume", "inspect", "data"]).ok()).unwrap();
    assert_eq!(document[0]["Name"], "data");
    let df = run_berth(bench, &["system", "df"]);
    assert!(df.ok().contains("Local Volumes   1       1"), "{df:?}");
    let since = [
        "--since",
        "1h",
        "--until",
        "0s",
        "--filter",
        "container=web",
        "--filter",
        "event=start",
    ];
    let args = [&["events", "--format", "{{.Type}} {{.Action}} {{.ID}}"][..], &since].concat();
    // Both `berth` and `docker` round `--until 0s` down to a whole second, so an event is listed only once
    // the next second has started.
    let docker_output = until("the start event", TIMEOUT, || {
        Some(bench.docker.ok(&args)).filter(|text| !text.is_empty())
    });
    let output = run_berth(bench, &[&["events"][..], &since].concat());
    assert!(
        output.ok().contains(&docker_output) && output.ok().contains("name=web"),
        "{output:?} {docker_output}"
    );
}

/// On a TTY, prune asks for confirmation and defaults to no. Expects a volume named `spare`.
fn check_prune_confirmation(bench: &TestBench) {
    for (args, reply) in [
        (&["volume", "prune", "-a"][..], "\r"),
        (&["system", "prune", "--volumes", "-a"], "n\r"),
    ] {
        let mut declined = PtyClient::start(&berth_command(bench, args));
        declined.expect_output("Are you sure you want to continue? [y/N] ");
        declined.send_keys(reply);
        declined.expect_output("nothing was removed");
        assert_eq!(declined.exit_code(), 0);
    }
    assert_eq!(
        bench.docker.ok(&["volume", "ls", "-q", "--filter", "label=a=b"]),
        "spare"
    );
    let mut confirmed = PtyClient::start(&berth_command(bench, &["volume", "prune", "-a"]));
    confirmed.expect_output("  - all volumes not used by at least one container, named ones");
    confirmed.send_keys("Y\r");
    confirmed.expect_output("spare\r\nTotal reclaimed space: ");
    assert_eq!(confirmed.exit_code(), 0);
}

#[test]
fn rename_update_commit_export_and_prune_work() {
    if skip_on_reference("the command `berth`") {
        return;
    }
    let bench = TestBench::new();
    let docker = &bench.docker;
    let run_berth = |args: &[&str]| run_berth(&bench, args);
    run_berth(&["run", "-d", "--name", "web", "app", "sleep", "1000"]).ok();
    assert_eq!(run_berth(&["rename", "web", "site"]).ok(), "");
    assert_eq!(docker.ok(&["inspect", "--format", "{{.Name}}", "site"]), "/site");
    let update = [
        "container",
        "update",
        "-m",
        "64m",
        "--memory-swap",
        "128m",
        "--restart",
        "always",
        "site",
    ];
    assert_eq!(run_berth(&update).ok(), "site");
    let format = "{{.HostConfig.Memory}} {{.HostConfig.MemorySwap}} {{.HostConfig.RestartPolicy.Name}}";
    assert_eq!(
        docker.ok(&["inspect", "--format", format, "site"]),
        "67108864 134217728 always"
    );
    run_berth(&["container", "update", "--restart", "no", "site"]).ok();
    run_berth(&["exec", "site", "sh", "-c", "echo kept > /kept"]).ok();
    let id = run_berth(&[
        "commit", "-m", "a remark", "-a", "me", "-c", "ENV A=1", "site", "mine:1",
    ]);
    assert!(id.ok().starts_with("sha256:"), "{id:?}");
    assert_eq!(
        run_berth(&["run", "--rm", "mine:1", "sh", "-c", "cat /kept; echo $A"]).ok(),
        "kept\n1"
    );
    run_berth(&["tag", "mine:1", "reg:5000/mine"]).ok();
    assert_eq!(
        docker.ok(&["images", "-q", "--no-trunc", "reg:5000/mine:latest"]),
        id.ok()
    );
    let tar = bench.scratch.join("all.tar").display().to_string();
    run_berth(&["container", "export", "--file", &tar, "site"]).ok();
    let mut list = Command::new("tar");
    let listed = run(list.args(["-tf", &tar]), TIMEOUT);
    assert!(listed.ok().lines().any(|name| name == "kept"), "{listed:?}");
    run_berth(&["stop", "-t", "0", "site"]).ok();
    run_berth(&["volume", "create", "--label", "a=b", "spare"]).ok();
    check_prune_confirmation(&bench);
    run_berth(&["volume", "create", "spare"]).ok();
    assert!(
        run_berth(&["volume", "prune", "-af"])
            .ok()
            .starts_with("spare\nTotal reclaimed space: ")
    );
    let pruned = run_berth(&["container", "prune", "-f"]);
    assert!(pruned.ok().contains("Total reclaimed space: "), "{pruned:?}");
    assert_eq!(docker.ok(&["ps", "-aq"]), "");
    assert!(run_berth(&["image", "prune", "-af"]).ok().contains("sha256:"));
    run_berth(&["system", "prune", "-f", "--volumes"]).ok();
    assert_eq!(run_berth(&["rm", "nobody"]).code, 1);
    bench.finish();
}

#[test]
fn cp_copies_to_and_from_containers() {
    if skip_on_reference("the command `berth`") {
        return;
    }
    let bench = TestBench::new();
    let run_berth = |args: &[&str]| run_berth(&bench, args);
    run_berth(&["run", "-d", "--name", "box", "app", "sleep", "1000"]).ok();
    let host_dir = bench.scratch.join("here");
    fs::create_dir_all(host_dir.join("tree/sub")).unwrap();
    fs::write(host_dir.join("tree/sub/file"), "text\n").unwrap();
    fs::write(host_dir.join("page"), "page\n").unwrap();
    let path = |name: &str| host_dir.join(name).display().to_string();
    let inside = |args: &[&str]| run_berth(&[&["exec", "box"], args].concat()).ok().to_owned();
    // Copy a file into a directory, to a new name, and over an existing file.
    run_berth(&["cp", &path("page"), "box:/www"]).ok();
    assert_eq!(inside(&["cat", "/www/page"]), "page");
    run_berth(&["cp", &path("page"), "box:/www/other"]).ok();
    run_berth(&["cp", &path("page"), "box:/www/index.html"]).ok();
    assert_eq!(inside(&["cat", "/www/other", "/www/index.html"]), "page\npage");
    // Copy a directory into an existing one, to a new name, and only its contents (`dir/.`).
    run_berth(&["cp", &path("tree"), "box:/tmp"]).ok();
    run_berth(&["cp", &path("tree"), "box:/tmp/new"]).ok();
    run_berth(&["cp", &path("tree/."), "box:/root"]).ok();
    let files = inside(&["cat", "/tmp/tree/sub/file", "/tmp/new/sub/file", "/root/sub/file"]);
    assert_eq!(files, "text\ntext\ntext");
    // Copy from the container to the host.
    run_berth(&["cp", "box:/tmp/tree", &path("")]).ok();
    run_berth(&["cp", "box:/tmp/tree", &path("fresh")]).ok();
    run_berth(&["cp", "box:/tmp/tree/.", &path("bare")]).ok();
    run_berth(&["cp", "box:/www/page", &path("renamed")]).ok();
    for name in ["fresh/sub/file", "bare/sub/file"] {
        assert_eq!(fs::read_to_string(host_dir.join(name)).unwrap(), "text\n", "{name}");
    }
    assert_eq!(fs::read_to_string(host_dir.join("renamed")).unwrap(), "page\n");
    let packed = run_berth(&["cp", "box:/www/page", "-"]);
    assert!(packed.code == 0 && packed.stdout.starts_with("page\0"), "{packed:?}");
    for args in [
        ["cp", "box:/nothing", &path("x")],
        ["cp", "nobody:/www", &path("x")],
        ["cp", &path("nothing"), "box:/tmp"],
        ["cp", &path("tree"), "box:/www/page"],
        ["cp", &path("page"), &path("x")],
        ["cp", "box:/www", &path("page")],
    ] {
        let refused = run_berth(&args);
        assert!(refused.code == 1 && !refused.stderr.is_empty(), "{args:?}: {refused:?}");
    }
    assert!(!host_dir.join("x").exists());
    bench.finish();
}

#[test]
fn networks_can_be_created_connected_and_removed() {
    if skip_on_reference("the command `berth`") {
        return;
    }
    let bench = TestBench::new();
    let run_berth = |args: &[&str]| run_berth(&bench, args);
    let id = run_berth(&["network", "create", "--label", "a=b", "inner"])
        .ok()
        .to_owned();
    assert_eq!(id.len(), 64, "{id}");
    assert_eq!(
        assert_same_output(&bench, &["network", "ls", "-q", "--filter", "label=a=b"]),
        id[..12]
    );
    run_berth(&["run", "-d", "--name", "box", "app", "sleep", "1000"]).ok();
    run_berth(&["network", "connect", "--alias", "crate", "inner", "box"]).ok();
    let format = "{{range .NetworkSettings.Networks.inner.Aliases}}{{.}} {{end}}";
    assert!(
        bench
            .docker
            .ok(&["inspect", "--format", format, "box"])
            .contains("crate")
    );
    let document: serde_json::Value = serde_json::from_str(run_berth(&["network", "inspect", "inner"]).ok()).unwrap();
    assert_eq!(document[0]["Id"], id.as_str());
    assert_eq!(run_berth(&["network", "rm", "inner"]).code, 1);
    run_berth(&["network", "disconnect", "inner", "box"]).ok();
    assert_eq!(run_berth(&["network", "rm", "inner"]).ok(), "inner");
    run_berth(&["network", "rm", "-f", "inner"]).ok();
    run_berth(&["network", "create", "lonely"]).ok();
    assert!(run_berth(&["network", "prune", "-f"]).ok().starts_with("lonely\n"));
    bench.finish();
}
