//! Error messages that match etcdctl's and Go's `net` package, because scripts parse them.

use berth_sdk::{Endpoint, Failures, SdkError, TlsProblem};

use crate::plumbing::exit::Failure;

/// Builds a failure with exit code `code` and etcdctl's `Error:` prefix.
pub(super) fn etcdctl_error(code: u8, text: &str) -> Failure {
    Failure::new(code, anyhow::Error::msg(format!("Error:  {text}")))
}

/// Formats a request error like etcdctl. `once` marks requests that etcdctl does not retry, for which it
/// prints a single error instead of one per member.
pub(super) fn etcdctl_request_error(code: u8, failures: &Failures, once: bool) -> Failure {
    let errors = failures.errors();
    if let Some(store_error) = failures.refusal() {
        return etcdctl_error(code, &store_error.to_string());
    }
    match errors {
        [only] if once => etcdctl_error(code, &go_error_message(only)),
        errors => etcdctl_error(
            code,
            &format!(
                "{}\n{}",
                cluster_unavailable_message(errors),
                format_member_errors(errors)
            ),
        ),
    }
}

/// Whether every attempt failed to connect.
pub(super) fn never_connected(failures: &Failures) -> bool {
    let connects = |error: &SdkError| matches!(error, SdkError::Connect { .. });
    failures.errors().iter().all(connects)
}

/// The "cluster is unavailable" message with each member's error. Ends with a newline.
pub(super) fn cluster_unavailable_message(errors: &[SdkError]) -> String {
    let mut message = String::from("client: etcd cluster is unavailable or misconfigured");
    for (at, error) in errors.iter().enumerate() {
        message.push_str(&format!("; error #{at}: {}\n", go_error_message(error)));
    }
    message
}

fn format_member_errors(errors: &[SdkError]) -> String {
    let lines = errors.iter().enumerate();
    lines
        .map(|(at, error)| format!("error #{at}: {}\n", go_error_message(error)))
        .collect()
}

/// Formats an error as etcd's Go client would.
pub(super) fn go_error_message(error: &SdkError) -> String {
    match error {
        SdkError::Connect { endpoint, source } => dial_error_message(endpoint, source),
        SdkError::TimedOut { endpoint, .. } => format!("client: endpoint {endpoint} exceeded header timeout"),
        SdkError::Unexpected {
            endpoint,
            status: 500 | 503,
            ..
        } => format!("client: etcd member {endpoint} has no leader"),
        SdkError::Tls { source, .. } => tls_error_message(source).unwrap_or_else(|| error.chain()),
        SdkError::Endpoint(_)
        | SdkError::TlsFiles(_)
        | SdkError::Broken { .. }
        | SdkError::NoEndpoint(_)
        | SdkError::Store { .. }
        | SdkError::Refused { .. }
        | SdkError::Engine { .. }
        | SdkError::Unexpected { .. }
        | SdkError::TooLong { .. }
        | SdkError::Unsendable { .. }
        | SdkError::Input(_) => error.chain(),
    }
}

/// Go's message for a TLS error; `None` if it has no standard one.
fn tls_error_message(problem: &TlsProblem) -> Option<String> {
    let message = match problem {
        TlsProblem::UnknownAuthority => "x509: certificate signed by unknown authority",
        TlsProblem::Expired | TlsProblem::NotYetValid => "x509: certificate has expired or is not yet valid",
        TlsProblem::OtherName { host, names } => {
            return Some(format!("x509: certificate is valid for {names}, not {host}"));
        }
        TlsProblem::WrongUse => "x509: certificate specifies an incompatible key usage",
        TlsProblem::Plain => "http: server gave HTTP response to HTTPS client",
        TlsProblem::Demanded => "remote error: tls: certificate required",
        TlsProblem::Refused(_) => "remote error: tls: bad certificate",
        TlsProblem::Version => "remote error: tls: protocol version not supported",
        TlsProblem::Slow => "net/http: TLS handshake timeout",
        TlsProblem::Host(_) | TlsProblem::Files(_) | TlsProblem::Other(_) => return None,
    };
    Some(message.to_owned())
}

/// Go's message for a failed connection attempt.
fn dial_error_message(endpoint: &Endpoint, source: &std::io::Error) -> String {
    let address = match endpoint {
        Endpoint::Tcp { host, port, .. } => format!("tcp {host}:{port}"),
        Endpoint::Unix(path) => format!("unix {}", path.display()),
    };
    match source.raw_os_error() {
        Some(number) => {
            let description = nix::errno::Errno::from_raw(number).desc().to_lowercase();
            format!("dial {address}: connect: {description}")
        }
        None if source.kind() == std::io::ErrorKind::TimedOut => format!("dial {address}: i/o timeout"),
        None => format!("dial {address}: {source}"),
    }
}

#[cfg(test)]
mod tests {
    use std::io;

    use super::*;

    #[test]
    fn connect_errors_match_go() {
        let endpoint = Endpoint::parse("http://127.0.0.1:1", None).expect("an endpoint");
        let check = |source: io::Error| {
            go_error_message(&SdkError::Connect {
                endpoint: endpoint.clone(),
                source,
            })
        };
        assert_eq!(
            check(io::Error::from(nix::errno::Errno::ECONNREFUSED)),
            "dial tcp 127.0.0.1:1: connect: connection refused"
        );
        assert_eq!(
            check(io::Error::from(io::ErrorKind::TimedOut)),
            "dial tcp 127.0.0.1:1: i/o timeout"
        );
        let refused = SdkError::Connect {
            endpoint,
            source: io::Error::from(nix::errno::Errno::ECONNREFUSED),
        };
        let failed = etcdctl_request_error(4, &Failures::from(refused), false)
            .error
            .expect("a text");
        assert_eq!(
            failed.to_string(),
            "Error:  client: etcd cluster is unavailable or misconfigured; error #0: dial tcp 127.0.0.1:1: connect: \
             connection refused\n\nerror #0: dial tcp 127.0.0.1:1: connect: connection refused\n"
        );
    }
}
