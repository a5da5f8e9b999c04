//! Converts an exec request into an exec spec.

use berth_wire::docker::{ExecConfig, ExecStart};

use super::mounts::normalize_absolute_path;
use super::{parse_terminal_size, process};
use crate::error::PlanError;
use crate::spec::{ExecSpec, Spec};
use crate::step::StdinMode;

/// Validates an exec request and fills in defaults. The start request's terminal size takes precedence, being
/// more recent.
///
/// # Errors
/// If an option is unsupported or invalid.
pub fn resolve_exec(config: &ExecConfig, start: &ExecStart, id: &str, spec: &Spec) -> Result<ExecSpec, PlanError> {
    let command = config.cmd.clone().unwrap_or_default().0;
    if command.first().is_none_or(String::is_empty) {
        return Err(PlanError::NoExecCommand);
    }
    process::reject_nul_in_all("Cmd", &command)?;
    process::reject_nul_in_all("User", std::slice::from_ref(&config.user))?;
    let working_dir = match config.working_dir.as_str() {
        "" => None,
        path => Some(normalize_absolute_path(path).ok_or_else(|| PlanError::WorkingDirectory(path.to_owned()))?),
    };
    let size = start.console_size.as_ref().or(config.console_size.as_ref());
    Ok(ExecSpec {
        id: id.to_owned(),
        command,
        env: process::merge_env(&spec.env, config.env.as_deref().unwrap_or_default())?,
        user: Some(config.user.clone()).filter(|user| !user.is_empty()),
        working_dir,
        stdin: match (config.attach_stdin, config.tty) {
            (false, _) => StdinMode::Null,
            (true, false) => StdinMode::Once,
            (true, true) => StdinMode::Open,
        },
        terminal: config
            .tty
            .then(|| parse_terminal_size(size.map_or(&[], |size| size.as_slice()))),
        privileged: config.privileged,
    })
}
