//! `berth register`: processes that are no containers, found as those are. The announcer keeps their keys; here it is told which
//! of them run and work.

mod board;
mod file;
mod health;

use std::fs::Metadata;
use std::os::unix::fs::MetadataExt;
use std::path::Path;
use std::sync::Arc;
use std::time::Duration;

use nix::sys::signal::Signal;
use tokio::signal::unix::{SignalKind, signal};
use tokio::sync::{oneshot, watch};
use tokio::task::JoinHandle;
use tokio::time::{sleep, timeout};

use crate::args::{RegisterArgs, ServiceFlags};
use crate::child::{Child, Signals};
use crate::daemon::log;
use crate::exit::{Failure, Outcome};
use crate::keys::kv::Session;
use crate::terminal::{StopSignals, report};
use berth_discovery::announce::{Announcer, KeysAtShutdown, RegisteredKeys};
use board::Board;

/// Longest time that a signal waits until the keys are gone. What is left goes by its time to live.
const LONGEST_PARTING: Duration = Duration::from_secs(5);

/// Time between two looks whether the file of services has changed.
const LOOK: Duration = Duration::from_secs(1);

pub(crate) async fn run(session: &Session, args: RegisterArgs) -> Outcome {
    let services = services(&args).map_err(Failure::usage)?;
    // Beside the output of a command only what is wrong is told.
    log::to_stderr_at(if args.command.is_empty() {
        log::Level::Info
    } else {
        log::Level::Warn
    });
    let (running, told) = watch::channel(Arc::default());
    let mut board = Board::new(running);
    let Some((program, words)) = args.command.split_first() else {
        let mut end = StopSignals::new()?;
        board.replace(services);
        let keys = Keys::keep(session, &args, told);
        tokio::select! {
            failure = follow(&mut board, args.file.as_deref()) => return failure,
            _ = end.next() => {}
        }
        keys.take().await;
        return Ok(0);
    };
    let mut signals = Signals::new()?;
    let mut keys = Some(Keys::keep(session, &args, told));
    let child = Child::start(program, words, &[], None)?;
    board.replace(services);
    loop {
        tokio::select! {
            ended = child.ended() => {
                if let Some(keys) = keys.take() {
                    keys.take().await;
                }
                return Ok(ended?.code);
            }
            received = signals.next() => {
                let received = received?;
                let ends = matches!(received.signal, Signal::SIGINT | Signal::SIGTERM | Signal::SIGQUIT);
                if let Some(keys) = keys.take_if(|_| ends) {
                    // Whoever asks a second time does not want to wait.
                    tokio::select! {
                        () = keys.take() => {}
                        _ = signals.next() => {}
                    }
                }
                child.pass_on(received);
            }
            failure = follow(&mut board, args.file.as_deref()), if keys.is_some() => {
                // The command goes on as it is registered.
                if let Err(Failure { error: Some(error), .. }) = failure {
                    report(&format!("{error:#}"));
                }
            }
        }
    }
}

fn services(args: &RegisterArgs) -> Result<Vec<ServiceFlags>, String> {
    match &args.file {
        Some(file) => file::load(file),
        None => Ok(vec![args.service.clone()]),
    }
}

/// Keeps the list of what works up to date, and reads the file anew when it has changed. It ends only when signals cannot be
/// waited for.
async fn follow(board: &mut Board, file: Option<&Path>) -> Outcome {
    let Some(file) = file else {
        board.follow().await;
        return Ok(0);
    };
    let mut anew = signal(SignalKind::hangup())?;
    // The first look reads it again: it may have changed since.
    let mut seen = None;
    loop {
        tokio::select! {
            () = board.follow() => {}
            _ = anew.recv() => {}
            () = changed(file, seen) => {}
        }
        seen = stamp(file);
        match file::load(file) {
            Ok(services) => board.replace(services),
            Err(why) => report(&format!("the services stay as they are: {why}")),
        }
    }
}

/// What is another one when somebody has saved a file.
type Stamp = Option<(u64, u64, i64, i64)>;

fn stamp(file: &Path) -> Stamp {
    let stamp = |data: Metadata| (data.ino(), data.len(), data.mtime(), data.mtime_nsec());
    std::fs::metadata(file).ok().map(stamp)
}

async fn changed(file: &Path, seen: Stamp) {
    while stamp(file) == seen {
        sleep(LOOK).await;
    }
}

/// The announcer at work.
struct Keys {
    announcer: JoinHandle<()>,
    stop: oneshot::Sender<KeysAtShutdown>,
}

impl Keys {
    fn keep(
        session: &Session,
        args: &RegisterArgs,
        told: watch::Receiver<berth_wire::registration::Registrations>,
    ) -> Self {
        // The next process does without a list: what one that was killed has left goes with its lease.
        let registered = RegisteredKeys::of_this_process();
        let store = session.client().clone();
        let announcer = Announcer::new(store, &args.prefix, args.ttl, None, registered)
            .with_layouts(args.registry_layout.clone());
        let (stop, stopped) = oneshot::channel();
        Self {
            announcer: tokio::spawn(announcer.run(told, stopped)),
            stop,
        }
    }

    /// Takes the keys away.
    async fn take(self) {
        let Self { announcer, stop } = self;
        // One that has ended has none.
        let _ = stop.send(KeysAtShutdown::TakeKeys);
        if timeout(LONGEST_PARTING, announcer).await.is_err() {
            report("the store does not answer, the keys are left to their time to live");
        }
    }
}
