//! The commands that must end their child processes in time. That takes Linux's signalfd, timerfd and subreaper.

#[cfg(target_os = "linux")]
pub(crate) use crate::commands::{
    keys::elect::run as elect, keys::kv::exec::run as exec_watch, keys::lock::run as lock,
    services::register::run as register,
};
#[cfg(not(target_os = "linux"))]
pub(crate) use refusals::{elect, exec_watch, lock, register};

#[cfg(not(target_os = "linux"))]
mod refusals {
    use crate::args::{ElectArgs, ExecWatchArgs, LockArgs, RegisterArgs};
    use crate::commands::keys::kv::StoreSession;
    use crate::plumbing::exit::{Failure, Outcome};

    pub(crate) async fn elect(_: &StoreSession, _: ElectArgs) -> Outcome {
        Err(Failure::needs_linux("elect"))
    }

    pub(crate) async fn exec_watch(_: &StoreSession, _: ExecWatchArgs) -> Outcome {
        Err(Failure::needs_linux("exec-watch"))
    }

    pub(crate) async fn lock(_: &StoreSession, _: LockArgs) -> Outcome {
        Err(Failure::needs_linux("lock"))
    }

    pub(crate) async fn register(_: &StoreSession, _: RegisterArgs) -> Outcome {
        Err(Failure::needs_linux("register"))
    }
}
