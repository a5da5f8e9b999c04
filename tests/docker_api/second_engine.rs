//! Two engines on one host: the second refuses to start with the first one's bridge, nftables table or
//! cgroup. Its error names the conflict, and following the error's advice lets both run.

use berth_harness::{Process, Scratch, until};

use crate::ports::TIMEOUT;
use crate::{TestBench, berth, skip_on_reference};

/// A second engine with its own directories and socket.
struct SecondEngine {
    scratch: Scratch,
}

impl SecondEngine {
    fn args(&self, extra: &[(&str, &str)]) -> Vec<String> {
        let at = |part: &str| self.scratch.join(part).to_string_lossy().into_owned();
        let paths = [
            ("--data-dir", at("engine")),
            ("--run-dir", at("run")),
            ("--socket", at("berth.sock")),
        ];
        let paths = paths.into_iter().flat_map(|(flag, value)| [flag.to_owned(), value]);
        let extra = extra.iter().flat_map(|(flag, value)| [*flag, *value]);
        let all = ["engine".to_owned()].into_iter().chain(paths);
        all.chain(extra.map(str::to_owned)).collect()
    }

    /// Expects the engine to fail at startup and returns its stderr.
    fn expect_startup_error(&self, extra: &[(&str, &str)]) -> String {
        let args = self.args(extra);
        let finished = berth().run(&args.iter().map(String::as_str).collect::<Vec<_>>());
        assert_ne!(finished.code, 0, "{}", finished.stderr);
        finished.stderr
    }
}

type FlagAndValue<'a> = (&'static str, &'a str);

fn resource_flags<'a>(bridge: &'a str, table: &'a str, cgroup: &'a str) -> [FlagAndValue<'a>; 3] {
    [("--bridge", bridge), ("--table", table), ("--cgroup-parent", cgroup)]
}

#[test]
fn second_engine_cannot_use_resources_of_the_first() {
    if skip_on_reference("a second engine") {
        return;
    }
    let mut bench = TestBench::new();
    bench
        .docker
        .ok(&["run", "-d", "--name", "stays", "app", "sleep", "1000"]);
    let pid = |bench: &TestBench| {
        let format = ["inspect", "--format", "{{.State.Pid}}", "stays"];
        bench.docker.ok(&format)
    };
    let before = pid(&bench);
    let second = SecondEngine {
        scratch: Scratch::new(),
    };
    let (first, unique) = (bench.scratch.name(), second.scratch.name());
    let data_dir = bench.scratch.join("engine").display().to_string();
    let cases = [
        (resource_flags(&first, &first, &first), "bridge"),
        (resource_flags(&first, &unique, &unique), "bridge"),
        (resource_flags(&unique, &first, &unique), "nftables table"),
        (resource_flags(&unique, &unique, &first), "cgroup"),
    ];
    let assert_all_rejected = |second: &SecondEngine, holder: &str| {
        for (names, resource) in &cases {
            let stderr = second.expect_startup_error(names);
            for expected in [
                &format!("{resource} \"{first}\" belongs to the engine with the data directory {data_dir}{holder}"),
                "--data-dir, --run-dir, --socket, --bridge, --table and --cgroup-parent",
            ] {
                assert!(stderr.contains(expected), "{expected}: {stderr}");
            }
        }
    };
    assert_all_rejected(&second, &format!(" (process {})", bench.engine.id()));
    let subnet = bench.scratch.subnet();
    let flags = [
        &resource_flags(&unique, &unique, &unique)[..],
        &[("--subnet", subnet.as_str())],
    ]
    .concat();
    let stderr = second.expect_startup_error(&flags);
    assert!(
        stderr.contains(&subnet) && stderr.contains("--subnet") && stderr.contains(&data_dir),
        "{stderr}"
    );
    assert_eq!(pid(&bench), before);
    // The first engine's resources stay reserved after it dies, so a second engine cannot take them and block
    // its restart.
    bench.engine.kill();
    assert_all_rejected(&second, ", which has exited");
    bench.engine.restart();
    assert_eq!(pid(&bench), before);
    start_and_stop_second_engine(&second, &resource_flags(&unique, &unique, &unique));
    assert_eq!(pid(&bench), before);
    bench.docker.ok(&["rm", "-f", "stays"]);
    bench.finish();
}

/// With unique resource names, the second engine picks a free subnet, starts, and removes only its own resources.
fn start_and_stop_second_engine(second: &SecondEngine, names: &[(&str, &str)]) {
    let args = second.args(names);
    let mut command = berth().command(&args.iter().map(String::as_str).collect::<Vec<_>>());
    let mut engine = Process::start(&mut command, &second.scratch.join("log"));
    until("the second engine", TIMEOUT, || {
        assert!(engine.exit_status().is_none(), "{}", engine.output());
        engine.output().contains("engine ready").then_some(())
    });
    assert!(engine.stop().success(), "{}", engine.output());
}
