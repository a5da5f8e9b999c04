//! Containers that have no memory left.

use std::time::Duration;

use berth_harness::until;

use crate::TestBench;

/// How often another process is tried.
const EXEC_ATTEMPTS: usize = 5;

/// How long the end of a container may take.
const EXIT_TIMEOUT: Duration = Duration::from_secs(20);

/// The kernel kills one that is about to enter at any point of its way; nothing of it may keep the container alive.
#[test]
fn container_can_exit_after_exec_is_oom_killed_during_setup() {
    let bench = TestBench::new();
    let docker = &bench.docker;
    // The one that fills it is killed first, and the first process finds a little left.
    let fill = "echo 1000 > /proc/self/oom_score_adj; exec cat /dev/zero > /dev/shm/all";
    let script = format!("sh -c '{fill}'; echo full; read end");
    for round in 0..3 {
        let name = format!("full{round}");
        docker.ok(&[
            "run", "-di", "--name", &name, "-m", "16m", "app", "sh", "-c", &script,
        ]);
        until("a full memory", EXIT_TIMEOUT, || {
            docker.ok(&["logs", &name]).contains("full").then_some(())
        });
        // What is left is taken, and then there is too little for whoever comes next.
        let more = "cat /dev/zero > /dev/shm/more";
        for _ in 0..EXEC_ATTEMPTS {
            let filled = docker.run(&["exec", &name, "sh", "-c", more]);
            assert_ne!(filled.code, 0, "there is no end of memory");
            docker.run(&["exec", &name, "true"]);
        }
        // Whoever was killed: the first process of the container may have been it.
        docker.run(&["kill", &name]);
        until("the end of the container", EXIT_TIMEOUT, || {
            let state = docker.ok(&[
                "inspect",
                "--format",
                "{{.State.Status}} {{.State.ExitCode}}",
                &name,
            ]);
            (state.trim() == "exited 137").then_some(())
        });
        docker.ok(&["rm", &name]);
    }
    bench.finish();
}
