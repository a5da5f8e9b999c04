//! Runs the checks of a container's registrations. One gates its registration, and never the container's health.

use std::net::{IpAddr, SocketAddr};
use std::time::Duration;

use berth_probe::Request;
use berth_wire::registration::details::{CheckState, CheckStatus};
use futures_util::StreamExt;
use futures_util::stream::FuturesUnordered;
use serde::{Deserialize, Serialize};
use tokio::time::{Instant, sleep_until, timeout};

use crate::caller::Caller;

/// Longer output is cut, since every host caches it.
const MAX_OUTPUT_BYTES: usize = 1024;
/// A TTL or interval counts as at most this, which a timer can hold.
const MAX_DELAY: Duration = Duration::from_secs(365 * 86_400);
/// With this status, an app asks for fewer requests.
const TOO_MANY_REQUESTS: u16 = 429;

#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub(super) enum Kind {
    /// It fails after this time without a heartbeat.
    Ttl(Duration),
    Probe(Probe),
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

#[derive(Debug, Clone, Serialize, Deserialize)]
pub(super) struct Check {
    /// What other hosts know. Only a new status changes it, so that a heartbeat writes nothing.
    pub(super) state: CheckState,
    pub(super) kind: Kind,
    #[serde(skip)]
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

#[derive(Debug, Clone, Copy, Default, PartialEq, Eq)]
enum Step {
    #[default]
    New,
    Due(Instant),
    /// A probe that has begun at this time is under way.
    Probing(Instant),
    /// The TTL has ended.
    Expired,
}

/// A probe to run for the check with this ID.
pub(super) struct Due {
    pub(super) id: String,
    pub(super) began: Instant,
    probe: Probe,
    address: IpAddr,
}

fn after(delay: Duration) -> Step {
    Step::Due(Instant::now() + delay.min(MAX_DELAY))
}

impl Check {
    pub(super) fn new(state: CheckState, kind: Kind) -> Self {
        let run = Run::default();
        Self { state, kind, run }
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
        match (&self.kind, self.run.step) {
            (_, Step::Due(time)) if now < time => return Some(time),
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
                due.push(Due {
                    id: self.state.id.clone(),
                    began: now,
                    probe: probe.clone(),
                    address,
                });
                self.run.step = Step::Probing(now);
            }
        }
        None
    }

    /// Whether the result of this probe still counts.
    pub(super) fn awaits(&self, due: &Due) -> bool {
        self.state.id == due.id && self.run.step == Step::Probing(due.began)
    }
}

async fn run_probe(due: Due) -> (Due, CheckStatus, String) {
    let request = match due.probe.protocol {
        Protocol::Tcp => Request::Tcp,
        Protocol::Http { ref path, is_secure } => Request::Http { path, is_secure },
        Protocol::Grpc { ref service, is_secure } => Request::Grpc { service, is_secure },
    };
    let (address, limit) = (
        SocketAddr::new(due.address, due.probe.port),
        due.probe.timeout.min(MAX_DELAY),
    );
    let (status, output) = match timeout(limit, berth_probe::probe(address, request)).await {
        Ok(outcome) if outcome.is_healthy => (CheckStatus::Passing, outcome.output),
        Ok(outcome) if outcome.status == Some(TOO_MANY_REQUESTS) => (CheckStatus::Warning, outcome.output),
        Ok(outcome) => (CheckStatus::Critical, outcome.output),
        Err(_) => (
            CheckStatus::Critical,
            format!("{address}: no response within {limit:?}"),
        ),
    };
    (due, status, output)
}

/// Runs until the container's socket is closed.
pub(crate) async fn run_checks(caller: &Caller) {
    let (registry, mut container) = (&caller.registry, caller.container.clone());
    let mut probes = FuturesUnordered::new();
    loop {
        let (due, next) = registry.advance();
        probes.extend(due.into_iter().map(|due| Box::pin(run_probe(due))));
        tokio::select! {
            () = sleep_until(next.unwrap_or_else(Instant::now)), if next.is_some() => {}
            () = registry.written.notified() => {}
            Some((due, status, output)) = probes.next() => registry.record_probe(&due, status, &output),
            Ok(()) = container.changed() => registry.revalidate(&caller.container()),
        }
    }
}
