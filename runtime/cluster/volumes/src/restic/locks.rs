//! Removes the locks of dead processes from the repository, and no others.
//!
//! | holder | is dead once |
//! |---|---|
//! | a process of this host, since its boot | its [slot](super::holders) is free |
//! | any other | its lock is 30 minutes old, and this host has seen it stay the same for 6 |
//!
//! A holder replaces its lock every 5 minutes, and stops if it cannot. A date alone may come from a wrong clock.

use std::collections::{BTreeMap, BTreeSet};
use std::time::Duration;

use berth_wire::clock::Timestamp;
use serde::Deserialize;
use tokio::time::Instant;

use super::holders::Holders;
use super::launcher::Role;
use super::{Restic, ResticError, parse};

/// `restic unlock` removes every lock of this age.
const EXPIRY: Duration = Duration::from_secs(30 * 60);
/// A lock may age by this much until `restic unlock` reads it.
const EXPIRY_MARGIN: Duration = Duration::from_secs(60);
/// A live holder has replaced its lock after this time.
const RENEWAL_TIMEOUT: Duration = Duration::from_secs(6 * 60);

/// A lock as restic prints it.
#[derive(Default, Deserialize)]
struct Stored {
    time: String,
    hostname: String,
}

/// What is known about a lock.
#[derive(Debug, Clone)]
struct Evidence {
    /// By its date.
    age: Duration,
    /// For how long this host has seen it.
    watched: Duration,
    /// The holder's name, if it is a process of this host that has ended.
    ended: Option<String>,
}

/// The locks that one waiting call has seen, by ID, with the time at which it first did.
#[derive(Default)]
pub(super) struct Watch(BTreeMap<String, (Stored, Instant)>);

impl Watch {
    pub(super) async fn remove_dead(&mut self, restic: &Restic) -> Result<(), ResticError> {
        // `restic unlock` also judges the locks that appear after the last listing, so that must come just before.
        if !(self.refresh(restic).await? || self.refresh(restic).await?) {
            return Ok(());
        }
        let (holders, mut locks) = (Holders::open(&restic.directory)?, Vec::new());
        for (lock, seen) in self.0.values() {
            // restic ignores a lock that it cannot parse.
            let age = lock.time.parse().map(|time| Timestamp::now().duration_since(time));
            locks.push(Evidence {
                age: age.ok().and_then(|age| age.try_into().ok()).unwrap_or_default(),
                watched: seen.elapsed(),
                ended: holders.has_ended(&lock.hostname)?.then(|| lock.hostname.clone()),
            });
        }
        for name in removals(&locks) {
            let mut launch = restic.prepare(&["unlock"]);
            launch.role = Role::Remover(name);
            restic.run(launch, &Default::default()).await?;
        }
        Ok(())
    }

    /// Returns whether it knew all locks already.
    async fn refresh(&mut self, restic: &Restic) -> Result<bool, ResticError> {
        let listed = restic.query(&["list", "locks", "--no-lock"]).await?.data;
        let listed = String::from_utf8_lossy(&listed);
        let ids = BTreeSet::from_iter(listed.split_whitespace());
        self.0.retain(|id, _| ids.contains(id.as_str()));
        let is_known = self.0.len() == ids.len();
        for id in ids {
            if !self.0.contains_key(id) {
                let lock = match restic.query(&["cat", "--no-lock", "--", "lock", id]).await {
                    // It is gone, or was cut short by a crash. `restic unlock` ignores it too.
                    Err(ResticError::Failed(_)) => Stored::default(),
                    output => parse(&output?)?,
                };
                self.0.insert(id.to_owned(), (lock, Instant::now()));
            }
        }
        Ok(is_known)
    }
}

/// The names under which to run `restic unlock`; `None` stands for any that is free.
fn removals(locks: &[Evidence]) -> BTreeSet<Option<String>> {
    let may_live = |lock: &Evidence| lock.ended.is_none() && lock.watched < RENEWAL_TIMEOUT;
    // No run could spare it.
    if locks
        .iter()
        .any(|lock| may_live(lock) && lock.age + EXPIRY_MARGIN > EXPIRY)
    {
        return BTreeSet::new();
    }
    let dead = locks.iter().filter(|lock| lock.ended.is_some() || lock.age > EXPIRY);
    dead.map(|lock| lock.ended.clone()).collect()
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_lock_goes_only_with_evidence_against_all_that_would_go_with_it() {
        // Minutes of age and of watching, and the name of an own process that has ended.
        type Lock = (u64, u64, Option<&'static str>);
        let cases: [(&[Lock], &[Option<&str>]); 8] = [
            (&[(0, 0, None), (20, 20, None)], &[]),
            (&[(0, 0, Some("a")), (1, 0, Some("a")), (0, 0, None)], &[Some("a")]),
            (&[(0, 0, Some("a")), (900, 0, Some("b"))], &[Some("a"), Some("b")]),
            (&[(31, 6, None), (0, 0, None)], &[None]),
            (&[(30, 30, None)], &[]),
            // The holder's clock may be behind, or this one ahead.
            (&[(900, 5, None)], &[]),
            (&[(900, 5, None), (31, 31, None), (0, 0, Some("a"))], &[]),
            (&[(30, 0, None), (0, 0, Some("a"))], &[]),
        ];
        for (locks, expected) in cases {
            let locks = Vec::from_iter(locks.iter().map(|&(age, watched, ended)| Evidence {
                age: Duration::from_secs(age * 60),
                watched: Duration::from_secs(watched * 60),
                ended: ended.map(str::to_owned),
            }));
            let names = removals(&locks);
            assert_eq!(
                Vec::from_iter(names.iter().map(Option::as_deref)),
                expected,
                "{locks:?}"
            );
        }
    }
}
