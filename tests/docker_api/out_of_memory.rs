//! Tests containers that have reached their memory limit.

use std::time::Duration;

use berth_harness::until;

use crate::TestBench;

/// Number of exec attempts per container.
const EXEC_ATTEMPTS: usize = 5;

/// Timeout for a container to exit.
const EXIT_TIMEOUT: Duration = Duration::from_secs(20);

/// The OOM killer can hit an exec process at any point while it enters the container. That must not prevent
/// the container from exiting.
#[test]
fn container_can_exit_after_exec_is_oom_killed_during_setup() {
    let bench = TestBench::new();
    let docker = &bench.docker;
    // The process that fills memory is OOM-killed first, which leaves a little memory for PID 1.
    let fill = "echo 1000 > /proc/self/oom_score_adj; exec cat /dev/zero > /dev/shm/all";
    let script = format!("sh -c '{fill}'; echo full; read end");
    for round in 0..3 {
        let name = format!("full{round}");
        docker.ok(&["run", "-di", "--name", &name, "-m", "16m", "app", "sh", "-c", &script]);
        until("memory to fill up", EXIT_TIMEOUT, || {
            docker.ok(&["logs", &name]).contains("full").then_some(())
        });
        // Use up the remaining memory, so that the next exec has too little.
        let more = "cat /dev/zero > /dev/shm/more";
        for _ in 0..EXEC_ATTEMPTS {
            let filled = docker.run(&["exec", &name, "sh", "-c", more]);
            assert_ne!(filled.code, 0, "the memory limit was not enforced");
            docker.run(&["exec", &name, "true"]);
        }
        // Ignore failure: the OOM killer may already have killed the container's PID 1.
        docker.run(&["kill", &name]);
        until("the container to exit", EXIT_TIMEOUT, || {
            let state = docker.ok(&["inspect", "--format", "{{.State.Status}} {{.State.ExitCode}}", &name]);
            (state.trim() == "exited 137").then_some(())
        });
        docker.ok(&["rm", &name]);
    }
    bench.finish();
}
