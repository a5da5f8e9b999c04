//! Network namespaces for clients, so all ports are free and no traffic leaves the machine.

use std::panic::resume_unwind;
use std::process::Command;
use std::time::Duration;

use berth_harness::{need_root, run};
use nix::sched::{CloneFlags, setns, unshare};

/// Timeout for bringing up the loopback interface.
const LINK_UP_TIMEOUT: Duration = Duration::from_secs(10);

/// Runs `test` on a new thread in a fresh network namespace, which child processes inherit.
///
/// The namespace is destroyed when the thread and its child processes have exited. A new thread is needed
/// because the caller's thread may also run other tests.
pub(crate) fn run_in_new_netns(test: impl FnOnce() + Send) {
    need_root();
    let result = std::thread::scope(|scope| {
        let inside = || {
            unshare(CloneFlags::CLONE_NEWNET)
                .unwrap_or_else(|error| panic!("cannot create a network namespace: {error}"));
            run(
                Command::new("/sbin/ip").args(["link", "set", "lo", "up"]),
                LINK_UP_TIMEOUT,
            )
            .ok();
            test();
        };
        scope.spawn(inside).join()
    });
    if let Err(panic) = result {
        resume_unwind(panic);
    }
}

/// Runs `work` in the network namespace of a process. So the programs that it starts are that container, without an
/// image.
pub(crate) fn run_in_netns_of<T: Send>(pid: &str, work: impl FnOnce() -> T + Send) -> T {
    let namespace = std::fs::File::open(format!("/proc/{pid}/ns/net")).unwrap();
    let inside = || {
        setns(namespace, CloneFlags::CLONE_NEWNET).unwrap();
        work()
    };
    std::thread::scope(|scope| scope.spawn(inside).join()).unwrap_or_else(|panic| resume_unwind(panic))
}
