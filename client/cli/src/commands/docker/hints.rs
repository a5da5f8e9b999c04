//! Adds troubleshooting hints to common errors of connections and logins.

use std::io::ErrorKind;
use std::os::unix::fs::MetadataExt as _;
use std::path::Path;

use anyhow::Error;
use berth_archive::LocalSystem;
use berth_sdk::{Endpoint, SdkError};
use berth_wire::failure::chain;
use berth_wire::grants::{DOCKER_PORT, KEYS_PORT};
use berth_wire::message;
use berth_wire::message::{Message, Remedy};
use nix::unistd::{Gid, Group};

use crate::in_container::is_in_container;
use crate::plumbing::exit::error_message;

/// Error message suffixes that mean nothing is listening on an endpoint.
const NOT_LISTENING_SUFFIXES: [&str; 2] = ["connection refused", "no such file or directory"];

/// How the default endpoints name this machine.
const LOOPBACK_NAMES: [&str; 2] = ["127.0.0.1", "localhost"];

const ACCESS_PORT_HINT: &str = "a host closes this port while it has no valid grant or reaches no majority of the \
    store. Try another with BERTH_ACCESS_HOST, or check its state on the host itself";

const STORE_HINT: &str =
    "is the store running? `systemctl start berth` or `berth serve` starts it with an engine, `berth store` alone";

/// Replaces the advice to start a server, which a Mac cannot run.
const MAC_HINT: &str = "Berth's servers run only on Linux. Name a host with -H ssh://HOST, BERTH_HOST or --context";

/// etcd's cause if a request has no user with the permission. Denials of grants and containers have their own.
const INSUFFICIENT_CREDENTIALS: &str = "Insufficient credentials";

/// Appends the hint to an error of the store that consists only of its cause.
pub fn with_user_hint(cause: &Message) -> Message {
    if cause.text() == INSUFFICIENT_CREDENTIALS {
        message!("{}: {}", cause, user_hint())
    } else {
        cause.clone()
    }
}

fn user_hint() -> Message {
    message!(
        "name a user who may do this: {}",
        Remedy::new("berth --username root COMMAND")
    )
}

/// Formats an error, appending a hint if one is known.
pub(crate) fn with_hint(error: &Error) -> Message {
    with_hint_on(LocalSystem::CURRENT, error)
}

fn with_hint_on(system: LocalSystem, error: &Error) -> Message {
    let message = error_message(error);
    let Some(sdk_error) = error.chain().find_map(|cause| cause.downcast_ref::<SdkError>()) else {
        return message;
    };

    let message = message.with_text(chain(error.as_ref()));
    if matches!(sdk_error, SdkError::Store { cause, .. } if cause == INSUFFICIENT_CREDENTIALS) {
        return message!("{}: {}", message, user_hint());
    }
    match connection_error_hint(sdk_error, system) {
        Some(hint) => message!("{}: {hint}", message),
        None => message,
    }
}

/// The hint for an error that means that no server was reached. `system` is the one that this client runs on.
fn connection_error_hint(error: &SdkError, system: LocalSystem) -> Option<String> {
    let is_closed = |port: &u16| error.chain().ends_with(&format!(":{port}: connection refused"));
    if [KEYS_PORT, DOCKER_PORT].iter().any(is_closed) {
        return Some(ACCESS_PORT_HINT.to_owned());
    }
    let is_lost = |port: &u16| {
        ["no route to host", "timed out"]
            .iter()
            .any(|end| error.chain().ends_with(&format!(":{port}: {end}")))
    };
    if [KEYS_PORT, DOCKER_PORT].iter().any(is_lost) {
        return Some("for another host, set BERTH_ACCESS_HOST and read the grant's env again".to_owned());
    }

    if let SdkError::NoEndpoint(errors) = error {
        let is_not_listening = |error: &Message| NOT_LISTENING_SUFFIXES.iter().any(|end| error.text().ends_with(end));
        let is_local = |error: &Message| LOOPBACK_NAMES.iter().any(|name| error.text().contains(name));
        let is_on_mac = system == LocalSystem::MacOs && errors.iter().all(is_local);
        let hint = if is_on_mac { MAC_HINT } else { STORE_HINT };
        return errors.iter().all(is_not_listening).then(|| hint.to_owned());
    }

    let SdkError::Connect { endpoint, source } = error else {
        return None;
    };
    if let (Endpoint::Unix(path), ErrorKind::PermissionDenied) = (endpoint, source.kind()) {
        return Some(format!("{} may use it", allowed_users(path)));
    }
    let is_not_listening = matches!(source.kind(), ErrorKind::NotFound | ErrorKind::ConnectionRefused);
    is_not_listening.then(|| not_listening_hint(endpoint, system))
}

/// Says how to start the server that belongs at `endpoint`, or where to find one.
fn not_listening_hint(endpoint: &Endpoint, system: LocalSystem) -> String {
    let is_local = matches!(endpoint, Endpoint::Unix(_))
        || matches!(endpoint, Endpoint::Tcp { host, .. } if LOOPBACK_NAMES.contains(&host.as_str()));
    if system == LocalSystem::MacOs && is_local {
        return MAC_HINT.to_owned();
    }

    let is_store = matches!(endpoint, Endpoint::Tcp { port: 2379 | 4001, .. });
    if is_in_container() && (is_store || matches!(endpoint, Endpoint::Unix(_))) {
        return "this is a container: run the command on a host, or start its server here".to_owned();
    }
    if matches!(endpoint, Endpoint::Unix(path) if path.ends_with("cluster.sock")) {
        return "is this host in a cluster, and is its daemon running? `berth cluster init` creates a cluster"
            .to_owned();
    }
    if is_store {
        return STORE_HINT.to_owned();
    }
    engine_hint(|name| std::env::var(name).is_ok_and(|value| !value.is_empty()))
}

fn engine_hint(is_set: impl Fn(&str) -> bool) -> String {
    let hint = "is the engine running? As root, `systemctl start berth` or `berth serve` starts it";
    match ["DOCKER_HOST", "DOCKER_CONTEXT"].into_iter().find(|name| is_set(name)) {
        Some(name) if !is_set("BERTH_HOST") => format!("{hint}. Instead of {name}, use -H, BERTH_HOST or --context"),
        _ => hint.to_owned(),
    }
}

/// Describes which users may access a Unix socket, for an error hint. Assumes the `docker` group if `stat`
/// fails, as in an inaccessible directory.
fn allowed_users(socket: &Path) -> String {
    let group = match std::fs::metadata(socket) {
        Ok(metadata) if metadata.gid() == 0 => return "only root".to_owned(),
        Ok(metadata) => Group::from_gid(Gid::from_raw(metadata.gid())).ok().flatten(),
        Err(_) => None,
    };
    let name = group.map_or_else(|| "docker".to_owned(), |group| group.name);
    format!("only root and members of the group {name}")
}

#[cfg(test)]
mod tests {
    use std::io;

    use super::*;

    fn hinted_text(kind: ErrorKind, endpoint: &str) -> String {
        let endpoint = Endpoint::parse(endpoint, None).expect("an endpoint");
        let source = io::Error::from(kind);
        with_hint_on(
            LocalSystem::Linux,
            &Error::new(SdkError::Connect { endpoint, source }).context("looking"),
        )
        .into_text()
    }

    #[test]
    fn dockers_variables_get_their_counterparts() {
        assert!(engine_hint(|name| name == "DOCKER_CONTEXT").ends_with("--context"));
        assert_eq!(engine_hint(|_| true), engine_hint(|_| false));
    }

    #[test]
    fn common_connection_errors_get_a_hint() {
        let missing = hinted_text(ErrorKind::NotFound, "unix:///nowhere/s");
        assert!(
            missing.contains("/nowhere/s") && missing.contains("is the engine running?"),
            "{missing}"
        );
        let closed = hinted_text(ErrorKind::PermissionDenied, "unix:///nowhere/s");
        assert!(
            closed.ends_with("only root and members of the group docker may use it"),
            "{closed}"
        );
        let roots = hinted_text(ErrorKind::PermissionDenied, "unix:///etc/passwd");
        assert!(roots.ends_with("only root may use it"), "{roots}");
        assert!(hinted_text(ErrorKind::ConnectionRefused, "http://127.0.0.1:2379").ends_with(STORE_HINT));
        let late = hinted_text(ErrorKind::TimedOut, "tcp://127.0.0.1:1");
        assert!(!late.contains("running"), "{late}");
        let store =
            |text: &str| with_hint_on(LocalSystem::Linux, &SdkError::NoEndpoint(vec![text.into()]).into()).into_text();
        assert!(store("a: connection refused").contains("`berth store`"));
        assert!(!store("a did not respond within 5 s").contains("`berth store`"));
    }

    #[test]
    fn a_mac_is_not_advised_to_start_a_server_of_its_own() {
        let advises_host = |error: SdkError| {
            with_hint_on(LocalSystem::MacOs, &error.into())
                .text()
                .ends_with(MAC_HINT)
        };
        let refused = |endpoint| SdkError::Connect {
            endpoint: Endpoint::parse(endpoint, None).expect("an endpoint"),
            source: ErrorKind::ConnectionRefused.into(),
        };
        assert!(advises_host(refused("unix:///nowhere/s")));
        assert!(advises_host(refused("http://127.0.0.1:2379")));
        assert!(!advises_host(refused("tcp://host.example:2375")));

        let no_store = |host| SdkError::NoEndpoint(vec![format!("http://{host}:2379: connection refused").into()]);
        assert!(advises_host(no_store("127.0.0.1")));
        assert!(!advises_host(no_store("host.example")));
    }
}
