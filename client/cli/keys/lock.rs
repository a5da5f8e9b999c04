//! `berth lock`: holds a lock of the store while a command runs. The lock module of the server is used where it has
//! one; elsewhere in-order keys with a time to live are the queue.

mod in_keys;
mod in_module;

use std::cell::Cell;
use std::hash::{BuildHasher, RandomState};
use std::time::{Duration, Instant};

use berth_sdk::{EtcdClient, key_path};

use crate::args::LockArgs;
use crate::child::{Child, Signals};
use crate::exit::{FAILED, Failure, Outcome};
use crate::keys::kv::Session;
use crate::keys::store_module::has_module;
use crate::lease::{Lease, Loss, Renewal};
use crate::terminal::{print_line, report};
use berth_discovery::follow::Patience;
use in_keys::KeyQueue;
use in_module::ModuleQueue;

/// The variable by which a command knows its lock. Later holders have larger numbers.
const INDEX: &str = "BERTH_LOCK_INDEX";

/// A place in the queue of a lock, which the first one holds.
trait Queue {
    /// Waits until this process holds the lock. After a future that was dropped, [`Queue::leave`] is needed.
    async fn turn(&self) -> Result<Turn, Failure>;

    /// Holds the place longer.
    async fn renew(&self, client: &EtcdClient) -> Renewal;

    /// Gives up the place, if there is one; the error is why it stays until its time is over.
    async fn leave(&self) -> Result<(), String>;
}

/// The lock is held.
struct Turn {
    index: String,
    lease: Lease,
}

pub(crate) async fn run(session: &Session, args: LockArgs) -> Outcome {
    let mut signals = Signals::new()?;
    let client = session.client();
    let path = key_path("/mod/v2/lock", &args.key);
    let name = own_name()?;
    let has_module = tokio::select! {
        has_module = async { has_module(client, &path, &mut Patience::saying(report)).await } => has_module,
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
        take(&queue, client, &args, &mut signals).await
    } else {
        let queue = KeyQueue::new(client, &args.key, name, args.ttl);
        take(&queue, client, &args, &mut signals).await
    }
}

/// Whose place it is. To a queue two with one name are the same, so no other process may ever have it.
fn own_name() -> std::io::Result<String> {
    let random = RandomState::new().hash_one(Instant::now());
    let host = nix::unistd::gethostname()?;
    let process = std::process::id();
    // People who look at the queue see where its places come from.
    Ok(format!("{}:{process}:{random:016x}", host.to_string_lossy()))
}

/// Takes the lock, holds it for what was asked for, and lets go of it.
async fn take(queue: &impl Queue, client: &EtcdClient, args: &LockArgs, signals: &mut Signals) -> Outcome {
    let turn = tokio::select! {
        turn = queue.turn() => turn?,
        received = signals.next() => {
            let code = received?.exit_code();
            // It may be the holder, and not know it yet.
            leave(queue, signals, Duration::from_secs(args.ttl)).await;
            return Ok(code);
        }
    };
    let last = Cell::new(turn.lease);
    let held = hold(queue, client, args, &turn, &last, signals).await;
    // What is over by now is left alone: it may take long to reach a store that could not be reached.
    let left = last.get().last_moment().remaining();
    if !left.is_zero() {
        leave(queue, signals, left).await;
    }
    held
}

/// Holds the lock while the command runs, or until a signal. Notes each renewal in `last`.
async fn hold(
    queue: &impl Queue,
    client: &EtcdClient,
    args: &LockArgs,
    turn: &Turn,
    last: &Cell<Lease>,
    signals: &mut Signals,
) -> Outcome {
    print_line(&turn.index)?;
    let client = client.clone().with_limit(turn.lease.longest_try());
    let renew = async || queue.renew(&client).await;
    let Some((program, words)) = args.command.split_first() else {
        return tokio::select! {
            loss = turn.lease.keep(renew, |lease| last.set(lease)) => Err(lost(&loss)),
            received = signals.next() => Ok(received.map(|_| 0)?),
        };
    };
    let variables = [(INDEX, turn.index.clone())];
    let child = Child::start(program, words, &variables, Some(turn.lease))?;
    let kept = turn.lease.keep(renew, |lease| {
        last.set(lease);
        child.hold(lease);
    });
    tokio::pin!(kept);
    let mut loss = None;
    loop {
        tokio::select! {
            ended = child.ended() => {
                let ended = ended?;
                let late = Loss::Late(None);
                let loss = loss.as_ref().unwrap_or(&late);
                return if ended.is_cut { Err(lost(loss)) } else { Ok(ended.code) };
            }
            received = signals.next() => child.pass_on(received?),
            why = &mut kept, if loss.is_none() => {
                // The end of its time is known to whoever guards the command.
                if why == Loss::Gone {
                    child.lose();
                }
                loss = Some(why);
            }
        }
    }
}

/// Gives up a place at once instead of at the end of its time.
async fn leave(queue: &impl Queue, signals: &mut Signals, limit: Duration) {
    signals.forget();
    let left = tokio::select! {
        left = tokio::time::timeout(limit, queue.leave()) => left,
        // Whoever asks a second time does not want to wait.
        _ = signals.next() => return,
    };
    if let Err(why) = left.unwrap_or_else(|_| Err("the store does not answer".to_owned())) {
        report(&format!("the lock stays until its time is over: {why}"));
    }
}

fn lost(loss: &Loss) -> Failure {
    Failure::new(FAILED, anyhow::anyhow!("the lock is lost: {loss}"))
}
