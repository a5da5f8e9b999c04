//! Selects the program to run from the name that the binary was invoked as.

use std::ffi::OsStr;
use std::path::Path;

/// A program of the multi-call binary.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum Applet {
    /// The `berth` CLI itself; also selected when the program name is not recognized.
    Berth,
    /// The etcd-compatible server command.
    Etcd,
    /// The etcdctl-compatible client for the v2 API.
    Etcdctl,
}

/// Selects the applet by the basename of `argv[0]`.
#[must_use]
pub fn select_applet(argv0: Option<&OsStr>) -> Applet {
    let name = argv0.and_then(|argv0| Path::new(argv0).file_name()?.to_str());
    match name {
        Some("etcd") => Applet::Etcd,
        Some("etcdctl") => Applet::Etcdctl,
        _ => Applet::Berth,
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn applet_is_selected_by_basename() {
        for (argv0, expected) in [
            ("berth", Applet::Berth),
            ("/usr/bin/etcdctl", Applet::Etcdctl),
            ("etcdctl", Applet::Etcdctl),
            ("etcdctl2", Applet::Berth),
            ("./etcd", Applet::Etcd),
            ("etcd.sh", Applet::Berth),
            ("", Applet::Berth),
        ] {
            assert_eq!(select_applet(Some(OsStr::new(argv0))), expected, "{argv0}");
        }
        assert_eq!(select_applet(None), Applet::Berth);
    }
}
