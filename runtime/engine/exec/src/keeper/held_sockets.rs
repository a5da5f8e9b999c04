//! Holds copies of the sockets at which the daemon serves containers. While it restarts, their queries and connections
//! wait in the kernel instead of being refused.

use std::collections::BTreeMap;
use std::os::fd::OwnedFd;
use std::time::{Duration, Instant};

use super::descriptors::move_to_high_fd;
use crate::protocol::HeldKind;

/// How long sockets wait for a daemon to come back, and then to claim them. After that, clients get their errors at once.
const CLAIM_TIMEOUT: Duration = Duration::from_secs(20);

/// The descriptors of one owner, each with whether the present daemon uses it.
type Descriptors = BTreeMap<HeldKind, (OwnedFd, bool)>;

#[derive(Debug, Default)]
pub(super) struct HeldSockets {
    /// By container; `None` is the default bridge's resolver.
    by_owner: BTreeMap<Option<String>, Descriptors>,
    deadline: Option<Instant>,
}

impl HeldSockets {
    pub(super) fn hold(&mut self, owner: Option<String>, kind: HeldKind, descriptor: OwnedFd) {
        let held = self.by_owner.entry(owner).or_default();
        held.insert(kind, (move_to_high_fd(descriptor), true));
    }

    /// Returns a copy for the daemon.
    pub(super) fn claim(&mut self, owner: &Option<String>, kind: HeldKind) -> Option<OwnedFd> {
        let (descriptor, is_claimed) = self.by_owner.get_mut(owner)?.get_mut(&kind)?;
        let copy = descriptor.try_clone().ok()?;
        *is_claimed = true;
        Some(copy)
    }

    /// Closes a container's sockets, which would keep its network namespace alive.
    pub(super) fn release(&mut self, container: &str) {
        self.by_owner.remove(&Some(container.to_owned()));
    }

    /// Call it when a daemon has gone or come. Returns whether a deadline is pending.
    pub(super) fn await_claims(&mut self) -> bool {
        for (_, is_claimed) in self.by_owner.values_mut().flat_map(BTreeMap::values_mut) {
            *is_claimed = false;
        }
        self.deadline = (!self.by_owner.is_empty()).then(|| Instant::now() + CLAIM_TIMEOUT);
        self.deadline.is_some()
    }

    /// Closes what nobody has claimed in time. Without a daemon the resolver's namespace stays, since its address
    /// then refuses queries, and a client goes on to its next server. Returns whether a deadline is pending.
    pub(super) fn expire(&mut self, now: Instant, has_daemon: bool) -> bool {
        if self.deadline.take_if(|deadline| now >= *deadline).is_some() {
            self.by_owner.retain(|_, held| {
                held.retain(|kind, (_, is_claimed)| *is_claimed || *kind == HeldKind::Namespace && !has_daemon);
                !held.is_empty()
            });
        }
        self.deadline.is_some()
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn only_claimed_sockets_outlast_the_deadline() {
        let (mut held, web) = (HeldSockets::default(), Some("web".to_owned()));
        let all = [
            (&web, HeldKind::Keys),
            (&web, HeldKind::DnsUdp),
            (&None, HeldKind::Namespace),
        ];
        for (owner, kind) in all {
            held.hold(owner.clone(), kind, std::fs::File::open("/dev/null").unwrap().into());
        }
        let left = |held: &HeldSockets| Vec::from_iter(held.by_owner.values().flat_map(|one| one.keys().copied()));
        assert!(held.await_claims() && held.expire(Instant::now(), false));
        assert!(held.claim(&web, HeldKind::Keys).is_some() && held.claim(&web, HeldKind::DnsTcp).is_none());
        assert!(!held.expire(Instant::now() + CLAIM_TIMEOUT, false));
        assert_eq!(left(&held), [HeldKind::Namespace, HeldKind::Keys]);
        held.release("web");
        held.await_claims();
        held.expire(Instant::now() + CLAIM_TIMEOUT, true);
        assert_eq!(left(&held), []);
    }
}
