//! `berth lock`: holds a distributed lock while a command runs. Uses the server's `/mod/v2/lock` API if
//! available, otherwise a queue of in-order keys with a TTL.

mod key_based;
mod module_based;

use std::cell::Cell;
use std::hash::{BuildHasher, RandomState};
use std::time::{Duration, Instant};

use berth_sdk::{EtcdClient, key_path};
use berth_wire::message;
use berth_wire::message::Message;

use crate::args::LockArgs;
use crate::commands::keys::kv::StoreSession;
use crate::commands::keys::store_module::supports_module_api;
use crate::commands::lease::{Lease, LeaseLoss, RenewalResult};
use crate::plumbing::child::{Child, Signals};
use crate::plumbing::exit::{Failure, Outcome};
use crate::plumbing::terminal::{log_store_problem, print_diagnostic, print_line};
use berth_services::follow::StoreBackoff;
use key_based::KeyBasedLockQueue;
use module_based::LockApiQueue;

/// Environment variable that gives the command its lock index (a fencing token). Later holders get larger values.
const LOCK_INDEX_ENV: &str = "BERTH_LOCK_INDEX";

/// This process's entry in a lock's wait queue. The first entry holds the lock.
trait LockQueue {
    /// Waits until this process holds the lock. If the future is dropped, call [`LockQueue::release`].
    async fn acquire(&self) -> Result<HeldLock, Failure>;

    /// Renews the TTL of this process's entry in the lock's wait queue.
    async fn renew(&self, client: &EtcdClient) -> RenewalResult;

    /// Releases the lock or stops waiting for it. On error, this process stays in the wait queue until its TTL expires.
    async fn release(&self) -> Result<(), Message>;
}

/// An acquired lock.
struct HeldLock {
    /// The index of the lock's queue entry, which the command gets in its environment.
    index: String,
    lease: Lease,
}

pub(crate) async fn run(session: &StoreSession, args: LockArgs) -> Outcome {
    let mut signals = Signals::new()?;
    let client = session.client();
    let path = key_path("/mod/v2/lock", &args.key);
    let name = unique_owner_name()?;
    let has_module = tokio::select! {
        has_module = async { supports_module_api(client, &path, &mut StoreBackoff::with_logger(log_store_problem)).await } => has_module,
        received = signals.next() => return Ok(received?.exit_code()),
    };
    if has_module {
        let ttl = args.ttl;
        let queue = LockApiQueue {
            client,
            path,
            name,
            ttl,
        };
        run_with_lock(&queue, client, &args, &mut signals).await
    } else {
        let queue = KeyBasedLockQueue::new(client, &args.key, name, args.ttl);
        run_with_lock(&queue, client, &args, &mut signals).await
    }
}

/// Generates a unique name for this process in the lock's wait queue, which treats equal names as the same owner.
fn unique_owner_name() -> std::io::Result<String> {
    let random = RandomState::new().hash_one(Instant::now());
    let host = nix::unistd::gethostname()?;
    let process = std::process::id();
    // Include the host name and PID, so that operators can see who holds or waits for the lock.
    Ok(format!("{}:{process}:{random:016x}", host.to_string_lossy()))
}

/// Acquires the lock, holds it for the command or until a signal, and releases it.
async fn run_with_lock(queue: &impl LockQueue, client: &EtcdClient, args: &LockArgs, signals: &mut Signals) -> Outcome {
    let lock = tokio::select! {
        lock = queue.acquire() => lock?,
        received = signals.next() => {
            let code = received?.exit_code();
            // Release the lock even though `acquire` has not returned: the store may have granted it just
            // before the signal.
            release(queue, signals, Duration::from_secs(args.ttl)).await;
            return Ok(code);
        }
    };
    let last = Cell::new(lock.lease);
    let held = hold_lock(queue, client, args, &lock, &last, signals).await;
    // Do not release the lock if its lease has expired: the store was unreachable, so the request could hang.
    let left = last.get().kill_deadline().remaining();
    if !left.is_zero() {
        release(queue, signals, left).await;
    }
    held
}

/// Keeps renewing the lock until the child command exits or, without a command, until a signal arrives.
/// Stores the latest lease in `last_lease`.
async fn hold_lock(
    queue: &impl LockQueue,
    client: &EtcdClient,
    args: &LockArgs,
    lock: &HeldLock,
    last_lease: &Cell<Lease>,
    signals: &mut Signals,
) -> Outcome {
    print_line(&lock.index)?;
    let client = client.clone().with_limit(lock.lease.renewal_timeout());
    let renew = async || queue.renew(&client).await;
    let Some((program, program_args)) = args.command.split_first() else {
        return tokio::select! {
            loss = lock.lease.keep_alive(renew, |lease| last_lease.set(lease)) => Err(lock_lost_error(&loss)),
            received = signals.next() => Ok(received.map(|_| 0)?),
        };
    };

    let variables = [(LOCK_INDEX_ENV, lock.index.clone())];
    let child = Child::start(program, program_args, &variables, Some(lock.lease))?;
    let keep_alive = lock.lease.keep_alive(renew, |lease| {
        last_lease.set(lease);
        child.set_lease(lease);
    });
    tokio::pin!(keep_alive);

    let mut loss = None;
    loop {
        tokio::select! {
            ended = child.wait_for_exit() => {
                let ended = ended?;
                if !ended.is_cut {
                    return Ok(ended.code);
                }
                // The supervisor may have noticed the lease deadline before `keep_alive` did.
                return Err(lock_lost_error(&loss.unwrap_or(LeaseLoss::RenewalTimedOut(None))));
            }
            received = signals.next() => child.forward_signal(received?),
            reason = &mut keep_alive, if loss.is_none() => {
                // Tell the command's supervisor process if the lock was deleted from the store. A renewal
                // timeout needs no message, since the supervisor tracks the lease deadline itself.
                if reason == LeaseLoss::Gone {
                    child.notify_lease_lost();
                }
                loss = Some(reason);
            }
        }
    }
}

/// Releases the lock, or stops waiting for it, instead of letting its TTL expire. Gives up after `limit`.
async fn release(queue: &impl LockQueue, signals: &mut Signals, limit: Duration) {
    signals.discard_pending();
    let left = tokio::select! {
        left = tokio::time::timeout(limit, queue.release()) => left,
        // A second signal exits without waiting for the lock to be released.
        _ = signals.next() => return,
    };
    if let Err(why) = left.unwrap_or_else(|_| Err("the store does not respond".into())) {
        print_diagnostic(message!("the lock stays until its TTL expires: {}", why));
    }
}

fn lock_lost_error(loss: &LeaseLoss) -> Failure {
    Failure::usage(message!("the lock is lost: {}", loss))
}
