//! A stage with a memory of its own. A fork has a copy of all that the keeper remembers, of other containers too; where a
//! process can be looked into from its birth on, the stage begins as the program anew and knows nothing but its plan.

use std::ffi::CString;
use std::os::fd::{AsFd, BorrowedFd, OwnedFd, RawFd};

use berth_plan::{Namespace, Plan, StageStep};
use rustix::io::{Errno, FdFlags};
use rustix::process::DumpableBehavior;

use crate::keeper::parse_plan;
use crate::prepare::{PlanInputs, Refusal, prepare};
use crate::protocol::encode_fault;
use crate::stage::{self, BEFORE_STEPS, FIRST_OTHER, Launch, REPORT};
use crate::sys::{self, Block};

/// What the keeper's words are followed by.
const MODE: &str = "__stage";

/// The program that runs: the sealed copy.
const SELF: &std::ffi::CStr = c"/proc/self/exe";

/// The plan comes by this number, and behind it what was given with it.
const PLAN: RawFd = FIRST_OTHER;

/// Numbers over all that a stage is given behind the plan: root, network, container and users, and one for each of
/// [`KINDS`].
const APART: RawFd = PLAN + 9;

/// The namespaces that can be another container's, in the order in which they are given.
const KINDS: [Namespace; 4] = [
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
    arguments: Block,
    environment: Block,
}

/// Processes of the container may trace the one that enters it; nobody knows what others may whose processes are shared.
pub(crate) fn is_traced(plan: &Plan) -> bool {
    let traces =
        |step: &StageStep| matches!(step, StageStep::DropBounding { keep } if keep & SYS_PTRACE != 0);
    let shares = matches!(plan.shares(Namespace::Processes), Some(Some(_)));
    shares || (plan.enters().is_some() && plan.stage.iter().any(traces))
}

impl Reexec {
    pub(crate) fn new(
        plan: BorrowedFd<'_>,
        given: &PlanInputs,
        (soft, hard): (u64, u64),
    ) -> Result<Self, Errno> {
        let words = ["berth-keeper", "__keeper", MODE].map(str::to_owned);
        let words = words.into_iter().chain([soft.to_string(), hard.to_string()]);
        let joined = given.joined.iter().map(|(_, process)| process);
        let given = [&given.root, &given.network, &given.container, &given.users]
            .into_iter()
            .flatten();
        let all = [plan].into_iter().chain(given.chain(joined).map(AsFd::as_fd));
        // Out of the way of the numbers that they get.
        let apart = all.map(|fd| rustix::io::fcntl_dupfd_cloexec(fd, APART));
        Ok(Self {
            descriptors: apart.collect::<Result<_, _>>()?,
            // Digits and the words above have no zeros in them.
            arguments: Block::new(words.filter_map(|word| CString::new(word).ok()).collect()),
            environment: Block::new(Vec::new()),
        })
    }

    pub(crate) fn descriptors(&self) -> &[OwnedFd] {
        &self.descriptors
    }

    /// Runs in the new process instead of [`stage::run`].
    pub(crate) fn run(&self, launch: &Launch) {
        let errno = match self.arrange(launch) {
            Ok(()) => sys::execute(SELF, &self.arguments, &self.environment),
            Err(errno) => errno,
        };
        report(errno);
    }

    fn arrange(&self, launch: &Launch) -> Result<(), Errno> {
        stage::take_streams(launch)?;
        hand_on(REPORT)?;
        for (number, fd) in (PLAN..APART).zip(&self.descriptors) {
            sys::move_to(fd.as_fd(), number)?;
            hand_on(number)?;
        }
        // Closed with what the keeper has open, by the exec.
        sys::close_on_exec_from(self.end().cast_unsigned())
    }

    /// Behind the last number.
    fn end(&self) -> RawFd {
        RawFd::try_from(self.descriptors.len()).map_or(APART, |count| PLAN + count)
    }
}

/// The exec does not close it.
fn hand_on(number: RawFd) -> Result<(), Errno> {
    rustix::io::fcntl_setfd(sys::standing(number), FdFlags::empty())
}

fn report(errno: Errno) {
    // Without a reader there is nobody to be told.
    let _ = rustix::io::write(
        sys::standing(REPORT),
        &encode_fault(BEFORE_STEPS, errno.raw_os_error()),
    );
}

/// The limits of open files, when the arguments of the process make it a stage.
pub(crate) fn asked(mut words: impl Iterator<Item = String>) -> Option<(u64, u64)> {
    (words.next()? == MODE).then_some(())?;
    let mut number = || words.next()?.parse().ok();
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
    let plan = parse_plan(own(PLAN)?).map_err(|_| Errno::INVAL)?;
    let given = given(&plan)?;
    let prepared = prepare(&plan, given).map_err(|refusal| match refusal {
        Refusal::Open(_, errno) => errno,
        Refusal::Plan(_) | Refusal::Step(..) => Errno::INVAL,
    })?;
    Ok(Launch {
        prepared,
        stdin: None,
        stdout: None,
        stderr: None,
        report: own(REPORT)?,
        open_files,
        anew: None,
    })
}

fn own(number: RawFd) -> Result<OwnedFd, Errno> {
    let copy = sys::standing(number).try_clone_to_owned();
    copy.map_err(|_| Errno::MFILE)
}

/// What comes with the plan, in the order of [`Reexec::new`].
fn given(plan: &Plan) -> Result<PlanInputs, Errno> {
    let mut numbers = PLAN + 1..APART;
    let mut next = |there: bool| {
        let number = there.then(|| numbers.next()).flatten();
        number.map(own).transpose()
    };
    let mut given = PlanInputs {
        gate: None,
        root: next(plan.enters().is_none())?,
        network: next(plan.stage.contains(&StageStep::EnterNetwork))?,
        container: next(plan.enters().is_some())?,
        users: next(plan.users_of().is_some())?,
        joined: Vec::new(),
    };
    for (kind, _) in joined(plan) {
        given.joined.extend(next(true)?.map(|process| (kind, process)));
    }
    Ok(given)
}

/// The namespaces of other containers that a plan shares.
pub(crate) fn joined(plan: &Plan) -> impl Iterator<Item = (Namespace, &str)> {
    let whose = |kind| plan.shares(kind).flatten().map(|id| (kind, id));
    KINDS.into_iter().filter_map(whose)
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn there_is_a_number_for_everything_that_is_given() {
        let file = || OwnedFd::from(std::fs::File::open("/dev/null").unwrap());
        let given = PlanInputs {
            gate: None,
            root: Some(file()),
            network: Some(file()),
            container: Some(file()),
            users: Some(file()),
            joined: KINDS.map(|kind| (kind, file())).into(),
        };
        let anew = Reexec::new(file().as_fd(), &given, (1, 1)).unwrap();
        assert_eq!((anew.descriptors.len(), anew.end()), (9, APART));
    }

    #[test]
    fn words_of_a_stage() {
        let asked = |line: &str| asked(line.split_whitespace().map(str::to_owned));
        assert_eq!(asked("__stage 7 18446744073709551615"), Some((7, u64::MAX)));
        for other in ["", "__stage", "__stage 7", "__stage 7 x", "other 7 8"] {
            assert_eq!(asked(other), None, "{other:?}");
        }
    }
}
