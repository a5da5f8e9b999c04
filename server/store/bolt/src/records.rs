//! The record formats of etcd's buckets.
//!
//! ```text
//! key        main revision 8, `_`, sub revision 8, and `t` for a delete  ->  mvccpb.KeyValue
//! meta       scheduledCompactRev, finishedCompactRev                     ->  a revision as above
//! lease      id 8                                                        ->  leasepb.Lease
//! auth       authEnabled -> 0 or 1; authRevision -> 8 bytes
//! authUsers  name                                                        ->  authpb.User
//! authRoles  name                                                        ->  authpb.Role
//! ```
//!
//! Integers are big-endian. The other buckets hold the old cluster's membership and alarms, which a restore discards.

use berth_etcd3::auth::Permission;
use berth_etcd3::kv::KeyValue;
use prost::Message;

pub(crate) const KEY_BUCKET: &str = "key";
pub(crate) const META_BUCKET: &str = "meta";
pub(crate) const LEASE_BUCKET: &str = "lease";
pub(crate) const AUTH_BUCKET: &str = "auth";
pub(crate) const USERS_BUCKET: &str = "authUsers";
pub(crate) const ROLES_BUCKET: &str = "authRoles";

/// Buckets written empty, because etcd's tools expect them to exist.
const EMPTY_BUCKETS: [&str; 4] = ["alarm", "cluster", "members", "members_removed"];

pub(crate) const SCHEDULED_COMPACT_REV: &[u8] = b"scheduledCompactRev";
pub(crate) const FINISHED_COMPACT_REV: &[u8] = b"finishedCompactRev";
pub(crate) const AUTH_ENABLED_KEY: &[u8] = b"authEnabled";
pub(crate) const AUTH_REVISION_KEY: &[u8] = b"authRevision";

const TOMBSTONE_MARKER: u8 = b't';

/// A key and value in a bucket.
pub(crate) type Record = (Vec<u8>, Vec<u8>);

/// One put or delete of a key.
#[derive(Clone, Debug, PartialEq)]
pub struct Version {
    /// The `main` part of etcd's `(main, sub)` revision for this key version.
    pub main: i64,
    /// The sub revision: the change's position within its main revision.
    pub sub: i64,
    /// Whether this is a delete, in which case only `kv.key` is meaningful.
    pub is_tombstone: bool,
    /// The key and value as of this version's revision.
    pub kv: KeyValue,
}

/// A point-in-time view of the MVCC history of all keys.
pub trait History {
    /// Yields all key versions in revision order, the same on every call. Of those up to the compacted
    /// revision, only each key's latest is included, and a tombstone only if it is at exactly that revision.
    fn versions(&self) -> impl Iterator<Item = Version>;
}

/// Everything in a snapshot but the keys.
#[derive(Clone, Debug, Default, PartialEq)]
pub struct SnapshotTables {
    /// The revision of the last compaction, if there was one.
    pub compacted: Option<i64>,
    /// The leases. Each attached key stores its lease id.
    pub leases: Vec<Lease>,
    /// Whether authentication is enabled.
    pub is_auth_enabled: bool,
    /// The etcd auth users.
    pub users: Vec<User>,
    /// The etcd auth roles.
    pub roles: Vec<Role>,
}

/// An etcd lease (protobuf message `leasepb.Lease`), without the `RemainingTTL` field.
#[derive(Clone, Copy, PartialEq, Message)]
pub struct Lease {
    /// The lease id.
    #[prost(int64, tag = "1")]
    pub id: i64,
    /// The granted TTL in seconds.
    #[prost(int64, tag = "2")]
    pub ttl: i64,
}

/// An etcd auth user (protobuf message `authpb.User`).
#[derive(Clone, PartialEq, Message)]
pub struct User {
    /// The user name.
    #[prost(string, tag = "1")]
    pub name: String,
    /// The bcrypt password hash.
    #[prost(string, tag = "2")]
    pub password: String,
    /// The user's role names, sorted.
    #[prost(string, repeated, tag = "3")]
    pub roles: Vec<String>,
    /// The user's options; absent in snapshots from before etcd 3.4.
    #[prost(message, optional, tag = "4")]
    pub options: Option<UserOptions>,
}

/// The options of an etcd auth user (protobuf message `authpb.UserAddOptions`).
#[derive(Clone, Copy, PartialEq, Message)]
pub struct UserOptions {
    /// The user logs in with a certificate only.
    #[prost(bool, tag = "1")]
    pub no_password: bool,
}

/// An etcd auth role (protobuf message `authpb.Role`).
#[derive(Clone, PartialEq, Message)]
pub struct Role {
    /// The role name.
    #[prost(string, tag = "1")]
    pub name: String,
    /// The role's permissions, sorted by key.
    #[prost(message, repeated, tag = "2")]
    pub permissions: Vec<Permission>,
}

impl Version {
    /// Encodes this version as a record of etcd's `key` bucket.
    pub(crate) fn into_record(self) -> Record {
        let mut key = revision_key(self.main, self.sub);
        if !self.is_tombstone {
            return (key, self.kv.encode_to_vec());
        }
        key.push(TOMBSTONE_MARKER);
        let bare = KeyValue {
            key: self.kv.key,
            ..KeyValue::default()
        };
        (key, bare.encode_to_vec())
    }

    pub(crate) fn from_record(key: &[u8], value: &[u8]) -> Option<Self> {
        let (main, sub, suffix) = read_revision(key)?;
        let is_tombstone = match suffix {
            [] => false,
            [TOMBSTONE_MARKER] => true,
            _ => return None,
        };
        let kv = KeyValue::decode(value).ok()?;
        Some(Self {
            main,
            sub,
            is_tombstone,
            kv,
        })
    }
}

fn revision_key(main: i64, sub: i64) -> Vec<u8> {
    [&main.to_be_bytes()[..], b"_", &sub.to_be_bytes()].concat()
}

/// Parses etcd's `main_sub` revision encoding. Returns the main revision, the sub revision and the remaining bytes.
pub(crate) fn read_revision(bytes: &[u8]) -> Option<(i64, i64, &[u8])> {
    let (main, rest) = bytes.split_first_chunk()?;
    let (sub, rest) = rest.strip_prefix(b"_")?.split_first_chunk()?;
    let (main, sub) = (i64::from_be_bytes(*main), i64::from_be_bytes(*sub));
    (main >= 0 && sub >= 0).then_some((main, sub, rest))
}

impl SnapshotTables {
    /// All buckets except `key`, each with its records sorted.
    pub(crate) fn buckets(&self) -> Vec<(&'static str, Vec<Record>)> {
        let compacted = self.compacted.iter().flat_map(|compacted| {
            [FINISHED_COMPACT_REV, SCHEDULED_COMPACT_REV].map(|name| (name.to_vec(), revision_key(*compacted, 0)))
        });
        let auth = vec![
            (AUTH_ENABLED_KEY.to_vec(), vec![u8::from(self.is_auth_enabled)]),
            // Write auth revision 1, because etcd treats a token with auth revision 0 as missing.
            (AUTH_REVISION_KEY.to_vec(), 1_u64.to_be_bytes().to_vec()),
        ];
        let mut buckets = vec![
            (META_BUCKET, compacted.collect()),
            (
                LEASE_BUCKET,
                sorted_records(&self.leases, |lease| lease.id.to_be_bytes().into()),
            ),
            (AUTH_BUCKET, auth),
            (
                USERS_BUCKET,
                sorted_records(&self.users, |user| user.name.clone().into()),
            ),
            (
                ROLES_BUCKET,
                sorted_records(&self.roles, |role| role.name.clone().into()),
            ),
        ];
        buckets.extend(EMPTY_BUCKETS.map(|name| (name, Vec::new())));
        buckets
    }
}

fn sorted_records<M: Message>(messages: &[M], key: impl Fn(&M) -> Vec<u8>) -> Vec<Record> {
    let mut records: Vec<Record> = messages
        .iter()
        .map(|message| (key(message), message.encode_to_vec()))
        .collect();
    records.sort();
    records
}
