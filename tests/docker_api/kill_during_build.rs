//! `kill -9` of the engine at every build step: the next build succeeds and the build cache stays correct.

use std::fs;
use std::time::{Duration, Instant};

use berth_harness::{Process, short_or_full, until};

use crate::{TestBench, skip_on_reference};

/// Timeout for a build.
const TIMEOUT: Duration = Duration::from_secs(60);

const DOCKERFILE: &str = "FROM app AS first\nCOPY files /files\nRUN mkdir /d && seq 1 20000 > /d/numbers\n\
                          RUN --mount=type=cache,target=/kept touch /kept/x && cat /d/numbers /d/numbers > /twice\n\
                          ADD more.tar /more\nWORKDIR /work\nFROM app\nCOPY --from=first /d /d\n\
                          RUN rm -r /www && tail -n 1 /d/numbers > /last\nENV DONE=yes\nRUN echo $DONE > /done\n";

/// Number of steps in `DOCKERFILE`.
const DOCKERFILE_STEP_COUNT: usize = 11;

#[test]
fn build_recovers_from_engine_kill_at_every_step() {
    if skip_on_reference("a killed engine") {
        return;
    }
    let mut bench = TestBench::new();
    let dir = bench.scratch.join("build");
    fs::create_dir_all(dir.join("files")).unwrap();
    fs::write(dir.join("Dockerfile"), DOCKERFILE).unwrap();
    fs::copy(bench.scratch.join("rootfs.tar"), dir.join("more.tar")).unwrap();
    let path = dir.to_string_lossy().into_owned();
    for round in 0..short_or_full(4, 5 * DOCKERFILE_STEP_COUNT) {
        // Change a file in the context to invalidate the build cache.
        fs::write(dir.join("files/round"), round.to_string()).unwrap();
        // Choose the build step at which to kill the engine: every step in turn with `BERTH_TEST_FULL`,
        // otherwise every third.
        let step = 1 + (round * short_or_full(3, 1) + 1) % DOCKERFILE_STEP_COUNT;
        let log = bench.scratch.join(&format!("build-{round}.log"));
        let mut build = bench.docker.command(&["build", "-t", "killed", &path]);
        let mut build = Process::start(build.env("DOCKER_BUILDKIT", "0"), &log);
        let mark = format!("Step {step}/{DOCKERFILE_STEP_COUNT} ");
        until("a step to begin", TIMEOUT, || {
            build.output().contains(&mark).then_some(())
        });
        // Vary the delay between the start of the build step and the engine kill.
        let kill_time = Instant::now() + Duration::from_millis(7 * (round as u64 % 5));
        until("the kill time", TIMEOUT, || (Instant::now() >= kill_time).then_some(()));
        bench.engine.kill();
        build.wait(TIMEOUT);
        bench.engine.restart();
        let first = bench.docker.ok(&["build", "-t", "whole", &path]);
        assert!(first.contains("Successfully built"), "killed in step {step}: {first}");
        let script = "tail -n 1 /last; cat /done; ls -d /www 2> /dev/null; ls /d";
        let output = bench.docker.ok(&["run", "--rm", "whole", "sh", "-c", script]);
        assert_eq!(output, "20000\nyes\nnumbers", "killed in step {step}");
        let again = bench.docker.ok(&["build", "-t", "again", &path]);
        assert!(
            !again.contains("Running in"),
            "killed in step {step}, and not cached: {again}"
        );
        let id = |name| bench.docker.ok(&["image", "inspect", "--format", "{{.Id}}", name]);
        assert_eq!(id("whole"), id("again"), "killed in step {step}");
    }
    let pruned = bench.docker.ok(&["builder", "prune", "-f"]);
    assert!(!pruned.ends_with(" 0B"), "{pruned}");
    until("the containers of killed steps to be gone", TIMEOUT, || {
        bench.docker.ok(&["ps", "-aq"]).is_empty().then_some(())
    });
    bench.finish();
}
