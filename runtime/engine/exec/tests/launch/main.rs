//! Runs containers on a real host from hand-written plans. Has a custom `main`, because this executable also
//! serves as the keeper.
#![allow(
    clippy::print_stdout,
    clippy::print_stderr,
    reason = "a test with its own main reports by itself"
)]
#![allow(
    clippy::unwrap_used,
    reason = "a test: the lints' own exception needs the standard main"
)]

mod cases;
mod cluster_rules;
mod exec_processes;
mod fixture;
mod recovery;
mod speed;
mod start_scaling;

use std::path::Path;
use std::process::ExitCode;

use fixture::LaunchFixture;
use libtest_mimic::{Arguments, Trial};

const BUSYBOX: &str = "/bin/busybox";

fn main() -> ExitCode {
    let first = std::env::args().nth(1);
    if first.as_deref() == Some("__keeper") {
        berth_exec::keeper::run();
    }
    if first.as_deref() == Some("--measure") {
        speed::benchmark_start_latency();
        return ExitCode::SUCCESS;
    }
    let trials = cases::TEST_CASES.map(|(name, case)| {
        Trial::test(name, move || {
            run_test_case(case);
            Ok(())
        })
    });
    let mut arguments = Arguments::from_args();
    // Run serially: cases in one process share the bridge and cgroup names.
    arguments.test_threads = Some(1);
    libtest_mimic::run(&arguments, trials.into()).exit_code()
}

/// Runs a case and cleans up, even if it fails.
fn run_test_case(case: fn(&LaunchFixture)) {
    assert!(
        nix::unistd::geteuid().is_root() && Path::new(BUSYBOX).exists(),
        "this test needs root and {BUSYBOX}"
    );
    let before = fixture::list_host_resources();
    let world = LaunchFixture::new();
    let outcome = std::panic::catch_unwind(std::panic::AssertUnwindSafe(|| {
        world.set_up();
        case(&world);
    }));
    world.tear_down();
    fixture::wait_for("nothing to be left on the host", || {
        fixture::list_host_resources() == before
    });
    if let Err(panic) = outcome {
        std::panic::resume_unwind(panic);
    }
}
