//! The data directory's `member` file: the member's identity, the layout version, and the initial cluster members.

use crate::disk::checksummed_file::{self, ChecksummedFile};
use crate::disk::error::{DiskError, corruption_error};
use crate::disk::files;
use berth_replica::Member;
use serde::{Deserialize, Serialize};
use std::path::Path;

/// Data directory layout version. Unknown versions are rejected.
const LAYOUT_VERSION: u64 = 1;

/// Data directory layout version that also records the cluster's initial members. Layout 1 has a single one.
const INITIAL_MEMBERS_VERSION: u64 = 2;

/// Data directory layout version for a member that joined an existing cluster. The members known at join time
/// are recorded as the initial members.
const JOINED_LAYOUT_VERSION: u64 = 3;

const FORMAT_NAME: &str = "berth-data";

/// The member and cluster IDs, assigned on first start.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(crate) struct Identity {
    /// The member ID; nonzero.
    pub(crate) member: u64,
    /// The cluster ID; nonzero.
    pub(crate) cluster: u64,
}

/// How this member was bootstrapped.
#[derive(Clone, Debug, PartialEq, Eq)]
pub(crate) struct MemberBootstrapInfo {
    pub(crate) identity: Identity,
    /// Random ID generated with the data directory. It changes if the member loses its data.
    pub(crate) data_dir_id: u64,
    /// The initial members, including this one; empty for a single-member cluster. After a join, the members
    /// known at that time.
    pub(crate) initial_members: Vec<Member>,
    /// Whether the member joined an existing cluster.
    pub(crate) joined: bool,
    /// The initial cluster token, if known.
    pub(crate) token: Option<String>,
}

/// Parameters for creating a member on first start.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub(crate) struct NewMember {
    /// The member and cluster IDs; `None` generates random ones.
    pub(crate) identity: Option<Identity>,
    pub(crate) initial_members: Vec<Member>,
    pub(crate) joins: bool,
    pub(crate) token: Option<String>,
}

/// An initial member as stored in the `member` file.
#[derive(Serialize, Deserialize)]
struct InitialMemberRecord {
    id: u64,
    name: String,
    peer_urls: Vec<String>,
}

impl MemberBootstrapInfo {
    /// Reads the `member` file; `None` if it does not exist.
    pub(super) fn read(path: &Path) -> Result<Option<MemberBootstrapInfo>, DiskError> {
        if !path.exists() {
            return Ok(None);
        }
        let lines = match checksummed_file::read(path, FORMAT_NAME, LAYOUT_VERSION) {
            Err(DiskError::Version {
                found: found @ (INITIAL_MEMBERS_VERSION | JOINED_LAYOUT_VERSION),
                ..
            }) => checksummed_file::read(path, FORMAT_NAME, found),
            read => read,
        }?;

        let value_of = |wanted: &str| lines.iter().find(|(key, _)| key == wanted).map(|(_, value)| value);
        let number = |key: &str| {
            u64::from_str_radix(value_of(key)?, 16)
                .ok()
                .filter(|number| *number != 0)
        };
        let missing = || corruption_error(path, 0, "missing member or cluster ID");
        let identity = Identity {
            member: number("member").ok_or_else(missing)?,
            cluster: number("cluster").ok_or_else(missing)?,
        };

        let initial_members = lines.iter().filter(|(key, _)| key == "founder");
        let initial_members = initial_members.map(|(_, line)| {
            let founder: InitialMemberRecord =
                berth_wire::json::from_str(line).map_err(|_| corruption_error(path, 0, "invalid initial member"))?;
            Ok(Member {
                id: founder.id,
                name: founder.name,
                peer_urls: founder.peer_urls,
                client_urls: Vec::new(),
            })
        });

        Ok(Some(MemberBootstrapInfo {
            identity,
            // Older data directories have no ID of their own, so use the cluster ID.
            data_dir_id: number("birth").unwrap_or(identity.cluster),
            initial_members: initial_members.collect::<Result<_, DiskError>>()?,
            joined: value_of("joined").is_some(),
            token: value_of("token").and_then(|text| berth_wire::json::from_str(text).ok()),
        }))
    }

    /// Creates the member's identity and persists it.
    pub(super) fn create(path: &Path, new_member: &NewMember) -> Result<MemberBootstrapInfo, DiskError> {
        let identity = match new_member.identity {
            Some(identity) => identity,
            None => Identity {
                member: files::random_nonzero_u64()?,
                cluster: files::random_nonzero_u64()?,
            },
        };
        let data_dir_id = files::random_nonzero_u64()?;

        let version = if new_member.joins {
            JOINED_LAYOUT_VERSION
        } else if new_member.initial_members.is_empty() {
            LAYOUT_VERSION
        } else {
            INITIAL_MEMBERS_VERSION
        };
        let mut document = ChecksummedFile::new(FORMAT_NAME, version)
            .add_line("member", format_args!("{:016x}", identity.member))
            .add_line("cluster", format_args!("{:016x}", identity.cluster))
            .add_line("birth", format_args!("{data_dir_id:016x}"));

        for member in &new_member.initial_members {
            let founder = InitialMemberRecord {
                id: member.id,
                name: member.name.clone(),
                peer_urls: member.peer_urls.clone(),
            };
            // Serializing numbers and strings cannot fail and produces no line breaks.
            document = document.add_line("founder", serde_json::to_string(&founder).unwrap_or_default());
        }
        if new_member.joins {
            document = document.add_line("joined", "later");
        }
        if let Some(token) = &new_member.token {
            document = document.add_line("token", serde_json::to_string(token).unwrap_or_default());
        }

        document.write(path)?;
        Ok(MemberBootstrapInfo {
            identity,
            data_dir_id,
            initial_members: new_member.initial_members.clone(),
            joined: new_member.joins,
            token: new_member.token.clone(),
        })
    }
}
