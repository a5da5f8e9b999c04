//! `berth register`: makes non-container processes discoverable like containers. This module reports their
//! health to the announcer, the task that writes and renews their keys in the store.

mod file;
mod health;
mod in_container;
mod registry;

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
use crate::commands::keys::kv::StoreSession;
use crate::plumbing::child::{Child, Signals};
use crate::plumbing::exit::{Failure, Outcome};
use crate::plumbing::log;
use crate::plumbing::terminal::{StopSignals, print_diagnostic};
use berth_services::announce::{Announcer, KeysAtShutdown, RegisteredKeys};
use berth_services::layout::RegistryLayout;
use registry::LocalRegistry;

/// Timeout for deleting the keys after a signal. Remaining keys expire by TTL.
const DEREGISTER_TIMEOUT: Duration = Duration::from_secs(5);

/// Poll interval for the services file.
const FILE_POLL_INTERVAL: Duration = Duration::from_secs(1);

/// Keeps the services registered until a signal arrives or, with a command, until that exits. Returns its exit code.
pub(crate) async fn run(session: &StoreSession, args: RegisterArgs) -> Outcome {
    let services = load_services(&args).map_err(Failure::usage)?;
    // When running a child command, log only warnings and errors, to avoid cluttering its output.
    log::init_stderr_with_level(if args.command.is_empty() {
        log::Level::Info
    } else {
        log::Level::Warn
    });

    let is_in_container = in_container::is_keys_socket(session.client()).await;
    let has_tags = services.iter().any(|service| !service.tag.is_empty());
    if is_in_container && (has_tags || args.registry_layout != [RegistryLayout::Plain]) {
        print_diagnostic("tags and layouts have no effect in a container: set SERVICE_TAGS on the container");
    }

    let (running, registrations) = watch::channel(Arc::default());
    let mut registry = LocalRegistry::new(running);
    let Some((program, program_args)) = args.command.split_first() else {
        let mut stop_signals = StopSignals::new()?;
        registry.replace(services);
        let announcer = AnnouncerHandle::spawn(session, &args, is_in_container, registrations);
        tokio::select! {
            failure = watch_health_and_file(&mut registry, args.file.as_deref()) => return failure,
            _ = stop_signals.next() => {}
        }
        announcer.deregister().await;
        return Ok(0);
    };

    // `announcer` becomes `None` once the services are deregistered.
    let mut signals = Signals::new()?;
    let mut announcer = Some(AnnouncerHandle::spawn(session, &args, is_in_container, registrations));
    let child = Child::start(program, program_args, &[], None)?;
    registry.replace(services);

    loop {
        tokio::select! {
            ended = child.wait_for_exit() => {
                if let Some(announcer) = announcer.take() {
                    announcer.deregister().await;
                }
                return Ok(ended?.code);
            }
            received = signals.next() => {
                let received = received?;
                let is_terminating = matches!(received.signal, Signal::SIGINT | Signal::SIGTERM | Signal::SIGQUIT);
                if let Some(announcer) = announcer.take_if(|_| is_terminating) {
                    // Deregister the services before forwarding the signal, unless a second signal interrupts the wait.
                    tokio::select! {
                        () = announcer.deregister() => {}
                        _ = signals.next() => {}
                    }
                }
                child.forward_signal(received);
            }
            failure = watch_health_and_file(&mut registry, args.file.as_deref()), if announcer.is_some() => {
                // Report the error without exiting, so that the child command keeps running and stays registered.
                if let Err(Failure { error: Some(error), .. }) = failure {
                    print_diagnostic(crate::plumbing::exit::error_message(&error));
                }
            }
        }
    }
}

fn load_services(args: &RegisterArgs) -> Result<Vec<ServiceFlags>, String> {
    match &args.file {
        Some(file) => file::load(file),
        None => Ok(vec![args.service.clone()]),
    }
}

/// Keeps service health up to date and reloads the services file on change. Returns only if the signal
/// handler cannot be installed.
async fn watch_health_and_file(registry: &mut LocalRegistry, file: Option<&Path>) -> Outcome {
    let Some(file) = file else {
        registry.publish_health_changes().await;
        return Ok(0);
    };
    let mut sighup = signal(SignalKind::hangup())?;
    // `None` forces a reload on the first poll, because the services file may have changed since startup.
    let mut last_stamp = None;
    loop {
        tokio::select! {
            () = registry.publish_health_changes() => {}
            _ = sighup.recv() => {}
            () = wait_for_file_change(file, last_stamp) => {}
        }
        last_stamp = read_file_stamp(file);
        match file::load(file) {
            Ok(services) => registry.replace(services),
            Err(why) => print_diagnostic(format!("keeping the current services: {why}")),
        }
    }
}

/// Inode, size and mtime of a file, for change detection.
type FileStamp = Option<(u64, u64, i64, i64)>;

fn read_file_stamp(file: &Path) -> FileStamp {
    let stamp = |data: Metadata| (data.ino(), data.len(), data.mtime(), data.mtime_nsec());
    std::fs::metadata(file).ok().map(stamp)
}

async fn wait_for_file_change(file: &Path, last_stamp: FileStamp) {
    while read_file_stamp(file) == last_stamp {
        sleep(FILE_POLL_INTERVAL).await;
    }
}

/// Handle to the announcer, the task that keeps the services registered in the store.
struct AnnouncerHandle {
    announcer: JoinHandle<()>,
    stop: oneshot::Sender<KeysAtShutdown>,
}

impl AnnouncerHandle {
    fn spawn(
        session: &StoreSession,
        args: &RegisterArgs,
        is_in_container: bool,
        registrations: watch::Receiver<berth_wire::registration::Registrations>,
    ) -> Self {
        let store = session.client().clone();
        let (stop, stopped) = oneshot::channel();
        let announcer = if is_in_container {
            berth_futures::spawn(in_container::run(
                store,
                args.prefix.clone(),
                args.ttl,
                registrations,
                stopped,
            ))
        } else {
            // Track the registered keys only in memory: if this process is killed, they expire by TTL.
            let announcer = Announcer::new(store, &args.prefix, args.ttl, None, RegisteredKeys::in_memory());
            berth_futures::spawn(
                announcer
                    .with_layouts(args.registry_layout.clone())
                    .run(registrations, stopped),
            )
        };
        Self { announcer, stop }
    }

    /// Stops the registration task and deletes the services' keys from the store.
    async fn deregister(self) {
        let Self { announcer, stop } = self;
        // Ignore a send error: it means that the registration task has already exited, leaving no keys to delete.
        let _ = stop.send(KeysAtShutdown::Delete);
        if timeout(DEREGISTER_TIMEOUT, announcer).await.is_err() {
            print_diagnostic("the store does not respond, the keys are left to expire");
        }
    }
}
