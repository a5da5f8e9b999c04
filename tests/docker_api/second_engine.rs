//! A second engine on the host: what the first one has is refused and named, and whoever follows the advice has two.

use berth_harness::{Process, Scratch, until};

use crate::ports::PATIENCE;
use crate::{Bench, berth, skipped};

/// A second engine with directories and a socket of its own.
struct Second {
    scratch: Scratch,
}

impl Second {
    fn words(&self, more: &[(&str, &str)]) -> Vec<String> {
        let at = |part: &str| self.scratch.join(part).to_string_lossy().into_owned();
        let own = [
            ("--data-dir", at("engine")),
            ("--run-dir", at("run")),
            ("--socket", at("berth.sock")),
        ];
        let own = own.into_iter().flat_map(|(flag, value)| [flag.to_owned(), value]);
        let more = more.iter().flat_map(|(flag, value)| [*flag, *value]);
        let all = ["engine".to_owned()].into_iter().chain(own);
        all.chain(more.map(str::to_owned)).collect()
    }

    /// It does not start; what it says.
    fn refused(&self, more: &[(&str, &str)]) -> String {
        let words = self.words(more);
        let finished = berth().run(&words.iter().map(String::as_str).collect::<Vec<_>>());
        assert_ne!(finished.code, 0, "{}", finished.stderr);
        finished.stderr
    }
}

type Flag<'a> = (&'static str, &'a str);

fn names<'a>(bridge: &'a str, table: &'a str, group: &'a str) -> [Flag<'a>; 3] {
    [
        ("--bridge", bridge),
        ("--table", table),
        ("--cgroup-parent", group),
    ]
}

#[test]
fn what_the_first_engine_has_is_refused_by_name() {
    if skipped("a second engine") {
        return;
    }
    let mut bench = Bench::new();
    bench
        .docker
        .ok(&["run", "-d", "--name", "stays", "app", "sleep", "1000"]);
    let pid = |bench: &Bench| {
        let format = ["inspect", "--format", "{{.State.Pid}}", "stays"];
        bench.docker.ok(&format)
    };
    let before = pid(&bench);
    let second = Second {
        scratch: Scratch::new(),
    };
    let (first, own) = (bench.scratch.name(), second.scratch.name());
    let data_dir = bench.scratch.join("engine").display().to_string();
    let cases = [
        (names(&first, &first, &first), "bridge"),
        (names(&first, &own, &own), "bridge"),
        (names(&own, &first, &own), "nftables table"),
        (names(&own, &own, &first), "cgroup"),
    ];
    let all = |second: &Second, holder: &str| {
        for (names, thing) in &cases {
            let said = second.refused(names);
            for words in [
                &format!(
                    "{thing} \"{first}\" belongs to the engine with the data directory {data_dir}{holder}"
                ),
                "--data-dir, --run-dir, --socket, --bridge, --table and --cgroup-parent",
            ] {
                assert!(said.contains(words), "{words}: {said}");
            }
        }
    };
    all(&second, &format!(" (process {})", bench.engine.id()));
    let subnet = bench.scratch.subnet();
    let flags = [&names(&own, &own, &own)[..], &[("--subnet", subnet.as_str())]].concat();
    let said = second.refused(&flags);
    assert!(
        said.contains(&subnet) && said.contains("--subnet") && said.contains(&data_dir),
        "{said}"
    );
    assert_eq!(pid(&bench), before);
    // Its containers are its own also after its end, and nobody is in the way of its next start.
    bench.engine.kill();
    all(&second, ", which has ended");
    bench.engine.restart();
    assert_eq!(pid(&bench), before);
    follow_the_advice(&second, &names(&own, &own, &own));
    assert_eq!(pid(&bench), before);
    bench.docker.ok(&["rm", "-f", "stays"]);
    bench.finish();
}

/// It chooses a subnet by itself, starts, and takes only its own away.
fn follow_the_advice(second: &Second, names: &[(&str, &str)]) {
    let words = second.words(names);
    let mut command = berth().command(&words.iter().map(String::as_str).collect::<Vec<_>>());
    let mut engine = Process::start(&mut command, &second.scratch.join("log"));
    until("the second engine", PATIENCE, || {
        assert!(engine.ended().is_none(), "{}", engine.output());
        engine.output().contains("engine ready").then_some(())
    });
    assert!(engine.stop().success(), "{}", engine.output());
}
