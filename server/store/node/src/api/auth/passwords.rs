//! Password hashing and verification on the blocking pool, with limited concurrency and a cache of successful checks.
//!
//! bcrypt is deliberately slow, so verified credentials are cached. The cache key includes the stored hash,
//! so a password change invalidates it. An unknown user takes as long to reject as a wrong password.

use crate::api::error::KeysError;
use crate::handle::AdmissionError;
use rustix::rand::{GetRandomFlags, getrandom};
use sha2::{Digest as _, Sha256};
use std::collections::{HashSet, VecDeque};
use std::sync::{Arc, Mutex, MutexGuard, PoisonError};
use tokio::sync::{OwnedSemaphorePermit, Semaphore};

/// The bcrypt cost, as in etcd: 2^10 rounds.
const BCRYPT_COST: u32 = 10;

/// bcrypt ignores input beyond this length, so longer passwords can neither be set nor authenticate.
pub(crate) const MAX_PASSWORD_BYTES: usize = 72;

/// Capacity of the verified-credentials cache, with FIFO eviction.
const CACHE_CAPACITY: usize = 1_024;

/// Maximum requests queued for hashing; further ones get a 503. With one thread, the last waits about 30 s.
const MAX_QUEUED_HASHES: usize = 512;

/// Salt and hash checked for unknown users, to keep the timing uniform.
const DUMMY_HASH: &str = "N9qo8uLOickgx2ZMRZoMyeIjZAgcfl7p92ldGxad68LJZdL17lhWy";

/// [`BCRYPT_COST`], unless a test overrides it.
fn bcrypt_cost() -> u32 {
    berth_test_hooks::HOOKS.bcrypt_cost.unwrap_or(BCRYPT_COST)
}

/// Checks and hashes passwords.
pub(crate) struct Passwords {
    /// Random key that prevents recovering passwords from cached fingerprints. `None` disables the cache.
    secret: Option<[u8; 32]>,
    verified: Mutex<VerifiedPasswords>,
    hashers: Arc<Semaphore>,
    queue_slots: Arc<Semaphore>,
}

/// The permits that limit waiting and running password hashes. The hashing thread owns them, so that a client
/// disconnect, which does not cancel the hash, cannot release them early.
type HashPermits = (OwnedSemaphorePermit, OwnedSemaphorePermit);

#[derive(Default)]
struct VerifiedPasswords {
    fingerprints: HashSet<[u8; 32]>,
    order: VecDeque<[u8; 32]>,
}

impl std::fmt::Debug for Passwords {
    fn fmt(&self, f: &mut std::fmt::Formatter<'_>) -> std::fmt::Result {
        f.write_str("Passwords")
    }
}

impl Passwords {
    /// Limits concurrent hashing to half of the CPUs.
    pub(crate) fn new() -> Passwords {
        let processors = std::thread::available_parallelism().map_or(1, std::num::NonZero::get);
        let mut secret = [0; 32];
        // `getrandom` never returns a short read for so few bytes.
        let filled = getrandom(&mut secret, GetRandomFlags::empty());
        let secret = matches!(filled, Ok(bytes) if bytes == secret.len()).then_some(secret);
        if secret.is_none() {
            tracing::warn!("no random bytes: every password is hashed at every request");
        }
        Passwords {
            secret,
            verified: Mutex::default(),
            hashers: Arc::new(Semaphore::new((processors / 2).max(1))),
            queue_slots: Arc::new(Semaphore::new(MAX_QUEUED_HASHES)),
        }
    }

    /// The hash of a new password, which must not be longer than [`MAX_PASSWORD_BYTES`].
    pub(crate) async fn hash(&self, password: String) -> Result<String, KeysError> {
        let permits = self.acquire_permits().await?;
        let hash = run_blocking(permits, move || {
            bcrypt::hash(truncate_to_bcrypt_limit(password.as_bytes()), bcrypt_cost())
        })
        .await?;
        // Hashing fails only if no random salt can be generated.
        hash.map_err(|_| KeysError::Rejected(AdmissionError::Stopped))
    }

    /// Verifies a password against a hash. With no hash it returns false, after the same amount of time.
    pub(crate) async fn check(&self, name: &[u8], password: &[u8], hash: Option<&str>) -> Result<bool, KeysError> {
        let fingerprint = hash.and_then(|hash| self.fingerprint(name, password, hash));
        if fingerprint.is_some_and(|fingerprint| self.is_cached(&fingerprint)) {
            return Ok(true);
        }
        let compared = hash.map_or_else(|| format!("$2b${:02}${DUMMY_HASH}", bcrypt_cost()), str::to_owned);
        let short = password.len() <= MAX_PASSWORD_BYTES;
        let candidate = truncate_to_bcrypt_limit(password).to_vec();
        let permits = self.acquire_permits().await?;
        // A concurrent request may have verified the same credentials meanwhile.
        if fingerprint.is_some_and(|fingerprint| self.is_cached(&fingerprint)) {
            return Ok(true);
        }
        let is_valid = run_blocking(permits, move || bcrypt::verify(candidate, &compared).unwrap_or(false)).await?;
        let is_valid = is_valid && short && hash.is_some();
        if let Some(fingerprint) = fingerprint.filter(|_| is_valid) {
            self.lock_verified_cache().add(fingerprint);
        }
        Ok(is_valid)
    }

    /// Waits for permission to run a password hash. Fails as overloaded if too many requests are already waiting.
    async fn acquire_permits(&self) -> Result<HashPermits, KeysError> {
        let slot = Arc::clone(&self.queue_slots).try_acquire_owned();
        let slot = slot.map_err(|_| KeysError::Rejected(AdmissionError::Overloaded))?;
        let hasher = Arc::clone(&self.hashers).acquire_owned().await;
        let hasher = hasher.map_err(|_| KeysError::Rejected(AdmissionError::Stopped))?;
        Ok((slot, hasher))
    }

    fn lock_verified_cache(&self) -> MutexGuard<'_, VerifiedPasswords> {
        self.verified.lock().unwrap_or_else(PoisonError::into_inner)
    }

    fn is_cached(&self, fingerprint: &[u8; 32]) -> bool {
        self.lock_verified_cache().fingerprints.contains(fingerprint)
    }

    /// The cache key: a keyed digest of user name, password and stored hash.
    fn fingerprint(&self, name: &[u8], password: &[u8], hash: &str) -> Option<[u8; 32]> {
        let mut digest = Sha256::new();
        digest.update(self.secret?);
        for part in [name, password, hash.as_bytes()] {
            digest.update((part.len() as u64).to_be_bytes());
            digest.update(part);
        }
        Some(digest.finalize().into())
    }
}

impl VerifiedPasswords {
    fn add(&mut self, fingerprint: [u8; 32]) {
        if !self.fingerprints.insert(fingerprint) {
            return;
        }
        self.order.push_back(fingerprint);
        if self.order.len() > CACHE_CAPACITY
            && let Some(oldest) = self.order.pop_front()
        {
            self.fingerprints.remove(&oldest);
        }
    }
}

fn truncate_to_bcrypt_limit(password: &[u8]) -> &[u8] {
    &password[..password.len().min(MAX_PASSWORD_BYTES)]
}

async fn run_blocking<T: Send + 'static>(
    permits: HashPermits,
    work: impl FnOnce() -> T + Send + 'static,
) -> Result<T, KeysError> {
    let result = berth_futures::spawn_blocking(move || {
        let result = work();
        drop(permits);
        result
    })
    .await;
    result.map_err(|_| KeysError::Rejected(AdmissionError::Stopped))
}
