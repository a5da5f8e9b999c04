//! Follows the README, the pages of `docs/start` and the introduction of `--help` on real hosts.
//!
//! A `text` block shows lines that the last command of the `sh` block before it prints, with `…` for any text.

mod machine;

use std::time::{Duration, Instant};

use berth_harness::{Lan, Scratch, eventually, need_root};

use crate::berth;
use machine::Machine;

/// Timeout for a step. Hosts copy images at a low priority, which takes minutes on a busy machine.
const TIMEOUT: Duration = Duration::from_secs(240);

/// The commands that are repeated until they show their result, since a reader is slower than a test.
const QUERIES: [&str; 8] = [
    "berth run --rm curlimages/curl curl ",
    "curl ",
    "berth hosts",
    "berth lookup",
    "berth why",
    "berth status",
    "berth network check",
    "berth -H cluster compose ps",
];

fn read(path: &str) -> String {
    std::fs::read_to_string(format!("{}/{path}", env!("CARGO_MANIFEST_DIR"))).unwrap()
}

/// The command blocks of a page, each with the result that it shows, if any.
fn steps(page: &str) -> Vec<(&str, &str)> {
    let mut steps = Vec::new();
    for block in page.split("```").skip(1).step_by(2) {
        match block.trim_end().split_once('\n').unwrap() {
            ("sh", script) => steps.push((script, "")),
            ("text", shown) => steps.last_mut().unwrap().1 = shown,
            (language, _) => assert_eq!(language, "ini", "this block would not be tested"),
        }
    }
    assert!(steps.len() > 4, "{steps:?}");
    steps
}

/// Whether a line is the pattern, in which `…` stands for any text.
pub(crate) fn matches(pattern: &str, line: &str) -> bool {
    let Some((start, rest)) = pattern.split_once('…') else {
        return pattern == line;
    };
    line.strip_prefix(start).is_some_and(|line| {
        (0..=line.len())
            .filter_map(|index| line.get(index..))
            .any(|end| matches(rest, end))
    })
}

/// Whether the output has all shown lines, with columns of any width.
fn shows(output: &str, shown: &str) -> bool {
    let squeeze = |line: &str| line.split_whitespace().collect::<Vec<_>>().join(" ");
    shown
        .lines()
        .all(|pattern| output.lines().any(|line| matches(&squeeze(pattern), &squeeze(line))))
}

/// Runs a block, checks its result, and returns its output.
fn follow(machine: &Machine, script: &str, shown: &str) -> String {
    if shown.is_empty() {
        return machine.run(script).ok().to_owned();
    }
    let (before, last) = script.rsplit_once('\n').unwrap_or(("", script));
    machine.run(before).ok();
    let code = i32::from(last.ends_with("# exits with 1"));
    let deadline = Instant::now() + TIMEOUT / 2;
    eventually(last, TIMEOUT, || {
        let output = machine.run(last);
        if output.code == code && shows(&output.stdout, shown) {
            return Some(output.stdout);
        }
        let may_repeat = QUERIES.iter().any(|query| last.starts_with(query)) && Instant::now() < deadline;
        assert!(may_repeat, "{last} should print\n{shown}\n{output:#?}");
        None
    })
}

#[test]
fn shown_results_match_whole_lines() {
    assert!(shows("NAME STATE\na   up  ok\n", "a … ok\nNAME   STATE"));
    for output in ["", "a up not okay", "ba up ok", "a up\nok"] {
        assert!(!shows(output, "a … ok"), "{output}");
    }
}

/// The first block builds and tests Berth, as `.ci/run` does.
#[test]
fn readme_serves_its_three_users() {
    need_root();
    let readme = read("README.md");
    let (first_screen, _) = readme.split_once("\n## ").unwrap();
    let steps = steps(first_screen);
    let [(build, _), (start, _), examples @ ..] = steps.as_slice() else {
        panic!("{steps:?}")
    };
    assert!(build.starts_with("cargo run -- demo ") && examples.len() == 3);
    let rust = format!("Rust {} or newer", env!("CARGO_PKG_RUST_VERSION"));
    assert!(first_screen.contains(&rust), "{rust}");

    let scratch = Scratch::new();
    let lan = Lan::new(&scratch, 1);
    let mut machine = Machine::boot(&lan, 0);
    machine.use_built_in_image();
    let (path, serve) = start.split_once('\n').unwrap();
    machine
        .run("mkdir -p target/debug; mv /run/bin/berth target/debug")
        .ok();
    machine.run(path).ok();
    machine.serve(serve.strip_suffix(" & sleep 3").unwrap());
    machine.import_curl();

    for (script, shown) in examples {
        follow(&machine, script, shown);
    }
}

/// These need several machines and a bucket, so the tests of their guides run them.
#[test]
fn readme_names_only_commands_and_flags_that_exist() {
    let readme = read("README.md");
    let (_, rest) = readme.split_once("\n## ").unwrap();
    let commands = Vec::from_iter(rest.lines().filter_map(|line| line.strip_prefix("berth ")));
    assert!(commands.len() > 5, "{commands:?}");

    for command in commands {
        let arguments = command.split_whitespace().take_while(|argument| *argument != "#");
        berth().run(&Vec::from_iter(arguments.chain(["--help"]))).ok();
    }
}

/// The build commands are left out. The package needs systemd, so its commands must be those of `cargo xtask hosts`.
#[test]
fn installation_works() {
    const PACK_ARCHIVE: &str = concat!(
        "mkdir -p berth-0/usr/bin berth-0/usr/lib; berth __manual berth-0; mv /run/bin/berth berth-0/usr/bin; cp '",
        env!("CARGO_MANIFEST_DIR"),
        "/tests/xtask/install.sh' berth-0; tar --remove-files -czf berth-0.tar.gz berth-0
        for path in /usr/local/bin /usr/local/share /etc/default; do mount -t tmpfs tmpfs $path; done
        export PATH=/usr/local/bin:/usr/sbin:/usr/bin:/sbin:/bin"
    );
    need_root();
    let scratch = Scratch::new();
    let lan = Lan::new(&scratch, 1);
    let mut machine = Machine::boot(&lan, 0);
    machine.run(PACK_ARCHIVE).ok();
    for (script, shown) in steps(&read("docs/start/install.md")) {
        if script.starts_with("apt-get ") {
            let case = read("tests/hosts/cases/service.sh");
            assert!(
                script.lines().all(|line| case.contains(&format!("\" {line}\n"))),
                "{script}"
            );
        } else if script.starts_with("berth serve") {
            machine.serve(script);
        } else if !script.starts_with("cargo ") {
            follow(&machine, script, shown);
        }
    }
    machine
        .run("cd /usr/local/share/man/man1; ls berth-serve.1 berth-cluster-init.1")
        .ok();
}

#[test]
fn first_container_is_found() {
    need_root();
    let scratch = Scratch::new();
    let lan = Lan::new(&scratch, 1);
    let mut machine = Machine::boot(&lan, 0);
    machine.use_built_in_image();
    machine.serve("berth serve --subnet 172.24.0.0/20");
    machine.import_busybox();
    for (script, shown) in steps(&read("docs/start/first-container.md")) {
        follow(&machine, script, shown);
    }
    assert_eq!(machine.run("berth ps -aq").ok(), "");
}

#[test]
fn cluster_of_three_hosts_deploys_and_updates() {
    need_root();
    let scratch = Scratch::new();
    let lan = Lan::new(&scratch, 3);
    let mut page = read("docs/start/three-hosts.md");
    let [first, others @ ..] = [0_u8, 1, 2].map(|index| {
        page = page.replace(&format!("10.0.0.{}", index + 1), &lan.address(index).to_string());
        let mut machine = Machine::boot(&lan, index);
        machine.serve("berth serve");
        machine
    });
    first.import_busybox();
    let mut printed = String::new();
    for (script, shown) in steps(&page) {
        if let Some(line) = script.strip_suffix("# on b and c") {
            assert!(shows(&printed, line), "{printed}");
            for machine in &others {
                follow(machine, &printed, shown);
            }
        } else {
            printed = follow(&first, script, shown);
        }
    }
}

/// The indented lines of a help text's introduction.
fn example_in_help(arguments: &[&str]) -> Vec<String> {
    let help = berth().run(arguments);
    let introduction = help.ok().lines().take_while(|line| !line.starts_with("Usage:"));
    introduction
        .filter_map(|line| line.strip_prefix("    "))
        .map(str::to_owned)
        .collect()
}

#[test]
fn cluster_gets_a_stack_by_the_help_alone() {
    need_root();
    let [serve, init, join, deploy, list, status]: [String; 6] = example_in_help(&["--help"]).try_into().unwrap();
    assert!(deploy.contains("berth compose --help"), "{deploy}");
    let file = example_in_help(&["compose", "--help"]).join("\n");
    let scratch = Scratch::new();
    let lan = Lan::new(&scratch, 2);
    let [first, second] = [0, 1].map(|index| {
        let mut machine = Machine::boot(&lan, index);
        machine.use_built_in_image();
        machine.serve(&serve);
        machine
    });
    first.run(&format!("cat > compose.yaml <<'END'\n{file}\nEND")).ok();
    assert!(berth().run(&["--help"]).ok().contains("BERTH_HOST=cluster"));
    second.run("export BERTH_HOST=cluster").ok();

    let printed = follow(&first, &init, "berth join …");
    second
        .run(&join.replace("TOKEN", printed.split_whitespace().last().unwrap()))
        .ok();
    first.run(&deploy).ok();
    follow(&first, &list, "hello-web-1 … Up … on …\nhello-web-2 … Up … on …");
    follow(&first, &format!("curl -s {}:8080", lan.address(1)), "hello from …");
    follow(&first, &status, "no problems");
    follow(&first, "docker -H unix:///run/berth/cluster.sock stack ls", "hello 1…");
    first.run("berth -H cluster compose down").ok();
}
