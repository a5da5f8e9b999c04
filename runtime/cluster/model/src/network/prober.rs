//! Decides when to ping each peer, and concludes from the replies which peers are up and what the MTU is.

use std::collections::{BTreeMap, BTreeSet};
use std::time::Duration;

use berth_wire::ids::{HostId, ServiceId};
use berth_wire::network::{HostNetwork, MAX_HOST_NUMBER, Probe, SharedMap, changed_keys};
use imbl::OrdMap;

use super::Balancer;
use super::host_network::{max_mtu, usable_tunnels};
use super::hosts::HostDocuments;
use super::mtu_search::{MIN_MTU, MtuSearch};
use super::probe_alarm;
use super::probe_pace::{MAX_PEERS_AT_FULL_PACE, MIN_REGULAR_GAP, Pace, RETRY_INTERVAL};
use crate::schema::{State, Stored};

/// Between attempts to raise a lowered MTU. Each attempt may drop large packets for two seconds.
const TRIAL_INTERVAL: Duration = Duration::from_secs(600);
/// Hardly any path allows less, since IPv6 needs 1,280 bytes. But a full queue also drops only the large pings.
const MIN_PLAUSIBLE_MTU: u32 = 1_100;
/// Before the first attempt to raise an implausible MTU. It doubles with each, up to [`TRIAL_INTERVAL`].
const EARLY_TRIAL_DELAY: Duration = Duration::from_secs(15);
/// After this many misses in a row (2 s), a peer's endpoints leave this host's maps.
const MAX_MISSES: u32 = 4;
/// After this many misses under a lease (10 s), a peer is delisted. A dead host loses its lease sooner, and so causes
/// no store writes.
const MAX_LEASED_MISSES: u32 = 20;
/// How many silent peers get a retry at once. The others wait, so that an overload does not multiply the pings.
const MAX_RETRIES_PER_TICK: usize = MAX_PEERS_AT_FULL_PACE;
/// The size of a small ping, in bytes.
const SMALL_SIZE: u32 = 64;

/// `time`, rounded to a multiple of the retry interval so that the pings to all peers go out in one batch.
fn aligned(time: Duration) -> Duration {
    let steps = (time + RETRY_INTERVAL / 2).as_millis() / RETRY_INTERVAL.as_millis();
    u32::try_from(steps).map_or(time, |steps| RETRY_INTERVAL * steps)
}

#[derive(Debug, Default)]
struct PeerProbes {
    /// `None` for a peer of the saved network, which has only numbers.
    host: Option<HostId>,
    has_lease: bool,
    runs_endpoint: bool,
    is_watched: bool,
    /// Whether an alarm about it has arrived since the last ping.
    is_suspected: bool,
    sent_at: Duration,
    /// Until then its retry waits for those of other peers.
    held_until: Duration,
    /// When the peer's last ping has arrived, and its last one that was no retry.
    pinged_at: Option<Duration>,
    heard_at: Option<Duration>,
    /// The sequence number of the last small ping, until it returns.
    awaited: Option<u16>,
    /// Whether nothing has returned since the last ping, not even a late reply.
    is_silent: bool,
    misses: u32,
    leased_misses: u32,
    check_at: Duration,
    search: Option<MtuSearch>,
}

impl PeerProbes {
    fn due(&self, pace: &Pace) -> Duration {
        let due = if self.misses >= MAX_LEASED_MISSES && !self.has_lease {
            aligned(self.sent_at + pace.lost)
        } else if self.is_silent || self.is_suspected || self.search.is_some() {
            aligned(self.sent_at + RETRY_INTERVAL)
        } else {
            aligned(pace.next_ping(self.is_watched, self.sent_at, self.heard_at)).min(self.check_at)
        };
        due.max(self.held_until)
    }

    fn is_down(&self) -> bool {
        self.misses >= MAX_MISSES
    }
}

/// One host's probes. All times are monotonic.
#[derive(Debug)]
pub struct Prober {
    own_number: u8,
    peers: BTreeMap<u8, PeerProbes>,
    reachable: BTreeSet<u8>,
    /// Listed without a reply, until they are found silent: a large cluster's free numbers, the peers that have since
    /// got one, and the unconfirmed peers of the previous run.
    presumed: BTreeSet<u8>,
    pace: Pace,
    /// What the peers were last taken from.
    documents: HostDocuments,
    balancers: OrdMap<ServiceId, Stored<Balancer>>,
    /// The number of their endpoints, by host ID.
    endpoints: SharedMap<HostId, i32>,
    sequence: u16,
    ticked_at: Duration,
    next_alarm_at: Duration,
    max_mtu: u32,
    mtu: u32,
    /// During an attempt to raise the MTU: the largest size that no peer has ruled out.
    trial: Option<u32>,
    trial_at: Option<Duration>,
    trial_delay: Duration,
}

impl Prober {
    /// Starts from the results of the previous run, so that a restart changes nothing. An `mtu` of 0 means unknown.
    #[must_use]
    pub fn new(max_mtu: u32, mtu: u32, reachable: BTreeSet<u8>) -> Self {
        Self {
            own_number: 0,
            peers: BTreeMap::new(),
            reachable,
            presumed: BTreeSet::new(),
            pace: Pace::new(0, 0),
            documents: HostDocuments::default(),
            balancers: OrdMap::new(),
            endpoints: SharedMap::default(),
            sequence: 0,
            ticked_at: Duration::ZERO,
            next_alarm_at: Duration::ZERO,
            max_mtu,
            mtu: if mtu < MIN_MTU { max_mtu } else { mtu.min(max_mtu) },
            trial: None,
            trial_at: None,
            trial_delay: TRIAL_INTERVAL,
        }
    }

    /// The peers that `host` has published, and that list it in turn. The others may only be presumed.
    #[must_use]
    pub fn confirmed_peers(state: &State, host: &HostId) -> BTreeSet<u8> {
        let tunnels = &state.network.tunnels;
        let Some(own) = state.network.number_of(host) else {
            return BTreeSet::new();
        };
        let lists = |from: u8, to: u8| tunnels.get(&from).is_some_and(|tunnel| tunnel.reachable.contains(&to));
        tunnels
            .keys()
            .copied()
            .filter(|peer| lists(own, *peer) && lists(*peer, own))
            .collect()
    }

    /// Keeps what the previous run has listed, until a peer is found silent. Call it before the peers are set.
    pub fn keep_listed(&mut self, listed: &BTreeSet<u8>) {
        self.presumed = listed - &self.reachable;
    }

    /// Follows the view's peers, leases, endpoints and MTU ceiling. Returns whether that may change the probes.
    pub fn set_peers(&mut self, state: &State, host: &HostId, now: Duration) -> bool {
        let have_hosts_changed = std::mem::replace(&mut self.documents, HostDocuments::of(state)).differ_from(state);
        if have_hosts_changed {
            self.set_hosts(state, host, now);
        }
        if !self.count_endpoints(state) && !have_hosts_changed {
            return false;
        }
        for peer in self.peers.values_mut() {
            peer.runs_endpoint = peer.host.as_ref().is_some_and(|host| self.endpoints.contains_key(host));
        }
        self.pace = Pace::new(
            self.peers.len(),
            self.peers.values().filter(|peer| peer.runs_endpoint).count(),
        );
        self.choose_watched();
        true
    }

    /// Marks the peers that get the most frequent pings. A host that watches only one takes the next by number that is
    /// up, so each host has one watcher.
    fn choose_watched(&mut self) {
        let mut ring = self.peers.range(self.own_number..).chain(&self.peers);
        let next = ring.find(|(_, peer)| !peer.is_down()).map(|(number, _)| *number);

        for (number, peer) in &mut self.peers {
            peer.is_watched = peer.runs_endpoint && (!self.pace.watches_one || next == Some(*number));
        }
    }

    /// Returns whether a host has got its first endpoint or lost its last.
    fn count_endpoints(&mut self, state: &State) -> bool {
        let old = std::mem::replace(&mut self.balancers, state.network.balancers.clone());
        let new = &state.network.balancers;
        let mut steps = BTreeMap::<&HostId, i32>::new();
        for id in changed_keys(&old, new) {
            for (balancer, step) in [(old.get(id), -1), (new.get(id), 1)] {
                let tasks = balancer.into_iter().flat_map(|balancer| &balancer.value.tasks);
                for task in tasks.filter(|task| task.is_endpoint) {
                    *steps.entry(&task.host).or_default() += step;
                }
            }
        }

        let mut has_changed = false;
        for (host, step) in steps.into_iter().filter(|(_, step)| *step != 0) {
            self.endpoints.modify(host.clone(), |count| {
                has_changed |= *count == 0 || *count == -step;
                *count += step;
            });
        }
        has_changed
    }

    /// Makes the network's hosts other than `host` the peers to probe, by host number. Hosts that were peers already
    /// keep their probe results.
    fn set_hosts(&mut self, state: &State, host: &HostId, now: Duration) {
        let is_on = state.network.active_range().is_some();
        let mut previous = std::mem::take(&mut self.peers);
        self.own_number = state.network.number_of(host).unwrap_or_default();
        for (number, tunnel) in usable_tunnels(state).filter(|(_, tunnel)| is_on && tunnel.host != *host) {
            // If a number now belongs to a different host, forget the probe results of its former holder.
            let mut known = previous.remove(&number);
            if known.take_if(|peer| peer.host.as_ref() != Some(&tunnel.host)).is_some() {
                self.reachable.remove(&number);
                self.presumed.remove(&number);
            }

            let mut peer = known.unwrap_or_else(|| PeerProbes {
                host: Some(tunnel.host.clone()),
                sent_at: now,
                check_at: now,
                ..PeerProbes::default()
            });
            peer.has_lease = state.is_host_ready(&tunnel.host);
            self.peers.insert(number, peer);
        }

        self.reachable.retain(|number| self.peers.contains_key(number));
        self.presumed.retain(|number| self.peers.contains_key(number));
        // A large cluster presumes that hosts with the still unused numbers will be reachable: see `listed`.
        if self.peers.len() > MAX_PEERS_AT_FULL_PACE && state.network.number_of(host).is_some() {
            self.presumed
                .extend((1..=MAX_HOST_NUMBER).filter(|number| !state.network.tunnels.contains_key(number)));
        }

        self.set_max_mtu(max_mtu(state));
        self.collect_results(now);
    }

    /// Shifts the MTU along with its ceiling, and ends all searches.
    fn set_max_mtu(&mut self, ceiling: u32) {
        if ceiling == self.max_mtu {
            return;
        }

        // The path is the same, and only the headers differ.
        self.mtu = (self.mtu + ceiling).saturating_sub(self.max_mtu).max(MIN_MTU);
        self.max_mtu = ceiling;
        self.trial = None;
        for peer in self.peers.values_mut() {
            peer.search = None;
        }
    }

    /// Takes the peers from the saved network, for a host that has no view yet.
    pub fn set_saved_peers(&mut self, network: &HostNetwork) {
        for number in network.peers.keys() {
            self.peers.entry(*number).or_default().runs_endpoint = true;
        }
        self.own_number = network.number;
        self.pace = Pace::new(self.peers.len(), self.peers.len());
        self.choose_watched();
    }

    /// Counts these peers as down until they reply.
    pub fn assume_down(&mut self, down: &BTreeSet<u8>) {
        for (_, peer) in self.peers.iter_mut().filter(|(number, _)| down.contains(*number)) {
            peer.misses = MAX_MISSES;
        }
    }

    /// Counts misses, and returns the pings to send now, in order.
    pub fn tick(&mut self, now: Duration) -> Vec<Probe> {
        self.ticked_at = now;
        if self.trial_at.take_if(|due| *due <= now).is_some() {
            self.start_trial(now);
        }

        self.hold_back_retries(now);
        let due = self.end_due_rounds(now);
        self.collect_results(now);

        let mut probes = self.raise_alarm(now);
        self.choose_watched();
        probes.extend(self.start_rounds(&due, now));
        probes
    }

    /// Leaves the retries that have waited longest due. The others count no miss meanwhile.
    fn hold_back_retries(&mut self, now: Duration) {
        let peers = self.peers.values_mut();
        let mut retries = Vec::from_iter(peers.filter(|peer| peer.is_silent && peer.due(&self.pace) <= now));
        retries.sort_by_key(|peer| peer.sent_at);

        for peer in retries.into_iter().skip(MAX_RETRIES_PER_TICK) {
            peer.held_until = aligned(now + RETRY_INTERVAL);
        }
    }

    /// If the one watched peer is down, returns the pings that tell the others.
    fn raise_alarm(&mut self, now: Duration) -> Vec<Probe> {
        let is_news = |peer: &PeerProbes| peer.is_watched && peer.is_down() && peer.has_lease;
        let Some((&subject, _)) = self.peers.iter().find(|(_, peer)| is_news(peer)) else {
            return Vec::new();
        };
        let overdue = self.peers.values().filter(|peer| peer.misses > 0 && peer.has_lease);
        if !self.pace.watches_one || now < self.next_alarm_at || overdue.count() > probe_alarm::MAX_OVERDUE_PEERS {
            return Vec::new();
        }

        self.next_alarm_at = now + probe_alarm::MIN_GAP;
        // No peer awaits this number.
        self.sequence = self.sequence.wrapping_add(1);
        let others = self.peers.iter().filter(|(_, peer)| !peer.is_down());
        let alarms = others.map(|(number, _)| Probe {
            peer: *number,
            sequence: self.sequence,
            size: probe_alarm::size_for(subject),
        });
        alarms.collect()
    }

    /// Evaluates the last pings of each peer whose next ones are due. Returns those peers.
    fn end_due_rounds(&mut self, now: Duration) -> BTreeSet<u8> {
        let mut due = BTreeSet::new();
        for (number, peer) in self.peers.iter_mut().filter(|(_, peer)| peer.due(&self.pace) <= now) {
            due.insert(*number);
            if peer.is_silent {
                peer.misses = peer.misses.saturating_add(1);
                peer.leased_misses = if peer.has_lease {
                    peer.leased_misses.saturating_add(1)
                } else {
                    0
                };
            }
            if peer.leased_misses >= MAX_LEASED_MISSES {
                self.reachable.remove(number);
                self.presumed.remove(number);
            }

            if let Some(search) = &mut peer.search {
                search.end_round(peer.awaited.is_none());
            }
        }
        due
    }

    /// The next pings for the `due` peers.
    fn start_rounds(&mut self, due: &BTreeSet<u8>, now: Duration) -> Vec<Probe> {
        let limit = self.device_mtu();
        let mut probes = Vec::new();
        for (number, peer) in self.peers.iter_mut().filter(|(number, _)| due.contains(*number)) {
            if peer.check_at <= now && !peer.is_silent {
                peer.check_at = aligned(self.pace.next_check(*number, now));
                peer.search.get_or_insert_with(|| MtuSearch::new(MIN_MTU, limit));
            }

            // The small ping comes last. If it returns and a large one does not, the size is to blame.
            let large = peer.search.iter_mut().flat_map(|search| search.start_round(limit));
            for size in large.chain([SMALL_SIZE]) {
                self.sequence = self.sequence.wrapping_add(1);
                probes.push(Probe {
                    peer: *number,
                    sequence: self.sequence,
                    size,
                });
            }

            peer.sent_at = now;
            peer.awaited = Some(self.sequence);
            peer.is_silent = true;
            peer.is_suspected = false;
        }
        probes
    }

    /// Raises the device's MTU. The first large pings follow a retry interval later, when it is applied.
    fn start_trial(&mut self, now: Duration) {
        self.trial = Some(self.max_mtu);
        self.trial_delay = TRIAL_INTERVAL.min(self.trial_delay * 2);
        for peer in self.peers.values_mut() {
            peer.search = None;
            if !peer.is_down() {
                peer.search = Some(MtuSearch::new(self.mtu, self.max_mtu));
                peer.sent_at = now;
            }
        }
    }

    /// Lowers the MTU or the trial's to the result of each finished search, and ends or plans a trial.
    fn collect_results(&mut self, now: Duration) {
        for peer in self.peers.values_mut() {
            if let Some(search) = peer
                .search
                .take_if(|search| search.result().is_some() || search.is_abandoned())
            {
                let size = search.result().unwrap_or(self.mtu);
                if size < self.mtu.min(MIN_PLAUSIBLE_MTU) {
                    self.trial_at = None;
                    self.trial_delay = EARLY_TRIAL_DELAY;
                }
                self.mtu = self.mtu.min(size);
                self.trial = self.trial.map(|trial| trial.min(size));
            }
        }

        if let Some(size) = self
            .trial
            .take_if(|_| self.peers.values().all(|peer| peer.search.is_none()))
        {
            self.mtu = size;
        }
        if self.mtu < self.max_mtu && self.trial.is_none() {
            self.trial_at.get_or_insert(aligned(now + self.trial_delay));
        }
    }

    /// When to call [`Self::tick`] next. Every other call may change it.
    #[must_use]
    pub fn next_tick(&self) -> Option<Duration> {
        let listening = self.pace.is_large.then(|| aligned(self.ticked_at + RETRY_INTERVAL));
        self.peers
            .values()
            .map(|peer| peer.due(&self.pace))
            .chain(self.trial_at)
            .chain(listening)
            .min()
    }

    /// Whether a reply could change a result. Otherwise replies can wait for the next tick, which in a large cluster
    /// is always near.
    #[must_use]
    pub fn needs_reply(&self) -> bool {
        let is_open = self.trial.is_some()
            || self.reachable.len() < self.peers.len()
            || self.peers.values().any(PeerProbes::is_down);
        is_open && !self.pace.is_large
    }

    /// Records a reply. Even a late one shows that the peer is up.
    pub fn on_reply(&mut self, probe: Probe, now: Duration) {
        let Some(peer) = self.peers.get_mut(&probe.peer) else {
            return;
        };
        if peer.is_down() {
            // The peer may be back over another path.
            peer.check_at = now;
        }
        peer.is_silent = false;
        peer.misses = 0;
        peer.leased_misses = 0;
        peer.awaited.take_if(|sequence| *sequence == probe.sequence);
        self.reachable.insert(probe.peer);

        if let Some(search) = &mut peer.search {
            search.on_reply(probe.size);
            self.collect_results(now);
        }
    }

    /// Records a peer's own ping. Unless it is a retry or an alarm, it shows that the path works in both directions.
    pub fn on_ping(&mut self, ping: Probe, now: Duration) {
        if let Some(subject) = probe_alarm::subject_of(ping.size) {
            self.peers.entry(subject).and_modify(|peer| peer.is_suspected = true);
            return;
        }

        let Some(peer) = self.peers.get_mut(&ping.peer) else {
            return;
        };
        if peer
            .pinged_at
            .replace(now)
            .is_none_or(|last| last + MIN_REGULAR_GAP <= now)
        {
            peer.heard_at = Some(now);
        }
    }

    /// The peers whose endpoints should get no new connections.
    #[must_use]
    pub fn down(&self) -> BTreeSet<u8> {
        self.peers_missing(MAX_MISSES)
    }

    /// The peers whose connections are not worth waiting for.
    #[must_use]
    pub fn silent(&self) -> BTreeSet<u8> {
        self.peers_missing(MAX_LEASED_MISSES)
    }

    fn peers_missing(&self, pings: u32) -> BTreeSet<u8> {
        let peers = self.peers.iter().filter(|(_, peer)| peer.misses >= pings);
        peers.map(|(number, _)| *number).collect()
    }

    /// The numbers to publish for the scheduler. In a large cluster they include those of future hosts, or each join
    /// would make every host write to all others. A path needs both hosts' lists, and the later host presumes nothing.
    #[must_use]
    pub fn listed(&self) -> BTreeSet<u8> {
        &self.reachable | &self.presumed
    }

    /// The peers that have replied, and have not been delisted since.
    #[must_use]
    pub fn reachable(&self) -> BTreeSet<u8> {
        self.reachable.clone()
    }

    /// The confirmed MTU: the minimum over all peers.
    #[must_use]
    pub fn mtu(&self) -> u32 {
        self.mtu
    }

    /// The MTU that the device needs, which is briefly higher during a trial. No probe exceeds it.
    #[must_use]
    pub fn device_mtu(&self) -> u32 {
        self.trial.unwrap_or(self.mtu)
    }
}
