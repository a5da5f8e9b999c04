//! User namespace ID mapping, and parsing of `/etc/subuid` and `/etc/subgid`.

use serde::{Deserialize, Serialize};

/// Minimum number of mapped UIDs and GIDs, since images use IDs up to 65534.
pub const MIN_MAPPED_IDS: u32 = 65_536;

/// Maximum lines read from `/etc/subuid`; a longer file is implausible.
const MAX_LINES: usize = 100_000;

/// The kernel's overflow ID, shown for owners that are not mapped into a container.
pub const OVERFLOW_ID: u32 = 65_534;

/// A contiguous range of host IDs. The first maps to root in the container.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Serialize, Deserialize)]
pub struct IdRange {
    /// The first host ID; never 0.
    pub first: u32,
    /// Number of UIDs or GIDs in the range; at least [`MIN_MAPPED_IDS`].
    pub count: u32,
}

impl IdRange {
    /// Validates an ID range for use by containers.
    ///
    /// # Errors
    /// If the range starts at 0, is too small or overflows.
    pub fn new(first: u32, count: u32) -> Result<Self, &'static str> {
        if first == 0 {
            return Err("it includes the host's root id");
        }
        if count < MIN_MAPPED_IDS {
            return Err("it has fewer than 65536 ids");
        }
        // `u32::MAX` is not a valid ID.
        if first.checked_add(count).is_none() {
            return Err("it exceeds the maximum id");
        }
        Ok(Self { first, count })
    }

    /// Maps a container ID to a host ID, or `None` if it is out of range.
    #[must_use]
    pub fn to_host(self, id: u32) -> Option<u32> {
        (id < self.count).then(|| self.first + id)
    }

    /// Maps a host ID to a container ID.
    #[must_use]
    pub fn to_container(self, id: u32) -> Option<u32> {
        id.checked_sub(self.first).filter(|id| *id < self.count)
    }
}

/// The UID and GID mapping shared by all of an engine's containers.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Serialize, Deserialize)]
pub struct IdMap {
    /// The UID range.
    pub users: IdRange,
    /// The GID range.
    pub groups: IdRange,
}

impl IdMap {
    /// The host UID and GID of the container's root.
    #[must_use]
    pub fn root_host_ids(self) -> (u32, u32) {
        (self.users.first, self.groups.first)
    }
}

/// Why `/etc/subuid` or `/etc/subgid` has no usable range.
#[derive(Debug, Clone, PartialEq, Eq, thiserror::Error)]
pub enum SubidRangeError {
    /// `/etc/subuid` or `/etc/subgid` has no line for the given name or ID.
    #[error("there is no range of ids for {owner:?}")]
    Missing {
        /// The name or ID that was looked up in `/etc/subuid` or `/etc/subgid`.
        owner: String,
    },
    /// `/etc/subuid` or `/etc/subgid` has lines for the given name or ID, but none has a usable range.
    #[error("line {line} has no usable range of ids for {owner:?}: {reason}")]
    Unusable {
        /// The name or ID that was looked up in `/etc/subuid` or `/etc/subgid`.
        owner: String,
        /// The 1-based number of the first unusable line.
        line: usize,
        /// Why the line of `/etc/subuid` or `/etc/subgid` is unusable.
        reason: &'static str,
    },
}

/// Returns the first usable ID range for `name` or `id` in `text`, the `owner:first:count` lines of
/// `/etc/subuid` or `/etc/subgid`. Lines for other owners are not validated.
///
/// # Errors
/// If the owner has no usable range.
pub fn find_subid_range(text: &str, name: Option<&str>, id: Option<u32>) -> Result<IdRange, SubidRangeError> {
    let number = id.map(|id| id.to_string());
    let owner = || name.or(number.as_deref()).unwrap_or_default().to_owned();
    let mut unusable = None;
    for (index, line) in text.lines().take(MAX_LINES).enumerate() {
        let line = line.trim();
        let (line_owner, rest) = line.split_once(':').unwrap_or((line, ""));
        if line_owner.is_empty() || (Some(line_owner) != name && Some(line_owner) != number.as_deref()) {
            continue;
        }
        match parse_range(rest) {
            Ok(range) => return Ok(range),
            Err(reason) => {
                unusable.get_or_insert(SubidRangeError::Unusable {
                    owner: owner(),
                    line: index + 1,
                    reason,
                });
            }
        }
    }
    Err(unusable.unwrap_or_else(|| SubidRangeError::Missing { owner: owner() }))
}

fn parse_range(text: &str) -> Result<IdRange, &'static str> {
    let (first, count) = text.split_once(':').ok_or("it is not OWNER:FIRST:COUNT")?;
    IdRange::new(parse_decimal(first)?, parse_decimal(count)?)
}

fn parse_decimal(text: &str) -> Result<u32, &'static str> {
    let digits = !text.is_empty() && text.bytes().all(|byte| byte.is_ascii_digit());
    let number = digits.then(|| text.parse().ok()).flatten();
    number.ok_or("a number is invalid or too large")
}

#[cfg(test)]
mod tests {
    use super::*;

    fn format_range_lookup(text: &str, name: Option<&str>, id: Option<u32>) -> String {
        match find_subid_range(text, name, id) {
            Ok(range) => format!("{}+{}", range.first, range.count),
            Err(error) => error.to_string(),
        }
    }

    #[test]
    fn ranges_are_found_by_name_and_number() {
        let text = "# ranges\n\nother:1:2\nweb:100000:65536\nweb:300000:65536\n1001:500000:70000\n";
        assert_eq!(format_range_lookup(text, Some("web"), Some(1000)), "100000+65536");
        assert_eq!(format_range_lookup(text, Some("w"), Some(1001)), "500000+70000");
        assert_eq!(format_range_lookup(text, None, Some(1001)), "500000+70000");
        assert_eq!(
            format_range_lookup(text, Some("we"), Some(7)),
            "there is no range of ids for \"we\""
        );
        assert_eq!(
            format_range_lookup(text, None, Some(100)),
            "there is no range of ids for \"100\""
        );
        assert_eq!(
            format_range_lookup("", Some("web"), None),
            "there is no range of ids for \"web\""
        );
    }

    #[test]
    fn too_small_range_is_skipped() {
        assert_eq!(
            format_range_lookup("web:100000:10\nweb:300000:65536", Some("web"), None),
            "300000+65536"
        );
    }

    #[test]
    fn malformed_lines_are_rejected() {
        let bad = |line: &str| format_range_lookup(line, Some("web"), Some(5));
        let message = |reason: &str| format!("line 1 has no usable range of ids for \"web\": {reason}");
        for line in ["web", "web:", "web:1", "5"] {
            assert_eq!(bad(line), message("it is not OWNER:FIRST:COUNT"), "{line}");
        }
        for line in [
            "web::65536",
            "web:-1:65536",
            "web:+1:65536",
            "web: 1:65536",
            "web:1:65536:1",
            "web:0x10:65536",
            "web:4294967296:65536",
            "web:1:99999999999999999999",
            "web:١:65536",
        ] {
            assert_eq!(bad(line), message("a number is invalid or too large"), "{line}");
        }
        assert_eq!(bad("web:0:65536"), message("it includes the host's root id"));
        assert_eq!(bad("web:1:65535"), message("it has fewer than 65536 ids"));
        assert_eq!(bad("web:4294901760:65536"), message("it exceeds the maximum id"));
        assert_eq!(bad("web:4294901759:65536"), "4294901759+65536");
        let far = format!("{}web:1:65536", "x:1:1\n".repeat(MAX_LINES));
        assert_eq!(bad(&far), "there is no range of ids for \"web\"");
        assert_eq!(
            bad(&format!(":1:65536\n{}", "\0:".repeat(9))),
            "there is no range of ids for \"web\""
        );
    }

    #[test]
    fn maps_ids_in_both_directions() {
        let range = IdRange::new(100_000, 65_536).unwrap();
        assert_eq!(
            (range.to_host(0), range.to_host(65_535)),
            (Some(100_000), Some(165_535))
        );
        assert_eq!((range.to_host(65_536), range.to_container(0)), (None, None));
        assert_eq!(
            (range.to_container(100_007), range.to_container(165_536)),
            (Some(7), None)
        );
    }
}
