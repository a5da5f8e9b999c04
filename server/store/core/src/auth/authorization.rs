//! Authorization of v3 requests.

use super::granted_ranges::GrantedRanges;
use super::{Access, Auth, ROOT, User};
use crate::digest::mix_bytes;
use berth_etcd3::Error;
use berth_etcd3::auth::Permission;
use berth_etcd3::kv::{Operation, RequestOp, TxnRequest};
use berth_mvcc::{HiddenKeys, Keyspace, Span};
use std::cell::OnceCell;
use std::collections::BTreeSet;

/// The sender of a v3 request, as authenticated by the member that received it.
#[derive(Clone, Debug, PartialEq, Eq)]
pub enum Caller {
    /// An unauthenticated client.
    Anonymous,
    /// An internal caller with unrestricted access: the store itself, or a host of its cluster.
    Cluster,
    /// A client authenticated by a certificate with this common name.
    Certified(String),
    /// A user authenticated by password.
    LoggedIn {
        /// Name of the authenticated user.
        name: String,
        /// A fingerprint of the user's password hash at login. Detects a password change that the member that
        /// authenticated the request had not yet applied.
        password_fingerprint: u64,
    },
}

impl Caller {
    /// A caller authenticated with the user's current password.
    pub fn logged_in(user: &User) -> Caller {
        Caller::LoggedIn {
            name: user.name.clone(),
            password_fingerprint: fingerprint_password(user),
        }
    }

    /// The user name, if the caller is a user.
    pub fn name(&self) -> Option<&str> {
        match self {
            Caller::Anonymous | Caller::Cluster => None,
            Caller::Certified(name) | Caller::LoggedIn { name, .. } => Some(name),
        }
    }
}

fn fingerprint_password(user: &User) -> u64 {
    mix_bytes(3, user.hash.as_bytes())
}

/// A caller's permissions. The default is unrestricted.
#[derive(Debug, Default)]
pub struct CallerPermissions<'a> {
    /// `None` is unrestricted.
    granted: Option<GrantedRanges<'a>>,
    /// If there are any, `granted` has all other keys.
    hidden: HiddenKeys,
    denied: OnceCell<Denied>,
}

/// What a permission check has denied.
#[derive(Debug, PartialEq, Eq)]
pub enum Denied {
    /// Access to a key, with the end of the range if it starts one.
    Keys(Access, Vec<u8>, Vec<u8>),
    /// A lease with keys that the caller may not write.
    Lease(i64),
}

impl Auth {
    /// Looks up the current permissions of `caller`. If auth is enabled, anonymous callers are rejected,
    /// because v3 has no guest role.
    pub fn caller_permissions(&self, caller: &Caller) -> Result<CallerPermissions<'_>, Error> {
        let user = match caller {
            _ if !self.enabled => return Ok(CallerPermissions::default()),
            Caller::Cluster => return Ok(CallerPermissions::default()),
            Caller::Anonymous => return Err(Error::UserEmpty),
            Caller::Certified(name) => self.user(name).ok_or(Error::PermissionDenied)?,
            Caller::LoggedIn {
                name,
                password_fingerprint: password,
            } => {
                let user = self.user(name).filter(|user| fingerprint_password(user) == *password);
                user.ok_or(Error::InvalidAuthToken)?
            }
        };
        if user.has_role(ROOT) {
            return Ok(CallerPermissions::default());
        }
        let lists = user.distinct_roles().filter_map(|role| self.permissions.get(role));
        Ok(CallerPermissions::limited_to(lists.flat_map(|list| list.iter())))
    }
}

impl<'a> CallerPermissions<'a> {
    /// Permits only these ranges, whether or not authentication is enabled.
    pub fn limited_to(permissions: impl Iterator<Item = &'a Permission>) -> Self {
        CallerPermissions {
            granted: Some(GrantedRanges::new(permissions)),
            ..CallerPermissions::default()
        }
    }

    /// Permits all keys but the `hidden` ones, which `others` must list. A range or watch may span the hidden keys,
    /// and its reader then has to leave them out.
    pub fn all_except(hidden: HiddenKeys, others: &'a [Permission]) -> Self {
        CallerPermissions {
            hidden,
            ..CallerPermissions::limited_to(others.iter())
        }
    }

    /// The first keys or lease that a check has denied. etcd's error does not name them.
    pub fn into_denied(self) -> Option<Denied> {
        self.denied.into_inner()
    }

    fn deny(&self, denied: Denied) -> Error {
        self.denied.get_or_init(|| denied);
        Error::PermissionDenied
    }

    /// Requires unrestricted (root) access.
    pub fn check_root(&self) -> Result<(), Error> {
        self.granted.as_ref().map_or(Ok(()), |_| Err(Error::PermissionDenied))
    }

    /// Checks access to a key range. Adjacent permissions can cover a range together.
    pub fn check(&self, span: Span<'_>, access: Access) -> Result<(), Error> {
        let is_granted = self.granted.as_ref().is_none_or(|granted| granted.covers(span, access));
        is_granted
            .then_some(())
            .ok_or_else(|| self.deny(Denied::Keys(access, span.key.to_vec(), span.end.to_vec())))
    }

    /// Checks a range read or a watch. One of hidden keys alone is denied, since it would seem to find none.
    pub fn check_listing(&self, span: Span<'_>) -> Result<(), Error> {
        if self.hidden.is_empty() || self.hidden.covers(span) {
            self.check(span, Access::Read)
        } else {
            Ok(())
        }
    }

    /// Checks access to a lease: revoking it or attaching a key requires write access to all its keys.
    pub fn check_lease(&self, id: i64, keyspace: &Keyspace) -> Result<(), Error> {
        let is_granted = self
            .granted
            .as_ref()
            .is_none_or(|granted| keyspace.lease(id).is_none_or(|lease| granted.may_write_all_keys(lease)));
        is_granted.then_some(()).ok_or_else(|| self.deny(Denied::Lease(id)))
    }

    /// Checks that the caller may perform every operation in the transaction, in both branches and at any
    /// nesting depth.
    pub fn check_txn(&self, txn: &TxnRequest, keyspace: &Keyspace) -> Result<(), Error> {
        if self.granted.is_none() {
            return Ok(());
        }
        // Collect the leases in a set and check each only once, because that checks permissions on all its
        // attached keys.
        let mut leases = BTreeSet::new();
        self.check_keys(txn, &mut leases)?;
        leases.into_iter().try_for_each(|id| self.check_lease(id, keyspace))
    }

    fn check_keys(&self, txn: &TxnRequest, leases: &mut BTreeSet<i64>) -> Result<(), Error> {
        for compare in &txn.compare {
            self.check(Span::new(&compare.key, &compare.range_end), Access::Read)?;
        }
        let write = |span, shows_previous: bool| {
            self.check(span, Access::Write)?;
            if shows_previous {
                self.check(span, Access::Read)
            } else {
                Ok(())
            }
        };
        let lists = txn.success.iter().chain(&txn.failure);
        lists
            .filter_map(RequestOp::operation)
            .try_for_each(|operation| match operation {
                Operation::Range(range) => self.check_listing(Span::new(&range.key, &range.range_end)),
                Operation::Put(put) => {
                    leases.insert(put.lease);
                    write(Span::new(&put.key, b""), put.prev_kv)
                }
                Operation::Delete(delete) => write(Span::new(&delete.key, &delete.range_end), delete.prev_kv),
                Operation::Txn(nested) => self.check_keys(nested, leases),
            })
    }
}
