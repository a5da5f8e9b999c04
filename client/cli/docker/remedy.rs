//! What to do where nobody answers: the usual reasons have a remedy.

use std::io::ErrorKind;
use std::os::unix::fs::MetadataExt as _;
use std::path::Path;

use anyhow::Error;
use berth_sdk::{Endpoint, SdkError};
use berth_wire::failure::chain;
use nix::unistd::{Gid, Group};

/// How the text of a member ends where nobody listens.
const NOBODY: [&str; 2] = ["connection refused", "no such file or directory"];

/// The text of a failure, with what to do about it if that is known.
pub(crate) fn with_remedy(error: &Error) -> String {
    let Some(known) = error.chain().find_map(|cause| cause.downcast_ref::<SdkError>()) else {
        return format!("{error:#}");
    };
    let text = chain(error.as_ref());
    match remedy(known) {
        Some(remedy) => format!("{text}: {remedy}"),
        None => text,
    }
}

fn remedy(error: &SdkError) -> Option<String> {
    if let SdkError::NoEndpoint(texts) = error {
        let is_nobody = |text: &String| NOBODY.iter().any(|end| text.ends_with(end));
        return texts.iter().all(is_nobody).then(|| {
            "is the store running? `berth dev` starts it with an engine, `berth store` alone".to_owned()
        });
    }
    let SdkError::Connect { endpoint, source } = error else {
        return None;
    };
    if let (Endpoint::Unix(path), ErrorKind::PermissionDenied) = (endpoint, source.kind()) {
        return Some(format!("{} may use it", allowed(path)));
    }
    matches!(source.kind(), ErrorKind::NotFound | ErrorKind::ConnectionRefused).then(|| {
        if matches!(endpoint, Endpoint::Unix(path) if path.ends_with("cluster.sock")) {
            return "is this host in a cluster, and is its daemon running?".to_owned();
        }
        "is the engine running? As root `berth dev` starts it with a store, `berth engine` alone".to_owned()
    })
}

/// Who may use a socket. One in a closed folder cannot be looked at: it has the usual group then.
fn allowed(socket: &Path) -> String {
    let group = match std::fs::metadata(socket) {
        Ok(found) if found.gid() == 0 => return "only root".to_owned(),
        Ok(found) => Group::from_gid(Gid::from_raw(found.gid())).ok().flatten(),
        Err(_) => None,
    };
    let name = group.map_or_else(|| "docker".to_owned(), |group| group.name);
    format!("only root and members of the group {name}")
}

#[cfg(test)]
mod tests {
    use std::io;

    use super::*;

    fn said(kind: ErrorKind, endpoint: &str) -> String {
        let endpoint = Endpoint::parse(endpoint, None).expect("an endpoint");
        let source = io::Error::from(kind);
        with_remedy(&Error::new(SdkError::Connect { endpoint, source }).context("looking"))
    }

    #[test]
    fn usual_reasons_have_a_remedy() {
        let missing = said(ErrorKind::NotFound, "unix:///nowhere/s");
        assert!(
            missing.contains("/nowhere/s") && missing.contains("is the engine running?"),
            "{missing}"
        );
        let closed = said(ErrorKind::PermissionDenied, "unix:///nowhere/s");
        assert!(
            closed.ends_with("only root and members of the group docker may use it"),
            "{closed}"
        );
        let roots = said(ErrorKind::PermissionDenied, "unix:///proc/version");
        assert!(roots.ends_with("only root may use it"), "{roots}");
        let late = said(ErrorKind::TimedOut, "tcp://127.0.0.1:1");
        assert!(!late.contains("running"), "{late}");
        let store = |text: &str| with_remedy(&SdkError::NoEndpoint(vec![text.to_owned()]).into());
        assert!(store("a: connection refused").contains("`berth store`"));
        assert!(!store("a did not answer within 5 s").contains("`berth store`"));
    }
}
