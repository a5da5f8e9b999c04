//! Converts start failures reported by the keeper into errors that name the failed setup step.

use berth_plan::{Plan, StageStep};

use crate::error::{ExecError, LaunchError, NotExecutable};
use crate::protocol::StartFailure;

/// Converts the keeper's report of a failed start. Its step numbers are indices into `plan.stage`.
pub(super) fn launch_error(plan: &Plan, failure: StartFailure) -> LaunchError {
    let step_name = |step: usize| plan.stage.get(step).map(ToString::to_string).unwrap_or_default();

    match failure {
        StartFailure::Plan { reason } => LaunchError::Malformed {
            step: "the plan".to_owned(),
            reason,
        },
        StartFailure::Malformed { step, reason } => LaunchError::Malformed {
            step: step_name(step),
            reason,
        },
        StartFailure::Step { step, errno } => match plan.stage.get(step) {
            Some(StageStep::Exec(command)) => exec_error(command.name(), errno),
            Some(StageStep::WorkingDirectory { path, existing: false }) if errno == libc::ENOTDIR => {
                LaunchError::NotADirectory(path.clone())
            }
            _ => LaunchError::Stage {
                step: step_name(step),
                source: std::io::Error::from_raw_os_error(errno),
            },
        },
        StartFailure::Keeper { doing, errno } => LaunchError::Stage {
            step: doing.description().to_owned(),
            source: std::io::Error::from_raw_os_error(errno),
        },
        StartFailure::NotRunning { id } => ExecError::NotRunning { id }.into(),
        StartFailure::Died { late: true, .. } => LaunchError::StartTimeout,
        StartFailure::Died { signal, late: false } => LaunchError::Died(signal),
    }
}

fn exec_error(name: &str, errno: i32) -> LaunchError {
    let unusable = |known_format| {
        LaunchError::PermissionDenied(NotExecutable {
            name: name.to_owned(),
            known_format,
        })
    };
    match errno {
        libc::ENOENT | libc::ENOTDIR => LaunchError::NotFound(name.to_owned()),
        libc::EACCES | libc::EISDIR => unusable(true),
        libc::ENOEXEC => unusable(false),
        errno => LaunchError::Stage {
            step: format!("exec {name:?}"),
            source: std::io::Error::from_raw_os_error(errno),
        },
    }
}

#[cfg(test)]
mod tests {
    use berth_plan::{Command, PLAN_VERSION, StdinMode};

    use super::*;

    #[test]
    fn failures_map_to_messages() {
        let plan = Plan {
            version: PLAN_VERSION,
            id: "a".to_owned(),
            log_path: None,
            log_limit: None,
            stdin: StdinMode::Null,
            born_in: None,
            oom_counter: None,
            host: vec![],
            stage: vec![
                StageStep::PivotRoot,
                StageStep::Exec(Command {
                    candidates: vec![],
                    argv: vec!["run".to_owned()],
                    env: vec![],
                }),
            ],
        };
        let step = |step, errno| launch_error(&plan, StartFailure::Step { step, errno });
        let died = |signal, late| launch_error(&plan, StartFailure::Died { signal, late });
        for (error, message) in [
            (step(0, libc::EPERM), "pivot to the root file system"),
            (step(1, libc::ENOEXEC), "exec: \"run\": exec format error"),
            (step(1, libc::EACCES), "exec: \"run\": permission denied"),
            (
                step(1, libc::ENOENT),
                "exec: \"run\": executable file not found in $PATH",
            ),
            (step(1, libc::E2BIG), "exec \"run\""),
            (launch_error(&plan, StartFailure::invalid_plan("no")), "the plan: no"),
            (died(None, false), "the process exited during startup"),
            (
                died(Some(9), false),
                "the process was killed during startup (is its memory limit too low?)",
            ),
            (died(Some(9), true), "the process did not start within 30 s"),
        ] {
            assert_eq!(error.to_string(), message);
        }
        // An out-of-range step index must not panic.
        assert!(matches!(step(7, libc::EPERM), LaunchError::Stage { .. }));
    }
}
