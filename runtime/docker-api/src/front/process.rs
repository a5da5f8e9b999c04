//! The front itself: gives up root and all that it does not need, then serves the listeners that the engine gave it.

use std::io;
use std::num::NonZero;
use std::os::fd::{AsFd, OwnedFd};
use std::os::unix::net::UnixListener as StdUnixListener;
use std::sync::Arc;

use berth_wire::failure::chain;
use serde::{Deserialize, Serialize};
use tokio::net::UnixListener;
use tokio::signal::unix::{SignalKind, signal};
use tokio::sync::{mpsc, watch};
use tokio::time::timeout;

use super::control::{self, ControlSocket, KEYS, MAX_DESCRIPTORS, MAX_SETTINGS_BYTES, READY, SOCKET, STOP};
use super::{Forwarder, VERSION, certificates};
use crate::config::{FrontUser, TlsFiles};
use crate::error::DaemonError;
use crate::socket::{self, DRAIN_TIMEOUT, MAX_CONNECTIONS, TcpPorts};
use crate::tls::Tls;

/// Descriptors of one connection: itself, the one that is watched, and both ends of its request's stream.
const FDS_PER_CONNECTION: usize = 4;

/// The most descriptors: two kinds of listeners with as many connections each, the listeners, and what the runtime has.
const MAX_OPEN_FILES: usize = 2 * MAX_CONNECTIONS * FDS_PER_CONNECTION + MAX_DESCRIPTORS + 64;

/// What the engine says first; the listeners come with it, the unix socket in front.
#[derive(Debug, Serialize, Deserialize)]
pub(super) struct Settings {
    version: u32,
    user: u32,
    group: u32,
    tls: Option<TlsFiles>,
}

impl Settings {
    pub(super) fn new(user: FrontUser, tls: Option<&TlsFiles>) -> Self {
        Self {
            version: VERSION,
            user: user.user,
            group: user.group,
            tls: tls.cloned(),
        }
    }

    pub(super) fn tls(&self) -> Option<&TlsFiles> {
        self.tls.as_ref()
    }
}

/// What is there before the rights are given up.
struct Listeners {
    control: OwnedFd,
    unix: StdUnixListener,
    tcp: Vec<std::net::TcpListener>,
    tls: Option<TlsFiles>,
    /// How many threads serve: the files that tell it are out of reach later.
    threads: usize,
}

/// Runs a front to its end. To be called before there is a second thread; the log is the caller's.
pub fn run() -> ! {
    let code = match prepare().and_then(serve) {
        Ok(()) => 0,
        Err(error) => {
            tracing::error!(error = chain(&error), "the front cannot go on");
            1
        }
    };
    std::process::exit(code)
}

fn prepare() -> Result<Listeners, DaemonError> {
    let failed = DaemonError::Front;
    berth_exec::close_inherited_fds().map_err(failed)?;
    let control = io::stdin().as_fd().try_clone_to_owned().map_err(failed)?;
    // One end of the control socket is enough; nothing is read from standard input.
    rustix::stdio::dup2_stdin(io::stdout()).map_err(|error| failed(error.into()))?;
    let received = control::receive(control.as_fd(), MAX_SETTINGS_BYTES);
    let (message, descriptors) = received.map_err(|error| failed(error.into()))?;
    let settings: Settings = serde_json::from_slice(&message).map_err(|error| failed(error.into()))?;
    if settings.version != VERSION || settings.user == 0 || settings.group == 0 {
        return Err(failed(io::Error::other(
            "settings of another version, or of root",
        )));
    }
    let threads = std::thread::available_parallelism().map_or(1, NonZero::get);
    let files = u64::try_from(MAX_OPEN_FILES).unwrap_or(u64::MAX);
    berth_exec::drop_privileges(settings.user, settings.group, files).map_err(failed)?;
    let mut listeners = descriptors.into_iter();
    let unix = listeners
        .next()
        .ok_or_else(|| failed(io::ErrorKind::InvalidInput.into()))?;
    Ok(Listeners {
        control,
        unix: unix.into(),
        tcp: listeners.map(Into::into).collect(),
        tls: settings.tls,
        threads,
    })
}

fn serve(listeners: Listeners) -> Result<(), DaemonError> {
    let runtime = tokio::runtime::Builder::new_multi_thread()
        .worker_threads(listeners.threads)
        .enable_all()
        .build()
        .map_err(DaemonError::Front)?;
    // All threads are there, and nothing that a client sent has been read.
    berth_exec::install_seccomp_filter().map_err(DaemonError::Front)?;
    runtime.block_on(serve_listeners(listeners))
}

async fn serve_listeners(listeners: Listeners) -> Result<(), DaemonError> {
    let failed = DaemonError::Front;
    // A supervisor sends these to all processes; the engine says when this one is to end.
    let _ignored_signals = [
        signal(SignalKind::terminate()).map_err(failed)?,
        signal(SignalKind::interrupt()).map_err(failed)?,
        signal(SignalKind::hangup()).map_err(failed)?,
    ];
    let control = Arc::new(ControlSocket::new(listeners.control).map_err(failed)?);
    let unix = UnixListener::from_std(listeners.unix).map_err(failed)?;
    let tls = match listeners.tls {
        Some(files) => Some((first_certificates(&control, &files).await?, files)),
        None => None,
    };
    let tcp = tls
        .as_ref()
        .map(|(tls, _)| TcpPorts::from_std(listeners.tcp, tls.clone()))
        .transpose()
        .map_err(failed)?;
    let (stop, stopped) = watch::channel(false);
    control.send(READY, &[]).await.map_err(failed)?;
    let (drain_guard, mut drained) = mpsc::channel(1);
    let service = Arc::new(Forwarder::new(Arc::clone(&control), drain_guard));
    let (listener_tx, new_listeners) = mpsc::channel(1);
    tokio::spawn(handle_control_messages(control, stop, listener_tx, tls));
    socket::serve((unix, new_listeners), tcp, service, stopped).await;
    // What the engine has said last is on its way to attached clients.
    drop(timeout(DRAIN_TIMEOUT, drained.recv()).await);
    Ok(())
}

/// The certificates that the front begins with.
async fn first_certificates(control: &ControlSocket, files: &TlsFiles) -> Result<Tls, DaemonError> {
    let (message, descriptors) = control.receive().await.map_err(DaemonError::Front)?;
    if message != KEYS {
        return Err(DaemonError::Front(io::Error::other("no certificates came")));
    }
    Ok(Tls::from_config(certificates::receive(descriptors, files).await?))
}

/// Ends as the engine says, and at once when the engine is gone: nobody could answer any more.
async fn handle_control_messages(
    control: Arc<ControlSocket>,
    stop: watch::Sender<bool>,
    listener_tx: mpsc::Sender<UnixListener>,
    tls: Option<(Tls, TlsFiles)>,
) {
    loop {
        match control.receive().await {
            Ok((message, _)) if message == STOP => {
                stop.send_replace(true);
            }
            Ok((message, descriptors)) if message == KEYS => {
                if let Some((tls, files)) = &tls {
                    reload_certificates(tls, descriptors, files).await;
                }
            }
            Ok((message, descriptors)) if message == SOCKET => {
                let sockets = descriptors.into_iter().map(StdUnixListener::from);
                for listener in sockets.filter_map(|socket| UnixListener::from_std(socket).ok()) {
                    // Nobody serves any more when the front is about to end.
                    drop(listener_tx.send(listener).await);
                }
            }
            Ok((message, _)) if !message.is_empty() => tracing::debug!("an unknown word of the engine"),
            Ok(_) | Err(_) if *stop.borrow() => return,
            // Nothing is said: the engine was who took it down.
            Ok(_) | Err(_) => std::process::exit(1),
        }
    }
}

async fn reload_certificates(tls: &Tls, descriptors: Vec<OwnedFd>, files: &TlsFiles) {
    match certificates::receive(descriptors, files).await {
        Ok(config) => tls.replace(config),
        Err(error) => tracing::error!(
            error = chain(&error),
            "new certificates of the TCP ports cannot be used; going on with the old ones"
        ),
    }
}
