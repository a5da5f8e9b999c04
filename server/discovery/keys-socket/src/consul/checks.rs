//! Runs the checks of a container's registrations. One gates its registration, and never the container's health.

mod stored;

use std::fmt;
use std::net::{IpAddr, SocketAddr};
use std::time::Duration;

use berth_probe::{Options, Request};
use berth_wire::registration::details::{CheckState, CheckStatus};
use futures_util::StreamExt;
use futures_util::stream::FuturesUnordered;
use serde::{Deserialize, Serialize};
use tokio::sync::{Semaphore, watch};
use tokio::time::{Instant, sleep_until, timeout};

use crate::caller::Caller;
use stored::StoredCheck;

/// Longer output is cut, since every host caches it.
const MAX_OUTPUT_BYTES: usize = 1024;
/// A TTL or interval counts as at most this, which a timer can hold.
const MAX_DELAY: Duration = Duration::from_secs(365 * 86_400);
/// A container's further probes wait, within their timeout.
const MAX_OPEN_PROBES: usize = 32;
/// With this status, an app asks for fewer requests.
const TOO_MANY_REQUESTS: u16 = 429;

#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub(super) enum Kind {
    /// It fails after this time without a heartbeat.
    Ttl(Duration),
    Probe(Probe),
}

impl Kind {
    /// Whether both ask the same of the app, whatever their times.
    fn has_same_target(&self, other: &Self) -> bool {
        match (self, other) {
            (Self::Ttl(_), Self::Ttl(_)) => true,
            (Self::Probe(one), Self::Probe(other)) => (&one.protocol, one.port) == (&other.protocol, other.port),
            (Self::Ttl(_), Self::Probe(_)) | (Self::Probe(_), Self::Ttl(_)) => false,
        }
    }
}

#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub(super) struct Probe {
    pub(super) protocol: Protocol,
    pub(super) port: u16,
    pub(super) interval: Duration,
    pub(super) timeout: Duration,
    /// The results in a row that change the status.
    pub(super) successes: u32,
    pub(super) failures: u32,
}

#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub(super) enum Protocol {
    Tcp,
    Http { path: String, is_secure: bool },
    Grpc { service: String, is_secure: bool },
}

/// What a probe says to the container, beside its path. It is never published, since it may hold a password.
#[derive(Clone, Default, PartialEq, Eq, Serialize, Deserialize)]
#[serde(default)]
pub(super) struct Message {
    /// `None` for the address that is probed.
    pub(super) host: Option<String>,
    pub(super) server_name: Option<String>,
    /// `None` for GET.
    pub(super) method: Option<String>,
    /// `Host` is also among them if the check has set it.
    pub(super) headers: Vec<(String, String)>,
    pub(super) body: String,
}

impl fmt::Debug for Message {
    fn fmt(&self, formatter: &mut fmt::Formatter<'_>) -> fmt::Result {
        formatter.debug_struct("Message").finish_non_exhaustive()
    }
}

impl Message {
    fn options(&self) -> Options<'_> {
        Options {
            host: self.host.as_deref(),
            server_name: self.server_name.as_deref(),
            method: self.method.as_deref(),
            headers: &self.headers,
            body: &self.body,
        }
    }
}

#[derive(Debug, Clone, Serialize, Deserialize)]
#[serde(try_from = "serde_json::Value", into = "StoredCheck")]
pub(super) struct Check {
    /// What other hosts know. Only a new status changes it, so that a heartbeat writes nothing.
    pub(super) state: CheckState,
    pub(super) kind: Kind,
    pub(super) message: Message,
    /// It was registered by a request of its own, so it stays when its service registers again.
    pub(super) is_separate: bool,
    pub(super) run: Run,
}

/// What starts anew with the engine, since an app could send no heartbeat without one.
#[derive(Debug, Clone, Default)]
pub(super) struct Run {
    /// The last result's text.
    pub(super) output: Option<String>,
    step: Step,
    /// How many results in a row have differed from the status.
    streak: u32,
}

#[derive(Debug, Clone, Default)]
enum Step {
    #[default]
    New,
    Due(Instant),
    /// A probe is under way, and ends when this is dropped.
    Probing(watch::Sender<()>),
    /// The TTL has ended.
    Expired,
}

/// Ties a probe to the check that awaits it.
pub(super) type Ticket = watch::Receiver<()>;

/// A probe to run.
pub(super) struct Due {
    ticket: Ticket,
    probe: Probe,
    message: Message,
    address: IpAddr,
}

fn after(delay: Duration) -> Step {
    Step::Due(Instant::now() + delay.min(MAX_DELAY))
}

impl Check {
    pub(super) fn new(state: CheckState, kind: Kind, message: Message) -> Self {
        Self {
            state,
            kind,
            message,
            is_separate: false,
            run: Run::default(),
        }
    }

    /// Keeps the status of `old` if that is the same check, or an app that registers again and again would drop out
    /// each time. As with Consul, this overrides the `Status` of the new definition.
    pub(super) fn resume(&mut self, old: &Self) {
        if old.state.id != self.state.id || !old.kind.has_same_target(&self.kind) {
            return;
        }
        // With other times, a definition's own `Status` counts.
        if old.kind != self.kind && self.state.status != CheckStatus::Critical {
            return;
        }

        self.state.status = old.state.status;
        self.state.output.clone_from(&old.state.output);
        // New times begin now, and a new message is sent at once.
        if (&old.kind, &old.message) == (&self.kind, &self.message) {
            self.run = old.run.clone();
        }
    }

    /// Takes a heartbeat, or a probe's result.
    pub(super) fn record(&mut self, status: CheckStatus, output: &str) {
        let (delay, needed) = match &self.kind {
            Kind::Ttl(ttl) => (*ttl, 0),
            Kind::Probe(probe) if status == CheckStatus::Critical => (probe.interval, probe.failures),
            Kind::Probe(probe) => (probe.interval, probe.successes),
        };
        let end = (0..=MAX_OUTPUT_BYTES.min(output.len())).rfind(|end| output.is_char_boundary(*end));
        let output = &output[..end.unwrap_or_default()];
        let streak = if status == self.state.status {
            0
        } else {
            self.run.streak + 1
        };
        let is_first = self.run.output.is_none() && self.state.output.is_empty() && status == CheckStatus::Critical;
        self.run = Run {
            output: Some(output.to_owned()),
            step: after(delay),
            streak,
        };
        // A check that has never passed should say why.
        if streak >= needed.max(1) || is_first && streak == 0 {
            (self.state.status, self.state.output, self.run.streak) = (status, output.to_owned(), 0);
        }
    }

    /// Ends a TTL or begins a probe if it is time, and otherwise says when that is.
    pub(super) fn advance(&mut self, address: IpAddr, now: Instant, due: &mut Vec<Due>) -> Option<Instant> {
        match (&self.kind, &self.run.step) {
            (_, Step::Due(time)) if now < *time => return Some(*time),
            (_, Step::Probing(_) | Step::Expired) => {}
            (Kind::Ttl(ttl), Step::New) => {
                self.run.step = after(*ttl);
                return self.advance(address, now, due);
            }
            (Kind::Ttl(_), Step::Due(_)) => {
                self.record(CheckStatus::Critical, "TTL expired");
                self.run.step = Step::Expired;
            }
            (Kind::Probe(probe), Step::New | Step::Due(_)) => {
                let (awaiting, ticket) = watch::channel(());
                due.push(Due {
                    ticket,
                    probe: probe.clone(),
                    message: self.message.clone(),
                    address,
                });
                self.run.step = Step::Probing(awaiting);
            }
        }
        None
    }

    /// Whether the result of this probe still counts.
    pub(super) fn awaits(&self, ticket: &Ticket) -> bool {
        matches!(&self.run.step, Step::Probing(awaiting) if awaiting.subscribe().same_channel(ticket))
    }
}

/// `None` if the check is gone.
async fn run_probe(mut due: Due, sockets: &Semaphore) -> Option<(Ticket, CheckStatus, String)> {
    let request = match due.probe.protocol {
        Protocol::Tcp => Request::Tcp,
        Protocol::Http { ref path, is_secure } => Request::Http { path, is_secure },
        Protocol::Grpc { ref service, is_secure } => Request::Grpc { service, is_secure },
    };
    let (address, limit) = (
        SocketAddr::new(due.address, due.probe.port),
        due.probe.timeout.min(MAX_DELAY),
    );
    let probe = async {
        let _socket = sockets.acquire().await;
        berth_probe::probe_with(address, request, due.message.options()).await
    };
    let result = tokio::select! {
        result = timeout(limit, probe) => result,
        _ = due.ticket.changed() => return None,
    };
    let (status, output) = match result {
        Ok(outcome) if outcome.is_healthy => (CheckStatus::Passing, outcome.output),
        Ok(outcome) if outcome.status == Some(TOO_MANY_REQUESTS) => (CheckStatus::Warning, outcome.output),
        Ok(outcome) => (CheckStatus::Critical, outcome.output),
        Err(_) => (
            CheckStatus::Critical,
            format!("{address}: no response within {limit:?}"),
        ),
    };
    Some((due.ticket, status, output))
}

/// Runs until the container's socket is closed.
pub(crate) async fn run_checks(caller: &Caller) {
    let (registry, mut container) = (&caller.registry, caller.container.clone());
    let sockets = Semaphore::new(MAX_OPEN_PROBES);
    let mut probes = FuturesUnordered::new();
    loop {
        let (due, next) = registry.advance();
        probes.extend(due.into_iter().map(|due| Box::pin(run_probe(due, &sockets))));
        tokio::select! {
            () = sleep_until(next.unwrap_or_else(Instant::now)), if next.is_some() => {}
            () = registry.written.notified() => {}
            Some(result) = probes.next() => {
                if let Some((ticket, status, output)) = result {
                    registry.record_probe(&ticket, status, &output);
                }
            }
            Ok(()) = container.changed() => registry.revalidate(&caller.container()),
        }
    }
}
