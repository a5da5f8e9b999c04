//! Which user of this machine is behind a TCP connection, and whether that user has the run of the host anyway.

use std::collections::BTreeMap;
use std::ffi::CString;
use std::io;
use std::net::SocketAddr;
use std::os::fd::AsFd;
use std::sync::{Arc, Mutex, MutexGuard, OnceLock, PoisonError};
use std::time::{Duration, Instant};

use berth_linux::netlink::tcp_owner::{Connection, Owner, OwnerLookup};
use berth_wire::access::LocalUser;
use nix::unistd::{Gid, Uid, User, geteuid, getgrouplist};

/// How long a group membership is cached, since reading it may ask a directory server.
const MEMBERSHIP_TIMEOUT: Duration = Duration::from_secs(1);

/// Tells a host's ordinary users from root, the daemon's user and the group of the engine's socket.
#[derive(Debug)]
pub struct LocalUsers {
    socket_group: Option<Gid>,
    owners: Mutex<OwnerLookup>,
    /// By user ID: whether the user is in the group, and when that was read.
    memberships: Mutex<BTreeMap<u32, (bool, Instant)>>,
}

impl LocalUsers {
    /// `socket_group` is the ID of the group that may use the engine's socket.
    ///
    /// # Errors
    /// Fails if no netlink socket can be opened.
    pub fn new(socket_group: Option<u32>) -> io::Result<Self> {
        Ok(Self {
            socket_group: socket_group.map(Gid::from_raw),
            owners: Mutex::new(OwnerLookup::open()?),
            memberships: Mutex::default(),
        })
    }

    /// The caller on an accepted socket with these addresses. Its user is looked up on first need.
    ///
    /// # Errors
    /// Fails if `socket` is no socket.
    pub fn caller(self: &Arc<Self>, socket: impl AsFd, local: SocketAddr, peer: SocketAddr) -> io::Result<PortCaller> {
        Ok(PortCaller {
            users: Arc::clone(self),
            connection: Connection::new(socket, local, peer)?,
            ordinary_user: OnceLock::new(),
        })
    }

    fn is_trusted(&self, uid: u32) -> bool {
        if uid == 0 || uid == geteuid().as_raw() {
            return true;
        }
        let Some(group) = self.socket_group else {
            return false;
        };

        let is_current = |read_at: &Instant| read_at.elapsed() < MEMBERSHIP_TIMEOUT;
        if let Some((is_member, _)) = lock(&self.memberships)
            .get(&uid)
            .filter(|(_, read_at)| is_current(read_at))
        {
            return *is_member;
        }

        let is_member = tokio::task::block_in_place(|| groups_of(uid)).is_some_and(|groups| groups.contains(&group));
        let mut memberships = lock(&self.memberships);
        memberships.retain(|_, (_, read_at)| is_current(read_at));
        memberships.insert(uid, (is_member, Instant::now()));
        is_member
    }
}

/// A user's groups in the user database; `None` if that lacks the user. A socket does not show those of its process.
fn groups_of(uid: u32) -> Option<Vec<Gid>> {
    let user = User::from_uid(Uid::from_raw(uid)).ok()??;
    getgrouplist(&CString::new(user.name).ok()?, user.gid).ok()
}

fn lock<T>(mutex: &Mutex<T>) -> MutexGuard<'_, T> {
    mutex.lock().unwrap_or_else(PoisonError::into_inner)
}

/// The caller of one connection. The kernel is asked only once that matters, so lookups of services pay nothing.
#[derive(Debug)]
pub struct PortCaller {
    users: Arc<LocalUsers>,
    connection: Connection,
    ordinary_user: OnceLock<Option<LocalUser>>,
}

impl PortCaller {
    /// `None` for a trusted user, and for another machine, which the port's own settings have admitted.
    pub fn ordinary_user(&self) -> Option<LocalUser> {
        *self.ordinary_user.get_or_init(|| {
            let owner = lock(&self.users.owners).owner(&self.connection);
            match owner {
                Owner::Remote => None,
                Owner::User(uid) if self.users.is_trusted(uid) => None,
                Owner::User(uid) => Some(LocalUser { uid: Some(uid) }),
                Owner::Unknown => Some(LocalUser { uid: None }),
            }
        })
    }
}
