//! Re-executes the container setup process to give it a clean address space. That process is forked from the
//! keeper, whose memory holds other containers' data. So if a container could ptrace it, it
//! first execs again, keeping only its own launch plan.

use std::ffi::CString;
use std::os::fd::{AsFd, BorrowedFd, OwnedFd, RawFd};

use berth_plan::{Namespace, Plan, StageStep};
use rustix::io::{Errno, FdFlags};
use rustix::process::DumpableBehavior;

use crate::keeper::parse_plan;
use crate::prepare::{PlanInputs, PrepareError, prepare_launch_plan};
use crate::protocol::encode_step_failure;
use crate::stage::{self, FIRST_UNRESERVED_FD, INIT_FAILURE_STEP_INDEX, SETUP_STATUS_FD, SetupInputs};
use crate::sys::{self, CStringArray};

/// The argument after `__keeper` that makes the binary run as a container setup process.
const SETUP_PROCESS_ARG: &str = "__stage";

/// Path of the running executable. In the keeper, this is a read-only view of the binary.
const SELF_EXE: &std::ffi::CStr = c"/proc/self/exe";

/// Descriptor number at which the re-executed process finds its launch plan. The plan's other descriptors follow it.
const PLAN_FD: RawFd = FIRST_UNRESERVED_FD;

/// The first descriptor number above those passed to the container setup process: the launch plan, rootfs,
/// network namespace, target container, user namespace, and one for each of [`JOINABLE_NAMESPACES`].
const FIRST_SCRATCH_FD: RawFd = PLAN_FD + 9;

/// The namespaces that can be shared with another container, in the order in which their descriptors are
/// passed across the re-exec.
const JOINABLE_NAMESPACES: [Namespace; 4] = [
    Namespace::Processes,
    Namespace::Ipc,
    Namespace::Names,
    Namespace::Network,
];

/// The `CAP_SYS_PTRACE` bit.
const SYS_PTRACE: u64 = 1 << 19;

/// The descriptors, arguments and environment for re-executing the container setup process.
#[derive(Debug)]
pub(crate) struct Reexec {
    /// The launch plan's memfd, followed by the descriptors that the plan needs.
    descriptors: Vec<OwnedFd>,
    arguments: CStringArray,
    environment: CStringArray,
}

/// Whether a container's processes might be able to ptrace the new process during its setup. True for an exec
/// in a container with `CAP_SYS_PTRACE`, and when joining the PID namespace of another container, whose
/// capabilities are unknown.
pub(crate) fn may_be_traced(plan: &Plan) -> bool {
    let traces = |step: &StageStep| matches!(step, StageStep::DropBounding { keep } if keep & SYS_PTRACE != 0);
    let shares = matches!(plan.shared_namespace(Namespace::Processes), Some(Some(_)));
    shares || (plan.exec_target().is_some() && plan.stage.iter().any(traces))
}

impl Reexec {
    pub(crate) fn new(plan: BorrowedFd<'_>, inputs: &PlanInputs, (soft, hard): (u64, u64)) -> Result<Self, Errno> {
        let args = ["berth-keeper", "__keeper", SETUP_PROCESS_ARG].map(str::to_owned);
        let args = args.into_iter().chain([soft.to_string(), hard.to_string()]);
        let joined = inputs.joined.iter().map(|(_, process)| process);
        let inputs = [&inputs.root, &inputs.network, &inputs.container, &inputs.users]
            .into_iter()
            .flatten();
        let all = [plan].into_iter().chain(inputs.chain(joined).map(AsFd::as_fd));
        // First duplicate the descriptors above their final numbers, so that moving one into place cannot
        // overwrite another.
        let moved = all.map(|fd| rustix::io::fcntl_dupfd_cloexec(fd, FIRST_SCRATCH_FD));
        Ok(Self {
            descriptors: moved.collect::<Result<_, _>>()?,
            // `filter_map` drops nothing, since these arguments contain no NUL bytes.
            arguments: CStringArray::new(args.filter_map(|arg| CString::new(arg).ok()).collect()),
            environment: CStringArray::new(Vec::new()),
        })
    }

    pub(crate) fn descriptors(&self) -> &[OwnedFd] {
        &self.descriptors
    }

    /// Re-executes this binary in the newly cloned process, which then runs the container setup steps ([`stage::run`]).
    pub(crate) fn run(&self, launch: &SetupInputs) {
        let errno = match self.arrange_fds(launch) {
            Ok(()) => sys::execve(SELF_EXE, &self.arguments, &self.environment),
            Err(errno) => errno,
        };
        report_reexec_failure(errno);
    }

    fn arrange_fds(&self, launch: &SetupInputs) -> Result<(), Errno> {
        stage::install_streams(launch)?;
        clear_cloexec(SETUP_STATUS_FD)?;
        for (number, fd) in (PLAN_FD..FIRST_SCRATCH_FD).zip(&self.descriptors) {
            sys::dup_to(fd.as_fd(), number)?;
            clear_cloexec(number)?;
        }
        // Mark all higher descriptors close-on-exec, including those inherited from the keeper.
        sys::close_on_exec_from(self.first_unused_fd().cast_unsigned())
    }

    /// One past the last descriptor number passed to the re-executed process.
    fn first_unused_fd(&self) -> RawFd {
        RawFd::try_from(self.descriptors.len()).map_or(FIRST_SCRATCH_FD, |count| PLAN_FD + count)
    }
}

/// Clears `FD_CLOEXEC`, so that the descriptor survives the exec.
fn clear_cloexec(number: RawFd) -> Result<(), Errno> {
    rustix::io::fcntl_setfd(sys::borrow_static_fd(number), FdFlags::empty())
}

fn report_reexec_failure(errno: Errno) {
    // Ignore errors: the write fails only if the keeper has stopped reading.
    let _ = rustix::io::write(
        sys::borrow_static_fd(SETUP_STATUS_FD),
        &encode_step_failure(INIT_FAILURE_STEP_INDEX, errno.raw_os_error()),
    );
}

/// Parses the arguments of a re-executed container setup process, returning its soft and hard
/// `RLIMIT_NOFILE`. `None` for any other arguments.
pub(crate) fn parse_setup_process_args(mut args: impl Iterator<Item = String>) -> Option<(u64, u64)> {
    (args.next()? == SETUP_PROCESS_ARG).then_some(())?;
    let mut number = || args.next()?.parse().ok();
    Some((number()?, number()?))
}

/// Entry point of a container setup process re-executed by [`Reexec::run`].
pub(crate) fn run(original_nofile_limit: (u64, u64)) -> ! {
    match load_setup_inputs(original_nofile_limit) {
        Ok(launch) => stage::run(&launch),
        Err(errno) => report_reexec_failure(errno),
    }
    sys::exit_now(sys::EXIT_SETUP_FAILED)
}

fn load_setup_inputs(original_nofile_limit: (u64, u64)) -> Result<SetupInputs, Errno> {
    rustix::process::set_dumpable_behavior(DumpableBehavior::NotDumpable)?;
    // A bare `EINVAL` is enough here: the launch plan was already validated before the re-exec.
    let plan = parse_plan(dup_inherited(PLAN_FD)?).map_err(|_| Errno::INVAL)?;
    let inputs = collect_inherited_fds(&plan)?;
    let prepared = prepare_launch_plan(&plan, inputs).map_err(|error| match error {
        PrepareError::Open(_, errno) => errno,
        PrepareError::Plan(_) | PrepareError::Step(..) => Errno::INVAL,
    })?;
    Ok(SetupInputs {
        prepared,
        stdin: None,
        stdout: None,
        stderr: None,
        report: dup_inherited(SETUP_STATUS_FD)?,
        original_nofile_limit,
        reexec: None,
    })
}

fn dup_inherited(number: RawFd) -> Result<OwnedFd, Errno> {
    let copy = sys::borrow_static_fd(number).try_clone_to_owned();
    copy.map_err(|_| Errno::MFILE)
}

/// Collects the descriptors that were inherited along with the launch plan, in the order used by [`Reexec::new`].
fn collect_inherited_fds(plan: &Plan) -> Result<PlanInputs, Errno> {
    let mut numbers = PLAN_FD + 1..FIRST_SCRATCH_FD;
    let mut next = |present: bool| {
        let number = present.then(|| numbers.next()).flatten();
        number.map(dup_inherited).transpose()
    };
    let mut inputs = PlanInputs {
        gate: None,
        root: next(plan.exec_target().is_none())?,
        network: next(plan.stage.contains(&StageStep::EnterNetwork))?,
        container: next(plan.exec_target().is_some())?,
        users: next(plan.user_namespace().is_some())?,
        joined: Vec::new(),
    };
    for (kind, _) in joined_namespaces(plan) {
        inputs.joined.extend(next(true)?.map(|process| (kind, process)));
    }
    Ok(inputs)
}

/// The other containers' namespaces that a launch plan joins, each with its container ID.
pub(crate) fn joined_namespaces(plan: &Plan) -> impl Iterator<Item = (Namespace, &str)> {
    let whose = |kind| plan.shared_namespace(kind).flatten().map(|id| (kind, id));
    JOINABLE_NAMESPACES.into_iter().filter_map(whose)
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn reserved_fd_range_fits_all_inputs() {
        let file = || OwnedFd::from(std::fs::File::open("/dev/null").unwrap());
        let inputs = PlanInputs {
            gate: None,
            root: Some(file()),
            network: Some(file()),
            container: Some(file()),
            users: Some(file()),
            joined: JOINABLE_NAMESPACES.map(|kind| (kind, file())).into(),
        };
        let reexec = Reexec::new(file().as_fd(), &inputs, (1, 1)).unwrap();
        assert_eq!(
            (reexec.descriptors.len(), reexec.first_unused_fd()),
            (9, FIRST_SCRATCH_FD)
        );
    }

    #[test]
    fn parses_setup_process_arguments() {
        let parse = |line: &str| parse_setup_process_args(line.split_whitespace().map(str::to_owned));
        assert_eq!(parse("__stage 7 18446744073709551615"), Some((7, u64::MAX)));
        for other in ["", "__stage", "__stage 7", "__stage 7 x", "other 7 8"] {
            assert_eq!(parse(other), None, "{other:?}");
        }
    }
}
