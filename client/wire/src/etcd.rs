//! JSON types of the etcd v2 API.

use serde::{Deserialize, Serialize};

use crate::message::Remedies;

/// The result of a read or write, or a watch event.
#[derive(Debug, Clone, Default, PartialEq, Eq, Serialize, Deserialize)]
#[serde(rename_all = "camelCase", default)]
pub struct Event {
    /// The operation performed: `get`, `set`, `create`, `update`, `delete`, `compareAndSwap`,
    /// `compareAndDelete` or `expire`.
    pub action: String,
    /// The node's current state.
    pub node: Node,
    /// The node's previous state.
    #[serde(skip_serializing_if = "Option::is_none")]
    pub prev_node: Option<Node>,
}

/// A key or a directory.
#[derive(Debug, Clone, Default, PartialEq, Eq, Serialize, Deserialize)]
#[serde(rename_all = "camelCase", default)]
pub struct Node {
    /// The absolute key; empty for the root.
    #[serde(skip_serializing_if = "String::is_empty")]
    pub key: String,
    /// The key's value; absent for directories.
    #[serde(skip_serializing_if = "Option::is_none")]
    pub value: Option<String>,
    /// Whether the node is a directory.
    #[serde(skip_serializing_if = "std::ops::Not::not")]
    pub dir: bool,
    /// Expiry time, in RFC 3339 and UTC.
    #[serde(skip_serializing_if = "Option::is_none")]
    pub expiration: Option<String>,
    /// Seconds until expiry, rounded up.
    #[serde(skip_serializing_if = "Option::is_none")]
    pub ttl: Option<i64>,
    /// A directory's children.
    #[serde(skip_serializing_if = "Vec::is_empty")]
    pub nodes: Vec<Node>,
    /// The index of the last change.
    #[serde(skip_serializing_if = "crate::docker::is_default")]
    pub modified_index: u64,
    /// The index at which the node was created.
    #[serde(skip_serializing_if = "crate::docker::is_default")]
    pub created_index: u64,
}

impl Node {
    /// Whether the node has a TTL or lease. `ttl` alone is absent at the moment of expiry.
    #[must_use]
    pub fn expires(&self) -> bool {
        self.ttl.is_some() || self.expiration.is_some()
    }
}

/// The body of a keys API error response.
#[derive(Debug, Clone, Default, PartialEq, Eq, Serialize, Deserialize)]
#[serde(rename_all = "camelCase", default)]
pub struct ErrorBody {
    /// The etcd error code.
    pub error_code: u16,
    /// The error message.
    pub message: String,
    /// The subject of the error, usually the affected key.
    #[serde(skip_serializing_if = "String::is_empty")]
    pub cause: String,
    /// The store's index at the time of the error.
    pub index: u64,
    /// The commands that the cause advises. etcd has no such field.
    #[serde(skip_serializing_if = "Remedies::is_empty")]
    pub remedies: Remedies,
}

/// The response to `/version`.
#[derive(Debug, Clone, Default, PartialEq, Eq, Serialize, Deserialize)]
#[serde(default)]
pub struct Version {
    /// The member's version.
    pub etcdserver: String,
    /// The cluster's version.
    pub etcdcluster: String,
}

/// The response to `/health`.
#[derive(Debug, Clone, Default, PartialEq, Eq, Serialize, Deserialize)]
#[serde(default)]
pub struct Health {
    /// Whether the member is healthy, as the string `true` or `false`.
    pub health: String,
}

/// The response to `/v2/members`.
#[derive(Debug, Clone, Default, PartialEq, Eq, Serialize, Deserialize)]
#[serde(default)]
pub struct MembersBody {
    /// All members of the store cluster.
    pub members: Vec<Member>,
}

/// A member of the cluster.
#[derive(Debug, Clone, Default, PartialEq, Eq, Serialize, Deserialize)]
#[serde(default)]
pub struct Member {
    /// The member ID in hexadecimal.
    pub id: String,
    /// The member's name.
    pub name: String,
    /// The URLs that other members connect to.
    #[serde(rename = "peerURLs")]
    pub peer_urls: Vec<String>,
    /// The URLs that clients connect to.
    #[serde(rename = "clientURLs")]
    pub client_urls: Vec<String>,
}

/// The response to `/berth/members`, a Berth extension.
#[derive(Debug, Clone, Default, PartialEq, Eq, Serialize, Deserialize)]
#[serde(default)]
pub struct StandingsBody {
    /// All members of the store cluster, each with its leader and learner status.
    pub members: Vec<Standing>,
}

/// A member with its leader and learner status.
#[derive(Debug, Clone, Default, PartialEq, Eq, Serialize, Deserialize)]
#[serde(default)]
pub struct Standing {
    /// The fields of etcd's member list entry.
    #[serde(flatten)]
    pub member: Member,
    /// Whether this is the leader, according to the responding member.
    #[serde(rename = "isLeader")]
    pub is_leader: bool,
    /// Whether this is a learner, which replicates the log but does not vote yet.
    #[serde(rename = "isLearner")]
    pub is_learner: bool,
}

/// A user with its role names.
#[derive(Debug, Clone, Default, PartialEq, Eq, Serialize)]
pub struct User {
    /// The user name.
    pub user: String,
    /// The user's role names.
    pub roles: Vec<String>,
}

/// A request to create or update a user.
#[derive(Debug, Clone, Default, PartialEq, Eq, Serialize)]
pub struct UserChange {
    /// The user name.
    pub user: String,
    /// The new password. If empty, an existing user keeps the old one.
    #[serde(skip_serializing_if = "String::is_empty")]
    pub password: String,
    /// Roles to grant.
    #[serde(skip_serializing_if = "Vec::is_empty")]
    pub grant: Vec<String>,
    /// Roles to revoke.
    #[serde(skip_serializing_if = "Vec::is_empty")]
    pub revoke: Vec<String>,
}

/// A role and its permissions.
#[derive(Debug, Clone, Default, PartialEq, Eq, Serialize, Deserialize)]
#[serde(default)]
pub struct Role {
    /// The role name.
    pub role: String,
    /// The role's permissions.
    pub permissions: Permissions,
}

/// A request to update a role.
#[derive(Debug, Clone, Default, PartialEq, Eq, Serialize)]
pub struct RoleChange {
    /// The role name.
    pub role: String,
    /// Permissions to grant.
    #[serde(skip_serializing_if = "Option::is_none")]
    pub grant: Option<Permissions>,
    /// Permissions to revoke.
    #[serde(skip_serializing_if = "Option::is_none")]
    pub revoke: Option<Permissions>,
}

/// A role's permissions.
#[derive(Debug, Clone, Default, PartialEq, Eq, Serialize, Deserialize)]
#[serde(default)]
pub struct Permissions {
    /// Permissions on keys.
    pub kv: KeyPermissions,
}

/// Key patterns: an exact key, or a prefix followed by `*`. A list that was never set is `None`.
#[derive(Debug, Clone, Default, PartialEq, Eq, Serialize, Deserialize)]
#[serde(default)]
pub struct KeyPermissions {
    /// Keys that may be read and watched.
    pub read: Option<Vec<String>>,
    /// Keys that may be written and deleted.
    pub write: Option<Vec<String>>,
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn event_round_trips() {
        for text in [
            r#"{"action":"set","node":{"key":"/a","value":"","modifiedIndex":7,"createdIndex":7}}"#,
            r#"{"action":"get","node":{"dir":true,"nodes":[{"key":"/d","dir":true,"modifiedIndex":4,"createdIndex":4}]}}"#,
            r#"{"action":"expire","node":{"key":"/a","modifiedIndex":9,"createdIndex":7},"prevNode":{"key":"/a","value":"x","expiration":"2026-11-23T22:07:30.7Z","ttl":2,"modifiedIndex":7,"createdIndex":7}}"#,
        ] {
            let event: Event = serde_json::from_str(text).expect("an event");
            assert_eq!(serde_json::to_string(&event).expect("json"), text);
        }
    }

    #[test]
    fn an_error_is_read_with_and_without_a_cause() {
        let text = r#"{"errorCode":100,"message":"Key not found","cause":"/foo","index":6}"#;
        let error: ErrorBody = serde_json::from_str(text).expect("an error");
        assert_eq!((error.error_code, error.cause.as_str(), error.index), (100, "/foo", 6));
        assert_eq!(serde_json::to_string(&error).expect("json"), text);
        let bare: ErrorBody = serde_json::from_str(r#"{"errorCode":300,"message":"m","index":0}"#).expect("an error");
        assert!(bare.cause.is_empty());
    }
}
