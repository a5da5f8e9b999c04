//! Clients on every host that stand for one election, and are killed, stopped and cut off: no two say at once that they lead.

use std::path::PathBuf;
use std::sync::{Arc, Mutex, PoisonError};
use std::time::{Duration, Instant};

use berth_harness::{Berth, Process, Scratch};
use nix::sys::signal::Signal;

use crate::clients::{Clients, on_host};

/// Seconds that a leader has without a renewal. The last quarter is what a busy machine may take until it has said that it leads no
/// longer.
const TTL: &str = "8";

/// A client that stood still finds out in this time what it has missed, and does nothing before.
const AWAKE: Duration = Duration::from_secs(2);

/// The clients, one for each host.
#[derive(Debug)]
pub(crate) struct Candidates {
    clients: Clients,
    seen: Arc<Mutex<Seen>>,
    _scratch: Scratch,
}

/// What the clients said so far.
#[derive(Debug, Default)]
struct Seen {
    /// One after the other.
    leaders: Vec<String>,
    /// Two at a time, with all that they had said.
    both: Vec<String>,
}

impl Candidates {
    /// Starts a client in each of these network namespaces, which has that name in the election.
    pub(crate) fn start(berth: &Berth, hosts: &[String], stores: &str) -> Candidates {
        let scratch = Scratch::new();
        let logs: Vec<PathBuf> = hosts.iter().map(|host| scratch.join(host)).collect();
        let command = |host: &String| on_host(berth, host, stores, &["elect", "--ttl", TTL, "/first", host]);
        let seen = Arc::<Mutex<Seen>>::default();
        let (names, notes) = (hosts.to_vec(), Arc::clone(&seen));
        let mut stood_still = vec![None; hosts.len()];
        let look = move |clients: &mut [Process]| {
            let mut seen = notes.lock().unwrap_or_else(PoisonError::into_inner);
            seen.look(&names, clients, &mut stood_still);
        };
        Candidates {
            clients: Clients::start(hosts.iter().map(command).collect(), logs, Box::new(look)),
            seen,
            _scratch: scratch,
        }
    }

    /// Something happens to the client of a host, who may lead.
    pub(crate) fn signal(&self, host: u8, signal: Signal) {
        self.clients.signal(host, signal);
    }

    /// Ends all clients; gives how often another one led.
    pub(crate) fn finish(mut self) -> usize {
        self.clients.stop();
        let seen = self.seen.lock().unwrap_or_else(PoisonError::into_inner);
        assert!(seen.both.is_empty(), "two led at once:\n{}", seen.both.join("\n"));
        seen.leaders.len()
    }
}

impl Seen {
    /// Each client is asked twice: what it says both times held in between, when the others were asked.
    fn look(&mut self, names: &[String], clients: &mut [Process], stood_still: &mut [Option<Instant>]) {
        let mut ask = || {
            let all = names.iter().zip(clients.iter_mut()).zip(stood_still.iter_mut());
            all.map(|((name, client), stood_still)| claim(name, names, client, stood_still))
                .collect::<Vec<_>>()
        };
        let (before, after) = (ask(), ask());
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
            let said = leading.iter().map(|(name, said)| format!("{name}:\n{said}"));
            self.both.push(said.collect());
        }
    }
}

/// All that a client has said, if it is that it leads.
fn claim(
    name: &str,
    names: &[String],
    client: &mut Process,
    stood_still: &mut Option<Instant>,
) -> Option<String> {
    let status = std::fs::read_to_string(format!("/proc/{}/stat", client.id())).unwrap_or_default();
    let state = status.rsplit_once(") ").map_or("", |(_, rest)| rest);
    if state.starts_with('T') {
        *stood_still = Some(Instant::now());
    }
    let is_awake = stood_still.is_none_or(|then| then.elapsed() > AWAKE);
    if !is_awake || client.ended().is_some() {
        return None;
    }
    let said = client.output();
    let tells = |line: &&str| names.iter().any(|name| name == line) || line.contains(" leads no longer");
    (said.lines().rfind(tells) == Some(name)).then_some(said)
}
