//! How to recognize a running host that is too old to share a cluster with this release.
//!
//! Its TLS handshake shows that. So the question needs no quorum, no engine and no certificate of the host that asks.

use crate::cluster::{FIRST_VERSION, OLDEST_PEER, host_config_format};

/// An ALPN protocol that the cluster port offers since [`OLDEST_PEER`]. An older host ends the handshake with the
/// alert `no_application_protocol`.
pub const PROBE_PROTOCOL: &[u8] = b"berth-outbound/1";

/// Whether a host with this format of `host.json` may have such peers. It gets a later format only once its cluster
/// has none.
#[must_use]
pub const fn may_have_outdated_peers(format: u32) -> bool {
    format < host_config_format(FIRST_VERSION)
}

/// Why a host neither starts nor joins while the `hosts` run, and what to do.
#[must_use]
pub fn refusal(hosts: &[String]) -> String {
    format!(
        "nothing was changed, because a release before {OLDEST_PEER} runs on {}, and cannot share a cluster with \
         this release: upgrade every host to {OLDEST_PEER} first, or stop berth on all hosts before you start this \
         release on any",
        hosts.join(", ")
    )
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn only_the_formats_that_an_older_release_reads_need_the_question() {
        // 0.1.0 reads formats up to 3, 0.2.0 up to 7, and 0.3.0 up to 9.
        let formats = [(1, true), (3, true), (7, true), (9, true), (10, false), (11, false)];

        for (format, wanted) in formats {
            assert_eq!(may_have_outdated_peers(format), wanted, "{format}");
        }
    }
}
