//! One election candidate per host is killed, paused and partitioned at random. No two may claim leadership
//! at the same time.

use std::path::PathBuf;
use std::sync::{Arc, Mutex, PoisonError};
use std::time::{Duration, Instant};

use berth_harness::{Berth, Process, Scratch};
use nix::sys::signal::Signal;

use crate::clients::{ClientSupervisor, netns_exec_args};

/// TTL of the election leader's key, in seconds. A leader that cannot renew the key must report that it lost
/// leadership within the last quarter of the TTL, so that quarter must be long enough on a busy machine.
const LEADER_KEY_TTL_SECS: &str = "8";

/// Grace period for an election candidate resumed after SIGSTOP to notice that the leader has changed. The
/// candidate takes no action until then.
const RESUME_GRACE: Duration = Duration::from_secs(2);

/// The election candidates, one per host.
#[derive(Debug)]
pub(crate) struct Candidates {
    clients: ClientSupervisor,
    leader_log: Arc<Mutex<LeaderLog>>,
    _scratch: Scratch,
}

/// The leadership claims observed so far.
#[derive(Debug, Default)]
struct LeaderLog {
    /// The candidates that became leader, in chronological order.
    leaders: Vec<String>,
    /// The full output of clients that claimed leadership simultaneously.
    conflicts: Vec<String>,
}

impl Candidates {
    /// Starts a candidate in each network namespace, named after the namespace.
    pub(crate) fn start(berth: &Berth, hosts: &[String], stores: &str) -> Candidates {
        let scratch = Scratch::new();
        let logs: Vec<PathBuf> = hosts.iter().map(|host| scratch.join(host)).collect();
        let command = |host: &String| {
            netns_exec_args(
                berth,
                host,
                stores,
                &["elect", "--ttl", LEADER_KEY_TTL_SECS, "/first", host],
            )
        };
        let leader_log = Arc::<Mutex<LeaderLog>>::default();
        let (names, shared_log) = (hosts.to_vec(), Arc::clone(&leader_log));
        let mut paused_at = vec![None; hosts.len()];
        let on_poll = move |clients: &mut [Process]| {
            let mut leader_log = shared_log.lock().unwrap_or_else(PoisonError::into_inner);
            leader_log.observe(&names, clients, &mut paused_at);
        };
        Candidates {
            clients: ClientSupervisor::start(hosts.iter().map(command).collect(), logs, Box::new(on_poll)),
            leader_log,
            _scratch: scratch,
        }
    }

    /// Sends a signal to a host's candidate, which may be the leader.
    pub(crate) fn signal(&self, host: u8, signal: Signal) {
        self.clients.signal(host, signal);
    }

    /// Stops all candidates and returns the number of leader changes.
    pub(crate) fn finish(mut self) -> usize {
        self.clients.stop();
        let leader_log = self.leader_log.lock().unwrap_or_else(PoisonError::into_inner);
        assert!(
            leader_log.conflicts.is_empty(),
            "two leaders at the same time:\n{}",
            leader_log.conflicts.join("\n")
        );
        leader_log.leaders.len()
    }
}

impl LeaderLog {
    /// Records which candidates claim to be the leader. Reads all claims twice and keeps only the unchanged
    /// ones, so that two recorded claims are known to have been held at the same time.
    fn observe(&mut self, names: &[String], clients: &mut [Process], paused_at: &mut [Option<Instant>]) {
        let mut sample = || {
            let all = names.iter().zip(clients.iter_mut()).zip(paused_at.iter_mut());
            all.map(|((name, client), paused_at)| leadership_claim(name, names, client, paused_at))
                .collect::<Vec<_>>()
        };
        let (before, after) = (sample(), sample());
        let held = names.iter().zip(before.into_iter().zip(after));
        let leading: Vec<(&String, String)> = held
            .filter_map(|(name, (before, after))| Some((name, before?, after?)))
            .filter_map(|(name, before, after)| (before == after).then_some((name, after)))
            .collect();
        if let [(name, _)] = leading.as_slice()
            && self.leaders.last() != Some(*name)
        {
            self.leaders.push((*name).clone());
        }
        if leading.len() > 1 {
            let output = leading.iter().map(|(name, output)| format!("{name}:\n{output}"));
            self.conflicts.push(output.collect());
        }
    }
}

/// Returns an election candidate's full output if it currently claims to be the leader, otherwise `None`.
fn leadership_claim(
    name: &str,
    names: &[String],
    client: &mut Process,
    paused_at: &mut Option<Instant>,
) -> Option<String> {
    let status = std::fs::read_to_string(format!("/proc/{}/stat", client.id())).unwrap_or_default();
    let state = status.rsplit_once(") ").map_or("", |(_, rest)| rest);
    if state.starts_with('T') {
        *paused_at = Some(Instant::now());
    }
    let is_awake = paused_at.is_none_or(|then| then.elapsed() > RESUME_GRACE);
    if !is_awake || client.exit_status().is_some() {
        return None;
    }
    let output = client.output();
    let is_status_line =
        |line: &&str| names.iter().any(|name| name == line) || line.contains(" is no longer the leader");
    (output.lines().rfind(is_status_line) == Some(name)).then_some(output)
}
