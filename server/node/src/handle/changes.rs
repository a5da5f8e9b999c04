//! Changes of the membership: carried to the leader, tried again while they certainly were not made, and answered when this
//! member sees them.

use super::Handle;
use crate::membership::{MembershipChange, Verdict};
use crate::peers::call;
use std::time::Duration;
use tokio::time::{Instant, sleep};

/// Pause before a change is tried again: another change is being made, or a leader looked for.
const PAUSE: Duration = Duration::from_millis(50);
/// How often a member that was asked looks whether it sees the change.
const LOOK: Duration = Duration::from_millis(10);

impl Handle {
    pub(crate) const PLAIN_URL_ERROR: &str =
        "the members of a cluster of hosts have https URLs; berth join adds them";

    /// Carries out a change, or gives why not. It waits for a leader, and for other changes that are being made, as long as a
    /// write would.
    pub(crate) async fn change(&self, change: MembershipChange) -> Verdict {
        if let MembershipChange::Add { peer_urls, .. } | MembershipChange::Move { peer_urls, .. } = &change
            && self.cluster.tls.as_ref().is_some_and(|tls| tls.is_mandatory())
            && !peer_urls.iter().all(|url| url.starts_with("https://"))
        {
            return Verdict::Unsafe(Self::PLAIN_URL_ERROR.to_owned());
        }
        let end = Instant::now() + self.cluster.timeouts.change;
        let before = self.published().status.leader;
        loop {
            let status = self.published().status;
            let left = end.saturating_duration_since(Instant::now());
            let verdict = match status.leader {
                0 => Verdict::Again,
                leader if leader == status.id => self.cluster.change_here(change.clone()).await,
                leader => call::ask(&self.cluster, leader, &change, left).await,
            };
            match verdict {
                Verdict::Again if left > PAUSE => sleep(PAUSE).await,
                Verdict::Again => return Verdict::Open,
                Verdict::Made if self.sees(&change, before, end).await => return Verdict::Made,
                Verdict::Made => return Verdict::Open,
                Verdict::Unknown
                | Verdict::Gone
                | Verdict::UrlTaken
                | Verdict::IdTaken
                | Verdict::Unsafe(_)
                | Verdict::Open => return verdict,
            }
        }
    }

    /// Waits until this member sees what the leader made.
    async fn sees(&self, change: &MembershipChange, before: u64, end: Instant) -> bool {
        loop {
            let leader = self.published().status.leader;
            let led = match change {
                MembershipChange::Lead { id: Some(id) } => leader == *id,
                MembershipChange::Lead { id: None } => leader != 0 && leader != before,
                MembershipChange::Add { .. }
                | MembershipChange::Remove { .. }
                | MembershipChange::Promote { .. }
                | MembershipChange::Move { .. } => true,
            };
            if led && change.shows(&self.cluster.roster()) {
                return true;
            }
            if Instant::now() >= end {
                return false;
            }
            sleep(LOOK).await;
        }
    }
}
