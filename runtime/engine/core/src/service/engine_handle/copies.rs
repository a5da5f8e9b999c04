//! Removes the images that hold copied binds, once nothing has needed them for a while.
//!
//! A client inspects or loads a copy before it deploys what mounts it. Both start that time again, so a removal cannot
//! come between the two.

use std::collections::BTreeMap;
use std::sync::{Mutex, MutexGuard, PoisonError};
use std::time::{Duration, Instant};

use berth_images::{Image, ImageStore};
use berth_wire::labels::COMPOSE_COPY_LABEL;

use super::{EngineHandle, Images};
use crate::model::error::Failure;

/// How long an unneeded copy stays. A deploy that takes longer to reach its service fails with "No such image".
const COPY_TTL: Duration = Duration::from_secs(3_600);
/// The number of passes within that time.
const PASSES_PER_TTL: u32 = 6;

/// Since when each copy has been unneeded, by image ID. A restart forgets this, which only delays removals.
#[derive(Debug, Default)]
pub(super) struct UnneededCopies(Mutex<BTreeMap<String, Instant>>);

impl UnneededCopies {
    fn lock(&self) -> MutexGuard<'_, BTreeMap<String, Instant>> {
        self.0.lock().unwrap_or_else(PoisonError::into_inner)
    }

    pub(super) fn renew(&self, id: &str) {
        self.lock().remove(id);
    }

    /// Takes all copies that are unneeded now, and returns those that have been so for `ttl`.
    fn expired<'a>(&self, unneeded: &[&'a str], now: Instant, ttl: Duration) -> Vec<&'a str> {
        let mut since = self.lock();
        since.retain(|id, _| unneeded.contains(&id.as_str()));
        let mut expired = unneeded.to_vec();
        expired.retain(|id| now.duration_since(*since.entry((*id).to_owned()).or_insert(now)) >= ttl);
        expired
    }
}

/// A copy with a name is the user's.
fn is_copy(image: &Image) -> bool {
    image.config.labels.contains_key(COMPOSE_COPY_LABEL) && image.names.is_empty() && image.digests.is_empty()
}

impl Images<'_> {
    /// Like [`Self::find`], for a client that may then use the image.
    ///
    /// # Errors
    /// If the reference is unknown or ambiguous.
    pub async fn find_for_client(self, reference: &str) -> Result<Image, Failure> {
        let image = self.find(reference).await?;
        if !is_copy(&image) {
            return Ok(image);
        }
        // A pass may be removing it right now.
        let _guard = self.0.removal_lock.read().await;
        self.0.unneeded_copies.renew(&image.id);
        self.find(reference).await
    }

    async fn copies(self) -> Result<Vec<Image>, Failure> {
        let all = self.0.actions.with_image_store(ImageStore::list_existing);
        Ok(all.await?.into_iter().filter(is_copy).collect())
    }

    async fn remove_expired_copies(self, ttl: Duration) -> Result<(), Failure> {
        if self.copies().await?.is_empty() {
            return Ok(());
        }
        let owners = self.0.owners(true).await;
        let guard = self.0.removal_lock.write().await;
        let (copies, used) = (self.copies().await?, self.users(&owners).await?);
        let gate = self.0.actions.shared.gate.as_ref();
        let mut unneeded: Vec<&str> = copies.iter().map(|image| image.id.as_str()).collect();
        unneeded.retain(|&id| {
            !used.contains_key(id) && owners(id).is_none() && !gate.is_some_and(|gate| gate.is_for_placed_container(id))
        });
        let expired = self.0.unneeded_copies.expired(&unneeded, Instant::now(), ttl);
        let mut candidates = copies.clone();
        candidates.retain(|image| expired.contains(&image.id.as_str()));
        self.remove_unused(guard, candidates, &owners).await.map(drop)
    }
}

impl EngineHandle {
    /// Runs until it is aborted.
    pub(crate) async fn expire_copies(self) {
        let ttl = berth_test_hooks::HOOKS.copy_ttl.unwrap_or(COPY_TTL);
        loop {
            tokio::time::sleep(ttl / PASSES_PER_TTL).await;
            if let Err(error) = self.images().remove_expired_copies(ttl).await {
                tracing::warn!(%error, "cannot remove unneeded copies of binds");
            }
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn copy_expires_only_after_a_whole_period_without_a_use_or_a_client() {
        let (copies, start) = (UnneededCopies::default(), Instant::now());
        let all = ["idle", "inspected", "used"];
        assert!(copies.expired(&all, start, COPY_TTL).is_empty());
        assert!(copies.expired(&all[..2], start + COPY_TTL / 2, COPY_TTL).is_empty());
        copies.renew("inspected");
        assert_eq!(copies.expired(&all, start + COPY_TTL, COPY_TTL), ["idle"]);
        assert_eq!(copies.expired(&all, start + COPY_TTL * 2, COPY_TTL), all);
    }
}
