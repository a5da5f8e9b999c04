//! Raises the limit of open files on macOS, where a shell starts with 256.
//!
//! Compose holds a connection for each container whose log it follows, and for each image that it inspects. An
//! ambassador holds two for each client.

use berth_archive::LocalSystem;
use rustix::process::{Resource, Rlimit, getrlimit, setrlimit};

/// `OPEN_MAX`, above which macOS may refuse a soft limit although the hard one is infinite. A connection beyond it
/// fails with "too many open files".
const MAX_OPEN_FILES: u64 = 10_240;

/// If that fails, the command runs with the limit that it has, which is enough for most projects.
pub(crate) fn raise_limit() {
    if let Some(limit) = raised(LocalSystem::CURRENT, getrlimit(Resource::Nofile)) {
        let _ = setrlimit(Resource::Nofile, limit);
    }
}

/// `None` if the limit stays.
fn raised(system: LocalSystem, limit: Rlimit) -> Option<Rlimit> {
    let wanted = limit.maximum.map_or(MAX_OPEN_FILES, |hard| hard.min(MAX_OPEN_FILES));
    if system != LocalSystem::MacOs || limit.current? >= wanted {
        return None;
    }
    Some(Rlimit {
        current: Some(wanted),
        ..limit
    })
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn only_a_low_limit_of_a_mac_is_raised() {
        let soft = |system, current, maximum| raised(system, Rlimit { current, maximum })?.current;
        assert_eq!(soft(LocalSystem::MacOs, Some(256), None), Some(MAX_OPEN_FILES));
        assert_eq!(soft(LocalSystem::MacOs, Some(256), Some(512)), Some(512));
        assert_eq!(soft(LocalSystem::MacOs, Some(65_536), None), None);
        assert_eq!(soft(LocalSystem::MacOs, None, None), None);
        assert_eq!(soft(LocalSystem::Linux, Some(256), None), None);
    }
}
