//! What people type who come from etcd, consul, docker or redis, and what they have at hand: it works, or they are told what to do.

use std::fs;
use std::os::unix::fs::PermissionsExt as _;
use std::os::unix::net::UnixListener;
use std::os::unix::process::CommandExt as _;
use std::process::{Command, Stdio};
use std::time::Duration;

use berth_harness::{Engine, Scratch, Store, busybox_rootfs, need_root, request, run};

use crate::berth;
use crate::etcdctl::REAL;

/// Longest time of a client that is refused.
const PATIENCE: Duration = Duration::from_secs(20);

#[test]
fn etcdctl_works_as_debian_installs_it() {
    let scratch = Scratch::new();
    let store = Store::start(&berth(), &scratch);
    for (words, wanted) in [
        (&["put", "/a", "1"][..], "OK"),
        (&["get", "/a"], "/a\n1"),
        (&["endpoint", "health"], "is healthy"),
        (&["member", "list"], "started, default"),
    ] {
        let mut etcdctl = Command::new(REAL);
        etcdctl
            .args(["--endpoints", &store.url()])
            .args(words)
            .env_remove("ETCDCTL_API");
        let done = run(&mut etcdctl, Duration::from_secs(20));
        let said = format!("{}{}", done.stdout, done.stderr);
        assert!(done.code == 0 && said.contains(wanted), "{words:?}: {said}");
    }
    let url = store.url();
    assert_eq!(berth().run(&["--endpoints", &url, "set", "/a", "2"]).ok(), "2");
}

#[test]
fn keys_are_imported_from_answers_and_formatted_json() {
    let scratch = Scratch::new();
    let store = Store::start(&berth(), &scratch);
    let url = store.url();
    let run = |words: &[&str]| berth().run(&[&["--endpoints", &url], words].concat());
    run(&["set", "/old/a", "one \"node\": {"]).ok();
    run(&["set", "/old/b/c", "2", "--ttl", "450"]).ok();
    run(&["mkdir", "/old/empty"]).ok();
    let answer = request(store.address(), "GET", "/v2/keys/?recursive=true", &[], b"").unwrap();
    let lines = run(&["export", "/old"]).stdout;
    let lines: Vec<serde_json::Value> = lines
        .lines()
        .map(|line| serde_json::from_str(line).unwrap())
        .collect();
    let formatted: String = lines.iter().map(|line| format!("{line:#}\n")).collect();
    for (name, text) in [
        ("answer", answer.text()),
        ("formatted-answer", format!("{:#}", answer.json())),
        ("formatted", formatted),
        ("list", serde_json::to_string(&lines).unwrap()),
    ] {
        let file = scratch.join(name);
        fs::write(&file, text).unwrap();
        let prefix = format!("/from-{name}");
        let imported = run(&["import", "--keys", "--prefix", &prefix, file.to_str().unwrap()]);
        assert_eq!(imported.code, 0, "{name}: {}", imported.stderr);
        assert_eq!(
            run(&["get", &format!("{prefix}/old/a")]).ok(),
            "one \"node\": {",
            "{name}"
        );
        assert!(
            run(&["-o", "extended", "get", &format!("{prefix}/old/b/c")])
                .ok()
                .contains("TTL: 4"),
            "{name}"
        );
        assert!(
            run(&["ls", &format!("{prefix}/old")]).ok().contains("/old/empty"),
            "{name}"
        );
        run(&["rm", "--recursive", &prefix]).ok();
    }
    for (name, text, words) in [
        (
            "v3",
            "{\"header\":{},\"kvs\":[{\"key\":\"YQ==\"}]}",
            "unknown field `header`",
        ),
        ("table", "/a 1\n/b 2\n", "line 2: it is no JSON"),
        ("cut", "{\n  \"key\": \"/a\",", "it ends in the middle"),
    ] {
        let file = scratch.join(name);
        fs::write(&file, text).unwrap();
        let refused = run(&["import", "--keys", file.to_str().unwrap()]);
        assert_eq!(refused.code, 1, "{name}");
        for words in [words, "what `berth export` writes"] {
            assert!(refused.stderr.contains(words), "{name}: {}", refused.stderr);
        }
        assert!(!refused.stderr.contains("struct"), "{name}: {}", refused.stderr);
    }
}

#[test]
fn a_command_that_asks_for_a_missing_program_says_which() {
    let scratch = Scratch::new();
    let mut engine = engine_with_app(&scratch);
    let host = engine.host();
    let run = |words: &[&str]| berth().run(&[&["--host", &host], words].concat());
    let folder = scratch.join("scripts");
    fs::create_dir(&folder).unwrap();
    for (name, text) in [
        ("windows", "#!/bin/sh\r\necho hi\r\n"),
        ("bash", "#!/bin/nobash\necho hi\n"),
    ] {
        let script = folder.join(name);
        fs::write(&script, text).unwrap();
        fs::set_permissions(&script, fs::Permissions::from_mode(0o755)).unwrap();
    }
    fs::write(
        folder.join("Dockerfile"),
        "FROM app\nCOPY windows /entry\nENTRYPOINT [\"/entry\"]\n",
    )
    .unwrap();
    run(&["build", "-t", "windows", folder.to_str().unwrap()]).ok();
    let below = format!("{}:/scripts", folder.display());
    let alone = format!("{}:/one", folder.join("windows").display());
    let of_windows = ["\"/bin/sh\\r\"", "those of Windows"];
    for (words, wanted) in [
        (&["run", "--rm", "windows"][..], &of_windows[..]),
        (
            &["run", "--rm", "-v", &below, "-w", "/scripts", "app", "./windows"],
            &of_windows,
        ),
        (&["run", "--rm", "-v", &alone, "app", "/one"], &of_windows),
        (
            &["run", "--rm", "-v", &below, "app", "/scripts/bash"],
            &["\"/bin/nobash\", which is not there"],
        ),
        (
            &["run", "--rm", "app", "/nothing"],
            &["stat /nothing: no such file or directory"],
        ),
    ] {
        let refused = run(words);
        assert_eq!(refused.code, 127, "{words:?}: {}", refused.stderr);
        for part in wanted {
            assert!(refused.stderr.contains(part), "{words:?}: {}", refused.stderr);
        }
    }
    run(&["run", "-d", "--name", "up", "-v", &below, "app", "sleep", "1000"]).ok();
    // As with docker it is the output of the command.
    let refused = run(&["exec", "up", "/scripts/windows"]);
    assert_eq!(refused.code, 127);
    assert!(refused.stdout.contains("those of Windows"), "{refused:?}");
    run(&["rm", "-f", "up"]).ok();
    engine.teardown();
    engine.leftovers().expect_none();
}

#[test]
fn words_of_other_programs_lead_to_ours() {
    for (words, answer) in [
        (&["put", "/a", "1"][..], "'set'"),
        (&["del", "/a"], "'rm'"),
        (
            &["--endpoints", "http://127.0.0.1:1", "kv", "get", "a"],
            "berth get KEY",
        ),
        (&["endpoint", "health"], "berth cluster-health"),
        (&["snapshot", "save", "x"], "berth backup FILE"),
        (&["keys", "*"], "berth ls --recursive /"),
        (&["buildx", "build", "."], "berth build FOLDER"),
        (&["swarm", "init"], "berth up"),
        (&["node", "ls"], "berth hosts"),
        (&["get", "/a", "--prefix"], "berth tree KEY"),
        (&["watch", "--prefix", "/a"], "--recursive"),
    ] {
        let refused = berth().run(words);
        assert!(matches!(refused.code, 1 | 2), "{words:?}: {}", refused.code);
        assert!(refused.stderr.contains(answer), "{words:?}: {}", refused.stderr);
        assert!(
            !refused.stderr.contains("similar"),
            "{words:?}: {}",
            refused.stderr
        );
    }
    // In a group the same word may mean something else.
    let inner = berth().run(&["container", "del", "x"]);
    assert!(
        inner.stderr.contains("Usage: berth container "),
        "{}",
        inner.stderr
    );
}

#[test]
fn usage_lines_show_what_has_to_be_typed() {
    let with_variables = |words: &[&str]| {
        let mut command = berth().command(words);
        command
            .env("BERTH_HOST", "unix:///nowhere")
            .env("BERTH_ENDPOINTS", "http://127.0.0.1:1")
            .env("BERTH_OUTPUT", "json");
        run(&mut command, PATIENCE).stderr
    };
    for (words, usage) in [
        (&["get"][..], "Usage: berth get [OPTIONS] <KEY>\n"),
        (&["tag", "a"], "Usage: berth tag [OPTIONS] <IMAGE> <NAME[:TAG]>\n"),
        (
            &["network", "create"],
            "Usage: berth network create [OPTIONS] <NAME>\n",
        ),
        (
            &["run"],
            "Usage: berth run [OPTIONS] IMAGE [COMMAND] [ARGUMENT]...\n",
        ),
        (&["frobnicate"], "Usage: berth [OPTIONS] <COMMAND>\n"),
    ] {
        let said = with_variables(words);
        assert!(said.contains(usage), "{words:?}: {said}");
    }
}

#[test]
fn a_server_that_does_not_run_is_asked_for() {
    let scratch = Scratch::new();
    let socket = format!("unix://{}", scratch.join("none").display());
    for words in [
        &["ps"][..],
        &["run", "app"],
        &["rm", "web"],
        &["compose", "ls"],
        &["version"],
    ] {
        let refused =
            berth().run(&[&["--host", &socket, "--endpoints", "http://127.0.0.1:1"], words].concat());
        assert!(refused.code > 0, "{words:?}");
        for part in [
            "no such file or directory",
            "is the engine running?",
            "`berth dev`",
        ] {
            assert!(refused.stderr.contains(part), "{words:?}: {}", refused.stderr);
        }
    }
    let refused = berth().run(&["--endpoints", "http://127.0.0.1:1", "get", "/a"]);
    assert_eq!(refused.code, 2);
    for part in ["connection refused", "is the store running?", "`berth store`"] {
        assert!(refused.stderr.contains(part), "{}", refused.stderr);
    }
}

#[test]
fn a_closed_socket_says_who_may_use_it() {
    need_root();
    const NOBODY: u32 = 65_534;
    let scratch = Scratch::new();
    let open = |path: &std::path::Path| fs::set_permissions(path, fs::Permissions::from_mode(0o755)).unwrap();
    open(scratch.path());
    // The folder of the program may be closed to others.
    let program = scratch.join("berth");
    fs::hard_link(berth().program(), &program)
        .or_else(|_| fs::copy(berth().program(), &program).map(drop))
        .unwrap();
    let socket = scratch.join("s");
    let _listener = UnixListener::bind(&socket).unwrap();
    fs::set_permissions(&socket, fs::Permissions::from_mode(0o660)).unwrap();
    let said = || {
        let mut client = Command::new(&program);
        client
            .args(["--host", &format!("unix://{}", socket.display()), "ps"])
            .current_dir("/")
            .stdin(Stdio::null())
            .uid(NOBODY)
            .gid(NOBODY);
        run(&mut client, PATIENCE).stderr
    };
    assert!(
        said().contains("permission denied: only root may use it"),
        "{}",
        said()
    );
    std::os::unix::fs::chown(&socket, None, Some(1)).unwrap();
    assert!(
        said().contains("only root and members of the group daemon may use it"),
        "{}",
        said()
    );
}

#[test]
fn help_is_short_at_first_and_whole_on_request() {
    let first = berth().run(&[]);
    assert_eq!((first.code, first.stdout.as_str()), (2, ""));
    let commands = first.stderr.lines().filter(|line| line.starts_with("  ")).count();
    assert_eq!(commands, 10, "{}", first.stderr);
    assert!(
        first.stderr.contains("`berth --help` shows all commands"),
        "{}",
        first.stderr
    );
    for words in [&["--help"][..], &["-h"], &["help"]] {
        let whole = berth().run(words).ok().to_owned();
        for part in [
            "Containers:\n  run ",
            "Images:\n",
            "Keys:\n",
            "Services:\n",
            "Connections:\n",
        ] {
            assert!(whole.contains(part), "{words:?} without {part:?}:\n{whole}");
        }
        assert!(!whole.contains("Commands:\n"), "{whole}");
    }
    assert!(
        berth()
            .run(&["help", "compose"])
            .ok()
            .contains("Commands:\n  up ")
    );
}

/// An engine with the image `app`.
fn engine_with_app(scratch: &Scratch) -> Engine {
    need_root();
    let engine = Engine::start(&berth(), scratch, &[]);
    let rootfs = busybox_rootfs(scratch.path());
    let made = berth().run(&[
        "--host",
        &engine.host(),
        "import",
        rootfs.to_str().unwrap(),
        "app",
    ]);
    assert!(made.ok().starts_with("sha256:"));
    engine
}

#[test]
fn archives_are_written_to_the_file_that_docker_would_write() {
    let scratch = Scratch::new();
    let mut engine = engine_with_app(&scratch);
    let host = engine.host();
    let run = |words: &[&str]| berth().run(&[&["--host", &host], words].concat());
    let file = |name: &str| scratch.join(name).to_str().unwrap().to_owned();
    for (words, name) in [
        (&["save", "-o"][..], "a"),
        (&["save", "--output"], "b"),
        (&["save", "-f"], "c"),
        (&["image", "save", "--file"], "d"),
    ] {
        assert_eq!(
            run(&[words, &[&file(name), "app"]].concat()).ok(),
            "",
            "{words:?}"
        );
        assert!(
            run(&["load", "-i", &file(name)]).ok().contains("app:latest"),
            "{words:?}"
        );
    }
    run(&["create", "--name", "web", "app", "true"]).ok();
    run(&["container", "export", "-o", &file("e"), "web"]).ok();
    assert!(fs::metadata(file("e")).unwrap().len() > 100_000);
    run(&["rm", "web"]).ok();
    engine.teardown();
    engine.leftovers().expect_none();
}

#[test]
fn flags_of_docker_mean_the_same() {
    const OPTION: &str = "com.docker.network.bridge.enable_icc";
    let scratch = Scratch::new();
    let mut engine = engine_with_app(&scratch);
    let host = engine.host();
    let run = |line: &str| {
        let words: Vec<&str> = line.split(' ').collect();
        berth().run(&[&["--host", &host], &words[..]].concat())
    };
    let script = "trap 'exit 7' TERM; while :; do sleep 0.1; done";
    let web = [
        "--host",
        &host,
        "run",
        "-d",
        "--name",
        "web",
        "--stop-signal",
        "USR1",
        "app",
        "sh",
        "-c",
        script,
    ];
    berth().run(&web).ok();
    assert!(
        run("volume create -o type=tmpfs -o device=tmpfs -o json vol")
            .ok()
            .contains("\"type\":\"tmpfs\"")
    );
    run(&format!("network create -o {OPTION}=false net")).ok();
    for (line, wanted) in [
        ("ps -l --format {{.Names}}", "web"),
        ("stop -s TERM -t 30 web", "web"),
        ("inspect --type container -f {{.State.ExitCode}} web", "7"),
        ("images -q -f dangling=true", ""),
        ("volume inspect -f {{.Name}} vol", "vol"),
        ("volume ls --format {{.Name}}", "vol"),
        ("network ls -f name=net --format {{.Name}}", "net"),
        (
            "network inspect -f {{.Driver}}{{.Options}} net",
            &format!("bridgemap[{OPTION}:false]"),
        ),
        ("info --format {{.Containers}}", "1"),
        ("version -f {{.Server.ApiVersion}}", "1.44"),
        ("network rm net", "net"),
        ("rm web", "web"),
        ("volume rm vol", "vol"),
    ] {
        assert_eq!(run(line).ok(), wanted, "{line}");
    }
    assert_eq!(run("inspect --type image web").code, 1);
    engine.teardown();
    engine.leftovers().expect_none();
}
