//! Auth state: users, roles and the enabled flag. It is stored alongside the keyspace, changed by replicated
//! commands and read to authorize requests.

mod authorization;
mod change;
mod codec;
mod granted_ranges;
mod v3;

use crate::digest::{mix, mix_bytes};
use crate::key::MAX_KEY_BYTES;
use berth_etcd3::auth::Permission;
use imbl::OrdMap;
use std::borrow::Cow;
use std::collections::BTreeSet;
use std::sync::Arc;

pub use authorization::{Caller, CallerPermissions, Denied};
pub use change::{AuthChange, AuthOutcome};
pub(crate) use codec::{
    TAG_AUTH_ENABLED_RECORD, TAG_ROLE_RECORD, TAG_USER_RECORD, encode_auth_record, encode_role_record,
    encode_user_record, read_auth_enabled, read_change, read_role, read_user, write_change,
};
pub use v3::{NO_PASSWORD, UserChange};

/// Maximum length of a user or role name.
pub const MAX_AUTH_NAME_BYTES: usize = 256;

/// Maximum length of a key pattern: the longest key plus `/*`.
pub const MAX_PATTERN_BYTES: usize = MAX_KEY_BYTES + 2;

/// Maximum total size of all users and roles, counting `STRING_OVERHEAD_BYTES` extra per string. Every member
/// keeps them in memory, and a check may scan all of a user's patterns. Changes beyond the limit are
/// rejected.
pub const MAX_AUTH_BYTES: usize = 2 << 20;

/// Bytes added to each string's length when counting users and roles against [`MAX_AUTH_BYTES`].
const STRING_OVERHEAD_BYTES: usize = 32;

/// Maximum length of a password hash; bcrypt hashes are 60 bytes.
pub(crate) const MAX_HASH_BYTES: usize = 128;

/// The name of the superuser role, and of the user that always has it.
pub const ROOT: &str = "root";

/// The role of unauthenticated requests.
pub const GUEST: &str = "guest";

/// The pattern that matches all keys.
const ALL_KEYS_PATTERN: &str = "/*";

/// A user account.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct User {
    /// The user name.
    pub name: String,
    /// The bcrypt hash of the password. The plaintext password never reaches the store.
    pub hash: String,
    /// The user's role names; `None` if none was ever granted, which responses distinguish from an empty list.
    pub roles: Option<Vec<String>>,
}

/// A named set of permissions.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct Role {
    /// The role name.
    pub name: String,
    /// The role's permissions on v2 keys.
    pub permissions: Permissions,
}

/// v2 key patterns: an exact key, or a prefix followed by `*`. A missing list acts like an empty one, but
/// responses distinguish them.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub struct Permissions {
    /// Patterns of keys that may be read and watched.
    pub read: Option<Vec<String>>,
    /// Patterns of keys that may be written and deleted.
    pub write: Option<Vec<String>>,
}

/// The kind of access that a request needs.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Access {
    /// Read access, needed for get and watch.
    Read,
    /// Write access, needed for any operation other than get and watch.
    Write,
}

/// Users and roles as of one log index. Cheap to clone.
#[derive(Clone, Debug, Default, PartialEq)]
pub struct Auth {
    enabled: bool,
    /// Whether the auth state has ever been changed.
    initialized: bool,
    users: OrdMap<String, Arc<User>>,
    roles: OrdMap<String, Arc<Role>>,
    /// Each role's permissions on v3 keys.
    permissions: OrdMap<String, Arc<[Permission]>>,
    /// The auth revision: the number of changes made through the v3 API.
    revision: u64,
    /// The total size of all users and roles, as counted against [`MAX_AUTH_BYTES`].
    bytes: usize,
    /// The sum of the hashes of all users and roles.
    hash: u64,
}

impl User {
    /// Whether the user has the role. The user `root` always has the role `root`.
    pub fn has_role(&self, role: &str) -> bool {
        role == ROOT && self.name == ROOT || self.roles.iter().flatten().any(|held| held == role)
    }

    /// The user's role names without duplicates; the v2 API accepts the same role many times.
    pub fn distinct_roles(&self) -> impl Iterator<Item = &String> {
        let mut seen = BTreeSet::new();
        self.roles.iter().flatten().filter(move |name| seen.insert(*name))
    }

    /// A copy of the user, with the implicit `root` role added for the user `root`.
    fn with_implicit_roles(&self) -> User {
        let mut user = self.clone();
        if user.name == ROOT && !user.roles.iter().flatten().any(|held| held == ROOT) {
            user.roles.get_or_insert_default().push(ROOT.to_owned());
        }
        user
    }

    fn size_in_bytes(&self) -> usize {
        let roles = self.roles.iter().flatten();
        accounted_size(&self.name) + accounted_size(&self.hash) + roles.map(|role| accounted_size(role)).sum::<usize>()
    }

    fn digest(&self) -> u64 {
        let hash = mix_bytes(mix_bytes(1, self.name.as_bytes()), self.hash.as_bytes());
        hash_string_list(hash, self.roles.as_deref())
    }
}

impl Role {
    fn root() -> Role {
        Role {
            name: ROOT.to_owned(),
            permissions: Permissions::allow_all(),
        }
    }

    fn permits(&self, path: &[u8], access: Access, recursive: bool) -> bool {
        let list = match access {
            Access::Read => &self.permissions.read,
            Access::Write => &self.permissions.write,
        };
        let matches = |pattern: &String| pattern_matches(pattern.as_bytes(), path, recursive);
        self.name == ROOT || list.iter().flatten().any(matches)
    }

    fn size_in_bytes(&self) -> usize {
        let Permissions { read, write } = &self.permissions;
        let patterns = read.iter().chain(write).flatten();
        accounted_size(&self.name) + patterns.map(|pattern| accounted_size(pattern)).sum::<usize>()
    }

    fn digest(&self) -> u64 {
        let hash = mix_bytes(2, self.name.as_bytes());
        let hash = hash_string_list(hash, self.permissions.read.as_deref());
        hash_string_list(hash, self.permissions.write.as_deref())
    }
}

impl Permissions {
    fn allow_all() -> Permissions {
        let all = || Some(vec![ALL_KEYS_PATTERN.to_owned()]);
        Permissions {
            read: all(),
            write: all(),
        }
    }

    /// Whether there are no patterns.
    pub fn is_empty(&self) -> bool {
        self.read.iter().chain(&self.write).all(Vec::is_empty)
    }
}

/// Whether a pattern matches a path. Recursive access requires a pattern that ends with `*`.
fn pattern_matches(pattern: &[u8], path: &[u8], recursive: bool) -> bool {
    match pattern.split_last() {
        Some((b'*', prefix)) => path.starts_with(prefix),
        Some(_) => !recursive && path == pattern,
        None => false,
    }
}

fn accounted_size(text: &str) -> usize {
    text.len() + STRING_OVERHEAD_BYTES
}

fn hash_string_list(hash: u64, list: Option<&[String]>) -> u64 {
    let Some(list) = list else {
        return mix(hash, 0);
    };
    let hash = mix(hash, 1 + list.len() as u64);
    list.iter().fold(hash, |hash, text| mix_bytes(hash, text.as_bytes()))
}

impl Auth {
    /// Whether authentication is enabled.
    pub fn is_enabled(&self) -> bool {
        self.enabled
    }

    /// Whether the auth state has never been changed.
    pub(crate) fn is_untouched(&self) -> bool {
        !self.initialized
    }

    /// Looks up a user exactly as stored, without implicit roles. Used for password verification.
    pub fn user(&self, name: &str) -> Option<&Arc<User>> {
        self.users.get(name)
    }

    /// A user as returned by the API: the user `root` includes the role `root`.
    pub fn effective_user(&self, name: &str) -> Option<User> {
        self.users.get(name).map(|user| user.with_implicit_roles())
    }

    /// All users as returned by the API, sorted by name.
    pub fn effective_users(&self) -> impl Iterator<Item = User> + '_ {
        self.users.values().map(|user| user.with_implicit_roles())
    }

    /// Looks up a role; `root` always exists.
    pub fn role(&self, name: &str) -> Option<Cow<'_, Role>> {
        if name == ROOT {
            return Some(Cow::Owned(Role::root()));
        }
        self.roles.get(name).map(|role| Cow::Borrowed(&**role))
    }

    /// All roles including `root`, sorted by name.
    pub fn effective_roles(&self) -> Vec<Cow<'_, Role>> {
        let stored = self.roles.values().map(|role| Cow::Borrowed(&**role));
        let mut roles: Vec<Cow<'_, Role>> = stored.chain([Cow::Owned(Role::root())]).collect();
        roles.sort_by(|a, b| a.name.cmp(&b.name));
        roles
    }

    /// Whether the user may access a key path exactly as requested, with or without a trailing slash.
    /// `recursive` includes everything below the path.
    pub fn permits(&self, user: &User, path: &[u8], access: Access, recursive: bool) -> bool {
        user.has_role(ROOT)
            || user
                .distinct_roles()
                .filter_map(|role| self.roles.get(role.as_str()))
                .any(|role| role.permits(path, access, recursive))
    }

    /// Whether an unauthenticated request may access the path. As in etcd, a pattern without `*` also allows
    /// recursive access.
    pub fn permits_guest(&self, path: &[u8], access: Access) -> bool {
        let guest = self.roles.get(GUEST);
        guest.is_some_and(|role| role.permits(path, access, false))
    }

    /// A hash of the auth state; almost certainly different for different states.
    pub fn fingerprint(&self) -> u64 {
        self.mix_into_hash(0)
    }

    /// Mixes the auth state into `hash`. Only a never-changed state returns `hash` as is.
    pub(crate) fn mix_into_hash(&self, hash: u64) -> u64 {
        if self.is_untouched() {
            return hash;
        }
        mix(mix(hash, self.hash), 1 + u64::from(self.enabled) + 2 * self.revision)
    }

    /// Enables authentication. As in etcd, creates the guest role with access to all v2 keys unless it
    /// exists; returns true if it was created.
    fn enable_with_guest_role(&mut self) -> bool {
        self.enabled = true;
        let is_new = !self.roles.contains_key(GUEST);
        if is_new {
            self.put_role(Role {
                name: GUEST.to_owned(),
                permissions: Permissions::allow_all(),
            });
        }
        is_new
    }

    fn put_user(&mut self, user: User) {
        self.remove_user(&user.name);
        self.bytes += user.size_in_bytes();
        self.hash = self.hash.wrapping_add(user.digest());
        self.users.insert(user.name.clone(), Arc::new(user));
    }

    fn remove_user(&mut self, name: &str) -> bool {
        let Some(user) = self.users.remove(name) else {
            return false;
        };
        self.bytes -= user.size_in_bytes();
        self.hash = self.hash.wrapping_sub(user.digest());
        true
    }

    fn put_role(&mut self, role: Role) {
        self.remove_role(&role.name);
        self.bytes += role.size_in_bytes();
        self.hash = self.hash.wrapping_add(role.digest());
        self.roles.insert(role.name.clone(), Arc::new(role));
    }

    fn remove_role(&mut self, name: &str) -> bool {
        let Some(role) = self.roles.remove(name) else {
            return false;
        };
        self.bytes -= role.size_in_bytes();
        self.hash = self.hash.wrapping_sub(role.digest());
        true
    }

    /// Restores the enabled flag from a snapshot.
    pub(crate) fn restore_enabled(&mut self, enabled: bool) {
        self.initialized = true;
        self.enabled = enabled;
    }

    /// Restores a user from a snapshot; `false` if the record is invalid.
    pub(crate) fn restore_user(&mut self, user: User) -> bool {
        let new = self.initialized && self.users.keys().next_back().is_none_or(|last| *last < user.name);
        let fits = new && change::is_valid_user(&user) && user.size_in_bytes() + self.bytes <= MAX_AUTH_BYTES;
        if fits {
            self.put_user(user);
        }
        fits
    }

    /// Restores a role from a snapshot; `false` if the record is invalid.
    pub(crate) fn restore_role(&mut self, role: Role) -> bool {
        let new = self.initialized && self.roles.keys().next_back().is_none_or(|last| *last < role.name);
        let fits = new && change::is_valid_role(&role) && role.size_in_bytes() + self.bytes <= MAX_AUTH_BYTES;
        if fits {
            self.put_role(role);
        }
        fits
    }

    /// All stored roles, sorted by name.
    pub(crate) fn stored_roles(&self) -> impl Iterator<Item = &Arc<Role>> {
        self.roles.values()
    }
}

#[cfg(test)]
mod tests;
