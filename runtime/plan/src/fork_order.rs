//! When a process begins among others that are there already. Whoever may trace there can take hold of it from then on,
//! so by then it has no more rights than they have.

use crate::capabilities;
use crate::error::PlanError;
use crate::host_features::HostFeatures;
use crate::seccomp;
use crate::sharing;
use crate::spec::Spec;
use crate::step::StageStep;

/// Makes the new process a child of its maker's parent.
const CLONE_PARENT: u64 = 0x8000;

/// Takes a terminal as the controlling one.
const TIOCSCTTY: u64 = 0x540e;

/// The number of processes of a user, which is limited last.
const RLIMIT_NPROC: u32 = 6;

/// Puts the birth into the steps by which a process gives up its rights: behind them all. A filter that refuses what a
/// birth takes is loaded behind it, unless somebody could use the moment between.
///
/// # Errors
/// When there is such a filter, and the container may trace processes.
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
        && let Some(call) = seccomp::first_blocked(program, architecture, fork_syscalls(spec, terminal))
    {
        let has_capability = |bit| spec.capabilities & bit != 0;
        // What others may whose processes are shared is not known here.
        if sharing::joins_pid_namespace(spec) || capabilities::bit("SYS_PTRACE").is_some_and(has_capability) {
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

/// What is called between the last step before a birth and the command.
fn fork_syscalls(spec: &Spec, terminal: bool) -> impl Iterator<Item = (&'static str, [u64; 6])> {
    let plain = ["close", "exit_group", "read", "setsid", "write"];
    let limit = spec.rlimits.iter().any(|limit| limit.resource == RLIMIT_NPROC);
    [("clone", [CLONE_PARENT, 0, 0, 0, 0, 0])]
        .into_iter()
        .chain(plain.map(|name| (name, [0; 6])))
        .chain(terminal.then_some(("ioctl", [0, TIOCSCTTY, 0, 0, 0, 0])))
        .chain(limit.then_some(("prlimit64", [0, u64::from(RLIMIT_NPROC), 0, 0, 0, 0])))
}
