//! Which releases can share a cluster, and what hosts of 0.4.0 expect of the others.
//!
//! A cluster has one version number. It only rises, and only once every host runs a release that supports the new one.

pub mod reasons;

/// The version of a cluster that hosts of 0.4.0 can take part in. Every cluster begins with it.
pub const FIRST_VERSION: u32 = 1;

/// The highest version that this release supports, and the one that a deploy needs.
pub const VERSION: u32 = 2;

/// The oldest release whose hosts can run beside those of this one. Older ones upgrade through it.
pub const OLDEST_PEER: &str = "0.4.0";

/// The first release that supports [`VERSION`].
pub const FIRST_RELEASE_OF_VERSION: &str = "0.5.0";

/// A host of 0.4.0 uses a feature only if every host's record has its attribute.
const ATTRIBUTES: [&str; 16] = [
    "access",
    "alerts",
    "backups",
    "data-map",
    "handover",
    "hooks",
    "https",
    "log-options",
    "network",
    "projects",
    "secrets",
    "services",
    "services-v2",
    "slot-volumes",
    "split-documents",
    "teams",
];

/// Keys in the cluster's directory, each with the value `true`. They tell a host of 0.4.0 that the cluster may use all
/// of its features, so that it follows HTTPS routes, and admits no older host.
pub const GUARD_KEYS: [&str; 8] = [
    "access-guard",
    "backups-guard",
    "hooks-guard",
    "https-guard",
    "projects-guard",
    "service-guard-v2",
    "split-guard",
    "teams-guard",
];

/// The attributes that a host adds to its record, with their values.
pub fn host_attributes() -> impl Iterator<Item = (String, String)> {
    ATTRIBUTES.into_iter().map(|name| (name.to_owned(), "1".to_owned()))
}

/// The name that a problem's record must get; `None` if it has it. 0.4.0 has kept several kinds of a subject's problems
/// under the name of one. Names are `KIND.HASH`, and `expected` follows from the record's content. Its subject may be
/// cut, so the hash is taken from the stored name.
#[must_use]
pub fn refiled_problem_record(stored: &str, expected: &str) -> Option<String> {
    let ((kind, hash), (own_kind, _)) = stored.split_once('.').zip(expected.split_once('.'))?;
    (kind != own_kind).then(|| format!("{own_kind}.{hash}"))
}

/// The format of `host.json` in a cluster of this version. No release starts with a higher format than it knows, and
/// 0.4.0 knows 10. The fields are the same in all formats.
#[must_use]
pub const fn host_config_format(version: u32) -> u32 {
    9 + version
}

/// Whether a host of `release`, such as `0.4.0`, can take part in a cluster of this version.
#[must_use]
pub fn supports(release: &str, version: u32) -> bool {
    let first = if version > FIRST_VERSION {
        FIRST_RELEASE_OF_VERSION
    } else {
        OLDEST_PEER
    };

    // Every earlier release has a plain number, so anything else is none of them.
    series(release).is_none_or(|release| Some(release) >= series(first))
}

/// Whether a host of `release` can run beside one of this release.
#[must_use]
pub fn can_take_part(release: &str) -> bool {
    supports(release, FIRST_VERSION)
}

/// The major and the minor number of a release.
pub(crate) fn series(release: &str) -> Option<(u32, u32)> {
    let mut numbers = release.split('.').map(str::parse);
    Some((numbers.next()?.ok()?, numbers.next()?.ok()?))
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn each_release_supports_its_versions() {
        let releases = [
            ("0.1.0", [false, false]),
            ("0.3.0", [false, false]),
            ("0.4.0", [true, false]),
            ("0.4.1", [true, false]),
            ("0.5.0-dev", [true, true]),
            ("0.10.0", [true, true]),
            ("1.0.0", [true, true]),
            (env!("CARGO_PKG_VERSION"), [true, true]),
        ];

        for (release, wanted) in releases {
            let found = [FIRST_VERSION, VERSION].map(|version| supports(release, version));
            assert_eq!(found, wanted, "{release}");
        }
    }

    #[test]
    fn only_the_new_version_keeps_the_last_release_from_starting() {
        assert_eq!([FIRST_VERSION, VERSION].map(host_config_format), [10, 11]);
    }
}
