//! A stage with a memory of its own. A fork has a copy of all that the keeper remembers, of other containers too; where a
//! process can be looked into from its birth on, the stage begins as the program anew and knows nothing but its plan.

use std::ffi::CString;
use std::os::fd::{AsFd, BorrowedFd, OwnedFd, RawFd};

use berth_plan::{Namespace, Plan, StageStep};
use rustix::io::{Errno, FdFlags};
use rustix::process::DumpableBehavior;

use crate::keeper::parse_plan;
use crate::prepare::{PlanInputs, PrepareError, prepare};
use crate::protocol::encode_fault;
use crate::stage::{self, BEFORE_STEPS, FIRST_OTHER_FD, Launch, REPORT_FD};
use crate::sys::{self, CStringArray};

/// What the keeper's words are followed by.
const STAGE_ARG: &str = "__stage";

/// The program that runs: the sealed copy.
const SELF_EXE: &std::ffi::CStr = c"/proc/self/exe";

/// The plan comes by this number, and behind it what was given with it.
const PLAN_FD: RawFd = FIRST_OTHER_FD;

/// Numbers over all that a stage is given behind the plan: root, network, container and users, and one for each of
/// [`JOINABLE_NAMESPACES`].
const FIRST_SCRATCH_FD: RawFd = PLAN_FD + 9;

/// The namespaces that can be another container's, in the order in which they are given.
const JOINABLE_NAMESPACES: [Namespace; 4] = [
    Namespace::Processes,
    Namespace::Ipc,
    Namespace::Names,
    Namespace::Network,
];

/// The capability to trace others.
const SYS_PTRACE: u64 = 1 << 19;

/// What a stage begins anew with.
#[derive(Debug)]
pub(crate) struct Reexec {
    /// The plan, and what was given with it.
    descriptors: Vec<OwnedFd>,
    arguments: CStringArray,
    environment: CStringArray,
}

/// Processes of the container may trace the one that enters it; nobody knows what others may whose processes are shared.
pub(crate) fn may_be_traced(plan: &Plan) -> bool {
    let traces =
        |step: &StageStep| matches!(step, StageStep::DropBounding { keep } if keep & SYS_PTRACE != 0);
    let shares = matches!(plan.shared_namespace(Namespace::Processes), Some(Some(_)));
    shares || (plan.exec_target().is_some() && plan.stage.iter().any(traces))
}

impl Reexec {
    pub(crate) fn new(
        plan: BorrowedFd<'_>,
        inputs: &PlanInputs,
        (soft, hard): (u64, u64),
    ) -> Result<Self, Errno> {
        let args = ["berth-keeper", "__keeper", STAGE_ARG].map(str::to_owned);
        let args = args.into_iter().chain([soft.to_string(), hard.to_string()]);
        let joined = inputs.joined.iter().map(|(_, process)| process);
        let inputs = [&inputs.root, &inputs.network, &inputs.container, &inputs.users]
            .into_iter()
            .flatten();
        let all = [plan].into_iter().chain(inputs.chain(joined).map(AsFd::as_fd));
        // Out of the way of the numbers that they get.
        let moved = all.map(|fd| rustix::io::fcntl_dupfd_cloexec(fd, FIRST_SCRATCH_FD));
        Ok(Self {
            descriptors: moved.collect::<Result<_, _>>()?,
            // Digits and the words above have no zeros in them.
            arguments: CStringArray::new(args.filter_map(|arg| CString::new(arg).ok()).collect()),
            environment: CStringArray::new(Vec::new()),
        })
    }

    pub(crate) fn descriptors(&self) -> &[OwnedFd] {
        &self.descriptors
    }

    /// Runs in the new process instead of [`stage::run`].
    pub(crate) fn run(&self, launch: &Launch) {
        let errno = match self.arrange_fds(launch) {
            Ok(()) => sys::execute(SELF_EXE, &self.arguments, &self.environment),
            Err(errno) => errno,
        };
        report(errno);
    }

    fn arrange_fds(&self, launch: &Launch) -> Result<(), Errno> {
        stage::install_streams(launch)?;
        clear_cloexec(REPORT_FD)?;
        for (number, fd) in (PLAN_FD..FIRST_SCRATCH_FD).zip(&self.descriptors) {
            sys::dup_to(fd.as_fd(), number)?;
            clear_cloexec(number)?;
        }
        // Closed with what the keeper has open, by the exec.
        sys::close_on_exec_from(self.end().cast_unsigned())
    }

    /// Behind the last number.
    fn end(&self) -> RawFd {
        RawFd::try_from(self.descriptors.len()).map_or(FIRST_SCRATCH_FD, |count| PLAN_FD + count)
    }
}

/// The exec does not close it.
fn clear_cloexec(number: RawFd) -> Result<(), Errno> {
    rustix::io::fcntl_setfd(sys::static_fd(number), FdFlags::empty())
}

fn report(errno: Errno) {
    // Without a reader there is nobody to be told.
    let _ = rustix::io::write(
        sys::static_fd(REPORT_FD),
        &encode_fault(BEFORE_STEPS, errno.raw_os_error()),
    );
}

/// The limits of open files, when the arguments of the process make it a stage.
pub(crate) fn parse_stage_args(mut args: impl Iterator<Item = String>) -> Option<(u64, u64)> {
    (args.next()? == STAGE_ARG).then_some(())?;
    let mut number = || args.next()?.parse().ok();
    Some((number()?, number()?))
}

/// Runs as a stage that [`Reexec::run`] has begun.
pub(crate) fn run(open_files: (u64, u64)) -> ! {
    match set_up(open_files) {
        Ok(launch) => stage::run(&launch),
        Err(errno) => report(errno),
    }
    sys::exit_now(sys::STAGE_FAILED)
}

fn set_up(open_files: (u64, u64)) -> Result<Launch, Errno> {
    rustix::process::set_dumpable_behavior(DumpableBehavior::NotDumpable)?;
    // The keeper has read and checked it already.
    let plan = parse_plan(dup_inherited(PLAN_FD)?).map_err(|_| Errno::INVAL)?;
    let inputs = plan_inputs(&plan)?;
    let prepared = prepare(&plan, inputs).map_err(|error| match error {
        PrepareError::Open(_, errno) => errno,
        PrepareError::Plan(_) | PrepareError::Step(..) => Errno::INVAL,
    })?;
    Ok(Launch {
        prepared,
        stdin: None,
        stdout: None,
        stderr: None,
        report: dup_inherited(REPORT_FD)?,
        open_files,
        reexec: None,
    })
}

fn dup_inherited(number: RawFd) -> Result<OwnedFd, Errno> {
    let copy = sys::static_fd(number).try_clone_to_owned();
    copy.map_err(|_| Errno::MFILE)
}

/// What comes with the plan, in the order of [`Reexec::new`].
fn plan_inputs(plan: &Plan) -> Result<PlanInputs, Errno> {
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
    for (kind, _) in joined(plan) {
        inputs.joined.extend(next(true)?.map(|process| (kind, process)));
    }
    Ok(inputs)
}

/// The namespaces of other containers that a plan shares.
pub(crate) fn joined(plan: &Plan) -> impl Iterator<Item = (Namespace, &str)> {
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
        assert_eq!((reexec.descriptors.len(), reexec.end()), (9, FIRST_SCRATCH_FD));
    }

    #[test]
    fn parses_stage_arguments() {
        let parse = |line: &str| parse_stage_args(line.split_whitespace().map(str::to_owned));
        assert_eq!(parse("__stage 7 18446744073709551615"), Some((7, u64::MAX)));
        for other in ["", "__stage", "__stage 7", "__stage 7 x", "other 7 8"] {
            assert_eq!(parse(other), None, "{other:?}");
        }
    }
}
