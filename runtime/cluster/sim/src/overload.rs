//! Hosts that share a few processors, which other programs take for a while.
//!
//! The other simulators give work no cost. This one has nothing but costs: each call is a job in one bounded queue, and
//! fails if it is late. It runs the real rules of [`berth_futures::pace`] and [`slack`], in a model of the calls that they pace.

use std::cmp::Reverse;
use std::collections::{BinaryHeap, VecDeque};
use std::time::Duration;

use berth_futures::pace::{Backoff, max_probe_pause, turn};
use berth_futures::slack;
use fastrand::Rng;

const PROCESSORS: usize = 2;
/// A further job is lost, like a connection that a full backlog drops.
const MAX_QUEUED_JOBS: usize = 10_000;
/// The processor time of a TLS handshake at both ends, and of a request over an open connection.
const HANDSHAKE_COST: Duration = Duration::from_millis(1);
const REQUEST_COST: Duration = Duration::from_micros(300);

const HANDSHAKE_TIMEOUT: Duration = Duration::from_secs(1);
const RENEWAL_TIMEOUT: Duration = Duration::from_secs(2);
const RENEWAL_INTERVAL: Duration = Duration::from_secs(3);
const RENEWAL_RETRY: Duration = Duration::from_millis(600);
/// Without a renewal for this long, a host doubts its view, and asks the other hosts.
const STALE_AFTER: Duration = Duration::from_secs(7);
/// How often it then wants to ask one: 16 a second for their endpoints, and all for its list of problems.
const POLLS_PER_SECOND: u32 = 16;
const PROBE_INTERVAL_SECS: u32 = 6;
const MEMBERS: usize = 5;
const FIRST_SEARCH_PAUSE: Duration = Duration::from_millis(50);

const HOG_START: Duration = Duration::from_secs(10);
const HOG_END: Duration = Duration::from_secs(40);
/// Meanwhile each job takes this many times as long.
const HOG_FACTOR: u32 = 200;
const RUN_TIME: Duration = Duration::from_secs(160);

/// How the hosts repeat their calls.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum Pacing {
    /// As Berth does: background calls take turns, retries back off, timeouts get slack, and a late handshake is dropped.
    Adaptive,
    /// The bug that the simulator must show: fixed intervals and timeouts, and every job is done.
    Fixed,
}

#[derive(Debug, Clone, Copy, PartialEq, Eq, PartialOrd, Ord)]
enum Call {
    Renewal,
    /// A gateway's probe of one member.
    Search,
    Background,
}

#[derive(Debug, Clone, Copy, PartialEq, Eq, PartialOrd, Ord)]
struct Job {
    host: usize,
    call: Call,
    started: Duration,
    deadline: Duration,
    is_handshake: bool,
}

#[derive(Debug, Clone, Copy, PartialEq, Eq, PartialOrd, Ord)]
enum Event {
    Due(usize, Call),
    Processed(Job),
    TimedOut(Job),
}

struct Host {
    renewed: Duration,
    /// A renewal that has timed out takes its connection along.
    is_connected: bool,
    /// The start of the renewal and of the background call that it waits for.
    renewal: Option<Duration>,
    background: Option<Duration>,
    next_search: Duration,
    /// The slack, and when it was set.
    slack: (Duration, Duration),
    renewal_backoff: Backoff,
    search_backoff: Backoff,
}

struct Machine {
    pacing: Pacing,
    now: Duration,
    random: Rng,
    events: BinaryHeap<Reverse<(Duration, Event)>>,
    queue: VecDeque<Job>,
    idle_processors: usize,
    host_count: u32,
    hosts: Vec<Host>,
}

/// How long after the other programs have ended all hosts renew their leases for good. `None` if they still do not after
/// two minutes.
#[must_use]
pub fn run_overload(seed: u64, host_count: u32, pacing: Pacing) -> Option<Duration> {
    let mut machine = Machine::new(seed, host_count, pacing);
    let mut recovered = HOG_END;
    for second in HOG_END.as_secs()..=RUN_TIME.as_secs() {
        machine.run_until(Duration::from_secs(second));
        if (0..machine.hosts.len()).any(|host| machine.is_stale(host)) {
            recovered = Duration::from_secs(second + 1);
        }
    }
    (recovered <= RUN_TIME).then(|| recovered - HOG_END)
}

impl Machine {
    fn new(seed: u64, host_count: u32, pacing: Pacing) -> Self {
        let host = |_| Host {
            renewed: Duration::ZERO,
            is_connected: true,
            renewal: None,
            background: None,
            next_search: Duration::ZERO,
            slack: (Duration::ZERO, Duration::ZERO),
            renewal_backoff: Backoff::new(RENEWAL_RETRY, RENEWAL_RETRY),
            search_backoff: Backoff::new(FIRST_SEARCH_PAUSE, max_probe_pause(host_count)),
        };
        let mut machine = Self {
            pacing,
            now: Duration::ZERO,
            random: Rng::with_seed(seed),
            events: BinaryHeap::new(),
            queue: VecDeque::new(),
            idle_processors: PROCESSORS,
            host_count,
            hosts: (0..host_count).map(host).collect(),
        };

        for host in 0..machine.hosts.len() {
            let phase = Duration::from_millis(machine.random.u64(..1_000));
            machine.schedule(RENEWAL_INTERVAL, Event::Due(host, Call::Renewal));
            machine.schedule(phase, Event::Due(host, Call::Background));
        }
        machine
    }

    fn schedule(&mut self, time: Duration, event: Event) {
        self.events.push(Reverse((time.max(self.now), event)));
    }

    fn is_stale(&self, host: usize) -> bool {
        self.now >= self.hosts[host].renewed + STALE_AFTER
    }

    fn run_until(&mut self, end: Duration) {
        while let Some(&Reverse((time, event))) = self.events.peek().filter(|next| next.0.0 <= end) {
            self.events.pop();
            self.now = time;
            match event {
                Event::Due(host, call) => self.start(host, call),
                Event::Processed(job) => {
                    self.idle_processors += 1;
                    self.finish(job, true);
                }
                Event::TimedOut(job) => self.finish(job, false),
            }
            self.dispatch();
        }
        self.now = end;
    }

    /// Gives queued jobs to the idle processors.
    fn dispatch(&mut self) {
        while self.idle_processors > 0
            && let Some(job) = self.queue.pop_front()
        {
            if self.pacing == Pacing::Adaptive && job.is_handshake && job.deadline <= self.now {
                continue;
            }

            let cost = if job.is_handshake { HANDSHAKE_COST } else { REQUEST_COST };
            let is_hogged = (HOG_START..HOG_END).contains(&self.now);
            self.idle_processors -= 1;
            self.schedule(
                self.now + cost * if is_hogged { HOG_FACTOR } else { 1 },
                Event::Processed(job),
            );
        }
    }

    fn slack(&self, host: usize) -> Duration {
        let (slack, since) = self.hosts[host].slack;
        slack::after_calm(slack, self.now - since)
    }

    fn submit(&mut self, host: usize, call: Call, is_handshake: bool) {
        let timeout = match call {
            Call::Renewal => {
                self.slack(host)
                    + if is_handshake {
                        HANDSHAKE_TIMEOUT
                    } else {
                        RENEWAL_TIMEOUT
                    }
            }
            Call::Search | Call::Background => HANDSHAKE_TIMEOUT,
        };
        let job = Job {
            host,
            call,
            started: self.now,
            deadline: self.now + timeout,
            is_handshake,
        };
        if self.queue.len() < MAX_QUEUED_JOBS {
            self.queue.push_back(job);
        }
        self.schedule(job.deadline, Event::TimedOut(job));
    }

    fn start(&mut self, host: usize, call: Call) {
        match call {
            Call::Renewal => {
                self.hosts[host].renewal = Some(self.now);
                self.submit(host, call, !self.hosts[host].is_connected);
            }
            Call::Search if self.now < self.hosts[host].next_search => {}
            Call::Search => {
                (0..MEMBERS).for_each(|_| self.submit(host, call, true));
                let pause = match self.pacing {
                    Pacing::Adaptive => self.hosts[host].search_backoff.next_delay_with(self.random.u64(..)),
                    Pacing::Fixed => FIRST_SEARCH_PAUSE,
                };
                self.hosts[host].next_search = self.now + HANDSHAKE_TIMEOUT + pause + self.slack(host) / 4;
            }
            Call::Background if !self.is_stale(host) => {
                self.schedule(self.now + Duration::from_secs(1), Event::Due(host, call));
            }
            Call::Background => {
                self.submit(host, call, true);
                match self.pacing {
                    Pacing::Adaptive => self.hosts[host].background = Some(self.now),
                    Pacing::Fixed => self.schedule(self.now + self.wanted_interval(), Event::Due(host, call)),
                }
            }
        }
    }

    /// The time between a stale host's background calls, if nothing slows them.
    fn wanted_interval(&self) -> Duration {
        Duration::from_secs(1) / (POLLS_PER_SECOND + self.host_count / PROBE_INTERVAL_SECS)
    }

    /// Ends a call, unless its host no longer waits for it.
    fn finish(&mut self, job: Job, has_succeeded: bool) {
        let is_measured = self.pacing == Pacing::Adaptive && job.is_handshake && job.call != Call::Background;
        if is_measured && has_succeeded && self.now <= job.deadline {
            let slack = slack::after_handshake(self.slack(job.host), self.now - job.started);
            self.hosts[job.host].slack = (slack, self.now);
        }

        let host = &mut self.hosts[job.host];
        let is_this_job = |started: &mut Duration| *started == job.started;
        match job.call {
            Call::Renewal if host.renewal.take_if(is_this_job).is_some() => {
                host.is_connected = has_succeeded;
                let next = if has_succeeded {
                    host.renewed = self.now;
                    RENEWAL_INTERVAL * u32::try_from(self.now.as_secs() / RENEWAL_INTERVAL.as_secs() + 1).unwrap_or(0)
                } else {
                    let retry = job.started + host.renewal_backoff.next_delay_with(self.random.u64(..));
                    self.schedule(self.now, Event::Due(job.host, Call::Search));
                    retry
                };
                self.schedule(next, Event::Due(job.host, Call::Renewal));
            }
            Call::Background if host.background.take_if(is_this_job).is_some() => {
                let pause =
                    turn(self.now - job.started, self.host_count).max(self.wanted_interval()) + self.slack(job.host);
                self.schedule(job.started + pause, Event::Due(job.host, Call::Background));
            }
            Call::Renewal | Call::Search | Call::Background => {}
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn fixed_intervals_keep_a_large_cluster_overloaded() {
        assert!(run_overload(1, 20, Pacing::Fixed).is_some());
        assert_eq!(run_overload(1, 100, Pacing::Fixed), None);
    }

    #[test]
    fn overload_ends_with_its_cause() {
        for (seed, hosts) in [(1, 20), (1, 100), (2, 100), (3, 100), (1, 1_000)] {
            let recovery = run_overload(seed, hosts, Pacing::Adaptive);
            let is_prompt = recovery.is_some_and(|time| time <= Duration::from_secs(15));
            assert!(is_prompt, "{hosts} hosts, seed {seed}: {recovery:?}");
        }
    }

    #[test]
    fn slack_follows_a_slow_handshake_at_once_and_fades() {
        let millis = Duration::from_millis;
        for (before, handshake, after) in [(0, 1, 8), (8, 500, 4_000), (0, 5_000, 10_000), (8_000, 1, 2_000)] {
            assert_eq!(slack::after_handshake(millis(before), millis(handshake)), millis(after));
        }
        assert_eq!(slack::after_calm(millis(8_000), millis(30_000)), millis(2_000));
    }

    #[test]
    fn delays_double_up_to_their_limit_and_lose_up_to_half() {
        let mut backoff = Backoff::new(Duration::from_millis(512), Duration::from_millis(2_048));
        let delays = [0, 255, 0, 128].map(|random| backoff.next_delay_with(random).as_millis());
        assert_eq!(delays, [512, 514, 2_048, 1_536]);
    }
}
