//! `berth lock`: holds a lock of the store while a command runs. The lock module of the server is used where it has
//! one; elsewhere in-order keys with a time to live are the queue.

mod key_based;
mod module_based;

use std::cell::Cell;
use std::hash::{BuildHasher, RandomState};
use std::time::{Duration, Instant};

use berth_sdk::{EtcdClient, key_path};

use crate::args::LockArgs;
use crate::child::{Child, Signals};
use crate::exit::{FAILED, Failure, Outcome};
use crate::keys::kv::Session;
use crate::keys::store_module::has_module;
use crate::lease::{Lease, LeaseLoss, Renewal};
use crate::terminal::{print_line, report};
use berth_discovery::follow::StoreBackoff;
use key_based::KeyQueue;
use module_based::ModuleQueue;

/// The variable by which a command knows its lock. Later holders have larger numbers.
const LOCK_INDEX_ENV: &str = "BERTH_LOCK_INDEX";

/// A place in the queue of a lock, which the first one holds.
trait LockQueue {
    /// Waits until this process holds the lock. After a future that was dropped, [`LockQueue::release`] is needed.
    async fn acquire(&self) -> Result<HeldLock, Failure>;

    /// Holds the place longer.
    async fn renew(&self, client: &EtcdClient) -> Renewal;

    /// Gives up the place, if there is one; the error is why it stays until its time is over.
    async fn release(&self) -> Result<(), String>;
}

/// The lock is held.
struct HeldLock {
    index: String,
    lease: Lease,
}

pub(crate) async fn run(session: &Session, args: LockArgs) -> Outcome {
    let mut signals = Signals::new()?;
    let client = session.client();
    let path = key_path("/mod/v2/lock", &args.key);
    let name = unique_owner_name()?;
    let has_module = tokio::select! {
        has_module = async { has_module(client, &path, &mut StoreBackoff::with_logger(report)).await } => has_module,
        received = signals.next() => return Ok(received?.exit_code()),
    };
    if has_module {
        let ttl = args.ttl;
        let queue = ModuleQueue {
            client,
            path,
            name,
            ttl,
        };
        run_with_lock(&queue, client, &args, &mut signals).await
    } else {
        let queue = KeyQueue::new(client, &args.key, name, args.ttl);
        run_with_lock(&queue, client, &args, &mut signals).await
    }
}

/// Whose place it is. To a queue two with one name are the same, so no other process may ever have it.
fn unique_owner_name() -> std::io::Result<String> {
    let random = RandomState::new().hash_one(Instant::now());
    let host = nix::unistd::gethostname()?;
    let process = std::process::id();
    // People who look at the queue see where its places come from.
    Ok(format!("{}:{process}:{random:016x}", host.to_string_lossy()))
}

/// Takes the lock, holds it for what was asked for, and lets go of it.
async fn run_with_lock(
    queue: &impl LockQueue,
    client: &EtcdClient,
    args: &LockArgs,
    signals: &mut Signals,
) -> Outcome {
    let lock = tokio::select! {
        lock = queue.acquire() => lock?,
        received = signals.next() => {
            let code = received?.exit_code();
            // It may be the holder, and not know it yet.
            release(queue, signals, Duration::from_secs(args.ttl)).await;
            return Ok(code);
        }
    };
    let last = Cell::new(lock.lease);
    let held = hold(queue, client, args, &lock, &last, signals).await;
    // What is over by now is left alone: it may take long to reach a store that could not be reached.
    let left = last.get().kill_deadline().remaining();
    if !left.is_zero() {
        release(queue, signals, left).await;
    }
    held
}

/// Holds the lock while the command runs, or until a signal. Notes each renewal in `last`.
async fn hold(
    queue: &impl LockQueue,
    client: &EtcdClient,
    args: &LockArgs,
    lock: &HeldLock,
    last: &Cell<Lease>,
    signals: &mut Signals,
) -> Outcome {
    print_line(&lock.index)?;
    let client = client.clone().with_limit(lock.lease.renewal_timeout());
    let renew = async || queue.renew(&client).await;
    let Some((program, program_args)) = args.command.split_first() else {
        return tokio::select! {
            loss = lock.lease.keep_alive(renew, |lease| last.set(lease)) => Err(lock_lost_error(&loss)),
            received = signals.next() => Ok(received.map(|_| 0)?),
        };
    };
    let variables = [(LOCK_INDEX_ENV, lock.index.clone())];
    let child = Child::start(program, program_args, &variables, Some(lock.lease))?;
    let keep_alive = lock.lease.keep_alive(renew, |lease| {
        last.set(lease);
        child.set_lease(lease);
    });
    tokio::pin!(keep_alive);
    let mut loss = None;
    loop {
        tokio::select! {
            ended = child.exited() => {
                let ended = ended?;
                let late = LeaseLoss::RenewalTimedOut(None);
                let loss = loss.as_ref().unwrap_or(&late);
                return if ended.is_cut { Err(lock_lost_error(loss)) } else { Ok(ended.code) };
            }
            received = signals.next() => child.forward_signal(received?),
            reason = &mut keep_alive, if loss.is_none() => {
                // The end of its time is known to whoever guards the command.
                if reason == LeaseLoss::Gone {
                    child.notify_lease_lost();
                }
                loss = Some(reason);
            }
        }
    }
}

/// Gives up a place at once instead of at the end of its time.
async fn release(queue: &impl LockQueue, signals: &mut Signals, limit: Duration) {
    signals.discard_pending();
    let left = tokio::select! {
        left = tokio::time::timeout(limit, queue.release()) => left,
        // Whoever asks a second time does not want to wait.
        _ = signals.next() => return,
    };
    if let Err(why) = left.unwrap_or_else(|_| Err("the store does not answer".to_owned())) {
        report(&format!("the lock stays until its time is over: {why}"));
    }
}

fn lock_lost_error(loss: &LeaseLoss) -> Failure {
    Failure::new(FAILED, anyhow::anyhow!("the lock is lost: {loss}"))
}
