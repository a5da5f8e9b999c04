//! Command results and exit codes, compatible with docker and etcdctl.

use std::io;

use anyhow::Error;
use berth_compose::ComposeError;
use berth_sdk::SdkError;
use berth_wire::message::{Message, MessageError};

/// Usage error, or any failure without a more specific code.
pub const FAILED: u8 = 1;

/// Exit code if the store is unreachable, as in etcdctl.
pub(crate) const STORE_UNREACHABLE: u8 = 2;

/// Exit code of `status` if it cannot find out whether there is a serious problem.
pub(crate) const STATUS_UNKNOWN: u8 = 2;

/// Exit code if the store rejected the request, as in etcdctl.
pub(crate) const STORE_ERROR: u8 = 4;

/// Exit code of `cluster-health` if any member is unhealthy, as in etcdctl.
pub(crate) const CLUSTER_UNHEALTHY: u8 = 5;

/// Exit code of `run` if the engine returned an error, as in docker.
pub(crate) const ENGINE_ERROR: u8 = 125;

/// Exit code of `run` if the container's command cannot be executed, as in docker.
pub(crate) const CANNOT_RUN: u8 = 126;

/// Exit code of `run` if the container's command was not found, as in docker.
pub(crate) const COMMAND_NOT_FOUND: u8 = 127;

/// The output pipe was closed: 128 + SIGPIPE, as a shell reports it.
pub const BROKEN_PIPE: u8 = 141;

/// Interrupted by Ctrl-C: 128 + SIGINT.
pub const INTERRUPTED: u8 = 130;

/// A failed command's exit code and error.
#[derive(Debug)]
pub struct Failure {
    /// The process exit code for this failure.
    pub code: u8,
    /// The error to print; `None` if it was already reported.
    pub error: Option<Error>,
}

/// A command's result: an exit code or a failure.
pub type Outcome = Result<u8, Failure>;

impl Failure {
    /// A failure with a specific exit code.
    pub fn new(code: u8, error: impl Into<Error>) -> Self {
        Self {
            code,
            error: Some(error.into()),
        }
    }

    /// A usage error.
    pub fn usage(message: impl Into<Message>) -> Self {
        Self::new(FAILED, MessageError(message.into()))
    }

    /// The error of a failed request; `None` for any other failure, such as a response that cannot be read.
    pub(crate) fn sdk_error(&self) -> Option<&SdkError> {
        self.error.as_ref()?.downcast_ref()
    }

    /// The HTTP status with which an engine has refused the request.
    pub(crate) fn engine_status(&self) -> Option<u16> {
        self.sdk_error()?.engine_status()
    }

    /// The failure of a subcommand that the client for macOS lacks.
    pub(crate) fn needs_linux(name: &str) -> Self {
        Self::usage(format!(
            "{name} needs Linux: run it on a host, with `ssh HOST berth {name}`"
        ))
    }
}

/// Converts any error to a failure with exit code 1, except a broken pipe, which exits silently with 141.
impl<E: std::error::Error + Send + Sync + 'static> From<E> for Failure {
    fn from(error: E) -> Self {
        let error = Error::new(error);
        match error.downcast_ref::<io::Error>() {
            Some(broken) if broken.kind() == io::ErrorKind::BrokenPipe => Self {
                code: BROKEN_PIPE,
                error: None,
            },
            _ => Self::new(FAILED, error),
        }
    }
}

/// An error and its sources on one line, with the remedies of each of them.
///
/// Of those that are contexts of `anyhow`, only the outermost counts: it gives no access to the others.
pub fn error_message(error: &Error) -> Message {
    let mut message = berth_sdk::error_message(error.as_ref());
    if let Some(MessageError(context)) = error.downcast_ref() {
        message.adopt(context);
    }
    if let Some(compose_error) = error.downcast_ref::<ComposeError>() {
        message.adopt(compose_error);
    }
    message.with_text(format!("{error:#}"))
}

/// Maps a store error to etcdctl's exit code.
pub fn store_failure(error: SdkError) -> Failure {
    let code = if error.store_code().is_some() {
        STORE_ERROR
    } else if error.is_connection() {
        STORE_UNREACHABLE
    } else {
        FAILED
    };
    Failure::new(code, error)
}

/// Maps the error of a route at which only an engine without a store, or Docker's daemon, responds with 404.
pub(crate) fn new_route_failure(failure: impl Into<Failure>) -> Failure {
    let failure = failure.into();
    if failure.engine_status() == Some(404) {
        let text = "this command needs `berth serve`, with store and engine in one process";
        return Failure::usage(text.to_owned());
    }
    failure
}

/// Maps a container start error to an exit code by matching the engine's message, as docker's client does.
pub(crate) fn start_failure(error: SdkError) -> Failure {
    let text = error.to_string();
    let has = |needles: &[&str]| needles.iter().any(|needles| text.contains(needles));
    let code = if has(&["executable file not found", "no such file or directory"]) {
        COMMAND_NOT_FOUND
    } else if has(&["permission denied", "is a directory"]) {
        CANNOT_RUN
    } else {
        ENGINE_ERROR
    };
    Failure::new(code, error)
}

/// Converts a container's exit code to a process exit code.
pub(crate) fn from_container_code(code: i64) -> u8 {
    u8::try_from(code & 0xff).unwrap_or(FAILED)
}

#[cfg(test)]
mod tests {
    use berth_wire::message;
    use berth_wire::message::{Remedies, Remedy};

    use super::*;

    #[test]
    fn an_error_keeps_the_remedies_of_its_sources_and_context() {
        let remedies = [Remedy::new("berth machine ls"), Remedy::new("berth hosts")];
        let [source, context] = remedies
            .each_ref()
            .map(|remedy| MessageError(message!("see: {}", remedy)));
        let message = error_message(&Error::new(source).context(context).context("failed"));
        assert_eq!(message.text(), "failed: see: `berth hosts`: see: `berth machine ls`");
        assert_eq!(message.remedies(), remedies);
    }

    #[test]
    fn errors_map_to_exit_codes() {
        let engine_error = |message: &str| SdkError::Engine {
            status: 400,
            message: message.into(),
        };
        assert_eq!(
            start_failure(engine_error(r#"exec: "x": executable file not found in $PATH"#)).code,
            127
        );
        assert_eq!(start_failure(engine_error("exec: \"/x\": permission denied")).code, 126);
        assert_eq!(start_failure(engine_error("port is already allocated")).code, 125);
        let missing = SdkError::Store {
            status: 404,
            code: 100,
            message: "Key not found".to_owned(),
            cause: "/nope".to_owned(),
            index: 3,
            remedies: Remedies::default(),
        };
        let missing = store_failure(missing);
        assert_eq!(missing.code, 4);
        assert_eq!(
            missing.error.expect("an error").to_string(),
            "100: Key not found (/nope) [3]"
        );
        assert_eq!(store_failure(SdkError::NoEndpoint(Vec::new())).code, 2);
        let closed = Failure::from(io::Error::from(io::ErrorKind::BrokenPipe));
        assert!(closed.code == BROKEN_PIPE && closed.error.is_none());
        assert_eq!(from_container_code(137), 137);
        assert_eq!(from_container_code(3), 3);
        assert_eq!(from_container_code(-1), 255);
    }
}
