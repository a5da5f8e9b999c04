//! Builds the containers' user namespace ID map from `--userns-remap` or `--userns-range`.

use std::fs::File;
use std::io::Read;
use std::path::Path;

use anyhow::{Context, bail};
use berth_cli::args::EngineFlags;
use berth_engine::{IdMap, IdRange, SubidRangeError, find_subid_range};
use nix::unistd::{Gid, Group, Uid, User};

/// The user for `--userns-remap default`, as in Docker. Docker creates this user and its ranges if missing;
/// Berth never modifies the user database and reports an error instead.
const DEFAULT_USER: &str = "dockremap";

/// The files that assign subordinate UID and GID ranges to users.
const SUBUID: &str = "/etc/subuid";
const SUBGID: &str = "/etc/subgid";

/// Maximum size of `/etc/subuid` or `/etc/subgid` in bytes; real files are far smaller.
const MAX_SUBID_FILE_BYTES: u64 = 4 * 1024 * 1024;

/// A user or group, with its name and ID where known.
struct UserOrGroup {
    name: Option<String>,
    id: Option<u32>,
}

/// The containers' UID and GID map; `None` without user namespace remapping.
pub(crate) fn id_map(flags: &EngineFlags) -> anyhow::Result<Option<IdMap>> {
    if let Some(text) = flags.userns_range.as_deref().filter(|text| !text.is_empty()) {
        let range = parse_id_range(text).map_err(|reason| anyhow::anyhow!("--userns-range {text:?}: {reason}"))?;
        return Ok(Some(IdMap {
            users: range,
            groups: range,
        }));
    }
    match flags.userns_remap.as_deref() {
        None | Some("") => Ok(None),
        Some(text) => id_map_for_owner(text)
            .with_context(|| format!("--userns-remap {text:?}"))
            .map(Some),
    }
}

/// Parses an ID range of the form `FIRST+COUNT`.
fn parse_id_range(text: &str) -> Result<IdRange, &'static str> {
    let (first, count) = text.split_once('+').ok_or("it must be FIRST+COUNT")?;
    let number = |text: &str| {
        let digits = !text.is_empty() && text.bytes().all(|byte| byte.is_ascii_digit());
        digits.then(|| text.parse().ok()).flatten()
    };
    let (first, count) = number(first).zip(number(count)).ok_or("it must be FIRST+COUNT")?;
    IdRange::new(first, count)
}

/// Looks up the ranges for `default`, `USER` or `USER:GROUP`, each by name or ID.
fn id_map_for_owner(text: &str) -> anyhow::Result<IdMap> {
    let text = if text == "default" { DEFAULT_USER } else { text };
    let (user, group) = match text.split_once(':') {
        Some((user, group)) => (user, Some(group)),
        None => (text, None),
    };
    let user = find_user(user)?;
    let group = group.map(find_group).transpose()?;
    Ok(IdMap {
        users: read_subid_range(SUBUID, &[&user])?,
        groups: match &group {
            // In `/etc/subgid`, prefer the group's entry and fall back to the user's.
            Some(group) => read_subid_range(SUBGID, &[group, &user])?,
            None => read_subid_range(SUBGID, &[&user])?,
        },
    })
}

fn find_user(text: &str) -> anyhow::Result<UserOrGroup> {
    let id: Option<u32> = text.parse().ok();
    let found = match id {
        Some(id) => User::from_uid(Uid::from_raw(id)),
        None => User::from_name(text),
    };
    let found = found.ok().flatten();
    // Accept a numeric UID without a passwd entry, since it can still have a range in `/etc/subuid`.
    if found.is_none() && id.is_none() {
        bail!(
            "there is no user {text:?}; create it and give it ranges in {SUBUID} and {SUBGID}, or use --userns-range"
        );
    }
    Ok(UserOrGroup {
        id: id.or(found.as_ref().map(|user| user.uid.as_raw())),
        name: found.map(|user| user.name),
    })
}

fn find_group(text: &str) -> anyhow::Result<UserOrGroup> {
    let id: Option<u32> = text.parse().ok();
    let found = match id {
        Some(id) => Group::from_gid(Gid::from_raw(id)),
        None => Group::from_name(text),
    };
    let found = found.ok().flatten();
    if found.is_none() && id.is_none() {
        bail!("there is no group {text:?}");
    }
    Ok(UserOrGroup {
        id: id.or(found.as_ref().map(|group| group.gid.as_raw())),
        name: found.map(|group| group.name),
    })
}

/// Reads `/etc/subuid` or `/etc/subgid` and returns the ID range of the first of `owners` that has one. If
/// none has, the error names the last.
fn read_subid_range(path: &str, owners: &[&UserOrGroup]) -> anyhow::Result<IdRange> {
    let text = read_subid_file(Path::new(path))?;
    let mut missing = None;
    for owner in owners {
        match find_subid_range(&text, owner.name.as_deref(), owner.id) {
            Ok(range) => return Ok(range),
            Err(error @ SubidRangeError::Unusable { .. }) => return Err(error).context(path.to_owned()),
            Err(error) => missing = Some(error),
        }
    }
    match missing {
        Some(error) => {
            Err(error).with_context(|| format!("{path}: a line OWNER:FIRST:COUNT with at least 65536 ids is needed"))
        }
        None => bail!("{path}: no owner to look up"),
    }
}

fn read_subid_file(path: &Path) -> anyhow::Result<String> {
    let mut bytes = Vec::new();
    let read = File::open(path).and_then(|file| file.take(MAX_SUBID_FILE_BYTES + 1).read_to_end(&mut bytes));
    read.with_context(|| format!("reading {}", path.display()))?;
    if u64::try_from(bytes.len()).is_ok_and(|length| length > MAX_SUBID_FILE_BYTES) {
        bail!("{} is longer than {MAX_SUBID_FILE_BYTES} bytes", path.display());
    }
    Ok(String::from_utf8_lossy(&bytes).into_owned())
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn parses_id_ranges() {
        let check = |text: &str| match parse_id_range(text) {
            Ok(range) => format!("{}+{}", range.first, range.count),
            Err(reason) => reason.to_owned(),
        };
        assert_eq!(check("100000+65536"), "100000+65536");
        for bad in [
            "100000",
            "100000:65536",
            "+65536",
            "1+",
            "-1+65536",
            "1++65536",
            "1+99999999999",
        ] {
            assert_eq!(check(bad), "it must be FIRST+COUNT", "{bad}");
        }
        assert_eq!(check("0+65536"), "it includes the host's root id");
        assert_eq!(check("1+65535"), "it has fewer than 65536 ids");
    }

    #[test]
    fn error_names_the_user_without_a_range() {
        let error = id_map_for_owner("there-is-no-such-user").unwrap_err();
        assert!(
            error.to_string().contains("there is no user \"there-is-no-such-user\""),
            "{error}"
        );
        let error = format!("{:#}", id_map_for_owner("3999999999").unwrap_err());
        assert!(error.contains(SUBUID) && error.contains("\"3999999999\""), "{error}");
    }
}
