//! `berth elect`: leader election. Uses the server's `/mod/v2/leader` API if available, otherwise a key with
//! a TTL that holds the leader's name.

mod key_based;
mod module_based;

use std::convert::Infallible;
use std::time::Duration;

use berth_sdk::{EtcdClient, key_path};
use berth_wire::message;
use berth_wire::message::Message;
use tokio::time::timeout;

use crate::args::ElectArgs;
use crate::commands::keys::kv::StoreSession;
use crate::commands::keys::store_module::supports_module_api;
use crate::commands::lease::{Lease, RenewalResult};
use crate::plumbing::child::Signals;
use crate::plumbing::exit::{self, Failure, Outcome};
use crate::plumbing::terminal::{log_store_problem, print_diagnostic, print_raw};
use berth_services::follow::{Debounce, DirectoryWatcher, KeyValueMap, StoreBackoff};
use key_based::KeyBasedCandidate;
use module_based::LeaderApiCandidate;

/// Disables debouncing, so that each new leader is printed immediately.
const NO_DEBOUNCE: Debounce = Debounce {
    quiet: Duration::ZERO,
    max_delay: Duration::ZERO,
};

/// A candidate in a leader election.
trait Candidate {
    /// Waits until this candidate is the leader. If the future is dropped, call [`Candidate::step_down`].
    async fn campaign(&self) -> Result<Lease, Failure>;

    /// Renews the leadership lease.
    async fn renew(&self, client: &EtcdClient) -> RenewalResult;

    /// Resigns. On error, leadership is released only when the TTL expires.
    async fn step_down(&self) -> Result<(), Message>;
}

/// Campaigns under the given name until a signal arrives. Without a name, or with `--listen`, only prints the leaders.
pub(crate) async fn run(session: &StoreSession, args: ElectArgs) -> Outcome {
    let mut signals = Signals::new()?;
    let client = session.client();
    let path = key_path("/mod/v2/leader", &args.key);
    let has_module = tokio::select! {
        has_module = async { supports_module_api(client, &path, &mut StoreBackoff::with_logger(log_store_problem)).await } => has_module,
        received = signals.next() => return Ok(received.map(|_| 0)?),
    };

    // Watch the directory of queued candidates, or the election key if the store has no leader API. In both
    // cases the first value is the leader's name.
    let observed = if has_module {
        module_based::queue_directory(&args.key)
    } else {
        args.key.clone()
    };
    let mut leaders = LeaderPrinter {
        follower: DirectoryWatcher::new(client, vec![observed], NO_DEBOUNCE).with_logger(log_store_problem),
        shown: None,
    };
    let Some(name) = args.name.filter(|_| !args.listen) else {
        return tokio::select! {
            never = leaders.observe(None) => match never? {},
            received = signals.next() => Ok(received.map(|_| 0)?),
        };
    };

    // Silence the leader watcher, because the campaign loop already reports store outages.
    leaders.follower = leaders.follower.without_logging();
    let name = name.as_str();
    let ttl = args.ttl;
    if has_module {
        let candidate = LeaderApiCandidate {
            client,
            path,
            name,
            ttl,
        };
        run_candidate(client, &candidate, name, ttl, leaders, &mut signals).await
    } else {
        let candidate = KeyBasedCandidate::new(client, &args.key, name, ttl);
        run_candidate(client, &candidate, name, ttl, leaders, &mut signals).await
    }
}

/// Campaigns and leads in a loop until a signal arrives.
async fn run_candidate(
    client: &EtcdClient,
    candidate: &impl Candidate,
    name: &str,
    ttl: u64,
    mut leaders: LeaderPrinter,
    signals: &mut Signals,
) -> Outcome {
    let ended = tokio::select! {
        ended = campaign_and_lead(client, candidate, name, &mut leaders) => ended.map(|never| match never {}),
        received = signals.next() => Ok(received.map(|_| 0)?),
    };

    let stepped_down = tokio::select! {
        stepped_down = timeout(Duration::from_secs(ttl), candidate.step_down()) => stepped_down,
        // A second signal exits without waiting for the resignation to complete.
        _ = signals.next() => return ended,
    };
    let stepped_down = stepped_down.unwrap_or_else(|_| Err("the store does not respond".into()));
    // Report a failed resignation only if the campaign itself did not end with an error.
    if let Some(reason) = stepped_down.err().filter(|_| ended.is_ok()) {
        print_diagnostic(message!(
            "{name} stays in the election until its TTL expires: {}",
            reason
        ));
    }
    ended
}

async fn campaign_and_lead(
    client: &EtcdClient,
    candidate: &impl Candidate,
    name: &str,
    leaders: &mut LeaderPrinter,
) -> Result<Infallible, Failure> {
    loop {
        let lease = tokio::select! {
            lease = candidate.campaign() => lease?,
            never = leaders.observe(Some(name)) => match never? {},
        };
        leaders.show(Some(name))?;
        let client = client.clone().with_limit(lease.renewal_timeout());
        let loss = lease.keep_alive(async || candidate.renew(&client).await, |_| {}).await;
        leaders.shown = None;
        print_diagnostic(message!("{name} is no longer the leader: {}", loss));
    }
}

/// Prints the leaders of an election.
struct LeaderPrinter {
    follower: DirectoryWatcher,
    /// The last leader printed.
    shown: Option<String>,
}

impl LeaderPrinter {
    /// Watches the election and prints each new leader except `own`, this candidate. A lagging store member
    /// may still show it as leader from an earlier term, so it is printed only when it wins.
    async fn observe(&mut self, own: Option<&str>) -> Result<Infallible, Failure> {
        loop {
            let change = self.follower.next().await;
            let change = change.map_err(|failures| exit::store_failure(failures.into_error()))?;
            let leader = current_leader_name(&change.files);
            if leader.is_none() || leader != own {
                self.show(leader)?;
            }
        }
    }

    /// Prints the leader if it has changed.
    fn show(&mut self, leader: Option<&str>) -> Result<(), Failure> {
        if let Some(leader) = leader
            && self.shown.as_deref() != Some(leader)
        {
            print_raw(&format!("{leader}\n"))?;
        }
        self.shown = leader.map(str::to_owned);
        Ok(())
    }
}

/// The leader's name: the value of the first key, since candidates' keys sort in the order that they joined
/// the election.
fn current_leader_name(files: &KeyValueMap) -> Option<&str> {
    files.values().next().map(String::as_str)
}
