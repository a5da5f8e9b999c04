//! Decides when to fork a process into an existing PID namespace. Processes there may `ptrace` it from that
//! moment, so it must already have dropped its privileges.

use crate::capabilities;
use crate::error::PlanError;
use crate::host_features::HostFeatures;
use crate::seccomp;
use crate::sharing;
use crate::spec::Spec;
use crate::step::StageStep;

/// `clone` flag that makes the new process a sibling of the caller.
const CLONE_PARENT: u64 = 0x8000;

/// `ioctl` request that sets the controlling terminal.
const TIOCSCTTY: u64 = 0x540e;

/// The per-user process limit, which is applied last.
const RLIMIT_NPROC: u32 = 6;

/// Inserts the fork step after all privilege-dropping steps. A seccomp filter that blocks a syscall needed
/// for the fork is loaded after it instead, unless a tracer could exploit the gap.
///
/// # Errors
/// If the filter blocks the fork and the container may use `ptrace`.
pub(crate) fn insert_fork_step(
    mut steps: Vec<StageStep>,
    spec: &Spec,
    features: &HostFeatures,
    terminal: bool,
) -> Result<Vec<StageStep>, PlanError> {
    let filter = steps.iter().enumerate().find_map(|(index, step)| {
        if let StageStep::Seccomp { program } = step {
            Some((index, program))
        } else {
            None
        }
    });
    let mut fork_index = steps.len();
    if let (Some((index, program)), Some(architecture)) = (filter, features.architecture)
        && let Some(call) = seccomp::first_blocked_syscall(program, architecture, fork_syscalls(spec, terminal))
    {
        let has_capability = |bit| spec.capabilities & bit != 0;
        // The capabilities of other processes in a shared PID namespace are unknown, so assume that they can trace.
        if sharing::joins_pid_namespace(spec) || capabilities::capability_bit("SYS_PTRACE").is_some_and(has_capability)
        {
            return Err(PlanError::SeccompBlocksFork {
                id: spec.id.clone(),
                call: call.to_owned(),
            });
        }
        fork_index = index;
    }
    steps.insert(fork_index, StageStep::BeBorn);
    Ok(steps)
}

/// The syscalls made from the fork until the command is executed.
fn fork_syscalls(spec: &Spec, terminal: bool) -> impl Iterator<Item = (&'static str, [u64; 6])> {
    let plain = ["close", "exit_group", "read", "setsid", "write"];
    let limit = spec.rlimits.iter().any(|limit| limit.resource == RLIMIT_NPROC);
    [("clone", [CLONE_PARENT, 0, 0, 0, 0, 0])]
        .into_iter()
        .chain(plain.map(|name| (name, [0; 6])))
        .chain(terminal.then_some(("ioctl", [0, TIOCSCTTY, 0, 0, 0, 0])))
        .chain(limit.then_some(("prlimit64", [0, u64::from(RLIMIT_NPROC), 0, 0, 0, 0])))
}
