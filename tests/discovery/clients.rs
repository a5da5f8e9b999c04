//! Supervises one store client per host, restarting any that exits.

use std::path::PathBuf;
use std::process::Command;
use std::sync::mpsc::{RecvTimeoutError, Sender, channel};
use std::sync::{Arc, Mutex, MutexGuard, PoisonError};
use std::thread::JoinHandle;
use std::time::Duration;

use berth_harness::{Berth, Process};
use nix::sys::signal::Signal;

/// Interval between checks of the client processes.
const POLL_INTERVAL: Duration = Duration::from_millis(100);

/// The supervised client processes. They are stopped on drop.
#[derive(Debug)]
pub(crate) struct ClientSupervisor {
    all: Arc<Mutex<Vec<Process>>>,
    /// Dropping this sender stops the thread that supervises the clients. No message is ever sent.
    stop_sender: Option<Sender<()>>,
    thread: Option<JoinHandle<()>>,
}

/// A callback that receives the client processes each time their supervisor thread checks them, before it
/// restarts those that have exited.
pub(crate) type PollHook = Box<dyn FnMut(&mut [Process]) + Send>;

impl ClientSupervisor {
    /// Starts one client per command line, each logging to the corresponding file.
    pub(crate) fn start(commands: Vec<Vec<String>>, logs: Vec<PathBuf>, mut on_poll: PollHook) -> ClientSupervisor {
        let count = commands.len();
        let spawn = move |at: usize| {
            // Delete the log left by this client's previous run.
            drop(std::fs::remove_file(&logs[at]));
            let mut client = Command::new("ip");
            Process::start(client.args(&commands[at]), &logs[at])
        };
        let all: Vec<Process> = (0..count).map(&spawn).collect();
        let all = Arc::new(Mutex::new(all));
        let (stop_sender, stop_receiver) = channel();
        let clients = Arc::clone(&all);
        let thread = std::thread::spawn(move || {
            while stop_receiver.recv_timeout(POLL_INTERVAL) == Err(RecvTimeoutError::Timeout) {
                let mut clients = lock_clients(&clients);
                on_poll(&mut clients);
                for (at, client) in clients.iter_mut().enumerate() {
                    if client.exit_status().is_some() {
                        *client = spawn(at);
                    }
                }
            }
        });
        ClientSupervisor {
            all,
            stop_sender: Some(stop_sender),
            thread: Some(thread),
        }
    }

    /// Sends a signal to a host's client.
    pub(crate) fn signal(&self, host: u8, signal: Signal) {
        lock_clients(&self.all)[usize::from(host)].signal(signal);
    }

    /// Stops all clients.
    pub(crate) fn stop(&mut self) {
        self.stop_sender = None;
        if let Some(thread) = self.thread.take() {
            // Ignore the join result: if the supervisor thread panicked, its message has already been printed.
            drop(thread.join());
        }
        let mut clients = lock_clients(&self.all);
        for client in clients.iter() {
            client.signal(Signal::SIGTERM);
            client.signal(Signal::SIGCONT);
        }
        clients.clear();
    }
}

impl Drop for ClientSupervisor {
    fn drop(&mut self) {
        self.stop();
    }
}

fn lock_clients(clients: &Mutex<Vec<Process>>) -> MutexGuard<'_, Vec<Process>> {
    clients.lock().unwrap_or_else(PoisonError::into_inner)
}

/// The `ip` arguments that run a client in a network namespace. `ip netns exec` execs the client, so signals
/// reach it directly.
pub(crate) fn netns_exec_args(berth: &Berth, host: &str, stores: &str, args: &[&str]) -> Vec<String> {
    let client = ["netns", "exec", host, berth.program().to_str().unwrap()];
    let all = [&client[..], &["--endpoints", stores], args].concat();
    all.into_iter().map(str::to_owned).collect()
}
